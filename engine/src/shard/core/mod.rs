//! A shard's core state: write-ahead log, memtables and waiters. The thread that locks it runs the
//! shard. That is one of the shard's own tasks, or a calling thread while the shard is idle. The
//! state is `Send` and uses no thread-locals.
//!
//! Guards: records are appended, applied and acknowledged in the same order. An acknowledged write
//! is visible. A visible write is durable at the level that its writer requested, and so is
//! everything before it.
//! Does not: perform I/O or invoke replies. Replies are returned, to be invoked after the lock is
//! released.

mod flushing;
mod writing;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use corering_base::error::{Error, Poisoned, Result, Stage};
use corering_base::ids::{CommitTs, Keyspace, Lsn, ShardId};
use corering_base::options::Durability;
use corering_base::ring::Ring;
use corering_base::wait_group::Wakes;
use corering_format::block::Op;
use corering_format::cache_limits::CACHE_LIMITS;
use corering_format::catalog::CATALOG;
use corering_format::commit_outcome::COMMIT_OUTCOMES;
use corering_format::hold::HOLDS;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_format::record::OpRef;
use corering_lsm::collection::recent::{CacheTicket, CollectionCache};
use corering_lsm::range_tombstones::RangeTombstones;
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_lsm::{KeyCounter, KeyOrder, MemWriter, Memtable};
use corering_runtime::Clock;
use corering_txn::TxError;
use corering_txn::key_locks::{KeyGrant, KeyLocks, TxNumber};
use corering_txn::snapshots::Snapshots;
use corering_txn::timestamps::Timestamps;
use corering_wal::{Log, PendingWork, SpaceClass};

use super::commit_queue::{LogWait, Sleepers, SyncTarget, SyncWaiter, Waiter};
use super::dropped_keyspaces::DroppedKeyspaces;
use super::ephemeral::Ephemerals;
use super::follower_view::{ReaderRequest, ReaderRequests};
use super::gate::GateEvents;
use super::lock_request::LockRequest;
use super::locking::LockManager;
use super::memtables::SealedMemtable;
use super::request::{Program, Reply, Request};
use super::service_state::is_queue_bookkeeping;
use super::stages::Stages;
use super::tx::{Tx, TxContext, TxShard};
use super::view::ShardView;
use super::write_set::WriteSet;
use crate::eviction::meter::Meter;
use crate::prepared::record::PREPARED_OUTCOMES;
use crate::receipts::RECEIPTS;
use crate::root::Root;
use crate::watch::feed::Feed;
use crate::watch::hub::WatchHub;
use crate::watch::listener::{Follower, ListenerNotification};
use crate::write_batch::WriteBatch;

/// A record written without durability is passed to the kernel after at most this time.
const IDLE_WRITE_NS: u64 = 1_000_000_000;

/// A write set that is ready to commit. Each key occurs once.
pub(super) struct PendingCommit {
    writes: WriteBatch,
    level: Durability,
    reply: Reply,
}

/// Why a write was not performed.
pub(super) enum WriteRefusal {
    /// It must wait for a log flush, a new segment or a memtable flush on this shard.
    Retry(ShardId),
    Failed(Error),
}

/// A request that waits for log space. No other request is executed before it.
pub(super) enum Stalled {
    Commit(PendingCommit),
    Lock(LockRequest),
    /// Space for a cross-shard operation, which retries by itself.
    Space {
        len: usize,
        space: SpaceClass,
    },
    /// No request: the shard is held for the commit of a bulk load.
    Paused,
}

/// Actions to perform after the shard's lock is released.
#[derive(Default)]
pub struct Outbox {
    pub replies: Vec<(Reply, Result<CommitTs>)>,
    /// The log flusher must check again, because a deadline was set.
    pub kick_flusher: bool,
    /// A waiter needs a journal write.
    pub kick_journal: bool,
    /// The shard stopped, so the requests in its inbox must be refused.
    pub kick_pump: bool,
    /// There is background work: a memtable to flush or a segment to preallocate.
    pub kick_background: bool,
    /// A request waits for a compaction.
    pub kick_compactor: bool,
    /// The earliest lock deadline has moved forward.
    pub kick_locks: bool,
    pub gates: GateEvents,
    /// The change listener's notification, which is delivered before any reply.
    pub notification: Option<Box<ListenerNotification>>,
}

impl Outbox {
    /// Whether there is nothing to do, as after most operations that do not wait for the disk.
    pub fn is_empty(&self) -> bool {
        let kicks = self.kick_flusher
            | self.kick_journal
            | self.kick_pump
            | self.kick_background
            | self.kick_compactor
            | self.kick_locks;
        !kicks && self.replies.is_empty() && self.gates.is_empty() && self.notification.is_none()
    }

    /// Notifies the change listener and sends the replies.
    pub fn deliver(self) {
        if let Some(notification) = self.notification {
            notification.deliver();
        }
        let mut wakes = Wakes::default();
        for (reply, result) in self.replies {
            reply.send(result, &mut wakes);
        }
    }
}

pub struct ShardCore {
    pub(crate) view: Arc<ShardView>,
    pub(super) log: Log,
    pub(super) memory: MemWriter,
    /// The log position at which the active memtable started.
    pub(super) memory_from: Lsn,
    pub(super) sealed: VecDeque<SealedMemtable>,
    /// Flushed memtables that pinned values may keep.
    pub(super) pinned: Vec<Weak<Memtable>>,
    pub(super) tables: Arc<TableSet>,
    pub(super) range_tombstones: RangeTombstones,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) dropped_keyspaces: Arc<DroppedKeyspaces>,
    pub(super) waiters: VecDeque<Waiter>,
    /// Threads that wait for the next flush.
    pub(super) sleepers: Sleepers,
    pub(super) sync_waiters: Vec<SyncWaiter>,
    /// Progress of the running memtable flush; see [`Progress`].
    pub(super) flush_progress: u32,
    /// Under backpressure, the size that the last step of the flush allowed the active memtable.
    pub(super) granted_bytes: u64,
    /// Until this time, memtable flushes leave the processors to the first scan.
    pub(super) first_scan_until_ns: u64,
    pub(super) stalled: Option<Stalled>,
    /// A bulk load is committing (`bulk_load/pause.rs`).
    pub(super) is_paused: bool,
    /// The commit of a logged bulk load whose run the saved manifest may not list yet.
    pub(super) unsaved_load: Option<CommitTs>,
    pub(super) memtable_flush_waiters: Vec<(Lsn, Reply)>,
    /// Waiters for a full compaction.
    pub(super) compaction_waiters: Vec<Reply>,
    /// Why memtable flushes are failing. Cleared when one succeeds.
    pub(super) flush_error: Option<Error>,
    /// Set while the tables have more than `table_bytes_max`.
    pub(super) size_error: Option<Error>,
    pub(super) table_bytes_max: u64,
    pub(super) burst: super::write_burst::WriteBurst,
    pub(super) outbox: Outbox,
    pub(super) locks: LockManager,
    key_locks: KeyLocks,
    pub(super) ephemerals: Ephemerals,
    recent: RefCell<CollectionCache>,
    /// The key counts, once they have been requested.
    pub(super) tally: Option<Box<KeyCounter>>,
    /// Number of expired keys that key counting has observed.
    pub(crate) expired_keys: u64,
    /// The sizes of caches, while any keyspace has a limit.
    pub(super) meter: Option<Box<Meter>>,
    /// The change feed, while there is a watch or a change listener.
    pub(super) feed: Option<Box<Feed>>,
    pub(super) order: KeyOrder,
    /// Set if this core only reads a follower's data (`follower_view.rs`).
    pub(super) follower: Option<Arc<ReaderRequests>>,
    /// Operations read the commits up to this one: all, or those up to a follower's watermark.
    pub(super) read_ts: CommitTs,
    closing: bool,
    /// A caller's thread may be the one that stops the shard.
    log_scope: corering_runtime::LogScope,
    root: Option<Arc<Root>>,
    read_only: bool,
    skips_damage: bool,
    keeps_history: bool,
    pub(super) logs_edits: bool,
    /// See [`TxContext::has_intact_peer`].
    pub(super) has_intact_peer: bool,
    pub(super) memtable_bytes: u64,
    pub(super) timestamps: Arc<Timestamps>,
    pub(super) ring: Arc<Ring>,
    pub(super) clock: Arc<dyn Clock>,
    pub counters: Counters,
    pub stages: Stages,
}

/// A shard's counters, for `stat` and metrics.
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

/// The parts from which a core is built.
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
    pub locks: LockManager,
    pub ephemerals: Ephemerals,
    pub snapshots: Arc<Snapshots>,
    pub(crate) dropped_keyspaces: Arc<DroppedKeyspaces>,
    pub root: Option<Arc<Root>>,
    pub read_only: bool,
    pub skips_damage: bool,
    pub keeps_history: bool,
}

impl ShardCore {
    pub fn new(parts: CoreParts) -> ShardCore {
        let CoreParts { view, log, memory, sealed, tables, memtable_bytes, snapshots, dropped_keyspaces, .. } = parts;
        let CoreParts {
            timestamps, ring, clock, locks, ephemerals, root, read_only, skips_damage, keeps_history, ..
        } = parts;
        let (logs_edits, has_intact_peer) = (!log.is_replicated(), log.is_replicated());
        let memory_from = sealed.back().map_or(log.marks().applied(), |last| last.end);
        let range_tombstones = view.latest().0.range_tombstones.clone();
        // A follower's readers may have asked for sorted memtables.
        let order = memory.table().order();
        let mut core = ShardCore {
            view,
            log,
            memory,
            memory_from,
            sealed,
            pinned: Vec::new(),
            tables,
            range_tombstones,
            snapshots,
            dropped_keyspaces,
            waiters: VecDeque::new(),
            sleepers: Sleepers::None,
            sync_waiters: Vec::new(),
            flush_progress: 0,
            granted_bytes: 0,
            first_scan_until_ns: 0,
            stalled: None,
            is_paused: false,
            unsaved_load: None,
            memtable_flush_waiters: Vec::new(),
            compaction_waiters: Vec::new(),
            flush_error: None,
            size_error: None,
            burst: Default::default(),
            table_bytes_max: u64::MAX,
            outbox: Outbox::default(),
            locks,
            key_locks: KeyLocks::default(),
            ephemerals,
            recent: RefCell::new(CollectionCache::new(memtable_bytes / 2)),
            tally: None,
            expired_keys: 0,
            meter: None,
            feed: None,
            order,
            follower: None,
            read_ts: CommitTs::MAX,
            closing: false,
            log_scope: corering_runtime::LogScope::current(),
            read_only,
            root,
            skips_damage,
            keeps_history,
            logs_edits,
            has_intact_peer,
            memtable_bytes,
            timestamps,
            ring,
            clock,
            counters: Counters::default(),
            stages: Stages::default(),
        };
        core.publish();
        // All recovered commits are settled.
        core.log.settle(core.view.visible());
        core
    }

    pub(super) fn timestamps(&self) -> &Timestamps {
        &self.timestamps
    }

    /// This shard as an operation sees it.
    pub(crate) fn tx_shard<'a>(&'a self, state: &'a ReadState) -> TxShard<'a> {
        let ShardCore { key_locks: locks, ephemerals, recent, tally, .. } = self;
        TxShard {
            shard: self.view.id,
            state,
            read_ts: self.read_ts,
            locks,
            ephemerals,
            recent,
            services: &self.view.services,
            intents: &self.view.intents,
            expiry_delay: &self.view.expiry_delay,
            tally: tally.as_deref(),
        }
    }

    /// The engine-wide state for an operation.
    pub(crate) fn tx_context(&self) -> TxContext<'_> {
        TxContext {
            ring: &self.ring,
            clock: &*self.clock,
            sessions: self.locks.sessions(),
            timestamps: &self.timestamps,
            read_only: self.read_only,
            root: self.root.as_deref(),
            skips_damage: self.skips_damage,
            keeps_history: self.keeps_history,
            logs_edits: self.logs_edits,
            is_replicated: self.log.is_replicated(),
            has_intact_peer: self.has_intact_peer,
        }
    }

    /// Releases the key locks of an ended transaction and grants them to waiters.
    pub(crate) fn release_key_locks(&mut self, number: TxNumber) {
        let granted = self.key_locks.release_all(number);
        self.grant_keys(granted);
    }

    /// Takes key locks from holders past their deadline. Returns the next deadline.
    pub(super) fn tick_key_locks(&mut self, now_ms: u64) -> Option<u64> {
        let granted = self.key_locks.expire(now_ms);
        self.grant_keys(granted);
        self.key_locks.next_due_ms()
    }

    /// Fails all waiters for key locks.
    pub(super) fn refuse_key_waits(&mut self, error: &Error) {
        for reply in self.key_locks.take_waits() {
            self.outbox.replies.push((plain_reply(reply), Err(error.clone())));
        }
    }

    fn grant_keys(&mut self, granted: Vec<KeyGrant>) {
        for KeyGrant { key: (keyspace, key), reply } in granted {
            // The new holder must see the key's last change, so wait until it is visible.
            let changed = self.view.latest().0.changed_in_memory(keyspace, &key);
            self.reply_when_visible(changed, plain_reply(reply));
        }
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn log_mut(&mut self) -> &mut Log {
        &mut self.log
    }

    /// Takes the actions to perform after the lock is released.
    pub fn take_outbox(&mut self) -> Outbox {
        std::mem::take(&mut self.outbox)
    }

    /// Whether the next request can be executed or refused now. If not, it stays in the inbox until
    /// a log flush or memtable flush finishes. A stopped shard has no further flushes.
    pub fn accepts(&mut self) -> bool {
        if self.stalled.is_some() {
            self.retry_stalled();
        }
        if self.meter.is_some() && self.stalled.is_none() {
            self.assist_evictor();
        }
        // While memtable flushes fail, or once the shard has stopped, a wait would never end. Each
        // request is then executed, and refused if it needs space.
        self.stalled.is_none() && (!self.memory_is_full() || self.flush_error.is_some() || self.has_ended())
    }

    /// Executes one request. This is the only place that dispatches on the request type.
    pub fn execute(&mut self, request: Request) {
        // A stopped shard still serves reads, including its first scan.
        if let Some(error) = self.refusal()
            && (self.closing || !matches!(request, Request::Order { .. }))
        {
            return request.refuse(error);
        }
        match request {
            Request::Write { batch, level, reply } => {
                self.commit(PendingCommit { writes: batch, level, reply: reply.into() });
            }
            Request::Run { program, level } => self.run(program, level),
            Request::Fence { reply } => self.enqueue_waiter(LogWait::Nothing, None, plain_reply(reply)),
            Request::Sync { reply } => {
                self.when_durable(SyncTarget::LogOrJournal, self.log.marks().appended(), plain_reply(reply));
            }
            Request::Order { is_permanent, reply } => {
                if let Some(follower) = &self.follower {
                    return follower.push(ReaderRequest::Order { is_permanent, reply });
                }
                self.ensure_ordered(is_permanent);
                reply.complete(Ok(()));
            }
            Request::Checkpoint { reply } if self.follower.is_some() => reply.complete(Err(Error::read_only())),
            Request::Checkpoint { reply } => self.checkpoint(plain_reply(reply)),
            Request::Compact { reply } => {
                self.compaction_waiters.push(plain_reply(reply));
                self.outbox.kick_compactor = true;
            }
            Request::Lock(request) => self.execute_lock_request(request),
            Request::LockKey { txn, reply, .. } if txn.has_ended() => {
                let ended = Error::Tx(TxError::Ended { how: "it ended while waiting for a key lock" });
                self.outbox.replies.push((plain_reply(reply), Err(ended)));
            }
            Request::LockKey { keyspace, key, txn, reply } => {
                let granted = self.key_locks.acquire(keyspace, &key, &txn, reply);
                // The lock timer must serve the waiter when the holder's deadline passes.
                self.outbox.kick_locks |= granted.is_empty();
                self.grant_keys(granted);
            }
        }
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Whether every request is refused.
    pub(super) fn has_ended(&self) -> bool {
        self.closing || self.view.is_poisoned()
    }

    #[inline]
    pub(crate) fn refusal(&self) -> Option<Error> {
        match self.view.poisoned() {
            None if self.closing => Some(Error::Closed),
            poisoned => poisoned,
        }
    }

    fn run(&mut self, program: Box<dyn Program>, level: Durability) {
        let (reply, writes, skipped_delete) = self.evaluate(|tx| program.run(tx));
        if writes.is_empty() {
            self.view.expiry_delay.end(None);
            // It may have read writes that are not durable yet, so its reply follows theirs.
            let need = self.log_wait_without_writes(skipped_delete, level);
            self.enqueue_waiter(need, None, reply);
        } else {
            self.commit(PendingCommit { writes, level, reply });
        }
    }

    /// Runs an operation against the latest state. Returns its result, its uncommitted writes, and
    /// whether it has skipped a delete.
    fn evaluate<T>(&self, f: impl FnOnce(&mut Tx<'_>) -> T) -> (T, WriteBatch, bool) {
        let (state, _) = self.view.latest();
        let parts = [self.tx_shard(&state)];
        let mut tx = Tx::new(&parts, self.tx_context());
        let result = f(&mut tx);
        let writes = tx.take_writes().into_iter().map(WriteSet::into_batch).next().unwrap_or_default();
        (result, writes, tx.skipped_delete.get())
    }

    /// Runs an operation at once. The caller holds the shard and has checked
    /// [`ShardCore::accepts`]. Returns the result and commit timestamp if no wait is needed.
    /// Otherwise it builds a reply from the result and sends it after the wait.
    pub fn run_now<T>(
        &mut self,
        f: impl FnOnce(&mut Tx<'_>) -> Result<T>,
        level: Durability,
        reply: impl FnOnce(Result<T>) -> Reply,
    ) -> Option<Result<(T, CommitTs)>> {
        if let Some(error) = self.refusal() {
            return Some(Err(error));
        }
        let (result, writes, skipped_delete) = self.evaluate(f);
        if result.is_err() || writes.is_empty() {
            self.view.expiry_delay.end(None);
            let need = self.log_wait_without_writes(skipped_delete, level);
            if need == LogWait::Nothing && self.waiters.is_empty() {
                return Some(result.map(|result| (result, CommitTs::ZERO)));
            }
            self.enqueue_waiter(need, None, reply(result));
            return None;
        }
        match self.write_tagged(&writes, level) {
            Ok((commit, LogWait::Nothing)) if self.waiters.is_empty() => {
                self.make_visible_now(commit);
                return Some(result.map(|result| (result, commit)));
            }
            Ok((commit, need)) => self.enqueue_waiter(need, Some(commit), reply(result)),
            Err(WriteRefusal::Retry(_)) => {
                self.stall(Stalled::Commit(PendingCommit { writes, level, reply: reply(result) }))
            }
            Err(WriteRefusal::Failed(error)) => {
                self.outbox.kick_background = true;
                return Some(Err(error));
            }
        }
        None
    }

    /// Appends and applies the writes and enqueues the reply. Stalls the commit if the log has no
    /// space now.
    fn commit(&mut self, pending: PendingCommit) {
        match self.write_tagged(&pending.writes, pending.level) {
            Ok((commit, need)) => self.enqueue_waiter(need, Some(commit), pending.reply),
            Err(WriteRefusal::Retry(_)) => self.stall(Stalled::Commit(pending)),
            Err(WriteRefusal::Failed(error)) => {
                self.outbox.replies.push((pending.reply, Err(error)));
                self.outbox.kick_background = true;
            }
        }
    }

    /// Stalls a request until the log has space.
    pub(super) fn stall(&mut self, stalled: Stalled) {
        self.counters.stalls += 1;
        self.stalled = Some(stalled);
        self.outbox.kick_background = true;
        self.outbox.kick_flusher = true;
    }

    fn retry_stalled(&mut self) {
        match (self.stalled.take(), self.view.poisoned()) {
            (Some(stalled), Some(error)) => self.refuse_stalled(stalled, error),
            (Some(Stalled::Commit(pending)), None) => self.commit(pending),
            (Some(Stalled::Lock(request)), None) => self.execute_lock_request(request),
            (Some(Stalled::Space { len, space }), None) => {
                if let Err(WriteRefusal::Retry(_)) = self.check_capacity(len, space) {
                    self.stall(Stalled::Space { len, space });
                }
            }
            (Some(Stalled::Paused), None) => {}
            (None, _) => return,
        }
        self.hold_if_paused();
    }

    pub(super) fn refuse_stalled(&mut self, stalled: Stalled, error: Error) {
        let reply = match stalled {
            Stalled::Space { .. } | Stalled::Paused => return,
            Stalled::Commit(pending) => pending.reply,
            Stalled::Lock(request) => Reply::new(move |done| {
                request.refuse(done.err().unwrap_or(Error::Closed));
            }),
        };
        self.outbox.replies.push((reply, Err(error)));
    }

    /// [Stops](Self::stop) the shard after a failure.
    pub fn poison(&mut self, stage: Stage, cause: String) {
        self.log_scope.run(|| tracing::error!(shard = self.view.id.0, %stage, cause, "the shard stops"));
        self.stop(stage, cause);
    }

    /// Stops the shard permanently. No waiter is acknowledged, and nothing more is written.
    pub fn stop(&mut self, stage: Stage, cause: String) {
        self.view.poison(Arc::new(Poisoned { shard: self.view.id, stage, cause }));
        self.outbox.kick_pump = true;
        self.refuse_waiters();
    }

    /// Starts publishing commits to the watch hub.
    pub fn start_feed(&mut self, hub: &Arc<WatchHub>, round: u64) {
        self.view.is_watched.store(true, Ordering::Relaxed);
        match &mut self.feed {
            Some(feed) => feed.start_watching(round),
            None => self.feed = Some(Box::new(Feed::new(Arc::clone(hub), self.view.id, round))),
        }
    }

    /// Stops publishing to the hub, because no watch of this round or an earlier one remains.
    pub fn stop_feed(&mut self, round: u64) {
        if self.feed.as_ref().is_some_and(|feed| feed.round <= round) {
            self.view.is_watched.store(false, Ordering::Relaxed);
            self.feed.take_if(|feed| feed.stop_watching());
        }
    }

    /// Sets the change listener that is notified of commits. `None` removes it.
    pub fn set_listener(&mut self, listener: Option<&Arc<dyn Follower>>, hub: &Arc<WatchHub>) {
        self.view.has_listener.store(listener.is_some(), Ordering::Relaxed);
        if let Some(listener) = listener {
            let new = || Box::new(Feed::unwatched(Arc::clone(hub), self.view.id));
            self.feed.get_or_insert_with(new).set_listener(Some(Arc::clone(listener)));
        } else {
            self.feed.iter_mut().for_each(|feed| feed.set_listener(None));
            self.feed.take_if(|feed| feed.is_idle());
        }
    }

    pub(crate) fn listener(&self) -> Option<Arc<dyn Follower>> {
        Some(Arc::clone(&self.feed.as_ref()?.listener.as_ref()?.listener))
    }

    /// Sets the client mark of the next write, for the change listener.
    pub(super) fn tag(&mut self, tag: u64) {
        if let Some(listener_state) = self.feed.as_mut().and_then(|feed| feed.listener.as_mut()) {
            listener_state.writer_tag = tag;
        }
    }

    fn write_tagged(
        &mut self,
        writes: &WriteBatch,
        level: Durability,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        self.tag(writes.writer_tag);
        let written = self.write_routed(writes.routed_ops(), level);
        // The write may have been refused before it consumed the mark.
        self.tag(0);
        match written {
            Ok((commit, _)) => {
                self.view.expiry_delay.end(Some(commit));
                self.commit_recent(writes.cache_ticket, commit);
            }
            // The stalled writes are retried as they are.
            Err(WriteRefusal::Retry(_)) if self.view.expiry_delay.has_dependency() => {}
            Err(_) => self.view.expiry_delay.end(None),
        }
        written
    }

    /// Clears the cache of recently changed collections. Their memory is freed when the result is
    /// dropped.
    pub fn take_recent(&mut self) -> impl Sized + use<> {
        self.recent.get_mut().take_all()
    }

    /// Records the commit of a collection that an operation has cached.
    pub(super) fn commit_recent(&mut self, recent: CacheTicket, commit: CommitTs) {
        if recent != CacheTicket::default() {
            self.recent.get_mut().set_committed(recent, commit);
        }
    }

    /// Refuses all further requests, the waiters for locks and compactions, and the stalled
    /// request, which would never be retried.
    pub fn begin_closing(&mut self) {
        self.closing = true;
        self.refuse_lock_waiters(&Error::Closed);
        self.refuse_key_waits(&Error::Closed);
        self.outbox.replies.extend(self.compaction_waiters.drain(..).map(|reply| (reply, Err(Error::Closed))));
        if let Some(stalled) = self.stalled.take() {
            self.refuse_stalled(stalled, Error::Closed);
        }
    }

    /// The I/O that a waiting thread could perform.
    #[inline]
    pub fn pending_io(&self) -> PendingWork {
        let mut wants = self.log.pending_work();
        if (wants.log || wants.journal) && self.view.poisoned().is_some() {
            (wants.log, wants.journal) = (false, false);
        }
        wants
    }

    /// Has the shard's tasks do the journal and log writes that are due, when no caller will.
    pub(in crate::shard) fn start_pending_io(&mut self) {
        let pending = self.pending_io();
        self.outbox.kick_flusher |= pending.log;
        self.outbox.kick_journal |= pending.journal;
    }
}

/// Returns the class of log space that a write may use. Deletes, with their transaction's outcome
/// record, receipt or catalog entry, free space and are accepted when nothing else is. So are the
/// receives and acknowledgements that drain a queue, and a new limit for a cache. The release of a
/// reentrant hold rewrites it, so a grant must check for ordinary space itself.
pub(super) fn space_class_of<'a>(mut ops: impl Iterator<Item = OpRef<'a>>) -> SpaceClass {
    let frees = ops.all(|op| {
        matches!(op.change, Op::Delete)
            || matches!(
                op.keyspace,
                COMMIT_OUTCOMES | RANGE_TOMBSTONES | CATALOG | CACHE_LIMITS | RECEIPTS | PREPARED_OUTCOMES
            )
            || op.keyspace >= Keyspace::FIRST_INTERNAL && (op.keyspace == HOLDS || is_queue_bookkeeping(op))
    });
    if frees { SpaceClass::Reserve } else { SpaceClass::Ordinary }
}

fn plain_reply(reply: corering_base::pending::Completer<()>) -> Reply {
    Reply::to(reply, |done| done.map(drop))
}
