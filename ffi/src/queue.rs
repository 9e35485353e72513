//! Completion queues: submit without waiting, then poll an eventfd or block, and reap. The
//! program's code never runs on the library's threads.
//!
//! Guards: at most `capacity` operations are in flight or unreaped, so the completion ring never
//! overflows and its memory is bounded. The descriptor is readable whenever a completion can be
//! reaped. A submitted operation is never withdrawn: freeing the queue only drops its completion.
//!
//! A wait (for a lock, a key, a change or a lost hold) takes a slot only once it has ended, so a
//! full queue always drains by itself. If no slot is free then, its completion stays in the backlog
//! until one is.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::collections::VecDeque;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};

use corering_connect::{Call, Connection};

use crate::backend::Backend::{Local, Remote};
use crate::backend::{InFlight, either};
use crate::batch::{Batch, corering_batch, lock};
use crate::db::{Db, corering_db, this_thread};
use crate::engine::queue::Queue as Completions;
use crate::engine::runtime::Clock;
use crate::engine::runtime::host::SystemClock;
use crate::engine::{
    Acquire, AskId, Awaited, Client, CommitTs, Committed, Error, Grant, KeyRead, Pending, Probing, Unplaced, Wakes,
};
use crate::failure::Failure;
use crate::fork::serving;
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object, using};
use crate::op::{Action, Op, Outcome, corering_op, corering_op_kind, corering_result};
use crate::options::{self, corering_write_options};
use crate::polls::Polls;
use crate::raw::{Caller, Out, Outs};
use crate::service::Request;
use crate::span;
use crate::status::corering_status::{self, *};
use crate::waits::LockWaits;
use crate::write::WriteParams;

/// A completion queue: operations in flight, and completions not yet reaped. Any number of threads
/// may use it at the same time.
#[allow(non_camel_case_types)]
pub struct corering_queue(());

/// The maximum capacity of a queue.
const CAPACITY_MAX: u32 = 1 << 20;

/// The maximum number of waits per queue, in addition to its slots.
const WAITS_MAX: u64 = 1 << 20;
/// One wait in [`QueueState::outstanding`].
const WAIT: u64 = 1 << 32;

pub(crate) struct Completion {
    pub user_data: u64,
    pub kind: u32,
    pub outcome: Outcome,
}

/// The part of a queue that is shared with the shards' threads. It outlives the handle while
/// operations are in flight.
pub(crate) struct QueueState {
    done: Completions<Completion>,
    /// Operations submitted and not yet reaped: slots in the lower half, waits without a slot in the upper half.
    outstanding: AtomicU64,
    /// Waits that have ended and have no slot yet.
    backlog: Mutex<VecDeque<Completion>>,
    capacity: u32,
    event: OwnedFd,
    /// The descriptor is readable, or about to be.
    raised: AtomicBool,
    /// The parties to notify of completions. A listener registers here before it checks for
    /// completions, and a producer checks here after it has pushed one.
    listeners: Mutex<Listeners>,
    completed: Condvar,
    waits: LockWaits,
    polls: Polls,
    /// Remote waits for locks. Unlike polls, they go on when the queue is freed.
    remote_locks: Polls,
}

#[derive(Default)]
struct Listeners {
    /// Threads that sleep until there are completions.
    sleeping: u32,
    /// They were woken, and none has checked for completions since.
    are_woken: bool,
    /// The program has requested the descriptor.
    polls: bool,
    /// The queue was freed.
    is_freed: bool,
}

pub(crate) struct Queue {
    db: Arc<Db>,
    shared: Arc<QueueState>,
    probing: Probing,
}

impl Drop for Queue {
    /// An orphaned wait would take a message, task or lease that nobody can use.
    fn drop(&mut self) {
        self.shared.polls.cancel(0..=u64::MAX);
    }
}

impl QueueState {
    fn new(capacity: u32) -> Result<QueueState, Failure> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .map_err(|errno| Error::io("eventfd", "the completion queue", errno.into()))?;
        Ok(QueueState {
            done: Completions::new(capacity as usize),
            outstanding: AtomicU64::new(0),
            backlog: Mutex::default(),
            capacity,
            event,
            raised: AtomicBool::new(false),
            listeners: Mutex::default(),
            completed: Condvar::new(),
            waits: LockWaits::default(),
            polls: Polls::default(),
            remote_locks: Polls::default(),
        })
    }

    /// Takes a slot for one more operation.
    fn reserve(&self) -> bool {
        self.update(|open| ((open as u32) < self.capacity).then_some(open + 1))
    }

    fn update(&self, change: impl FnMut(u64) -> Option<u64>) -> bool {
        self.outstanding.try_update(Ordering::Relaxed, Ordering::Relaxed, change).is_ok()
    }

    /// Completes a wait.
    fn complete_wait(self: &Arc<Self>, done: Completion, wakes: &mut Wakes) {
        self.admit(Some(done), wakes);
    }

    /// Adds `ended` to the backlog, and assigns free slots to its oldest entries. A thread that
    /// frees a slot while there are waits calls this afterwards, so the backlog is never left
    /// waiting while a slot is free.
    #[cold]
    fn admit(self: &Arc<Self>, ended: Option<Completion>, wakes: &mut Wakes) {
        let mut backlog = self.backlog.lock().unwrap_or_else(PoisonError::into_inner);
        backlog.extend(ended);
        while !backlog.is_empty()
            && self.update(|open| ((open as u32) < self.capacity).then(|| open - WAIT + 1))
            && let Some(done) = backlog.pop_front()
        {
            self.complete_batched(done, wakes);
        }
    }

    /// Completes an operation that has reserved a slot.
    fn complete(self: &Arc<Self>, done: Completion) {
        self.complete_batched(done, &mut Wakes::default());
    }

    /// Like [`QueueState::complete`], but pollers are woken once per batch of completions.
    pub(crate) fn complete_batched(self: &Arc<Self>, done: Completion, wakes: &mut Wakes) {
        // The ring is full only if more operations were submitted than slots reserved. The only
        // damage is then one lost completion.
        let pushed = self.done.push(done).is_ok();
        debug_assert!(pushed, "every operation has reserved its slot");
        wakes.add(self);
    }

    fn listeners(&self) -> MutexGuard<'_, Listeners> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fd(&self) -> i32 {
        let first = !std::mem::replace(&mut self.listeners().polls, true);
        if first && !self.done.is_empty() {
            self.raise();
        }
        self.event.as_raw_fd()
    }

    fn wake_sleepers(&self, mut listeners: MutexGuard<'_, Listeners>) {
        if listeners.sleeping > 0 && !std::mem::replace(&mut listeners.are_woken, true) {
            drop(listeners);
            self.completed.notify_all();
        }
    }

    /// Marks the queue as freed and wakes all sleepers.
    fn close(&self) {
        let mut listeners = self.listeners();
        listeners.is_freed = true;
        self.wake_sleepers(listeners);
    }

    /// Whether waiting is pointless: a completion is available, or none will arrive.
    fn is_settled(&self) -> bool {
        !self.done.is_empty() || self.outstanding.load(Ordering::Acquire) == 0
    }

    /// Sleeps until a completion is available, none can arrive, or `at_most` has passed. Returns
    /// false if the queue was freed.
    fn sleep(&self, at_most: Option<Duration>) -> bool {
        let mut listeners = self.listeners();
        listeners.sleeping += 1;
        let must_wait = |listeners: &mut Listeners| {
            listeners.are_woken = false;
            !listeners.is_freed && !self.is_settled()
        };
        let mut listeners = match at_most {
            Some(time) => {
                let slept = self.completed.wait_timeout_while(listeners, time, must_wait);
                slept.unwrap_or_else(PoisonError::into_inner).0
            }
            None => self.completed.wait_while(listeners, must_wait).unwrap_or_else(PoisonError::into_inner),
        };
        listeners.sleeping -= 1;
        !listeners.is_freed
    }

    fn raise(&self) {
        if !self.raised.swap(true, Ordering::SeqCst) {
            // Fails only when the counter is full, and then the descriptor is readable anyway.
            let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
        }
    }

    /// Clears the descriptor after everything was reaped, and raises it again if a completion has
    /// arrived since.
    fn lower(&self) {
        if self.raised.load(Ordering::SeqCst) {
            let _ = rustix::io::read(&self.event, &mut [0u8; 8]);
            self.raised.swap(false, Ordering::SeqCst);
            if !self.done.is_empty() {
                self.raise();
            }
        }
    }

    fn reap(self: &Arc<Self>) -> Option<Completion> {
        let done = self.done.pop()?;
        if self.outstanding.fetch_sub(1, Ordering::Relaxed) >= WAIT {
            self.admit(None, &mut Wakes::default());
        }
        Some(done)
    }
}

impl Awaited for QueueState {
    fn wake(&self) {
        // A running thread may already have reaped everything.
        if self.done.is_empty() {
            return;
        }
        let listeners = self.listeners();
        let polls = listeners.polls;
        self.wake_sleepers(listeners);
        if polls {
            self.raise();
        }
    }
}

/// A wait on a queue. It always completes: with CLOSED if it is dropped.
pub(crate) struct WaitGuard {
    shared: Arc<QueueState>,
    user_data: u64,
    kind: u32,
    completed: bool,
}

impl WaitGuard {
    pub(crate) fn complete_after<T: 'static>(self, call: Call<T>, to_outcome: fn(T) -> Outcome) {
        call.when_ready(move |result, _| self.complete(result.map_or_else(Outcome::Failed, to_outcome)));
    }

    /// Like [`WaitGuard::complete_after`]. Until then the call is in the list that `waits` selects.
    fn complete_cancellable<T: 'static>(
        self,
        id: AskId,
        waits: fn(&QueueState) -> &Polls,
        call: Call<T>,
        to_outcome: fn(T) -> Outcome,
    ) {
        waits(&self.shared).insert(self.user_data, id, Remote(call.canceller()));
        call.when_ready(move |result, _| {
            waits(&self.shared).remove(self.user_data, id);
            self.complete(result.map_or_else(Outcome::Failed, to_outcome));
        });
    }

    pub(crate) fn complete(mut self, outcome: Outcome) {
        self.deliver(outcome);
    }

    fn deliver(&mut self, outcome: Outcome) {
        self.completed = true;
        self.shared
            .complete_wait(Completion { user_data: self.user_data, kind: self.kind, outcome }, &mut Wakes::default());
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        if !self.completed {
            self.deliver(Outcome::Failed(Error::Closed.into()));
        }
    }
}

impl Queue {
    /// Counts one more wait.
    fn reserve_wait(&self) -> Result<(), Failure> {
        self.db.check_open()?;
        if self.shared.update(|open| (open / WAIT < WAITS_MAX).then_some(open + WAIT)) {
            return Ok(());
        }
        Err(Error::Busy { queue: "list of a completion queue's waits", limit: WAITS_MAX }.into())
    }

    /// Starts a wait that the caller completes.
    pub(crate) fn begin_wait(&self, user_data: u64, kind: u32) -> Result<WaitGuard, Failure> {
        self.reserve_wait()?;
        Ok(WaitGuard { shared: Arc::clone(&self.shared), user_data, kind, completed: false })
    }

    /// Submits as many operations as there are free slots, and returns their number. The caller
    /// must then trigger the log flush.
    fn submit_all(
        &self,
        c: &Caller,
        ops: &[corering_op],
        options: *const corering_write_options,
        accepted: Out<'_, usize>,
    ) -> Result<usize, Failure> {
        let write = options::write(c, options, &self.db)?;
        write.check_applied_to(ops)?;
        self.db.check_open()?;
        let mut taken = 0;
        for c_op in ops {
            if !self.shared.reserve() {
                break;
            }
            match c_op.parse(c, &self.db) {
                Ok(op) => self.start(c_op.user_data, c_op.kind, op, &write),
                Err(failure) => self.shared.complete(Completion {
                    user_data: c_op.user_data,
                    kind: c_op.kind,
                    outcome: Outcome::Failed(failure),
                }),
            }
            taken += 1;
            accepted.set(taken);
        }
        Ok(taken)
    }

    /// Reaps the available completions and returns their number.
    fn reap(&self, outs: &Outs<'_, corering_result>, count: Out<'_, usize>) -> usize {
        let mut reaped = 0;
        while reaped < outs.len()
            && let Some(done) = self.shared.reap()
        {
            if let Outcome::Failed(error) = &done.outcome
                && done.kind == corering_op_kind::CORERING_OP_SYNC as u32
                && let Remote(remote) = self.db.client()
            {
                remote.note_sync_error(error.status());
            }
            outs.set(reaped, done.outcome.into_c(done.user_data, done.kind));
            reaped += 1;
            count.set(reaped);
        }
        if self.shared.done.is_empty() {
            self.shared.lower();
        }
        if reaped > 0 && self.shared.outstanding.load(Ordering::Acquire) == 0 {
            self.shared.wake_sleepers(self.shared.listeners());
        }
        reaped
    }

    /// Reaps until there is a result, nothing is in flight, or `at_most` has passed. This thread
    /// flushes the log itself if no other is doing so.
    fn wait(&self, at_most: Option<Duration>, reap: impl Fn() -> usize) -> Result<(), Failure> {
        let clock = SystemClock;
        let started_ns = clock.monotonic_ns();
        match self.db.client() {
            Local(client) => client.help(&|| at_most == Some(Duration::ZERO) || self.shared.is_settled()),
            Remote(remote) => remote.kick(),
        }
        while reap() == 0 && self.shared.outstanding.load(Ordering::Acquire) > 0 {
            let passed = Duration::from_nanos(clock.monotonic_ns() - started_ns);
            let left = at_most.map(|at_most| at_most.saturating_sub(passed));
            if left == Some(Duration::ZERO) {
                break;
            }
            if !self.shared.sleep(left) {
                return Err(Error::Closed.into());
            }
        }
        Ok(())
    }

    /// Submits one operation whose slot is already reserved.
    fn start(&self, user_data: u64, kind: u32, op: Op, write: &WriteParams) {
        let client = match self.db.client() {
            Local(client) => client,
            Remote(remote) => return self.start_remote(remote, user_data, kind, op, write),
        };
        // A get waits for the disk after it has taken its place.
        let read = op.key_read().filter(|_| !op.is_read() || write.is_guarded());
        if self.db.loads.admits(client, &self.probing, read) {
            return self.hold_later_operations(self.shared.start_local(client, user_data, kind, op, write));
        }
        let (shared, write, key) = (Arc::clone(&self.shared), write.clone(), op.key.clone());
        let read = read.map(|KeyRead { keyspace, value_len_max, .. }| KeyRead { keyspace, key: &key, value_len_max });
        self.start_in_turn(client, read, move |client| shared.start_local(client, user_data, kind, op, &write));
    }

    /// Calls `start` after this thread's earlier operations, once what it reads is in memory.
    #[cold]
    fn start_in_turn(
        &self,
        client: &Client,
        read: Option<KeyRead<'_>>,
        start: impl FnOnce(&Client) -> Unplaced + Send + 'static,
    ) {
        if self.db.loads.is_full() {
            client.kick();
            self.db.follow_queued();
        }
        self.db.loads.push(client, this_thread(), read, start);
    }

    #[inline]
    fn hold_later_operations(&self, unplaced: Unplaced) {
        if let (Some(placed), Local(client)) = (unplaced, self.db.client()) {
            self.db.loads.hold_until(client, this_thread(), placed);
        }
    }

    /// Like [`Queue::submit`] for a batch, but does not block behind operations that are held back.
    fn submit_batch_in_turn(
        &self,
        client: &Client,
        user_data: u64,
        batch: &Batch,
        write: WriteParams,
    ) -> Result<(), Failure> {
        self.db.check_open()?;
        if !self.shared.reserve() {
            return Err(self.full());
        }
        let (shared, commit, has_results) =
            (Arc::clone(&self.shared), batch.commit_later(write), batch.writes.has_updates());
        let outcome =
            move |done: Committed| if has_results { done.into() } else { Outcome::Written { version: done.version.0 } };
        self.start_in_turn(client, None, move |client| {
            shared.complete_when_ready(user_data, corering_op_kind::CORERING_OP_BATCH as u32, commit(client), outcome)
        });
        client.kick();
        Ok(())
    }

    #[inline(never)]
    fn start_remote(&self, remote: &Connection, user_data: u64, kind: u32, op: Op, write: &WriteParams) {
        if matches!(op.action, Action::Sync) {
            self.shared.complete_when_ready(user_data, kind, remote.sync(), |()| Outcome::Done);
            return;
        }
        self.shared.complete_when_ready(
            user_data,
            kind,
            remote.pipeline(op, write.guards.clone(), write.options),
            Outcome::from,
        );
    }

    /// Starts work other than a single-key operation, if there is a slot for its completion.
    pub(crate) fn submit<T: Send + 'static, P: InFlight<T>>(
        &self,
        user_data: u64,
        kind: u32,
        to_outcome: impl FnOnce(T) -> Outcome + Send + 'static,
        start: impl FnOnce(&Db) -> P,
    ) -> Result<(), Failure> {
        self.db.check_open()?;
        if !self.shared.reserve() {
            return Err(self.full());
        }
        self.db.follow_queued();
        self.hold_later_operations(self.shared.complete_when_ready(user_data, kind, start(&self.db), to_outcome));
        either!(self.db.client(), |client| client.kick());
        Ok(())
    }

    /// Starts a wait, unless `start` fails at once. The outcome is computed when the completion is
    /// reaped.
    pub(crate) fn submit_wait<T: Send + 'static>(
        &self,
        user_data: u64,
        kind: u32,
        start: impl FnOnce(&Db) -> Result<Pending<T>, Failure>,
        to_outcome: impl FnOnce(Result<T, Error>) -> Result<Outcome, Failure> + Send + 'static,
    ) -> Result<(), Failure> {
        self.reserve_wait()?;
        let pending =
            start(&self.db).inspect_err(|_| _ = self.shared.outstanding.fetch_sub(WAIT, Ordering::Relaxed))?;
        let shared = Arc::clone(&self.shared);
        pending.on_ready_among(move |outcome, wakes| {
            let later = move || to_outcome(outcome).unwrap_or_else(Outcome::Failed);
            shared.complete_wait(Completion { user_data, kind, outcome: Outcome::Deferred(Box::new(later)) }, wakes);
        });
        Ok(())
    }

    /// Requests a lock, and registers the wait for [`Queue::cancel`].
    pub(crate) fn acquire(&self, user_data: u64, name: &[u8], acquire: Acquire) -> Result<(), Failure> {
        let id = self.db.new_request_id();
        let granted = |grant: Grant| Outcome::Granted { token: grant.token.0, count: grant.count };
        let client = match self.db.client() {
            Local(client) => client,
            Remote(remote) => {
                let wait = self.begin_wait(user_data, corering_op_kind::CORERING_OP_ACQUIRE as u32)?;
                wait.complete_cancellable(id, |state| &state.remote_locks, remote.acquire(name, acquire), granted);
                return Ok(());
            }
        };
        self.reserve_wait()?;
        let waits = &self.shared.waits;
        let pending = waits.send(user_data, id, name, acquire.session.id, || client.acquire_as(id, name, acquire));
        let shared = Arc::clone(&self.shared);
        pending.on_ready_among(move |outcome, wakes| {
            shared.waits.remove(user_data, id);

            let outcome = outcome.map_or_else(|error| Outcome::Failed(error.into()), granted);
            shared.complete_wait(
                Completion { user_data, kind: corering_op_kind::CORERING_OP_ACQUIRE as u32, outcome },
                wakes,
            );
        });
        Ok(())
    }

    /// Starts a service's wait, and registers it for [`Queue::cancel`].
    pub(crate) fn submit_poll(&self, user_data: u64, Request { op, wait, level }: Request<'_>) -> Result<(), Failure> {
        let (id, kind) = (self.db.new_request_id(), corering_op_kind::CORERING_OP_SERVICE as u32);
        let (client, prepared) = match self.db.client() {
            Local(client) => (client, op.prepare()?),
            Remote(remote) => {
                let (slot, outcome) = (self.begin_wait(user_data, kind)?, |reply| Outcome::Reply(Box::new(reply)));
                slot.complete_cancellable(id, |state| &state.polls, remote.service(op, wait, level), outcome);
                return Ok(());
            }
        };
        self.reserve_wait()?;
        let (pending, cancel) = prepared.start(client, wait, level);
        let shared = Arc::clone(&self.shared);
        shared.polls.insert(user_data, id, Local(cancel));
        pending.on_ready_among(move |reply, wakes| {
            shared.polls.remove(user_data, id);
            let outcome = reply.map(Box::new).map_or_else(|error| Outcome::Failed(error.into()), Outcome::Reply);
            shared.complete_wait(Completion { user_data, kind, outcome }, wakes);
        });
        Ok(())
    }

    /// Cancels the lock and service waits with this tag. Returns false if there are none.
    pub(crate) fn cancel(&self, user_data: u64) -> Result<bool, Failure> {
        self.db.check_open()?;
        let had_polls = self.shared.polls.cancel(user_data..=user_data);
        let had_locks = match self.db.client() {
            Local(client) => self.shared.waits.cancel(client, user_data)?,
            Remote(_) => self.shared.remote_locks.cancel(user_data..=user_data),
        };
        Ok(had_locks || had_polls)
    }

    pub(crate) fn db(&self) -> &Db {
        &self.db
    }

    fn full(&self) -> Failure {
        Error::Busy { queue: "completion queue", limit: self.shared.capacity.into() }.into()
    }
}

/// Creates a completion queue for a database, for at most `capacity` (1 to 1048576) operations in
/// flight or not yet reaped. Waits (for a lock, a key, a turn, a change or a lost hold) count only
/// once they have ended, so they cannot block writes. A queue may have 1048576 waits.
///
/// Owns: the caller owns the queue and releases it with `corering_queue_free`.
/// Writes: the handle to `queue`, null on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; TOO_MANY_HANDLES; IO.
/// Safety: `queue` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_new(
    db: *mut corering_db,
    capacity: u32,
    queue: *mut *mut corering_queue,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(queue).required("queue")?;
        let db = Arc::clone(&*serving(db)?);
        if !(1..=CAPACITY_MAX).contains(&capacity) {
            return Err(Failure::argument(format!("capacity is {capacity}; it must be 1 to {CAPACITY_MAX}")));
        }
        let shared = Arc::new(QueueState::new(capacity)?);
        db.has_had_queue.store(true, Ordering::Relaxed);
        out.set(object::publish(Object::Queue(Box::new(Queue { db, shared, probing: Probing::default() })))?);
        Ok(CORERING_OK)
    })
}

/// The descriptor that is readable whenever a completion can be reaped. Poll it; do not read, write or close it.
///
/// Owns: the queue owns the descriptor and closes it when it is freed.
/// Writes: `fd`, 0 on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `fd` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_fd(queue: *mut corering_queue, fd: *mut i32) -> corering_status {
    guarded!(|c| {
        let out = c.out(fd).required("fd")?;
        out.set(using::<Queue, _>(queue)?.shared.fd());
        Ok(CORERING_OK)
    })
}

/// Submits operations without waiting for them. Operations and batches on the same shard take effect
/// in the order in which one thread submits them, and a get sees the writes submitted before it. `options`
/// may be null; its durability, session and guards apply, and every operation depends on the
/// guards. Keyspace and expiry are set per operation, and are rejected in `options` if no operation
/// has them. An invalid operation is accepted and fails in its completion. Completions arrive in
/// any order; `user_data` identifies each.
///
/// Owns: the caller keeps the operations and the memory they point to; they are copied.
/// Writes: to `accepted`, the number of operations accepted, counted from the first.
/// Threads: any; does not wait for the disk.
/// Status: OK if at least one was accepted, or none was given; BUSY if the queue is full: reap, then submit again;
///   INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: `ops` has `count` operations, each with its bytes; `options` is null or begins with its size; `accepted`
///   is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_submit(
    queue: *mut corering_queue,
    ops: *const corering_op,
    count: usize,
    options: *const corering_write_options,
    accepted: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let accepted = c.out(accepted).required("accepted")?;
        let queue = using::<Queue, _>(queue)?;
        let ops = c.array("ops", ops, count)?;
        let taken = queue.submit_all(c, ops, options, accepted)?;
        either!(queue.db.client(), |client| client.kick());
        if taken == 0 && count > 0 { Err(queue.full()) } else { Ok(CORERING_OK) }
    })
}

/// Submits as many operations as fit, like `corering_queue_submit`, and reaps completions, like
/// `corering_queue_reap`. If there are none, it waits up to `wait_ms` for the first; 0 does not
/// wait, and CORERING_WAIT_FOREVER has no timeout. The calling thread then makes the writes durable
/// itself, unless another thread is doing so. This is the fastest method for a thread with no other
/// work: pass it all operations that are ready. Without operations it only waits. It does not wait
/// if nothing is in flight.
///
/// Owns: as for `corering_queue_submit` and `corering_queue_reap`.
/// Writes: to `accepted`, the number of operations accepted, counted from the first; `results`,
///   zeroes after the last; their number to `reaped`.
/// Threads: any; blocks until there is a completion, no operation is in flight, or `wait_ms` have
///   passed and any disk write that this thread has started is finished.
/// Status: OK, also if none was accepted or has completed; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED
///   if the queue was freed, also during the call, or if operations were passed and the database
///   was closed; FORKED.
/// Safety: `ops` has `count` operations, each with its bytes; `options` is null or begins with its
///   size; `results` has space for `capacity`; `accepted` and `reaped` are writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_submit_and_wait(
    queue: *mut corering_queue,
    ops: *const corering_op,
    count: usize,
    options: *const corering_write_options,
    accepted: *mut usize,
    wait_ms: u64,
    results: *mut corering_result,
    capacity: usize,
    reaped: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let (accepted, reaped) = (c.out(accepted), c.out(reaped));
        let results = c.outs("results", results, capacity)?;
        let (accepted, reaped) = (accepted.required("accepted")?, reaped.required("reaped")?);
        let queue = using::<Queue, _>(queue)?;
        let ops = c.array("ops", ops, count)?;
        let at_most = if capacity == 0 { Some(Duration::ZERO) } else { span::timeout(wait_ms)? };
        if !ops.is_empty() {
            queue.submit_all(c, ops, options, accepted)?;
        }
        queue.wait(at_most, || queue.reap(&results, reaped))?;
        Ok(CORERING_OK)
    })
}

/// Submits an atomic batch without waiting for it. The batch keeps its writes and may be changed or
/// freed at once. `options` may be null, and applies as in `corering_batch_commit`. If the batch has
/// blind updates, the completion's `value` holds their results, as in
/// `corering_batch_commit_results`, and must be freed.
///
/// Owns: the caller keeps the batch; its writes are copied.
/// Writes: nothing.
/// Threads: any; does not wait for the disk.
/// Status: OK; BUSY if the queue is full; INVALID_ARGUMENT, also for the batch of another database; INVALID_HANDLE;
///   CLOSED; FORKED.
/// Safety: `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_submit_batch(
    queue: *mut corering_queue,
    batch: *mut corering_batch,
    options: *const corering_write_options,
    user_data: u64,
) -> corering_status {
    guarded!(|c| {
        let queue = using::<Queue, _>(queue)?;
        let batch = using::<Mutex<Batch>, _>(batch)?;
        let batch = lock(&batch)?;
        if !batch.db.is(&queue.db) {
            return Err(Failure::argument("the batch belongs to another database"));
        }
        let write = batch.commit_options(options::write(c, options, &queue.db)?)?;
        let kind = corering_op_kind::CORERING_OP_BATCH as u32;
        if let (Local(client), false) = (queue.db.client(), queue.db.loads.is_empty()) {
            return queue.submit_batch_in_turn(client, user_data, &batch, write).map(|()| CORERING_OK);
        }
        let (Local(client), false) = (queue.db.client(), batch.writes.has_updates()) else {
            queue.submit(user_data, kind, Outcome::from, |_| batch.commit_with_results(write))?;
            return Ok(CORERING_OK);
        };
        let written = |version: CommitTs| Outcome::Written { version: version.0 };
        queue.submit(user_data, kind, written, |_| batch.commit(client, write))?;
        Ok(CORERING_OK)
    })
}

/// Reaps up to `capacity` available completions without waiting. The descriptor stays readable
/// while some are left. Completions can be reaped after the database was closed.
///
/// Owns: the caller owns the values of the results, each to be freed with `corering_value_free`.
/// Writes: `results`, zeroes after the last; their number to `count`.
/// Threads: any.
/// Status: OK, also if there are none; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED if the queue was freed; FORKED.
/// Safety: `results` has space for `capacity`; `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_reap(
    queue: *mut corering_queue,
    results: *mut corering_result,
    capacity: usize,
    count: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let count = c.out(count);
        let outs = c.outs("results", results, capacity)?;
        let count = count.required("count")?;
        let queue = using::<Queue, _>(queue)?;
        queue.reap(&outs, count);
        Ok(CORERING_OK)
    })
}

/// Frees a queue. Operations in flight continue and take effect. Their completions are dropped, as
/// are unreaped ones, so reap first to learn every outcome. Threads blocked in
/// `corering_queue_submit_and_wait` return CLOSED. Waits for messages, tasks and refills are
/// cancelled.
///
/// Owns: the handle becomes invalid and the descriptor is closed.
/// Writes: nothing.
/// Threads: any.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_free(queue: *mut corering_queue) -> corering_status {
    guarded!(|_c| {
        if let Ok(queue) = using::<Queue, _>(queue) {
            queue.shared.close();
        }
        if let Some(retired) = object::retire(queue, HandleKind::Queue)? {
            drop(retired.finish());
        }
        Ok(CORERING_OK)
    })
}
