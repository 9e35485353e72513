//! [`WriteBatch`]: writes that are applied atomically.
//!
//! Guards: the order in which the writes were added. Keys and values share one contiguous buffer,
//! so that a batch of many small writes needs few allocations.

use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::value::Condition;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_lsm::collection::recent::CacheTicket;
use corering_lsm::range::Range;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use crate::shard::call::{Call, Deferrable};
use crate::shard::deferred::{Deferred, Update};

/// Fewer bytes of replaced writes are not worth compacting the buffer.
const UNUSED_MIN: usize = 64 << 10;

/// Where a write is applied. Only collection edits and their pages go to a single destination
/// (`shard/edits.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Destination {
    LogAndMemory,
    LogOnly,
    MemoryOnly,
}

/// An iterator over writes and their destinations.
pub(crate) trait RoutedOps<'a>: Iterator<Item = (OpRef<'a>, Destination)> + Clone {
    #[inline(always)]
    fn logged(self) -> impl Iterator<Item = OpRef<'a>> + Clone {
        self.filter_map(|(op, destination)| (destination != Destination::MemoryOnly).then_some(op))
    }

    #[inline(always)]
    fn in_memory(self) -> impl Iterator<Item = OpRef<'a>> + Clone {
        self.filter_map(|(op, destination)| (destination != Destination::LogOnly).then_some(op))
    }
}

impl<'a, I: Iterator<Item = (OpRef<'a>, Destination)> + Clone> RoutedOps<'a> for I {}

/// The position of one write in the buffer, and its metadata.
#[derive(Clone, Copy, Debug)]
struct WriteSlot {
    /// Offset of the key. The value follows it directly.
    start: usize,
    key_len: usize,
    /// `None` for a delete.
    put: Option<Put>,
    keyspace: Keyspace,
    destination: Destination,
}

impl WriteSlot {
    /// Returns the total length of the key and the value.
    fn byte_len(&self) -> usize {
        self.key_len + self.put.map_or(0, |put| put.value_len)
    }
}

#[derive(Clone, Copy, Debug)]
struct Put {
    value_len: usize,
    kind: Kind,
    expiry: Expiry,
}

/// The deferred operations of a batch.
#[derive(Clone, Debug, Default)]
struct DeferredOps {
    /// Each operation, with its position among all writes of the batch.
    ops: Vec<(usize, Deferred)>,
    bytes: usize,
}

/// A list of writes that are applied atomically and in order. A put or a delete replaces the
/// earlier writes of its key, and a blind update ([`WriteBatch::update`]) builds on them.
///
/// Submit it with `Client::write_batch`, which also checks the size limits.
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    bytes: Vec<u8>,
    slots: Vec<WriteSlot>,
    /// Bytes in `bytes` that belong to replaced writes.
    unused: usize,
    /// The tag of the client that writes the batch; see `Client::marked`.
    pub(crate) writer_tag: u64,
    /// The collection that this batch's operation leaves cached for later operations.
    pub(crate) cache_ticket: CacheTicket,
    /// Number of leading writes that are known to have distinct keys.
    distinct: usize,
    /// Boxed, because most batches have none and every operation's write set contains a batch.
    deferred: Option<Box<DeferredOps>>,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Creates an empty batch with capacity for `writes` writes and `bytes` total bytes of keys and
    /// values.
    pub fn with_capacity(writes: usize, bytes: usize) -> WriteBatch {
        WriteBatch { bytes: Vec::with_capacity(bytes), slots: Vec::with_capacity(writes), ..WriteBatch::default() }
    }

    /// Reserves capacity for additional writes and bytes.
    pub(crate) fn reserve(&mut self, writes: usize, bytes: usize) {
        self.bytes.reserve(bytes);
        self.slots.reserve(writes);
    }

    /// Adds a put of plain bytes that do not expire.
    pub fn put(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> &mut WriteBatch {
        self.put_full(keyspace, key, value, Kind::BYTES, Expiry::NEVER)
    }

    /// Adds a put with a kind and an expiry.
    pub fn put_full(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: &[u8],
        kind: Kind,
        expiry: Expiry,
    ) -> &mut WriteBatch {
        self.push(OpRef { keyspace, key, change: Op::Put { kind, expiry, value } })
    }

    /// Adds a delete.
    pub fn delete(&mut self, keyspace: Keyspace, key: &[u8]) -> &mut WriteBatch {
        self.push(OpRef { keyspace, key, change: Op::Delete })
    }

    /// Adds a blind update. The commit applies it to the key's value after the earlier writes of
    /// the batch. If it fails, the whole batch fails and changes nothing.
    /// `Client::write_batch_with_results` returns its result.
    pub fn update(&mut self, keyspace: Keyspace, key: &[u8], update: Update) -> &mut WriteBatch {
        self.defer(Deferred::Update { keyspace, key: key.to_vec(), update, owner: None, issued_ms: u64::MAX })
    }

    /// Adds an [`Update::Incr`].
    pub fn incr(&mut self, keyspace: Keyspace, key: &[u8], by: i64) -> &mut WriteBatch {
        self.update(keyspace, key, Update::Incr { by, expiry: Expiry::NEVER })
    }

    /// Adds an [`Update::Append`].
    pub fn append(&mut self, keyspace: Keyspace, key: &[u8], bytes: &[u8]) -> &mut WriteBatch {
        self.update(keyspace, key, Update::Append { bytes: bytes.to_vec(), expiry: Expiry::NEVER })
    }

    /// Adds an [`Update::DeleteIf`].
    pub fn delete_if(&mut self, keyspace: Keyspace, key: &[u8], condition: Condition) -> &mut WriteBatch {
        self.update(keyspace, key, Update::DeleteIf(condition))
    }

    /// Adds an [`Update::PutSequential`].
    pub fn put_sequential(&mut self, keyspace: Keyspace, prefix: &[u8], value: &[u8]) -> &mut WriteBatch {
        self.update(keyspace, prefix, Update::PutSequential { value: value.to_vec(), expiry: Expiry::NEVER })
    }

    /// Adds an [`Update::Expire`].
    pub fn expire(&mut self, keyspace: Keyspace, key: &[u8], expiry: Expiry) -> &mut WriteBatch {
        self.update(keyspace, key, Update::Expire(expiry))
    }

    /// Adds the deletion of all keys of a range, including the batch's earlier writes there; see
    /// `Client::delete_range`.
    pub fn delete_range(&mut self, range: impl Into<Range>) -> &mut WriteBatch {
        self.defer(Deferred::DeleteRange(range.into()))
    }

    /// Adds a call of a queue or saga. It runs at the commit and has a result like a blind update.
    /// If it fails, the batch writes nothing.
    pub fn call<T: Deferrable>(&mut self, call: Call<T>) -> &mut WriteBatch {
        self.defer(Deferred::call(call))
    }

    fn defer(&mut self, op: Deferred) -> &mut WriteBatch {
        let position = self.len();
        let deferred = self.deferred.get_or_insert_default();
        deferred.bytes += op.bytes();
        deferred.ops.push((position, op));
        self
    }

    /// Returns whether the batch has blind updates or range deletes.
    pub fn has_updates(&self) -> bool {
        self.deferred.is_some()
    }

    /// Returns the deferred operations, each with its position among all writes.
    pub(crate) fn deferred(&self) -> &[(usize, Deferred)] {
        self.deferred.as_ref().map_or(&[], |deferred| &deferred.ops)
    }

    /// Declares that the writes so far have distinct keys, which saves the search for duplicates.
    /// If a key does occur twice, watches report both writes.
    pub fn promise_distinct_keys(&mut self) {
        self.distinct = self.slots.len();
    }

    pub(crate) fn push(&mut self, op: OpRef<'_>) -> &mut WriteBatch {
        let slot = self.store(op);
        self.slots.push(slot);
        self
    }

    /// Replaces the write at index `at` and returns the old write's length in bytes. However often
    /// writes are replaced, the batch takes at most about twice the memory of its live writes.
    pub(crate) fn replace(&mut self, at: usize, op: OpRef<'_>) -> usize {
        let slot = self.slots[at];
        let old = slot.byte_len();
        debug_assert_eq!((slot.keyspace, self.key(&slot)), (op.keyspace, op.key), "a replacement has the same key");
        if let (Some(put), Op::Put { kind, expiry, value }) = (slot.put, op.change)
            && put.value_len == value.len()
        {
            let start = slot.start + slot.key_len;
            self.bytes[start..start + value.len()].copy_from_slice(value);
            self.slots[at].put = Some(Put { value_len: value.len(), kind, expiry });
            return old;
        }
        self.slots[at] = self.store(op);
        self.unused += old;
        // Compacting then costs no more than writing the replaced bytes did.
        if self.unused > UNUSED_MIN + self.byte_len() + self.slots.len() * size_of::<WriteSlot>() {
            self.compact();
        }
        old
    }

    /// Frees the memory of replaced writes.
    fn compact(&mut self) {
        // The buffer grows by as much again before the next compaction.
        let mut bytes = Vec::with_capacity(2 * self.byte_len() + UNUSED_MIN);
        for slot in &mut self.slots {
            let start = bytes.len();
            bytes.extend_from_slice(&self.bytes[slot.start..slot.start + slot.byte_len()]);
            slot.start = start;
        }
        self.bytes = bytes;
        self.unused = 0;
    }

    fn store(&mut self, op: OpRef<'_>) -> WriteSlot {
        let OpRef { keyspace, key, change } = op;
        let start = self.bytes.len();
        self.bytes.reserve(op.byte_len());
        self.bytes.extend_from_slice(key);
        let put = match change {
            Op::Put { kind, expiry, value } => {
                self.bytes.extend_from_slice(value);
                Some(Put { value_len: value.len(), kind, expiry })
            }
            Op::Delete => None,
        };
        WriteSlot { start, key_len: key.len(), put, keyspace, destination: Destination::LogAndMemory }
    }

    /// Returns the number of writes, including blind updates.
    pub fn len(&self) -> usize {
        self.slots.len() + self.deferred().len()
    }

    /// Returns the number of puts and deletes.
    pub(crate) fn plain_len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the size that counts towards [`BATCH_BYTES_MAX`](crate::BATCH_BYTES_MAX): the keys
    /// and values of all writes, and [`Update::bytes`] of each blind update.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.byte_len() + self.deferred.as_ref().map_or(0, |deferred| deferred.bytes)
    }

    /// Returns the keys of all puts and deletes, in order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.ops().map(|op| op.key)
    }

    /// Returns whether the batch has no writes.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.deferred.is_none()
    }

    /// Removes all writes, but keeps the allocated memory for reuse.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.slots.clear();
        self.distinct = 0;
        self.deferred = None;
        self.unused = 0;
    }

    /// Returns the total bytes of the puts and deletes, excluding replaced writes.
    pub(crate) fn byte_len(&self) -> usize {
        self.bytes.len() - self.unused
    }

    /// Iterates over the puts and deletes.
    pub(crate) fn ops(&self) -> impl Iterator<Item = OpRef<'_>> + Clone {
        self.slots.iter().map(|slot| self.op(slot))
    }

    pub(crate) fn routed_ops(&self) -> impl RoutedOps<'_> {
        self.slots.iter().map(|slot| (self.op(slot), slot.destination))
    }

    pub(crate) fn destination(&self, at: usize) -> Destination {
        self.slots[at].destination
    }

    pub(crate) fn set_destination(&mut self, at: usize, destination: Destination) {
        self.slots[at].destination = destination;
    }

    pub(crate) fn at(&self, at: usize) -> OpRef<'_> {
        self.op(&self.slots[at])
    }

    pub(crate) fn key_at(&self, at: usize) -> (Keyspace, &[u8]) {
        let slot = &self.slots[at];
        (slot.keyspace, self.key(slot))
    }

    fn key(&self, slot: &WriteSlot) -> &[u8] {
        &self.bytes[slot.start..slot.start + slot.key_len]
    }

    fn op(&self, slot: &WriteSlot) -> OpRef<'_> {
        let change = match slot.put {
            Some(Put { value_len, kind, expiry }) => {
                let start = slot.start + slot.key_len;
                Op::Put { kind, expiry, value: &self.bytes[start..start + value_len] }
            }
            None => Op::Delete,
        };
        OpRef { keyspace: slot.keyspace, key: self.key(slot), change }
    }

    /// Removes all but the last write of each key, preserving order. A secret seed prevents hash
    /// flooding.
    pub(crate) fn keep_last_of_each_key(&mut self, seed: u64) {
        if self.slots.len() <= self.distinct.max(1) {
            return;
        }
        let hash = |at: usize| {
            let (keyspace, key) = self.key_at(at);
            keyspace.hash(key, seed)
        };
        let mut last: HashTable<usize> = HashTable::with_capacity(self.slots.len());
        let mut superseded = Vec::new();
        for at in 0..self.slots.len() {
            match last.entry(hash(at), |seen| self.key_at(*seen) == self.key_at(at), |seen| hash(*seen)) {
                Entry::Occupied(mut seen) => superseded.push(std::mem::replace(seen.get_mut(), at)),
                Entry::Vacant(free) => {
                    free.insert(at);
                }
            }
        }
        if superseded.is_empty() {
            return;
        }
        superseded.sort_unstable();
        let (mut at, mut superseded) = (0, superseded.into_iter().peekable());
        self.slots.retain(|_| {
            at += 1;
            superseded.next_if_eq(&(at - 1)).is_none()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn writes_are_returned_as_they_were_added() {
        let mut batch = WriteBatch::new();
        batch.put(Keyspace(3), b"", b"").delete(Keyspace(0), b"gone");
        batch.put_full(Keyspace(0), b"key", b"value", Kind(7), Expiry::at_ms(5));
        let op = |keyspace, key, change| OpRef { keyspace: Keyspace(keyspace), key, change };
        let expected = [
            op(3, b"", Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: b"" }),
            op(0, b"gone", Op::Delete),
            op(0, b"key", Op::Put { kind: Kind(7), expiry: Expiry::at_ms(5), value: b"value" }),
        ];
        assert!(batch.ops().eq(expected));
        assert_eq!((batch.len(), batch.byte_len()), (3, 12));
        batch.clear();
        assert!(batch.is_empty() && batch.ops().next().is_none());
    }

    #[test]
    fn repeated_replacement_uses_bounded_memory() {
        fn put(value: &[u8]) -> OpRef<'_> {
            let change = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value };
            OpRef { keyspace: Keyspace(0), key: b"b", change }
        }
        let mut batch = WriteBatch::new();
        batch.put(Keyspace(0), b"a", b"first").put(Keyspace(0), b"b", b"");
        let mut old = 1;
        for round in 0..10_000_u32 {
            let value = vec![round as u8; 1000 + round as usize % 7];
            assert_eq!(batch.replace(1, put(&value)), old);
            old = 1 + value.len();
            assert_eq!((batch.at(1), batch.byte_len()), (put(&value), 6 + old));
            assert!(batch.bytes.capacity() < 4 * UNUSED_MIN, "{}", batch.bytes.capacity());
        }
        assert_eq!(batch.at(0).change, Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: b"first" });
    }

    proptest! {
        #[test]
        fn the_last_write_of_each_key_stays(writes in prop::collection::vec((0u8..6, 0u16..2, any::<bool>()), 0..40)) {
            let values: Vec<[u8; 1]> = (0..writes.len() as u8).map(|at| [at]).collect();
            let mut batch = WriteBatch::new();
            let mut last = HashMap::new();
            for (at, (key, keyspace, delete)) in writes.iter().enumerate() {
                let (key, keyspace) = (std::slice::from_ref(key), Keyspace(*keyspace));
                match delete {
                    true => batch.delete(keyspace, key),
                    false => batch.put(keyspace, key, &values[at]),
                };
                last.insert((keyspace, key), at);
            }
            let original = batch.clone();
            batch.keep_last_of_each_key(7);
            let expected = original.ops().enumerate().filter(|(at, op)| last[&(op.keyspace, op.key)] == *at);
            prop_assert!(batch.ops().eq(expected.map(|(_, op)| op)));
        }
    }
}
