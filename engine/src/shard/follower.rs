//! A shard on a Raft follower. After recovery it keeps applying committed proposals until this
//! replica becomes the leader.
//!
//! Guards: its state is always the state at the end of some proposal. It can therefore start
//! serving at once, by the same path as after a crash.
//! Crash leaves: SSTables up to a commit that the manifest records. The Raft log has the rest.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result, Stage};
use corering_base::ids::CommitTs;
use corering_base::pending::{Completer, Pending};
use corering_format::block::Op;
use corering_format::placement::is_stored_on;
use corering_format::proposal::ProposalRef;
use corering_format::range_tombstone::RangeTombstone;
use corering_format::staged_load::LoadId;
use corering_lsm::KeyOrder;
use corering_lsm::compaction::CompactionLimits;
use corering_lsm::garbage_estimate::estimate_garbage;
use corering_lsm::range_tombstones::Readers;
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_runtime::off_core;

use super::ShardHandle;
use super::edits::plain_put;
use super::follower_tables::{FollowerTables, is_transient};
use super::follower_view::FollowerParams;
use super::internal::InternalKeys;
use super::memtables::flushed_through;
use super::recover::{OfflineShard, ShardEnv};

const FLUSH_RETRY_NS: u64 = 1_000_000_000;
/// How long a bulk load waits for space. A promotion and a close wait too, so a replica then stops.
const LOAD_WAIT_NS: u64 = 20 * FLUSH_RETRY_NS;

/// The first table in which a damaged block was found, or that cannot be read.
pub fn damage_in(tables: &TableSet) -> Option<Error> {
    let table = tables.tables().find(|table| table.damaged_blocks() > 0 || table.is_unreadable())?;
    let unreadable = || Error::corrupt(table.path(), 0, "a block of this table cannot be read");
    Some(if table.is_gap() { table.lost_keys_error() } else { unreadable() })
}

/// Whether the error says that a table or a manifest is damaged, unreadable or missing, which a
/// snapshot from another replica repairs.
pub fn is_table_damage(error: &Error) -> bool {
    let path = match error {
        Error::Corrupt { path, .. } => path,
        Error::Io { path, source, .. } if source.kind() == std::io::ErrorKind::NotFound || error.is_failed_read() => {
            path
        }
        _ => return false,
    };
    path.extension().is_some_and(|extension| extension == "table")
        || path.ends_with("tables")
        || path.ends_with("manifest")
}

/// The next proposals for the shards.
#[derive(Clone)]
pub struct ApplyBatch {
    pub proposals: Arc<[Vec<u8>]>,
    /// Memtables with a commit up to this one must be flushed.
    pub overdue: Option<CommitTs>,
    /// Readers may see the resulting state, so no edit may stay buffered.
    pub is_for_readers: bool,
}

pub enum FollowerCommand {
    /// Replies with the commit up to which everything is in SSTables.
    Apply(ApplyBatch, Completer<CommitTs>),
    /// Compacts all tables if more than `1 / garbage_parts` of their bytes is garbage. Replies with
    /// the first known corruption.
    Maintain { garbage_parts: Option<u64>, reply: Completer<Option<Error>> },
    /// Seals the active memtable, and replies with the read state.
    Seal { keep_sorted: bool, reply: Completer<Arc<ReadState>> },
    /// Finishes the background work. Always the last command.
    Stop(Completer<()>),
}

/// A recovered shard while it follows.
pub struct FollowerShard<'a> {
    shard: &'a mut OfflineShard,
    tables: Rc<FollowerTables>,
    order: KeyOrder,
    flush: Option<RunningFlush>,
    overdue: Option<CommitTs>,
    /// If the last flush found the disk full: when to try again, by the monotonic clock.
    flush_retry_ns: Option<u64>,
}

struct RunningFlush {
    result: Pending<()>,
    /// The number of its memtables, which are the oldest, and their internal keys.
    memtables: usize,
    internal_keys: InternalKeys,
}

impl<'a> FollowerShard<'a> {
    /// Also returns the handle for readers. It is poisoned if they would see deleted keys.
    pub fn start(shard: &'a mut OfflineShard, env: &ShardEnv, params: FollowerParams) -> (Self, Arc<ShardHandle>) {
        let range_tombstones = shard.range_tombstones();
        let state = ReadState {
            active: Arc::clone(shard.replay.memory.table()),
            sealed: shard.replay.full.iter().rev().cloned().collect(),
            tables: shard.table_manager.tables(),
            range_tombstones: range_tombstones.clone().unwrap_or_default(),
        };
        let snapshots = Arc::clone(&params.snapshots);
        let handle = Arc::new(shard.read_only_handle(env, params, state));
        if let Err(error) = range_tombstones.and_then(|_| shard.load_intents(&shard.ring, &handle.view.intents)) {
            tracing::warn!(shard = shard.shard.0, %error, "this replica cannot serve reads");
            handle.with_core(|core| core.stop(Stage::Apply, error.to_string()));
        }
        let (view, clock, ring) = (Arc::clone(&handle.view), Arc::clone(&shard.clock), Arc::clone(&shard.ring));
        shard.table_manager.serve(Some(view), snapshots, clock, ring, shard.ring_version);
        let tables =
            FollowerTables::start(Arc::clone(&handle), Rc::clone(&shard.table_manager), Rc::clone(&shard.executor));
        if env.slots.is_some() {
            // Drops the keys that a split has given away.
            tables.compact(CompactionLimits::default());
        }
        let order = KeyOrder::Deferred;
        (FollowerShard { shard, tables, order, flush: None, overdue: None, flush_retry_ns: None }, handle)
    }

    /// Returns whether the shard still follows.
    pub async fn execute(&mut self, command: FollowerCommand) -> bool {
        match command {
            FollowerCommand::Apply(batch, reply) => reply.complete(self.apply(batch).await),
            FollowerCommand::Maintain { garbage_parts, reply } => reply.complete(self.maintain(garbage_parts).await),
            FollowerCommand::Seal { keep_sorted, reply } => {
                if keep_sorted {
                    self.order = KeyOrder::Maintained;
                }
                self.seal().await;
                reply.complete(Ok(self.read_state()));
            }
            FollowerCommand::Stop(reply) => {
                reply.complete(self.stop().await);
                return false;
            }
        }
        true
    }

    async fn stop(&mut self) -> Result<()> {
        let stopped = self.tables.stop().await;
        self.finish_flush().await.and(stopped)
    }

    fn read_state(&self) -> Arc<ReadState> {
        Arc::clone(&self.tables.handle.view.latest().0)
    }

    async fn apply(&mut self, batch: ApplyBatch) -> Result<CommitTs> {
        self.tables.check().await?;
        for proposal in batch.proposals.iter() {
            let proposal = ProposalRef::decode(proposal).map_err(|damage| self.shard.damaged(damage))?;
            let OfflineShard { ring, shard, replay, table_manager, .. } = &mut *self.shard;
            let is_own = |keyspace, key: &[u8]| is_stored_on(ring, *shard, keyspace, key);
            let applied = replay.apply_proposal(&proposal, table_manager.max_commit(), is_own);
            applied.map_err(|damage| self.shard.damaged(damage))?;
            self.index_range_deletes()?;
            self.index_intents()?;
            // A marker is the only commit of its proposal.
            if let Some((id, version)) = self.shard.take_load_marker()? {
                self.apply_load(id, version).await?;
            }
        }
        let needs_pages = batch.is_for_readers && !planted(Canary::ShowWithoutEdits);
        if needs_pages || self.shard.replay.edits.is_due(self.shard.clock.monotonic_ns()) {
            self.shard.redo_buffered_edits().await;
        }
        // Proposals wait in the log if they arrive faster than they are flushed.
        if self.flush.as_ref().is_some_and(|flush| flush.result.is_ready() || self.shard.replay.is_active_full()) {
            self.finish_flush().await?;
        }
        self.overdue = self.overdue.max(batch.overdue);
        if self.shard.replay.is_full() || Some(flushed_through(self.shard.replay.memtables())) < self.overdue {
            self.start_flush().await;
        }
        Ok(flushed_through(self.shard.replay.memtables()))
    }

    fn index_intents(&mut self) -> Result<()> {
        let mut writes = std::mem::take(&mut self.shard.replay.prepared);
        writes.sort_by_key(|(commit, ..)| *commit);
        for (commit, name, value) in writes.into_iter().filter(|_| !planted(Canary::FollowerIgnoresIntents)) {
            self.tables.handle.view.intents.apply(&name, value.as_deref().map_or(Op::Delete, plain_put), commit)?;
        }
        Ok(())
    }

    fn index_range_deletes(&mut self) -> Result<()> {
        for (commit, encoded) in std::mem::take(&mut self.shard.replay.range_deletes) {
            let tombstone = RangeTombstone::decode(&encoded).map_err(|damage| self.shard.damaged(damage))?;
            // The watermark is among the snapshots.
            let readers = Readers { snapshots: &self.shard.table_manager.snapshots(), visible: commit };
            self.tables
                .publish(|state| state.range_tombstones = state.range_tombstones.with(&tombstone, commit, readers));
        }
        Ok(())
    }

    /// No later commit can be applied first. The leader has checked the space, but a compaction or
    /// another program may have taken it for a while.
    async fn apply_load(&mut self, id: LoadId, version: CommitTs) -> Result<()> {
        let mut until_ns = None;
        loop {
            let Err(error) = self.add_load(id, version).await else { return Ok(()) };
            let now_ns = self.shard.clock.monotonic_ns();
            if !is_transient(&error) || until_ns.is_some_and(|until_ns| now_ns >= until_ns) {
                return Err(error);
            }
            if until_ns.is_none() {
                until_ns = Some(now_ns + LOAD_WAIT_NS);
                tracing::warn!(shard = self.shard.shard.0, %error, "a bulk load is waiting for disk space");
            }
            self.shard.executor.sleep(std::time::Duration::from_nanos(FLUSH_RETRY_NS)).await;
        }
    }

    /// Adds a committed bulk load on top of all earlier commits.
    async fn add_load(&mut self, id: LoadId, version: CommitTs) -> Result<()> {
        self.finish_flush().await?;
        self.flush_retry_ns = None;
        self.start_flush().await;
        self.finish_flush().await?;
        let OfflineShard { replay, table_manager, executor, .. } = &*self.shard;
        if !replay.full.is_empty() {
            return Err(table_manager.no_space_error());
        }
        table_manager.add_logged_load(executor, id, version).await?;
        self.tables.publish_tables(table_manager.tables(), 0);
        self.tables.compact(CompactionLimits::default());
        Ok(())
    }

    async fn maintain(&mut self, garbage_parts: Option<u64>) -> Result<Option<Error>> {
        if let Some(parts) = garbage_parts.filter(|_| !self.tables.is_compacting())
            && self.has_garbage(parts).await
        {
            if self.flush.as_ref().is_some_and(|flush| flush.result.is_ready()) {
                self.finish_flush().await?;
            }
            // Compaction cannot use tombstones that are still in memtables.
            self.start_flush().await;
            if self.shard.replay.full.is_empty() {
                self.tables.compact(CompactionLimits::RECLAIMING);
            } else {
                self.tables.limits_after_flush.set(CompactionLimits::RECLAIMING);
            }
        } else if self.shard.table_manager.has_retired() {
            // Removes the tables that readers were still using after the last compaction.
            self.tables.compact(CompactionLimits::default());
        }
        Ok(damage_in(&self.shard.table_manager.tables()))
    }

    async fn has_garbage(&self, parts: u64) -> bool {
        let OfflineShard { table_manager, executor, .. } = &*self.shard;
        let (state, snapshots, now) = (self.read_state(), table_manager.snapshots(), table_manager.expiry_horizon());
        let estimate = off_core(&**executor, move || estimate_garbage(&state, &snapshots, &now)).await;
        estimate.is_ok_and(|estimate| estimate.garbage > estimate.bytes / parts)
    }

    async fn seal(&mut self) {
        self.shard.redo_buffered_edits().await;
        let replay = &mut self.shard.replay;
        let next = replay.memory.next(self.order);
        let sealed = Some(std::mem::replace(&mut replay.memory, next).seal()).filter(|sealed| !sealed.is_empty());
        replay.full.extend(sealed.clone());
        self.tables.publish(|state| {
            state.active = Arc::clone(replay.memory.table());
            state.sealed.splice(..0, sealed);
        });
    }

    /// Starts to flush all memtables, unless a flush is running or has just failed.
    async fn start_flush(&mut self) {
        if self.flush.is_some()
            || self.flush_retry_ns.is_some_and(|at| self.shard.clock.monotonic_ns() < at)
            || self.shard.replay.memtables().all(|memtable| memtable.is_empty())
        {
            return;
        }
        self.seal().await;
        let OfflineShard { replay, recovered, .. } = &mut *self.shard;
        self.flush = Some(RunningFlush {
            result: self.tables.flush(replay.full.iter().rev().cloned().collect(), recovered.end),
            memtables: replay.full.len(),
            internal_keys: std::mem::take(&mut replay.internal_keys),
        });
    }

    /// Waits for the running flush. On a full disk its memtables stay, and a later one retries.
    async fn finish_flush(&mut self) -> Result<()> {
        let Some(RunningFlush { result, memtables, internal_keys }) = self.flush.take() else { return Ok(()) };
        match result.await {
            Ok(()) => {
                self.shard.replay.full.drain(..memtables);
                self.flush_retry_ns = None;
            }
            Err(error) if is_transient(&error) => {
                self.shard.replay.internal_keys.add_older(internal_keys);
                if self.flush_retry_ns.replace(self.shard.clock.monotonic_ns() + FLUSH_RETRY_NS).is_none() {
                    let shard = self.shard.shard.0;
                    tracing::warn!(shard, %error, "a flush failed; will try again until it succeeds");
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
