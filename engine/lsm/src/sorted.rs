//! Incremental sample sort of the keys of a sealed memtable that has no skip list.
//!
//! Guards: the keys are sorted once, and the order then never changes. The shard's thread sorts in
//! small steps and serves requests between them. A reader that cannot wait runs all remaining steps
//! at once.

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

/// Maximum keys sorted per step; [`Sorter::sort`] must be able to index them. Like the next two
/// limits, this takes a few hundred microseconds.
const SORTED: usize = 4096;
/// Keys partitioned per step.
const DIVIDED: usize = 1024;
/// Keys sampled to choose the bucket bounds.
const SURVEYED: usize = 2048;
/// One key in this many is indexed. The keys between two samples are prefetched together and cost
/// one miss.
const SAMPLED: usize = 16;
/// Buckets per partitioning pass, few enough that the bounds and bucket tails stay in the CPU
/// cache.
const FANOUT: usize = if cfg!(test) { 4 } else { 256 };
/// Buckets allocate memory for this many keys at a time. The first touch of fresh memory is the
/// most expensive, and this spreads it over all steps.
const PIECE: usize = 32;
/// The bits of a sort key that hold the item's index.
const PLACE: u128 = u16::MAX as u128;
const _: () = assert!(SORTED as u128 <= PLACE);
/// Prefetch distance while key prefixes are read.
const AHEAD: usize = 16;

/// A memtable's key order, computed once on demand.
#[derive(Default)]
pub struct SortedKeys {
    keys: OnceLock<Keys>,
    /// The sort in progress, if any.
    begun: Mutex<Option<Begun>>,
}

/// A sorter stored inside the memtable that it sorts.
struct Begun(Sorter<'static>);

// SAFETY: a sorter holds nodes and slots of the memtable's arena, which are safe to share
// (`node.rs`, `hash_index.rs`).
unsafe impl Send for Begun {}

impl Begun {
    fn new(table: &Memtable) -> Begun {
        // SAFETY: a sorter refers only to the arena's contents, not to the memtable itself. They
        // stay in place until the memtable is dropped. The sorter is dropped with it and does not
        // read them then.
        Begun(Sorter::new(unsafe { NonNull::from(table).as_ref() }))
    }
}

/// The result of one sort step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SortStep {
    /// This many keys were partitioned for the first time or sorted. Each key is therefore counted
    /// twice.
    Did(usize),
    /// A reader is running the remaining steps.
    Taken,
    /// The sort is complete.
    Done,
}

struct Keys {
    nodes: Vec<NonNull<u8>>,
    /// The prefix of every [`SAMPLE_INTERVAL`]th key, starting with the first. A search touches
    /// this compact array and only a few nodes.
    samples: Ladder,
}

// SAFETY: the nodes belong to the memtable that owns this, and are safe to share (`node.rs`).
unsafe impl Send for Keys {}
// SAFETY: as above.
unsafe impl Sync for Keys {}

/// A view of a memtable's keys in order.
#[derive(Clone, Copy)]
pub struct Sorted<'a> {
    keys: &'a Keys,
}

/// A `SortedView` without a lifetime, for an owner that keeps the memtable alive by other means.
pub struct KeptKeys(NonNull<Keys>);

impl KeptKeys {
    /// # Safety
    /// The caller must keep the memtable alive while this value is used.
    pub unsafe fn new(sorted: Sorted<'_>) -> KeptKeys {
        KeptKeys(NonNull::from(sorted.keys))
    }

    #[inline]
    pub fn get(&self) -> Sorted<'_> {
        // SAFETY: guaranteed by the caller of `new`; published keys never move or change.
        Sorted { keys: unsafe { self.0.as_ref() } }
    }
}

impl Memtable {
    /// The keys in order, sorted now if necessary. Only for a sealed memtable without a skip list.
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

    /// Runs one step of the sort, ahead of ordered reads. The memtable must be sealed.
    pub fn sort_step(&self) -> SortStep {
        if !self.is_unsorted() {
            return SortStep::Done;
        }
        match self.sorted.begun.try_lock() {
            Some(mut begun) => self.step_on(&mut begun).map_or(SortStep::Done, SortStep::Did),
            None => SortStep::Taken,
        }
    }

    /// Runs the next step. Returns `None` once the sort is complete and published.
    fn step_on(&self, begun: &mut Option<Begun>) -> Option<usize> {
        if self.sorted.keys.get().is_some() {
            return None;
        }
        // Take the sorter out, so that a step interrupted by a panic is never resumed.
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

    /// The index of the first key at or after `key`.
    pub fn seek(self, keyspace: Keyspace, key: &[u8]) -> usize {
        let Keys { nodes, samples } = self.keys;
        let same = samples.alike(fence(keyspace, key, 0));
        // Keys before the last lower sample precede the key; keys from the first higher sample
        // follow it.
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

/// A node with a cached key prefix, so that most comparisons touch no other memory.
#[derive(Clone, Copy)]
struct Item<'a> {
    prefix: u128,
    /// The key bytes after the prefix.
    more: u64,
    node: Node<'a>,
}

const _: () = assert!(size_of::<Item<'_>>() == 32);

impl<'a> Item<'a> {
    fn of(node: Node<'a>) -> Item<'a> {
        let key = node.key();
        Item { prefix: fence(node.keyspace(), key, 0), more: u64::from_be_bytes(behind(key, FENCED)), node }
    }

    /// The cached prefix without its first `shared` bits.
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

/// Reads the key prefixes. The nodes are scattered in memory, so later ones are prefetched.
fn items(nodes: Vec<Node<'_>>) -> Vec<Item<'_>> {
    let item = |(at, node): (usize, &_)| {
        if let Some(ahead) = nodes.get(at + AHEAD) {
            ahead.prefetch_key();
        }
        Item::of(*node)
    };
    nodes.iter().enumerate().map(item).collect()
}

/// Unsorted keys, in memory that is allocated as they arrive.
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

/// One pass that partitions keys into ordered buckets. The keys arrive in no order (from the hash
/// index, or from a bucket filled from it), so the first ones are a fair sample of all.
struct Division<'a> {
    from: Undivided<'a>,
    /// The lowest key of each bucket except the first, and their prefixes.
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

    /// Chooses bounds for buckets of half the size that one step can sort, up to `FANOUT` buckets.
    /// Each bound has sampled keys on both sides, so every bucket is smaller than the input.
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

    /// Partitions some keys. Returns their number, or zero when none are left.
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

/// Sorts a sealed memtable's keys in steps: partitions them until no part exceeds
/// [`SORT_STEP_KEYS`], then sorts each part.
struct Sorter<'a> {
    /// The total number of keys.
    keys: usize,
    division: Option<Division<'a>>,
    /// Parts that are neither partitioned nor sorted, the lowest last.
    parts: Vec<Bucket<'a>>,
    out: Vec<NonNull<u8>>,
    samples: Vec<u128>,
}

impl<'a> Sorter<'a> {
    fn new(table: &'a Memtable) -> Sorter<'a> {
        let division = Some(Division::of_table(table));
        Sorter { keys: table.keys() as usize, division, parts: Vec::new(), out: Vec::new(), samples: Vec::new() }
    }

    /// Runs one step; see [`SortStep::Processed`]. Returns `None` when the sort is complete.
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

    /// Most keys differ soon after their common prefix. So this sorts numbers with those bytes in
    /// the high bits and the index into `part` in the low bits. Only keys that still tie are
    /// compared in full.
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

    /// Returns the order once all steps have run.
    fn finish(self) -> Keys {
        assert_eq!(self.out.len(), self.keys, "every key is sorted");
        Keys { nodes: self.out, samples: Ladder::new(self.samples) }
    }
}
