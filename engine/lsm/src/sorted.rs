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

use super::fence::{FENCE_KEY_LEN as FENCED, SearchTree, fence, padded_bytes_from};
use super::memtable::Memtable;
use super::node::Node;

/// Maximum keys sorted per step; [`Sorter::sort`] must be able to index them. Like the next two
/// limits, this takes a few hundred microseconds.
const SORT_STEP_KEYS: usize = 4096;
/// Keys partitioned per step.
const PARTITION_STEP_KEYS: usize = 1024;
/// Keys sampled to choose the bucket bounds.
const SPLITTER_SAMPLE_KEYS: usize = 2048;
/// One key in this many is indexed. The keys between two samples are prefetched together and cost
/// one miss.
const SAMPLE_INTERVAL: usize = 16;
/// Buckets per partitioning pass, few enough that the bounds and bucket tails stay in the CPU
/// cache.
const FANOUT: usize = if cfg!(test) { 4 } else { 256 };
/// Buckets allocate memory for this many keys at a time. The first touch of fresh memory is the
/// most expensive, and this spreads it over all steps.
const BUCKET_CHUNK_KEYS: usize = 32;
/// The bits of a sort key that hold the item's index.
const INDEX_MASK: u128 = u16::MAX as u128;
const _: () = assert!(SORT_STEP_KEYS as u128 <= INDEX_MASK);
/// Prefetch distance while key prefixes are read.
const AHEAD: usize = 16;

/// A memtable's key order, computed once on demand.
#[derive(Default)]
pub struct SortedKeys {
    keys: OnceLock<SortedNodes>,
    /// The sort in progress, if any.
    in_progress: Mutex<Option<OwnedSorter>>,
}

/// A sorter stored inside the memtable that it sorts.
struct OwnedSorter(Sorter<'static>);

// SAFETY: a sorter holds nodes and slots of the memtable's arena, which are safe to share
// (`node.rs`, `hash_index.rs`).
unsafe impl Send for OwnedSorter {}

impl OwnedSorter {
    fn new(table: &Memtable) -> OwnedSorter {
        // SAFETY: a sorter refers only to the arena's contents, not to the memtable itself. They
        // stay in place until the memtable is dropped. The sorter is dropped with it and does not
        // read them then.
        OwnedSorter(Sorter::new(unsafe { NonNull::from(table).as_ref() }))
    }
}

/// The result of one sort step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SortStep {
    /// This many keys were partitioned for the first time or sorted. Each key is therefore counted
    /// twice.
    Processed(usize),
    /// A reader is running the remaining steps.
    Busy,
    /// The sort is complete.
    Done,
}

struct SortedNodes {
    nodes: Vec<NonNull<u8>>,
    /// The prefix of every [`SAMPLE_INTERVAL`]th key, starting with the first. A search touches
    /// this compact array and only a few nodes.
    samples: SearchTree,
}

// SAFETY: the nodes belong to the memtable that owns this, and are safe to share (`node.rs`).
unsafe impl Send for SortedNodes {}
// SAFETY: as above.
unsafe impl Sync for SortedNodes {}

/// A view of a memtable's keys in order.
#[derive(Clone, Copy)]
pub struct SortedView<'a> {
    keys: &'a SortedNodes,
}

/// A `SortedView` without a lifetime, for an owner that keeps the memtable alive by other means.
pub struct RawSortedView(NonNull<SortedNodes>);

impl RawSortedView {
    /// # Safety
    /// The caller must keep the memtable alive while this value is used.
    pub unsafe fn new(sorted: SortedView<'_>) -> RawSortedView {
        RawSortedView(NonNull::from(sorted.keys))
    }

    #[inline]
    pub fn get(&self) -> SortedView<'_> {
        // SAFETY: guaranteed by the caller of `new`; published keys never move or change.
        SortedView { keys: unsafe { self.0.as_ref() } }
    }
}

impl Memtable {
    /// The keys in order, sorted now if necessary. Only for a sealed memtable without a skip list.
    #[inline]
    pub(super) fn sorted_keys(&self) -> SortedView<'_> {
        if self.sorted.keys.get().is_none() {
            let mut in_progress = self.sorted.in_progress.lock();
            while self.run_sort_step(&mut in_progress).is_some() {}
        }
        SortedView { keys: self.sorted.keys.get().expect("sorted") }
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
        match self.sorted.in_progress.try_lock() {
            Some(mut in_progress) => self.run_sort_step(&mut in_progress).map_or(SortStep::Done, SortStep::Processed),
            None => SortStep::Busy,
        }
    }

    /// Runs the next step. Returns `None` once the sort is complete and published.
    fn run_sort_step(&self, in_progress: &mut Option<OwnedSorter>) -> Option<usize> {
        if self.sorted.keys.get().is_some() {
            return None;
        }
        // Take the sorter out, so that a step interrupted by a panic is never resumed.
        let mut sorter = in_progress.take().unwrap_or_else(|| OwnedSorter::new(self));
        let processed = sorter.0.step();
        match processed {
            Some(_) => *in_progress = Some(sorter),
            None => _ = self.sorted.keys.set(sorter.0.finish()),
        }
        processed
    }
}

impl<'a> SortedView<'a> {
    #[inline]
    pub fn get(self, at: usize) -> Option<Node<'a>> {
        // SAFETY: a node of the memtable that `self` borrows; publication through the `OnceLock`
        // ordered the loads.
        self.keys.nodes.get(at).map(|node| unsafe { Node::from_ptr(*node) })
    }

    /// The index of the first key at or after `key`.
    pub fn seek(self, keyspace: Keyspace, key: &[u8]) -> usize {
        let SortedNodes { nodes, samples } = self.keys;
        let same = samples.equal_range(fence(keyspace, key, 0));
        // Keys before the last lower sample precede the key; keys from the first higher sample
        // follow it.
        let start = same.start.saturating_sub(1) * SAMPLE_INTERVAL;
        let end = (same.end * SAMPLE_INTERVAL).min(nodes.len());
        let candidates = &nodes[start..end];
        // SAFETY: as in `get`.
        let node_of = |node: &NonNull<u8>| -> Node<'a> { unsafe { Node::from_ptr(*node) } };
        if candidates.len() <= SAMPLE_INTERVAL {
            candidates.iter().for_each(|node| prefetch(node.as_ptr()));
        }
        start + candidates.partition_point(|node| node_of(node).full_key() < (keyspace, key))
    }
}

/// A node with a cached key prefix, so that most comparisons touch no other memory.
#[derive(Clone, Copy)]
struct SortItem<'a> {
    prefix: u128,
    /// The key bytes after the prefix.
    more: u64,
    node: Node<'a>,
}

const _: () = assert!(size_of::<SortItem<'_>>() == 32);

impl<'a> SortItem<'a> {
    fn new(node: Node<'a>) -> SortItem<'a> {
        let key = node.key();
        SortItem {
            prefix: fence(node.keyspace(), key, 0),
            more: u64::from_be_bytes(padded_bytes_from(key, FENCED)),
            node,
        }
    }

    /// The cached prefix without its first `shared` bits.
    fn prefix_after(&self, shared: u32) -> u128 {
        let more = u128::from(self.more) << u64::BITS;
        let shifted = |bits: u128, by: u32| bits.checked_shl(by).unwrap_or(0);
        shifted(self.prefix, shared) | more.checked_shr(u128::BITS - shared).unwrap_or(0)
    }
}

impl Ord for SortItem<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let begin = self.prefix.cmp(&other.prefix).then(self.more.cmp(&other.more));
        begin.then_with(|| self.node.key().cmp(other.node.key()))
    }
}

impl PartialOrd for SortItem<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SortItem<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for SortItem<'_> {}

/// Reads the key prefixes. The nodes are scattered in memory, so later ones are prefetched.
fn items(nodes: Vec<Node<'_>>) -> Vec<SortItem<'_>> {
    let item = |(at, node): (usize, &_)| {
        if let Some(ahead) = nodes.get(at + AHEAD) {
            ahead.prefetch_key();
        }
        SortItem::new(*node)
    };
    nodes.iter().enumerate().map(item).collect()
}

/// Unsorted keys, in memory that is allocated as they arrive.
#[derive(Default)]
struct Bucket<'a> {
    chunks: Vec<Vec<SortItem<'a>>>,
    len: usize,
}

impl<'a> Bucket<'a> {
    #[inline]
    fn push(&mut self, item: SortItem<'a>) {
        if self.len.is_multiple_of(BUCKET_CHUNK_KEYS) {
            self.chunks.push(Vec::with_capacity(BUCKET_CHUNK_KEYS));
        }
        self.chunks[self.len / BUCKET_CHUNK_KEYS].push(item);
        self.len += 1;
    }

    fn items(self) -> impl Iterator<Item = SortItem<'a>> {
        self.chunks.into_iter().flatten()
    }
}

/// One pass that partitions keys into ordered buckets. The keys arrive in no order (from the hash
/// index, or from a bucket filled from it), so the first ones are a fair sample of all.
struct PartitionPass<'a> {
    from: PartitionInput<'a>,
    /// The lowest key of each bucket except the first, and their prefixes.
    bounds: Vec<SortItem<'a>>,
    prefixes: SearchTree,
    /// Empty before the first step.
    buckets: Vec<Bucket<'a>>,
    len: usize,
}

enum PartitionInput<'a> {
    Table(Box<dyn Iterator<Item = Node<'a>> + 'a>),
    Bucket(Box<dyn Iterator<Item = SortItem<'a>> + 'a>),
}

impl<'a> PartitionPass<'a> {
    fn from_memtable(table: &'a Memtable) -> PartitionPass<'a> {
        PartitionPass::new(PartitionInput::Table(Box::new(table.nodes())), table.keys() as usize)
    }

    fn from_bucket(bucket: Bucket<'a>) -> PartitionPass<'a> {
        let len = bucket.len;
        PartitionPass::new(PartitionInput::Bucket(Box::new(bucket.items())), len)
    }

    fn new(from: PartitionInput<'a>, len: usize) -> PartitionPass<'a> {
        PartitionPass { from, bounds: Vec::new(), prefixes: SearchTree::default(), buckets: Vec::new(), len }
    }

    fn take(&mut self, count: usize) -> Vec<SortItem<'a>> {
        match &mut self.from {
            PartitionInput::Table(nodes) => items(nodes.take(count).collect()),
            PartitionInput::Bucket(bucket) => bucket.take(count).collect(),
        }
    }

    /// Chooses bounds for buckets of half the size that one step can sort, up to `FANOUT` buckets.
    /// Each bound has sampled keys on both sides, so every bucket is smaller than the input.
    fn choose_bounds(&mut self, sample: &[SortItem<'a>]) {
        let buckets = (self.len / (SORT_STEP_KEYS / 2)).clamp(1, FANOUT);
        let mut sample = sample.to_vec();
        sample.sort_unstable();
        self.bounds = (1..buckets).map(|bucket| sample[bucket * sample.len() / buckets]).collect();
        self.prefixes = SearchTree::new(self.bounds.iter().map(|bound| bound.prefix).collect());
        self.buckets.resize_with(buckets, Bucket::default);
    }

    fn bucket_of(&self, item: &SortItem<'a>) -> usize {
        let same = self.prefixes.equal_range(item.prefix);
        same.start + self.bounds[same].partition_point(|bound| bound <= item)
    }

    /// Partitions some keys. Returns their number, or zero when none are left.
    fn step(&mut self) -> usize {
        let is_first = self.buckets.is_empty();
        let batch = self.take(if is_first { SPLITTER_SAMPLE_KEYS } else { PARTITION_STEP_KEYS });
        if is_first {
            self.choose_bounds(&batch);
        }
        for item in &batch {
            let bucket = self.bucket_of(item);
            self.buckets[bucket].push(*item);
        }
        batch.len()
    }
}

/// Sorts a sealed memtable's keys in steps: partitions them until no part exceeds
/// [`SORT_STEP_KEYS`], then sorts each part.
struct Sorter<'a> {
    /// The total number of keys.
    keys: usize,
    pass: Option<PartitionPass<'a>>,
    /// Parts that are neither partitioned nor sorted, the lowest last.
    parts: Vec<Bucket<'a>>,
    out: Vec<NonNull<u8>>,
    samples: Vec<u128>,
}

impl<'a> Sorter<'a> {
    fn new(table: &'a Memtable) -> Sorter<'a> {
        let pass = Some(PartitionPass::from_memtable(table));
        Sorter { keys: table.keys() as usize, pass, parts: Vec::new(), out: Vec::new(), samples: Vec::new() }
    }

    /// Runs one step; see [`SortStep::Processed`]. Returns `None` when the sort is complete.
    fn step(&mut self) -> Option<usize> {
        if let Some(pass) = &mut self.pass {
            let is_first = matches!(pass.from, PartitionInput::Table(_));
            let partitioned = pass.step();
            if partitioned == 0 {
                self.parts.extend(std::mem::take(&mut pass.buckets).into_iter().rev());
                self.pass = None;
                self.out.reserve(self.keys - self.out.len());
            }
            return Some(if is_first { partitioned } else { 0 });
        }
        let part = self.parts.pop()?;
        let len = part.len;
        if len > SORT_STEP_KEYS {
            self.pass = Some(PartitionPass::from_bucket(part));
            return Some(0);
        }
        self.sort(&part.items().collect::<Vec<_>>());
        Some(len)
    }

    /// Most keys differ soon after their common prefix. So this sorts numbers with those bytes in
    /// the high bits and the index into `part` in the low bits. Only keys that still tie are
    /// compared in full.
    fn sort(&mut self, part: &[SortItem<'a>]) {
        let shared = part.iter().fold(0, |differing, item| differing | (item.prefix ^ part[0].prefix)).leading_zeros();
        let number = |(at, item): (usize, &SortItem<'_>)| item.prefix_after(shared) & !INDEX_MASK | at as u128;
        let mut order: Vec<u128> = part.iter().enumerate().map(number).collect();
        order.sort_unstable();
        let item = |number: &u128| part[(number & INDEX_MASK) as usize];
        for ties in order.chunk_by(|one, next| (one ^ next) & !INDEX_MASK == 0) {
            if let [one] = ties {
                self.put(item(one));
                continue;
            }
            let mut ties: Vec<_> = ties.iter().map(item).collect();
            ties.sort_unstable();
            ties.into_iter().for_each(|item| self.put(item));
        }
    }

    fn put(&mut self, item: SortItem<'a>) {
        if self.out.len().is_multiple_of(SAMPLE_INTERVAL) {
            self.samples.push(item.prefix);
        }
        self.out.push(item.node.as_ptr());
    }

    /// Returns the order once all steps have run.
    fn finish(self) -> SortedNodes {
        assert_eq!(self.out.len(), self.keys, "every key is sorted");
        SortedNodes { nodes: self.out, samples: SearchTree::new(self.samples) }
    }
}
