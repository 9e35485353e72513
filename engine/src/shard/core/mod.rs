//! One shard's state: log, memtable, and those who wait. Whoever holds it runs the shard: its own core's tasks, or a
//! calling thread while it is idle. It is `Send` and leans on no thread-local.
//!
//! Guards: records are appended, applied and answered in one order; what is answered is visible, and what is visible is
//! durable at the level its writer asked for, as is everything before it.
//! Does not: perform I/O, or call replies (they are handed out, to be called without the lock).

mod flushing;
mod writing;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::crowd::Wakes;
use corering_base::error::{Error, Poisoned, Result, Stage};
use corering_base::ids::{CommitTs, Lsn, ShardId};
use corering_base::options::Durability;
use corering_base::ring::Ring;
use corering_format::block::Op;
use corering_format::fate::FATES;
use corering_format::record::OpRef;
use corering_lsm::collection::recent::{Recent, Ticket};
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_lsm::{MemWriter, Order, Tally};
use corering_runtime::Clock;
use corering_txn::TxError;
use corering_txn::key_locks::{Grant, KeyLocks, TxNumber};
use corering_txn::timestamps::Timestamps;
use corering_wal::{Log, Room, Wants};

use super::ephemeral::Ephemerals;
use super::gate::GateNews;
use super::line::{Bystander, Need, Place, Sleepers, Waiter};
use super::lock_request::LockRequest;
use super::locking::Locks;
use super::memtables::SealedMemtable;
use super::request::{Program, Reply, Request};
use super::stages::Stages;
use super::tx::{Tx, TxPart, TxWorld};
use super::view::ShardView;
use super::write_set::WriteSet;
use crate::watch::feed::Feed;
use crate::watch::follow::{Follower, Report};
use crate::watch::hub::Hub;
use crate::write_batch::WriteBatch;

/// A record written without durability is handed to the kernel at the latest after this time.
const IDLE_WRITE_NS: u64 = 1_000_000_000;

/// Writes that were decided upon, each key once.
pub(super) struct Step {
    writes: WriteBatch,
    level: Durability,
    reply: Reply,
}

/// Why a write was not done.
pub(super) enum Unwritten {
    /// It has to wait for a flush, a segment or a checkpoint of this shard.
    Later(ShardId),
    Never(Error),
}

/// What waits for room in the log; nothing else is executed before it.
pub(super) enum Stalled {
    Commit(Step),
    Lock(LockRequest),
    /// Nobody: the room is for a step over several shards, which comes back for it.
    Room {
        len: usize,
        room: Room,
    },
}

/// What one step of the shard wants done once its lock is free.
#[derive(Default)]
pub struct Outbox {
    pub replies: Vec<(Reply, Result<CommitTs>)>,
    /// The flusher must look again: a deadline was set.
    pub kick_flusher: bool,
    /// Somebody waits for what the journal can make durable.
    pub kick_journal: bool,
    /// The shard stopped: what waits in its inbox is refused.
    pub kick_pump: bool,
    /// Background work appeared: a memtable to write, a segment to make.
    pub kick_background: bool,
    /// Somebody waits for a merge.
    pub kick_merger: bool,
    /// Something of the locks is due earlier than before.
    pub kick_locks: bool,
    pub gates: GateNews,
    /// For who follows, before anybody is answered.
    pub report: Option<Box<Report>>,
}

impl Outbox {
    /// Whether there is nothing to do, as after most steps that wait for no disk.
    pub fn is_empty(&self) -> bool {
        let kicks = self.kick_flusher
            | self.kick_journal
            | self.kick_pump
            | self.kick_background
            | self.kick_merger
            | self.kick_locks;
        !kicks && self.replies.is_empty() && self.gates.is_empty() && self.report.is_none()
    }

    /// Call everyone who was answered.
    pub fn deliver(self) {
        if let Some(report) = self.report {
            report.tell();
        }
        let mut wakes = Wakes::default();
        for (reply, result) in self.replies {
            reply.give(result, &mut wakes);
        }
    }
}

pub struct ShardCore {
    pub(super) view: Arc<ShardView>,
    pub(super) log: Log,
    pub(super) memory: MemWriter,
    /// Where the log had come to when it was begun.
    pub(super) memory_from: Lsn,
    pub(super) sealed: VecDeque<SealedMemtable>,
    pub(super) tables: Arc<TableSet>,
    pub(super) waiters: VecDeque<Waiter>,
    /// Threads that wait for the next flush.
    pub(super) sleepers: Sleepers,
    pub(super) bystanders: Vec<Bystander>,
    /// How far the checkpoint under way has come; see [`Progress`].
    pub(super) checkpoint_parts: u32,
    pub(super) stalled: Option<Stalled>,
    pub(super) checkpoint_waiters: Vec<(Lsn, Reply)>,
    /// They wait for a merge of all tables.
    pub(super) merge_waiters: Vec<Reply>,
    /// Why the last checkpoints failed; none once one succeeds.
    pub(super) no_tables: Option<Error>,
    pub(super) outbox: Outbox,
    pub(super) locks: Locks,
    key_locks: KeyLocks,
    pub(super) ephemerals: Ephemerals,
    recent: RefCell<Recent>,
    /// While somebody wants to know how many keys there are.
    pub(super) tally: Option<Box<Tally>>,
    /// Those that tallies have seen expire.
    pub(crate) expired_keys: u64,
    /// While anybody watches.
    pub(super) feed: Option<Box<Feed>>,
    pub(super) order: Order,
    closing: bool,
    read_only: bool,
    keeps_history: bool,
    logs_edits: bool,
    pub(super) memtable_bytes: u64,
    timestamps: Arc<Timestamps>,
    ring: Arc<Ring>,
    pub(super) clock: Arc<dyn Clock>,
    pub counters: Counters,
    pub stages: Stages,
}

/// What a shard did, for `stat` and metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub writes: u64,
    pub write_bytes: u64,
    pub flushes: u64,
    pub flushed_bytes: u64,
    pub checkpoints: u64,
    pub merges: u64,
    pub stalls: u64,
}

/// What a core is made of.
pub struct CoreParts {
    pub view: Arc<ShardView>,
    pub log: Log,
    pub memory: MemWriter,
    pub sealed: VecDeque<SealedMemtable>,
    pub tables: Arc<TableSet>,
    pub memtable_bytes: u64,
    pub timestamps: Arc<Timestamps>,
    pub ring: Arc<Ring>,
    pub clock: Arc<dyn Clock>,
    pub locks: Locks,
    pub ephemerals: Ephemerals,
    pub read_only: bool,
    pub keeps_history: bool,
}

impl ShardCore {
    pub fn new(parts: CoreParts) -> ShardCore {
        let CoreParts { view, log, memory, sealed, tables, memtable_bytes, .. } = parts;
        let CoreParts { timestamps, ring, clock, locks, ephemerals, read_only, keeps_history, .. } = parts;
        let logs_edits = !log.leaves_in_entries();
        let memory_from = sealed.back().map_or(log.marks().applied(), |last| last.end);
        let mut core = ShardCore {
            view,
            log,
            memory,
            memory_from,
            sealed,
            tables,
            waiters: VecDeque::new(),
            sleepers: Sleepers::None,
            bystanders: Vec::new(),
            checkpoint_parts: 0,
            stalled: None,
            checkpoint_waiters: Vec::new(),
            merge_waiters: Vec::new(),
            no_tables: None,
            outbox: Outbox::default(),
            locks,
            key_locks: KeyLocks::default(),
            ephemerals,
            recent: RefCell::new(Recent::new(memtable_bytes / 2)),
            tally: None,
            expired_keys: 0,
            feed: None,
            order: Order::Deferred,
            closing: false,
            read_only,
            keeps_history,
            logs_edits,
            memtable_bytes,
            timestamps,
            ring,
            clock,
            counters: Counters::default(),
            stages: Stages::default(),
        };
        core.publish();
        // What the opening found is settled.
        core.log.settle(core.view.visible());
        core
    }

    pub(super) fn timestamps(&self) -> &Timestamps {
        &self.timestamps
    }

    /// What a step sees of this shard.
    pub(super) fn tx_part<'a>(&'a self, state: &'a ReadState) -> TxPart<'a> {
        let ShardCore { key_locks: locks, ephemerals, recent, tally, .. } = self;
        TxPart { shard: self.view.id, state, locks, ephemerals, recent, tally: tally.as_deref() }
    }

    /// What a step sees beside its shards.
    pub(super) fn tx_world(&self) -> TxWorld<'_> {
        TxWorld {
            ring: &self.ring,
            clock: &*self.clock,
            sessions: self.locks.sessions(),
            timestamps: &self.timestamps,
            read_only: self.read_only,
            keeps_history: self.keeps_history,
            logs_edits: self.logs_edits,
        }
    }

    /// A transaction ended: whoever waits for its keys is told.
    pub(crate) fn end_key_locks(&mut self, number: TxNumber) {
        let granted = self.key_locks.end(number);
        self.grant_keys(granted);
    }

    /// Holders of keys whose time is over give way; says when the next is due.
    pub(super) fn tick_key_locks(&mut self, now_ms: u64) -> Option<u64> {
        let granted = self.key_locks.expire(now_ms);
        self.grant_keys(granted);
        self.key_locks.next_due_ms()
    }

    /// Nobody's turn comes any more.
    pub(super) fn refuse_key_waits(&mut self, error: &Error) {
        for reply in self.key_locks.take_waits() {
            self.outbox.replies.push((plain_reply(reply), Err(error.clone())));
        }
    }

    fn grant_keys(&mut self, granted: Vec<Grant>) {
        for Grant { key: (keyspace, key), reply } in granted {
            // What they are about to read must be what came before.
            let changed = self.view.latest().0.changed_in_memory(keyspace, &key);
            self.wait_behind(changed, plain_reply(reply));
        }
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// What is to be done after the lock is released.
    pub fn take_outbox(&mut self) -> Outbox {
        std::mem::take(&mut self.outbox)
    }

    /// Whether the next request may be executed, or refused for good. If not, it stays in the inbox until a flush or a checkpoint
    /// ends; a shard that stopped has none to come.
    pub fn accepts(&mut self) -> bool {
        if self.stalled.is_some() {
            self.retry_stalled();
        }
        // While tables cannot be written, or once the shard has stopped, waiting would have no end: each request is executed, and
        // refused if it needs room.
        self.stalled.is_none() && (!self.memory_is_full() || self.no_tables.is_some() || self.has_ended())
    }

    /// Execute one request. The only place that tells kinds of requests apart.
    pub fn execute(&mut self, request: Request) {
        // Reads go on at a shard that has stopped, its first scan among them.
        if let Some(error) = self.refusal()
            && (self.closing || !matches!(request, Request::Order { .. }))
        {
            return request.refuse(error);
        }
        match request {
            Request::Write { batch, level, reply } => {
                self.commit(Step { writes: batch, level, reply: reply.into() });
            }
            Request::Run { program, level } => self.run(program, level),
            Request::Fence { reply } => self.wait(Need::Nothing, None, plain_reply(reply)),
            Request::Sync { reply } => {
                self.when_durable(Place::LogOrJournal, self.log.marks().appended(), plain_reply(reply));
            }
            Request::Order { lasts, reply } => {
                self.put_in_order(lasts);
                reply.complete(Ok(()));
            }
            Request::Checkpoint { reply } => self.checkpoint(plain_reply(reply)),
            Request::Merge { reply } => {
                self.merge_waiters.push(plain_reply(reply));
                self.outbox.kick_merger = true;
            }
            Request::Lock(request) => self.lock(request),
            Request::KeepKey { life, reply, .. } if life.has_ended() => {
                let ended = Error::Tx(TxError::Ended { how: "it ended while it waited for a key" });
                self.outbox.replies.push((plain_reply(reply), Err(ended)));
            }
            Request::KeepKey { keyspace, key, life, reply } => {
                let granted = self.key_locks.acquire(keyspace, &key, &life, reply);
                // Who waits must be looked after when the holder's time is over.
                self.outbox.kick_locks |= granted.is_empty();
                self.grant_keys(granted);
            }
        }
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Whether every request is refused.
    fn has_ended(&self) -> bool {
        self.closing || self.view.is_poisoned()
    }

    pub(super) fn refusal(&self) -> Option<Error> {
        self.view.poisoned().or_else(|| self.closing.then_some(Error::Closed))
    }

    fn run(&mut self, program: Box<dyn Program>, level: Durability) {
        let (reply, writes) = self.look(|tx| program.run(tx));
        if writes.is_empty() {
            // It may have read what is not durable yet: its answer comes after theirs.
            self.wait(Need::Nothing, None, reply);
        } else {
            self.commit(Step { writes, level, reply });
        }
    }

    /// What a step makes of the latest state, and what it would write.
    fn look<T>(&self, f: impl FnOnce(&mut Tx<'_>) -> T) -> (T, WriteBatch) {
        let (state, _) = self.view.latest();
        let parts = [self.tx_part(&state)];
        let mut tx = Tx::new(&parts, self.tx_world());
        let made = f(&mut tx);
        (made, tx.take_writes().into_iter().map(WriteSet::into_batch).next().unwrap_or_default())
    }

    /// Run a step at once, for a caller that holds the shard and found that it [`ShardCore::accepts`]. Gives what came of it and its commit
    /// if that is all; else the reply that is made of the former is called when it is.
    pub fn run_now<T>(
        &mut self,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T>,
        level: Durability,
        reply: impl FnOnce(Result<T>) -> Reply,
    ) -> Option<Result<(T, CommitTs)>> {
        if let Some(error) = self.refusal() {
            return Some(Err(error));
        }
        let (made, writes) = self.look(f);
        if made.is_err() || writes.is_empty() {
            if self.waiters.is_empty() {
                return Some(made.map(|made| (made, CommitTs::ZERO)));
            }
            self.wait(Need::Nothing, None, reply(made));
            return None;
        }
        match self.write_marked(&writes, level) {
            Ok((commit, Need::Nothing)) if self.waiters.is_empty() => {
                self.show_now(commit);
                return Some(made.map(|made| (made, commit)));
            }
            Ok((commit, need)) => self.wait(need, Some(commit), reply(made)),
            Err(Unwritten::Later(_)) => self.stall(Stalled::Commit(Step { writes, level, reply: reply(made) })),
            Err(Unwritten::Never(error)) => {
                self.outbox.kick_background = true;
                return Some(Err(error));
            }
        }
        None
    }

    /// Append, apply, and answer when due; or keep for later if the log has no room now.
    fn commit(&mut self, step: Step) {
        match self.write_marked(&step.writes, step.level) {
            Ok((commit, need)) => self.wait(need, Some(commit), step.reply),
            Err(Unwritten::Later(_)) => self.stall(Stalled::Commit(step)),
            Err(Unwritten::Never(error)) => {
                self.outbox.replies.push((step.reply, Err(error)));
                self.outbox.kick_background = true;
            }
        }
    }

    /// Keep something until the log has room.
    pub(super) fn stall(&mut self, what: Stalled) {
        self.counters.stalls += 1;
        self.stalled = Some(what);
        self.outbox.kick_background = true;
        self.outbox.kick_flusher = true;
    }

    fn retry_stalled(&mut self) {
        match (self.stalled.take(), self.view.poisoned()) {
            (Some(stalled), Some(error)) => self.refuse_stalled(stalled, error),
            (Some(Stalled::Commit(step)), None) => self.commit(step),
            (Some(Stalled::Lock(request)), None) => self.lock(request),
            (Some(Stalled::Room { len, room }), None) => {
                if let Err(Unwritten::Later(_)) = self.check_room(len, room) {
                    self.stall(Stalled::Room { len, room });
                }
            }
            (None, _) => {}
        }
    }

    pub(super) fn refuse_stalled(&mut self, stalled: Stalled, error: Error) {
        let reply = match stalled {
            Stalled::Room { .. } => return,
            Stalled::Commit(step) => step.reply,
            Stalled::Lock(request) => Reply::new(move |done| {
                request.refuse(done.err().unwrap_or(Error::Closed));
            }),
        };
        self.outbox.replies.push((reply, Err(error)));
    }

    /// [Stop](Self::stop_for_good) after a failure.
    pub fn poison(&mut self, stage: Stage, cause: String) {
        tracing::error!(shard = self.view.id.0, %stage, cause, "the shard stops");
        self.stop_for_good(stage, cause);
    }

    /// Nobody who waits is acknowledged, nothing is written any more.
    pub fn stop_for_good(&mut self, stage: Stage, cause: String) {
        self.view.poison(Arc::new(Poisoned { shard: self.view.id, stage, cause }));
        self.outbox.kick_pump = true;
        self.refuse_waiters();
    }

    /// From now on what is committed is shown to the hub.
    pub fn begin_feed(&mut self, hub: &Arc<Hub>, round: u64) {
        match &mut self.feed {
            Some(feed) => feed.begin_watch(round),
            None => self.feed = Some(Box::new(Feed::new(Arc::clone(hub), self.view.id, round))),
        }
    }

    /// Nobody watches who entered in this round or before.
    pub fn end_feed(&mut self, round: u64) {
        self.feed.take_if(|feed| feed.round <= round && feed.end_watch());
    }

    /// From now on `follower` is told of what is committed; `None`: nobody is.
    pub fn follow(&mut self, follower: Option<&Arc<dyn Follower>>, hub: &Arc<Hub>) {
        self.view.is_followed.store(follower.is_some(), Ordering::Relaxed);
        if let Some(follower) = follower {
            let new = || Box::new(Feed::unwatched(Arc::clone(hub), self.view.id));
            self.feed.get_or_insert_with(new).follow(Some(Arc::clone(follower)));
        } else {
            self.feed.iter_mut().for_each(|feed| feed.follow(None));
            self.feed.take_if(|feed| feed.is_idle());
        }
    }

    /// Whose the next write is, for who follows.
    pub(super) fn mark(&mut self, mark: u64) {
        if let Some(following) = self.feed.as_mut().and_then(|feed| feed.following.as_mut()) {
            following.mark = mark;
        }
    }

    fn write_marked(
        &mut self,
        writes: &WriteBatch,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        self.mark(writes.mark);
        let written = self.write_bound(writes.bound(), level);
        // It may not have come to be written.
        self.mark(0);
        if let Ok((commit, _)) = written {
            self.keep_recent(writes.recent, commit);
        }
        written
    }

    /// Forget the collections that were changed last. Their memory is free once what this gives is dropped.
    pub fn take_recent(&mut self) -> impl Sized + use<> {
        self.recent.get_mut().take_all()
    }

    /// What a step left is as this commit says.
    pub(super) fn keep_recent(&mut self, recent: Ticket, commit: CommitTs) {
        if recent != Ticket::default() {
            self.recent.get_mut().committed(recent, commit);
        }
    }

    /// Refuse all further requests, those who wait for a lock or a merge, and the one that still waits for room: nobody will look whether
    /// there is some.
    pub fn begin_closing(&mut self) {
        self.closing = true;
        self.refuse_line(&Error::Closed);
        self.refuse_key_waits(&Error::Closed);
        self.outbox.replies.extend(self.merge_waiters.drain(..).map(|reply| (reply, Err(Error::Closed))));
        if let Some(stalled) = self.stalled.take() {
            self.refuse_stalled(stalled, Error::Closed);
        }
    }

    /// What a waiting thread would find to do.
    #[inline]
    pub fn wants(&self) -> Wants {
        let mut wants = self.log.wants();
        if (wants.log || wants.journal) && self.view.poisoned().is_some() {
            (wants.log, wants.journal) = (false, false);
        }
        wants
    }
}

/// What a write may use: deletes, with the trace of their transaction, make room, and are taken when nothing else is.
pub(super) fn room_of<'a>(mut ops: impl Iterator<Item = OpRef<'a>>) -> Room {
    let frees = ops.all(|op| matches!(op.change, Op::Delete) || op.keyspace == FATES);
    if frees { Room::Reserve } else { Room::Ordinary }
}

fn plain_reply(reply: corering_base::pending::Completer<()>) -> Reply {
    Reply::to(reply, |done| done.map(drop))
}
