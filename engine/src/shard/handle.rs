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
use corering_wal::{FlushPlan, Next};
use parking_lot::{Mutex, MutexGuard};

use super::core::{Outbox, ShardCore};
use super::gate::GateNews;
use super::inbox::Inbox;
use super::journal::SharedJournal;
use super::line::Place;
use super::request::{Reply, Request};
use super::stages::Stage;
use super::toll::Toll;
use super::tx::Tx;
use super::view::ShardView;

/// Maximum number of queued requests that a thread executes before its own.
const BEFORE_OWN: usize = 32;

pub struct ShardHandle {
    pub view: Arc<ShardView>,
    core: Mutex<ShardCore>,
    inbox: Inbox<Request>,
    clock: Arc<dyn Clock>,
    /// The log may need a flush.
    pub flush: Event,
    /// A memtable flush may be due.
    pub checkpoint: Event,
    /// A segment may need to be preallocated.
    pub spare: Event,
    /// A compaction may be due.
    pub merge: Event,
    /// The scan overhead that counts towards the next compaction.
    pub toll: Toll,
    /// A compaction left obsolete SSTables to remove.
    pub removal: Event,
    /// The earliest lock deadline has moved forward.
    pub locks: Event,
    /// The engine is closing this shard.
    pub close: Event,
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
            checkpoint: Event::default(),
            spare: Event::default(),
            merge: Event::default(),
            toll: Toll::default(),
            removal: Event::default(),
            locks: Event::default(),
            close: Event::default(),
            flush_wanted: AtomicBool::new(false),
            journal,
            journal_wanted: Event::default(),
            waiting_for_journal: AtomicUsize::new(0),
        }
    }

    /// Runs `f` on the locked core, and then processes the outbox.
    pub fn with_core<T>(&self, step: impl FnOnce(&mut ShardCore) -> T) -> T {
        let mut core = self.lock();
        let result = step(&mut core);
        self.release(core);
        result
    }

    /// Locks the core. A panic under the lock poisons the shard, because its state is then unknown.
    fn lock(&self) -> Held<'_> {
        Held { core: self.core.lock(), shard: self }
    }

    fn try_lock(&self) -> Option<Held<'_>> {
        self.core.try_lock().map(|core| Held { core, shard: self })
    }

    fn release(&self, mut core: Held<'_>) {
        self.show_wants(&mut core);
        if !core.outbox.is_empty() {
            let outbox = core.take_outbox();
            drop(core);
            self.serve(outbox);
        }
    }

    /// Unlocks the core. The caller must process the returned outbox.
    fn let_go(&self, mut core: Held<'_>) -> Outbox {
        self.show_wants(&mut core);
        core.take_outbox()
    }

    /// Publishes the log's pending work to threads that do not hold the lock.
    fn show_wants(&self, core: &mut ShardCore) {
        let wants = core.wants();
        self.flush_wanted.store(wants.log, Ordering::Release);
        let waiting = if wants.journal { core.waiting().max(1) } else { 0 };
        let waited = self.waiting_for_journal.swap(waiting, Ordering::AcqRel);
        // The data has outgrown the journal. The waiters requested only a journal write, and may
        // not ask again.
        core.outbox.kick_flusher |= waited > 0 && waiting == 0 && wants.log;
    }

    /// Runs `f` on the locked core. The caller must pass the outbox to
    /// [`ShardHandle::process_outbox`].
    pub(super) fn hold<T>(&self, step: impl FnOnce(&mut ShardCore) -> T) -> (T, Outbox) {
        let mut core = self.lock();
        let result = step(&mut core);
        (result, self.let_go(core))
    }

    pub(super) fn serve(&self, mut outbox: Outbox) {
        let news = std::mem::take(&mut outbox.gates);
        self.serve_here(outbox);
        news.tell();
    }

    /// Like [`ShardHandle::with_core`], but returns the events for other shards to the caller.
    pub(super) fn step(&self, step: impl FnOnce(&mut ShardCore)) -> GateNews {
        let mut core = self.lock();
        step(&mut core);
        let mut outbox = self.let_go(core);
        let news = std::mem::take(&mut outbox.gates);
        self.serve_here(outbox);
        news
    }

    fn serve_here(&self, outbox: Outbox) {
        if outbox.kick_flusher {
            self.flush.set();
        }
        if outbox.kick_journal {
            self.journal.rouse(self);
        }
        if outbox.kick_pump {
            self.inbox.pump.set();
        }
        if outbox.kick_background {
            self.spare.set();
            self.checkpoint.set();
        }
        if outbox.kick_merger {
            self.merge.set();
        }
        if outbox.kick_locks {
            self.locks.set();
        }
        outbox.deliver();
    }

    /// Runs `f` with several cores locked, after draining their inboxes. `shards` must be in
    /// ascending order, which is the global lock order.
    pub fn with_cores<T>(shards: &[&Arc<ShardHandle>], step: impl FnOnce(&mut [&mut ShardCore]) -> T) -> T {
        assert!(shards.is_sorted_by_key(|shard| shard.view.id), "shards are locked in ascending order");
        let mut held: Vec<Held<'_>> = shards.iter().map(|shard| shard.lock()).collect();
        for (shard, core) in shards.iter().zip(&mut held) {
            while core.accepts()
                && let Some((request, _)) = shard.inbox.pop()
            {
                core.execute(request);
            }
        }
        let mut cores: Vec<&mut ShardCore> = held.iter_mut().map(|held| &mut **held).collect();
        let result = step(&mut cores);
        // Unlock all shards before any notification, because a callback may lock them again.
        let outboxes: Vec<Outbox> = shards.iter().zip(held).map(|(shard, core)| shard.let_go(core)).collect();
        for (shard, outbox) in shards.iter().zip(outboxes) {
            shard.serve(outbox);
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
            self.release(core);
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
        let mut core = self.take_turn()?;
        let outcome = core.write_now(ops, level, reply);
        self.release(core);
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
        let Some(mut core) = self.take_turn() else { return Err(f) };
        let done = core.run_now(f, level, reply);
        self.release(core);
        Ok(done)
    }

    /// Runs `f` on the core in the calling thread, if the shard is free and no earlier request is
    /// waiting.
    pub fn in_place<T>(&self, step: impl FnOnce(&mut ShardCore) -> T) -> Option<T> {
        let mut core = self.take_turn()?;
        let done = step(&mut core);
        self.release(core);
        Some(done)
    }

    /// Locks the core if it is free and accepts requests, after executing the queued requests.
    /// Executing a few of them here is faster than waking the shard's thread, which the next caller
    /// would also have to wait for.
    fn take_turn(&self) -> Option<Held<'_>> {
        let mut core = self.try_lock()?;
        if !self.inbox.is_empty() {
            self.execute_waiting(&mut core, BEFORE_OWN);
        }
        if core.accepts() && self.inbox.is_empty() {
            return Some(core);
        }
        self.release(core);
        None
    }

    /// Executes queued requests while the shard accepts them. Returns their number.
    fn execute_waiting(&self, core: &mut ShardCore, at_most: usize) -> usize {
        let mut executed = 0;
        let now_ns = self.clock.monotonic_ns();
        while executed < at_most && core.accepts() {
            let Some((request, came_ns)) = self.inbox.pop() else { break };
            core.stages.record(Stage::Hopped, now_ns.saturating_sub(came_ns));
            core.execute(request);
            executed += 1;
        }
        executed
    }

    /// Locks the core and executes queued requests while the shard accepts them.
    pub fn drain_inbox(&self, at_most: usize) -> usize {
        let mut core = self.lock();
        let executed = self.execute_waiting(&mut core, at_most);
        core.tick_missed();
        self.release(core);
        executed
    }

    /// Records a finished scan that read `rows` rows of this shard.
    pub fn was_scanned(&self, rows: u64) {
        if self.toll.pay(rows, self.view.runs()) {
            self.merge.set();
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
    pub fn logged(&self, end: Lsn) -> Pending<CommitTs> {
        let (completer, logged) = pending(None);
        self.with_core(|core| core.when_durable(Place::Log, end, completer.into()));
        logged
    }

    pub fn inbox_is_empty(&self) -> bool {
        self.inbox.is_empty()
    }

    pub fn finish_flush(&self, outcome: std::result::Result<FlushPlan, FlushError>) {
        self.with_core(|core| core.finish_flush(outcome));
        self.journal.touched();
        self.look_for_room();
    }

    /// Like [`ShardHandle::finish_flush`], on a Raft replica.
    pub(super) fn made_durable(&self, step: impl FnOnce(&mut ShardCore)) {
        self.with_core(step);
        self.look_for_room();
    }

    fn look_for_room(&self) {
        // The shard may now have capacity for the queued requests.
        if !self.inbox.is_empty() {
            self.inbox.pump.set();
        }
    }

    /// Like [`ShardHandle::finish_flush`], for a caller thread that is about to return. It wakes a
    /// waiter of the next flush to perform that flush, and the wake-up overlaps with the replies.
    /// Returns `false` if no waiter was woken.
    fn finish_and_hand_over(&self, outcome: std::result::Result<FlushPlan, FlushError>) -> bool {
        let mut core = self.lock();
        core.finish_flush(outcome);
        self.journal.touched();
        let next = if core.wants().log { core.next_flusher() } else { None };
        let outbox = self.let_go(core);
        let is_called = next.is_some_and(|next| next.call());
        self.serve(outbox);
        self.look_for_room();
        is_called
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
struct Held<'a> {
    core: MutexGuard<'a, ShardCore>,
    shard: &'a ShardHandle,
}

impl Deref for Held<'_> {
    type Target = ShardCore;
    fn deref(&self) -> &ShardCore {
        &self.core
    }
}

impl DerefMut for Held<'_> {
    fn deref_mut(&mut self) -> &mut ShardCore {
        &mut self.core
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let cause = "an assertion failed while the shard was executing a request; please report this bug".to_owned();
            let view = &self.shard.view;
            view.poison(Arc::new(Poisoned { shard: view.id, stage: error::Stage::Assertion, cause }));
            // These tasks fail the waiters in the commit queue and in the inbox.
            self.shard.flush.set();
            self.shard.inbox.pump.set();
        }
    }
}

/// A guard for a log flush that a caller's thread performs.
struct Lent<'a>(&'a ShardHandle);

impl Lent<'_> {
    fn perform(self, plan: FlushPlan) -> std::result::Result<FlushPlan, FlushError> {
        let outcome = perform_blocking(plan);
        std::mem::forget(self);
        outcome
    }
}

impl Drop for Lent<'_> {
    /// The flush panicked. Record the failure, because a close would otherwise wait for its outcome
    /// forever.
    fn drop(&mut self) {
        self.0.with_core(|core| core.log_mut().failed());
    }
}

impl ShardHandle {
    /// Writes the journal in the calling thread until its reply is ready, unless another thread is
    /// writing it.
    fn help_journal(&self, ready: &dyn Fn() -> bool) {
        let mut is_seen_to = true;
        while !ready() && self.wants_journal() {
            let Some(mut flight) = self.journal.begin() else { return };
            let plan = flight.take_plan();
            is_seen_to = flight.finish(perform_blocking(plan));
        }
        if !is_seen_to {
            self.journal.pass_on();
        }
    }

    /// Flushes the log in the calling thread until its reply is ready, unless another thread is
    /// flushing it.
    fn help_log(&self, ready: &dyn Fn() -> bool) {
        let mut is_called = false;
        while !ready() && self.wants_flush() {
            let Some(mut core) = self.try_lock() else {
                // The lock holder may return without flushing.
                self.flush.set();
                return;
            };
            let next = core.begin_flush();
            self.release(core);
            match next {
                Next::Flush(plan) => {
                    let outcome = Lent(self).perform(plan);
                    is_called = self.finish_and_hand_over(outcome);
                }
                Next::Idle { .. } => return,
                Next::NeedsSpare => {
                    self.flush.set();
                    self.spare.set();
                    return;
                }
            }
        }
        // The reply is ready, through this thread's work or another shard's. The other waiters or
        // the shard's thread flush the rest.
        if !is_called {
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
            self.journal.rouse(self);
        }
    }

    fn pass_on(&self) {
        self.kick();
        self.journal.pass_on();
    }
}
