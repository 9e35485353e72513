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
use corering_format::record::{ALONE, OpRef, encoded_len};
use corering_txn::TxNumber;
use corering_txn::lock::Guard;
use corering_txn::timestamps::draw_over;
use corering_wal::Room;
use parking_lot::Mutex;

use super::core::{ShardCore, Stalled, Unwritten, room_of};
use super::gate::Gate;
use super::handle::ShardHandle;
use super::line::Need;
use super::request::Reply;
use super::tx::{Behind, Tx, TxPart};
use super::write_set::WriteSet;
use crate::write_batch::Bound;

/// The body of a cross-shard operation.
pub trait JointProgram: Send {
    /// Performs the reads and writes. It runs again from the start if the log had no space for its
    /// writes.
    fn run(&mut self, tx: &mut Tx<'_>) -> Result<()>;
    /// Called once: when the writes are durable and visible, when the data that was read is, or
    /// when the operation failed without effect.
    fn done(self: Box<Self>, result: Result<CommitTs>);
}

/// A cross-shard operation. See the module documentation.
pub struct Joint {
    /// The shards whose keys the program may use, in ascending order.
    pub places: Vec<ShardId>,
    /// Lock guards that must be valid, each with the shard of its lock.
    pub guards: Vec<(ShardId, Guard)>,
    pub program: Box<dyn JointProgram>,
    /// Applies if only one shard has writes. A commit on several shards is always synced.
    pub level: Durability,
    /// Whether the program may depend on data that is not visible yet.
    pub reads: Reads,
    /// The transaction whose key locks are released with this operation.
    pub ends: Option<TxNumber>,
}

/// What a program may have read on shards that it does not write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reads {
    /// The latest state, durable or not. The commit must not survive a crash that loses what it
    /// read.
    Latest,
    /// Only visible data, or nothing.
    Visible,
}

/// Returns the shards of an operation's keys and guards, in ascending order.
pub fn shards_of(places: &[ShardId], guards: &[(ShardId, Guard)]) -> Vec<ShardId> {
    let mut shards: Vec<ShardId> = guards.iter().map(|(shard, _)| *shard).collect();
    shards.extend(places);
    shards.sort_unstable();
    shards.dedup();
    shards
}

impl Joint {
    /// All shards that must be locked, in ascending order.
    pub fn shards(&self) -> Vec<ShardId> {
        shards_of(&self.places, &self.guards)
    }

    /// Executes the operation. If a shard has no capacity, returns the operation with that shard. A
    /// later request to that shard completes when a retry may succeed.
    pub fn attempt(self, shards: &[&Arc<ShardHandle>]) -> std::result::Result<(), (Joint, ShardId)> {
        let mut refused = None;
        let outcome = ShardHandle::with_cores(shards, |cores| {
            let mut step = JointStep { shards, cores, joint: self };
            match step.execute() {
                Ok(()) => Ok(()),
                Err(Unwritten::Later(shard)) => Err((step.joint, shard)),
                Err(Unwritten::Never(error)) => {
                    step.end_transaction();
                    refused = Some((step.joint.program, error));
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
struct Spent;

impl JointProgram for Spent {
    fn run(&mut self, _: &mut Tx<'_>) -> Result<()> {
        Ok(())
    }

    fn done(self: Box<Self>, _: Result<CommitTs>) {}
}

struct JointStep<'a, 'c> {
    shards: &'a [&'a Arc<ShardHandle>],
    cores: &'a mut [&'c mut ShardCore],
    joint: Joint,
}

/// The writes for one shard.
struct Share {
    at: usize,
    writes: WriteSet,
    room: Room,
    len: usize,
}

impl JointStep<'_, '_> {
    fn execute(&mut self) -> std::result::Result<(), Unwritten> {
        for core in self.cores.iter_mut() {
            if let Some(error) = core.refusal() {
                return Err(Unwritten::Never(error));
            }
            if !core.accepts() {
                return Err(Unwritten::Later(core.view.id));
            }
        }
        for (shard, guard) in &self.joint.guards {
            self.cores[self.place(*shard)].check_guard(guard).map_err(Unwritten::Never)?;
        }
        let (ran, writes, behind) = self.run();
        if writes.iter().all(WriteSet::is_empty) {
            self.end_transaction();
            self.answer_in_line(ran, behind);
            return Ok(());
        }
        let mut shares = self.share(writes);
        // A single-shard commit lists no participants.
        let named: Vec<ShardId> = match &shares[..] {
            [_] => ALONE.to_vec(),
            several => several.iter().map(|share| self.cores[share.at].view.id).collect(),
        };
        shares.iter_mut().for_each(|share| share.len = encoded_len(&named, share.writes.bound().logged()));
        self.check_room(&shares)?;
        self.commit(&shares, &named);
        self.end_transaction();
        Ok(())
    }

    fn place(&self, shard: ShardId) -> usize {
        self.cores
            .binary_search_by_key(&shard, |core| core.view.id)
            .expect("all shards of the operation are locked")
    }

    /// Runs the program and returns its write set for each shard. There are none if it failed.
    fn run(&mut self) -> (Result<()>, Vec<WriteSet>, Option<Behind>) {
        let states: Vec<_> = self.cores.iter().map(|core| core.view.latest().0).collect();
        let parts: Vec<TxPart<'_>> = self.cores.iter().zip(&states).map(|(core, state)| core.tx_part(state)).collect();
        let mut tx = Tx::new(&parts, self.cores[0].tx_world());
        let ran = self.joint.program.run(&mut tx);
        let writes = if ran.is_ok() { tx.take_writes() } else { Vec::new() };
        (ran, writes, tx.behind)
    }

    fn end_transaction(&mut self) {
        if let Some(number) = self.joint.ends {
            self.cores.iter_mut().for_each(|core| core.end_key_locks(number));
        }
    }

    /// Replies to a read-only operation once everything that it may have read is visible, or only
    /// the commits in `wait_for`.
    fn answer_in_line(&mut self, ran: Result<()>, behind: Option<Behind>) {
        let program = std::mem::replace(&mut self.joint.program, Box::new(Spent));
        let unseen = self.joint.reads == Reads::Latest && self.cores.iter().any(|core| core.has_unseen());
        if unseen && self.cores.len() > 1 {
            // A later commit on a fully visible shard must not become visible before the data that
            // was read on another shard.
            let reply = Reply::new(move |done| program.done(done.and(ran.map(|()| CommitTs::ZERO))));
            let shards = self.shards.iter().map(|shard| Arc::clone(shard)).collect();
            let gate = Arc::new(Gate::of_reads(shards, reply));
            self.cores.iter_mut().for_each(|core| core.wait_at(Need::Nothing, None, Arc::clone(&gate)));
            return self.cores.iter_mut().for_each(|core| core.pass_gates());
        }
        let left = Arc::new((AtomicUsize::new(self.cores.len()), Mutex::new((Some(program), ran))));
        for core in self.cores.iter_mut() {
            let left = Arc::clone(&left);
            let come = Reply::new(move |done| {
                let (missing, state) = &*left;
                let mut state = state.lock();
                if let Err(error) = done {
                    state.1 = Err(error);
                }
                if missing.fetch_sub(1, Ordering::SeqCst) > 1 {
                    return;
                }
                let (program, ran) = (state.0.take(), std::mem::replace(&mut state.1, Ok(())));
                drop(state);
                if let Some(program) = program {
                    program.done(ran.map(|()| CommitTs::ZERO));
                }
            });
            match &behind {
                Some(behind) => core.wait_behind(behind.get(&core.view.id).copied().unwrap_or_default(), come),
                None => core.wait(Need::Nothing, None, come),
            }
        }
    }

    /// Splits the writes into the part that each shard must log.
    fn share(&self, mut writes: Vec<WriteSet>) -> Vec<Share> {
        for (core, writes) in self.cores.iter().zip(&mut writes) {
            // An ephemeral key that is written without an owner loses its owner.
            for entry in core.ephemerals().released_by(writes.ops()) {
                writes.write(OpRef { keyspace: EPHEMERALS, key: &entry, change: Op::Delete });
            }
        }
        let rests_on = |at: usize| {
            self.joint.reads == Reads::Latest
                && self.joint.places.binary_search(&self.cores[at].view.id).is_ok()
                && self.cores[at].has_unseen()
                && !planted(Canary::OutliveEarlier)
        };
        writes
            .into_iter()
            .enumerate()
            .filter(|(at, writes)| !writes.is_empty() || rests_on(*at))
            .map(|(at, writes)| {
                let room = room_of(writes.bound().logged());
                Share { at, writes, room, len: 0 }
            })
            .collect()
    }

    fn check_room(&mut self, shares: &[Share]) -> std::result::Result<(), Unwritten> {
        for share in shares {
            let core = &mut self.cores[share.at];
            match core.check_room(share.len, share.room) {
                Ok(()) => {}
                Err(Unwritten::Later(shard)) => {
                    core.stall(Stalled::Room { len: share.len, room: share.room });
                    return Err(Unwritten::Later(shard));
                }
                Err(Unwritten::Never(error)) => {
                    core.outbox.kick_background = true;
                    return Err(Unwritten::Never(error));
                }
            }
        }
        Ok(())
    }

    /// Appends the parts to the logs, applies them to the memtables and enqueues the commit.
    /// Capacity has been checked.
    fn commit(&mut self, shares: &[Share], named: &[ShardId]) {
        let commit = {
            let announced: Vec<_> = shares.iter().map(|share| &self.cores[share.at].view.in_flight).collect();
            draw_over(self.cores[0].timestamps(), &announced)
        };
        let program = std::mem::replace(&mut self.joint.program, Box::new(Spent));
        let reply = Reply::new(move |done| program.done(done));
        let level = if named.is_empty() { self.joint.level } else { Durability::Sync };
        let mut needs: Vec<(Need, Option<CommitTs>)> = vec![(Need::Nothing, None); self.cores.len()];
        for share in shares {
            let core = &mut self.cores[share.at];
            core.mark(share.writes.mark());
            let need = core.write_part(commit, named, share.writes.bound(), level, share.room, share.len);
            core.keep_recent(share.writes.recent(), commit);
            needs[share.at] = (need, Some(commit));
        }
        if let [core] = &mut *self.cores {
            let (need, wrote) = needs[0];
            return core.wait(need, wrote, reply);
        }
        let shards = self.shards.iter().map(|shard| Arc::clone(shard)).collect();
        let gate = Arc::new(Gate::new(commit, shards, reply));
        for (core, (need, wrote)) in self.cores.iter_mut().zip(needs) {
            core.wait_at(need, wrote, Arc::clone(&gate));
        }
        self.cores.iter_mut().for_each(|core| core.pass_gates());
    }
}
