//! The memtable's hash index: open addressing with one-word slots. Lookups need no key order, lock
//! or cross-thread request.
//!
//! Guards: a reader finds every node inserted before its search began, even while the index grows.
//! There is one writer, and nothing is removed. A slot is null or a node pointer. The pointer's
//! spare high bits hold 16 bits of the hash and its spare low bits the probe count, so a resize
//! rarely touches the nodes.
//!
//! Resizing is incremental, so that no single insert waits for it. A table of twice the size (or
//! large enough for the expected nodes) is published with a link to its predecessor. Each insert
//! migrates a few slots, and a reader that misses in the new table searches the old one. Old tables
//! stay in the arena until it is dropped; together they are no larger than the last.

#![allow(unsafe_code)]

use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

use corering_base::prefetch::prefetch;

use super::arena::{ADDRESS_BITS, ALIGN, Arena, Bump};
use super::node::Node;

/// Minimum number of slots in the first table.
const SLOTS_MIN: usize = 64;
/// The table grows when its load factor exceeds 5/8.
const FULL_NUM: usize = 5;
const FULL_DEN: usize = 8;
/// The next table's memory is announced when `1 / AHEAD_DEN` of the usable slots remain.
const AHEAD_DEN: usize = 8;
/// Slots migrated per insert. The old table is half the size, so migration ends long before the new
/// one is full.
const MOVE_STEP: usize = 8;

type Slot = AtomicPtr<u8>;

/// Slots per cache line.
const SLOTS_PER_LINE: usize = 64 / size_of::<Slot>();
/// Prefetch distance during migration, in slots.
const MOVE_AHEAD: usize = 4 * SLOTS_PER_LINE;

#[repr(C)]
struct SlotTable {
    mask: usize,
    /// The predecessor while migration is in progress, else null.
    older: AtomicPtr<SlotTable>,
    /// Number of the predecessor's slots migrated. Updated by the writer, and read again once the
    /// writer is gone.
    moved: AtomicUsize,
    first: *const Slot,
}

/// The bits above a node's address hold the hash bits from `TAG_FROM` upwards.
const TAG_MASK: usize = !((1 << ADDRESS_BITS) - 1);
const TAG_FROM: u32 = 16;
/// The bits below the address hold the probe count, saturated at this value.
const PROBE_MAX: usize = ALIGN - 1;
const _: () = assert!(PROBE_MAX < SLOTS_PER_LINE);
/// Number of low hash bits that can be recovered from a slot's index and tag.
const KNOWN_BITS: u32 = TAG_FROM + usize::BITS - ADDRESS_BITS;

fn tag_of(hash: usize) -> usize {
    hash << (ADDRESS_BITS - TAG_FROM) & TAG_MASK
}

fn address_of(slot: *mut u8) -> *mut u8 {
    slot.map_addr(|addr| addr & !(TAG_MASK | PROBE_MAX))
}

/// The slot for a given probe of `hash`. Probing wraps within one cache line before it moves to the
/// next, so most searches load one line.
fn probe_slot(hash: usize, probe: usize) -> usize {
    let line = (hash & !(SLOTS_PER_LINE - 1)).wrapping_add(probe & !(SLOTS_PER_LINE - 1));
    line | hash.wrapping_add(probe) & (SLOTS_PER_LINE - 1)
}

impl SlotTable {
    fn create<'a>(bump: &mut Bump, arena: &'a Arena, len: usize, older: *mut SlotTable) -> &'a SlotTable {
        assert!(len.is_power_of_two());
        let first = bump.alloc_zeroed_chunk(arena, len * size_of::<Slot>()).cast::<Slot>();
        let ptr = bump.alloc(arena, size_of::<SlotTable>()).cast::<SlotTable>();
        let slots = SlotTable {
            mask: len - 1,
            older: AtomicPtr::new(older),
            moved: AtomicUsize::new(0),
            first: first.as_ptr(),
        };
        // SAFETY: the allocation is fresh, aligned and large enough, and lives as long as the
        // arena. Zeroed slots are null pointers.
        unsafe {
            ptr.write(slots);
            ptr.as_ref()
        }
    }

    fn slot(&self, at: usize) -> &Slot {
        // SAFETY: the table has `mask + 1` slots, zeroed on creation and only accessed atomically.
        unsafe { &*self.first.add(at & self.mask) }
    }

    fn insert(&self, hash: usize, node: NonNull<u8>) {
        let mut probe = 0;
        while !self.slot(probe_slot(hash, probe)).load(Ordering::Relaxed).is_null() {
            probe += 1;
        }
        let slot = node.as_ptr().map_addr(|addr| addr | tag_of(hash) | probe.min(PROBE_MAX));
        self.slot(probe_slot(hash, probe)).store(slot, Ordering::Release);
    }

    /// Whether the slots alone determine their nodes' positions in a table of `len` slots, except
    /// where the probe count is saturated.
    fn can_rehash_from_slots(&self, len: usize) -> bool {
        self.mask.count_ones() >= TAG_FROM && len.trailing_zeros() <= KNOWN_BITS
    }

    /// Recovers the low [`KNOWN_BITS`] of the hash from the slot value `found` at index `at`.
    fn hash_at(&self, at: usize, found: *mut u8) -> Option<usize> {
        let probe = found.addr() & PROBE_MAX;
        let tag = (found.addr() & TAG_MASK) >> (ADDRESS_BITS - TAG_FROM);
        (probe < PROBE_MAX).then(|| at & !(SLOTS_PER_LINE - 1) | at.wrapping_sub(probe) & (SLOTS_PER_LINE - 1) | tag)
    }

    #[inline(always)]
    fn find<'a>(&self, hash: u64, matches: impl Fn(Node<'a>) -> bool) -> Option<Node<'a>> {
        let (hash, tag) = (hash as usize, tag_of(hash as usize));
        let mut probe = 0;
        loop {
            let found = self.slot(probe_slot(hash, probe)).load(Ordering::Acquire);
            if found.is_null() {
                return None;
            }
            if found.addr() & TAG_MASK == tag {
                let node = node_of(found)?;
                if matches(node) {
                    return Some(node);
                }
            }
            probe += 1;
        }
    }
}

fn node_of<'a>(slot: *mut u8) -> Option<Node<'a>> {
    let ptr = NonNull::new(address_of(slot))?;
    // SAFETY: slots hold nodes of the arena that holds the slots; each was loaded with acquire (or
    // by the writer itself).
    Some(unsafe { Node::from_ptr(ptr) })
}

/// The index of a memtable, which keeps the arena beside it.
#[derive(Default)]
pub struct HashIndex {
    current: AtomicPtr<SlotTable>,
}

/// Index state that only the writer uses.
#[derive(Default)]
pub struct IndexWriter {
    len: usize,
    /// Minimum number of nodes that the next table is sized for.
    expected: usize,
    /// The node count at which to grow the table or announce its memory.
    due: usize,
}

impl IndexWriter {
    /// Sizes the first table for `nodes` nodes. If more arrive, the index grows as usual.
    pub fn with_capacity(nodes: usize) -> IndexWriter {
        IndexWriter { expected: nodes, ..IndexWriter::default() }
    }

    /// Hints at the final node count, so that the next resize reaches that size directly.
    pub fn set_capacity_hint(&mut self, nodes: usize) {
        self.expected = nodes;
    }

    /// The size of the first table in bytes.
    #[inline]
    pub fn initial_bytes(&self) -> usize {
        self.slots_expected() * size_of::<Slot>()
    }

    #[inline]
    fn slots_expected(&self) -> usize {
        (self.expected * FULL_DEN / FULL_NUM + 1).next_power_of_two().max(SLOTS_MIN)
    }
}

impl HashIndex {
    #[inline]
    fn current<'a>(&self, _arena: &'a Arena) -> Option<&'a SlotTable> {
        let ptr = self.current.load(Ordering::Acquire);
        // SAFETY: null or a table in the arena, written before it was published.
        unsafe { ptr.as_ref() }
    }

    #[inline]
    fn older<'a>(slots: &SlotTable, _arena: &'a Arena) -> Option<&'a SlotTable> {
        let ptr = slots.older.load(Ordering::Acquire);
        // SAFETY: as for `current`.
        unsafe { ptr.as_ref() }
    }

    /// Finds the node with this hash that satisfies `matches`.
    #[inline(always)]
    pub fn find<'a>(&self, arena: &'a Arena, hash: u64, matches: impl Fn(Node<'a>) -> bool) -> Option<Node<'a>> {
        let current = self.current(arena)?;
        // Load this before the search: if it is null now, all old nodes are already in `current`.
        let older = HashIndex::older(current, arena);
        current.find(hash, &matches).or_else(|| older.and_then(|older| older.find(hash, &matches)))
    }

    /// Prefetches the first slot for `hash`, in the old table too during a resize.
    #[inline]
    pub fn prefetch_slot(&self, arena: &Arena, hash: u64) {
        let Some(current) = self.current(arena) else { return };
        let begin = |slots: &SlotTable| prefetch(std::ptr::from_ref(slots.slot(hash as usize)).cast());
        begin(current);
        if let Some(older) = HashIndex::older(current, arena) {
            begin(older);
        }
    }

    /// Prefetches the first candidate node for `hash`.
    pub fn prefetch_node(&self, arena: &Arena, hash: u64) {
        if let Some(node) = self.first_candidate(arena, hash) {
            prefetch(node.as_ptr().as_ptr());
        }
    }

    /// The first candidate node for `hash`. It may belong to another key.
    #[inline]
    pub fn first_candidate<'a>(&self, arena: &'a Arena, hash: u64) -> Option<Node<'a>> {
        self.current(arena)?.find(hash, |_| true)
    }

    /// Inserts a new node and advances any migration in progress. `hash_of` computes the hashes of
    /// other nodes.
    pub fn insert<'a>(
        &self,
        writer: &mut IndexWriter,
        bump: &mut Bump,
        arena: &'a Arena,
        hash: u64,
        node: Node<'a>,
        hash_of: impl Fn(Node<'a>) -> u64,
    ) {
        let current = match self.current(arena) {
            Some(current) if writer.len < writer.due => current,
            current => self.grow(writer, bump, arena, current),
        };
        if let Some(older) = HashIndex::older(current, arena) {
            migrate_step(current, older, hash_of);
        }
        current.insert(hash as usize, node.as_ptr());
        writer.len += 1;
    }

    /// Grows the table, or announces the memory for that. Returns the table for the next node.
    #[cold]
    fn grow<'a>(
        &self,
        writer: &mut IndexWriter,
        bump: &mut Bump,
        arena: &'a Arena,
        current: Option<&'a SlotTable>,
    ) -> &'a SlotTable {
        let capacity = |slots: usize| slots * FULL_NUM / FULL_DEN;
        let (slots, older) = match current {
            Some(current) if writer.len < capacity(current.mask + 1) => {
                arena.pool().announce(2 * (current.mask + 1) * size_of::<Slot>());
                writer.due = capacity(current.mask + 1);
                return current;
            }
            Some(current) => {
                assert!(current.older.load(Ordering::Relaxed).is_null(), "the previous migration has finished");
                (((current.mask + 1) * 2).max(writer.slots_expected()), std::ptr::from_ref(current).cast_mut())
            }
            None => (writer.slots_expected(), std::ptr::null_mut()),
        };
        writer.due = capacity(slots) - capacity(slots) / AHEAD_DEN;
        self.publish(SlotTable::create(bump, arena, slots, older))
    }

    fn publish<'a>(&self, slots: &'a SlotTable) -> &'a SlotTable {
        self.current.store(std::ptr::from_ref(slots).cast_mut(), Ordering::Release);
        slots
    }

    /// Iterates over all nodes inserted so far, unordered. A node being migrated may appear twice.
    /// Safe on any thread while the writer runs.
    pub fn nodes_so_far<'a>(&self, arena: &'a Arena) -> Nodes<'a> {
        let current = self.current(arena);
        // As in `find`, load this before iterating over `current`. Migrated nodes also stay in the
        // old table.
        let older = current.and_then(|current| HashIndex::older(current, arena));
        Nodes { tables: [current, older].map(|table| table.map(|slots| (slots, 0))), arena: PhantomData }
    }

    /// The number of slot indices for [`HashIndex::node_at`].
    pub fn slot_count(&self, arena: &Arena) -> usize {
        let Some(current) = self.current(arena) else { return 0 };
        let older = HashIndex::older(current, arena).map_or(0, |older| older.mask + 1);
        current.mask + 1 + older
    }

    /// The node in a slot; safe while the writer runs. Each node has one slot index, unless it is
    /// being migrated.
    pub fn node_at<'a>(&self, arena: &'a Arena, slot_index: usize) -> Option<Node<'a>> {
        let current = self.current(arena)?;
        let Some(slot_index) = slot_index.checked_sub(current.mask + 1) else {
            return node_of(current.slot(slot_index).load(Ordering::Acquire));
        };
        // Migrated nodes are counted in the new table.
        let older = HashIndex::older(current, arena)?;
        let is_here = (current.moved.load(Ordering::Relaxed)..=older.mask).contains(&slot_index);
        if is_here { node_of(older.slot(slot_index).load(Ordering::Acquire)) } else { None }
    }

    /// Iterates over every node once, unordered. The writer must be gone.
    pub fn nodes<'a>(&self, arena: &'a Arena) -> Nodes<'a> {
        let current = self.current(arena);
        let older = current.and_then(|current| HashIndex::older(current, arena));
        let moved = current.map_or(0, |current| current.moved.load(Ordering::Relaxed));
        Nodes { tables: [current.map(|current| (current, 0)), older.map(|older| (older, moved))], arena: PhantomData }
    }
}

fn migrate_step<'a>(current: &SlotTable, older: &SlotTable, hash_of: impl Fn(Node<'a>) -> u64) {
    let start = current.moved.load(Ordering::Relaxed);
    let end = (start + MOVE_STEP).min(older.mask + 1);
    let ahead = start + MOVE_AHEAD;
    for slot in [older.slot(ahead), current.slot(ahead), current.slot(ahead + older.mask + 1)] {
        prefetch(std::ptr::from_ref(slot).cast());
    }
    let known = older.can_rehash_from_slots(current.mask + 1);
    if !known {
        for at in end..(end + MOVE_STEP).min(older.mask + 1) {
            prefetch(address_of(older.slot(at).load(Ordering::Relaxed)));
        }
    }
    for at in start..end {
        let found = older.slot(at).load(Ordering::Relaxed);
        if let Some(node) = node_of(found) {
            let hash = if known { older.hash_at(at, found) } else { None };
            current.insert(hash.unwrap_or_else(|| hash_of(node) as usize), node.as_ptr());
        }
    }
    current.moved.store(end, Ordering::Relaxed);
    if end == older.mask + 1 {
        current.older.store(std::ptr::null_mut(), Ordering::Release);
    }
}

/// See [`HashIndex::nodes`].
pub struct Nodes<'a> {
    tables: [Option<(&'a SlotTable, usize)>; 2],
    arena: PhantomData<&'a Arena>,
}

impl<'a> Iterator for Nodes<'a> {
    type Item = Node<'a>;

    fn next(&mut self) -> Option<Node<'a>> {
        for table in &mut self.tables {
            let Some((slots, at)) = table else { continue };
            while *at <= slots.mask {
                let found = slots.slot(*at).load(Ordering::Acquire);
                *at += 1;
                if let Some(node) = node_of(found) {
                    return Some(node);
                }
            }
            *table = None;
        }
        None
    }
}
