//! Point lookups in one SSTable: through its row index, or else its bloom filter and a block.
//!
//! Guards: the row index holds only the newest versions of keys, from verified blocks, so both ways
//! give the same result.

use std::sync::atomic::Ordering;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::BlockRef;
use corering_format::table_index::BlockHandle;
use corering_runtime::OnMiss;

use super::Lookup;
use super::file::{Table, byte_range};
use super::scratch::MissPolicy;

/// While memory seems plentiful, one get in this many checks that its block is still resident.
const RESIDENCY_CHECK_PERIOD: u64 = 256;
/// While memory is short, one get in this many does.
const MISS_SAMPLE_PERIOD: u64 = 16;
/// One filter prediction in this many records its outcome, so that threads rarely write a shared
/// cache line.
const HIT_SAMPLE_PERIOD: u64 = 16;
/// After this many consecutive sampled filter hits, the next lookup is predicted to hit.
const HIT_STREAK_MAX: u8 = 4;

impl Table {
    /// The newest version at or before `at`. The key must be within the table's bounds; `hash` is
    /// its [`Table::hash`].
    pub fn get(&self, keyspace: Keyspace, key: &[u8], hash: u64, at: CommitTs) -> Result<Lookup<'_>> {
        self.look_up(keyspace, key, hash, at, OnMiss::Wait.into())
    }

    /// Same as [`Table::get`], with a choice of what a miss does.
    #[inline]
    pub(super) fn look_up<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        if at < self.meta().min_ts || !self.filter_admits(hash, miss.on_miss)? {
            return Ok(Lookup::Missing);
        }
        if let Some(found) = self.get_indexed(keyspace, key, hash, at) {
            return Ok(found);
        }
        let number = self.search(keyspace, key, at)?;
        self.prefetch_block(number);
        self.get_in_block(number, keyspace, key, hash, at, miss)
    }

    /// Same as [`Table::get`], if the row index has the result. The key may be out of bounds.
    #[inline(always)]
    pub(super) fn get_indexed(&self, keyspace: Keyspace, key: &[u8], hash: u64, at: CommitTs) -> Option<Lookup<'_>> {
        let index = self.cache().row_index().filter(|_| !hash.is_multiple_of(RESIDENCY_CHECK_PERIOD))?;
        let newest = index.get(keyspace, key, hash, || &self.map[..]).filter(|newest| newest.ts <= at)?;
        Some(Lookup::from_op(newest.ts, newest.op))
    }

    /// The newest version of a key within the table's bounds. Returns `None` if its block may not
    /// be in memory or is damaged.
    pub(super) fn peek(&self, keyspace: Keyspace, key: &[u8], hash: u64) -> Option<Lookup<'_>> {
        if !self.may_hold(hash) {
            return Some(Lookup::Missing);
        }
        if self.map.is_short_of_memory() {
            return None;
        }
        if let Some(found) = self.get_indexed(keyspace, key, hash, CommitTs::MAX) {
            return Some(found);
        }
        let number = self.block_of(keyspace, key).filter(|number| self.is_mapped(*number))?;
        self.get_in_block(number, keyspace, key, hash, CommitTs::MAX, OnMiss::Fail.into()).ok()
    }

    /// Same as [`Table::get`], for a key that is probably present. It consults the bloom filter
    /// only to avoid reading or decompressing the block.
    pub(super) fn get_likely<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        self.sections(miss.on_miss)?;
        let number = self.search(keyspace, key, at)?;
        self.prefetch_block(number);
        if !self.is_searchable(number) && !self.may_hold(hash) {
            return Ok(Lookup::Missing);
        }
        self.get_in_block(number, keyspace, key, hash, at, miss)
    }

    /// Whether a block is in memory, verified and not compressed.
    #[inline(always)]
    fn is_searchable(&self, number: usize) -> bool {
        self.cache().peek(number).is_some()
            || self.known_handle(number).is_some_and(|handle| self.is_in_place(handle, number))
    }

    /// Predicts the bloom filter's result from recent lookups.
    pub(super) fn predicts_hit(&self, hash: u64) -> bool {
        let before = self.hit_streak.load(Ordering::Relaxed);
        if hash.is_multiple_of(HIT_SAMPLE_PERIOD) {
            let found = if self.may_hold(hash) { HIT_STREAK_MAX.min(before + 1) } else { 0 };
            if found != before {
                self.hit_streak.store(found, Ordering::Relaxed);
            }
        }
        before == HIT_STREAK_MAX
    }

    /// Same as [`Table::get`], for a key that can only be in this block.
    #[inline(always)]
    pub(super) fn get_in_block<'a>(
        &'a self,
        number: usize,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        let Some(handle) = self.found_handle(number)? else { return Ok(Lookup::Missing) };
        self.get_at((handle, number), keyspace, key, hash, at, miss)
    }

    /// Same as [`Table::get_in_block`], with the block's handle.
    #[inline(always)]
    pub(super) fn get_at<'a>(
        &'a self,
        (handle, number): (BlockHandle, usize),
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        self.sample_residency(handle, number, hash);
        let block = if let Some(cached) = self.cache().get(number) {
            self.index_block_if_hot(handle, number)?;
            cached.block()
        } else if self.is_in_place(handle, number) {
            self.index_block_if_hot(handle, number)?;
            self.block_in_place(handle, number)?
        } else {
            let is_needed = move |block: BlockRef<'_>| !matches!(block.find(keyspace, key, hash, at), Ok(None));
            let Some(block) = self.load_and_keep(handle, number, miss, is_needed)? else { return Ok(Lookup::Missing) };
            block
        };
        let found = block.find(keyspace, key, hash, at).map_err(|e| self.damaged(handle.at, e))?;
        Ok(found.map_or(Lookup::Missing, |entry| Lookup::from_op(entry.ts, entry.op)))
    }

    /// For some hashes, checks whether the block of a get is resident.
    #[inline(always)]
    pub(super) fn sample_residency(&self, handle: BlockHandle, number: usize, hash: u64) {
        if hash.is_multiple_of(MISS_SAMPLE_PERIOD)
            && self.cache().peek(number).is_none()
            && (hash.is_multiple_of(RESIDENCY_CHECK_PERIOD) || self.map.is_short_of_memory())
        {
            self.map.fetch_sampled(byte_range(handle));
        }
    }
}
