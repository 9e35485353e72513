//! Fence pointers: a compact in-memory array of each block's location and last-key prefix.
//!
//! Guards: nothing. It narrows an index search to the few entries with an equal prefix, so most
//! searches never touch the index.

use std::ops::Range;

use corering_base::ids::Keyspace;
use corering_base::prefetch::{CACHE_LINE, prefetch};
use corering_format::table_index::BlockHandle;

/// Key bytes stored in a fence, after the prefix that all keys of the table share.
pub(super) const FENCE_KEY_LEN: usize = 14;

/// Numbers per tree node. They fill four adjacent cache lines, which load together, and their
/// comparisons are independent.
const GROUP: usize = 16;

/// A static search tree over ascending numbers, searched without unpredictable branches.
#[derive(Default)]
pub(super) struct SearchTree {
    numbers: Box<[u128]>,
    /// Inner levels, root first. Each holds the last number of every group of the next level; the
    /// last one indexes `numbers`.
    levels: Box<[Box<[u128]>]>,
}

impl SearchTree {
    pub fn new(numbers: Vec<u128>) -> SearchTree {
        let numbers = numbers.into_boxed_slice();
        let mut levels = Vec::new();
        let mut finer = &numbers;
        while finer.len() > GROUP {
            levels.push(finer.chunks(GROUP).filter_map(|group| group.last().copied()).collect());
            finer = &levels[levels.len() - 1];
        }
        levels.reverse();
        SearchTree { numbers, levels: levels.into() }
    }

    /// The range of numbers equal to `number`; if it is empty, the insertion point. Usually it has
    /// at most one element.
    #[inline]
    pub fn equal_range(&self, number: u128) -> Range<usize> {
        self.equal_range_in(self.group_of(number), number)
    }

    /// The leaf group in which a search for `number` ends.
    #[inline]
    fn group_of(&self, number: u128) -> usize {
        self.levels.iter().fold(0, |group, level| lower_bound_in_group(level, group, number))
    }

    /// Same as [`SearchTree::equal_range`], given the number's group.
    #[inline]
    fn equal_range_in(&self, group: usize, number: u128) -> Range<usize> {
        let start = lower_bound_in_group(&self.numbers, group, number);
        let rest = &self.numbers[start..];
        match rest.first() {
            Some(first) if *first == number => start..start + rest.partition_point(|at| *at == number),
            _ => start..start,
        }
    }
}

/// The index of the group's first number that is at least `number`, or the end of the group.
#[inline]
fn lower_bound_in_group(numbers: &[u128], group: usize, number: u128) -> usize {
    let begin = (group * GROUP).min(numbers.len());
    let group = &numbers[begin..numbers.len().min(begin + GROUP)];
    begin + group.iter().map(|at| usize::from(*at < number)).sum::<usize>()
}

/// Blocks per fence if the fences are sparse.
const SPARSE_STEP: usize = 16;

/// The fence pointers of one SSTable: one for each block, sparse ones without handles, or none.
#[derive(Default)]
pub struct Fences {
    /// Length of the prefix that all keys of the table share.
    skip: usize,
    fences: SearchTree,
    handles: Box<[BlockHandle]>,
}

impl Fences {
    pub const BYTES_PER_BLOCK: u64 = 33;
    pub const SPARSE_BYTES_PER_BLOCK: u64 = 1;

    /// Builds the fences from each block's handle and last key. No key of the table is before
    /// `first`.
    pub fn new(first: (Keyspace, &[u8]), blocks: &[(BlockHandle, (Keyspace, &[u8]))]) -> Fences {
        Fences { handles: blocks.iter().map(|(handle, _)| *handle).collect(), ..Fences::with_step(first, blocks, 1) }
    }

    /// Like [`Fences::new`], in little memory. A search ends within a page or two of the index.
    pub fn sparse(first: (Keyspace, &[u8]), blocks: &[(BlockHandle, (Keyspace, &[u8]))]) -> Fences {
        Fences::with_step(first, blocks, SPARSE_STEP)
    }

    fn with_step(first: (Keyspace, &[u8]), blocks: &[(BlockHandle, (Keyspace, &[u8]))], step: usize) -> Fences {
        let last = blocks.last().map_or(first, |(_, last)| *last);
        let shared = first.1.iter().zip(last.1).take_while(|(a, b)| a == b).count();
        let skip = if first.0 == last.0 { shared } else { 0 };
        let ends = blocks.iter().skip(step - 1).step_by(step);
        let fences = ends.map(|(_, (keyspace, key))| fence(*keyspace, key, skip)).collect();
        Fences { skip, fences: SearchTree::new(fences), handles: Box::default() }
    }

    /// Whether each block has a fence.
    #[inline]
    pub fn is_dense(&self) -> bool {
        !self.handles.is_empty()
    }

    #[inline]
    pub fn block_handle(&self, block: usize) -> Option<BlockHandle> {
        self.handles.get(block).copied()
    }

    /// Returns false only if the block's last key is not this key of the table.
    pub(super) fn may_end_with(&self, block: usize, keyspace: Keyspace, key: &[u8]) -> bool {
        !self.is_dense() || self.fences.numbers.get(block).is_none_or(|last| *last == fence(keyspace, key, self.skip))
    }

    /// Returns the candidates for the first block that does not end before the key. The range's end
    /// may equal the block count. The key must be within the table's bounds.
    pub fn narrow(&self, keyspace: Keyspace, key: &[u8]) -> Range<usize> {
        let fence = fence(keyspace, key, self.skip);
        let group = self.fences.group_of(fence);
        // The handle of one of these blocks is needed next, so load it in parallel with the fences.
        let handles = self.handles.iter().skip(group * GROUP).take(GROUP);
        handles
            .step_by(CACHE_LINE / size_of::<BlockHandle>())
            .for_each(|handle| prefetch(std::ptr::from_ref(handle).cast()));
        self.fences.equal_range_in(group, fence)
    }

    /// Like [`Fences::narrow`], for a table of this many blocks whose fences are not dense.
    #[inline(never)]
    pub fn narrow_sparse(&self, keyspace: Keyspace, key: &[u8], blocks: usize) -> Range<usize> {
        let steps = self.fences.equal_range(fence(keyspace, key, self.skip));
        let is_last = steps.end == self.fences.numbers.len();
        steps.start * SPARSE_STEP..if is_last { blocks } else { (steps.end + 1) * SPARSE_STEP - 1 }
    }
}

/// Encodes the keyspace and the key bytes after the first `skip` as a zero-padded number. If two
/// fences with the same skipped prefix differ, the lower fence has the lower key.
#[inline]
pub(super) fn fence(keyspace: Keyspace, key: &[u8], skip: usize) -> u128 {
    let rest = key.get(skip..).unwrap_or_default();
    // Most keys are long enough for a single load.
    let first = rest.first_chunk().map_or_else(|| left_aligned(rest), |first| u128::from_be_bytes(*first));
    u128::from(keyspace.0) << (8 * FENCE_KEY_LEN) | first >> (8 * (size_of::<u128>() - FENCE_KEY_LEN))
}

/// Fewer than 16 bytes as the highest bytes of a number. A copy would call `memcpy`, around which
/// the caller would have to save its registers.
#[inline(always)]
fn left_aligned(short: &[u8]) -> u128 {
    let word = |bytes: &[u8; 8]| u128::from(u64::from_be_bytes(*bytes));
    match (short.first_chunk(), short.last_chunk()) {
        // The two words overlap.
        (Some(first), Some(last)) => word(first) << 64 | word(last) << (8 * (16 - short.len())),
        _ => u128::from(short.iter().rfold(0, |word, byte| word >> 8 | u64::from(*byte) << 56)) << 64,
    }
}

/// The `LEN` key bytes after the first `skip`, zero-padded.
pub(super) fn padded_bytes_from<const LEN: usize>(key: &[u8], skip: usize) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    let rest = key.get(skip..).unwrap_or_default();
    let len = rest.len().min(LEN);
    bytes[..len].copy_from_slice(&rest[..len]);
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_short_key_is_padded_with_zeros() {
        let key = Vec::from_iter(0xf1..=0xff);
        for len in 0..=key.len() {
            assert_eq!(left_aligned(&key[..len]), u128::from_be_bytes(padded_bytes_from(&key[..len], 0)), "{len}");
        }
    }

    #[test]
    fn sparse_fences_leave_one_step_to_search() {
        let keys = Vec::from_iter((0..1_000_u32).map(|n| (2 * n).to_be_bytes()));
        let blocks = Vec::from_iter(keys.iter().map(|key| (BlockHandle { at: 0, len: 1 }, (Keyspace(0), &key[..]))));
        let fences = Fences::sparse(blocks[0].1, &blocks);
        let narrowed = [1_u32, 701, 1_997].map(|n| fences.narrow_sparse(Keyspace(0), &n.to_be_bytes(), blocks.len()));
        assert_eq!(narrowed, [0..15, 336..351, 992..1_000]);
    }

    proptest! {
        #[test]
        fn the_narrowed_range_contains_the_target_block(
            mut keys in prop::collection::btree_set((0..2_u16, prop::collection::vec(0..3_u8, 0..20)), 2..600),
            shared in prop::collection::vec(any::<u8>(), 0..20),
            probe in (0..2_u16, prop::collection::vec(0..3_u8, 0..20)),
        ) {
            keys.insert(probe.clone());
            let join = |(keyspace, key): &(u16, Vec<u8>)| (Keyspace(*keyspace), [&shared[..], key].concat());
            let keys: Vec<(Keyspace, Vec<u8>)> = keys.iter().map(join).collect();
            let probe = join(&probe);
            // Every key but the first ends a block.
            let place = |(keyspace, key)| (BlockHandle { at: 0, len: 1 }, (keyspace, key));
            let blocks: Vec<_> = keys[1..].iter().map(|(keyspace, key)| place((*keyspace, &key[..]))).collect();
            let (first, right) = ((keys[0].0, &keys[0].1[..]), keys[1..].partition_point(|key| *key < probe));
            let dense = Fences::new(first, &blocks).narrow(probe.0, &probe.1);
            let others = [Fences::sparse(first, &blocks), Fences::default()];
            for narrowed in others.map(|it| it.narrow_sparse(probe.0, &probe.1, blocks.len())).into_iter().chain([dense]) {
                prop_assert!(narrowed.start <= right && right <= narrowed.end, "{:?} {}", narrowed, right);
                prop_assert!(narrowed.end <= blocks.len());
            }
        }
    }
}
