//! An operation's write set for one shard.
//!
//! Guards: each key occurs once, with its last write. Most operations write few keys. These are
//! searched linearly and stored in the form that the log takes, so a write needs no allocation of
//! its own.

use corering_base::ids::Keyspace;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_lsm::collection::recent::CacheTicket;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use crate::write_batch::{Destination, RoutedOps, WriteBatch};

/// Up to this many writes, a key is found by linear search.
const LINEAR_SEARCH_MAX: usize = 12;
/// Initial capacity for keys and values, so that a few small writes cause no reallocation.
const INITIAL_BYTES: usize = 256;
/// Initial capacity of the index. Each time it grows, all keys are rehashed.
const INDEX_CAPACITY_MIN: usize = 4 * LINEAR_SEARCH_MAX;

#[derive(Clone, Debug)]
pub(crate) struct WriteSet {
    batch: WriteBatch,
    /// The position of each key's write, once there are too many for linear search.
    index: HashTable<usize>,
    /// A secret hash seed, so that clients cannot pick keys that collide.
    seed: u64,
}

impl WriteSet {
    pub fn new(seed: u64) -> WriteSet {
        WriteSet { batch: WriteBatch::new(), index: HashTable::new(), seed }
    }

    pub fn is_empty(&self) -> bool {
        self.batch.plain_len() == 0
    }

    pub fn len(&self) -> usize {
        self.batch.plain_len()
    }

    pub fn byte_len(&self) -> usize {
        self.batch.byte_len()
    }

    /// Returns the `nth` key that was written.
    pub fn key_at(&self, nth: usize) -> (Keyspace, &[u8]) {
        self.batch.key_at(nth)
    }

    #[inline]
    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Option<Op<'_>> {
        self.find(keyspace, key).map(|at| self.batch.at(at).change)
    }

    /// Reserves capacity for `writes` more writes whose keys and values total `bytes` bytes.
    pub fn reserve(&mut self, writes: usize, bytes: usize) {
        let WriteSet { batch, index, seed } = self;
        batch.reserve(writes, bytes);
        if batch.plain_len() + writes > LINEAR_SEARCH_MAX {
            index.reserve(batch.plain_len() + writes - index.len(), |at| hash_at(batch, *at, *seed));
        }
    }

    /// Puts or deletes a key, replacing any earlier write to it. Returns the size of the replaced
    /// write.
    pub fn write(&mut self, op: OpRef<'_>) -> usize {
        self.write_to(op, Destination::LogAndMemory)
    }

    pub fn write_to(&mut self, op: OpRef<'_>, destination: Destination) -> usize {
        let (at, replaced) = self.store(op);
        self.batch.set_destination(at, destination);
        replaced
    }

    /// Appends one of the final writes, without indexing it. Its key must have no other write, and
    /// is never looked up.
    pub fn append(&mut self, op: OpRef<'_>, destination: Destination) {
        self.batch.push(op);
        self.batch.set_destination(self.batch.plain_len() - 1, destination);
    }

    /// Reserves capacity for `writes` final writes whose keys and values total `bytes` bytes.
    pub fn reserve_last(&mut self, writes: usize, bytes: usize) {
        self.batch.reserve(writes, bytes);
    }

    /// Returns the destination of a key's last write.
    pub fn destination(&self, keyspace: Keyspace, key: &[u8]) -> Option<Destination> {
        self.find(keyspace, key).map(|at| self.batch.destination(at))
    }

    /// Stores a write. Returns its position and the size of the write that it replaced.
    fn store(&mut self, op: OpRef<'_>) -> (usize, usize) {
        let WriteSet { batch, index, seed } = self;
        let (keyspace, key) = (op.keyspace, op.key);
        let is = |at: usize| batch.key_at(at) == (keyspace, key);
        if index.is_empty() {
            if let Some(at) = (0..batch.plain_len()).find(|at| is(*at)) {
                return (at, batch.replace(at, op));
            }
            if batch.plain_len() == 0 {
                batch.reserve(1, op.byte_len().max(INITIAL_BYTES));
            }
            batch.push(op);
            if batch.plain_len() > LINEAR_SEARCH_MAX {
                index.reserve(INDEX_CAPACITY_MIN, |at| hash_at(batch, *at, *seed));
                for at in 0..batch.plain_len() {
                    index.insert_unique(hash_at(batch, at, *seed), at, |at| hash_at(batch, *at, *seed));
                }
            }
            return (batch.plain_len() - 1, 0);
        }
        match index.entry(keyspace.hash(key, *seed), |at| is(*at), |at| hash_at(batch, *at, *seed)) {
            Entry::Occupied(occupied) => (*occupied.get(), batch.replace(*occupied.get(), op)),
            Entry::Vacant(free) => {
                free.insert(batch.plain_len());
                batch.push(op);
                (batch.plain_len() - 1, 0)
            }
        }
    }

    #[inline(always)]
    fn find(&self, keyspace: Keyspace, key: &[u8]) -> Option<usize> {
        let is = |at: usize| self.batch.key_at(at) == (keyspace, key);
        if self.index.is_empty() {
            return (0..self.batch.plain_len()).find(|at| is(*at));
        }
        self.index.find(keyspace.hash(key, self.seed), |at| is(*at)).copied()
    }

    pub fn ops(&self) -> impl Iterator<Item = OpRef<'_>> + Clone {
        self.batch.ops()
    }

    pub fn bound(&self) -> impl RoutedOps<'_> {
        self.batch.routed_ops()
    }

    #[inline]
    pub fn into_batch(self) -> WriteBatch {
        self.batch
    }

    /// Takes the writes, and tags them with the mark of their client.
    pub fn take(&mut self, writer_tag: u64) -> WriteSet {
        let mut taken = std::mem::replace(self, WriteSet::new(self.seed));
        taken.batch.writer_tag = writer_tag;
        taken
    }

    pub fn writer_tag(&self) -> u64 {
        self.batch.writer_tag
    }

    /// Attaches the ticket of a collection that is cached for later operations.
    pub fn set_recent(&mut self, recent: CacheTicket) {
        self.batch.cache_ticket = recent;
    }

    pub fn recent(&self) -> CacheTicket {
        self.batch.cache_ticket
    }
}

/// Hashes the key of one of a batch's writes.
fn hash_at(batch: &WriteBatch, at: usize, seed: u64) -> u64 {
    let (keyspace, key) = batch.key_at(at);
    keyspace.hash(key, seed)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use corering_base::ids::{Expiry, Kind};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Uses enough keys to cover both linear search and the index.
        #[test]
        fn each_key_has_its_last_write(
            writes in prop::collection::vec((0u8..40, 0u16..2, any::<bool>()), 0..80),
            (capacity, reserve_at) in (0usize..40, 0usize..80),
        ) {
            let values: Vec<[u8; 1]> = (0..writes.len() as u8).map(|at| [at]).collect();
            let mut set = WriteSet::new(7);
            let mut last = BTreeMap::new();
            for (at, (key, keyspace, delete)) in writes.iter().enumerate() {
                if at == reserve_at {
                    set.reserve(capacity, capacity);
                }
                let (key, keyspace) = (std::slice::from_ref(key), Keyspace(*keyspace));
                let change = match delete {
                    true => Op::Delete,
                    false => Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &values[at] },
                };
                set.write(OpRef { keyspace, key, change });
                last.insert((keyspace, key), change);
                prop_assert_eq!(set.get(keyspace, key), Some(change));
            }
            prop_assert_eq!(set.get(Keyspace(2), &[0]), None);
            let all: BTreeMap<_, _> = set.ops().map(|op| ((op.keyspace, op.key), op.change)).collect();
            prop_assert_eq!(set.ops().count(), all.len());
            prop_assert_eq!(all, last);
        }
    }
}
