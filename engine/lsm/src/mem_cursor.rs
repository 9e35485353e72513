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
use super::position::Position;
use super::skiplist::{Neighbours, prefetch_next};
use super::sorted::RawSortedView;

/// Prefetch distance in the sorted key array.
const AHEAD: usize = 12;
/// A skip list has no backward links. A step back searches for the previous node of this level and
/// collects the nodes from there, so one search serves 16 steps on average.
const BACKWARD_LEVEL: usize = 2;

/// A cursor over a memtable in key order.
pub struct MemCursor {
    table: Arc<Memtable>,
    /// For `KeyOrder::Deferred`: the sorted keys, once needed, and the cursor's index in them.
    sorted: Option<RawSortedView>,
    index: usize,
    at: Option<CurrentVersion>,
    /// The node at which the next seek starts, if known.
    seek_hint: Option<NonNull<u8>>,
    /// Consecutive skip list nodes for steps back. Valid if the last one is the current node.
    trail: Vec<NonNull<u8>>,
}

/// The current node and version, and the decoded entry.
struct CurrentVersion {
    node: NonNull<u8>,
    version: NonNull<u8>,
    position: Position,
}

// SAFETY: the pointers are a node and a version of `table`, which the cursor keeps alive; both are
// safe to share.
unsafe impl Send for MemCursor {}
// SAFETY: as above.
unsafe impl Sync for MemCursor {}

impl MemCursor {
    /// Creates an unpositioned cursor. Fails for an unordered memtable that is not sealed.
    #[inline]
    pub fn new(table: Arc<Memtable>) -> Result<MemCursor> {
        if !table.is_ordered() {
            return Err(Error::invalid("cannot scan an unordered memtable: it must be sealed first"));
        }
        Ok(MemCursor { table, sorted: None, index: 0, at: None, seek_hint: None, trail: Vec::new() })
    }

    #[inline]
    pub fn position(&self) -> Option<&Position> {
        self.at.as_ref().map(|at| &at.position)
    }

    pub fn max_ts(&self) -> corering_base::ids::CommitTs {
        self.table.max_ts()
    }

    /// The current version.
    pub fn entry(&self) -> Option<EntryRef<'_>> {
        self.position().map(Position::entry)
    }

    pub fn key(&self) -> Option<(Keyspace, &[u8])> {
        self.position().map(|position| (position.keyspace, position.key()))
    }

    /// Prepares a seek to this key by prefetching the node at which it will start.
    #[inline]
    pub fn prepare_seek(&mut self, keyspace: Keyspace, key: &[u8]) {
        self.seek_hint = self.table.seek_hint(keyspace, key).map(|node| {
            prefetch(node.as_ptr().as_ptr());
            node.as_ptr()
        });
    }

    /// The second prefetch stage: the successors of that node.
    pub fn prefetch_successors(&self) {
        // SAFETY: a node of `table`, kept by the cursor.
        self.seek_hint.map(|node| unsafe { Node::from_ptr(node) }).inspect(|node| prefetch_next(*node));
    }

    /// The nodes on both sides of the key, if the memtable has a skip list.
    #[inline]
    fn neighbours(&self, seek_hint: Option<NonNull<u8>>, keyspace: Keyspace, key: &[u8]) -> Option<Neighbours<'_>> {
        let list = self.table.skiplist()?;
        let from = match seek_hint {
            // SAFETY: a node of `table`, kept by the cursor.
            Some(node) => Some(unsafe { Node::from_ptr(node) }),
            None => self.table.seek_hint(keyspace, key),
        };
        Some(list.neighbours(from, keyspace, key))
    }

    /// Seeks to the newest version of the first key at or after `key`.
    pub fn seek(&mut self, keyspace: Keyspace, key: &[u8]) {
        let seek_hint = self.seek_hint.take();
        if let Some((_, not_before)) = self.neighbours(seek_hint, keyspace, key) {
            self.at = not_before.and_then(at_newest);
            return;
        }
        let sorted = self.table.sorted_keys();
        let index = sorted.seek(keyspace, key);
        (index..index + AHEAD).map_while(|ahead| sorted.get(ahead)).for_each(Node::prefetch);
        self.set_index(index);
    }

    /// Seeks to the newest version of the last key before `key`.
    pub fn seek_before(&mut self, keyspace: Keyspace, key: &[u8]) {
        let seek_hint = self.seek_hint.take();
        self.trail.clear();
        if let Some((before, _)) = self.neighbours(seek_hint, keyspace, key) {
            self.at = before.and_then(at_newest);
            return;
        }
        let sorted = self.table.sorted_keys();
        let end = sorted.seek(keyspace, key);
        (end.saturating_sub(AHEAD)..end).filter_map(|ahead| sorted.get(ahead)).for_each(Node::prefetch);
        // Index 0 wraps to an out-of-range index, which leaves the cursor unpositioned.
        self.set_index(end.wrapping_sub(1));
    }

    /// Moves to the newest version of the next key.
    #[inline(always)]
    pub fn next_key(&mut self) {
        let Some(at) = &self.at else { return };
        match &self.sorted {
            Some(sorted) => {
                let sorted = sorted.get();
                if let Some(ahead) = sorted.get(self.index + AHEAD) {
                    ahead.prefetch();
                }
                self.index += 1;
                let Some(at) = sorted.get(self.index).and_then(at_newest) else { return self.exhaust() };
                self.at = Some(at);
            }
            None => self.follow_link(at.node),
        }
    }

    /// A call, so that the stores of the usual case are not merged with it.
    #[cold]
    #[inline(never)]
    fn exhaust(&mut self) {
        self.at = None;
    }

    /// Moves to the successor of `from` in the skiplist.
    fn follow_link(&mut self, from: NonNull<u8>) {
        // SAFETY: a node of `table`, kept by the cursor.
        let node: Node<'_> = unsafe { Node::from_ptr(from) };
        let next = node.next(0);
        if let Some(next) = next {
            // Only the links reveal upcoming nodes: the next one, and a more distant one on the
            // level above.
            (0..next.height().min(2)).filter_map(|level| next.next(level)).for_each(Node::prefetch);
        }
        self.at = next.and_then(at_newest);
    }

    /// Moves to the newest version of the previous key. It may miss keys that were inserted after
    /// the cursor was created.
    #[inline(always)]
    pub fn prev_key(&mut self) {
        let Some(at) = &self.at else { return };
        match &self.sorted {
            Some(sorted) => {
                let sorted = sorted.get();
                if let Some(ahead) = self.index.checked_sub(AHEAD).and_then(|ahead| sorted.get(ahead)) {
                    ahead.prefetch();
                }
                self.index = self.index.wrapping_sub(1);
                self.at = sorted.get(self.index).and_then(at_newest);
            }
            None => {
                let node = at.node;
                if self.trail.pop() != Some(node) || self.trail.is_empty() {
                    self.collect_trail(node);
                }
                // SAFETY: a node of `table`, kept by the cursor.
                self.at = self.trail.last().and_then(|before| at_newest(unsafe { Node::from_ptr(*before) }));
            }
        }
    }

    /// Fills the trail with the nodes directly before `end`. It stays empty if there are none.
    #[inline(never)]
    fn collect_trail(&mut self, end: NonNull<u8>) {
        self.trail.clear();
        let Some(list) = self.table.skiplist() else { return };
        // SAFETY: a node of `table`, kept by the cursor.
        let end: Node<'_> = unsafe { Node::from_ptr(end) };
        let start = list.last_before(BACKWARD_LEVEL, end.full_key());
        let nodes = std::iter::successors(Some(start), |node| {
            // The level above reveals a more distant node, whose cache miss can overlap.
            (1..node.height().min(2)).filter_map(|level| node.next(level)).for_each(Node::prefetch);
            node.next(0).inspect(|next| next.prefetch())
        });
        let before = nodes.take_while(|node| *node != end).skip(usize::from(list.is_head(start)));
        self.trail.extend(before.map(Node::as_ptr));
    }

    /// Moves to the next older version of the same key. Returns false without moving if there is
    /// none.
    pub fn next_version(&mut self) -> bool {
        let Some(at) = &mut self.at else { return false };
        // SAFETY: a node of `table` and a version of it, kept by the cursor.
        let (node, version): (Node<'_>, Version<'_>) =
            unsafe { (Node::from_ptr(at.node), Version::from_ptr(at.version)) };
        let Some(older) = version.older() else { return false };
        *at = at_version(node, older);
        true
    }

    #[inline]
    fn set_index(&mut self, index: usize) {
        let sorted = self.table.sorted_keys();
        self.at = sorted.get(index).and_then(at_newest);
        self.index = index;
        // SAFETY: the keys of `table`, which the cursor keeps; once sorted they never change.
        self.sorted = Some(unsafe { RawSortedView::new(sorted) });
    }
}

#[inline]
fn at_newest(node: Node<'_>) -> Option<CurrentVersion> {
    Some(at_version(node, node.newest()?))
}

#[inline]
fn at_version(node: Node<'_>, version: Version<'_>) -> CurrentVersion {
    let entry = EntryRef { keyspace: node.keyspace(), key: node.key(), ts: version.ts(), op: version.op() };
    // SAFETY: key and value are in the arena of the memtable that the cursor keeps alive, and never
    // change.
    let position = unsafe { Position::new(&entry) };
    CurrentVersion { node: node.as_ptr(), version: version.as_ptr(), position }
}
