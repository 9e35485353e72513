//! A transaction's reads: its own writes first, then its snapshot, or the latest value of a key
//! that it has locked.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{Expiry, Keyspace};
use corering_base::pending::{Helper, Pending, pending};
use corering_base::value::{Entry, Value};
use corering_lsm::merge::Direction;
use corering_lsm::range::Range;
use corering_txn::TxError;

use super::{Key, READ_BYTES_MAX, READS_MAX, Transaction, check_limit};
use crate::client::write::submit;
use crate::client::{ScanRange, Snapshot};
use crate::shard::Request;
use crate::shard::tx::{TxWrite, check_sizes};

impl Transaction {
    /// Returns the value of `key`, including the transaction's own writes.
    pub fn get(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.check()?;
        self.preview_key(keyspace, key, Transaction::get)?;
        if let Some(own) = self.own_write(keyspace, key) {
            return Ok(own);
        }
        if self.is_keeping(keyspace, key) {
            return self.get_latest(keyspace, key);
        }
        let view = self.view();
        let found = self.client.get_at(&view, keyspace, key)?;
        self.record_read(keyspace, key, &found)?;
        Ok(found)
    }

    /// Like [`Transaction::get`], and locks the key. No other transaction can change or lock it
    /// until this one ends. Blocks while an older transaction holds the lock.
    pub fn get_for_update(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.keep(keyspace, key)?.wait()?;
        self.get_kept(keyspace, key)
    }

    /// Async version of [`Transaction::get_for_update`].
    pub async fn get_for_update_async(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.keep(keyspace, key)?.await?;
        self.get_kept(keyspace, key)
    }

    /// Requests locks on the keys on which earlier attempts conflicted. A retry should wait for all
    /// results before doing anything else.
    ///
    /// Each lock goes to the oldest transaction that wants it, so a retry eventually gets its turn
    /// and does not run in vain. It reads these keys like any others, from a snapshot taken
    /// afterwards.
    pub fn turn(&mut self) -> Result<Vec<Pending<()>>> {
        self.check()?;
        let conflicts = if self.options.read_only { BTreeSet::new() } else { self.status.conflicts().keys };
        conflicts.into_iter().map(|(keyspace, key)| self.keep(keyspace, &key)).collect()
    }

    /// Blocks until the locks of [`Transaction::turn`] are granted.
    pub fn wait_turn(&mut self) -> Result<()> {
        self.turn()?.into_iter().try_for_each(Pending::wait)
    }

    /// Requests a lock on `key`. Once it is granted, read the value with [`Transaction::get_kept`].
    pub fn keep(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Pending<()>> {
        self.check_writable()?;
        check_sizes(key, 0)?;
        let handle = self.client.handle_of(key);
        self.lock_shards.insert(handle.view.id);
        let (reply, granted) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
        submit(handle, Request::LockKey { keyspace, key: key.into(), txn: Arc::clone(&self.status), reply });
        if !granted.is_ready() {
            self.client.shared.transactions.record_wait();
        }
        Ok(granted)
    }

    /// Returns whether the transaction has already locked and read `key`.
    pub fn is_keeping(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.locked.contains(&(keyspace, key.to_vec()))
    }

    /// Returns the value of a key that was locked with [`Transaction::keep`].
    pub fn get_kept(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        self.check()?;
        self.preview_key(keyspace, key, Transaction::get_kept)?;
        if let Some(own) = self.own_write(keyspace, key) {
            // The commit must still check that the key did not change before it was locked.
            return Ok(own);
        }
        self.locked.insert((keyspace, key.to_vec()));
        self.get_latest(keyspace, key)
    }

    fn get_latest(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Value>> {
        let found = self.client.get(keyspace, key)?;
        self.record_read(keyspace, key, &found)?;
        Ok(found)
    }

    /// Returns up to `limit` entries of `range` in its order, including the transaction's own
    /// writes. It returns fewer only at the end of the range.
    ///
    /// The first scan after the database is opened blocks until the memtables are sorted.
    pub fn scan(&mut self, range: ScanRange, limit: usize) -> Result<Vec<Entry>> {
        Ok(self.scan_page(range, limit, usize::MAX)?.0)
    }

    /// Like [`Transaction::scan`], but the page also ends with the entry that brings its keys and
    /// values to `bytes_max` bytes. The flag is true if the page is full, so that the range may
    /// have more entries.
    pub fn scan_page(&mut self, range: ScanRange, limit: usize, bytes_max: usize) -> Result<(Vec<Entry>, bool)> {
        self.check()?;
        self.client.ensure_sorted()?;
        self.scan_in_order(range, limit, bytes_max)
    }

    /// Async version of [`Transaction::scan`].
    pub async fn scan_async(&mut self, range: ScanRange, limit: usize) -> Result<Vec<Entry>> {
        self.check()?;
        for wait in self.client.request_sorting() {
            wait.await?;
        }
        Ok(self.scan_in_order(range, limit, usize::MAX)?.0)
    }

    fn scan_in_order(&mut self, range: ScanRange, limit: usize, bytes_max: usize) -> Result<(Vec<Entry>, bool)> {
        self.preview_range(&range, limit)?;
        let view = self.view();
        let mut stored = self.client.scan_sorted(&view, range.clone())?;
        let mut next = stored.next().transpose()?;
        let mut entries: Vec<Entry> = Vec::new();
        let mut consumed: Range = range.into();
        let mut own = writes_in(&self.writes, consumed.clone()).peekable();
        let forward = consumed.direction == Direction::Forward;
        let mut bytes = 0;
        let before = |a: &[u8], b: &[u8]| if forward { a < b } else { a > b };
        while entries.len() < limit && bytes < bytes_max {
            let (own_key, stored_key) = (own.peek().map(|(key, _)| *key), next.as_ref().map(|entry| &entry.key[..]));
            let take_own = match (own_key, stored_key) {
                (None, None) => break,
                (Some(_), None) => true,
                (None, Some(_)) => false,
                (Some(own), Some(stored)) => !before(stored, own),
            };
            if take_own {
                let (key, write) = own.next().expect("peeked");
                if next.as_ref().is_some_and(|entry| entry.key == key) {
                    next = stored.next().transpose()?;
                }
                if let Some(value) = write.to_value() {
                    bytes += write.bytes(key);
                    entries.push(Entry { key: key.to_vec(), value });
                }
                continue;
            }
            let entry = next.take().expect("checked above");
            next = stored.next().transpose()?;
            if let Some(at) = entry.value.expiry.unix_ms() {
                let first = self.expires.unix_ms().map_or(at, |first| first.min(at));
                self.expires = Expiry::at_ms(first);
            }
            bytes += entry.key.len() + entry.value.bytes.len();
            entries.push(entry);
        }
        drop(own);
        let is_full = entries.len() == limit || bytes >= bytes_max;
        if is_full && let Some(last) = entries.last() {
            // The rest of the range was not read.
            let end = Bound::Included(last.key.clone());
            if forward { consumed.upper = end } else { consumed.lower = end }
        }
        if !self.options.read_only {
            self.check_read_limit()?;
            self.scans.push(consumed);
        }
        Ok((entries, is_full))
    }

    fn view(&mut self) -> Arc<Snapshot> {
        Arc::clone(self.view.get_or_insert_with(|| Arc::new(self.client.visible_view())))
    }

    fn record_read(&mut self, keyspace: Keyspace, key: &[u8], found: &Option<Value>) -> Result<()> {
        if self.options.read_only {
            return Ok(());
        }
        let name = (keyspace, key.to_vec());
        if !self.reads.contains_key(&name) {
            self.check_read_limit()?;
            check_limit("bytes of keys read", self.read_bytes + key.len(), READ_BYTES_MAX)?;
            self.read_bytes += key.len();
        }
        let version = found.as_ref().map(|value| value.version);
        let before = self.reads.insert(name, version);
        if before.is_some_and(|before| before != version) {
            // The key was read from the snapshot and has been locked since. The earlier read is
            // stale.
            return Err(self.abort(TxError::Changed { key: key.into() }, "a key that it had read was changed"));
        }
        Ok(())
    }

    fn check_read_limit(&self) -> Result<()> {
        check_limit("reads", self.reads.len() + self.scans.len() + 1, READS_MAX)
    }

    /// Returns the transaction's own write to a key, if there is one.
    fn own_write(&self, keyspace: Keyspace, key: &[u8]) -> Option<Option<Value>> {
        if self.writes.is_empty() {
            return None;
        }
        self.writes.get(&(keyspace, key.to_vec())).map(TxWrite::to_value)
    }
}

/// Iterates over the writes in `range`, in its direction. It is lazy, so a page costs only as much
/// as it holds.
fn writes_in(writes: &BTreeMap<Key, TxWrite>, range: Range) -> impl Iterator<Item = (&[u8], &TxWrite)> {
    let keyspace = range.keyspace;
    let forward = range.direction == Direction::Forward;
    // Pass only the starting bound: `BTreeMap::range` panics if two bounds are in the wrong order.
    let bounds = match (forward, range.lower.clone(), range.upper.clone()) {
        (true, Bound::Unbounded, _) => (Bound::Included((keyspace, Vec::new())), Bound::Unbounded),
        (true, lower, _) => (lower.map(|key| (keyspace, key)), Bound::Unbounded),
        (false, _, Bound::Unbounded) => {
            let next = keyspace.0.checked_add(1).map(|next| (Keyspace(next), Vec::new()));
            (Bound::Unbounded, next.map_or(Bound::Unbounded, Bound::Excluded))
        }
        (false, _, upper) => (Bound::Unbounded, upper.map(|key| (keyspace, key))),
    };
    let mut walk = writes.range(bounds);
    std::iter::from_fn(move || if forward { walk.next() } else { walk.next_back() })
        .take_while(move |((keyspace, key), _)| range.is_before_end(*keyspace, key))
        .map(|((_, key), write)| (&key[..], write))
}
