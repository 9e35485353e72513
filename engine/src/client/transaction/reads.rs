//! A transaction's reads: its own writes first, then its snapshot, or the latest value of a key
//! that it has locked.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::Keyspace;
use corering_base::pending::{Helper, Pending, pending};
use corering_base::value::{Entry, Value};
use corering_txn::TxError;

use super::cursor::TransactionCursor;
use super::{READ_BYTES_MAX, READS_MAX, Transaction, check_limit};
use crate::client::write::submit;
use crate::client::{ScanRange, Snapshot};
use crate::prepared::is_intent_conflict;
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
        self.conflict_keys().into_iter().map(|(keyspace, key)| self.keep(keyspace, &key)).collect()
    }

    /// The keys that [`Transaction::turn`] locks.
    #[doc(hidden)]
    pub fn conflict_keys(&self) -> BTreeSet<(Keyspace, Box<[u8]>)> {
        if self.options.read_only { BTreeSet::new() } else { self.status.conflicts().keys }
    }

    /// Adds a key to those of the next attempt's turn.
    #[doc(hidden)]
    pub fn record_conflict(&self, keyspace: Keyspace, key: &[u8]) {
        self.status.record_conflict(keyspace, key);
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
        let found = match self.client.get(keyspace, key) {
            Err(error) if is_intent_conflict(&error) => return Err(Error::Tx(TxError::Kept { key: key.into() })),
            found => found?,
        };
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
        let mut cursor = TransactionCursor::new(self, range)?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while entries.len() < limit && bytes < bytes_max {
            let Some((key, value)) = cursor.advance(self)? else { return Ok((entries, false)) };
            bytes += key.len() + value.bytes.len();
            entries.push(Entry { key: key.to_vec(), value: value.to_value() });
        }
        Ok((entries, true))
    }

    /// Creates a cursor over `range` that includes the transaction's own writes. It is positioned
    /// before the first entry. Blocks as [`Transaction::scan`] does.
    pub fn cursor(&mut self, range: ScanRange) -> Result<TransactionCursor> {
        self.check()?;
        self.client.ensure_sorted()?;
        TransactionCursor::new(self, range)
    }

    /// Returns the number of keys in `range`, including the transaction's own writes. It visits
    /// every key, and the whole range counts as read.
    pub fn count(&mut self, range: ScanRange) -> Result<u64> {
        let mut cursor = self.cursor(ScanRange { reverse: false, ..range })?.keys_only();
        let mut keys = 0;
        while cursor.advance(self)?.is_some() {
            keys += 1;
        }
        Ok(keys)
    }

    pub(super) fn view(&mut self) -> Arc<Snapshot> {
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

    pub(super) fn check_read_limit(&self) -> Result<()> {
        check_limit("reads", self.reads.len() + self.scans.len() + 1, READS_MAX)
    }

    /// Returns the transaction's own write to a key, if there is one.
    fn own_write(&self, keyspace: Keyspace, key: &[u8]) -> Option<Option<Value>> {
        let written = if self.writes.is_empty() { None } else { self.writes.get(&(keyspace, key.to_vec())) };
        written.map(|write| self.value_of(write)).or_else(|| self.deleted_ranges.covers(keyspace, key).then_some(None))
    }

    /// A buffered put expires by the clock, as it does for the transaction's blind updates.
    pub(super) fn value_of(&self, write: &TxWrite) -> Option<Value> {
        write.to_value().filter(|value| value.expiry.is_never() || !value.expiry.is_past(self.wall_ms()))
    }
}
