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

use super::METADATA;
use super::all_keys::scan_all_keys;
use super::cell::KeyCell;
use super::deadlines::{Deadlines, Key};
use super::key_view::{HASH, KeyView};
use super::operation::{Notification, Outbox};
use super::services::KeyspaceServices;

const MARKER_KEY: &[u8] = b"fields expire";
/// Number of operations that wait for the disk concurrently.
const OPS_IN_FLIGHT: usize = 64;
/// A smaller table is not worth pruning.
const PRUNED_BYTES_MIN: usize = 256 << 10;
const PRUNED_PER_YIELD: usize = 128;
/// An entry is added before its write commits, which in a script can be seconds later. Pruning
/// waits for that.
const PRUNING_DELAY: Duration = Duration::from_secs(5);

struct DeadlineTable {
    deadlines: Deadlines,
    /// Deleting a hash leaves its entry, so the table is pruned each time it has doubled. This is
    /// the next threshold.
    prune_at_bytes: usize,
}

pub struct FieldExpiry {
    table: Mutex<DeadlineTable>,
    /// The marker key has been written: some hashes have expiring fields.
    has_marker: AtomicBool,
    is_searched: AtomicBool,
    search: SingletonTask,
    expiry: SingletonTask,
    pruning: SingletonTask,
}

/// A background task of which at most one instance runs.
#[derive(Default)]
struct SingletonTask(Arc<()>);

impl SingletonTask {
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

impl FieldExpiry {
    pub fn new(bytes_max: usize) -> FieldExpiry {
        let table =
            DeadlineTable { deadlines: Deadlines::new(usize::MAX, bytes_max), prune_at_bytes: PRUNED_BYTES_MIN };
        let (has_marker, is_searched, search, expiry, pruning) = Default::default();
        FieldExpiry { table: Mutex::new(table), has_marker, is_searched, search, expiry, pruning }
    }

    /// Records that some fields of this hash expire at `at_ms`.
    pub fn schedule(&self, (keyspace, key): (Keyspace, &[u8]), at_ms: u64) {
        self.table.lock().deadlines.set_at_most((keyspace, key.into()), at_ms);
    }

    /// Requests a new scan of all keys, because keys have moved to other databases.
    pub fn request_rescan(&self) {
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

impl KeyspaceServices {
    /// Schedules the field expiry of hashes that were copied, moved or restored.
    pub fn track_field_expiry(&self, tx: &Tx<'_>, notifications: &[Notification]) {
        for (keyspace, key) in notifications.iter().filter_map(Notification::as_ready_key) {
            if let Some(at_ms) =
                KeyView::new(tx, keyspace, key).and_then(|found| found.first_field_expiry()).ok().flatten()
            {
                self.field_expiry.schedule((keyspace, key), at_ms);
            }
        }
    }

    /// Starts the background work that is due. Called periodically by one thread.
    pub fn remove_expired_fields(self: &Arc<Self>, client: &Client, executor: &Rc<dyn Executor>) {
        let (field_expiry, now_ms) = (&self.field_expiry, client.clock().wall_ms());
        let worker =
            || ExpiryWorker { services: Arc::clone(self), client: client.clone(), executor: Rc::clone(executor) };
        let mut table = field_expiry.table.lock();
        let (is_empty, is_due) = (table.deadlines.is_empty(), table.deadlines.is_due(now_ms));
        let dropped_are_due = !is_due && table.deadlines.dropped_from_ms.is_some_and(|from_ms| from_ms <= now_ms);
        let searches = !field_expiry.search.is_running()
            && (!field_expiry.is_searched.swap(true, Ordering::Relaxed) || dropped_are_due);
        if searches {
            table.deadlines.dropped_from_ms = None;
        }
        let prunes = !field_expiry.pruning.is_running() && table.deadlines.bytes() >= table.prune_at_bytes;
        if prunes {
            table.prune_at_bytes = usize::MAX;
        }
        drop(table);
        // A cluster's restore takes the marker from the root group, for the hashes of all groups.
        let is_root = client.slots().is_some_and(|slots| slots.is_empty());
        if (is_root || !is_empty) && !field_expiry.has_marker.swap(true, Ordering::Relaxed) {
            executor.spawn(TaskClass::Background, Box::pin(worker().write_marker()));
        }
        if searches {
            field_expiry.search.spawn(&**executor, worker().search());
        }
        if prunes {
            field_expiry.pruning.spawn(&**executor, worker().prune());
        }
        if is_due && !field_expiry.expiry.is_running() {
            field_expiry.expiry.spawn(&**executor, worker().expire());
        }
    }
}

/// Records that hashes with expiring fields were written without a command, so that scans look for them.
pub fn mark_in_use(client: &Client) -> Result<(), Error> {
    client.put(METADATA, MARKER_KEY, b"", WriteOptions::default()).wait().map(drop)
}

/// The handles that a background task needs.
struct ExpiryWorker {
    services: Arc<KeyspaceServices>,
    client: Client,
    executor: Rc<dyn Executor>,
}

impl ExpiryWorker {
    async fn write_marker(self) {
        if let Err(error) = self.client.put(METADATA, MARKER_KEY, b"", WriteOptions::default()).await {
            self.services.field_expiry.has_marker.store(false, Ordering::Relaxed);
            self.services.report_error(&error);
        }
    }

    /// Removes expired fields until none is left or an operation fails.
    async fn expire(self) {
        let (field_expiry, mut has_failed) = (&self.services.field_expiry, false);
        while !has_failed && !self.services.is_stopping() {
            let mut ops = Vec::new();
            while ops.len() < OPS_IN_FLIGHT
                && let Some(key) = field_expiry.take_due(self.client.clock().wall_ms())
            {
                ops.push((self.expire_some(key.clone()), key));
                self.executor.yield_now().await;
            }
            if ops.is_empty() {
                return;
            }
            for (op, (keyspace, key)) in ops {
                match op.await {
                    Ok(outbox) => outbox.into_iter().for_each(Outbox::publish),
                    Err(error) => {
                        if error.is_retryable() {
                            field_expiry.schedule((keyspace, &key), self.client.clock().wall_ms());
                        }
                        self.services.report_error(&error);
                        has_failed = true;
                    }
                }
            }
        }
    }

    /// Runs one bounded operation on one hash. It reschedules the hash if more fields expire, or
    /// have expired.
    fn expire_some(&self, (keyspace, key): Key) -> Pending<Option<Outbox>> {
        let (services, notifies, op_key) = (Arc::clone(&self.services), self.services.notifies(), Arc::clone(&key));
        self.client.run(&key, WriteOptions::default(), move |tx| {
            if KeyView::new(tx, keyspace, &op_key)?.collection_type() != Some(HASH) {
                return Ok(None);
            }
            let mut cell = KeyCell::new(tx, keyspace, &op_key, notifies);
            if let Err(error) = cell.remove_expired_fields()
                && let Some(cause) = error.cause()
            {
                return Err(cause.clone());
            }
            let notifications = cell.into_notification().into_iter().collect();
            if let Some(next_ms) = KeyView::new(tx, keyspace, &op_key)?.first_field_expiry()? {
                services.field_expiry.schedule((keyspace, &op_key), next_ms);
            }
            Ok(Some(services.serve(tx, &mut Vec::new(), notifications, notifies)))
        })
    }

    /// Removes the entries of hashes that are gone or have no expiring field any more.
    async fn prune(self) {
        let table = &self.services.field_expiry.table;
        let updates = table.lock().deadlines.updates();
        self.executor.sleep(PRUNING_DELAY).await;
        let (mut last, mut live_bytes) = (None, 0);
        while !self.services.is_stopping() {
            let mut page = table.lock().deadlines.page(last.as_ref(), PRUNED_PER_YIELD);
            for (_, key) in &page {
                match self.first_field_expiry(key.0, &key.1) {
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
        let started_ms = self.services.monotonic_ms();
        if let Err(error) = self.scan().await {
            self.services.report_error(&error);
        }
        // Scans take at most half of the time, however many hashes do not fit.
        self.executor.sleep(Duration::from_millis(self.services.monotonic_ms() - started_ms)).await;
    }

    async fn scan(&self) -> Result<(), Error> {
        let field_expiry = &self.services.field_expiry;
        if !field_expiry.has_marker.load(Ordering::Relaxed) {
            // A marker that a damaged block has taken counts as present.
            match self.client.get_with(METADATA, MARKER_KEY, |found| found.is_some()) {
                Ok(false) => return Ok(()),
                Ok(true) | Err(Error::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
            field_expiry.has_marker.store(true, Ordering::Relaxed);
        }
        scan_all_keys(&self.services, &self.client, &self.executor, |keyspace, key, value| {
            match (value.kind == HASH.kind).then(|| self.first_field_expiry(keyspace, key)) {
                Some(Ok(Some(next_ms))) => field_expiry.schedule((keyspace, key), next_ms),
                // A prepared transaction holds it.
                Some(Err(Error::Busy { .. })) => field_expiry.schedule((keyspace, key), self.client.clock().wall_ms()),
                // One damaged hash must not stop the others from expiring.
                Some(Ok(None) | Err(_)) | None => {}
            }
            Ok(())
        })
        .await
    }

    fn first_field_expiry(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<u64>, Error> {
        self.client.look(key, |view| KeyView::new(view, keyspace, key)?.first_field_expiry())?
    }
}
