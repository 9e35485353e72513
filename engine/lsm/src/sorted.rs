//! The key order of a sealed memtable that kept none while it was written.
//!
//! Guards: it is sorted once, and then never changes. The shard's own thread sorts in small steps between which it serves others; a
//! reader that cannot wait does all that are left at one go.

#![allow(unsafe_code)]

use std::cmp::Ordering;
use std::ptr::NonNull;
use std::sync::OnceLock;

use corering_base::ids::Keyspace;
use corering_base::prefetch::prefetch;
use parking_lot::Mutex;

use super::fence::{KEPT as FENCED, Ladder, behind, fence};
use super::memtable::Memtable;
use super::node::Node;

/// The most keys sorted in one step, as many as [`Sorter::sort`] can number. Like the next two: some hundred microseconds.
const SORTED: usize = 4096;
/// Keys divided in one step.
const DIVIDED: usize = 1024;
/// Keys that tell how all are spread.
const SURVEYED: usize = 2048;
/// One in so many keys is sampled: the others between two are touched at once, and cost one miss together.
const SAMPLED: usize = 16;
/// Into so many buckets keys are divided at a time: what is searched and written to for it stays in the processor's cache.
const FANOUT: usize = if cfg!(test) { 4 } else { 256 };
/// Keys for which a bucket takes memory at a time. Memory that was never used costs most at the first touch: this spreads it over all steps.
const PIECE: usize = 32;
/// The bits of a number that is sorted which say where its key is.
const PLACE: u128 = u16::MAX as u128;
const _: () = assert!(SORTED as u128 <= PLACE);
/// How many keys ahead memory is asked for while their beginnings are read.
const AHEAD: usize = 16;

/// Sorted once, on demand.
#[derive(Default)]
pub struct SortedKeys {
    keys: OnceLock<Keys>,
    /// What was begun and waits for its next step.
    begun: Mutex<Option<Begun>>,
}

/// Of the memtable that has it.
struct Begun(Sorter<'static>);

// SAFETY: a sorter has nodes and slots of the memtable's arena, which are shared freely (`node.rs`, `hash_index.rs`).
unsafe impl Send for Begun {}

impl Begun {
    fn new(table: &Memtable) -> Begun {
        // SAFETY: a sorter keeps no reference to the memtable itself, only to what lies in its arena. That stays in place until the memtable is
        // dropped, and with it what was begun, which then looks at none of it.
        Begun(Sorter::new(unsafe { NonNull::from(table).as_ref() }))
    }
}

/// What came of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SortStep {
    /// So many keys were divided for the first time, or sorted, so that each is counted twice.
    Did(usize),
    /// A reader does what is left.
    Taken,
    /// All is sorted.
    Done,
}

struct Keys {
    nodes: Vec<NonNull<u8>>,
    /// The beginning of every [`SAMPLED`]th key, the first among them: a search touches these, which lie together, and few
    /// nodes.
    samples: Ladder,
}

// SAFETY: nodes of the memtable that owns this; they are shared freely (`node.rs`).
unsafe impl Send for Keys {}
// SAFETY: as above.
unsafe impl Sync for Keys {}

/// A view of a memtable's keys in order.
#[derive(Clone, Copy)]
pub struct Sorted<'a> {
    keys: &'a Keys,
}

/// The view of one who keeps the memtable by other means than a borrow.
pub struct KeptKeys(NonNull<Keys>);

impl KeptKeys {
    /// # Safety
    /// Whoever has it keeps the memtable for as long as it is used.
    pub unsafe fn new(sorted: Sorted<'_>) -> KeptKeys {
        KeptKeys(NonNull::from(sorted.keys))
    }

    #[inline]
    pub fn get(&self) -> Sorted<'_> {
        // SAFETY: the promise given to `new`; once published, keys stay in their place and never change.
        Sorted { keys: unsafe { self.0.as_ref() } }
    }
}

impl Memtable {
    /// The keys in order; sorts them now if nobody has. Only of a sealed memtable without an order of its own.
    pub(super) fn sorted_keys(&self) -> Sorted<'_> {
        if self.sorted.keys.get().is_none() {
            let mut begun = self.sorted.begun.lock();
            while self.step_on(&mut begun).is_some() {}
        }
        Sorted { keys: self.sorted.keys.get().expect("sorted") }
    }

    /// Whether an ordered read would have to sort first.
    pub fn is_unsorted(&self) -> bool {
        self.skiplist().is_none() && self.sorted.keys.get().is_none()
    }

    /// Sorts some of the keys, for ordered reads to come. Only of a sealed memtable.
    pub fn sort_step(&self) -> SortStep {
        if !self.is_unsorted() {
            return SortStep::Done;
        }
        match self.sorted.begun.try_lock() {
            Some(mut begun) => self.step_on(&mut begun).map_or(SortStep::Done, SortStep::Did),
            None => SortStep::Taken,
        }
    }

    /// Does the next step; none when all is sorted, and readers have it.
    fn step_on(&self, begun: &mut Option<Begun>) -> Option<usize> {
        if self.sorted.keys.get().is_some() {
            return None;
        }
        // Taken out, so that nobody goes on with what a panic left half done.
        let mut sorter = begun.take().unwrap_or_else(|| Begun::new(self));
        let did = sorter.0.step();
        match did {
            Some(_) => *begun = Some(sorter),
            None => _ = self.sorted.keys.set(sorter.0.finish()),
        }
        did
    }
}

impl<'a> Sorted<'a> {
    #[inline]
    pub fn get(self, at: usize) -> Option<Node<'a>> {
        // SAFETY: a node of the memtable that `self` borrows; publication through the `OnceLock` ordered the loads.
        self.keys.nodes.get(at).map(|node| unsafe { Node::from_ptr(*node) })
    }

    /// The place of the first key not before this one.
    pub fn seek(self, keyspace: Keyspace, key: &[u8]) -> usize {
        let Keys { nodes, samples } = self.keys;
        let same = samples.alike(fence(keyspace, key, 0));
        // All before the last sample that is lower come before the key, all from the first that is higher on behind it.
        let start = same.start.saturating_sub(1) * SAMPLED;
        let end = (same.end * SAMPLED).min(nodes.len());
        let among = &nodes[start..end];
        // SAFETY: as in `get`.
        let node_of = |node: &NonNull<u8>| -> Node<'a> { unsafe { Node::from_ptr(*node) } };
        if among.len() <= SAMPLED {
            among.iter().for_each(|node| prefetch(node.as_ptr()));
        }
        start + among.partition_point(|node| node_of(node).full_key() < (keyspace, key))
    }
}

/// A key with its beginning beside it, so that most comparisons touch no other memory.
#[derive(Clone, Copy)]
struct Item<'a> {
    prefix: u128,
    /// What stands behind the prefix.
    more: u64,
    node: Node<'a>,
}

const _: () = assert!(size_of::<Item<'_>>() == 32);

impl<'a> Item<'a> {
    fn of(node: Node<'a>) -> Item<'a> {
        let key = node.key();
        Item { prefix: fence(node.keyspace(), key, 0), more: u64::from_be_bytes(behind(key, FENCED)), node }
    }

    /// The key's beginning without its first `shared` bits.
    fn behind(&self, shared: u32) -> u128 {
        let more = u128::from(self.more) << u64::BITS;
        let shifted = |bits: u128, by: u32| bits.checked_shl(by).unwrap_or(0);
        shifted(self.prefix, shared) | more.checked_shr(u128::BITS - shared).unwrap_or(0)
    }
}

impl Ord for Item<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let begin = self.prefix.cmp(&other.prefix).then(self.more.cmp(&other.more));
        begin.then_with(|| self.node.key().cmp(other.node.key()))
    }
}

impl PartialOrd for Item<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Item<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Item<'_> {}

/// The keys' beginnings, while the memory of those further on is asked for: they lie in no order.
fn items(nodes: Vec<Node<'_>>) -> Vec<Item<'_>> {
    let item = |(at, node): (usize, &_)| {
        if let Some(ahead) = nodes.get(at + AHEAD) {
            ahead.prefetch_key();
        }
        Item::of(*node)
    };
    nodes.iter().enumerate().map(item).collect()
}

/// Keys in no order, which take memory as they come.
#[derive(Default)]
struct Bucket<'a> {
    pieces: Vec<Vec<Item<'a>>>,
    len: usize,
}

impl<'a> Bucket<'a> {
    #[inline]
    fn push(&mut self, item: Item<'a>) {
        if self.len.is_multiple_of(PIECE) {
            self.pieces.push(Vec::with_capacity(PIECE));
        }
        self.pieces[self.len / PIECE].push(item);
        self.len += 1;
    }

    fn items(self) -> impl Iterator<Item = Item<'a>> {
        self.pieces.into_iter().flatten()
    }
}

/// Keys being divided into buckets, each of which lies before the next. They come in no order (a memtable's index has none, nor have the buckets
/// that were filled from it), so that the first of them tell how all are spread.
struct Division<'a> {
    from: Undivided<'a>,
    /// The least key of each bucket but the first, and their prefixes.
    bounds: Vec<Item<'a>>,
    prefixes: Ladder,
    /// Empty before the first step.
    buckets: Vec<Bucket<'a>>,
    len: usize,
}

enum Undivided<'a> {
    Table(Box<dyn Iterator<Item = Node<'a>> + 'a>),
    Bucket(Box<dyn Iterator<Item = Item<'a>> + 'a>),
}

impl<'a> Division<'a> {
    fn of_table(table: &'a Memtable) -> Division<'a> {
        Division::new(Undivided::Table(Box::new(table.nodes())), table.keys() as usize)
    }

    fn of_bucket(bucket: Bucket<'a>) -> Division<'a> {
        let len = bucket.len;
        Division::new(Undivided::Bucket(Box::new(bucket.items())), len)
    }

    fn new(from: Undivided<'a>, len: usize) -> Division<'a> {
        Division { from, bounds: Vec::new(), prefixes: Ladder::default(), buckets: Vec::new(), len }
    }

    fn take(&mut self, count: usize) -> Vec<Item<'a>> {
        match &mut self.from {
            Undivided::Table(nodes) => items(nodes.take(count).collect()),
            Undivided::Bucket(bucket) => bucket.take(count).collect(),
        }
    }

    /// Bounds between as many buckets as will have half of what can be sorted at once, or as many as are filled well at a time. Of the sample
    /// some lie before each bound and some behind, so that each bucket is smaller than what is divided.
    fn choose_bounds(&mut self, sample: &[Item<'a>]) {
        let buckets = (self.len / (SORTED / 2)).clamp(1, FANOUT);
        let mut sample = sample.to_vec();
        sample.sort_unstable();
        self.bounds = (1..buckets).map(|bucket| sample[bucket * sample.len() / buckets]).collect();
        self.prefixes = Ladder::new(self.bounds.iter().map(|bound| bound.prefix).collect());
        self.buckets.resize_with(buckets, Bucket::default);
    }

    fn bucket_of(&self, item: &Item<'a>) -> usize {
        let same = self.prefixes.alike(item.prefix);
        same.start + self.bounds[same].partition_point(|bound| bound <= item)
    }

    /// Divides some keys; how many, zero when there are none left.
    fn step(&mut self) -> usize {
        let is_first = self.buckets.is_empty();
        let some = self.take(if is_first { SURVEYED } else { DIVIDED });
        if is_first {
            self.choose_bounds(&some);
        }
        for item in &some {
            let bucket = self.bucket_of(item);
            self.buckets[bucket].push(*item);
        }
        some.len()
    }
}

/// Sorts a sealed memtable's keys in steps: divides them until no part has more than [`SORTED`] of them, and sorts each part.
struct Sorter<'a> {
    /// How many there are.
    keys: usize,
    division: Option<Division<'a>>,
    /// Parts that are neither divided nor sorted, the lowest last.
    parts: Vec<Bucket<'a>>,
    out: Vec<NonNull<u8>>,
    samples: Vec<u128>,
}

impl<'a> Sorter<'a> {
    fn new(table: &'a Memtable) -> Sorter<'a> {
        let division = Some(Division::of_table(table));
        Sorter { keys: table.keys() as usize, division, parts: Vec::new(), out: Vec::new(), samples: Vec::new() }
    }

    /// Does one step; see [`SortStep::Did`]. `None` when all is sorted.
    fn step(&mut self) -> Option<usize> {
        if let Some(division) = &mut self.division {
            let is_first = matches!(division.from, Undivided::Table(_));
            let divided = division.step();
            if divided == 0 {
                self.parts.extend(std::mem::take(&mut division.buckets).into_iter().rev());
                self.division = None;
                self.out.reserve(self.keys - self.out.len());
            }
            return Some(if is_first { divided } else { 0 });
        }
        let part = self.parts.pop()?;
        let len = part.len;
        if len > SORTED {
            self.division = Some(Division::of_bucket(part));
            return Some(0);
        }
        self.sort(&part.items().collect::<Vec<_>>());
        Some(len)
    }

    /// Most keys differ soon behind what all of them have in common. So numbers are sorted that have those bytes above and the key's place in
    /// `part` below, and only of keys that are still alike all is compared.
    fn sort(&mut self, part: &[Item<'a>]) {
        let shared = part.iter().fold(0, |differing, item| differing | (item.prefix ^ part[0].prefix)).leading_zeros();
        let number = |(at, item): (usize, &Item<'_>)| item.behind(shared) & !PLACE | at as u128;
        let mut order: Vec<u128> = part.iter().enumerate().map(number).collect();
        order.sort_unstable();
        let item = |number: &u128| part[(number & PLACE) as usize];
        for alike in order.chunk_by(|one, next| (one ^ next) & !PLACE == 0) {
            if let [one] = alike {
                self.put(item(one));
                continue;
            }
            let mut alike: Vec<_> = alike.iter().map(item).collect();
            alike.sort_unstable();
            alike.into_iter().for_each(|item| self.put(item));
        }
    }

    fn put(&mut self, item: Item<'a>) {
        if self.out.len().is_multiple_of(SAMPLED) {
            self.samples.push(item.prefix);
        }
        self.out.push(item.node.as_ptr());
    }

    /// The order, once every step is done.
    fn finish(self) -> Keys {
        assert_eq!(self.out.len(), self.keys, "every key is sorted");
        Keys { nodes: self.out, samples: Ladder::new(self.samples) }
    }
}
