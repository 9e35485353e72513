//! Finds a key's node without an order, a lock or a hop: open addressing over slots of one word each.
//!
//! Guards: a reader finds every node whose insertion happened before its search began, also while the index grows.
//! One writer; nothing is ever removed. A slot is empty or holds a node's pointer; in the bits that an address leaves free stand sixteen
//! bits of the hash (above) and at which try a free slot was found (below), so that a growing index seldom looks at its nodes.
//!
//! Growing is spread over the insertions that follow, so that no single one waits for it: a table of double length (or as long as the nodes
//! that are expected need) is published that still refers to its predecessor; each insertion moves a few slots; a reader that misses in the new
//! one looks in the old one. Old tables stay in the arena until it is dropped, together no larger than the last.

#![allow(unsafe_code)]

use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

use corering_base::prefetch::prefetch;

use super::arena::{ADDRESS_BITS, ALIGN, Arena, Bump};
use super::node::Node;

/// Slots of the first table, at least.
const SLOTS_MIN: usize = 64;
/// A new table is begun when more than 5/8 of the slots are taken.
const FULL_NUM: usize = 5;
const FULL_DEN: usize = 8;
/// So much before that its memory is asked for, in parts of the slots that may be taken.
const AHEAD_DEN: usize = 8;
/// Slots moved by one insertion. The old table has half the length, and is moved long before the new one is full.
const MOVE_STEP: usize = 8;

type Slot = AtomicPtr<u8>;

/// Slots that memory brings together.
const LINE: usize = 64 / size_of::<Slot>();
/// When slots are moved, memory is asked for those that come so many later.
const MOVE_AHEAD: usize = 4 * LINE;

#[repr(C)]
struct Slots {
    mask: usize,
    /// The predecessor while not all of its nodes are here, else null.
    older: AtomicPtr<Slots>,
    /// How many of the predecessor's slots have been moved. Changed by the writer, read again when it is gone.
    moved: AtomicUsize,
    first: *const Slot,
}

/// Above a node's address: the bits of its hash from this one on.
const TAG_MASK: usize = !((1 << ADDRESS_BITS) - 1);
const TAG_FROM: u32 = 16;
/// Below it: at which try a free slot was found, if before this one.
const TRY_MAX: usize = ALIGN - 1;
const _: () = assert!(TRY_MAX < LINE);
/// Of so many bits the place and the tag tell all.
const KNOWN_BITS: u32 = TAG_FROM + usize::BITS - ADDRESS_BITS;

fn tag_of(hash: usize) -> usize {
    hash << (ADDRESS_BITS - TAG_FROM) & TAG_MASK
}

fn address_of(slot: *mut u8) -> *mut u8 {
    slot.map_addr(|addr| addr & !(TAG_MASK | TRY_MAX))
}

/// The slot where a search for `hash` looks at a try: once around its cache line, then around the next. So most searches wait for one line.
fn place_at(hash: usize, at_try: usize) -> usize {
    let line = (hash & !(LINE - 1)).wrapping_add(at_try & !(LINE - 1));
    line | hash.wrapping_add(at_try) & (LINE - 1)
}

impl Slots {
    fn create<'a>(bump: &mut Bump, arena: &'a Arena, len: usize, older: *mut Slots) -> &'a Slots {
        assert!(len.is_power_of_two());
        let first = bump.alloc_zeroed_chunk(arena, len * size_of::<Slot>()).cast::<Slot>();
        let ptr = bump.alloc(arena, size_of::<Slots>()).cast::<Slots>();
        let slots =
            Slots { mask: len - 1, older: AtomicPtr::new(older), moved: AtomicUsize::new(0), first: first.as_ptr() };
        // SAFETY: room for one, aligned, just handed out; it lives as long as the arena. Zeroed slots are null pointers.
        unsafe {
            ptr.write(slots);
            ptr.as_ref()
        }
    }

    fn slot(&self, at: usize) -> &Slot {
        // SAFETY: `mask + 1` slots lie there, zeroed at birth and only used as atomics.
        unsafe { &*self.first.add(at & self.mask) }
    }

    fn insert(&self, hash: usize, node: NonNull<u8>) {
        let mut at_try = 0;
        while !self.slot(place_at(hash, at_try)).load(Ordering::Relaxed).is_null() {
            at_try += 1;
        }
        let slot = node.as_ptr().map_addr(|addr| addr | tag_of(hash) | at_try.min(TRY_MAX));
        self.slot(place_at(hash, at_try)).store(slot, Ordering::Release);
    }

    /// Whether what stands in a slot tells where its node belongs in a table of `len` slots, but for those far from their place.
    fn know_places_in(&self, len: usize) -> bool {
        self.mask.count_ones() >= TAG_FROM && len.trailing_zeros() <= KNOWN_BITS
    }

    /// The lower [`KNOWN_BITS`] of the hash of what was found at `at`.
    fn hash_at(&self, at: usize, found: *mut u8) -> Option<usize> {
        let at_try = found.addr() & TRY_MAX;
        let tag = (found.addr() & TAG_MASK) >> (ADDRESS_BITS - TAG_FROM);
        (at_try < TRY_MAX).then(|| at & !(LINE - 1) | at.wrapping_sub(at_try) & (LINE - 1) | tag)
    }

    #[inline(always)]
    fn find<'a>(&self, hash: u64, is: impl Fn(Node<'a>) -> bool) -> Option<Node<'a>> {
        let (hash, tag) = (hash as usize, tag_of(hash as usize));
        let mut at_try = 0;
        loop {
            let found = self.slot(place_at(hash, at_try)).load(Ordering::Acquire);
            if found.is_null() {
                return None;
            }
            if found.addr() & TAG_MASK == tag {
                let node = node_of(found)?;
                if is(node) {
                    return Some(node);
                }
            }
            at_try += 1;
        }
    }
}

fn node_of<'a>(slot: *mut u8) -> Option<Node<'a>> {
    let ptr = NonNull::new(address_of(slot))?;
    // SAFETY: slots hold nodes of the arena that holds the slots; each was loaded with acquire (or by the writer itself).
    Some(unsafe { Node::from_ptr(ptr) })
}

/// The index of a memtable, which keeps the arena beside it.
#[derive(Default)]
pub struct HashIndex {
    current: AtomicPtr<Slots>,
}

/// What only the writer knows of the index.
#[derive(Default)]
pub struct IndexWriter {
    len: usize,
    /// How many nodes the next table is made for, at least.
    expected: usize,
    /// With so many nodes something is due: a larger table, or its memory.
    due: usize,
}

impl IndexWriter {
    /// So many nodes are likely to come. They find room without growth; if others come instead, the index grows as ever.
    pub fn expecting(nodes: usize) -> IndexWriter {
        IndexWriter { expected: nodes, ..IndexWriter::default() }
    }

    /// So many are likely to be there in the end: when the index grows, it does so at once.
    pub fn expect(&mut self, nodes: usize) {
        self.expected = nodes;
    }

    /// Bytes that the first table takes, for nodes to come.
    pub fn first_bytes(&self) -> usize {
        self.slots_expected() * size_of::<Slot>()
    }

    fn slots_expected(&self) -> usize {
        (self.expected * FULL_DEN / FULL_NUM + 1).next_power_of_two().max(SLOTS_MIN)
    }
}

impl HashIndex {
    fn current<'a>(&self, _arena: &'a Arena) -> Option<&'a Slots> {
        let ptr = self.current.load(Ordering::Acquire);
        // SAFETY: null or a table in the arena, written before it was published.
        unsafe { ptr.as_ref() }
    }

    fn older<'a>(slots: &Slots, _arena: &'a Arena) -> Option<&'a Slots> {
        let ptr = slots.older.load(Ordering::Acquire);
        // SAFETY: as for `current`.
        unsafe { ptr.as_ref() }
    }

    /// The node with this hash that `is` the one looked for.
    #[inline(always)]
    pub fn find<'a>(&self, arena: &'a Arena, hash: u64, is: impl Fn(Node<'a>) -> bool) -> Option<Node<'a>> {
        let current = self.current(arena)?;
        // Before the search: when it is null here, then all of its nodes are in `current` already.
        let older = HashIndex::older(current, arena);
        current.find(hash, &is).or_else(|| older.and_then(|older| older.find(hash, &is)))
    }

    /// Asks for the slot where a search for `hash` begins, and while the index grows for that in the old table, too.
    pub fn prefetch_slot(&self, arena: &Arena, hash: u64) {
        let Some(current) = self.current(arena) else { return };
        let begin = |slots: &Slots| prefetch(std::ptr::from_ref(slots.slot(hash as usize)).cast());
        begin(current);
        if let Some(older) = HashIndex::older(current, arena) {
            begin(older);
        }
    }

    /// Asks for the first node that a search for `hash` will look at.
    pub fn prefetch_node(&self, arena: &Arena, hash: u64) {
        if let Some(node) = self.first(arena, hash) {
            prefetch(node.as_ptr().as_ptr());
        }
    }

    /// That node. It may be of another key.
    pub fn first<'a>(&self, arena: &'a Arena, hash: u64) -> Option<Node<'a>> {
        self.current(arena)?.find(hash, |_| true)
    }

    /// Adds a node that is not there yet, and moves a step of an unfinished growth. `hash_of` gives other nodes' hashes.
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
            move_step(current, older, hash_of);
        }
        current.insert(hash as usize, node.as_ptr());
        writer.len += 1;
    }

    /// Do what is due before the next node: the table that takes it.
    #[cold]
    fn grow<'a>(
        &self,
        writer: &mut IndexWriter,
        bump: &mut Bump,
        arena: &'a Arena,
        current: Option<&'a Slots>,
    ) -> &'a Slots {
        let room = |slots: usize| slots * FULL_NUM / FULL_DEN;
        let (slots, older) = match current {
            Some(current) if writer.len < room(current.mask + 1) => {
                arena.pool().expect(2 * (current.mask + 1) * size_of::<Slot>());
                writer.due = room(current.mask + 1);
                return current;
            }
            Some(current) => {
                assert!(current.older.load(Ordering::Relaxed).is_null(), "moved long before");
                (((current.mask + 1) * 2).max(writer.slots_expected()), std::ptr::from_ref(current).cast_mut())
            }
            None => (writer.slots_expected(), std::ptr::null_mut()),
        };
        writer.due = room(slots) - room(slots) / AHEAD_DEN;
        self.publish(Slots::create(bump, arena, slots, older))
    }

    fn publish<'a>(&self, slots: &'a Slots) -> &'a Slots {
        self.current.store(std::ptr::from_ref(slots).cast_mut(), Ordering::Release);
        slots
    }

    /// Every node whose insertion happened before this, in no order; one that is moved while the index grows may come twice. For
    /// any thread, beside the writer.
    pub fn nodes_so_far<'a>(&self, arena: &'a Arena) -> Nodes<'a> {
        let current = self.current(arena);
        // As in `find`: taken before `current` is looked through. What is moved stays in the old table, too.
        let older = current.and_then(|current| HashIndex::older(current, arena));
        Nodes { tables: [current, older].map(|table| table.map(|slots| (slots, 0))), arena: PhantomData }
    }

    /// How many places there are for [`HashIndex::node_at`].
    pub fn place_count(&self, arena: &Arena) -> usize {
        let Some(current) = self.current(arena) else { return 0 };
        let older = HashIndex::older(current, arena).map_or(0, |older| older.mask + 1);
        current.mask + 1 + older
    }

    /// The node at a place, beside the writer. Each node has one place, unless it is moved just now.
    pub fn node_at<'a>(&self, arena: &'a Arena, place: usize) -> Option<Node<'a>> {
        let current = self.current(arena)?;
        let Some(place) = place.checked_sub(current.mask + 1) else {
            return node_of(current.slot(place).load(Ordering::Acquire));
        };
        // What was moved from here has its place there.
        let older = HashIndex::older(current, arena)?;
        let is_here = (current.moved.load(Ordering::Relaxed)..=older.mask).contains(&place);
        if is_here { node_of(older.slot(place).load(Ordering::Acquire)) } else { None }
    }

    /// Every node once, in no order. Only when there is no writer any more.
    pub fn nodes<'a>(&self, arena: &'a Arena) -> Nodes<'a> {
        let current = self.current(arena);
        let older = current.and_then(|current| HashIndex::older(current, arena));
        let moved = current.map_or(0, |current| current.moved.load(Ordering::Relaxed));
        Nodes { tables: [current.map(|current| (current, 0)), older.map(|older| (older, moved))], arena: PhantomData }
    }
}

fn move_step<'a>(current: &Slots, older: &Slots, hash_of: impl Fn(Node<'a>) -> u64) {
    let start = current.moved.load(Ordering::Relaxed);
    let end = (start + MOVE_STEP).min(older.mask + 1);
    let ahead = start + MOVE_AHEAD;
    for slot in [older.slot(ahead), current.slot(ahead), current.slot(ahead + older.mask + 1)] {
        prefetch(std::ptr::from_ref(slot).cast());
    }
    let known = older.know_places_in(current.mask + 1);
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
    tables: [Option<(&'a Slots, usize)>; 2],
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
