//! A compact index of sampled skip list nodes, from which seeks start close to their target.
//!
//! Guards: nothing; a seek ends where it would without the index. Readers rebuild the index
//! whenever the list has doubled, but only after many seeks, so workloads without scans pay
//! nothing.

#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use corering_base::ids::Keyspace;

use super::fence::{SearchTree, fence};
use super::node::Node;
use super::skiplist::Skiplist;

/// Shorter lists are searched from their head.
const KEYS_MIN_LOG2: u32 = if cfg!(test) { 4 } else { 10 };
/// Number of indexes, one per doubling of the list. Larger lists keep using the last.
const SIZES: usize = 20;
/// The skip list level that is sampled (one key in four). A higher level is used if that gives too
/// many samples.
const LEVEL: usize = 1;
const SAMPLES_MAX: u64 = 16 << 10;
/// Seeks before the index is rebuilt. Together they take longer than the rebuild.
const SEEKS_BEFORE_REBUILD: u32 = if cfg!(test) { 4 } else { 256 };

/// The search index of one skip list.
#[derive(Default)]
pub struct SkiplistIndex {
    /// The samples for each size that the list has had.
    by_size: [OnceLock<NodeSamples>; SIZES],
    /// Seeks since the last build that would have benefited from a new one.
    searches: AtomicU32,
}

struct NodeSamples {
    fences: SearchTree,
    nodes: Box<[NonNull<u8>]>,
}

// SAFETY: the nodes belong to the memtable that owns this, and are safe to share (`node.rs`).
unsafe impl Send for NodeSamples {}
// SAFETY: as above.
unsafe impl Sync for NodeSamples {}

impl NodeSamples {
    fn build(list: Skiplist<'_>, keys: u64) -> NodeSamples {
        let level = (LEVEL..).find(|level| keys >> (2 * level) <= SAMPLES_MAX).expect("the number is finite");
        let (fences, nodes) =
            list.on_level(level).map(|node| (fence(node.keyspace(), node.key(), 0), node.as_ptr())).unzip();
        NodeSamples { fences: SearchTree::new(fences), nodes: Vec::into_boxed_slice(nodes) }
    }
}

impl SkiplistIndex {
    /// Returns a sampled node shortly before the key, if there is one. `keys` is the length of the
    /// list.
    ///
    /// # Safety
    /// Every call must pass the same list.
    pub unsafe fn node_before<'a>(
        &self,
        list: Skiplist<'a>,
        keys: u64,
        keyspace: Keyspace,
        key: &[u8],
    ) -> Option<Node<'a>> {
        let size = keys.checked_ilog2()?.checked_sub(KEYS_MIN_LOG2)?;
        let size = (size as usize).min(SIZES - 1);
        if self.by_size[size].get().is_none() && self.searches.fetch_add(1, Ordering::Relaxed) == SEEKS_BEFORE_REBUILD {
            // Concurrent seeks keep using the old samples.
            let _ = self.by_size[size].set(NodeSamples::build(list, keys));
            self.searches.store(0, Ordering::Relaxed);
        }
        let samples = self.by_size[..=size].iter().rev().find_map(OnceLock::get)?;
        // The last sample with a lower fence, which also has a lower key.
        let last = samples.fences.equal_range(fence(keyspace, key, 0)).start.checked_sub(1)?;
        // SAFETY: a node of this list, as the caller promises; publication through the `OnceLock`
        // ordered the loads.
        samples.nodes.get(last).map(|node| unsafe { Node::from_ptr(*node) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use corering_base::ids::CommitTs;
    use corering_format::block::Op;

    use super::*;
    use crate::mem_cursor::MemCursor;
    use crate::memtable::{KeyOrder, MemWriter};
    use crate::node::NewVersion;

    /// Some keys are spread evenly, and some cluster between two samples. The last bytes are beyond
    /// what a fence stores.
    fn key(i: u64) -> [u8; 24] {
        let scattered = i.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut key = [0; 24];
        match i % 3 {
            0 => key[..8].copy_from_slice(&scattered.to_be_bytes()),
            1 => key[16..].copy_from_slice(&scattered.to_be_bytes()),
            _ => key[..8].copy_from_slice(&((1 << 63) + i).to_be_bytes()),
        }
        key
    }

    #[test]
    fn indexed_seeks_match_plain_seeks() {
        const KEYSPACE: Keyspace = Keyspace(1);
        let mut writer = MemWriter::new(KeyOrder::Maintained, 7);
        let mut keys = BTreeSet::new();
        let mut cursor = MemCursor::new(Arc::clone(writer.table())).unwrap();
        let mut indexed_seeks = 0;
        for i in 0..3000 {
            writer.insert(KEYSPACE, &key(i), NewVersion { ts: CommitTs(i), op: Op::Delete });
            keys.insert(key(i));
            for probe in [key(i), key(i / 2), key(i + 1), [0xff; 24]] {
                indexed_seeks += usize::from(writer.table().seek_hint(KEYSPACE, &probe).is_some());
                cursor.seek(KEYSPACE, &probe);
                assert_eq!(cursor.key().map(|(_, key)| key), keys.range(probe..).next().map(|key| &key[..]));
                cursor.seek_before(KEYSPACE, &probe);
                assert_eq!(cursor.key().map(|(_, key)| key), keys.range(..probe).next_back().map(|key| &key[..]));
            }
        }
        assert!(indexed_seeks > 6000, "{indexed_seeks}");
    }
}
