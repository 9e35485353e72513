//! Where a table's blocks lie and how their last keys begin, close together in memory.
//!
//! Guards: nothing; it narrows a search of the index to the few entries that begin alike, so that most searches need
//! not touch the index itself. 33 bytes for each block.

use std::ops::Range;

use corering_base::ids::Keyspace;
use corering_base::prefetch::{CACHE_LINE, prefetch};
use corering_format::table_index::BlockPlace;

/// Bytes of a key in a fence, behind those that all keys of the table have in common.
pub(super) const KEPT: usize = 14;

/// Numbers that are compared at once: they lie in four cache lines side by side, which come together, and no comparison waits for another.
const GROUP: usize = 16;

/// Rising numbers, found without a branch that the processor would have to guess.
#[derive(Default)]
pub(super) struct Ladder {
    numbers: Box<[u128]>,
    /// Each has the last number of each group of the one behind it, and the last of these has those of `numbers`.
    levels: Box<[Box<[u128]>]>,
}

impl Ladder {
    pub fn new(numbers: Vec<u128>) -> Ladder {
        let numbers = numbers.into_boxed_slice();
        let mut levels = Vec::new();
        let mut finer = &numbers;
        while finer.len() > GROUP {
            levels.push(finer.chunks(GROUP).filter_map(|group| group.last().copied()).collect());
            finer = &levels[levels.len() - 1];
        }
        levels.reverse();
        Ladder { numbers, levels: levels.into() }
    }

    /// Where those equal to this one lie, or would lie. Most often there are none, or one.
    #[inline]
    pub fn alike(&self, number: u128) -> Range<usize> {
        self.alike_in(self.group_of(number), number)
    }

    /// The group of the numbers that are searched last.
    #[inline]
    fn group_of(&self, number: u128) -> usize {
        self.levels.iter().fold(0, |group, level| not_lower(level, group, number))
    }

    /// As [`Ladder::alike`], with the number's group.
    #[inline]
    fn alike_in(&self, group: usize, number: u128) -> Range<usize> {
        let start = not_lower(&self.numbers, group, number);
        let behind = &self.numbers[start..];
        match behind.first() {
            Some(first) if *first == number => start..start + behind.partition_point(|at| *at == number),
            _ => start..start,
        }
    }
}

/// The first number of a group that is not lower than this one, or the end of the group.
#[inline]
fn not_lower(numbers: &[u128], group: usize, number: u128) -> usize {
    let begin = (group * GROUP).min(numbers.len());
    let group = &numbers[begin..numbers.len().min(begin + GROUP)];
    begin + group.iter().map(|at| usize::from(*at < number)).sum::<usize>()
}

/// See the module.
#[derive(Default)]
pub struct Fences {
    /// Bytes at the beginning that all keys of the table share.
    skip: usize,
    fences: Ladder,
    places: Box<[BlockPlace]>,
}

impl Fences {
    /// The fences of blocks at these places that end with these keys, of which the first is not before `first`.
    pub fn new(first: (Keyspace, &[u8]), blocks: &[(BlockPlace, (Keyspace, &[u8]))]) -> Fences {
        let last = blocks.last().map_or(first, |(_, last)| *last);
        let shared = first.1.iter().zip(last.1).take_while(|(a, b)| a == b).count();
        let skip = if first.0 == last.0 { shared } else { 0 };
        let fences = blocks.iter().map(|(_, (keyspace, key))| fence(*keyspace, key, skip)).collect();
        Fences { skip, fences: Ladder::new(fences), places: blocks.iter().map(|(place, _)| *place).collect() }
    }

    pub fn place(&self, block: usize) -> Option<BlockPlace> {
        self.places.get(block).copied()
    }

    /// Among which blocks (the end may be their number) the first lies that does not end before the key. The key is
    /// not before the table's first, nor behind its last.
    pub fn narrow(&self, keyspace: Keyspace, key: &[u8]) -> Range<usize> {
        let fence = fence(keyspace, key, self.skip);
        let group = self.fences.group_of(fence);
        // Where one of these blocks lies is asked next: memory brings it together with the fences.
        let places = self.places.iter().skip(group * GROUP).take(GROUP);
        places
            .step_by(CACHE_LINE / size_of::<BlockPlace>())
            .for_each(|place| prefetch(std::ptr::from_ref(place).cast()));
        self.fences.alike_in(group, fence)
    }
}

/// The keyspace and the beginning of what stands behind the key's first `skip` bytes, as a number, zeros behind its end: of two that
/// differ, both with the same bytes skipped, the lower one's key comes first.
#[inline]
pub(super) fn fence(keyspace: Keyspace, key: &[u8], skip: usize) -> u128 {
    let rest = key.get(skip..).unwrap_or_default();
    // Most keys are that long, and read at once.
    let first = rest.first_chunk().copied().unwrap_or_else(|| behind(rest, 0));
    u128::from(keyspace.0) << (8 * KEPT) | u128::from_be_bytes(first) >> (8 * (size_of::<u128>() - KEPT))
}

/// What stands behind the key's first `skip` bytes, zeros behind its end.
pub(super) fn behind<const LEN: usize>(key: &[u8], skip: usize) -> [u8; LEN] {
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

    proptest! {
        #[test]
        fn the_block_looked_for_is_never_outside(
            mut keys in prop::collection::btree_set((0..2_u16, prop::collection::vec(0..3_u8, 0..20)), 2..600),
            shared in prop::collection::vec(any::<u8>(), 0..20),
            probe in (0..2_u16, prop::collection::vec(0..3_u8, 0..20)),
        ) {
            keys.insert(probe.clone());
            let join = |(keyspace, key): &(u16, Vec<u8>)| (Keyspace(*keyspace), [&shared[..], key].concat());
            let keys: Vec<(Keyspace, Vec<u8>)> = keys.iter().map(join).collect();
            let probe = join(&probe);
            // Every key but the first ends a block.
            let place = |(keyspace, key)| (BlockPlace { at: 0, len: 1 }, (keyspace, key));
            let blocks: Vec<_> = keys[1..].iter().map(|(keyspace, key)| place((*keyspace, &key[..]))).collect();
            let fences = Fences::new((keys[0].0, &keys[0].1), &blocks);
            let right = keys[1..].partition_point(|key| *key < probe);
            let narrowed = fences.narrow(probe.0, &probe.1);
            prop_assert!(narrowed.start <= right && right <= narrowed.end, "{:?} {}", narrowed, right);
        }
    }
}
