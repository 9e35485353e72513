//! Active expiry of watched keys. An expired key gets an explicit delete, so that watches report it
//! like any other change.
//!
//! Guards: a key is checked at its expiry if a watch saw its put, or if it existed when the watch
//! started. The key's shard decides whether it has expired, in the operation that deletes it.
//! Entries here may therefore be stale, but are never missing.
//! Does not: decide when a value expires for readers. Its expiry does that, to the millisecond.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_format::block::Op;
use corering_lsm::Lookup;
use corering_lsm::range::Range;
use corering_lsm::read_state::ReadState;
use corering_lsm::source::Source;
use corering_runtime::Executor;

use super::hub::WatchHub;
use super::{Change, WatchKeys, WatchSelection, What};
use crate::client::{Client, ScanRange, WriteOptions};
use crate::prepared::is_intent_conflict;
use crate::shard::tx::ExpiryCheck;

/// Maximum number of keys in one batch of deletes.
const DELETE_BATCH_MAX: usize = 256;
/// Keys that an expiry scan examines before it yields.
const SCAN_BATCH_MAX: usize = 512;
/// Delay before a retry after a shard was too busy for the delete.
const RETRY: Duration = Duration::from_millis(100);

pub type WatchedKey = (Keyspace, Box<[u8]>);

/// The expiry times of watched keys.
#[derive(Default)]
pub struct Expiries {
    by_key: HashMap<Arc<WatchedKey>, u64>,
    due: BTreeSet<(u64, Arc<WatchedKey>)>,
}

impl Expiries {
    /// Records the latest change of a watched key.
    pub fn record_change(&mut self, change: &Change) {
        match &change.what {
            What::Put { expiry, .. } if !expiry.is_never() => self.set(change.keyspace, &change.key, *expiry),
            What::Put { .. } | What::Deleted if self.by_key.is_empty() => {}
            What::Put { .. } | What::Deleted => self.forget(&(change.keyspace, change.key.as_slice().into())),
        }
    }

    /// Records an expiry that was found in storage, unless the key is due earlier. An entry may be
    /// outdated, because the key was not watched for a while.
    pub fn schedule(&mut self, keyspace: Keyspace, key: &[u8], expiry: Expiry) {
        if self.by_key.get(&(keyspace, Box::from(key))).is_none_or(|at_ms| expiry.0 < *at_ms) {
            self.set(keyspace, key, expiry);
        }
    }

    fn set(&mut self, keyspace: Keyspace, key: &[u8], expiry: Expiry) {
        let watched = Arc::new((keyspace, Box::from(key)));
        self.forget(&watched);
        if let Some(at_ms) = expiry.unix_ms() {
            self.due.insert((at_ms, Arc::clone(&watched)));
            self.by_key.insert(watched, at_ms);
        }
    }

    fn forget(&mut self, watched: &WatchedKey) {
        if let Some((watched, at_ms)) = self.by_key.remove_entry(watched) {
            self.due.remove(&(at_ms, watched));
        }
    }

    pub fn next_ms(&self) -> Option<u64> {
        self.due.first().map(|(at_ms, _)| *at_ms)
    }

    /// Takes a batch of the keys that are due.
    pub fn take_due(&mut self, now_ms: u64) -> Vec<Arc<WatchedKey>> {
        let mut taken = Vec::new();
        while taken.len() < DELETE_BATCH_MAX
            && let Some((at_ms, _)) = self.due.first()
            && *at_ms <= now_ms
        {
            let (_, watched) = self.due.pop_first().expect("checked above");
            self.by_key.remove(&watched);
            taken.push(watched);
        }
        taken
    }

    #[cfg(test)]
    fn len(&self) -> usize {
        assert_eq!(self.by_key.len(), self.due.len());
        self.due.len()
    }
}

/// A scan for the existing keys of a newly live watch that have an expiry.
pub struct ExpiryScan {
    pub id: u64,
    pub keyspace: Keyspace,
    pub keys: WatchSelection,
    /// Keys that expired up to this time are not reported.
    pub after_ms: u64,
}

impl ExpiryScan {
    fn wants(&self, expiry: Expiry) -> bool {
        expiry.unix_ms().is_some_and(|at_ms| at_ms > self.after_ms)
    }

    fn matching_expiry(&self, keyspace: Keyspace, key: &[u8], op: Op<'_>) -> Option<(Vec<u8>, Expiry)> {
        match op {
            Op::Put { expiry, .. } if keyspace == self.keyspace && self.wants(expiry) && self.keys.matches(key) => {
                Some((key.to_vec(), expiry))
            }
            Op::Put { .. } | Op::Delete => None,
        }
    }
}

/// Scans the stored keys of a watch for expiries. It runs concurrently with writers and blocks
/// none.
pub async fn scan_expiries(client: Client, executor: Rc<dyn Executor>, hub: Arc<WatchHub>, scan: ExpiryScan) {
    for shard in client.shards() {
        let state = Arc::clone(&shard.view.latest().0);
        let result = match &scan.keys.keys {
            WatchKeys::One(key) => scan_key(&state, &hub, &scan, key),
            WatchKeys::Prefix(prefix) => scan_prefix(&state, &executor, &hub, &scan, prefix).await,
        };
        if let Err(error) = result {
            // Readers get the same error, with the file's name.
            tracing::warn!(%error, "expiry scan for a watch failed; some expirations will not be reported");
        }
    }
}

fn scan_key(state: &ReadState, hub: &WatchHub, scan: &ExpiryScan, key: &[u8]) -> Result<()> {
    if let Lookup::Found(value) = state.get_stored(scan.keyspace, key, CommitTs::MAX, corering_runtime::OnMiss::Wait)?
        && scan.wants(value.expiry)
    {
        hub.record_expiries(scan, vec![(key.to_vec(), value.expiry)]);
    }
    Ok(())
}

async fn scan_prefix(
    state: &ReadState,
    executor: &Rc<dyn Executor>,
    hub: &WatchHub,
    scan: &ExpiryScan,
    prefix: &[u8],
) -> Result<()> {
    for table in std::iter::once(&state.active).chain(&state.sealed).filter(|table| table.has_expiring()) {
        let mut entries = table.entries_so_far().peekable();
        while entries.peek().is_some() {
            let some = entries.by_ref().take(SCAN_BATCH_MAX);
            let found = some.filter_map(|entry| scan.matching_expiry(entry.keyspace, entry.key, entry.op)).collect();
            if !hub.record_expiries(scan, found) {
                return Ok(());
            }
            executor.yield_now().await;
        }
    }
    let of_prefix = ScanRange::prefix(scan.keyspace, prefix);
    let upper = scan.keys.upper.clone().map_or(of_prefix.upper, Bound::Excluded);
    let range: Range = ScanRange { lower: Bound::Included(scan.keys.lower.clone()), upper, ..of_prefix }.into();
    for run in state.tables.runs() {
        let mut cursor = Source::Run(run.clone()).cursor()?;
        cursor.skip_damaged_blocks();
        range.seek_to_start(&mut cursor)?;
        loop {
            let (mut examined, mut found) = (0, Vec::new());
            while examined < SCAN_BATCH_MAX
                && let Some(entry) = cursor.entry()
                && range.is_before_end(entry.keyspace, entry.key)
            {
                found.extend(scan.matching_expiry(entry.keyspace, entry.key, entry.op));
                examined += 1;
                cursor.next_key()?;
            }
            if !hub.record_expiries(scan, found) {
                return Ok(());
            }
            if examined < SCAN_BATCH_MAX {
                break;
            }
            executor.yield_now().await;
        }
    }
    Ok(())
}

/// Asks the shards of these keys to delete those that have expired.
pub async fn delete_expired(
    client: Client,
    executor: Rc<dyn Executor>,
    hub: Arc<WatchHub>,
    watched_keys: Vec<Arc<WatchedKey>>,
) {
    let submit = |watched: &Arc<WatchedKey>| {
        let own = Arc::clone(watched);
        client.run(&watched.1, WriteOptions::default(), move |tx| tx.remove_if_expired(own.0, &own.1))
    };
    // The scan also finds keys that a split has given away, and that may have changed since.
    let owned = watched_keys.iter().filter(|watched| client.owns(&watched.1));
    let mut in_flight: Vec<_> = owned.map(|watched| (watched, submit(watched))).collect();
    while !in_flight.is_empty() {
        let mut retries = Vec::new();
        for (watched, result) in in_flight {
            match result.await {
                Ok(ExpiryCheck::NotExpired { until: Some(expiry) }) => hub.reschedule_expiry(watched, expiry),
                Ok(ExpiryCheck::Removed | ExpiryCheck::NotExpired { until: None }) => {}
                // The other keys must not wait for the decision of a prepared transaction.
                Err(error) if is_intent_conflict(&error) => {
                    hub.reschedule_expiry(watched, Expiry::at_ms(client.clock().wall_ms() + RETRY.as_millis() as u64))
                }
                Err(error) if error.is_retryable() => retries.push(watched),
                Err(Error::Closed) => return,
                Err(error) => tracing::warn!(%error, "cannot delete an expired key; its watches are not notified"),
            }
        }
        if !retries.is_empty() {
            executor.sleep(RETRY).await;
        }
        in_flight = retries.into_iter().map(|watched| (watched, submit(watched))).collect();
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::Kind;

    use super::*;

    fn put(key: &[u8], expiry: u64) -> Change {
        let what = What::Put { value: Vec::new(), kind: Kind::BYTES, expiry: Expiry(expiry) };
        Change { keyspace: Keyspace(0), key: key.to_vec(), what }
    }

    #[test]
    fn each_key_is_due_once_at_its_last_time() {
        let mut expiries = Expiries::default();
        for change in [put(b"a", 10), put(b"b", 30), put(b"a", 20), put(b"c", 5), put(b"never", 0), put(b"c", 0)] {
            expiries.record_change(&change);
        }
        expiries.schedule(Keyspace(0), b"a", Expiry(25));
        expiries.schedule(Keyspace(1), b"a", Expiry(99));
        expiries.schedule(Keyspace(1), b"a", Expiry(15));
        assert_eq!((expiries.next_ms(), expiries.len()), (Some(15), 3));
        let keys = |watched_keys: Vec<Arc<WatchedKey>>| -> Vec<(u16, Vec<u8>)> {
            watched_keys.iter().map(|watched| (watched.0.0, watched.1.to_vec())).collect()
        };
        assert_eq!(keys(expiries.take_due(20)), [(1, b"a".to_vec()), (0, b"a".to_vec())]);
        expiries.record_change(&Change { what: What::Deleted, ..put(b"b", 1) });
        assert_eq!((expiries.next_ms(), expiries.len()), (None, 0));
        (0..DELETE_BATCH_MAX as u64 + 1).for_each(|n| expiries.schedule(Keyspace(0), &n.to_be_bytes(), Expiry(n + 1)));
        assert_eq!((expiries.take_due(u64::MAX).len(), expiries.len()), (DELETE_BATCH_MAX, 1));
    }
}
