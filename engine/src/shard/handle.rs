//! The handle through which other threads use a shard: its read view, its inbox, and the lock
//! around its core.
//!
//! Guards: a thread's requests are executed in submission order. Every accepted request gets a
//! reply. No thread sleeps while there is work pending for it.
//!
//! A submitter tries to lock the core and run the shard itself, after the requests already in the
//! inbox. If another thread holds the lock, the request goes into the inbox. The lock holder or the
//! shard's pump then executes it.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use corering_base::error;
use corering_base::error::{Error, Poisoned, Result};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Lsn};
use corering_base::options::Durability;
use corering_base::pending::{Helper, Pending, pending};
use corering_format::record::OpRef;
use corering_runtime::Clock;
use corering_wal::flush::{FlushError, perform_blocking};
use corering_wal::{FlushPlan, FlushStep};
use parking_lot::{Mutex, MutexGuard};

use super::commit_queue::SyncTarget;
use super::core::{Outbox, ShardCore};
use super::gate::GateEvents;
use super::inbox::Inbox;
use super::jobs::JobQueue;
use super::journal::SharedJournal;
use super::probing::Probing;
use super::request::{Reply, Request};
use super::scan_cost::ScanCost;
use super::stages::Stage;
use super::tx::Tx;
use super::view::ShardView;

/// Maximum number of queued requests that a thread executes before its own.
const QUEUED_BEFORE_OWN_MAX: usize = 32;

pub struct ShardHandle {
    pub view: Arc<ShardView>,
    core: Mutex<ShardCore>,
    inbox: Inbox<Request>,
    clock: Arc<dyn Clock>,
    /// The log may need a flush.
    pub flush: Event,
    /// A memtable flush may be due.
    pub memtable_flush: Event,
    /// A segment may need to be preallocated.
    pub preallocate: Event,
    /// A compaction may be due.
    pub compaction: Event,
    /// The scan overhead that counts towards the next compaction.
    pub scan_cost: ScanCost,
    /// A compaction left obsolete SSTables to remove.
    pub removal: Event,
    /// The earliest lock deadline has moved forward.
    pub locks: Event,
    /// The engine is closing this shard.
    pub close: Event,
    pub(crate) jobs: JobQueue,
    pub(crate) probing: Probing,
    /// The log has data to flush and no flush is in progress.
    flush_wanted: AtomicBool,
    pub journal: Arc<SharedJournal>,
    /// The journal has data to write and may have no writer.
    pub journal_wanted: Event,
    /// Lower bound on the number of waiters that a journal write would serve.
    waiting_for_journal: AtomicUsize,
}

impl ShardHandle {
    pub fn new(view: Arc<ShardView>, core: ShardCore, inbox_len: u32, journal: Arc<SharedJournal>) -> ShardHandle {
        ShardHandle {
            view,
            clock: Arc::clone(&core.clock),
            core: Mutex::new(core),
            inbox: Inbox::new(inbox_len as usize),
            flush: Event::default(),
            memtable_flush: Event::default(),
            preallocate: Event::default(),
            compaction: Event::default(),
            scan_cost: ScanCost::default(),
            removal: Event::default(),
            locks: Event::default(),
            close: Event::default(),
            jobs: JobQueue::new(),
            probing: Probing::default(),
            flush_wanted: AtomicBool::new(false),
            journal,
            journal_wanted: Event::default(),
            waiting_for_journal: AtomicUsize::new(0),
        }
    }

    /// Runs `f` on the locked core, and then processes the outbox.
    pub fn with_core<T>(&self, f: impl FnOnce(&mut ShardCore) -> T) -> T {
        let mut core = self.lock();
        let result = f(&mut core);
        self.unlock(core);
        result
    }

    /// Like [`ShardHandle::with_core`], after the requests in the inbox, as far as the shard accepts them.
    pub fn with_drained_core<T>(&self, f: impl FnOnce(&mut ShardCore) -> T) -> T {
        self.with_core(|core| {
            if !self.inbox.is_empty() {
                self.execute_queued(core, self.inbox.capacity());
            }
            f(core)
        })
    }

    /// Locks the core. A panic under the lock poisons the shard, because its state is then unknown.
    fn lock(&self) -> CoreGuard<'_> {
        CoreGuard { core: self.core.lock(), shard: self }
    }

    fn try_lock(&self) -> Option<CoreGuard<'_>> {
        self.core.try_lock().map(|core| CoreGuard { core, shard: self })
    }

    fn unlock(&self, mut core: CoreGuard<'_>) {
        self.publish_pending_io(&mut core);
        if !core.outbox.is_empty() {
            let outbox = core.take_outbox();
            drop(core);
            self.process_outbox(outbox);
        }
    }

    /// Unlocks the core. The caller must process the returned outbox.
    fn unlock_deferred(&self, mut core: CoreGuard<'_>) -> Outbox {
        self.publish_pending_io(&mut core);
        core.take_outbox()
    }

    /// Publishes the log's pending work to threads that do not hold the lock.
    fn publish_pending_io(&self, core: &mut ShardCore) {
        let wants = core.pending_io();
        self.flush_wanted.store(wants.log, Ordering::Release);
        let waiting = if wants.journal { core.waiting().max(1) } else { 0 };
        let waited = self.waiting_for_journal.swap(waiting, Ordering::AcqRel);
        // The data has outgrown the journal. The waiters requested only a journal write, and may
        // not ask again.
        core.outbox.kick_flusher |= waited > 0 && waiting == 0 && wants.log;
    }

    /// Runs `f` on the locked core. The caller must pass the outbox to
    /// [`ShardHandle::process_outbox`].
    pub(super) fn with_core_deferred<T>(&self, f: impl FnOnce(&mut ShardCore) -> T) -> (T, Outbox) {
        let mut core = self.lock();
        let result = f(&mut core);
        (result, self.unlock_deferred(core))
    }

    pub(super) fn process_outbox(&self, mut outbox: Outbox) {
        let gate_events = std::mem::take(&mut outbox.gates);
        self.process_local_outbox(outbox);
        gate_events.dispatch();
    }

    /// Like [`ShardHandle::with_core`], but returns the events for other shards to the caller.
    pub(super) fn run_local(&self, run_local: impl FnOnce(&mut ShardCore)) -> GateEvents {
        let mut core = self.lock();
        run_local(&mut core);
        let mut outbox = self.unlock_deferred(core);
        let gate_events = std::mem::take(&mut outbox.gates);
        self.process_local_outbox(outbox);
        gate_events
    }

    fn process_local_outbox(&self, outbox: Outbox) {
        if outbox.kick_flusher {
            self.flush.set();
        }
        if outbox.kick_journal {
            self.journal.wake_writer(self);
        }
        if outbox.kick_pump {
            self.inbox.pump.set();
        }
        if outbox.kick_background {
            self.preallocate.set();
            self.memtable_flush.set();
        }
        if outbox.kick_compactor {
            self.compaction.set();
        }
        if outbox.kick_locks {
            self.locks.set();
        }
        outbox.deliver();
    }

    /// Runs `f` with several cores locked, after draining their inboxes. `shards` must be in
    /// ascending order, which is the global lock order.
    pub fn with_cores<T>(shards: &[&Arc<ShardHandle>], f: impl FnOnce(&mut [&mut ShardCore]) -> T) -> T {
        assert!(shards.is_sorted_by_key(|shard| shard.view.id), "shards are locked in ascending order");
        let mut guards: Vec<CoreGuard<'_>> = shards.iter().map(|shard| shard.lock()).collect();
        for (shard, core) in shards.iter().zip(&mut guards) {
            while core.accepts()
                && let Some((request, _)) = shard.inbox.pop()
            {
                core.execute(request);
            }
        }
        let mut cores: Vec<&mut ShardCore> = guards.iter_mut().map(|guard| &mut **guard).collect();
        let result = f(&mut cores);
        // Unlock all shards before any notification, because a callback may lock them again.
        let outboxes: Vec<Outbox> =
            shards.iter().zip(guards).map(|(shard, core)| shard.unlock_deferred(core)).collect();
        for (shard, outbox) in shards.iter().zip(outboxes) {
            shard.process_outbox(outbox);
        }
        result
    }

    /// Submits a request, which carries its own reply channel. Returns the request if the inbox is
    /// full.
    pub fn submit(&self, request: Request) -> std::result::Result<(), Request> {
        let run = |request| {
            let Some(mut core) = self.try_lock() else { return Err(request) };
            let taken = if core.accepts() {
                core.execute(request);
                Ok(())
            } else {
                Err(request)
            };
            self.unlock(core);
            taken
        };
        self.inbox.submit(request, run, || self.clock.monotonic_ns(), refuse_closed)
    }

    pub fn inbox_capacity(&self) -> u64 {
        self.inbox.capacity() as u64
    }

    /// Set when the inbox has requests, or when the shard has capacity for them again.
    pub fn pump(&self) -> &Event {
        &self.inbox.pump
    }

    /// Writes borrowed ops if the shard is free. Returns `None` if it is not, and the caller should
    /// then submit a request. The commit timestamp is returned if the write need not wait, and is
    /// otherwise passed to the reply.
    pub fn write_now<'a>(
        &self,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        level: Durability,
        reply: impl FnOnce() -> Reply,
    ) -> Option<Result<Option<CommitTs>>> {
        let mut core = self.try_lock_drained()?;
        let outcome = core.write_now(ops, level, reply);
        self.unlock(core);
        match outcome {
            Ok(done) => Some(Ok(done)),
            Err(Some(error)) => Some(Err(error)),
            Err(None) => None,
        }
    }

    /// Runs an operation like [`ShardCore::run_now`] if the shard is free, and otherwise returns
    /// `f`.
    pub fn run_now<T, F: FnOnce(&mut Tx<'_>) -> Result<T>>(
        &self,
        f: F,
        level: Durability,
        reply: impl FnOnce(Result<T>) -> Reply,
    ) -> std::result::Result<Option<Result<(T, CommitTs)>>, F> {
        let Some(mut core) = self.try_lock_drained() else { return Err(f) };
        let done = core.run_now(f, level, reply);
        self.unlock(core);
        Ok(done)
    }

    /// Runs `f` on the core in the calling thread, if the shard is free and no earlier request is
    /// waiting.
    pub fn in_place<T>(&self, f: impl FnOnce(&mut ShardCore) -> T) -> Option<T> {
        let mut core = self.try_lock_drained()?;
        let done = f(&mut core);
        self.unlock(core);
        Some(done)
    }

    /// Locks the core if it is free and accepts requests, after executing the queued requests.
    /// Executing a few of them here is faster than waking the shard's thread, which the next caller
    /// would also have to wait for.
    fn try_lock_drained(&self) -> Option<CoreGuard<'_>> {
        let mut core = self.try_lock()?;
        if !self.inbox.is_empty() {
            self.execute_queued(&mut core, QUEUED_BEFORE_OWN_MAX);
        }
        if core.accepts() && self.inbox.is_empty() {
            return Some(core);
        }
        self.unlock(core);
        None
    }

    /// Executes queued requests while the shard accepts them. Returns their number.
    fn execute_queued(&self, core: &mut ShardCore, at_most: usize) -> usize {
        let mut executed = 0;
        let now_ns = self.clock.monotonic_ns();
        while executed < at_most && core.accepts() {
            let Some((request, enqueued_ns)) = self.inbox.pop() else { break };
            core.stages.record(Stage::Hopped, now_ns.saturating_sub(enqueued_ns));
            core.execute(request);
            executed += 1;
        }
        executed
    }

    /// Locks the core and executes queued requests while the shard accepts them.
    pub fn drain_inbox(&self, at_most: usize) -> usize {
        let mut core = self.lock();
        let executed = self.execute_queued(&mut core, at_most);
        core.retry_missed_tick();
        self.unlock(core);
        executed
    }

    /// Records a finished scan that read `rows` rows of this shard.
    pub fn record_scan(&self, rows: u64) {
        if self.scan_cost.record_scan(rows, self.view.runs()) {
            self.compaction.set();
        }
    }

    /// Whether the log has data to flush and no flush is in progress.
    pub fn wants_flush(&self) -> bool {
        self.flush_wanted.load(Ordering::Acquire)
    }

    /// Whether any waiter needs a journal write.
    pub fn wants_journal(&self) -> bool {
        self.waiting_for_journal() > 0
    }

    /// Lower bound on the number of such waiters.
    pub fn waiting_for_journal(&self) -> usize {
        self.waiting_for_journal.load(Ordering::Acquire)
    }

    /// Completes once everything before `end` is visible and durable in the shard's own log, not
    /// only in the journal.
    pub fn wait_logged(&self, end: Lsn) -> Pending<CommitTs> {
        let (completer, logged) = pending(None);
        self.with_core(|core| core.when_durable(SyncTarget::Log, end, completer.into()));
        logged
    }

    /// Syncs the log without waiting in the inbox. `None` if all of it is durable.
    pub fn sync_if_needed(&self) -> Option<Pending<CommitTs>> {
        self.with_core(|core| {
            let end = core.log().marks().appended();
            let (completer, synced) = (core.log().secured() < end).then(|| pending(None))?;
            core.when_durable(SyncTarget::LogOrJournal, end, completer.into());
            Some(synced)
        })
    }

    pub fn inbox_is_empty(&self) -> bool {
        self.inbox.is_empty()
    }

    pub fn finish_flush(&self, outcome: std::result::Result<FlushPlan, FlushError>) {
        self.with_core(|core| core.finish_flush(outcome));
        self.journal.notify_written();
        self.wake_pump_if_queued();
    }

    /// Like [`ShardHandle::finish_flush`], on a Raft replica.
    pub(super) fn advance_durable(&self, f: impl FnOnce(&mut ShardCore)) {
        self.with_core(f);
        self.wake_pump_if_queued();
    }

    fn wake_pump_if_queued(&self) {
        // The shard may now have capacity for the queued requests.
        if !self.inbox.is_empty() {
            self.inbox.pump.set();
        }
    }

    /// Like [`ShardHandle::finish_flush`], for a caller thread that is about to return. It wakes a
    /// waiter of the next flush to perform that flush, and the wake-up overlaps with the replies.
    /// Returns `false` if no waiter was woken.
    fn finish_flush_and_wake_next(&self, outcome: std::result::Result<FlushPlan, FlushError>) -> bool {
        let mut core = self.lock();
        core.finish_flush(outcome);
        self.journal.notify_written();
        let next = if core.pending_io().log { core.next_flusher() } else { None };
        let outbox = self.unlock_deferred(core);
        let is_woken = next.is_some_and(|next| next.call());
        self.process_outbox(outbox);
        self.wake_pump_if_queued();
        is_woken
    }

    /// Closes the inbox. All further requests are refused.
    pub fn close_inbox(&self) {
        self.inbox.close(refuse_closed);
    }

    pub fn is_closed(&self) -> bool {
        self.inbox.is_closed()
    }
}

fn refuse_closed(request: Request) {
    request.refuse(Error::Closed);
}

/// A guard for the locked core.
struct CoreGuard<'a> {
    core: MutexGuard<'a, ShardCore>,
    shard: &'a ShardHandle,
}

impl Deref for CoreGuard<'_> {
    type Target = ShardCore;
    fn deref(&self) -> &ShardCore {
        &self.core
    }
}

impl DerefMut for CoreGuard<'_> {
    fn deref_mut(&mut self) -> &mut ShardCore {
        &mut self.core
    }
}

impl Drop for CoreGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let cause =
                "an assertion failed while the shard was executing a request; please report this bug".to_owned();
            let view = &self.shard.view;
            view.poison(Arc::new(Poisoned { shard: view.id, stage: error::Stage::Assertion, cause }));
            // These tasks fail the waiters in the commit queue and in the inbox.
            self.shard.flush.set();
            self.shard.inbox.pump.set();
        }
    }
}

/// A guard for a log flush that a caller's thread performs.
struct CallerFlush<'a>(&'a ShardHandle);

impl CallerFlush<'_> {
    fn perform(self, plan: FlushPlan) -> std::result::Result<FlushPlan, FlushError> {
        let outcome = perform_blocking(plan);
        std::mem::forget(self);
        outcome
    }
}

impl Drop for CallerFlush<'_> {
    /// The flush panicked. Record the failure, because a close would otherwise wait for its outcome
    /// forever.
    fn drop(&mut self) {
        self.0.with_core(|core| core.log_mut().fail_flush());
    }
}

impl ShardHandle {
    /// Writes the journal in the calling thread until its reply is ready, unless another thread is
    /// writing it. Returns `false` if this thread had no need to try.
    fn help_journal(&self, ready: &dyn Fn() -> bool) -> bool {
        let (mut has_tried, mut is_handled) = (false, true);
        while !ready() && self.wants_journal() {
            let Some(mut flight) = self.journal.begin() else { return true };
            has_tried = true;
            let plan = flight.take_plan();
            is_handled = flight.finish(perform_blocking(plan));
        }
        if !is_handled {
            self.journal.wake_next_writer();
        }
        has_tried
    }

    /// Flushes the log in the calling thread until its reply is ready, unless another thread is
    /// flushing it.
    fn help_log(&self, ready: &dyn Fn() -> bool) {
        let mut is_woken = false;
        while !ready() && self.wants_flush() {
            let Some(mut core) = self.try_lock() else {
                // The lock holder may return without flushing.
                self.flush.set();
                return;
            };
            let next = core.begin_flush();
            self.unlock(core);
            match next {
                FlushStep::Flush(plan) => {
                    let outcome = CallerFlush(self).perform(plan);
                    is_woken = self.finish_flush_and_wake_next(outcome);
                }
                FlushStep::Idle { .. } => return,
                FlushStep::NeedsSegment => {
                    self.flush.set();
                    self.preallocate.set();
                    return;
                }
            }
        }
        // The reply is ready, through this thread's work or another shard's. The other waiters or
        // the shard's thread flush the rest.
        if !is_woken {
            self.kick();
        }
    }
}

impl Helper for ShardHandle {
    fn help(&self, ready: &dyn Fn() -> bool) {
        if self.wants_journal() {
            self.help_journal(ready);
        }
        // The journal is full, or the data is too large for it.
        if !ready() && !self.wants_journal() {
            self.help_log(ready);
        }
    }

    fn kick(&self) {
        if self.wants_flush() {
            self.flush.set();
        }
        if self.wants_journal() {
            self.journal.wake_writer(self);
        }
    }

    fn pass_on(&self) {
        self.kick();
        self.journal.wake_next_writer();
    }

    /// A thread that writes a record also finds the next writer, so only one that does not must
    /// wake another.
    fn take_over(&self, ready: &dyn Fn() -> bool) {
        let has_tried = self.help_journal(ready);
        if !has_tried {
            self.journal.wake_next_writer();
        }
        if !ready() && !self.wants_journal() {
            self.help_log(ready);
        } else if !has_tried {
            self.kick();
        }
    }
}
