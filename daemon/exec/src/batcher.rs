//! The batcher: merges the commands of a thread's connections into few engine operations. It
//! batches MSETs, and pipelined single-key commands.
//!
//! Guards: a connection's commands keep their order in the engine, across all shards. No client
//! sees a later one first, and at `sync` no crash keeps it without the earlier ones
//! (docs/internals/commits.md). An unbatched command submits the pending batches first.
//! A batch changes each string at most once, so that a watcher sees every change. For a collection,
//! watchers only learn that it changed. Each command remains atomic.
//!
//! A multi-shard operation holds all its shards, so a few long ones cost less than many short ones:
//! no other thread waits for the shards in between, and their data stays in one CPU's cache.
//! Commands on the same single shard are batched together, and take one log record and one position
//! in the queue for the disk.
//!
//! If replies wait for the disk, a connection's commands on several shards become one operation
//! over all those shards. Otherwise they become a sequence of single-shard batches, each visible
//! before the next starts, which needs no disk write.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::hash::BuildHasher;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{
    Client, Durability, Error, Expiry, KEY_LEN_MAX, Keys, Keyspace, Kind, Pending, Probing, ShardId, Tx, VALUE_LEN_MAX,
    WriteBatch, WriteOptions,
};
use corering_resp::Request;
use hashbrown::{DefaultHashBuilder, HashTable};

use super::batch_ops::{BatchOp, BatchOps};
use super::cell::Response;
use super::operation::Notification;
use super::receipts::{self, ReceiptOrder};
use super::services::KeyspaceServices;
use super::shard_set::ShardSet;
use super::write_budget::WriteBudget;

/// Maximum bytes of keys and values in one batch. It fits into a journal record together with other
/// shards' writes.
pub const BYTES_MAX: usize = 64 << 10;

/// Maximum number of key tables kept for reuse.
const SPARE_MAX: usize = 32;

/// An MSET with more keys than this leaves the detection of duplicate keys to the engine.
const COMPARED_MAX: usize = 16;

/// The keys and values of one MSET.
pub trait Pairs<'a>: Iterator<Item = (&'a [u8], &'a [u8])> + Clone {}

impl<'a, P: Iterator<Item = (&'a [u8], &'a [u8])> + Clone> Pairs<'a> for P {}

/// State shared by the connections of one thread, including their batches that have not been
/// submitted yet.
pub struct Batcher {
    services: Arc<KeyspaceServices>,
    client: Client,
    executor: Rc<dyn Executor>,
    /// Limits the in-flight writes of all connections of this thread.
    pub write_budget: WriteBudget,
    pub probing: Probing,
    /// Number of connections on this thread.
    connections: Cell<usize>,
    /// Pending batches, in submission order.
    batches: RefCell<Vec<PendingBatch>>,
    /// The last submitted batch, if it could be overtaken, for example because a shard had no
    /// capacity for it.
    overtakable: RefCell<Option<Rc<BatchOutcome>>>,
    hasher: DefaultHashBuilder,
    /// Reusable key tables for later batches.
    spare_keys: RefCell<Vec<HashTable<BatchKey>>>,
    /// Reusable buffer for the keys of the next command.
    key_buffer: Cell<Vec<BatchKey>>,
    /// Number of strings and bytes that the last batch set. Used to size the next one.
    last_batch_size: Cell<(usize, usize)>,
}

impl Batcher {
    pub fn new(services: Arc<KeyspaceServices>, client: Client, executor: Rc<dyn Executor>, threads: u16) -> Batcher {
        let write_budget = WriteBudget::new(services.settings().inbox_len, threads);
        Batcher {
            services,
            client,
            executor,
            write_budget,
            probing: Probing::default(),
            connections: Cell::new(0),
            batches: RefCell::default(),
            overtakable: RefCell::default(),
            hasher: DefaultHashBuilder::default(),
            spare_keys: RefCell::default(),
            key_buffer: Cell::default(),
            last_batch_size: Cell::default(),
        }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn set_connections(&self, count: usize) {
        self.connections.set(count);
    }

    /// Whether this thread has more than one connection.
    pub fn has_several_connections(&self) -> bool {
        self.connections.get() > 1
    }
}

/// A key in a batch.
#[derive(Clone, Copy)]
struct BatchKey {
    hash: u64,
    /// Other commands with this flag may use the same key in the same batch.
    shares_key: bool,
}

struct PendingBatch {
    placement: Placement,
    /// For a multi-shard batch: its own shards and those that it must be ordered behind.
    shards: ShardSet,
    /// Unconditional string writes.
    puts: WriteBatch,
    /// One of the MSETs may name a key twice.
    has_duplicates: bool,
    /// All other operations. Their keys are not in `puts`.
    ops: BatchOps,
    /// The key of one of the operations.
    key: Option<Box<[u8]>>,
    bytes: usize,
    /// The batch's key hashes. Two keys with the same hash are treated as equal.
    keys: HashTable<BatchKey>,
    options: WriteOptions,
    notifications: Vec<Notification>,
    /// The commands that need receipts, with their indexes in `ops`.
    orders: Vec<(ReceiptOrder, Option<usize>)>,
    outcome: Rc<BatchOutcome>,
}

impl PendingBatch {
    /// Submits the batch. If keyspace notifications are on, its events get a position in the
    /// notification order.
    fn run(self, client: &Client, services: Arc<KeyspaceServices>, notifies: bool) -> Pending<Vec<Response>> {
        let PendingBatch {
            placement,
            shards,
            mut puts,
            has_duplicates,
            mut ops,
            key,
            options,
            notifications,
            orders,
            ..
        } = self;
        let is_single_shard = placement != Placement::Several;
        if !notifies && is_single_shard && key.is_none() && orders.is_empty() && !services.blocked_clients.has_waiters()
        {
            if !has_duplicates {
                puts.promise_distinct_keys();
            }
            let blocked_clients = Arc::clone(&services.blocked_clients);
            return client.write_batch(puts, options).then(move |_| {
                // A client may have blocked since the check.
                blocked_clients.wake_all_consumers();
                Ok(Vec::new())
            });
        }
        let run = move |tx: &mut Tx<'_>| {
            tx.write_all(&puts, None)?;
            let mut seen = Vec::new();
            let mut outbox = services.serve(tx, &mut seen, Vec::new(), notifies);
            let mut responses = Vec::with_capacity(ops.len());
            ops.run(tx, &services.blocked_clients, |tx, (response, notifications)| {
                responses.push(response);
                // Blocked clients are served from this operation's result before the next operation
                // sees it.
                services.serve_next(tx, &mut seen, notifications, &mut outbox);
            });
            receipts::store_batch(tx, &orders, &responses);
            Ok((responses, outbox))
        };
        let done = match (placement, key) {
            (Placement::One(_), Some(key)) if !notifies => client.run(&key, options, run),
            (Placement::One(shard), _) => client.run_over(Keys::On(&[shard]), Vec::new(), options, run),
            (Placement::Several, _) => client.run_over(Keys::On(&shards.to_vec()), Vec::new(), options, run),
        };
        done.then(|(responses, mut outbox)| {
            let mut notifications = notifications;
            outbox.prepend(&mut notifications);
            outbox.publish();
            Ok(responses)
        })
    }

    /// Whether the batch can take one more command.
    #[inline(always)]
    fn accepts(&self, entry: &BatchEntry<'_>, options: WriteOptions) -> bool {
        let conflicts = |key: &BatchKey| {
            self.keys
                .find(key.hash, |existing| existing.hash == key.hash && !(existing.shares_key && key.shares_key))
                .is_some()
        };
        self.bytes + entry.bytes <= BYTES_MAX && self.options == options && !entry.keys.iter().any(conflicts)
    }

    /// Makes this a multi-shard batch that also spans `placement` and `shards`.
    fn widen(&mut self, placement: Placement, shards: &ShardSet) {
        self.placement.add_to(&mut self.shards);
        placement.add_to(&mut self.shards);
        self.shards.union_with(shards);
        self.placement = Placement::Several;
    }
}

/// A command that is being added to a batch.
struct BatchEntry<'k> {
    placement: Placement,
    /// The shards of its keys, if there are several.
    shards: ShardSet,
    keys: &'k [BatchKey],
    bytes: usize,
}

/// Whether a write with these options is visible and acknowledged only once it is on disk.
fn waits_for_disk(options: WriteOptions) -> bool {
    matches!(options.durability, None | Some(Durability::Sync))
}

/// A connection's earlier commands that are still unacknowledged.
#[derive(Clone, Copy)]
pub struct Predecessors<'a> {
    /// The shards on which they may not be visible yet.
    pub shards: Option<&'a ShardSet>,
    /// The last of them, if it was batched.
    pub ticket: Option<&'a BatchTicket>,
}

/// The shards that the keys of a batch may be on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    One(ShardId),
    Several,
}

impl Placement {
    fn add_to(self, shards: &mut ShardSet) {
        if let Placement::One(shard) = self {
            shards.insert(shard);
        }
    }

    /// Whether a command that is queued only at this placement could become visible before the
    /// in-flight writes on `shards`.
    fn could_overtake(self, shards: &ShardSet) -> bool {
        match self {
            Placement::One(shard) => shards.has_others(shard),
            Placement::Several => true,
        }
    }

    /// The shard of `key`, which must belong to this placement.
    #[inline]
    pub fn shard_of(self, key: &[u8], client: &Client) -> ShardId {
        match self {
            Placement::One(shard) => shard,
            Placement::Several => client.shard_of(key),
        }
    }
}

/// The outcome of a batch, shared by its commands.
#[derive(Default)]
pub struct BatchOutcome {
    /// The responses of the batch's operations, once it has finished.
    result: RefCell<Option<Result<Vec<Response>, Error>>>,
    /// A delayed batch that waits for the disk has got its place in the logs.
    has_place: Cell<bool>,
    waiting: RefCell<Vec<Waker>>,
}

/// A command's claim on the outcome of its batch. `op_index` is `None` for a command that only sets
/// strings.
pub struct BatchTicket {
    outcome: Rc<BatchOutcome>,
    op_index: Option<usize>,
    /// The placement of the command's own keys.
    pub placement: Placement,
    /// The command did not fit into a pending batch, which must run before it.
    pub splits_batch: bool,
}

impl BatchTicket {
    /// Whether the command only sets strings and has succeeded.
    #[inline]
    pub fn is_stored(&self) -> bool {
        self.op_index.is_none() && matches!(*self.outcome.result.borrow(), Some(Ok(_)))
    }

    /// The operation's response, if it has finished without an error.
    #[inline(always)]
    pub fn try_take_response(&self) -> Option<Response> {
        let mut result = self.outcome.result.borrow_mut();
        let response = result.as_mut()?.as_mut().ok()?.get_mut(self.op_index?)?;
        (!matches!(response, Response::Failed(_))).then(|| take_response(response))
    }

    pub async fn response(self) -> Result<Response, Error> {
        self.outcome.wait().await?;
        let mut result = self.outcome.result.borrow_mut();
        let response = match (&mut *result, self.op_index) {
            (Some(Ok(responses)), Some(op_index)) => responses.get_mut(op_index),
            _ => None,
        };
        Ok(response.map_or(Response::Ok, take_response))
    }
}

/// Each response is taken only once.
fn take_response(response: &mut Response) -> Response {
    std::mem::replace(response, Response::Null)
}

impl BatchOutcome {
    #[inline]
    fn is_overtakable(&self) -> bool {
        !self.has_place.get() && self.result.borrow().is_none()
    }

    /// Waits until a batch that is submitted next is ordered after this one.
    async fn wait_for_place(&self) {
        poll_fn(|context| {
            if !self.is_overtakable() {
                return Poll::Ready(());
            }
            self.waiting.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    async fn wait(&self) -> Result<(), Error> {
        poll_fn(|context| match &*self.result.borrow() {
            Some(result) => Poll::Ready(result.as_ref().map(drop).map_err(Error::clone)),
            None => {
                self.waiting.borrow_mut().push(context.waker().clone());
                Poll::Pending
            }
        })
        .await
    }

    fn finish(&self, result: Result<Vec<Response>, Error>) {
        *self.result.borrow_mut() = Some(result);
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

/// Decides whether batching pays off for a connection.
#[derive(Default)]
pub struct BatchingPolicy {
    /// Number of commands batched since the last batch boundary.
    run_length: u32,
    /// Number of further commands to run unbatched.
    unbatched_left: Cell<u32>,
}

impl BatchingPolicy {
    /// Fewer commands than this are cheaper to run one by one.
    const RUN_LENGTH_MIN: u32 = 4;
    /// Number of unbatched commands before batching is tried again.
    const BACKOFF_COMMANDS: u32 = 256;

    /// Whether to batch a command. Call it once for each eligible command.
    pub fn should_batch(&self) -> bool {
        let unbatched_left = self.unbatched_left.get();
        self.unbatched_left.set(unbatched_left.saturating_sub(1));
        unbatched_left == 0
    }

    pub fn record_batched(&mut self, splits_batch: bool) {
        if splits_batch {
            self.record_boundary();
        }
        self.run_length += 1;
    }

    /// Records a batch boundary: the batched commands must run now.
    pub fn record_boundary(&mut self) {
        if (1..BatchingPolicy::RUN_LENGTH_MIN).contains(&std::mem::take(&mut self.run_length)) {
            self.unbatched_left.set(BatchingPolicy::BACKOFF_COMMANDS);
        }
    }
}

/// The size in bytes of an MSET, if it can be batched: it is small, and no key or value is too
/// large.
pub fn batchable_bytes<'a>(pairs: impl Pairs<'a>) -> Option<usize> {
    let mut bytes = 0;
    for (key, value) in pairs {
        bytes += key.len() + value.len();
        if bytes > BYTES_MAX || key.len() > KEY_LEN_MAX || value.len() > VALUE_LEN_MAX {
            return None;
        }
    }
    Some(bytes)
}

impl Batcher {
    /// Adds string writes to a pending batch. Also returns the bytes of their keys and values.
    pub fn add_puts<'a>(
        self: &Rc<Self>,
        keyspace: Keyspace,
        pairs: impl Pairs<'a>,
        predecessors: Predecessors<'_>,
        expiry: Expiry,
        options: WriteOptions,
        notifications: impl Iterator<Item = Notification>,
    ) -> (BatchTicket, usize) {
        let (mut keys, mut bytes, mut placement, mut shards) = (self.key_buffer.take(), 0, None, ShardSet::default());
        keys.clear();
        for (key, value) in pairs.clone() {
            keys.push(BatchKey { hash: self.hasher.hash_one((keyspace.0, key)), shares_key: false });
            bytes += key.len() + value.len();
            let shard = self.client.shard_of(key);
            placement = Some(match placement {
                None => Placement::One(shard),
                Some(Placement::One(first)) if first == shard => Placement::One(shard),
                Some(before) => {
                    before.add_to(&mut shards);
                    shards.insert(shard);
                    Placement::Several
                }
            });
        }
        let is_duplicate = |at: usize| keys[..at].iter().any(|before| before.hash == keys[at].hash);
        let has_duplicates = keys.len() > COMPARED_MAX || (1..keys.len()).any(is_duplicate);
        let entry = BatchEntry {
            placement: placement.unwrap_or(Placement::One(ShardId::default())),
            shards,
            keys: &keys,
            bytes,
        };
        let ticket = self.add_entry(entry, predecessors, options, |batch| {
            for (key, value) in pairs {
                batch.puts.put_full(keyspace, key, value, Kind::BYTES, expiry);
            }
            batch.has_duplicates |= has_duplicates;
            batch.notifications.extend(notifications);
            None
        });
        self.key_buffer.set(keys);
        (ticket, bytes)
    }

    /// Adds a single-key operation that writes at most `bytes` to a pending batch. With
    /// `shares_key`, the batch may hold other such operations on the same key.
    #[inline(always)]
    pub fn add_op(
        self: &Rc<Self>,
        (keyspace, key): (Keyspace, &[u8]),
        bytes: usize,
        shares_key: bool,
        predecessors: Predecessors<'_>,
        options: WriteOptions,
        op: BatchOp<Request<'_>>,
    ) -> BatchTicket {
        let hash = self.hasher.hash_one((keyspace.0, key));
        let placement = Placement::One(self.client.shard_of(key));
        let keys = &[BatchKey { hash, shares_key }];
        let entry = BatchEntry { placement, shards: ShardSet::default(), keys, bytes: key.len() + bytes };
        self.add_entry(entry, predecessors, options, |batch| {
            batch.key.get_or_insert_with(|| key.into());
            batch.ops.push(op);
            Some(batch.ops.len() - 1)
        })
    }

    /// Makes the batch store the reply of the command that was just added.
    pub fn order_receipt(&self, ticket: &BatchTicket, order: ReceiptOrder) {
        let mut batches = self.batches.borrow_mut();
        let batch = batches.iter_mut().rfind(|batch| Rc::ptr_eq(&batch.outcome, &ticket.outcome));
        batch.expect("the batch has not been submitted").orders.push((order, ticket.op_index));
    }

    fn add_entry(
        self: &Rc<Self>,
        entry: BatchEntry<'_>,
        predecessors: Predecessors<'_>,
        options: WriteOptions,
        add: impl FnOnce(&mut PendingBatch) -> Option<usize>,
    ) -> BatchTicket {
        let (found, splits_batch) = if waits_for_disk(options) {
            self.find_synced_batch(&entry, predecessors, options)
        } else {
            self.find_sequenced_batch(&entry, predecessors, options)
        };
        let mut batches = self.batches.borrow_mut();
        let at = found.unwrap_or_else(|| {
            let (writes, bytes) = self.last_batch_size.get();
            batches.push(PendingBatch {
                placement: entry.placement,
                shards: ShardSet::default(),
                puts: WriteBatch::with_capacity(writes, bytes),
                has_duplicates: false,
                ops: BatchOps::default(),
                key: None,
                bytes: 0,
                keys: self.spare_keys.borrow_mut().pop().unwrap_or_default(),
                options,
                notifications: Vec::new(),
                orders: Vec::new(),
                outcome: Rc::default(),
            });
            batches.len() - 1
        });
        let batch = &mut batches[at];
        if batch.placement != entry.placement || entry.placement == Placement::Several {
            batch.widen(entry.placement, &entry.shards);
        }
        if let Some(shards) = predecessors.shards
            && waits_for_disk(options)
            && entry.placement.could_overtake(shards)
        {
            batch.widen(entry.placement, shards);
        }
        for &key in entry.keys {
            // A shared key is inserted only once.
            if !key.shares_key || batch.keys.find(key.hash, |existing| existing.hash == key.hash).is_none() {
                batch.keys.insert_unique(key.hash, key, |existing| existing.hash);
            }
        }
        batch.bytes += entry.bytes;
        BatchTicket {
            op_index: add(batch),
            outcome: Rc::clone(&batch.outcome),
            placement: entry.placement,
            splits_batch,
        }
    }

    /// Finds a batch when replies wait for the disk. Returns the pending batch that can take the
    /// command without overtaking its connection's in-flight writes, and whether all pending
    /// batches had to be submitted first. The pending batches are either all single-shard, or one
    /// multi-shard batch.
    fn find_synced_batch(
        self: &Rc<Self>,
        entry: &BatchEntry<'_>,
        predecessors: Predecessors<'_>,
        options: WriteOptions,
    ) -> (Option<usize>, bool) {
        let batches = self.batches.borrow();
        let widens = predecessors.shards.is_some_and(|shards| entry.placement.could_overtake(shards));
        let is_multi_shard = widens || batches.iter().any(|batch| batch.placement == Placement::Several);
        let placement = if is_multi_shard { Placement::Several } else { entry.placement };
        let found = match placement {
            Placement::One(_) => batches.iter().position(|batch| batch.placement == placement),
            // The only pending batch becomes a multi-shard batch.
            Placement::Several => (batches.len() == 1).then_some(0),
        };
        let fits = found.is_some_and(|at| batches[at].accepts(entry, options));
        let splits_batch = match placement {
            Placement::One(_) => found.is_some() && !fits,
            Placement::Several => !batches.is_empty() && !fits,
        };
        drop(batches);
        if splits_batch {
            self.submit_all();
        }
        (found.filter(|_| fits), splits_batch)
    }

    /// Finds a batch when replies do not wait for the disk: the first in the sequence that accepts
    /// the command, starting at the batch with its connection's last command. Also returns whether
    /// a batch with the right placement existed but could not accept it.
    #[inline(always)]
    fn find_sequenced_batch(
        &self,
        entry: &BatchEntry<'_>,
        predecessors: Predecessors<'_>,
        options: WriteOptions,
    ) -> (Option<usize>, bool) {
        let batches = self.batches.borrow();
        let has_last =
            |batch: &PendingBatch| predecessors.ticket.is_some_and(|last| Rc::ptr_eq(&last.outcome, &batch.outcome));
        let from = batches.iter().rposition(has_last).unwrap_or(0);
        let mut has_same_placement = false;
        for (at, batch) in batches.iter().enumerate().skip(from).filter(|(_, batch)| batch.placement == entry.placement)
        {
            if batch.accepts(entry, options) {
                return (Some(at), false);
            }
            has_same_placement = true;
        }
        (None, has_same_placement)
    }

    /// Whether any batch has not been submitted yet.
    pub fn has_pending(&self) -> bool {
        !self.batches.borrow().is_empty()
    }

    /// Whether a command submitted now could overtake a submitted batch.
    #[inline]
    pub fn could_be_overtaken(&self) -> bool {
        self.overtakable.borrow().as_ref().is_some_and(|last| last.is_overtakable())
    }

    /// Submits all pending batches.
    pub fn submit_all(self: &Rc<Self>) {
        self.batches.take().into_iter().for_each(|batch| self.submit_batch(batch));
    }

    /// Submits all pending batches, and waits until no later command can overtake them.
    pub async fn order_all(self: &Rc<Self>) {
        self.submit_all();
        let last = self.overtakable.borrow().clone();
        if let Some(last) = last {
            last.wait_for_place().await;
        }
    }

    fn submit_batch(self: &Rc<Self>, mut batch: PendingBatch) {
        let (outcome, mut keys) = (Rc::clone(&batch.outcome), std::mem::take(&mut batch.keys));
        keys.clear();
        let mut spare = self.spare_keys.borrow_mut();
        if spare.len() < SPARE_MAX {
            spare.push(keys);
        }
        drop(spare);
        let writes = batch.puts.len();
        self.last_batch_size.set((writes, if writes == 0 { 0 } else { batch.bytes }));
        let before = self.overtakable.borrow().clone().filter(|before| before.is_overtakable());
        let notifies = self.services.settings().notify_keyspace_events.notifies();
        let services = Arc::clone(&self.services);
        let (waits, placement) = (waits_for_disk(batch.options), batch.placement);
        let submit = move |client: &Client| {
            let response = batch.run(client, services, notifies);
            if let Placement::One(shard) = placement
                && !waits
                && !response.is_ready()
            {
                // Another thread held the shard. Run its inbox here, or the later batches would
                // wait for a wake-up.
                client.run_waiting(shard);
            }
            response
        };
        let submitted = match before {
            None => match submit(&self.client).now() {
                Ok(done) => return outcome.finish(done),
                Err(response) => Ok(response),
            },
            Some(before) => Err((before, submit)),
        };
        // In a sequence, each batch is visible before the next starts.
        if !waits || !submitted.as_ref().is_ok_and(Pending::has_place) {
            self.overtakable.replace(Some(Rc::clone(&outcome)));
        }
        let batcher = Rc::clone(self);
        let end = async move {
            let response = match submitted {
                Ok(response) => response,
                Err((before, submit)) => {
                    before.wait_for_place().await;
                    let response = submit(&batcher.client);
                    // If the next batch waited for this one's sync, each would take a sync of its
                    // own, and under load the queue of delayed batches would never drain.
                    if waits && response.has_place() {
                        outcome.has_place.set(true);
                        outcome.waiting.take().into_iter().for_each(Waker::wake);
                    }
                    response
                }
            };
            outcome.finish(response.await);
        };
        self.executor.spawn(TaskClass::Foreground, Box::pin(end));
    }
}
