//! Keys of an ordered list that lie side by side, from which searches begin near what they look for.
//!
//! Guards: nothing; a search ends where it would have ended without them. Readers make them, anew whenever the list has twice as many keys, and
//! only once many have searched meanwhile: whoever never scans pays nothing.

#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use corering_base::ids::Keyspace;

use super::fence::{Ladder, fence};
use super::node::Node;
use super::skiplist::Skiplist;

/// Shorter lists are searched from their head.
const KEYS_MIN_LOG2: u32 = if cfg!(test) { 4 } else { 10 };
/// The largest list that has its own has two to this power as many.
const SIZES: usize = 20;
/// Nodes on this level, one key in four, are marks, or those on a higher one if there were too many.
const LEVEL: usize = 1;
const MARKS_MAX: u64 = 16 << 10;
/// So many searches do without before the next marks are made: together they take longer than that.
const SEARCHES: u32 = if cfg!(test) { 4 } else { 256 };

/// See the module. They belong to one list.
#[derive(Default)]
pub struct Waymarks {
    /// Those of each size that the list had.
    made: [OnceLock<Marks>; SIZES],
    /// Searches that would have had better marks since the last were made.
    searches: AtomicU32,
}

struct Marks {
    fences: Ladder,
    nodes: Box<[NonNull<u8>]>,
}

// SAFETY: nodes of the memtable that owns this; they are shared freely (`node.rs`).
unsafe impl Send for Marks {}
// SAFETY: as above.
unsafe impl Sync for Marks {}

impl Marks {
    fn of(list: Skiplist<'_>, keys: u64) -> Marks {
        let level = (LEVEL..).find(|level| keys >> (2 * level) <= MARKS_MAX).expect("the number is finite");
        let (fences, nodes) =
            list.on_level(level).map(|node| (fence(node.keyspace(), node.key(), 0), node.as_ptr())).unzip();
        Marks { fences: Ladder::new(fences), nodes: Vec::into_boxed_slice(nodes) }
    }
}

impl Waymarks {
    /// A node of the list, which has so many keys, that lies before this key, and close to it; none if there is no such mark.
    ///
    /// # Safety
    /// The list is always the same.
    pub unsafe fn before<'a>(&self, list: Skiplist<'a>, keys: u64, keyspace: Keyspace, key: &[u8]) -> Option<Node<'a>> {
        let size = keys.checked_ilog2()?.checked_sub(KEYS_MIN_LOG2)?;
        let size = (size as usize).min(SIZES - 1);
        if self.made[size].get().is_none() && self.searches.fetch_add(1, Ordering::Relaxed) == SEARCHES {
            // Whoever else searches meanwhile goes on with the old ones.
            let _ = self.made[size].set(Marks::of(list, keys));
            self.searches.store(0, Ordering::Relaxed);
        }
        let marks = self.made[..=size].iter().rev().find_map(OnceLock::get)?;
        // The last with a lower fence, whose key is lower, too.
        let last = marks.fences.alike(fence(keyspace, key, 0)).start.checked_sub(1)?;
        // SAFETY: a node of this list, as the caller promises; publication through the `OnceLock` ordered the loads.
        marks.nodes.get(last).map(|node| unsafe { Node::from_ptr(*node) })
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
    use crate::memtable::{MemWriter, Order};
    use crate::node::NewVersion;

    /// Some spread over all, some closer and closer to one place, between two marks; the last bytes lie behind what a fence has.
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
    fn searches_from_marks_end_where_others_do() {
        const KEYSPACE: Keyspace = Keyspace(1);
        let mut writer = MemWriter::new(Order::Kept, 7);
        let mut keys = BTreeSet::new();
        let mut cursor = MemCursor::new(Arc::clone(writer.table())).unwrap();
        let mut from_marks = 0;
        for i in 0..3000 {
            writer.insert(KEYSPACE, &key(i), NewVersion { ts: CommitTs(i), op: Op::Delete });
            keys.insert(key(i));
            for probe in [key(i), key(i / 2), key(i + 1), [0xff; 24]] {
                from_marks += usize::from(writer.table().near(KEYSPACE, &probe).is_some());
                cursor.seek(KEYSPACE, &probe);
                assert_eq!(cursor.key().map(|(_, key)| key), keys.range(probe..).next().map(|key| &key[..]));
                cursor.seek_before(KEYSPACE, &probe);
                assert_eq!(cursor.key().map(|(_, key)| key), keys.range(..probe).next_back().map(|key| &key[..]));
            }
        }
        assert!(from_marks > 6000, "{from_marks}");
    }
}
