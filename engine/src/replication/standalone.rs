//! Converts a replica into a standalone database, when its group is lost or continues without it.
//!
//! Guards: the database has every entry of the replica's log, committed or not, because the leader
//! may have acknowledged it. The replica can never rejoin its group. Commit timestamps and fencing
//! tokens continue above any that the group may have issued without this replica, as after a
//! restore.
//! Crash leaves: a replica, on which the conversion can be repeated.

use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use corering_base::error::{Error, Result};
use corering_base::event::Event as Flag;
use corering_base::layout::{ENTRIES_DIR, MEMBER_FILE, SUPERBLOCK_FILE};
use corering_base::options::Options;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_raft::protocol::{Payload, RaftLog};
use corering_raft::store::{RaftStore, RecoveredStore};
use corering_raft::{LogId, LogIndex, LogPin, Members, RaftError, RaftEvent, RaftGroup, RaftStatus, ReplicaId, Term};
use corering_runtime::{Executor, Fs, Host, LocalFuture};
use parking_lot::Mutex;

use super::{Promotion, Replica};
use crate::root::above_all_of_group;

/// A group with a single replica. It delivers the entries of the log, then becomes leader and
/// commits its own proposals at once. It writes nothing: all data is flushed to tables before the
/// log is removed.
pub(super) struct SoloGroup {
    this: Weak<SoloGroup>,
    id: ReplicaId,
    term: Term,
    compacted_index: LogIndex,
    state: Mutex<SoloState>,
    proposed: Flag,
}

struct SoloState {
    /// In log order. `None` for Raft's own entries.
    entries: Vec<Option<Arc<[u8]>>>,
    is_leader: bool,
}

impl SoloGroup {
    pub(super) fn new(id: ReplicaId, log: &RaftLog) -> Arc<SoloGroup> {
        let bytes_at = |index| match &log.entry(LogIndex(index))?.payload {
            Payload::Data(bytes) => Some(Arc::clone(bytes)),
            Payload::Noop | Payload::Membership(_) => None,
        };
        let compacted_index = log.compacted().index;
        let entries = (compacted_index.next().0..=log.last_index().0).map(bytes_at).collect();
        Arc::new_cyclic(|this| SoloGroup {
            this: Weak::clone(this),
            id,
            term: Term(log.last().term.0 + 1),
            compacted_index,
            state: Mutex::new(SoloState { entries, is_leader: false }),
            proposed: Flag::default(),
        })
    }

    fn poll_event(&self, applied: LogIndex) -> Option<RaftEvent> {
        let mut state = self.state.lock();
        let from = usize::try_from(applied.0.saturating_sub(self.compacted_index.0)).unwrap_or(usize::MAX);
        let next = (from..state.entries.len()).find_map(|at| Some((at, Arc::clone(state.entries[at].as_ref()?))));
        match next {
            Some((at, bytes)) => {
                let log_id = LogId { term: self.term, index: LogIndex(self.compacted_index.0 + at as u64 + 1) };
                Some(RaftEvent::Entry { log_id, bytes })
            }
            None if state.is_leader => None,
            None => {
                state.is_leader = true;
                Some(RaftEvent::BecameLeader { term: self.term })
            }
        }
    }
}

impl RaftGroup for SoloGroup {
    fn propose(&self, term: Term, entry: Arc<[u8]>) -> std::result::Result<LogId, RaftError> {
        let mut state = self.state.lock();
        state.entries.push(Some(entry));
        self.proposed.set();
        Ok(LogId { term, index: LogIndex(self.compacted_index.0 + state.entries.len() as u64) })
    }

    fn ready_to_propose(&self, _: Term) -> LocalFuture<'static, std::result::Result<(), RaftError>> {
        Box::pin(async { Ok(()) })
    }

    fn next_event(&self, applied: LogIndex) -> LocalFuture<'static, RaftEvent> {
        let this = self.this.upgrade().expect("the caller holds a reference");
        Box::pin(async move {
            loop {
                if let Some(poll_event) = this.poll_event(applied) {
                    return poll_event;
                }
                this.proposed.wait().await;
            }
        })
    }

    fn has_lease(&self, _: Term) -> bool {
        true
    }

    fn read_index(&self, _: Term) -> LocalFuture<'static, std::result::Result<(), RaftError>> {
        Box::pin(async { Ok(()) })
    }

    fn compact_log(&self, _: LogIndex) {}

    fn pin_log(&self) -> LogPin {
        let log_id = LogId { term: self.term, index: self.compacted_index };
        LogPin { log_id, members: Members::new(), pinned_after: Arc::new(self.compacted_index) }
    }

    fn transfer_leadership(&self, _: Term, _: Option<ReplicaId>) -> std::result::Result<(), RaftError> {
        Err(RaftError::InvalidMembership { reason: "there is no other replica" })
    }

    fn change_members(&self, _: &RaftStatus, _: Members) -> std::result::Result<LogId, RaftError> {
        Err(RaftError::InvalidMembership { reason: "there is no other replica" })
    }

    fn status(&self) -> RaftStatus {
        let last = LogIndex(self.compacted_index.0 + self.state.lock().entries.len() as u64);
        RaftStatus {
            id: self.id,
            term: self.term,
            leader: Some(self.id),
            members: Members::new(),
            log_range: (self.compacted_index.next(), last),
            durable_index: last,
            commit_index: last,
            match_indexes: Vec::new(),
            since_last_contact: Vec::new(),
        }
    }
}

/// See the module documentation. The replica must be closed, and `executor` must not belong to a
/// shard's thread.
pub async fn make_standalone(host: &Arc<dyn Host>, options: Options, executor: Rc<dyn Executor>) -> Result<()> {
    let (fs, member) = (host.fs(), Path::new(MEMBER_FILE));
    let shown = |path: &Path| fs.root().join(path);
    if super::is_split(&fs)? {
        return Err(crate::open::follower::partial_database_error(&fs));
    }
    // An interrupted attempt may have completed this step.
    if fs.exists(member).map_err(|error| Error::io("look for", shown(member), error))? {
        let RecoveredStore { store, log, .. } = RaftStore::open(&fs, options.segment_bytes)?;
        let group = SoloGroup::new(store.record().id, &log);
        drop((store, log));
        // The directory may have been moved or copied since its node stopped.
        update_superblock(&fs, |record| record.file_identity = 0)?;
        let mut replica = Replica::open(Arc::clone(host), options, group).await?;
        let term = replica.follow().await?;
        flush_as_leader(replica, term, executor).await?;
        fs.remove_file(member).map_err(|error| Error::io("remove", shown(member), error))?;
        fs.sync_dir(Path::new("")).map_err(|error| Error::io("sync directory", fs.root(), error))?;
    }
    update_superblock(&fs, |record| {
        if std::mem::take(&mut record.is_replica) {
            skip_commits(record, &**host);
        }
    })?;
    let entries = Path::new(ENTRIES_DIR);
    for name in fs.list(entries).unwrap_or_default() {
        let leftover = entries.join(name);
        fs.remove_file(&leftover).map_err(|error| Error::io("remove", shown(&leftover), error))?;
    }
    // A leftover directory does no harm.
    let _ = fs.remove_dir(entries);
    Ok(())
}

pub(super) async fn flush_as_leader(replica: Replica, term: Term, executor: Rc<dyn Executor>) -> Result<()> {
    let Promotion::Leader(engine, _) = replica.promote(term, executor).await? else {
        return Err(Error::invalid("the standalone replica did not become leader"));
    };
    // One of several groups may have missed that a limit was lifted.
    if engine.client().slots().is_some() {
        engine.client().suspend_cache_limits().await?;
    }
    engine.checkpoint_async().await?;
    engine.close_async().await
}

/// Skips the commit numbers that the group may have issued without this replica.
pub(super) fn skip_commits(record: &mut Superblock, host: &dyn Host) {
    record.reserved_commits = above_all_of_group(record, host.clock().wall_ms());
    // A watcher of the group may have seen commits that this database lacks.
    record.history_after = record.reserved_commits;
}

pub(super) fn update_superblock(fs: &Arc<dyn Fs>, change: impl FnOnce(&mut Superblock)) -> Result<()> {
    let root = Path::new(SUPERBLOCK_FILE);
    let (mut mirror, record) = MirrorFile::load(fs, root)?;
    let record =
        record.ok_or_else(|| Error::invalid(format!("{} does not contain a database", fs.root().display())))?;
    let incompatible = |what: String| Error::Incompatible { path: fs.root().join(root), what };
    let mut superblock = Superblock::decode(&record).map_err(|error| incompatible(error.to_string()))?;
    change(&mut superblock);
    mirror.save(&superblock.encode())
}
