//! Polls that wait: one wait queue for each topic, served by a task on the topic's shard.
//!
//! Guards: no wake-up is lost, because the task subscribes to the key before its first attempt. A
//! write causes one attempt however many polls wait, and one commit serves many of them. A waiter
//! gets its result once that commit is durable. No task runs while nothing waits.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::mailbox::Mailbox;
use corering_base::options::Durability;
use corering_base::pending::Completer;
use corering_runtime::Executor;
use futures_lite::future::or;
use parking_lot::Mutex;

use super::{Client, WriteOptions};
use crate::shard::Tx;
use crate::shard::call::{Call, Readiness, Topic};
use crate::shard::service::SpawnTask;

/// Maximum number of waiters that one atomic operation serves.
const SERVED_MAX: usize = 64;
/// The task retries at least this often, because the wall clock can jump.
const SLEEP_MS_MAX: u64 = 1000;
/// The pause after a shard was too busy for an attempt.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

pub(super) trait Waiter: Send {
    /// Runs the poll and keeps its result. After the deadline, and after an error, it is ready.
    fn attempt(&mut self, tx: &mut Tx<'_>, now_ns: u64) -> Readiness;
    /// Delivers the last result, unless `outcome` is an error.
    fn finish(self: Box<Self>, outcome: Result<()>);
}

pub(super) struct PollWaiter<T> {
    pub call: Call<(T, Readiness)>,
    pub found: Result<T>,
    pub deadline_ns: u64,
    pub completer: Completer<T>,
}

impl<T: Send + 'static> Waiter for PollWaiter<T> {
    fn attempt(&mut self, tx: &mut Tx<'_>, now_ns: u64) -> Readiness {
        match self.call.run(tx) {
            // A cancellation delivers the first result, because this one may never become durable.
            Ok((_, not_yet @ Readiness::NotYet { .. })) if now_ns < self.deadline_ns => not_yet,
            result => {
                self.found = result.map(|(found, _)| found);
                Readiness::Ready
            }
        }
    }

    fn finish(self: Box<Self>, outcome: Result<()>) {
        self.completer.complete(outcome.and(self.found));
    }
}

/// Waiters share a commit, so they must also agree on the longest time until it is synced.
type QueueId = (Topic, Option<Duration>);

#[derive(Default)]
struct WaitQueue {
    /// Each waiter with its deadline, by ticket number.
    waiters: BTreeMap<u64, (u64, Box<dyn Waiter>)>,
    deadlines: BTreeSet<(u64, u64)>,
    changed: Arc<Event>,
}

impl WaitQueue {
    fn remove(&mut self, number: u64) -> Option<Box<dyn Waiter>> {
        let (deadline_ns, waiter) = self.waiters.remove(&number)?;
        self.deadlines.remove(&(deadline_ns, number));
        Some(waiter)
    }

    fn remove_all(&mut self) -> Vec<Box<dyn Waiter>> {
        self.deadlines.clear();
        std::mem::take(&mut self.waiters).into_values().map(|(_, waiter)| waiter).collect()
    }

    /// Moves the waiters that find something, and then those that have timed out, to `served`.
    /// Returns when to try again.
    fn serve(&mut self, tx: &mut Tx<'_>, now_ns: u64, served: &mut Vec<Box<dyn Waiter>>) -> Option<u64> {
        while served.len() < SERVED_MAX {
            let (&(mut number), (_, first)) = self.waiters.iter_mut().next()?;
            if let Readiness::NotYet { retry_in_ms } = first.attempt(tx, now_ns) {
                let Some((_, timed_out)) = self.deadlines.first().filter(|(deadline_ns, _)| *deadline_ns <= now_ns)
                else {
                    return retry_in_ms;
                };
                number = *timed_out;
                self.waiters.get_mut(&number)?.1.attempt(tx, now_ns);
            }
            served.extend(self.remove(number));
        }
        Some(0)
    }
}

/// The wait queues of one shard.
pub(crate) struct WaitQueues {
    /// Locked after the shard. Results are delivered without this lock.
    queues: Mutex<BTreeMap<QueueId, WaitQueue>>,
    tickets: AtomicU64,
    spawn: Weak<Mailbox<SpawnTask>>,
}

impl WaitQueues {
    pub fn new(spawn: &Arc<Mailbox<SpawnTask>>) -> Arc<WaitQueues> {
        Arc::new(WaitQueues { queues: Mutex::default(), tickets: AtomicU64::new(0), spawn: Arc::downgrade(spawn) })
    }

    /// Fails all waiters with [`Error::Closed`].
    pub fn close(&self) {
        let queues = std::mem::take(&mut *self.queues.lock());
        queues.values().for_each(|queue| queue.changed.set());
    }

    fn with<T: Default>(&self, id: &QueueId, f: impl FnOnce(&mut WaitQueue) -> T) -> T {
        self.queues.lock().get_mut(id).map(f).unwrap_or_default()
    }

    /// Returns the queue's first deadline, or removes the queue if it is empty.
    fn first_deadline(&self, id: &QueueId) -> Option<u64> {
        let mut queues = self.queues.lock();
        let first = queues.get(id)?.deadlines.first().map(|(deadline_ns, _)| *deadline_ns);
        if first.is_none() {
            queues.remove(id);
        }
        first
    }
}

/// A poll's position in its wait queue.
pub(super) struct Ticket {
    queues: Arc<WaitQueues>,
    queue: QueueId,
    level: Durability,
    number: u64,
    deadline_ns: u64,
    is_cancelled: AtomicBool,
}

/// Ends a wait early; see [`Waiting::into_parts`](crate::services::Waiting::into_parts).
#[derive(Clone, Default)]
pub struct Cancel(Option<Arc<Ticket>>);

impl Cancel {
    pub(super) fn new(ticket: &Arc<Ticket>) -> Cancel {
        Cancel(Some(Arc::clone(ticket)))
    }

    /// Ends the wait as if it had timed out. A poll that has found something still delivers it.
    pub fn cancel(&self) {
        let Some(ticket) = &self.0 else { return };
        ticket.is_cancelled.store(true, Ordering::Relaxed);
        if let Some(waiter) = ticket.queues.with(&ticket.queue, |queue| queue.remove(ticket.number)) {
            waiter.finish(Ok(()));
        }
    }
}

impl Client {
    pub(super) fn wait_ticket(&self, topic: Topic, level: Durability, deadline_ns: u64) -> Arc<Ticket> {
        let queues = Arc::clone(&self.shared.wait_queues[self.shard_of(&topic.key).index()]);
        let sync_within = match level {
            Durability::Sync => None,
            Durability::Interval(time) => Some(time),
            Durability::None => Some(Duration::MAX),
        };
        let (number, is_cancelled) = (queues.tickets.fetch_add(1, Ordering::Relaxed), AtomicBool::new(false));
        Arc::new(Ticket { queues, queue: (topic, sync_within), level, number, deadline_ns, is_cancelled })
    }

    /// Adds a waiter whose first attempt found nothing. Locks no shard.
    pub(super) fn enqueue_waiter(&self, ticket: &Arc<Ticket>, waiter: Box<dyn Waiter>) {
        let mut queues = ticket.queues.queues.lock();
        let spawn = match self.check_open().and(ticket.queues.spawn.upgrade().ok_or(Error::Closed)) {
            Ok(spawn) if !ticket.is_cancelled.load(Ordering::Relaxed) => spawn,
            ended => {
                drop(queues);
                return waiter.finish(ended.map(drop));
            }
        };
        let queue = queues.entry(ticket.queue.clone()).or_insert_with(|| {
            let queue = WaitQueue::default();
            let (client, ticket, changed) = (self.clone(), Arc::clone(ticket), Arc::clone(&queue.changed));
            spawn.send(Box::new(move |executor| Box::pin(client.serve_waiters(executor, ticket, changed))));
            queue
        });
        queue.waiters.insert(ticket.number, (ticket.deadline_ns, waiter));
        queue.deadlines.insert((ticket.deadline_ns, ticket.number));
        queue.changed.set();
    }

    /// Serves the wait queue that `ticket` created, until it is empty.
    async fn serve_waiters(self, executor: Rc<dyn Executor>, ticket: Arc<Ticket>, changed: Arc<Event>) {
        let Ticket { queues, queue: id @ (topic, _), .. } = &*ticket;
        let (state, clock) = (&self.handle_of(&topic.key).view.services, &self.shared.clock);
        state.subscribe(topic, &changed);
        loop {
            let Ok(retry_in_ms) = self.serve_some(&ticket).await else {
                executor.sleep(BUSY_PAUSE).await;
                continue;
            };
            let Some(deadline_ns) = queues.first_deadline(id) else { break };
            // An attempt that writes nothing completes without yielding.
            executor.yield_now().await;
            let sleep = Duration::from_millis(retry_in_ms.unwrap_or(SLEEP_MS_MAX).min(SLEEP_MS_MAX));
            let sleep = sleep.min(Duration::from_nanos(deadline_ns.saturating_sub(clock.monotonic_ns())));
            if !sleep.is_zero() {
                or(changed.wait(), executor.sleep(sleep)).await;
            }
        }
        state.unsubscribe(topic, &changed);
    }

    /// Serves waiters in one atomic operation. Returns when to try again, and fails only if the
    /// shard is busy.
    async fn serve_some(&self, ticket: &Arc<Ticket>) -> Result<Option<u64>> {
        let (served, now_ns) = (Arc::new(Mutex::new(Vec::new())), self.shared.clock.monotonic_ns());
        let serve = {
            let (ticket, served) = (Arc::clone(ticket), Arc::clone(&served));
            move |tx: &mut Tx<'_>| {
                Ok(ticket.queues.with(&ticket.queue, |queue| queue.serve(tx, now_ns, &mut served.lock())))
            }
        };
        let options = WriteOptions { durability: Some(ticket.level), ..WriteOptions::default() };
        let outcome = self.run(&ticket.queue.0.key, options, serve).await;
        let mut finished = std::mem::take(&mut *served.lock());
        let is_final = outcome.as_ref().is_err_and(|error| !matches!(error, Error::Busy { .. }));
        if is_final {
            finished.extend(ticket.queues.with(&ticket.queue, WaitQueue::remove_all));
        }
        finished.into_iter().for_each(|waiter| waiter.finish(outcome.clone().map(drop)));
        if is_final { Ok(None) } else { outcome }
    }
}
