//! The memtable: the newest versions of a shard's keys, with one writer and non-blocking readers on
//! any thread.
//!
//! Guards: every read that starts after `insert` returns finds that version. A version stays valid
//! and unchanged while the memtable lives.
//! Does not: check expiry or decide which versions are visible; the reader passes `at`.

#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::{EntryRef, Op};

use super::Lookup;
use super::arena::{Arena, Bump, ChunkPool};
use super::hash_index::{HashIndex, IndexWriter};
use super::node::{NewVersion, Node};
use super::skiplist::{Finger, Skiplist, height_of};
use super::skiplist_index::SkiplistIndex;
use super::sorted::SortedKeys;

/// Whether a memtable can be read in key order while it is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyOrder {
    /// Each new key is linked into a skip list.
    Maintained,
    /// Inserts are cheaper; the keys are sorted after sealing, at the latest by the first ordered
    /// read.
    Deferred,
}

/// Versions of keys, newest first for each.
pub struct Memtable {
    arena: Arena,
    index: HashIndex,
    hash_seed: u64,
    order: KeyOrder,
    /// The head of the skip list, for `KeyOrder::Maintained`.
    list: Option<NonNull<u8>>,
    /// A search index over that skip list.
    list_index: SkiplistIndex,
    pub(super) sorted: SortedKeys,
    keys: AtomicU64,
    versions: AtomicU64,
    min_ts: AtomicU64,
    max_ts: AtomicU64,
    /// At least one version has an expiry.
    has_expiring: AtomicBool,
    /// The writer is gone.
    sealed: AtomicBool,
    /// A pinned value may keep it in memory after its flush.
    pub was_pinned: AtomicBool,
}

// SAFETY: `list` points into `arena`, which lives and moves with it (chunks stay in place); all
// else is Send.
unsafe impl Send for Memtable {}
// SAFETY: what `list` points at is only used through atomics or after publication (`node.rs`); all
// else is Sync.
unsafe impl Sync for Memtable {}

impl Memtable {
    #[inline]
    pub(super) fn hash(&self, keyspace: Keyspace, key: &[u8]) -> u64 {
        keyspace.hash(key, self.hash_seed)
    }

    pub fn hash_seed(&self) -> u64 {
        self.hash_seed
    }

    #[inline(always)]
    fn find(&self, keyspace: Keyspace, key: &[u8], hash: u64) -> Option<Node<'_>> {
        self.index.find(&self.arena, hash, |node| {
            // This is probably the right node, so load its value together with its key.
            node.prefetch();
            node.has_key(keyspace, key)
        })
    }

    /// The newest version at or before `at`.
    #[inline]
    pub fn get(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> Lookup<'_> {
        self.get_hashed(keyspace, key, self.hash(keyspace, key), at)
    }

    /// Same as `get`, given the key's [`Memtable::hash`].
    #[inline(always)]
    pub(super) fn get_hashed(&self, keyspace: Keyspace, key: &[u8], hash: u64, at: CommitTs) -> Lookup<'_> {
        match self.find(keyspace, key, hash).and_then(|node| node.version_at(at)) {
            Some(version) => Lookup::from_op(version.ts(), version.op()),
            None => Lookup::Missing,
        }
    }

    /// Prefetches the first index slot for a hash.
    #[inline]
    pub(super) fn prefetch_slot(&self, hash: u64) {
        self.index.prefetch_slot(&self.arena, hash);
    }

    /// The first candidate node for a hash, unless a resize has yet to migrate it. It may belong to
    /// another key.
    #[inline]
    pub(super) fn first_candidate(&self, hash: u64) -> Option<Node<'_>> {
        self.index.first_candidate(&self.arena, hash)
    }

    pub fn order(&self) -> KeyOrder {
        self.order
    }

    #[inline]
    pub fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::Acquire)
    }

    /// The last commit that the memtable covers; zero when empty.
    pub fn max_ts(&self) -> CommitTs {
        CommitTs(self.max_ts.load(Ordering::Acquire))
    }

    /// The first version's commit; `CommitTs::MAX` when empty.
    #[inline]
    pub fn min_ts(&self) -> CommitTs {
        CommitTs(self.min_ts.load(Ordering::Acquire))
    }

    /// The number of versions.
    #[inline]
    pub fn len(&self) -> u64 {
        self.versions.load(Ordering::Acquire)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of distinct keys.
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Acquire)
    }

    /// Whether any version has an expiry.
    pub fn has_expiring(&self) -> bool {
        self.has_expiring.load(Ordering::Acquire)
    }

    /// Bytes of memory in use.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.arena.used()
    }

    /// Whether the memtable can be read in key order: it has a skip list, or is sealed.
    #[inline]
    pub fn is_ordered(&self) -> bool {
        self.order == KeyOrder::Maintained || self.is_sealed()
    }

    pub(super) fn skiplist(&self) -> Option<Skiplist<'_>> {
        // SAFETY: created in `MemWriter::new` in this arena.
        self.list.map(|head| Skiplist::new(unsafe { Node::from_ptr(head) }))
    }

    /// For a memtable with a skip list: a node shortly before the key, if one is known.
    #[inline]
    pub(super) fn seek_hint(&self, keyspace: Keyspace, key: &[u8]) -> Option<Node<'_>> {
        // SAFETY: a memtable has one list.
        unsafe { self.list_index.node_before(self.skiplist()?, self.keys(), keyspace, key) }
    }

    /// Iterates over all keys, unordered. The memtable must be sealed.
    pub(super) fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        assert!(self.is_sealed(), "a memtable is sealed before its keys are sorted");
        self.index.nodes(&self.arena)
    }

    /// The number of slot indices for [`Memtable::newest_at`]. Each key has one.
    pub(super) fn slot_count(&self) -> usize {
        self.index.slot_count(&self.arena)
    }

    /// The newest version of the key in a slot; `None` if the slot is empty.
    pub(super) fn newest_at(&self, slot: usize) -> Option<EntryRef<'_>> {
        let node = self.index.node_at(&self.arena, slot)?;
        let newest = node.newest()?;
        Some(EntryRef { keyspace: node.keyspace(), key: node.key(), ts: newest.ts(), op: newest.op() })
    }

    /// Iterates over the newest version of every key present at the call, unordered. Safe while the
    /// writer runs; a key may appear twice.
    pub fn entries_so_far(&self) -> impl Iterator<Item = EntryRef<'_>> {
        self.index.nodes_so_far(&self.arena).filter_map(|node| {
            let newest = node.newest()?;
            Some(EntryRef { keyspace: node.keyspace(), key: node.key(), ts: newest.ts(), op: newest.op() })
        })
    }
}

/// The only writer of a memtable. Dropping it seals the memtable.
pub struct MemWriter {
    table: Arc<Memtable>,
    bump: Bump,
    index: IndexWriter,
    /// Points to nodes of `table`, which lives as long as the writer; see `erase_lifetime`.
    finger: Option<Finger<'static>>,
}

impl MemWriter {
    /// Creates an empty memtable. The seed prevents clients from choosing colliding keys.
    pub fn new(order: KeyOrder, hash_seed: u64) -> MemWriter {
        MemWriter::with_arena(Arena::default(), order, hash_seed)
    }

    /// Creates the first memtable of a series. Up to `pool_bytes_max` of their memory is pooled for
    /// their successors.
    pub fn with_pool(order: KeyOrder, hash_seed: u64, pool_bytes_max: u64) -> MemWriter {
        MemWriter::with_arena(Arena::new(Arc::new(ChunkPool::new(pool_bytes_max))), order, hash_seed)
    }

    /// The pool through which dropped memtables pass their memory to new ones.
    pub fn pool(&self) -> &Arc<ChunkPool> {
        self.table.arena.pool()
    }

    /// Creates the successor of this memtable. It shares the chunk pool and is sized for the same
    /// number of keys.
    pub fn next(&self, order: KeyOrder) -> MemWriter {
        let mut next = MemWriter::with_arena(Arena::new(Arc::clone(self.pool())), order, self.table.hash_seed);
        next.index = IndexWriter::with_capacity(self.table.keys() as usize);
        next
    }

    fn with_arena(arena: Arena, order: KeyOrder, hash_seed: u64) -> MemWriter {
        let mut bump = Bump::default();
        let list = match order {
            KeyOrder::Maintained => Some(Skiplist::create_head(&mut bump, &arena).as_ptr()),
            KeyOrder::Deferred => None,
        };
        let table = Memtable {
            arena,
            index: HashIndex::default(),
            hash_seed,
            order,
            list,
            list_index: SkiplistIndex::default(),
            sorted: SortedKeys::default(),
            keys: AtomicU64::new(0),
            versions: AtomicU64::new(0),
            min_ts: AtomicU64::new(u64::MAX),
            max_ts: AtomicU64::new(0),
            has_expiring: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
            was_pinned: AtomicBool::new(false),
        };
        let finger = list.map(|head| Skiplist::new(erase_lifetime(head)).finger());
        MemWriter { table: Arc::new(table), bump, index: IndexWriter::default(), finger }
    }

    pub fn table(&self) -> &Arc<Memtable> {
        &self.table
    }

    /// Bytes of memory in use.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.table.bytes()
    }

    /// The bytes that the first insert allocates for the hash index.
    #[inline]
    pub fn initial_index_bytes(&self) -> u64 {
        self.index.initial_bytes() as u64
    }

    /// Hints at the final number of keys.
    pub fn set_capacity_hint(&mut self, keys: usize) {
        self.index.set_capacity_hint(keys);
    }

    /// Adds a version, which must not be older than the key's newest. Within one commit, the later
    /// insert wins.
    #[inline]
    pub fn insert(&mut self, keyspace: Keyspace, key: &[u8], version: NewVersion<'_>) {
        self.insert_hashed(self.table.hash(keyspace, key), keyspace, key, &version);
    }

    /// Records that the memtable covers all commits up to this one, even those that left no
    /// version.
    pub fn advance_max_ts(&mut self, commit: CommitTs) {
        if commit > self.table.max_ts() {
            self.table.max_ts.store(commit.0, Ordering::Release);
        }
    }

    /// Prefetches the index slot of a key that is about to be inserted.
    #[inline]
    pub fn prefetch_key(&self, keyspace: Keyspace, key: &[u8]) {
        self.prefetch_slot(keyspace, key);
    }

    /// Same as [`MemWriter::prefetch_key`], and returns the key's hash.
    #[inline]
    pub(super) fn prefetch_slot(&self, keyspace: Keyspace, key: &[u8]) -> u64 {
        let hash = self.table.hash(keyspace, key);
        self.table.prefetch_slot(hash);
        hash
    }

    /// The second prefetch stage: the key's node, if it exists.
    #[inline]
    pub(super) fn prefetch_node(&self, hash: u64) {
        self.table.index.prefetch_node(&self.table.arena, hash);
    }

    /// Same as `insert`, given the hash that [`MemWriter::prefetch_slot`] returned for this key.
    pub(super) fn insert_hashed(&mut self, hash: u64, keyspace: Keyspace, key: &[u8], version: &NewVersion<'_>) {
        let table = &*self.table;
        // Update the range before publishing the version, so that a reader that sees the version
        // also sees the range.
        if version.ts < table.min_ts() {
            table.min_ts.store(version.ts.0, Ordering::Release);
        }
        let is_latest = version.ts >= table.max_ts();
        if is_latest {
            table.max_ts.store(version.ts.0, Ordering::Release);
        }
        if matches!(version.op, Op::Put { expiry, .. } if !expiry.is_never()) {
            table.has_expiring.store(true, Ordering::Release);
        }
        increment(&table.versions);
        let found = table.index.find(&table.arena, hash, |node| node.has_key(keyspace, key));
        if let Some(node) = found {
            // The latest commit cannot be older than the key's newest version, so skip the cache
            // miss of checking it.
            let newest = if is_latest { None } else { node.newest() };
            let newest = newest.map_or(CommitTs::ZERO, |newest| newest.ts());
            assert!(newest <= version.ts, "versions of a key ascend: {} after {newest}", version.ts);
            node.push(&mut self.bump, &table.arena, version);
            return;
        }
        let height = if self.finger.is_some() { height_of(hash) } else { 0 };
        let node = Node::create(&mut self.bump, &table.arena, keyspace, key, height, Some(version));
        let hash_of = |node: Node<'_>| table.hash(node.keyspace(), node.key());
        table.index.insert(&mut self.index, &mut self.bump, &table.arena, hash, node, hash_of);
        increment(&table.keys);
        if let (Some(finger), Some(head)) = (&mut self.finger, table.list) {
            Skiplist::new(erase_lifetime(head)).insert(finger, erase_lifetime(node.as_ptr()));
        }
    }

    /// Makes the memtable immutable.
    pub fn seal(self) -> Arc<Memtable> {
        Arc::clone(&self.table)
    }
}

impl Drop for MemWriter {
    fn drop(&mut self) {
        self.table.sealed.store(true, Ordering::Release);
    }
}

/// There is one writer, so the update need not be atomic.
fn increment(count: &AtomicU64) {
    count.store(count.load(Ordering::Relaxed) + 1, Ordering::Release);
}

/// A node with its lifetime erased, for the writer's own finger.
fn erase_lifetime(node: NonNull<u8>) -> Node<'static> {
    // SAFETY: only called with nodes of the writer's own memtable; the finger that keeps them is a
    // private field of the writer, beside the `Arc` that keeps the arena, and is used only in its
    // methods.
    unsafe { Node::from_ptr(node) }
}

#[cfg(test)]
#[path = "memtable_tests.rs"]
mod tests;
