//! A memtable cursor, positioned at one version of one key.
//!
//! Guards: a cursor owns its memtable, so it is `Send` and can outlive the call that created it.

#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::Keyspace;
use corering_base::prefetch::prefetch;
use corering_format::block::EntryRef;

use super::memtable::Memtable;
use super::node::{Node, Version};
use super::place::Place;
use super::skiplist::{Sides, prefetch_next};
use super::sorted::KeptKeys;

/// Prefetch distance in the sorted key array.
const AHEAD: usize = 12;

/// A cursor over a memtable in key order.
pub struct MemCursor {
    table: Arc<Memtable>,
    /// For `KeyOrder::Deferred`: the sorted keys, once needed, and the cursor's index in them.
    sorted: Option<KeptKeys>,
    index: usize,
    at: Option<At>,
    /// The node at which the next seek starts, if known.
    expected: Option<NonNull<u8>>,
}

/// The current node and version, and the decoded entry.
struct At {
    node: NonNull<u8>,
    version: NonNull<u8>,
    place: Place,
}

// SAFETY: the pointers are a node and a version of `table`, which the cursor keeps alive; both are
// safe to share.
unsafe impl Send for MemCursor {}
// SAFETY: as above.
unsafe impl Sync for MemCursor {}

impl MemCursor {
    /// Creates an unpositioned cursor. Fails for an unordered memtable that is not sealed.
    pub fn new(table: Arc<Memtable>) -> Result<MemCursor> {
        if !table.is_ordered() {
            return Err(Error::invalid("cannot scan an unordered memtable: it must be sealed first"));
        }
        Ok(MemCursor { table, sorted: None, index: 0, at: None, expected: None })
    }

    #[inline]
    pub fn place(&self) -> Option<&Place> {
        self.at.as_ref().map(|at| &at.place)
    }

    /// The current version.
    pub fn entry(&self) -> Option<EntryRef<'_>> {
        self.place().map(Place::entry)
    }

    pub fn key(&self) -> Option<(Keyspace, &[u8])> {
        self.place().map(|place| (place.keyspace, place.key()))
    }

    /// Prepares a seek to this key by prefetching the node at which it will start.
    pub fn expect(&mut self, keyspace: Keyspace, key: &[u8]) {
        self.expected = self.table.near(keyspace, key).map(|node| {
            prefetch(node.as_ptr().as_ptr());
            node.as_ptr()
        });
    }

    /// The second prefetch stage: the successors of that node.
    pub fn expect_next(&self) {
        // SAFETY: a node of `table`, kept by the cursor.
        self.expected.map(|node| unsafe { Node::from_ptr(node) }).inspect(|node| prefetch_next(*node));
    }

    /// The nodes on both sides of the key, if the memtable has a skip list.
    fn around(&self, expected: Option<NonNull<u8>>, keyspace: Keyspace, key: &[u8]) -> Option<Sides<'_>> {
        let list = self.table.skiplist()?;
        let from = match expected {
            // SAFETY: a node of `table`, kept by the cursor.
            Some(node) => Some(unsafe { Node::from_ptr(node) }),
            None => self.table.near(keyspace, key),
        };
        Some(list.around(from, keyspace, key))
    }

    /// Seeks to the newest version of the first key at or after `key`.
    pub fn seek(&mut self, keyspace: Keyspace, key: &[u8]) {
        let expected = self.expected.take();
        if let Some((_, not_before)) = self.around(expected, keyspace, key) {
            self.at = not_before.and_then(newest);
            return;
        }
        let sorted = self.table.sorted_keys();
        let index = sorted.seek(keyspace, key);
        (index..index + AHEAD).map_while(|ahead| sorted.get(ahead)).for_each(Node::prefetch);
        self.set_index(index);
    }

    /// Seeks to the newest version of the last key before `key`.
    pub fn seek_before(&mut self, keyspace: Keyspace, key: &[u8]) {
        let expected = self.expected.take();
        if let Some((before, _)) = self.around(expected, keyspace, key) {
            self.at = before.and_then(newest);
            return;
        }
        let sorted = self.table.sorted_keys();
        let behind = sorted.seek(keyspace, key);
        (behind.saturating_sub(AHEAD)..behind).filter_map(|ahead| sorted.get(ahead)).for_each(Node::prefetch);
        // Index 0 wraps to an out-of-range index, which leaves the cursor unpositioned.
        self.set_index(behind.wrapping_sub(1));
    }

    /// Moves to the newest version of the next key.
    #[inline]
    pub fn next_key(&mut self) {
        let Some(at) = &self.at else { return };
        match &self.sorted {
            Some(sorted) => {
                let sorted = sorted.get();
                if let Some(ahead) = sorted.get(self.index + AHEAD) {
                    ahead.prefetch();
                }
                self.index += 1;
                self.at = sorted.get(self.index).and_then(newest);
            }
            None => {
                // SAFETY: a node of `table`, kept by the cursor.
                let node: Node<'_> = unsafe { Node::from_ptr(at.node) };
                let next = node.next(0);
                if let Some(next) = next {
                    // Only the links reveal upcoming nodes: the next one, and a more distant one on
                    // the level above.
                    (0..next.height().min(2)).filter_map(|level| next.next(level)).for_each(Node::prefetch);
                }
                self.at = next.and_then(newest);
            }
        }
    }

    /// Moves to the newest version of the previous key.
    pub fn prev_key(&mut self) {
        let Some(at) = &self.at else { return };
        match &self.sorted {
            Some(sorted) => {
                let sorted = sorted.get();
                if let Some(ahead) = self.index.checked_sub(AHEAD).and_then(|ahead| sorted.get(ahead)) {
                    ahead.prefetch();
                }
                self.index = self.index.wrapping_sub(1);
                self.at = sorted.get(self.index).and_then(newest);
            }
            None => {
                // SAFETY: a node of `table`, kept by the cursor.
                let node: Node<'_> = unsafe { Node::from_ptr(at.node) };
                let sides = self.around(None, node.keyspace(), node.key());
                self.at = sides.and_then(|(before, _)| before).and_then(newest);
            }
        }
    }

    /// Moves to the next older version of the same key. Returns false without moving if there is
    /// none.
    pub fn older(&mut self) -> bool {
        let Some(at) = &mut self.at else { return false };
        // SAFETY: a node of `table` and a version of it, kept by the cursor.
        let (node, version): (Node<'_>, Version<'_>) =
            unsafe { (Node::from_ptr(at.node), Version::from_ptr(at.version)) };
        let Some(older) = version.older() else { return false };
        *at = found(node, older);
        true
    }

    fn set_index(&mut self, index: usize) {
        let sorted = self.table.sorted_keys();
        self.at = sorted.get(index).and_then(newest);
        self.index = index;
        // SAFETY: the keys of `table`, which the cursor keeps; once sorted they never change.
        self.sorted = Some(unsafe { KeptKeys::new(sorted) });
    }
}

#[inline]
fn newest(node: Node<'_>) -> Option<At> {
    Some(found(node, node.newest()?))
}

#[inline]
fn found(node: Node<'_>, version: Version<'_>) -> At {
    let entry = EntryRef { keyspace: node.keyspace(), key: node.key(), ts: version.ts(), op: version.op() };
    // SAFETY: key and value are in the arena of the memtable that the cursor keeps alive, and never
    // change.
    let place = unsafe { Place::new(&entry) };
    At { node: node.as_ptr(), version: version.as_ptr(), place }
}
