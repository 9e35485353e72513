//! Holds back a caller's operations while a key is loaded, so that neither the caller nor a locked
//! shard waits for the disk, and while a cross-shard commit waits for log space.
//!
//! Guards: one caller's operations take their places on the shards in the order in which they were
//! added. Every one starts, also if its load fails. The loads of all waiting operations overlap.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use corering_base::pending::{Pending, pending};
use corering_runtime::{ColdRange, TaskClass};
use parking_lot::Mutex;

use super::{Client, KeyRead};
use crate::shard::probing::Probing;

/// With this many waiting operations the queue is full. They all fit into a shard's inbox.
const WAITING_MAX: usize = 4096;
const STARTS_PER_TASK: usize = 256;

/// Set for an operation that later ones could still overtake ([`Pending::has_place`]). It completes
/// when they no longer can.
pub type Unplaced = Option<Pending<()>>;

struct Waiting {
    is_ready: Arc<AtomicBool>,
    start: Box<dyn FnOnce(&Client) -> Unplaced + Send>,
}

impl Waiting {
    fn new(is_ready: bool, start: impl FnOnce(&Client) -> Unplaced + Send + 'static) -> Waiting {
        Waiting { is_ready: Arc::new(AtomicBool::new(is_ready)), start: Box::new(start) }
    }
}

/// The operations of one caller. It exists until the last has started.
#[derive(Default)]
struct Line {
    waiting: VecDeque<Waiting>,
    /// A thread is starting its operations, without the lock.
    is_starting: bool,
}

#[doc(hidden)]
#[derive(Default)]
pub struct LoadQueue {
    /// Operations that have not been started completely.
    len: AtomicUsize,
    /// By caller, such as a thread.
    lines: Mutex<BTreeMap<u64, Line>>,
}

impl LoadQueue {
    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.len.load(Ordering::Acquire) == 0
    }

    /// Whether callers should wait for [`LoadQueue::started`] before they add more.
    pub fn is_full(&self) -> bool {
        self.len.load(Ordering::Relaxed) >= WAITING_MAX
    }

    /// Whether an operation may start at once. Otherwise it must be passed to [`LoadQueue::push`].
    #[inline]
    pub fn admits(&self, client: &Client, probing: &Probing, read: Option<KeyRead<'_>>) -> bool {
        let is_cold = |read| {
            let is_cold = client.cold_range(read).is_some();
            probing.record(is_cold);
            is_cold
        };
        self.is_empty() && !read.is_some_and(|read| probing.is_due() && is_cold(read))
    }

    /// Calls `start` after the caller's earlier operations, once what it reads is in memory. That may
    /// happen on another thread.
    pub fn push(
        self: &Arc<Self>,
        client: &Client,
        caller: u64,
        read: Option<KeyRead<'_>>,
        start: impl FnOnce(&Client) -> Unplaced + Send + 'static,
    ) {
        let cold = read.and_then(|read| Some((read, client.cold_range(read)?)));
        let mut lines = self.lines.lock();
        if cold.is_none() && !lines.contains_key(&caller) {
            drop(lines);
            return start(client).into_iter().for_each(|placed| self.hold_until(client, caller, placed));
        }
        let operation = Waiting::new(cold.is_none(), start);
        let is_ready = Arc::clone(&operation.is_ready);
        self.len.fetch_add(1, Ordering::Relaxed);
        lines.entry(caller).or_default().waiting.push_back(operation);
        drop(lines);
        let Some((KeyRead { keyspace, key, value_len_max }, cold)) = cold else { return };
        let (completer, loaded) = pending(None);
        let (reader, own_key) = (client.clone(), key.to_vec());
        client.handle_of(key).jobs.start(TaskClass::Foreground, completer, async move |tasks| {
            cold.load(&*tasks.executor).await?;
            let missing = || reader.cold_ranges(keyspace, &[&own_key], value_len_max);
            ColdRange::load_missing(&*tasks.executor, missing).await.map(drop)
        });
        self.resume_after(loaded, client, caller, is_ready);
    }

    /// Holds back the caller's operations that have not started, and its next ones.
    pub fn hold_until(self: &Arc<Self>, client: &Client, caller: u64, placed: Pending<()>) {
        let marker = Waiting::new(false, |_| None);
        let is_ready = Arc::clone(&marker.is_ready);
        self.len.fetch_add(1, Ordering::Relaxed);
        self.lines.lock().entry(caller).or_default().waiting.push_front(marker);
        // A refused commit completes while its shard is locked, where no other may start.
        let (completer, relayed) = pending(None);
        client.shared.shards[0].jobs.start(TaskClass::Foreground, completer, async move |_| placed.await);
        self.resume_after(relayed, client, caller, is_ready);
    }

    fn resume_after(self: &Arc<Self>, event: Pending<()>, client: &Client, caller: u64, is_ready: Arc<AtomicBool>) {
        let (queue, client) = (Arc::clone(self), client.clone());
        // Each operation reports its own errors.
        event.on_ready(move |_| {
            is_ready.store(true, Ordering::Relaxed);
            queue.start_ready(&client, caller);
        });
    }

    /// Starts the operations at the front of a line that need not wait any more.
    fn start_ready(self: &Arc<Self>, client: &Client, caller: u64) {
        let mut lines = self.lines.lock();
        if lines.get_mut(&caller).is_none_or(|line| std::mem::replace(&mut line.is_starting, true)) {
            return;
        }
        let mut started = 0;
        while let Some(line) = lines.get_mut(&caller) {
            let is_ready = line.waiting.front().is_some_and(|next| next.is_ready.load(Ordering::Relaxed));
            let Some(next) = is_ready.then(|| line.waiting.pop_front()).flatten() else {
                line.is_starting = false;
                if line.waiting.is_empty() {
                    lines.remove(&caller);
                }
                break;
            };
            drop(lines);
            started += 1;
            // The caller may add operations as fast as they start, so let the thread's other tasks run.
            let yielded = || (started == STARTS_PER_TASK).then(|| Pending::ready(Ok(())));
            if let Some(placed) = (next.start)(client).or_else(yielded) {
                self.hold_until(client, caller, placed);
            }
            self.len.fetch_sub(1, Ordering::Release);
            lines = self.lines.lock();
        }
        drop(lines);
        client.kick();
    }

    /// Completes once the operations that this caller has added, or that all have, have their places.
    pub fn started(&self, caller: Option<u64>) -> Pending<Vec<()>> {
        let mut lines = self.lines.lock();
        let mark_end = |(_, line): (&u64, &mut Line)| {
            let (completer, reached) = pending(None);
            self.len.fetch_add(1, Ordering::Relaxed);
            line.waiting.push_back(Waiting::new(true, move |_| {
                completer.complete(Ok(()));
                None
            }));
            reached
        };
        Pending::all(lines.iter_mut().filter(|(id, _)| caller.is_none_or(|own| own == **id)).map(mark_end).collect())
    }
}
