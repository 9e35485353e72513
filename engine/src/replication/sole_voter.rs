//! Makes a replica the only voter of a group that has lost its quorum for good.
//!
//! Guards: its tables have every entry of its log, committed or not; if told to skip damage, those before it. Its term, log index and commit
//! numbers continue far ahead, so the other members follow it and are rebuilt from a snapshot.
//! Crash leaves: the old Raft state, the new one, or the old `member` with an unusable log, with
//! which the replica does not vote. The same call completes the work.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::{ENTRIES_DIR, MEMBER_FILE};
use corering_base::options::Options;
use corering_base::slots::SlotRange;
use corering_raft::format::member::MemberRecord;
use corering_raft::store::{RaftStore, RecoveredStore};
use corering_raft::{Bootstrap, FeatureLevel, LogId, LogIndex, Member, TERM_GAP, Term};
use corering_runtime::{Executor, Fs, Host};

use super::standalone::{SoloGroup, flush_as_leader, skip_commits, update_superblock};
use super::{Followed, Replica};
use crate::shard::recover::sync_dir;

/// More log indexes than the group can have used without this replica.
#[doc(hidden)]
pub const INDEX_GAP: u64 = 1 << 40;
/// Each node adds its own multiple of this, so that recoveries on different nodes use different indexes.
#[doc(hidden)]
pub const NODE_INDEX_GAP: u64 = 1 << 32;

type ChildHost<'a> = &'a dyn Fn(SlotRange) -> Result<Arc<dyn Host>>;

/// See the module documentation. The replica must be closed, and `dir` is its directory as
/// [`Host::fs_at`] takes it. `child_host` creates the child's directory if the log has a split.
pub async fn make_sole_voter(
    host: &Arc<dyn Host>,
    dir: &Path,
    options: Options,
    executor: &Rc<dyn Executor>,
    child_host: ChildHost<'_>,
) -> Result<()> {
    make_sole_voter_as(host, dir, options, executor, child_host, None).await
}

/// Like [`make_sole_voter`]. `own` describes the replica if its group does not list it, as just after a snapshot.
#[doc(hidden)]
pub async fn make_sole_voter_as(
    host: &Arc<dyn Host>,
    dir: &Path,
    options: Options,
    executor: &Rc<dyn Executor>,
    child_host: ChildHost<'_>,
    own: Option<&Member>,
) -> Result<()> {
    let fs = host.fs();
    let mut staging = staging_dir(&RaftStore::peek_record(&fs)?);
    if !is_half_done(&**host, dir)? {
        let (record, bootstrap) = apply_log(host, options, executor, child_host, own).await?;
        staging = staging_dir(&record);
        // The other members may run an older build. A new learner has yet to hear of the group's level.
        let level = record.group_level.max(FeatureLevel::GROUPS);
        bootstrap.create_at_level(&host.fs_at(&dir.join(&staging))?, record.algorithm, level)?;
    }
    install(&fs, &staging).map_err(|error| Error::io("replace the Raft log in", fs.root(), error))?;
    // A leftover directory does no harm.
    let _ = fs.remove_dir(&staging.join(ENTRIES_DIR)).and_then(|()| fs.remove_dir(&staging));
    sync_dir(&fs, Path::new(""))
}

/// Whether [`make_sole_voter`] was interrupted after it had prepared the new Raft state.
pub fn is_half_done(host: &dyn Host, dir: &Path) -> Result<bool> {
    let (fs, staging) = (host.fs(), staging_dir(&RaftStore::peek_record(&host.fs())?));
    let exists = fs.exists(&staging).map_err(|error| Error::io("look for", dir.join(&staging), error))?;
    Ok(exists && RaftStore::peek_record(&host.fs_at(&dir.join(&staging))?).is_ok())
}

/// Where the new Raft state is prepared. Each opening of the old log makes it obsolete.
fn staging_dir(old: &MemberRecord) -> PathBuf {
    format!("alone-{}-{}", old.hard_state.term, old.epoch).into()
}

/// Writes the whole log into tables. Returns the old Raft state and the new one.
async fn apply_log(
    host: &Arc<dyn Host>,
    options: Options,
    executor: &Rc<dyn Executor>,
    child_host: ChildHost<'_>,
    own: Option<&Member>,
) -> Result<(MemberRecord, Bootstrap)> {
    let fs = host.fs();
    let (record, log) = match RaftStore::open(&fs, options.segment_bytes) {
        Err(Error::Corrupt { .. }) if options.skip_damaged_blocks => {
            (RaftStore::peek_record(&fs)?, RaftStore::peek_intact_log(&fs)?)
        }
        opened => opened.map(|RecoveredStore { store, log, .. }| (store.record().clone(), log))?,
    };
    let (id, old) = (record.id, record.extent.as_ref().map_or(&record.config.1, |extent| &extent.members));
    let own = old
        .member(id)
        .or(own)
        .ok_or_else(|| Error::invalid(format!("{} is not a member of its group", fs.root().display())))?;
    let members = old.all_members().filter(|member| member.node != own.node).chain([own]);
    let mut members = Vec::from_iter(members.map(|member| Member { is_voter: member.id == id, ..member.clone() }));
    members.sort_by_key(|member| member.id);
    // The directory may have been moved or copied since its node stopped.
    update_superblock(&fs, |superblock| superblock.file_identity = 0)?;
    loop {
        let mut replica = Replica::open(Arc::clone(host), options.clone(), SoloGroup::new(id, &log)).await?;
        match replica.follow_or_split().await? {
            Followed::Split(split) => {
                replica.split(&split, record.algorithm, executor, &|| child_host(split.given)).await?
            }
            Followed::Elected(term) => break flush_as_leader(replica, term, Rc::clone(executor)).await?,
        }
    }
    update_superblock(&fs, |superblock| skip_commits(superblock, &**host))?;
    let gap = INDEX_GAP + u64::from(own.node.0) * NODE_INDEX_GAP % INDEX_GAP;
    // The log may lack the indexes of the earlier recoveries, each of which has added less than two gaps.
    let last = log.last_index().0.max(record.hard_state.term.0 / TERM_GAP * 2 * INDEX_GAP);
    let (term, index) = (Term(record.hard_state.term.0 + TERM_GAP), LogIndex(last + gap));
    let bootstrap = Bootstrap { cluster: record.cluster, id, members, last_included: LogId { term, index } };
    Ok((record, bootstrap))
}

/// Moves the new log's only segment into place, and then `member`.
fn install(fs: &Arc<dyn Fs>, staging: &Path) -> std::io::Result<()> {
    let (entries, staged) = (Path::new(ENTRIES_DIR), staging.join(ENTRIES_DIR));
    if let Some(segment) = fs.list(&staged)?.first() {
        if !fs.exists(entries)? {
            fs.create_dir(entries)?;
            fs.sync_dir(Path::new(""))?;
        }
        fs.list(entries)?.iter().try_for_each(|name| fs.remove_file(&entries.join(name)))?;
        fs.sync_dir(entries)?;
        fs.rename(&staged.join(segment), &entries.join(segment))?;
    }
    fs.sync_dir(entries)?;
    fs.sync_dir(&staged)?;
    fs.rename(&staging.join(MEMBER_FILE), Path::new(MEMBER_FILE))?;
    fs.sync_dir(Path::new(""))?;
    fs.sync_dir(staging)
}
