//! A hash index over the rows of a hot SSTable that are in memory (docs/internals/lsm.md).
//!
//! A get through it has two dependent cache misses: the bucket and the row. The way through fence
//! pointers, block cache and block header has five.
//!
//! Guards: a row is returned only if its key matches. The index is a cache: a key that it lacks may
//! still be in the table. Any thread may add rows, and none is ever removed.

#![allow(unsafe_code)]

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU64, AtomicUsize};

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_base::prefetch::{CACHE_LINE, prefetch, prefetch_lines};
use corering_format::block::{Entries, EntryRef};
use corering_format::bloom;
use corering_format::table_index::BlockHandle;
use corering_runtime::OnMiss;

use super::arena::{ADDRESS_BITS, Chunk};
use super::block_reads::prefetch_entries;
use super::file::Table;

const SLOTS: usize = 7;
/// At this load, 2 % of the keys find their bucket full and stay unindexed.
const KEYS_PER_BUCKET: u64 = 4;
/// Cache lines of a row that are requested together.
const ROW_LINES: usize = 3;
/// A slot stores longer rows with this length.
const ROW_LEN_MAX: usize = usize::MAX >> ADDRESS_BITS;
/// The lowest bit of each slot's tag.
const TAG_ONES: u64 = 0x0001_0101_0101_0101;

#[repr(C, align(64))]
struct Bucket {
    /// One byte of the key's hash for each slot. The highest byte counts the claimed slots.
    tags: AtomicU64,
    /// The length of an encoded entry above its address; zero until it is stored.
    rows: [AtomicUsize; SLOTS],
}

const _: () = assert!(size_of::<Bucket>() == CACHE_LINE);

/// Maps keys to their newest versions in one table.
pub(super) struct RowIndex {
    memory: Chunk,
    buckets: usize,
    /// One bit per block, set by the thread that adds its rows.
    claimed: Box<[AtomicU64]>,
}

// SAFETY: the chunk is accessed only as atomics, and the rows are immutable.
unsafe impl Sync for RowIndex {}

/// The lowest byte is left out, because the sampling of gets uses it.
fn tag_of(hash: u64) -> u64 {
    hash >> 8 & 0xff
}

#[cold]
fn decode_long<'a>(start: &[u8], mapping: &'a [u8]) -> Option<EntryRef<'a>> {
    EntryRef::decode(mapping.get(start.as_ptr().addr().checked_sub(mapping.as_ptr().addr())?..)?)
}

impl Table {
    /// Records a get from a block that is in memory, and indexes the block if the table is hot.
    #[inline(never)]
    pub(super) fn index_block_if_hot(&self, handle: BlockHandle, number: usize) -> Result<()> {
        let index = self.cache().record_warm_get(self.meta().keys, self.block_count());
        let Some(index) = index.filter(|index| index.claim_block(number)) else { return Ok(()) };
        let entries = self.block_at(handle, number, OnMiss::Wait)?.entries();
        prefetch_entries(entries);
        let first = entries.get(0).map(|first| (first.keyspace, first.key));
        let continued = first.filter(|(keyspace, key)| number > 0 && self.may_end_with(number - 1, *keyspace, key));
        // SAFETY: the block is in this table's mapping or block cache. The index is part of that
        // cache, which never leaves the table, and a copy of the cache starts without an index.
        unsafe { index.add_block(entries, continued) };
        Ok(())
    }
}

impl RowIndex {
    /// The memory of an index for this many keys.
    pub fn bytes_for(keys: u64) -> u64 {
        (keys / KEYS_PER_BUCKET + 1).saturating_mul(CACHE_LINE as u64)
    }

    pub fn new(keys: u64, blocks: usize) -> RowIndex {
        let bytes = RowIndex::bytes_for(keys) as usize;
        let claimed = (0..blocks.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        RowIndex { memory: Chunk::zeroed(bytes), buckets: bytes / CACHE_LINE, claimed }
    }

    #[inline(always)]
    fn bucket(&self, hash: u64) -> &Bucket {
        let at = ((u128::from(hash) * self.buckets as u128) >> u64::BITS) as usize;
        // SAFETY: `at < buckets`. The chunk holds that many, is aligned to a cache line, and began
        // as zeros, which are valid atomics.
        unsafe { self.memory.ptr().cast::<Bucket>().add(at).as_ref() }
    }

    #[inline(always)]
    pub fn prefetch(&self, hash: u64) {
        prefetch(std::ptr::from_ref(self.bucket(hash)).cast());
    }

    /// Prefetches and returns the encoded entries that may have a key with this hash.
    #[inline(always)]
    pub fn candidates(&self, hash: u64) -> impl Iterator<Item = &[u8]> {
        let bucket = self.bucket(hash);
        // Finds the zero bytes (Warren, "Hacker's Delight", 6-1), and rarely a byte above one.
        let differences = bucket.tags.load(Relaxed) ^ (tag_of(hash) * TAG_ONES);
        let mut matches = differences.wrapping_sub(TAG_ONES) & !differences & TAG_ONES << 7;
        std::iter::from_fn(move || {
            let row = bucket.rows.get(matches.trailing_zeros() as usize / 8)?.load(Acquire);
            matches &= matches - 1;
            let start = std::ptr::with_exposed_provenance::<u8>(row & ((1 << ADDRESS_BITS) - 1));
            prefetch_lines(start, ROW_LINES);
            // SAFETY: `insert` stored this slice, and the caller of `add_block` keeps it alive.
            (row != 0).then(|| unsafe { std::slice::from_raw_parts(start, row >> ADDRESS_BITS) })
        })
    }

    /// The table's newest version of the key, if it is indexed. A row above [`ROW_LEN_MAX`] is found
    /// only if it lies in the table's `mapping`.
    #[inline(always)]
    pub fn get<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        mapping: impl Fn() -> &'a [u8],
    ) -> Option<EntryRef<'a>> {
        for row in self.candidates(hash) {
            let entry = EntryRef::decode(row).or_else(|| decode_long(row, mapping()))?;
            if entry.keyspace == keyspace && entry.key == key {
                return Some(entry);
            }
        }
        None
    }

    /// Returns true once for each block. The caller then adds it.
    fn claim_block(&self, number: usize) -> bool {
        let (word, bit) = (&self.claimed[number / 64], 1 << (number % 64));
        word.load(Relaxed) & bit == 0 && word.fetch_or(bit, Relaxed) & bit == 0
    }

    /// Adds the first version of each key in a block. `continued` is a key whose newest version is
    /// in an earlier block.
    ///
    /// # Safety
    /// The entries must stay in place and unchanged for as long as this index is read.
    unsafe fn add_block<'a>(&self, entries: Entries<'a>, mut continued: Option<(Keyspace, &'a [u8])>) {
        let mut rows = Vec::with_capacity(entries.offsets.len());
        for at in 0..entries.offsets.len() {
            let (Some(entry), Some(bytes)) = (entries.get(at), entries.bytes_from(at)) else { break };
            if continued.replace((entry.keyspace, entry.key)) != continued {
                let hash = bloom::hash(entry.keyspace, entry.key);
                self.prefetch(hash);
                rows.push((hash, bytes));
            }
        }
        rows.into_iter().for_each(|(hash, bytes)| self.insert(hash, bytes));
    }

    /// `row` starts with an entry and ends with its block.
    fn insert(&self, hash: u64, row: &[u8]) {
        let address = row.as_ptr().expose_provenance();
        if address >> ADDRESS_BITS != 0 {
            return;
        }
        let bucket = self.bucket(hash);
        let count = |tags: u64| (tags >> (8 * SLOTS)) as usize;
        let claim =
            |tags| (count(tags) < SLOTS).then(|| (tags + (1 << (8 * SLOTS))) | tag_of(hash) << (8 * count(tags)));
        if let Ok(before) = bucket.tags.try_update(Relaxed, Relaxed, claim) {
            bucket.rows[count(before)].store(row.len().min(ROW_LEN_MAX) << ADDRESS_BITS | address, Release);
        }
    }
}
