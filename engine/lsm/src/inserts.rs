//! Batched memtable inserts: a pipeline that prefetches for each version while earlier ones are
//! inserted.
//!
//! Guards: versions are inserted in the order pushed, and all are inserted once [`Inserts::finish`]
//! returns.

use corering_base::ids::Keyspace;

use super::memtable::MemWriter;
use super::node::NewVersion;

/// Pipeline depth. A cache miss takes about as long as ten inserts that hit.
const PIPELINE_DEPTH: usize = 16;
/// The index slot is prefetched on entry to the pipeline, and the node that it points to half-way
/// through.
const HALF_WAY: usize = PIPELINE_DEPTH / 2;

#[derive(Clone, Copy)]
struct PendingInsert<'a> {
    hash: u64,
    keyspace: Keyspace,
    key: &'a [u8],
    version: NewVersion<'a>,
}

/// A pipeline of versions to insert into a memtable.
pub struct Inserts<'w, 'a> {
    writer: &'w mut MemWriter,
    waiting: [Option<PendingInsert<'a>>; PIPELINE_DEPTH],
    /// Versions pushed so far. Modulo the depth, this is the next version's slot.
    pushed: usize,
}

impl<'w, 'a> Inserts<'w, 'a> {
    pub fn new(writer: &'w mut MemWriter) -> Inserts<'w, 'a> {
        Inserts { writer, waiting: [None; PIPELINE_DEPTH], pushed: 0 }
    }

    // Inlined, so that each field is stored directly in its slot. Copying the whole struct would
    // stall until its fields had left the CPU's store buffer, behind the cache misses of earlier
    // inserts.
    #[inline(always)]
    pub fn push(&mut self, keyspace: Keyspace, key: &'a [u8], version: NewVersion<'a>) {
        self.free_next_slot();
        let hash = self.writer.prefetch_slot(keyspace, key);
        self.waiting[self.pushed % PIPELINE_DEPTH] = Some(PendingInsert { hash, keyspace, key, version });
        self.pushed += 1;
    }

    /// Inserts the oldest pending version, if its slot is needed next.
    #[inline]
    fn free_next_slot(&mut self) {
        self.insert(self.pushed);
        self.prefetch_node(self.pushed + HALF_WAY);
    }

    #[inline]
    fn prefetch_node(&self, slot: usize) {
        if let Some(waiting) = &self.waiting[slot % PIPELINE_DEPTH] {
            self.writer.prefetch_node(waiting.hash);
        }
    }

    #[inline]
    fn insert(&mut self, slot: usize) {
        if let Some(PendingInsert { hash, keyspace, key, version }) = &self.waiting[slot % PIPELINE_DEPTH] {
            self.writer.insert_hashed(*hash, *keyspace, key, version);
        }
    }

    /// Inserts the remaining versions.
    pub fn finish(mut self) {
        for slot in self.pushed + HALF_WAY..self.pushed + PIPELINE_DEPTH {
            self.prefetch_node(slot);
        }
        (self.pushed..self.pushed + PIPELINE_DEPTH).for_each(|slot| self.insert(slot));
    }
}

/// Inserts all versions in order. A single version bypasses the pipeline.
pub fn insert_all<'a>(writer: &mut MemWriter, mut all: impl Iterator<Item = (Keyspace, &'a [u8], NewVersion<'a>)>) {
    let Some((keyspace, key, version)) = all.next() else { return };
    let Some(second) = all.next() else { return writer.insert(keyspace, key, version) };
    let mut inserts = Inserts::new(writer);
    inserts.push(keyspace, key, version);
    for (keyspace, key, version) in std::iter::once(second).chain(all) {
        inserts.push(keyspace, key, version);
    }
    inserts.finish();
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{CommitTs, Expiry, Kind};
    use corering_format::block::Op;
    use proptest::prelude::*;

    use super::*;
    use crate::KeyOrder;

    proptest! {
        /// Uses few keys, so that several versions of one key are pending at once.
        #[test]
        fn batched_inserts_equal_single_inserts(
            keys in prop::collection::vec(0u8..20, 0..100),
            cut in 0usize..100,
        ) {
            let values: Vec<[u8; 2]> = (0u16..100).map(u16::to_le_bytes).collect();
            let versions: Vec<_> = keys
                .iter()
                .enumerate()
                .map(|(at, key)| {
                    let op = match key % 5 {
                        0 => Op::Delete,
                        _ => Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &values[at] },
                    };
                    let keyspace = Keyspace(u16::from(key % 2));
                    (keyspace, std::slice::from_ref(key), NewVersion { ts: CommitTs(1 + at as u64 / 3), op })
                })
                .collect();
            let mut together = MemWriter::new(KeyOrder::Deferred, 7);
            let (first, second) = versions.split_at(cut.min(versions.len()));
            insert_all(&mut together, first.iter().copied());
            insert_all(&mut together, second.iter().copied());
            let mut single = MemWriter::new(KeyOrder::Deferred, 7);
            for (keyspace, key, version) in &versions {
                single.insert(*keyspace, key, *version);
            }
            let (together, single) = (together.seal(), single.seal());
            prop_assert_eq!(together.len(), single.len());
            prop_assert_eq!(together.keys(), single.keys());
            for (keyspace, key, _) in &versions {
                for ts in 0..40 {
                    let found = |table: &crate::Memtable| format!("{:?}", table.get(*keyspace, key, CommitTs(ts)));
                    prop_assert_eq!(found(&together), found(&single));
                }
            }
        }
    }
}
