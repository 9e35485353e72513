//! A transaction's blind updates, and how its reads see them.
//!
//! Guards: the commit resolves the deferred operations in order, and then applies the buffered
//! writes. A key's buffered write is therefore always newer than its deferred operations: an update
//! moves an earlier write of its key into the list.
//!
//! A read of an updated key computes a preview from the snapshot, which adds the key to the read
//! set. Previews are stored among the buffered writes, where reads and scans find them. They are
//! only a cache, and are removed before a commit or a rollback to a savepoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use corering_base::error::Result;
use corering_base::ids::{Expiry, Keyspace};
use corering_base::value::{Condition, Value};
use corering_lsm::merge::Direction;
use corering_txn::lock::SessionKey;

use super::savepoints::undo_bytes;
use super::{Key, Savepoint, Transaction, WRITE_BYTES_MAX, check_limit};
use crate::shard::call::{Call, Deferrable};
use crate::shard::deferred::Deferred;
use crate::shard::tx::TxWrite;
use crate::shard::{Update, UpdateResult};

/// Maximum number of updates. The commit resolves them while it holds their shards.
const UPDATES_MAX: usize = 1 << 20;
/// Beyond this many bytes of previews, the next read drops them.
const PREVIEW_BYTES_MAX: usize = 64 << 20;

/// The results of a transaction's blind updates; see [`Transaction::update_results`].
#[derive(Clone, Debug, Default)]
pub struct UpdateResults(Arc<OnceLock<Vec<UpdateResult>>>);

impl UpdateResults {
    /// Returns the results, at the indexes that the update methods returned. The slice is empty
    /// until the commit has succeeded.
    pub fn get(&self) -> &[UpdateResult] {
        self.0.get().map_or(&[], Vec::as_slice)
    }

    pub(in crate::client) fn publish(&self, results: Vec<UpdateResult>) {
        self.0.get_or_init(|| results);
    }
}

/// A transaction's deferred operations.
#[derive(Default)]
pub(super) struct DeferredOps {
    /// Each operation, with the number of the next savepoint when it was added.
    ops: Vec<(u64, Deferred)>,
    /// The positions in `ops` of each key's operations.
    by_key: BTreeMap<Keyspace, BTreeMap<Vec<u8>, Vec<usize>>>,
    /// Number of operations that have a result.
    updates: usize,
    pub bytes: usize,
    /// The keys whose buffered write is a preview.
    previews: BTreeSet<Key>,
    preview_bytes: usize,
}

impl DeferredOps {
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    fn push(&mut self, next_savepoint: u64, op: Deferred) {
        if let Some((keyspace, key)) = op.key() {
            self.by_key.entry(keyspace).or_default().entry(key.to_vec()).or_default().push(self.ops.len());
        }
        self.updates += usize::from(op.has_result());
        self.bytes += op.bytes();
        self.ops.push((next_savepoint, op));
    }

    /// Removes the operations that were added after `savepoint`.
    pub fn roll_back_to(&mut self, savepoint: Savepoint) {
        while let Some((_, op)) = self.ops.pop_if(|(next_savepoint, _)| *next_savepoint > savepoint.0) {
            self.updates -= usize::from(op.has_result());
            self.bytes -= op.bytes();
            if let Some((keyspace, key)) = op.key()
                && let Some(keys) = self.by_key.get_mut(&keyspace)
                && let Some(positions) = keys.get_mut(key)
            {
                positions.pop();
                if positions.is_empty() {
                    keys.remove(key);
                }
            }
        }
    }

    /// The updated keys of a keyspace from `lower` on, ascending.
    pub fn keys_from(&self, keyspace: Keyspace, lower: &[u8]) -> impl Iterator<Item = &Vec<u8>> {
        let from = (Bound::Included(lower), Bound::Unbounded);
        self.by_key.get(&keyspace).into_iter().flat_map(move |keys| keys.range::<[u8], _>(from)).map(|(key, _)| key)
    }

    /// Returns the first key with operations, starting at `from` in `direction`.
    pub fn next_key(&self, keyspace: Keyspace, direction: Direction, from: Bound<&[u8]>) -> Option<&[u8]> {
        let keys = self.by_key.get(&keyspace)?;
        let (key, _) = match direction {
            Direction::Forward => keys.range::<[u8], _>((from, Bound::Unbounded)).next(),
            Direction::Reverse => keys.range::<[u8], _>((Bound::Unbounded, from)).next_back(),
        }?;
        Some(key)
    }
}

/// A transaction's method that reads one key.
type Read = fn(&mut Transaction, Keyspace, &[u8]) -> Result<Option<Value>>;

impl Transaction {
    /// Buffers a blind update, and returns the index of its result in
    /// [`Transaction::update_results`]. `session` applies as it does in the [`WriteOptions`] of the
    /// client's method of the same name.
    ///
    /// The commit applies the update to the key's latest value, in order with the transaction's
    /// other writes. If the update fails there, so does the commit. It is not a read, so
    /// transactions that only update a key do not conflict over it. It conflicts with an older
    /// transaction that has locked the key, and makes a younger one conflict.
    ///
    /// A later read or scan of the key sees the update, or fails with the update's error, and adds
    /// the key to the read set. Reads do not see sequential keys, which the commit generates.
    ///
    /// [`WriteOptions`]: crate::WriteOptions
    pub fn update(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        update: Update,
        session: Option<SessionKey>,
    ) -> Result<usize> {
        self.check_writable()?;
        session.map_or(Ok(()), |session| self.client.check_session_key(session))?;
        let (owner, issued_ms) = (session.map(|session| session.id), self.wall_ms());
        let op = Deferred::Update { keyspace, key: key.to_vec(), update, owner, issued_ms };
        op.check_sizes()?;
        self.defer_with_result(op)
    }

    /// Buffers a call of a queue or saga, and returns the index of its result in
    /// [`Transaction::update_results`]. It runs at the commit, so it causes no conflict. If it
    /// fails there, for example with a stale receipt, the transaction writes nothing.
    pub fn call<T: Deferrable>(&mut self, call: Call<T>) -> Result<usize> {
        self.check_writable()?;
        self.defer_with_result(Deferred::call(call))
    }

    pub(super) fn defer_with_result(&mut self, op: Deferred) -> Result<usize> {
        let index = self.deferred.updates;
        check_limit("blind updates", index + 1, UPDATES_MAX)?;
        self.defer(op)?;
        Ok(index)
    }

    /// Buffers an [`Update::Incr`]; see [`Transaction::update`].
    pub fn incr(&mut self, keyspace: Keyspace, key: &[u8], by: i64) -> Result<usize> {
        self.update(keyspace, key, Update::Incr { by, expiry: Expiry::NEVER }, None)
    }

    /// Buffers an [`Update::Append`]; see [`Transaction::update`].
    pub fn append(&mut self, keyspace: Keyspace, key: &[u8], bytes: &[u8]) -> Result<usize> {
        self.update(keyspace, key, Update::Append { bytes: bytes.to_vec(), expiry: Expiry::NEVER }, None)
    }

    /// Buffers an [`Update::DeleteIf`]; see [`Transaction::update`]. Unlike
    /// [`Transaction::put_if`], it reads nothing: the commit checks the condition.
    pub fn delete_if(&mut self, keyspace: Keyspace, key: &[u8], condition: Condition) -> Result<usize> {
        self.update(keyspace, key, Update::DeleteIf(condition), None)
    }

    /// Buffers an [`Update::PutSequential`]; see [`Transaction::update`].
    pub fn put_sequential(&mut self, keyspace: Keyspace, prefix: &[u8], value: &[u8]) -> Result<usize> {
        self.update(keyspace, prefix, Update::PutSequential { value: value.to_vec(), expiry: Expiry::NEVER }, None)
    }

    /// Buffers an [`Update::Expire`]; see [`Transaction::update`].
    pub fn expire(&mut self, keyspace: Keyspace, key: &[u8], expiry: Expiry) -> Result<usize> {
        self.update(keyspace, key, Update::Expire(expiry), None)
    }

    /// Returns a handle that receives the results of the blind updates when the commit succeeds. It
    /// outlives the transaction, so the closure of [`Client::transact`](crate::Client::transact)
    /// can return it.
    pub fn update_results(&mut self) -> UpdateResults {
        self.results.get_or_insert_default().clone()
    }

    /// Adds an operation to the list, after the buffered write of its key.
    pub(super) fn defer(&mut self, op: Deferred) -> Result<()> {
        let key = op.key().or_else(|| op.named_key().filter(|(keyspace, _)| *keyspace < Keyspace::FIRST_INTERNAL));
        let key = key.map(|(keyspace, key)| (keyspace, key.to_vec()));
        key.iter().for_each(|(keyspace, key)| self.emptied.note_put(*keyspace, key));
        let preview = key.as_ref().and_then(|key| self.take_preview(key));
        let undo = self.savepoints.last_mut().map(|(_, undo)| undo);
        let earlier = key.as_ref().and_then(|key| Some((key, self.writes.get(key)?)));
        let saved = match (earlier, &undo) {
            (Some((key, write)), Some(undo)) if !undo.contains_key(key) => undo_bytes(key, Some(write)),
            _ => 0,
        };
        let used = self.write_bytes + self.deferred.bytes + self.undo_bytes + saved + op.bytes();
        check_limit("bytes of writes", used, WRITE_BYTES_MAX)?;
        if let Some((key, write)) = key.as_ref().and_then(|key| self.writes.remove_entry(key)) {
            self.write_bytes -= write.bytes(&key.1);
            self.undo_bytes += saved;
            if let Some(undo) = undo {
                undo.entry(key.clone()).or_insert_with(|| Some(write.clone()));
            }
            self.deferred.push(self.next_savepoint, Deferred::Write { keyspace: key.0, key: key.1, write });
        }
        // Advance the preview, so that alternating updates and reads take linear time. If that
        // fails, the next read reports the error.
        if let (Some(key), Some(current)) = (key, preview)
            && let Ok(next) = op.preview(current)
        {
            self.set_preview(key, next);
        }
        self.deferred.push(self.next_savepoint, op);
        Ok(())
    }

    /// Removes the deferred operations for the commit.
    pub(super) fn take_deferred(&mut self) -> Vec<Deferred> {
        self.drop_previews();
        std::mem::take(&mut self.deferred).ops.into_iter().map(|(_, op)| op).collect()
    }

    /// Makes the updates of `key` visible among the buffered writes. Call it before reading the
    /// key; `read` is the caller, and provides the value that the updates start from.
    #[inline]
    pub(super) fn preview_key(&mut self, keyspace: Keyspace, key: &[u8], read: Read) -> Result<()> {
        if self.deferred.is_empty() {
            return Ok(());
        }
        if self.deferred.preview_bytes > PREVIEW_BYTES_MAX {
            self.drop_previews();
        }
        self.compute_preview(keyspace, key, read)
    }

    fn compute_preview(&mut self, keyspace: Keyspace, key: &[u8], read: Read) -> Result<()> {
        let full_key = (keyspace, key.to_vec());
        let positions = self.deferred.by_key.get(&keyspace).and_then(|keys| keys.get(key));
        let Some(positions) = positions.filter(|_| !self.writes.contains_key(&full_key)) else { return Ok(()) };
        let overwritten = positions.iter().rposition(|at| self.deferred.ops[*at].1.overwrites());
        let positions = positions[overwritten.unwrap_or(0)..].to_vec();
        let mut value = None;
        if overwritten.is_none() {
            // Hide the operations, so that `read` returns the stored value.
            let deferred = std::mem::take(&mut self.deferred);
            let stored = read(self, keyspace, key);
            if self.is_open() {
                self.deferred = deferred;
            }
            value = stored?;
        }
        let value = positions.iter().try_fold(value, |value, at| self.deferred.ops[*at].1.preview(value))?;
        self.set_preview(full_key, value);
        Ok(())
    }

    fn set_preview(&mut self, key: Key, value: Option<Value>) {
        let write = match value {
            Some(Value { bytes, kind, expiry, .. }) => TxWrite::Put { value: bytes, kind, expiry, owner: None },
            None => TxWrite::Delete,
        };
        self.deferred.preview_bytes += write.bytes(&key.1);
        self.deferred.previews.insert(key.clone());
        self.writes.insert(key, write);
    }

    /// Removes the preview of `key`, if it has one, and returns its value.
    pub(super) fn take_preview(&mut self, key: &Key) -> Option<Option<Value>> {
        if !self.deferred.previews.remove(key) {
            return None;
        }
        let write = self.writes.remove(key)?;
        self.deferred.preview_bytes -= write.bytes(&key.1);
        Some(write.into_value())
    }

    pub(super) fn drop_previews(&mut self) {
        for key in std::mem::take(&mut self.deferred.previews) {
            self.writes.remove(&key);
        }
        self.deferred.preview_bytes = 0;
    }
}
