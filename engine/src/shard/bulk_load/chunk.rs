//! A chunk: entries of a bulk load that are buffered in memory.

use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::prefetch::prefetch_ahead;
use corering_format::block::Op;
use corering_format::record::OpRef;

/// The position of an entry's key in the buffer, and its metadata. The value follows the key.
struct Slot {
    start: usize,
    key_len: u32,
    value_len: u32,
    expiry: Expiry,
    /// The order of arrival.
    number: u32,
    keyspace: Keyspace,
}

impl Slot {
    fn key<'a>(&self, bytes: &'a [u8]) -> (Keyspace, &'a [u8]) {
        (self.keyspace, &bytes[self.start..self.start + self.key_len as usize])
    }
}

/// Puts in the order of their arrival, until they are sorted.
#[derive(Default)]
pub(crate) struct Chunk {
    bytes: Vec<u8>,
    slots: Vec<Slot>,
}

impl Chunk {
    /// Appends a put whose sizes are within the engine's limits.
    #[inline]
    pub fn push(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) {
        let (start, key_len, value_len) = (self.bytes.len(), key.len() as u32, value.len() as u32);
        prefetch_ahead(self.bytes.as_ptr_range().end, key.len() + value.len());
        self.slots.push(Slot { start, key_len, value_len, expiry, number: self.slots.len() as u32, keyspace });
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    pub fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.slots.len() * size_of::<Slot>()
    }

    /// The bytes of all keys and values that were pushed.
    pub fn input_bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Sorts the entries by keyspace and key, and keeps only the last one of each key.
    pub fn sort(&mut self) {
        let Chunk { bytes, slots } = self;
        if slots.is_sorted_by(|a, b| a.key(bytes) < b.key(bytes)) {
            return;
        }
        slots.sort_unstable_by(|a, b| a.key(bytes).cmp(&b.key(bytes)).then(b.number.cmp(&a.number)));
        slots.dedup_by(|earlier, later| earlier.key(bytes) == later.key(bytes));
    }

    /// Returns the keyspace, key, value and expiry of each entry.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = (Keyspace, &[u8], &[u8], Expiry)> {
        self.slots.iter().map(|slot| {
            let (key, rest) = self.bytes[slot.start..].split_at(slot.key_len as usize);
            (slot.keyspace, key, &rest[..slot.value_len as usize], slot.expiry)
        })
    }

    pub fn ops(&self) -> impl DoubleEndedIterator<Item = OpRef<'_>> {
        self.entries().map(|(keyspace, key, value, expiry)| OpRef {
            keyspace,
            key,
            change: Op::Put { kind: Kind::BYTES, expiry, value },
        })
    }

    /// Empties the chunk for reuse. A buffer that a large value grew beyond `bytes` shrinks again.
    pub fn reset(&mut self, bytes: usize) {
        self.bytes.clear();
        self.slots.clear();
        self.bytes.shrink_to(bytes);
    }
}
