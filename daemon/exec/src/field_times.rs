//! Active expiry of hash fields: each hash is visited when its earliest field expires.
//!
//! Guards: a hash has at most one entry, and the table has a bounded size. Hashes that do not fit
//! are found by a scan when they are due. Fields are removed in bounded operations, between which
//! the shard serves other requests.
//! Does not: hide expired fields (`fields.rs` does). This module frees their space and publishes
//! the events.
//!
//! The table is lost with the process. A marker key in the database records that such hashes exist,
//! and the next start scans for them.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_engine::runtime::{Executor, TaskClass};
use corering_engine::{Client, Error, Keyspace, Pending, Tx, WriteOptions};
use parking_lot::Mutex;

use super::all_keys::look_at_all;
use super::cell::Cell;
use super::deadlines::{Deadlines, Key};
use super::found::{Found, HASH};
use super::hub::Hub;
use super::steps::{News, Told};

/// The keyspace of the server's own metadata. Clients cannot access it.
const NOTES: Keyspace = Keyspace(0xfe00);
const ARE_THERE: &[u8] = b"fields expire";
/// Number of operations that wait for the disk concurrently.
const STEPS_IN_FLIGHT: usize = 64;
/// A smaller table is not worth pruning.
const PRUNED_BYTES_MIN: usize = 256 << 10;
const PRUNED_PER_TURN: usize = 128;
/// An entry is added before its write commits, which in a script can be seconds later. Pruning
/// waits for that.
const PRUNING_DELAY: Duration = Duration::from_secs(5);

struct Table {
    deadlines: Deadlines,
    /// Deleting a hash leaves its entry, so the table is pruned each time it has doubled. This is
    /// the next threshold.
    prune_at_bytes: usize,
}

pub struct FieldTimes {
    table: Mutex<Table>,
    /// The marker key has been written: some hashes have expiring fields.
    is_noted: AtomicBool,
    is_searched: AtomicBool,
    search: Task,
    expiry: Task,
    pruning: Task,
}

/// A background task of which at most one instance runs.
#[derive(Default)]
struct Task(Arc<()>);

impl Task {
    fn is_running(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    fn spawn(&self, executor: &dyn Executor, task: impl Future<Output = ()> + 'static) {
        let running = Arc::clone(&self.0);
        let task = async move {
            task.await;
            drop(running);
        };
        executor.spawn(TaskClass::Background, Box::pin(task));
    }
}

impl FieldTimes {
    pub fn new(bytes_max: usize) -> FieldTimes {
        let table = Table { deadlines: Deadlines::new(usize::MAX, bytes_max), prune_at_bytes: PRUNED_BYTES_MIN };
        let (is_noted, is_searched, search, expiry, pruning) = Default::default();
        FieldTimes { table: Mutex::new(table), is_noted, is_searched, search, expiry, pruning }
    }

    /// Records that some fields of this hash expire at `at_ms`.
    pub fn note(&self, (keyspace, key): (Keyspace, &[u8]), at_ms: u64) {
        self.table.lock().deadlines.set_at_most((keyspace, key.into()), at_ms);
    }

    /// Requests a new scan of all keys, because keys have moved to other databases.
    pub fn search_again(&self) {
        self.is_searched.store(false, Ordering::Relaxed);
    }

    /// Requests pruning, because many hashes may have been deleted.
    pub fn request_pruning(&self) {
        self.table.lock().prune_at_bytes = 1;
    }

    fn take_due(&self, now_ms: u64) -> Option<Key> {
        self.table.lock().deadlines.take_due(now_ms)
    }
}

impl Hub {
    /// Schedules the field expiry of hashes that were copied, moved or restored.
    pub fn see_field_times(&self, tx: &Tx<'_>, told: &[Told]) {
        for (keyspace, key) in told.iter().filter_map(Told::as_grown) {
            if let Some(at_ms) = Found::of(tx, keyspace, key).and_then(|found| found.first_field_time()).ok().flatten()
            {
                self.field_times.note((keyspace, key), at_ms);
            }
        }
    }

    /// Starts the background work that is due. Called periodically by one thread.
    pub fn remove_expired_fields(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        let (times, now_ms) = (&self.field_times, client.clock().wall_ms());
        let worker = || Worker { hub: Arc::clone(self), client: client.clone(), executor: Rc::clone(executor) };
        let mut table = times.table.lock();
        let (is_empty, is_due) = (table.deadlines.is_empty(), table.deadlines.is_due(now_ms));
        let misses_some = !is_due && table.deadlines.dropped_from_ms.is_some_and(|from_ms| from_ms <= now_ms);
        let searches = !times.search.is_running() && (!times.is_searched.swap(true, Ordering::Relaxed) || misses_some);
        if searches {
            table.deadlines.dropped_from_ms = None;
        }
        let prunes = !times.pruning.is_running() && table.deadlines.bytes() >= table.prune_at_bytes;
        if prunes {
            table.prune_at_bytes = usize::MAX;
        }
        drop(table);
        if !is_empty && !times.is_noted.swap(true, Ordering::Relaxed) {
            executor.spawn(TaskClass::Background, Box::pin(worker().write_note()));
        }
        if searches {
            times.search.spawn(&**executor, worker().search());
        }
        if prunes {
            times.pruning.spawn(&**executor, worker().prune());
        }
        if is_due && !times.expiry.is_running() {
            times.expiry.spawn(&**executor, worker().expire());
        }
    }
}

/// The handles that a background task needs.
struct Worker {
    hub: Arc<Hub>,
    client: Client,
    executor: Rc<dyn Executor>,
}

impl Worker {
    async fn write_note(self) {
        if let Err(error) = self.client.put(NOTES, ARE_THERE, b"", WriteOptions::default()).await {
            self.hub.field_times.is_noted.store(false, Ordering::Relaxed);
            self.hub.note(&error);
        }
    }

    /// Removes expired fields until none is left or an operation fails.
    async fn expire(self) {
        let (times, mut has_failed) = (&self.hub.field_times, false);
        while !has_failed && !self.hub.is_stopping() {
            let mut steps = Vec::new();
            while steps.len() < STEPS_IN_FLIGHT
                && let Some(key) = times.take_due(self.client.clock().wall_ms())
            {
                steps.push((self.expire_some(key.clone()), key));
                self.executor.yield_now().await;
            }
            if steps.is_empty() {
                return;
            }
            for (step, (keyspace, key)) in steps {
                match step.await {
                    Ok(news) => news.into_iter().for_each(News::tell),
                    Err(error) => {
                        if error.is_retryable() {
                            times.note((keyspace, &key), self.client.clock().wall_ms());
                        }
                        self.hub.note(&error);
                        has_failed = true;
                    }
                }
            }
        }
    }

    /// Runs one bounded operation on one hash. It reschedules the hash if more fields expire, or
    /// have expired.
    fn expire_some(&self, (keyspace, key): Key) -> Pending<Option<News>> {
        let (hub, tells, own) = (Arc::clone(&self.hub), self.hub.tells(), Arc::clone(&key));
        self.client.run(&key, WriteOptions::default(), move |tx| {
            if Found::of(tx, keyspace, &own)?.collection_type() != Some(HASH) {
                return Ok(None);
            }
            let mut cell = Cell::new(tx, keyspace, &own, tells);
            if let Err(error) = cell.remove_expired_fields()
                && let Some(cause) = error.cause()
            {
                return Err(cause.clone());
            }
            let told = cell.into_told().into_iter().collect();
            if let Some(next_ms) = Found::of(tx, keyspace, &own)?.first_field_time()? {
                hub.field_times.note((keyspace, &own), next_ms);
            }
            Ok(Some(hub.serve(tx, &mut Vec::new(), told, tells)))
        })
    }

    /// Removes the entries of hashes that are gone or have no expiring field any more.
    async fn prune(self) {
        let table = &self.hub.field_times.table;
        let updates = table.lock().deadlines.updates();
        self.executor.sleep(PRUNING_DELAY).await;
        let (mut last, mut live_bytes) = (None, 0);
        while !self.hub.is_stopping() {
            let mut page = table.lock().deadlines.page(last.as_ref(), PRUNED_PER_TURN);
            for (_, key) in &page {
                match self.first_field_time(key.0, &key.1) {
                    Ok(None) => table.lock().deadlines.remove_unless_updated(key, updates),
                    _ => live_bytes += Deadlines::bytes_of(key),
                }
            }
            last = page.pop();
            if last.is_none() {
                break;
            }
            self.executor.yield_now().await;
        }
        let prune_at_bytes = &mut table.lock().prune_at_bytes;
        *prune_at_bytes = (*prune_at_bytes).min(PRUNED_BYTES_MIN.max(2 * live_bytes));
    }

    /// Finds the hashes of an earlier run, and those that did not fit into the table.
    async fn search(self) {
        let began_ms = self.hub.monotonic_ms();
        if let Err(error) = self.scan().await {
            self.hub.note(&error);
        }
        // Scans take at most half of the time, however many hashes do not fit.
        self.executor.sleep(Duration::from_millis(self.hub.monotonic_ms() - began_ms)).await;
    }

    async fn scan(&self) -> Result<(), Error> {
        let times = &self.hub.field_times;
        if !times.is_noted.load(Ordering::Relaxed) {
            if self.client.get_with(NOTES, ARE_THERE, |found| found.is_none())? {
                return Ok(());
            }
            times.is_noted.store(true, Ordering::Relaxed);
        }
        look_at_all(&self.hub, &self.client, &self.executor, |keyspace, key, value| {
            // One damaged hash must not stop the others from expiring.
            if value.kind == HASH.kind
                && let Ok(Some(next_ms)) = self.first_field_time(keyspace, key)
            {
                times.note((keyspace, key), next_ms);
            }
            Ok(())
        })
        .await
    }

    fn first_field_time(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<u64>, Error> {
        self.client.look(key, |look| Found::of(look, keyspace, key)?.first_field_time())?
    }
}
