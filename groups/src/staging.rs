//! Replaces a replica by a snapshot that was received beside it (docs/internals/groups.md#a-lost-quorum).
//!
//! Guards: the old replica is untouched until the new one is whole and durable.
//! Crash leaves: `groups/NAME.new`, which is deleted; or `groups/NAME.ready`, whose installation is completed.
//! Leaves to the caller: closing the old replica, and keeping other processes out of the node's directory.

use std::io;
use std::path::{Path, PathBuf};

use corering_engine::layout::{ENTRIES_DIR, GROUPS_DIR, LOCK_FILE, MEMBER_FILE, TopEntry};
use corering_engine::runtime::Fs;
use corering_engine::{Error, Result};

use crate::GroupId;
use crate::hosting::{list_groups_dir, remove_tree};

const RECEIVING: &str = "new";
const READY: &str = "ready";

impl GroupId {
    /// Where a snapshot is received while the replica is kept, relative to the node's directory.
    pub fn staging_dir(self) -> PathBuf {
        self.dir().with_extension(RECEIVING)
    }
}

/// Puts the whole replica in [`GroupId::staging_dir`] in place of the old one. `fs` is the node's directory.
pub fn install_staged(fs: &dyn Fs, group: GroupId) -> Result<()> {
    let committed = fs.rename(&group.staging_dir(), &group.dir().with_extension(READY));
    committed.and_then(|()| move_into_place(fs, group)).map_err(|error| failure(fs, group, error))
}

/// Completes or undoes what a crash has interrupted. Must be called before any replica is read.
pub fn recover_staged(fs: &dyn Fs) -> Result<()> {
    for name in list_groups_dir(fs)? {
        let Some((stem, state)) = name.split_once('.') else { continue };
        let root = (stem == GroupId::ROOT.dir_name()).then_some(GroupId::ROOT);
        let Some(group) = root.or_else(|| GroupId::from_dir_name(stem)) else { continue };
        let recovered = match state {
            RECEIVING => remove_tree(fs, &group.staging_dir()),
            READY => move_into_place(fs, group),
            _ => continue,
        };
        recovered.map_err(|error| failure(fs, group, error))?;
    }
    Ok(())
}

/// Fails until [`recover_staged`] has run, if a replica is only partly in its place.
pub fn refuse_half_installed(fs: &dyn Fs) -> Result<()> {
    if list_groups_dir(fs)?.iter().any(|name| name.split_once('.').is_some_and(|(_, state)| state == READY)) {
        return Err(Error::invalid(format!(
            "the node in {} was stopped while it replaced a replica. Nothing is lost: start it once, which completes that",
            fs.root().display()
        )));
    }
    Ok(())
}

fn failure(fs: &dyn Fs, group: GroupId, error: io::Error) -> Error {
    Error::io("replace the replica in", fs.root().join(replica_dir(group)), error)
}

fn replica_dir(group: GroupId) -> PathBuf {
    if group.is_root() { PathBuf::new() } else { group.dir() }
}

/// The root group's replica shares the node's directory, so the entries move one by one. The log goes first, and
/// `member` last: while the log has not moved, the target has only old files.
fn move_into_place(fs: &dyn Fs, group: GroupId) -> io::Result<()> {
    let (source, target) = (group.dir().with_extension(READY), replica_dir(group));
    let sync = || [Path::new(GROUPS_DIR), &target, &source].into_iter().try_for_each(|dir| fs.sync_dir(dir));
    // A process that was killed may not have synced its last step.
    sync()?;
    let mut names = fs.list(&source)?;
    if names.iter().any(|name| name == ENTRIES_DIR) {
        remove_tree(fs, &target.join(MEMBER_FILE))?;
        sync()?;
        for name in fs.list(&target)? {
            if let Some(TopEntry::Superblock | TopEntry::Entries | TopEntry::Shard(_)) = TopEntry::parse(&name) {
                remove_tree(fs, &target.join(name))?;
            }
        }
        sync()?;
    }
    names.retain(|name| name != LOCK_FILE);
    names.sort_by_key(|name| (name != ENTRIES_DIR, name == MEMBER_FILE));
    for name in names {
        fs.rename(&source.join(&name), &target.join(&name))?;
        sync()?;
    }
    remove_tree(fs, &source)?;
    fs.sync_dir(Path::new(GROUPS_DIR))
}
