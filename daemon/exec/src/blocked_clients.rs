//! Blocked clients: connections that wait for an element of a list or sorted set (BLPOP and
//! similar), or for a stream entry.
//!
//! Guards: the operation that adds elements also hands them to the blocked clients, in FIFO order.
//! So no client sees the elements in between, and a crash keeps both effects or neither. A waiter
//! gets its reply once the operation is durable. If the operation fails, the waiter returns to its
//! wait queue. A consumer in a stream's group is also unblocked when the stream or the group is
//! removed, by any cause.
//! Does not: acquire shards. A waiter that needs a shard which the operation does not hold is
//! woken, and retries in its own operation.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use corering_engine::pending::{Completer, pending};
use corering_engine::{Keyspace, Kind, Pending, Tx};
use hashbrown::DefaultHashBuilder;
use parking_lot::Mutex;

use super::cell::Response;
use super::errors::CommandError;
use super::key_view::{CollectionType, KeyView, STREAM};
use super::operation::Notification;
use super::wait::{Consumer, PopResult};

type Key = (Keyspace, Box<[u8]>);

/// Number of hash buckets that count waiters per key. A collision only costs an extra lookup.
const BUCKETS: usize = 1024;

/// Pops from a key on behalf of a waiter, inside the operation that added the element.
pub type TakeFn = Box<dyn FnMut(&mut Tx<'_>, &[u8]) -> Result<PopResult, CommandError> + Send>;

/// A client that can block.
pub trait Waiter: Send + Sync {
    fn id(&self) -> u64;
    /// Whether the client no longer accepts a reply.
    fn is_killed(&self) -> bool;
}

/// What a client blocks on.
pub struct BlockRequest {
    pub value_type: CollectionType,
    pub keyspace: Keyspace,
    /// The client waits for any of these keys.
    pub keys: Vec<Box<[u8]>>,
    /// Further keys that `take` uses.
    pub extra_keys: Vec<Box<[u8]>>,
    /// A consumer is also served when a key is deleted or changes its type.
    pub consumer: Option<Consumer>,
    pub take: TakeFn,
}

/// How a wait ended.
#[derive(Debug)]
pub enum WaitOutcome {
    Response(Response),
    /// Another client ended the wait as if it had timed out.
    TimedOut,
}

enum WaitStatus {
    /// Not served yet, whether or not it is queued.
    Waiting,
    /// Served by an operation that is not durable yet.
    Served(Response),
    Finished(WaitOutcome),
    /// The client no longer wants the reply.
    Cancelled,
}

struct WaitState {
    status: WaitStatus,
    /// The waiter must retry in its own operation.
    is_woken: bool,
    /// When a consumer must retry, because one of its keys expires or has an entry to claim.
    retry_at_ms: Option<u64>,
    /// The consumers behind this one rely on its timer. When it leaves, the next one retries and
    /// sets its own.
    owns_timer: bool,
    wakeup: Option<Completer<()>>,
}

struct BlockedClient {
    value_type: Kind,
    keyspace: Keyspace,
    keys: Vec<Box<[u8]>>,
    extra_keys: Vec<Box<[u8]>>,
    consumer: Option<Consumer>,
    /// Sequence number in the order of arrival.
    ticket: u64,
    client: Arc<dyn Waiter>,
    /// Held while serving or dequeuing the waiter, so that it gets only one result. Acquired before
    /// all other locks of this module.
    take: Mutex<TakeFn>,
    state: Mutex<WaitState>,
}

impl BlockedClient {
    fn is_waiting(&self) -> bool {
        matches!(self.state.lock().status, WaitStatus::Waiting) && !self.client.is_killed()
    }

    /// Makes the waiter retry in its own operation.
    fn wake(&self) {
        self.update_and_wake(|state| state.is_woken = true);
    }

    /// Updates the state and wakes the waiter's connection.
    fn update_and_wake(&self, f: impl FnOnce(&mut WaitState)) {
        let mut state = self.state.lock();
        f(&mut state);
        let wakeup = state.wakeup.take();
        drop(state);
        if let Some(wakeup) = wakeup {
            wakeup.complete(Ok(()));
        }
    }

    /// Makes a consumer retry when `key` expires or has an entry to claim.
    fn set_timer(&self, tx: &Tx<'_>, key: &[u8]) {
        let (Some(consumer), Ok(found)) = (&self.consumer, KeyView::new(tx, self.keyspace, key)) else { return };
        let expiry_ms = found.value.and_then(|value| value.expiry.unix_ms());
        let Some(at_ms) = expiry_ms.into_iter().chain((consumer.claimable_ms)(&found, consumer)).min() else { return };
        if self.state.lock().retry_at_ms.is_none_or(|existing| at_ms < existing) {
            self.update_and_wake(|state| (state.retry_at_ms, state.owns_timer) = (Some(at_ms), true));
        }
    }

    fn group_queue_id(&self) -> Option<GroupQueueId> {
        self.consumer.as_ref().map(|consumer| (consumer.group.clone(), consumer.claim_ms))
    }
}

type WaitQueue = VecDeque<Arc<BlockedClient>>;
/// Identifies a consumer wait queue: the group and `claim_ms`.
type GroupQueueId = (Box<[u8]>, Option<u64>);

#[derive(Default)]
struct WaitQueues {
    /// All waiters except consumers.
    by_key: HashMap<Key, WaitQueue>,
    by_group: HashMap<Key, BTreeMap<GroupQueueId, WaitQueue>>,
    by_client: HashMap<u64, Arc<BlockedClient>>,
}

impl WaitQueues {
    /// The queue in which `waiter` waits for a key.
    fn queue_of(&self, waiter: &BlockedClient, db_key: &Key) -> Option<&WaitQueue> {
        match waiter.group_queue_id() {
            None => self.by_key.get(db_key),
            Some(name) => self.by_group.get(db_key)?.get(&name),
        }
    }

    fn queue_mut(&mut self, waiter: &BlockedClient, db_key: Key) -> &mut WaitQueue {
        match waiter.group_queue_id() {
            None => self.by_key.entry(db_key).or_default(),
            Some(name) => self.by_group.entry(db_key).or_default().entry(name).or_default(),
        }
    }

    fn dequeue(&mut self, waiter: &Arc<BlockedClient>, db_key: &Key) {
        let queue = self.queue_mut(waiter, db_key.clone());
        if let Some(at) = queue.iter().position(|other| Arc::ptr_eq(other, waiter)) {
            queue.remove(at);
        }
        if !queue.is_empty() {
            return;
        }
        let Some(name) = waiter.group_queue_id() else { return drop(self.by_key.remove(db_key)) };
        if let Some(groups) = self.by_group.get_mut(db_key) {
            groups.remove(&name);
            if groups.is_empty() {
                self.by_group.remove(db_key);
            }
        }
    }
}

pub struct BlockedClients {
    queues: Mutex<WaitQueues>,
    /// Total number of entries in all wait queues.
    awaited: AtomicUsize,
    tickets: AtomicU64,
    counts: Box<[AtomicU32]>,
    hasher: DefaultHashBuilder,
}

impl Default for BlockedClients {
    fn default() -> BlockedClients {
        BlockedClients {
            queues: Mutex::default(),
            awaited: AtomicUsize::new(0),
            tickets: AtomicU64::new(0),
            counts: (0..BUCKETS).map(|_| AtomicU32::new(0)).collect(),
            hasher: DefaultHashBuilder::default(),
        }
    }
}

/// The result of trying to serve one waiter.
enum ServeResult {
    Served,
    /// Nothing is available for it.
    Empty,
    /// It was served by another operation, or is leaving.
    Gone,
    /// It will retry in its own operation, and the waiters behind it after that.
    Deferred,
}

impl BlockedClients {
    /// Whether any client is blocked. Inside an operation this is race-free: a client that blocks
    /// later checks its keys after that operation.
    pub fn has_waiters(&self) -> bool {
        self.awaited.load(Ordering::SeqCst) > 0
    }

    /// Whether a client may be blocked on this key.
    pub fn is_awaited(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.has_waiters() && self.bucket_of(keyspace, key).load(Ordering::SeqCst) > 0
    }

    fn bucket_of(&self, keyspace: Keyspace, key: &[u8]) -> &AtomicU32 {
        &self.counts[self.hasher.hash_one((keyspace.0, key)) as usize % BUCKETS]
    }

    /// The further keys that clients blocked on `keys` use. An operation that also holds their
    /// shards can serve all these clients.
    pub fn extra_keys(&self, keyspace: Keyspace, keys: &[&[u8]]) -> Vec<Box<[u8]>> {
        self.extra_keys_across(keys.iter().map(|key| (keyspace, *key)))
    }

    pub fn extra_keys_across<'k>(&self, keys: impl Iterator<Item = (Keyspace, &'k [u8])>) -> Vec<Box<[u8]>> {
        let mut extra_keys = Vec::new();
        let mut next: Vec<Key> = keys
            .filter(|(keyspace, key)| self.is_awaited(*keyspace, key))
            .map(|(keyspace, key)| (keyspace, Box::from(key)))
            .collect();
        // A moved element may unblock a client at its destination, which may move it again.
        while let Some(db_key) = next.pop() {
            let queues = self.queues.lock();
            for other in queues.by_key.get(&db_key).into_iter().flatten().flat_map(|waiter| &waiter.extra_keys) {
                if !extra_keys.contains(other) {
                    extra_keys.push(other.clone());
                    next.push((db_key.0, other.clone()));
                }
            }
        }
        extra_keys
    }

    /// Serves the clients blocked on the keys that `notifications` marks as ready, in that order,
    /// and on the keys written since `seen`. Returns the resulting notifications, including the
    /// replies.
    pub fn serve(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        seen: &mut Vec<usize>,
        notifications: &[Notification],
    ) -> Vec<Notification> {
        if !self.has_waiters() {
            return Vec::new();
        }
        self.serve_all(tx, seen, notifications, None)
    }

    fn serve_all(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        seen: &mut Vec<usize>,
        notifications: &[Notification],
        retrying: Option<&Arc<BlockedClient>>,
    ) -> Vec<Notification> {
        let (mut ready, mut more) = (VecDeque::new(), Vec::new());
        let add = |ready: &mut VecDeque<Key>, keyspace, key: &[u8]| {
            let is_same_key = |existing: &Key| existing.0 == keyspace && *existing.1 == *key;
            if self.is_awaited(keyspace, key) && !ready.iter().any(is_same_key) {
                ready.push_back((keyspace, Box::from(key)));
            }
        };
        notifications
            .iter()
            .filter_map(Notification::as_ready_key)
            .for_each(|(keyspace, key)| add(&mut ready, keyspace, key));
        loop {
            tx.each_written(seen, |keyspace, key| add(&mut ready, keyspace, key));
            let Some((keyspace, key)) = ready.pop_front() else { return more };
            let from = more.len();
            self.serve_key(tx, keyspace, &key, retrying, &mut more);
            more[from..]
                .iter()
                .filter_map(Notification::as_ready_key)
                .for_each(|(keyspace, key)| add(&mut ready, keyspace, key));
        }
    }

    fn serve_key(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        keyspace: Keyspace,
        key: &[u8],
        retrying: Option<&Arc<BlockedClient>>,
        notifications: &mut Vec<Notification>,
    ) {
        let kind = tx.stored(keyspace, key).ok().flatten().map(|value| value.kind);
        if kind.is_some_and(|kind| kind != STREAM.kind) {
            while let Some(waiter) = self.first_waiter(keyspace, key, |waiter| Some(waiter.value_type) == kind) {
                match self.serve_one(tx, &waiter, key, retrying, notifications) {
                    ServeResult::Served | ServeResult::Gone => {}
                    ServeResult::Empty | ServeResult::Deferred => break,
                }
            }
        }
        let db_key = (keyspace, Box::from(key));
        // A stream entry is available to every reader.
        if kind == Some(STREAM.kind) {
            let is_reader =
                |waiter: &&Arc<BlockedClient>| waiter.value_type == STREAM.kind && waiter.consumer.is_none();
            let readers: Vec<Arc<BlockedClient>> = match retrying {
                Some(retrying) => Some(retrying).filter(is_reader).cloned().into_iter().collect(),
                None => {
                    self.queues.lock().by_key.get(&db_key).into_iter().flatten().filter(is_reader).cloned().collect()
                }
            };
            for waiter in readers {
                self.serve_one(tx, &waiter, key, retrying, notifications);
            }
        }
        self.serve_consumers(tx, &db_key, retrying, notifications);
    }

    /// Serves a key's consumers in the order of their arrival. A queue is done once its first
    /// consumer finds nothing.
    fn serve_consumers(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        db_key: &Key,
        retrying: Option<&Arc<BlockedClient>>,
        notifications: &mut Vec<Notification>,
    ) {
        let head = |queue: &WaitQueue| {
            queue.iter().find(|waiter| waiter.is_waiting()).map(|head| (head.ticket, Arc::clone(head)))
        };
        let mut heads: BTreeMap<u64, Arc<BlockedClient>> =
            self.queues.lock().by_group.get(db_key).into_iter().flat_map(BTreeMap::values).filter_map(head).collect();
        while let Some((_, waiter)) = heads.pop_first() {
            match self.serve_one(tx, &waiter, &db_key.1, retrying, notifications) {
                ServeResult::Served | ServeResult::Gone => {
                    heads.extend(self.queues.lock().queue_of(&waiter, db_key).and_then(head))
                }
                ServeResult::Empty => waiter.set_timer(tx, &db_key.1),
                ServeResult::Deferred => {}
            }
        }
    }

    /// The first waiter in the key's queue that matches `predicate`.
    fn first_waiter(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        predicate: impl Fn(&BlockedClient) -> bool,
    ) -> Option<Arc<BlockedClient>> {
        let queues = self.queues.lock();
        let queue = queues.by_key.get(&(keyspace, Box::from(key)))?;
        queue.iter().find(|waiter| predicate(waiter) && waiter.is_waiting()).cloned()
    }

    fn serve_one(
        self: &Arc<Self>,
        tx: &mut Tx<'_>,
        waiter: &Arc<BlockedClient>,
        key: &[u8],
        retrying: Option<&Arc<BlockedClient>>,
        notifications: &mut Vec<Notification>,
    ) -> ServeResult {
        let mut take = waiter.take.lock();
        if !waiter.is_waiting() {
            return ServeResult::Gone;
        }
        // A move writes twice and may fail in between, so save the draft for a rollback.
        let before = (!waiter.extra_keys.is_empty()).then(|| {
            let draft = tx.take_draft();
            tx.resume(draft.clone());
            draft
        });
        let response = match take(tx, key) {
            Ok((None, _)) => return ServeResult::Empty,
            Ok((Some(response), more)) => {
                if !retrying.is_some_and(|retrying| Arc::ptr_eq(retrying, waiter)) {
                    // The commit now has another client's writes, which NOLOOP must not hide.
                    tx.set_writer_tag(0);
                }
                notifications.extend(more);
                response
            }
            Err(error) => {
                if let (Some(_), Some(before)) = (error.cause(), before) {
                    drop(tx.take_draft());
                    tx.resume(before);
                }
                // The writer must not fail for this. The waiter retries in its own operation, which
                // may hold more shards, and gets any error there.
                if error.cause().is_some() && !retrying.is_some_and(|retrying| Arc::ptr_eq(retrying, waiter)) {
                    waiter.wake();
                    return ServeResult::Deferred;
                }
                Response::Failed(error)
            }
        };
        waiter.state.lock().status = WaitStatus::Served(response);
        self.remove(waiter);
        notifications
            .push(Notification::Served(ServedReply { blocked_clients: Arc::clone(self), waiter: Arc::clone(waiter) }));
        ServeResult::Served
    }

    /// Wakes the consumers blocked on a key, after a change by an operation that does not serve
    /// them.
    #[inline]
    pub fn wake_consumers(&self, keyspace: Keyspace, key: &[u8]) {
        if self.is_awaited(keyspace, key) {
            let queues = self.queues.lock();
            let groups = queues.by_group.get(&(keyspace, Box::from(key)));
            groups.into_iter().flat_map(BTreeMap::values).flatten().for_each(|waiter| waiter.wake());
        }
    }

    /// Like [`BlockedClients::wake_consumers`], for all keys.
    pub fn wake_all_consumers(&self) {
        if self.has_waiters() {
            self.queues
                .lock()
                .by_client
                .values()
                .filter(|waiter| waiter.consumer.is_some())
                .for_each(|waiter| waiter.wake());
        }
    }

    /// Ends a client's wait. Returns false if the client is not blocked or was already served.
    pub fn unblock(&self, client: u64, outcome: WaitOutcome) -> bool {
        let Some(waiter) = self.queues.lock().by_client.get(&client).cloned() else { return false };
        let take = waiter.take.lock();
        // This includes a client that accepts no reply any more because its permission was revoked.
        let waits = matches!(waiter.state.lock().status, WaitStatus::Waiting);
        if waits {
            self.remove(&waiter);
            waiter.update_and_wake(|state| state.status = WaitStatus::Finished(outcome));
        }
        drop(take);
        waits
    }

    /// Creates a waiter. It is not in any wait queue yet.
    pub fn new_wait(self: &Arc<Self>, client: Arc<dyn Waiter>, new_wait: BlockRequest) -> WaitGuard {
        let BlockRequest { value_type, keyspace, mut keys, extra_keys, consumer, take } = new_wait;
        keys.sort_unstable();
        keys.dedup();
        let state = WaitState {
            status: WaitStatus::Waiting,
            is_woken: false,
            retry_at_ms: None,
            owns_timer: false,
            wakeup: None,
        };
        let waiter = BlockedClient {
            value_type: value_type.kind,
            keyspace,
            keys,
            extra_keys,
            consumer,
            ticket: self.tickets.fetch_add(1, Ordering::Relaxed),
            client,
            take: Mutex::new(take),
            state: Mutex::new(state),
        };
        WaitGuard { handle: WaiterHandle { blocked_clients: Arc::clone(self), waiter: Arc::new(waiter) } }
    }

    fn add(&self, waiter: &Arc<BlockedClient>, at_front: bool) {
        let mut queues = self.queues.lock();
        if queues.by_client.insert(waiter.client.id(), Arc::clone(waiter)).is_some() {
            return;
        }
        for key in &waiter.keys {
            let queue = queues.queue_mut(waiter, (waiter.keyspace, key.clone()));
            if at_front {
                queue.push_front(Arc::clone(waiter))
            } else {
                queue.push_back(Arc::clone(waiter))
            }
            self.bucket_of(waiter.keyspace, key).fetch_add(1, Ordering::SeqCst);
        }
        self.awaited.fetch_add(waiter.keys.len(), Ordering::SeqCst);
    }

    fn remove(&self, waiter: &Arc<BlockedClient>) {
        let mut queues = self.queues.lock();
        if queues.by_client.remove(&waiter.client.id()).is_none() {
            return;
        }
        let wakes_next = waiter.consumer.is_some() && {
            let state = waiter.state.lock();
            state.owns_timer || state.is_woken
        };
        for key in &waiter.keys {
            let db_key = (waiter.keyspace, key.clone());
            queues.dequeue(waiter, &db_key);
            if wakes_next
                && let Some(next) =
                    queues.queue_of(waiter, &db_key).and_then(|queue| queue.iter().find(|next| next.is_waiting()))
            {
                next.update_and_wake(|state| (state.is_woken, state.owns_timer) = (true, true));
            }
            self.bucket_of(waiter.keyspace, key).fetch_sub(1, Ordering::SeqCst);
        }
        self.awaited.fetch_sub(waiter.keys.len(), Ordering::SeqCst);
    }
}

/// A waiter's reply, held until the operation that produced it is durable. If it is dropped
/// earlier, the waiter is queued again.
pub struct ServedReply {
    blocked_clients: Arc<BlockedClients>,
    waiter: Arc<BlockedClient>,
}

impl ServedReply {
    /// Delivers the reply. The operation must be durable.
    pub fn deliver(&self) {
        self.waiter.update_and_wake(|state| {
            if let WaitStatus::Served(_) = state.status
                && let WaitStatus::Served(response) = std::mem::replace(&mut state.status, WaitStatus::Cancelled)
            {
                state.status = WaitStatus::Finished(WaitOutcome::Response(response));
            }
        });
    }
}

impl Drop for ServedReply {
    fn drop(&mut self) {
        let mut state = self.waiter.state.lock();
        if !matches!(state.status, WaitStatus::Served(_)) {
            return;
        }
        state.status = WaitStatus::Waiting;
        drop(state);
        self.blocked_clients.add(&self.waiter, true);
        self.waiter.wake();
    }
}

impl fmt::Debug for ServedReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServedReply").field("client", &self.waiter.client.id()).finish_non_exhaustive()
    }
}

/// A handle to a waiter, for use inside its operations.
#[derive(Clone)]
pub struct WaiterHandle {
    blocked_clients: Arc<BlockedClients>,
    waiter: Arc<BlockedClient>,
}

impl WaiterHandle {
    /// Enters the wait queues. Call it inside the operation that found nothing.
    pub fn enqueue(&self, tx: &Tx<'_>) {
        self.blocked_clients.add(&self.waiter, false);
        self.waiter.keys.iter().for_each(|key| self.waiter.set_timer(tx, key));
    }

    /// Retries all of the waiter's keys, in an operation that holds their shards. Also serves the
    /// waiters behind it if elements remain.
    pub fn retry(&self, tx: &mut Tx<'_>) -> Vec<Notification> {
        let all: Vec<Notification> =
            self.waiter.keys.iter().map(|key| Notification::key_ready(self.waiter.keyspace, key)).collect();
        self.blocked_clients.serve_all(tx, &mut Vec::new(), &all, Some(&self.waiter))
    }
}

/// Owns a wait. Dropping it cancels the wait.
pub struct WaitGuard {
    pub handle: WaiterHandle,
}

impl WaitGuard {
    /// The outcome of the wait, if it has ended.
    pub fn take_outcome(&self) -> Option<WaitOutcome> {
        let mut state = self.handle.waiter.state.lock();
        match std::mem::replace(&mut state.status, WaitStatus::Cancelled) {
            WaitStatus::Finished(outcome) => Some(outcome),
            status => {
                state.status = status;
                None
            }
        }
    }

    /// Whether the waiter must retry. Clears the condition, so call it before the retry.
    pub fn take_wake(&self, now_ms: u64) -> bool {
        let mut state = self.handle.waiter.state.lock();
        let is_due = state.retry_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if is_due {
            state.retry_at_ms = None;
        }
        std::mem::take(&mut state.is_woken) | is_due
    }

    /// Returns a future that completes at the next state change, and the wall-clock time by which
    /// the waiter must retry.
    pub fn sleep(&self) -> (Pending<()>, Option<u64>) {
        let mut state = self.handle.waiter.state.lock();
        if state.is_woken || matches!(state.status, WaitStatus::Finished(_)) {
            return (Pending::ready(Ok(())), None);
        }
        let (completer, woken) = pending(None);
        state.wakeup = Some(completer);
        (woken, state.retry_at_ms)
    }

    /// Cancels the wait after a timeout. Returns false if an operation has already served it and
    /// will reply soon.
    pub fn cancel(&self) -> bool {
        let waiter = &self.handle.waiter;
        let _take = waiter.take.lock();
        let mut state = waiter.state.lock();
        if !matches!(state.status, WaitStatus::Waiting) {
            return false;
        }
        state.status = WaitStatus::Cancelled;
        let is_woken = state.is_woken;
        drop(state);
        self.handle.blocked_clients.remove(waiter);
        if is_woken {
            self.wake_next();
        }
        true
    }

    /// Passes an unused wake-up on to the next waiter of each key.
    fn wake_next(&self) {
        let waiter = &self.handle.waiter;
        for key in &waiter.keys {
            if let Some(next) = self
                .handle
                .blocked_clients
                .first_waiter(waiter.keyspace, key, |next| next.value_type == waiter.value_type)
            {
                next.wake();
            }
        }
    }
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        if !self.cancel() {
            self.handle.waiter.state.lock().status = WaitStatus::Cancelled;
        }
    }
}
