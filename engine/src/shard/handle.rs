//! A shard as the rest of the process sees it: its view for reads, its inbox, and its core for whoever may run it.
//!
//! Guards: requests of one thread are executed in the order in which they were submitted; a request that was taken is
//! answered; nobody sleeps while there is something to do for it.
//!
//! A submitter tries to take the core and run the shard itself (after whatever waits in the inbox); if somebody else
//! runs it, the request goes into the inbox, and whoever runs the shard, or its own core's pump, executes it.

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

/// Requests of others that a thread executes before its own.
const BEFORE_OWN: usize = 32;

pub struct ShardHandle {
    pub view: Arc<ShardView>,
    core: Mutex<ShardCore>,
    inbox: Inbox<Request>,
    clock: Arc<dyn Clock>,
    /// The log wants looking at.
    pub flush: Event,
    /// A checkpoint may be due.
    pub checkpoint: Event,
    /// A segment may be missing.
    pub spare: Event,
    /// Tables may want merging.
    pub merge: Event,
    /// What scans paid for a merge.
    pub toll: Toll,
    /// Tables were merged, and may be removed.
    pub removal: Event,
    /// Something of the locks is due earlier than before.
    pub locks: Event,
    /// The engine wants this shard to end.
    pub close: Event,
    /// A flush has something to do and nobody does it.
    flush_wanted: AtomicBool,
    pub journal: Arc<SharedJournal>,
    /// The journal has something to do, and nobody may be at it.
    pub journal_wanted: Event,
    /// How many wait for what the journal can make durable, at least.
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

    /// Run `step` on the core and see to what it leaves to do.
    pub fn with_core<T>(&self, step: impl FnOnce(&mut ShardCore) -> T) -> T {
        let mut core = self.lock();
        let result = step(&mut core);
        self.release(core);
        result
    }

    /// Take the core. A panic while it is held stops the shard: nobody knows what state it left.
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

    /// Free the core. What it leaves to do is the caller's.
    fn let_go(&self, mut core: Held<'_>) -> Outbox {
        self.show_wants(&mut core);
        core.take_outbox()
    }

    /// Tell those who do not hold the core what its log wants.
    fn show_wants(&self, core: &mut ShardCore) {
        let wants = core.wants();
        self.flush_wanted.store(wants.log, Ordering::Release);
        let waiting = if wants.journal { core.waiting().max(1) } else { 0 };
        let waited = self.waiting_for_journal.swap(waiting, Ordering::AcqRel);
        // It became too much for the journal. Those who wait have called for that alone, and may not come again.
        core.outbox.kick_flusher |= waited > 0 && waiting == 0 && wants.log;
    }

    /// Run `step` on the core. What it leaves to do is for the caller to [`ShardHandle::serve`].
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

    /// As [`ShardHandle::with_core`]; what it means for other shards is left to the caller.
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

    /// Run `step` on several cores at once, each with what waits in its inbox executed before. They are given in the order of
    /// their shards, the order in which everybody takes them.
    pub fn with_cores<T>(shards: &[&Arc<ShardHandle>], step: impl FnOnce(&mut [&mut ShardCore]) -> T) -> T {
        assert!(shards.is_sorted_by_key(|shard| shard.view.id), "shards are taken in their order");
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
        // All are free before anybody is told: who is told may come back for them.
        let outboxes: Vec<Outbox> = shards.iter().zip(held).map(|(shard, core)| shard.let_go(core)).collect();
        for (shard, outbox) in shards.iter().zip(outboxes) {
            shard.serve(outbox);
        }
        result
    }

    /// Hand over a request; it is answered through itself.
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

    /// Requests wait in the inbox, or room for them appeared.
    pub fn pump(&self) -> &Event {
        &self.inbox.pump
    }

    /// Write borrowed ops if the shard is free; `None` if it is not, and the caller should submit a request. The commit is given if it
    /// need not wait; else the reply is called with it.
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

    /// Run a step if the shard is free, as [`ShardCore::run_now`] does; it is given back if the shard is not.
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

    /// Try a step on the core in this thread, if the shard is free and nobody came before.
    pub fn in_place<T>(&self, step: impl FnOnce(&mut ShardCore) -> T) -> Option<T> {
        let mut core = self.take_turn()?;
        let done = step(&mut core);
        self.release(core);
        Some(done)
    }

    /// The core, if nobody runs the shard and it has room, once what waits in the inbox was executed: a little of that is done here sooner than
    /// its own thread wakes up, which whoever comes next would have to wait for, too.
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

    /// Execute requests of the inbox, as far as the shard takes them. Says how many.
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

    /// Execute what waits in the inbox, as far as the shard takes it.
    pub fn drain_inbox(&self, at_most: usize) -> usize {
        let mut core = self.lock();
        let executed = self.execute_waiting(&mut core, at_most);
        core.tick_missed();
        self.release(core);
        executed
    }

    /// A scan ended that saw so many rows here.
    pub fn was_scanned(&self, rows: u64) {
        if self.toll.pay(rows, self.view.runs()) {
            self.merge.set();
        }
    }

    /// Whether a flush has something to do and nobody does it.
    pub fn wants_flush(&self) -> bool {
        self.flush_wanted.load(Ordering::Acquire)
    }

    /// Whether somebody waits for what the journal can make durable.
    pub fn wants_journal(&self) -> bool {
        self.waiting_for_journal() > 0
    }

    /// How many do, at least.
    pub fn waiting_for_journal(&self) -> usize {
        self.waiting_for_journal.load(Ordering::Acquire)
    }

    /// Answered once everything before `end` is seen, and durable in the log itself, not in the journal alone.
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

    /// As [`ShardHandle::finish_flush`], at a copy of a group.
    pub(super) fn made_durable(&self, step: impl FnOnce(&mut ShardCore)) {
        self.with_core(step);
        self.look_for_room();
    }

    fn look_for_room(&self) {
        // Room may have appeared for who waits.
        if !self.inbox.is_empty() {
            self.inbox.pump.set();
        }
    }

    /// As [`ShardHandle::finish_flush`], by a thread that goes its way then: one that the next flush serves is called to perform it. It
    /// wakes up while others are answered. False if nobody was.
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

    /// From now on everything is refused.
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

/// The core, held.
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
            let cause = "an assertion failed while the shard was at work; please report it".to_owned();
            let view = &self.shard.view;
            view.poison(Arc::new(Poisoned { shard: view.id, stage: error::Stage::Assertion, cause }));
            // They tell those who wait, in line and in the inbox.
            self.shard.flush.set();
            self.shard.inbox.pump.set();
        }
    }
}

/// A flush that is performed by a caller's thread.
struct Lent<'a>(&'a ShardHandle);

impl Lent<'_> {
    fn perform(self, plan: FlushPlan) -> std::result::Result<FlushPlan, FlushError> {
        let outcome = perform_blocking(plan);
        std::mem::forget(self);
        outcome
    }
}

impl Drop for Lent<'_> {
    /// It panicked. Nobody else will say how it ended, and a close would wait for that.
    fn drop(&mut self) {
        self.0.with_core(|core| core.log_mut().failed());
    }
}

impl ShardHandle {
    /// Write the journal in the calling thread as long as its answer is missing and nobody else does.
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

    /// Flush the log in the calling thread as long as its answer is missing and nobody else does.
    fn help_log(&self, ready: &dyn Fn() -> bool) {
        let mut is_called = false;
        while !ready() && self.wants_flush() {
            let Some(mut core) = self.try_lock() else {
                // Whoever holds it may leave without flushing.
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
        // Its answer is there, by its own work or by that of another shard; what others wait for is left to them, or to the core.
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
        // Where the journal has no room, or not for so much.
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
