//! Cross-shard commit: one atomic operation that reads, validates and writes on several shards
//! (docs/internals/commits.md).
//!
//! Guards: the operation runs with all its shards locked, so nothing comes between its reads and
//! its writes. Either all its parts are appended to the logs, or none. It becomes visible on all
//! shards at once, and before any later commit on any of them.
//! Does not: hold a lock across I/O. It waits in each shard's commit queue.
//!
//! All parts of a small commit go into one journal record. Without a journal, each shard flushes
//! its own log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use corering_base::canary::{Canary, planted};
use corering_base::error::Result;
use corering_base::ids::{CommitTs, ShardId};
use corering_base::options::Durability;
use corering_format::block::Op;
use corering_format::ephemeral::EPHEMERALS;
use corering_format::record::{OpRef, SINGLE_SHARD, encoded_len};
use corering_txn::TxNumber;
use corering_txn::lock::Guard;
use corering_txn::timestamps::allocate_cross_shard;
use corering_wal::SpaceClass;
use parking_lot::Mutex;

use super::commit_queue::LogWait;
use super::core::{ShardCore, Stalled, WriteRefusal, space_class_of};
use super::evicting::check_cache_limits;
use super::gate::Gate;
use super::handle::ShardHandle;
use super::prepared::Phase;
use super::request::Reply;
use super::tx::{ShardTimestamps, Tx, TxShard};
use super::write_set::WriteSet;
use crate::write_batch::RoutedOps;

/// The body of a cross-shard operation.
pub trait CrossShardProgram: Send {
    /// Performs the reads and writes. It runs again from the start if the log had no space for its
    /// writes.
    fn run(&mut self, tx: &mut Tx<'_>) -> Result<()>;
    /// Called once: when the writes are durable and visible, when the data that was read is, or
    /// when the operation failed without effect.
    fn done(self: Box<Self>, result: Result<CommitTs>);
}

/// A cross-shard operation. See the module documentation.
pub struct CrossShardOp {
    /// The shards whose keys the program may use, in ascending order.
    pub key_shards: Vec<ShardId>,
    /// Lock guards that must be valid, each with the shard of its lock.
    pub guards: Vec<(ShardId, Guard)>,
    pub program: Box<dyn CrossShardProgram>,
    /// Applies if only one shard has writes. A commit on several shards is always synced.
    pub level: Durability,
    /// Whether the program may depend on data that is not visible yet.
    pub reads: ReadScope,
    /// The transaction whose key locks are released with this operation.
    pub releases_locks_of: Option<TxNumber>,
}

/// What a program may have read on shards that it does not write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadScope {
    /// The latest state, durable or not. The commit must not survive a crash that loses what it
    /// read.
    Latest,
    /// Only visible data, or nothing.
    Visible,
}

/// Returns the shards of an operation's keys and guards, in ascending order.
pub fn shards_of(key_shards: &[ShardId], guards: &[(ShardId, Guard)]) -> Vec<ShardId> {
    let mut shards: Vec<ShardId> = guards.iter().map(|(shard, _)| *shard).collect();
    shards.extend(key_shards);
    shards.sort_unstable();
    shards.dedup();
    shards
}

impl CrossShardOp {
    /// All shards that must be locked, in ascending order.
    pub fn shards(&self) -> Vec<ShardId> {
        shards_of(&self.key_shards, &self.guards)
    }

    /// Executes the operation. If a shard has no capacity, returns the operation with that shard. A
    /// later request to that shard completes when a retry may succeed.
    pub fn attempt(self, shards: &[&Arc<ShardHandle>]) -> std::result::Result<(), (CrossShardOp, ShardId)> {
        let mut refused = None;
        let outcome = ShardHandle::with_cores(shards, |cores| {
            let mut execution = CrossShardExecution { shards, cores, op: self, phase: None, skipped_delete: false };
            match execution.execute() {
                Ok(()) => Ok(()),
                Err(WriteRefusal::Retry(shard)) => Err((execution.op, shard)),
                Err(WriteRefusal::Failed(error)) => {
                    execution.end_transaction();
                    refused = Some((execution.op.program, error));
                    Ok(())
                }
            }
        });
        // Report the error after the shards are unlocked.
        if let Some((program, error)) = refused {
            program.done(Err(error));
        }
        outcome
    }
}

/// A placeholder for a program that was moved out.
struct NoopProgram;

impl CrossShardProgram for NoopProgram {
    fn run(&mut self, _: &mut Tx<'_>) -> Result<()> {
        Ok(())
    }

    fn done(self: Box<Self>, _: Result<CommitTs>) {}
}

struct CrossShardExecution<'a, 'c> {
    shards: &'a [&'a Arc<ShardHandle>],
    cores: &'a mut [&'c mut ShardCore],
    op: CrossShardOp,
    phase: Option<Phase>,
    skipped_delete: bool,
}

/// The writes for one shard.
struct ShardWrites {
    index: usize,
    writes: WriteSet,
    space: SpaceClass,
    len: usize,
}

impl CrossShardExecution<'_, '_> {
    fn execute(&mut self) -> std::result::Result<(), WriteRefusal> {
        for core in self.cores.iter_mut() {
            if let Some(error) = core.refusal() {
                return Err(WriteRefusal::Failed(error));
            }
            if !core.accepts() {
                return Err(WriteRefusal::Retry(core.view.id));
            }
        }
        for (shard, guard) in &self.op.guards {
            self.cores[self.shard_index(*shard)].check_guard(guard).map_err(WriteRefusal::Failed)?;
        }
        let outcome = self.run_and_commit();
        self.cores.iter().for_each(|core| core.view.expiry_delay.end(None));
        outcome
    }

    fn run_and_commit(&mut self) -> std::result::Result<(), WriteRefusal> {
        let (result, writes, wait_for) = self.run();
        if writes.iter().all(WriteSet::is_empty) {
            self.end_transaction();
            self.reply_read_only(result, wait_for);
            return Ok(());
        }
        let mut parts = self.split_writes(writes);
        // A single-shard commit lists no participants.
        let participants: Vec<ShardId> = match &parts[..] {
            [_] => SINGLE_SHARD.to_vec(),
            several => several.iter().map(|part| self.cores[part.index].view.id).collect(),
        };
        parts.iter_mut().for_each(|part| part.len = encoded_len(&participants, part.writes.bound().logged()));
        let (is_resolve, intents) = (self.phase == Some(Phase::Resolve), &self.cores[0].view.intents);
        if intents.any() {
            if !is_resolve {
                intents.check_writes(parts.iter().flat_map(|part| part.writes.ops())).map_err(WriteRefusal::Failed)?;
            } else if !planted(Canary::RefuseResolveForSpace) {
                // Otherwise a full disk would keep the intents (law 26).
                parts.iter_mut().for_each(|part| part.space = SpaceClass::Reserve);
            }
        }
        if self.cores[0].checks_cache_limits() && !is_resolve {
            let writes = parts.iter().map(|part| (part.index, part.writes.bound().in_memory()));
            check_cache_limits(self.cores, writes).map_err(WriteRefusal::Failed)?;
        }
        self.check_capacity(&parts)?;
        self.commit(&parts, &participants);
        if is_resolve {
            self.cores.iter_mut().for_each(|core| core.resume_after_resolve());
        }
        self.end_transaction();
        Ok(())
    }

    fn shard_index(&self, shard: ShardId) -> usize {
        self.cores.binary_search_by_key(&shard, |core| core.view.id).expect("all shards of the operation are locked")
    }

    /// Runs the program and returns its write set for each shard. There are none if it failed.
    fn run(&mut self) -> (Result<()>, Vec<WriteSet>, Option<ShardTimestamps>) {
        let states: Vec<_> = self.cores.iter().map(|core| core.view.latest().0).collect();
        let parts: Vec<TxShard<'_>> =
            self.cores.iter().zip(&states).map(|(core, state)| core.tx_shard(state)).collect();
        let mut tx = Tx::new(&parts, self.cores[0].tx_context());
        let result = self.op.program.run(&mut tx);
        let writes = if result.is_ok() { tx.take_writes() } else { Vec::new() };
        (self.phase, self.skipped_delete) = (tx.phase, tx.skipped_delete.get());
        (result, writes, tx.wait_for)
    }

    fn end_transaction(&mut self) {
        if let Some(number) = self.op.releases_locks_of {
            self.cores.iter_mut().for_each(|core| core.release_key_locks(number));
        }
    }

    /// Replies to a read-only operation once everything that it may have read is visible, or only
    /// the commits in `wait_for`.
    fn reply_read_only(&mut self, result: Result<()>, wait_for: Option<ShardTimestamps>) {
        let program = std::mem::replace(&mut self.op.program, Box::new(NoopProgram));
        let (skipped_delete, level) = (self.skipped_delete, self.op.level);
        let has_invisible =
            self.op.reads == ReadScope::Latest && self.cores.iter().any(|core| core.has_invisible_commits());
        if has_invisible && self.cores.len() > 1 {
            // A later commit on a fully visible shard must not become visible before the data that
            // was read on another shard.
            let reply = Reply::new(move |done| program.done(done.and(result.map(|()| CommitTs::ZERO))));
            let shards = self.shards.iter().map(|shard| Arc::clone(shard)).collect();
            let gate = Arc::new(Gate::read_only(shards, reply));
            for core in self.cores.iter_mut() {
                let need = core.log_wait_without_writes(skipped_delete, level);
                core.enqueue_at_gate(need, None, Arc::clone(&gate));
            }
            return self.cores.iter_mut().for_each(|core| core.pass_gates());
        }
        let shared = Arc::new((AtomicUsize::new(self.cores.len()), Mutex::new((Some(program), result))));
        for core in self.cores.iter_mut() {
            let shared = Arc::clone(&shared);
            let on_visible = Reply::new(move |done| {
                let (missing, state) = &*shared;
                let mut state = state.lock();
                if let Err(error) = done {
                    state.1 = Err(error);
                }
                if missing.fetch_sub(1, Ordering::SeqCst) > 1 {
                    return;
                }
                let (program, result) = (state.0.take(), std::mem::replace(&mut state.1, Ok(())));
                drop(state);
                if let Some(program) = program {
                    program.done(result.map(|()| CommitTs::ZERO));
                }
            });
            match (&wait_for, core.log_wait_without_writes(skipped_delete, level)) {
                (Some(wait_for), LogWait::Nothing) => {
                    core.reply_when_visible(wait_for.get(&core.view.id).copied().unwrap_or_default(), on_visible)
                }
                (_, need) => core.enqueue_waiter(need, None, on_visible),
            }
        }
    }

    /// Splits the writes into the part that each shard must log.
    fn split_writes(&self, mut writes: Vec<WriteSet>) -> Vec<ShardWrites> {
        for (core, writes) in self.cores.iter().zip(&mut writes) {
            // An ephemeral key that is written without an owner loses its owner.
            for entry in core.ephemerals().released_by(writes.ops()) {
                writes.write(OpRef { keyspace: EPHEMERALS, key: &entry, change: Op::Delete });
            }
        }
        let depends_on = |at: usize| {
            self.op.reads == ReadScope::Latest
                && self.op.key_shards.binary_search(&self.cores[at].view.id).is_ok()
                && self.cores[at].has_invisible_commits()
                && !planted(Canary::OutliveDependency)
        };
        // The delay of an expiry ends when the shard's watermark passes the commit.
        let delays_expiry = |at: usize| self.cores[at].view.expiry_delay.has_dependency();
        writes
            .into_iter()
            .enumerate()
            .filter(|(at, writes)| !writes.is_empty() || depends_on(*at) || delays_expiry(*at) || self.phase.is_some())
            .map(|(at, writes)| {
                let space = space_class_of(writes.bound().logged());
                ShardWrites { index: at, writes, space, len: 0 }
            })
            .collect()
    }

    fn check_capacity(&mut self, parts: &[ShardWrites]) -> std::result::Result<(), WriteRefusal> {
        for part in parts {
            let core = &mut self.cores[part.index];
            core.dropped_keyspaces.check_writes(part.writes.ops()).map_err(WriteRefusal::Failed)?;
            match core.check_capacity(part.len, part.space) {
                Ok(()) => {}
                Err(WriteRefusal::Retry(shard)) => {
                    core.stall(Stalled::Space { len: part.len, space: part.space });
                    return Err(WriteRefusal::Retry(shard));
                }
                Err(WriteRefusal::Failed(error)) => {
                    core.outbox.kick_background = true;
                    return Err(WriteRefusal::Failed(error));
                }
            }
        }
        Ok(())
    }

    /// Appends the parts to the logs, applies them to the memtables and enqueues the commit.
    /// Capacity has been checked.
    fn commit(&mut self, parts: &[ShardWrites], participants: &[ShardId]) {
        let commit = {
            let announced: Vec<_> = parts.iter().map(|part| &self.cores[part.index].view.in_flight).collect();
            allocate_cross_shard(self.cores[0].timestamps(), &announced)
        };
        let program = std::mem::replace(&mut self.op.program, Box::new(NoopProgram));
        let reply = Reply::new(move |done| program.done(done));
        let level = if participants.is_empty() { self.op.level } else { Durability::Sync };
        let without_writes =
            |core: &mut &mut ShardCore| (core.log_wait_without_writes(self.skipped_delete, level), None);
        let mut needs: Vec<(LogWait, Option<CommitTs>)> = self.cores.iter_mut().map(without_writes).collect();
        for part in parts {
            let core = &mut self.cores[part.index];
            core.tag(part.writes.writer_tag());
            let need = core.write_part(commit, participants, part.writes.bound(), level, part.space, part.len);
            core.view.expiry_delay.end(Some(commit));
            core.commit_recent(part.writes.recent(), commit);
            needs[part.index] = (need, Some(commit));
        }
        if let [core] = &mut *self.cores {
            let (need, wrote) = needs[0];
            return core.enqueue_waiter(need, wrote, reply);
        }
        let shards = self.shards.iter().map(|shard| Arc::clone(shard)).collect();
        let gate = Arc::new(Gate::new(commit, shards, reply));
        for (core, (need, wrote)) in self.cores.iter_mut().zip(needs) {
            core.enqueue_at_gate(need, wrote, Arc::clone(&gate));
        }
        self.cores.iter_mut().for_each(|core| core.pass_gates());
    }
}

// Former name.
#[doc(hidden)]
pub use self::{CrossShardOp as Joint, CrossShardProgram as JointProgram, ReadScope as Reads};
