//! The backup directory of a cluster with several groups. Each group's leader writes a subdirectory.
//!
//! ```text
//!  complete-ID  started-ID  keyring  root/image-ID  root/tables/  00000/image-ID  00000/tables/ ...
//! ```
//!
//! Guards: the newest `complete-ID` names the backup. It appears once all images of that id are
//! durable, and nothing of an earlier backup is removed before that.
//! Crash leaves: the earlier backup or the new one, and files that the next backup reuses or removes.
//! Leaves to the caller: taking all captures at one moment (law 27).

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::layout::SUPERBLOCK_FILE;
use corering_base::pending::{Pending, pending};
use corering_base::slots::SlotRange;
use corering_format::backup::BackupRoot;
use corering_runtime::{Fs, Host, OpenMode, ShardMain};

use super::capture::Capture;
use super::create::write_backup;
use super::emptiness::has_no_keys;
use super::restore::DirLock;
use super::store::{
    BACKUP_ROOT_FILE, BackupStore, TABLES, UNFINISHED, check_data_key, cluster_of, has_data, list, list_destination,
    lock, named_cluster, read_root_file,
};
use super::{BackupReport, TableCopier};
use crate::encryption::{copy_keyring, has_keyring};
use crate::engine::Engine;
use crate::shard::recover::sync_dir;
use crate::wire_structs;

/// The root group's directory in a backup. The others are named by their first slot, in five digits.
pub const ROOT_GROUP_DIR: &str = "root";
const STARTED: &str = "started";
const COMPLETE: &str = "complete";

/// Names one backup of a cluster. A later backup in the same directory has a greater id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct BackupId {
    unix_ms: u64,
    cluster: u64,
}

impl BackupId {
    pub fn file(self, kind: &str) -> PathBuf {
        format!("{kind}-{}-{:016x}", self.unix_ms, self.cluster).into()
    }

    pub fn of_file(kind: &str, name: &str) -> Option<BackupId> {
        let (time, cluster) = name.strip_prefix(kind)?.strip_prefix('-')?.split_once('-')?;
        let id = BackupId { unix_ms: time.parse().ok()?, cluster: u64::from_str_radix(cluster, 16).ok()? };
        (id.file(kind) == Path::new(name)).then_some(id)
    }

    fn of_marker(name: &str) -> Option<BackupId> {
        BackupId::of_file(STARTED, name).or_else(|| BackupId::of_file(COMPLETE, name))
    }
}

#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterBackupOptions {
    pub dir: String,
    /// `dir` may be another directory on each node. The operator gathers the parts.
    pub is_per_node: bool,
    /// Replace the backup of another cluster.
    pub replace_other: bool,
}

/// Where the leaders write one backup.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupTarget {
    id: BackupId,
    options: ClusterBackupOptions,
}

wire_structs! {
    BackupId { unix_ms, cluster }
    ClusterBackupOptions { dir, is_per_node, replace_other }
    BackupTarget { id, options }
}

/// A backup in progress, at the node that coordinates it. All its methods block.
#[doc(hidden)]
pub struct ClusterBackup {
    pub target: BackupTarget,
    fs: Arc<dyn Fs>,
    _lock: DirLock,
}

impl ClusterBackup {
    /// `host` is that of the node's root replica, which has the keyring.
    pub fn begin(host: &dyn Host, cluster: u64, options: ClusterBackupOptions) -> Result<ClusterBackup> {
        let fs = host.fs_at(Path::new(&options.dir))?;
        list_destination(&fs, is_cluster_entry)?;
        let (_lock, earlier) = (lock(&fs)?, latest(&fs)?);
        let own = cluster_of(&host.fs());
        let is_foreign = earlier.is_some_and(|earlier| earlier.cluster != cluster)
            || named_cluster(&fs).is_some_and(|named| own != 0 && named != own) && has_data(&fs)?;
        if is_foreign && !options.replace_other {
            return Err(other_backup_error(&fs));
        }
        check_data_key(&fs)?;
        copy_keyring(&host.fs(), &fs)?;
        let taken = list(&fs, "")?.into_iter().filter_map(|name| BackupId::of_marker(&name));
        let unix_ms = taken.map(|id| id.unix_ms.saturating_add(1)).fold(host.clock().wall_ms(), u64::max);
        let id = BackupId { unix_ms, cluster };
        fs.open(&id.file(STARTED), OpenMode::CreateNew)
            .map_err(|error| Error::io("create", fs.root().join(id.file(STARTED)), error))?;
        Ok(ClusterBackup { target: BackupTarget { id, options }, fs, _lock })
    }

    /// A backup of one group may name no cluster. An empty cluster must not replace it, because that may
    /// have been created after the loss of all nodes.
    pub fn admit_empty_cluster(&self) -> Result<()> {
        let is_refused = !self.target.options.replace_other && has_data(&self.fs)?;
        if is_refused { Err(other_backup_error(&self.fs)) } else { Ok(()) }
    }

    /// The commit point. All groups must have written their images.
    pub fn complete(&self) -> Result<()> {
        let [from, to] = [STARTED, COMPLETE].map(|kind| self.target.id.file(kind));
        self.fs.rename(&from, &to).map_err(|error| Error::io("rename", self.fs.root().join(from), error))?;
        sync_dir(&self.fs, Path::new(""))?;
        if self.fs.exists(Path::new(TABLES)).unwrap_or(false) {
            self.remove_backup_of_one_group()?;
        }
        Ok(())
    }

    fn remove_backup_of_one_group(&self) -> Result<()> {
        remove_files(&self.fs, "", |name| name == BACKUP_ROOT_FILE)?;
        for dir in [UNFINISHED, TABLES].into_iter().filter(|dir| self.fs.exists(Path::new(dir)).unwrap_or(false)) {
            remove_files(&self.fs, dir, |_| true)?;
            self.fs.remove_dir(Path::new(dir)).map_err(|error| Error::io("remove", self.fs.root().join(dir), error))?;
        }
        Ok(())
    }
}

impl Drop for ClusterBackup {
    fn drop(&mut self) {
        // It is gone already if the backup is complete.
        let _ = self.fs.remove_file(&self.target.id.file(STARTED));
    }
}

fn other_backup_error(fs: &Arc<dyn Fs>) -> Error {
    Error::invalid(format!(
        "{} holds a backup of another database: choose another directory, or overwrite it with `corering backup --replace`",
        fs.root().display()
    ))
}

fn remove_files(fs: &Arc<dyn Fs>, dir: &str, is_obsolete: impl Fn(&str) -> bool) -> Result<()> {
    for path in list(fs, dir)?.iter().filter(|name| is_obsolete(name)).map(|name| Path::new(dir).join(name)) {
        fs.remove_file(&path).map_err(|error| Error::io("remove", fs.root().join(path), error))?;
    }
    sync_dir(fs, Path::new(dir))
}

impl BackupTarget {
    /// Once this backup is complete: removes from this machine what only earlier ones need. Blocks.
    pub fn remove_earlier(&self, host: &dyn Host) -> Result<()> {
        let (dir, replaces_other) = (Path::new(&self.options.dir), self.options.replace_other);
        let is_earlier = |id: BackupId| id < self.id && (id.cluster == self.id.cluster || replaces_other);
        let top = host.fs_at(dir)?;
        remove_files(&top, "", |name| BackupId::of_marker(name).is_some_and(is_earlier))?;
        let names = list(&top, "")?;
        // This node has coordinated an earlier backup, perhaps under a master key that is retired now.
        if names.iter().all(|name| BackupId::of_marker(name).is_none() && name != BACKUP_ROOT_FILE)
            && has_keyring(&top)?
        {
            copy_keyring(&host.fs(), &top)?;
        }
        for group in names.iter().filter(|name| is_group_dir(name)) {
            let store = BackupStore::of_group(host.fs_at(&dir.join(group))?, self.id.file(BACKUP_ROOT_FILE))?;
            let (fs, image_id) = (&store.fs, |name: &str| BackupId::of_file(BACKUP_ROOT_FILE, name));
            remove_files(fs, "", |name| image_id(name).is_some_and(is_earlier))?;
            let mut listed = HashSet::new();
            for name in list(fs, "")?.iter().filter(|name| image_id(name).is_some()) {
                listed.extend(read_root_file(fs, Path::new(name))?.tables().map(|table| table.file_name()));
            }
            remove_files(fs, TABLES, |name| !listed.contains(name))?;
        }
        Ok(())
    }

    fn open_group(&self, host: &dyn Host, group_dir: &str) -> Result<BackupStore> {
        let (dir, marker) = (Path::new(&self.options.dir), self.id.file(STARTED));
        let top = host.fs_at(dir)?;
        let is_shared = top.exists(&marker).map_err(|error| Error::io("look for", dir.join(marker), error))?;
        if !is_shared && !self.options.is_per_node {
            return Err(Error::invalid(format!(
                "the nodes do not share {}: use a shared file system, or `corering cluster backup --per-node`",
                dir.display()
            )));
        }
        list_destination(&top, is_cluster_entry)?;
        BackupStore::of_group(host.fs_at(&dir.join(group_dir))?, self.id.file(BACKUP_ROOT_FILE))
    }
}

/// A group's state at one moment. It keeps memtables and tables alive.
pub struct GroupCapture {
    capture: Capture,
    /// Whether the group has no data.
    pub is_empty: bool,
}

impl Engine {
    /// Captures every commit so far. It takes about as long as a write.
    #[doc(hidden)]
    pub async fn capture_group(&self) -> Result<GroupCapture> {
        let client = self.client();
        Ok(GroupCapture { capture: Capture::take_without_flush(&client).await?, is_empty: has_no_keys(&client) })
    }

    /// Writes a capture of this engine beside the group's earlier images.
    #[doc(hidden)]
    pub fn back_up_group(
        &self,
        capture: GroupCapture,
        target: BackupTarget,
        group_dir: String,
    ) -> Pending<BackupReport> {
        let (host, (done, report)) = (Arc::clone(self.host()), pending(None));
        let skips_damage = self.client().skips_damage;
        let write = async move |executor| {
            let (copier, store) = (TableCopier::new(executor, &host.clock()), target.open_group(&*host, &group_dir)?);
            let written = write_backup(&copier, capture.capture, 0, &host.fs(), &store, skips_damage).await;
            Ok(written.inspect_err(|_| drop(store.clear_unfinished()))?.report)
        };
        let task: ShardMain = Box::new(move |executor| Box::pin(async move { done.complete(write(executor).await) }));
        let started = self.backups().workers.start(&**self.host(), "corering-image", task);
        started.map_or_else(|error| Pending::ready(Err(error)), |()| report)
    }
}

pub(crate) fn is_group_dir(name: &str) -> bool {
    name == ROOT_GROUP_DIR || name.len() == 5 && name.bytes().all(|byte| byte.is_ascii_digit())
}

pub(super) fn is_cluster_entry(name: &str) -> bool {
    is_group_dir(name) || BackupId::of_marker(name).is_some()
}

pub(super) fn is_complete_marker(name: &str) -> bool {
    BackupId::of_file(COMPLETE, name).is_some()
}

fn latest(fs: &Arc<dyn Fs>) -> Result<Option<BackupId>> {
    Ok(list(fs, "")?.iter().filter_map(|name| BackupId::of_file(COMPLETE, name)).max())
}

/// Whether a directory with these entries holds a backup of several groups, or a part of one. A
/// backup from before the cluster grew counts until its successor is complete.
pub(crate) fn is_cluster_backup(names: &[String]) -> bool {
    names.iter().any(|name| is_complete_marker(name))
        || names.iter().any(|name| is_cluster_entry(name))
            && names.iter().all(|name| name != BACKUP_ROOT_FILE && name != SUPERBLOCK_FILE)
}

/// Fails if the directory is one of those in a backup of several groups.
pub(crate) fn refuse_part_of_backup(fs: &Arc<dyn Fs>) -> Result<()> {
    let names = list(fs, "")?;
    if names.iter().any(|name| BackupId::of_file(BACKUP_ROOT_FILE, name).is_some())
        && names.iter().all(|name| name != BACKUP_ROOT_FILE && name != SUPERBLOCK_FILE)
    {
        let dir = fs.root().display().to_string();
        return Err(Error::invalid(format!("{dir} is one group's part of a backup; name the directory above it")));
    }
    Ok(())
}

/// Whether a directory holds the files that a backup of several groups writes, or those of one of its
/// groups. Unlike [`is_cluster_backup`], it does not go by the names of directories alone.
pub(super) fn has_group_backups(fs: &Arc<dyn Fs>) -> Result<bool> {
    let is_of_backup = |name: &String| {
        is_complete_marker(name)
            || BackupId::of_file(BACKUP_ROOT_FILE, name).is_some()
            || is_group_dir(name) && fs.exists(&Path::new(name).join(UNFINISHED)).unwrap_or(false)
    };
    Ok(list(fs, "")?.iter().any(is_of_backup))
}

pub(crate) struct GroupBackup {
    pub dir: PathBuf,
    pub slots: SlotRange,
    pub image: BackupRoot,
}

/// The highest commit number that any of the groups had used or reserved.
pub(super) fn last_issued(groups: &[GroupBackup]) -> CommitTs {
    groups.iter().map(|group| group.image.at.max(group.image.superblock.reserved_commits)).max().unwrap_or_default()
}

/// Makes [`last_issued`] at least `issued`.
pub(super) fn note_issued(groups: &mut [GroupBackup], issued: CommitTs) {
    for reserved in groups.iter_mut().map(|group| &mut group.image.superblock.reserved_commits) {
        *reserved = issued.max(*reserved);
    }
}

const GATHER_PARTS: &str = "After `--per-node`, copy the directories of all nodes into one";

fn incomplete_error(source: &Arc<dyn Fs>, cause: &str) -> Error {
    Error::invalid(format!("{} is not a complete backup of a cluster: {cause}", source.root().display()))
}

/// Returns the id of the latest complete backup. If there is none, the error says why.
pub(crate) fn require_complete(source: &Arc<dyn Fs>) -> Result<BackupId> {
    const ADVICE: &str =
        "Nothing can be restored from it. Repeat the backup into the same directory, which reuses its tables";
    let cause = match latest(source)? {
        Some(id) => return Ok(id),
        None if has_interrupted_backup(&list(source, "")?) => {
            format!("the backup was interrupted, or is still running. {ADVICE}")
        }
        None => format!("the backup has failed, or this is only one node's part. {ADVICE}. {GATHER_PARTS} instead"),
    };
    Err(incomplete_error(source, &cause))
}

/// Whether the latest backup that was started among these entries is not complete.
fn has_interrupted_backup(names: &[String]) -> bool {
    let latest = |kind| names.iter().filter_map(|name| BackupId::of_file(kind, name)).max();
    latest(STARTED) > latest(COMPLETE)
}

/// Whether a group has an image that is later than the latest complete backup.
fn has_later_image(source: &Arc<dyn Fs>) -> Result<bool> {
    let complete = latest(source)?;
    let is_later = |name: &String| BackupId::of_file(BACKUP_ROOT_FILE, name) > complete;
    let dirs = list(source, "")?.into_iter().filter(|name| is_group_dir(name));
    // `read_groups` reports a directory that the backup needs and that cannot be read.
    Ok(dirs.flat_map(|dir| list(source, &dir)).any(|names| names.iter().any(is_later)))
}

/// Says why the latest complete backup is not the latest one, if it is not.
#[doc(hidden)]
pub fn describe_later_backup(source: &Arc<dyn Fs>) -> Result<Option<&'static str>> {
    let names = list(source, "")?;
    Ok(if has_interrupted_backup(&names) {
        Some("the latest backup was interrupted, so repeat it")
    } else if is_cluster_backup(&names) && has_later_image(source)? {
        Some("the latest backup has failed, or a node's part of it is missing")
    } else {
        None
    })
}

/// Returns the groups of the latest backup in the order of their slots, and the root group last.
pub(crate) fn read_groups(source: &Arc<dyn Fs>) -> Result<Vec<GroupBackup>> {
    read_groups_of(source, require_complete(source)?)
}

pub(super) fn read_groups_of(source: &Arc<dyn Fs>, id: BackupId) -> Result<Vec<GroupBackup>> {
    let mut groups = Vec::new();
    for dir in list(source, "")?.into_iter().filter(|name| is_group_dir(name)).map(PathBuf::from) {
        let path = dir.join(id.file(BACKUP_ROOT_FILE));
        if source.exists(&path).map_err(|error| Error::io("look for", source.root().join(&path), error))? {
            let image = read_root_file(source, &path)?;
            groups.extend(image.superblock.slots.map(|slots| GroupBackup { dir, slots, image }));
        }
    }
    let layout = |group: &GroupBackup| (group.image.shards.len(), group.image.superblock.vnodes);
    let root = groups.last().filter(|root| root.slots.is_empty());
    if root.is_some_and(|root| groups.iter().all(|group| layout(group) == layout(root)))
        && SlotRange::cover_all(groups.iter().map(|group| group.slots))
    {
        return Ok(groups);
    }
    let found = Vec::from_iter(groups.iter().map(|group| group.dir.display().to_string()));
    Err(incomplete_error(source, &format!("it has only the groups [{}]. {GATHER_PARTS}", found.join(", "))))
}

#[cfg(test)]
mod tests {
    use corering_simulator::Sim;

    use super::*;
    use crate::encryption::{EncryptionKey, rotate_key_on, unlock, unlock_or_create};

    #[test]
    fn the_part_of_a_former_coordinator_gets_the_current_master_key() {
        let (sim, [old, new]) = (Sim::new(0), [1, 2].map(|byte| EncryptionKey::new([byte; 32])));
        let node = unlock_or_create(&sim.host(), &old).unwrap();
        let options = ClusterBackupOptions { dir: "part".to_owned(), is_per_node: true, replace_other: false };
        let earlier = ClusterBackup::begin(&*node, 7, options).unwrap();
        earlier.complete().unwrap();
        rotate_key_on(&sim.host(), &old, &new).unwrap();
        let mut later = earlier.target.clone();
        later.id.unix_ms += 1;
        later.remove_earlier(&*unlock(sim.host(), Some(&new)).unwrap()).unwrap();
        assert_eq!([old, new].map(|key| unlock(sim.host_at("part"), Some(&key)).is_ok()), [false, true]);
    }

    #[test]
    fn parts_without_the_coordinators_are_called_incomplete_and_not_unencrypted() {
        let sim = Sim::new(0);
        ["00000", "00000/unfinished"].iter().for_each(|dir| sim.host().fs().create_dir(dir.as_ref()).unwrap());
        let error = unlock(sim.host(), Some(&EncryptionKey::new([1; 32]))).map(drop).unwrap_err();
        assert!(error.to_string().contains("is not a complete backup"), "{error}");
    }
}
