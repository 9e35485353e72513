//! A shard's memtables: the active one, the sealed ones that wait for a flush, and backpressure on
//! writers when there are too many.
//!
//! Guards: a memtable is dropped, and its log records are trimmed, only after a manifest lists its
//! SSTables.
//! Does not: write SSTables. [`super::background`] does, and reports back here.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Lsn};
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_lsm::{ChunkPool, KeyOrder, Memtable, Progress};
use corering_runtime::BACKGROUND_WEIGHT;
use corering_wal::{Segment, SpaceClass};

use super::core::{ShardCore, WriteRefusal};
use super::pace::{Pace, URGENT};
use super::request::Reply;
use super::table_manager::table_sizes::check_size;

/// Number of sealed memtables that may wait for a flush before writers stall.
pub(super) const SEALED_MAX: usize = 4;
/// During a write burst, a flush waits for this many.
pub(super) const SEALED_PER_BURST_FLUSH: usize = SEALED_MAX - 1;
/// Scheduling weight of background tasks by the number of sealed memtables, where the foreground
/// has 1000. A higher weight slows writers down gradually, so that they need not stall.
const WEIGHTS: [u32; SEALED_MAX + 1] = [BACKGROUND_WEIGHT, BACKGROUND_WEIGHT, 500, 1500, 4000];
/// How far the active memtable may fill ahead of the running flush, in parts of
/// [`Progress::COMPLETE`].
const FILL_AHEAD: u32 = Progress::COMPLETE / 8;
/// Stalled writers get `1 / GRANTS` of the remaining memory at a time.
const GRANTS: u64 = 256;
/// The log may always grow to this many segments, however small the memtables are.
const LOG_SEGMENTS: u64 = 4;
/// About the time to sort and scan a few full memtables.
const FIRST_SCAN_NS: u64 = 200_000_000;

/// An immutable memtable that waits for its flush.
#[derive(Clone)]
pub struct SealedMemtable {
    pub memtable: Arc<Memtable>,
    /// Its records lie before this log position, and all later records after it.
    pub end: Lsn,
}

/// Returns the timestamp up to which all commits are in SSTables, given the memtables that hold the
/// rest.
pub(super) fn flushed_through<'a>(in_memory: impl Iterator<Item = &'a Arc<Memtable>>) -> CommitTs {
    let oldest = in_memory.map(|memtable| memtable.min_ts()).min().unwrap_or(CommitTs::MAX);
    if oldest == CommitTs::MAX { oldest } else { CommitTs(oldest.0 - 1) }
}

/// Returns the size limit of the active memtable. `first_bytes` is the memory that its first key
/// preallocates. When the maximum number of memtables is sealed, the limit grows with the progress
/// of the running flush. Writers then stall often and briefly, instead of once for the whole flush.
fn active_limit(memtable_bytes: u64, first_bytes: u64, sealed: usize, flush_progress: u32) -> u64 {
    if sealed < SEALED_MAX {
        return memtable_bytes;
    }
    let parts = flush_progress.min(Progress::COMPLETE) + FILL_AHEAD;
    let to_fill = memtable_bytes.saturating_sub(first_bytes);
    (memtable_bytes - to_fill)
        .saturating_add((to_fill / u64::from(Progress::COMPLETE)).saturating_mul(u64::from(parts)))
}

impl ShardCore {
    /// Whether large values have pushed the memtables past their total budget. Writes then stall as
    /// long as a flush can free memory.
    fn exceeds_memory_budget(&self) -> bool {
        let budget =
            self.memtable_bytes.saturating_add(self.memory.initial_index_bytes()).saturating_mul(SEALED_MAX as u64 + 2);
        !self.sealed.is_empty() && self.memory_bytes() >= budget
    }

    pub(super) fn memory_is_full(&mut self) -> bool {
        if self.exceeds_memory_budget() {
            self.counters.stalls += 1;
            self.outbox.kick_background = true;
            return true;
        }
        let limit = active_limit(
            self.memtable_bytes,
            self.memory.initial_index_bytes(),
            self.sealed.len(),
            self.flush_progress,
        );
        let full = self.memory.bytes() >= limit.max(self.granted_bytes);
        if !full && (self.memory.table().is_empty() || self.log_bytes() < self.log_bytes_max()) {
            return false;
        }
        if self.sealed.len() < SEALED_MAX {
            self.burst.record_full_memtable(self.clock.monotonic_ns(), self.memory.bytes().min(self.memtable_bytes));
            self.seal_memtable();
            return false;
        }
        if full {
            self.counters.stalls += 1;
            self.outbox.kick_background = true;
        }
        full
    }

    /// Records the progress of the running memtable flush.
    pub fn set_flush_progress(&mut self, parts: u32) {
        // Growing the hash index takes the memtable far past its limit at once. Writers then go on
        // at a quarter of their pace instead of waiting for the flush to catch up.
        if parts > self.flush_progress && self.sealed.len() >= SEALED_MAX {
            let step = self.memtable_bytes / u64::from(4 * Progress::COMPLETE);
            self.granted_bytes = (self.memory.bytes() + step).min(self.granted_bytes_max());
        }
        // A retried flush does not lower the limit again.
        self.flush_progress = self.flush_progress.max(parts);
        self.outbox.kick_pump |= self.sealed.len() >= SEALED_MAX;
    }

    fn granted_bytes_max(&self) -> u64 {
        self.memtable_bytes.saturating_add(self.memtable_bytes / 4)
    }

    /// Lets writers use a little of the memory that is left, although the flush has made no progress.
    pub(super) fn grant_to_stalled_writers(&mut self) {
        let (used, max) = (self.memory.bytes(), self.granted_bytes_max());
        if self.sealed.len() >= SEALED_MAX && (self.granted_bytes..max).contains(&used) && !self.exceeds_memory_budget()
        {
            self.granted_bytes = used + (max - used).div_ceil(GRANTS);
            self.outbox.kick_pump = true;
        }
    }

    /// Whether a request waits for the running memtable flush, or soon will.
    pub fn is_flush_urgent(&self) -> bool {
        self.sealed.len() > 1 || self.log_bytes() >= self.log_bytes_max() / 4 || !self.memtable_flush_waiters.is_empty()
    }

    pub(super) fn flush_pace(&self) -> Pace {
        if self.defers_flush() {
            Pace::ReadersFirst
        } else {
            Pace::Urgency(if self.is_flush_urgent() { URGENT } else { 0 })
        }
    }

    /// Whether the flush gives way to the first scan: nothing else waits for it, or soon will.
    fn defers_flush(&self) -> bool {
        self.clock.monotonic_ns() < self.first_scan_until_ns
            && self.memtable_flush_waiters.len() <= 1
            && self.sealed.len() < SEALED_MAX
    }

    /// Bytes of log that hold the active memtable's records.
    fn log_bytes(&self) -> u64 {
        self.log.marks().appended().bytes_since(self.memory_from)
    }

    /// The log size at which the active memtable is flushed, however small it is: a lone durable
    /// write of a hundred bytes takes a whole block. This keeps the log within the memory budget,
    /// so its segments are recycled instead of created anew.
    pub fn log_bytes_max(&self) -> u64 {
        self.memtable_bytes.max(LOG_SEGMENTS * self.log.dir().segment_bytes)
    }

    /// Checks whether the memtable can take a write while flushes are failing. Deletes may use
    /// twice the configured size, because they free space.
    #[inline]
    pub(super) fn check_memory(&self, space: SpaceClass) -> std::result::Result<(), WriteRefusal> {
        if let Some(error) = self.size_error.as_ref().filter(|_| space == SpaceClass::Ordinary) {
            return Err(WriteRefusal::Failed(error.clone()));
        }
        self.flush_error.as_ref().map_or(Ok(()), |cause| self.check_memory_without_flushes(space, cause))
    }

    /// Refuses writes other than deletes while the tables have `bytes_max` or more.
    pub(super) fn limit_size(&mut self, bytes_max: u64) {
        self.table_bytes_max = bytes_max;
        let dir = self.tables.tables().next().and_then(|table| table.path().parent());
        self.size_error = dir.and_then(|dir| check_size(self.tables.bytes(), bytes_max, dir).err());
    }

    #[cold]
    fn check_memory_without_flushes(&self, space: SpaceClass, cause: &Error) -> std::result::Result<(), WriteRefusal> {
        let bytes_max = match space {
            SpaceClass::Ordinary => self.memtable_bytes,
            SpaceClass::Reserve => self.memtable_bytes.saturating_mul(2),
        };
        let may_seal = self.sealed.len() < SEALED_MAX && !self.exceeds_memory_budget();
        if (may_seal || self.memory.bytes() < bytes_max) && self.follower.is_none() {
            return Ok(());
        }
        Err(WriteRefusal::Failed(self.error_for_writers(cause)))
    }

    /// Converts a background failure into the error for a write that had no effect.
    pub(super) fn error_for_writers(&self, cause: &Error) -> Error {
        if cause.is_no_space() && !matches!(cause, Error::NoSpace { .. }) {
            Error::NoSpace { path: self.log.dir().full_path(&self.log.dir().path) }
        } else {
            cause.clone()
        }
    }

    pub(crate) fn read_state(&self) -> Arc<ReadState> {
        Arc::new(ReadState {
            active: Arc::clone(self.memory.table()),
            sealed: self.sealed.iter().rev().map(|sealed| Arc::clone(&sealed.memtable)).collect(),
            tables: Arc::clone(&self.tables),
            range_tombstones: self.range_tombstones.clone(),
        })
    }

    pub(super) fn publish(&self) {
        assert!(self.follower.is_none(), "a follower's core has no data of its own");
        let weight = WEIGHTS[self.sealed.len().min(SEALED_MAX)];
        self.view.background_weight.store(weight, Ordering::Relaxed);
        self.view.publish(self.read_state());
    }

    /// Seals the active memtable and starts a new one. The log batch ends here too, so that replay
    /// can start after it.
    pub fn seal_memtable(&mut self) {
        let next = self.memory.next(self.order);
        let full = std::mem::replace(&mut self.memory, next);
        if full.table().is_empty() {
            // Its commits have inserted nothing, but the manifest must name them when the log is trimmed.
            self.memory.advance_max_ts(full.table().max_ts());
            self.publish();
            return;
        }
        let end = self.log.seal_batch();
        self.memory_from = end;
        self.sealed.push_back(SealedMemtable { memtable: full.seal(), end });
        self.publish();
        self.outbox.kick_background = true;
    }

    /// Seals the active memtable if needed, so that its data can be read in key order. With
    /// `is_permanent`, later memtables stay sorted too, which makes new keys more expensive.
    pub(super) fn ensure_ordered(&mut self, is_permanent: bool) {
        if self.order == KeyOrder::Maintained {
            return;
        }
        if !is_permanent {
            return self.seal_memtable();
        }
        tracing::debug!(shard = self.view.id.0, "memory is kept in key order from now on, for scans");
        self.order = KeyOrder::Maintained;
        // Scans need not wait for this flush, but are faster after it. The waiter makes it run
        // unthrottled once the first scan has had its time.
        self.first_scan_until_ns = self.clock.monotonic_ns() + FIRST_SCAN_NS;
        self.checkpoint(Reply::new(|_| {}));
    }

    pub(super) fn checkpoint(&mut self, reply: Reply) {
        self.seal_memtable();
        match self.sealed.back() {
            Some(last) => {
                self.memtable_flush_waiters.push((last.end, reply));
                self.outbox.kick_background = true;
            }
            None => self.outbox.replies.push((reply, Ok(CommitTs::ZERO))),
        }
    }

    /// Returns the next memtables to flush together, oldest first. These are half of the sealed
    /// ones, so that memory is freed before all are flushed, or several during a write burst.
    pub fn flush_candidates(&self) -> Vec<SealedMemtable> {
        let can_wait = self.memtable_flush_waiters.is_empty() && !self.exceeds_memory_budget();
        let count = match self.burst_time_left() {
            Some(_) if can_wait && self.sealed.len() < SEALED_PER_BURST_FLUSH => 0,
            Some(_) => self.sealed.len().min(SEALED_PER_BURST_FLUSH),
            None => self.sealed.len().div_ceil(2),
        };
        // Memtables that recovery filled share one end position. The log may only be trimmed there
        // once all of them are flushed.
        let end = count.checked_sub(1).map(|last| self.sealed[last].end);
        self.sealed.iter().take_while(|sealed| Some(sealed.end) <= end).cloned().collect()
    }

    /// See [`WriteBurst::time_left`](super::write_burst::WriteBurst::time_left).
    pub(super) fn burst_time_left(&self) -> Option<Duration> {
        self.burst.time_left(self.clock.monotonic_ns())
    }

    /// Sends `reply` once all sealed memtables up to `end` are flushed.
    pub fn when_flushed(&mut self, end: Lsn, reply: Reply) {
        match self.view.poisoned() {
            Some(error) => self.outbox.replies.push((reply, Err(error))),
            None if self.sealed.is_empty() => self.outbox.replies.push((reply, Ok(CommitTs::ZERO))),
            None => {
                self.memtable_flush_waiters.push((end, reply));
                self.outbox.kick_background = true;
            }
        }
    }

    /// Completes a flush whose SSTables are in the manifest: drops its memtables and trims the log.
    /// Returns the segments to recycle.
    pub fn on_memtables_flushed(&mut self, count: usize, end: Lsn, tables: Arc<TableSet>) -> Vec<Segment> {
        let flushed = self.sealed.drain(..count).filter(|sealed| sealed.memtable.was_pinned.load(Ordering::Relaxed));
        self.pinned.retain(|memtable| memtable.strong_count() > 0);
        self.pinned.extend(flushed.map(|sealed| Arc::downgrade(&sealed.memtable)));
        self.set_tables(tables);
        // A load leaves the memtables empty, so this flush began after it.
        self.unsaved_load = None;
        self.flush_error = None;
        self.flush_progress = 0;
        self.granted_bytes = 0;
        self.publish();
        self.counters.checkpoints += 1;
        let sealed = &self.sealed;
        let done = |at: Lsn| at <= end || sealed.is_empty();
        for (_, reply) in self.memtable_flush_waiters.extract_if(.., |(at, _)| done(*at)) {
            self.outbox.replies.push((reply, Ok(CommitTs::ZERO)));
        }
        self.log.trim(end)
    }

    /// Reports a failed memtable flush to its waiters. The flush will be retried.
    pub fn on_memtable_flush_failed(&mut self, error: &Error) {
        for (_, reply) in self.memtable_flush_waiters.drain(..) {
            self.outbox.replies.push((reply, Err(error.clone())));
        }
    }

    /// Records that flushes keep failing. Until one succeeds, writes that need memory are refused
    /// instead of stalled.
    pub fn set_flush_error(&mut self, cause: Error) {
        self.flush_error = Some(cause);
    }

    /// Returns the timestamp up to which all commits of this shard are in SSTables.
    pub fn flushed_through(&self) -> CommitTs {
        let in_memory = self.sealed.iter().map(|sealed| &sealed.memtable).chain([self.memory.table()]);
        let flushed = flushed_through(in_memory);
        self.unsaved_load.map_or(flushed, |load| flushed.min(CommitTs(load.0 - 1)))
    }

    /// Starts recording a deleted range for a reader at `at` that has met many tombstones; see
    /// [`corering_lsm::deleted_ranges`]. Returns `None` if the shard has commits that the reader
    /// does not see.
    pub fn start_deleted_range(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
        let in_memory = self.sealed.iter().map(|sealed| &sealed.memtable).chain([self.memory.table()]);
        // If the reader sees some commits of a memtable, it also passes over the others.
        let is_seen = |memtable: &Arc<Memtable>| memtable.is_empty() || memtable.min_ts() <= at;
        let all_seen = self.tables.max_ts() <= at && in_memory.into_iter().all(is_seen);
        // A follower does not report its writes to the ranges.
        (all_seen && self.follower.is_none()).then(|| self.view.deleted_ranges.start_range(at, keyspace, key))
    }

    /// Number of waiters for a full compaction.
    pub fn compaction_waiters(&self) -> usize {
        self.compaction_waiters.len()
    }

    /// Installs the output of a compaction so far.
    pub(super) fn on_part_compacted(&mut self, tables: Arc<TableSet>) {
        self.set_tables(tables);
        self.publish();
    }

    /// Completes a compaction, and replies to the first `waiters` waiters. It replaced some tables,
    /// found nothing to compact, or failed.
    pub fn on_compaction_finished(&mut self, compacted: &Result<Option<Arc<TableSet>>>, waiters: usize) {
        if let Ok(Some(tables)) = compacted {
            self.counters.merges += 1;
            self.on_part_compacted(Arc::clone(tables));
        }
        let result = || compacted.as_ref().map(|_| CommitTs::ZERO).map_err(Error::clone);
        // Waiters that were refused in the meantime are gone, and no new ones can have arrived
        // after that.
        let waiters = waiters.min(self.compaction_waiters.len());
        self.outbox.replies.extend(self.compaction_waiters.drain(..waiters).map(|reply| (reply, result())));
    }

    /// Installs the same SSTables after eviction from the block cache.
    pub fn on_blocks_evicted(&mut self, tables: Arc<TableSet>) {
        self.tables = tables;
        self.publish();
    }

    /// The pool that reuses the memory of dropped memtables.
    pub fn memory_pool(&self) -> Arc<ChunkPool> {
        Arc::clone(self.memory.pool())
    }

    pub fn tables(&self) -> &Arc<TableSet> {
        &self.tables
    }

    pub fn sealed_count(&self) -> usize {
        self.sealed.len()
    }

    /// The size of the flushed memtables that pinned values keep.
    pub fn pinned_bytes(&self) -> u64 {
        self.pinned.iter().filter_map(Weak::upgrade).map(|memtable| memtable.bytes()).sum()
    }

    pub fn memory_bytes(&self) -> u64 {
        self.memory.bytes() + self.sealed.iter().map(|sealed| sealed.memtable.bytes()).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_active_memtable_fills_at_the_pace_of_the_flush_under_backpressure() {
        let size = 64 << 20;
        assert_eq!(active_limit(size, 0, SEALED_MAX - 1, 0), size);
        let limits: Vec<u64> = (0..=Progress::COMPLETE).map(|parts| active_limit(size, 0, SEALED_MAX, parts)).collect();
        assert_eq!((limits[0], *limits.last().unwrap()), (size / 8, size + size / 8));
        // The memory that the first key preallocates is available from the start.
        assert_eq!(active_limit(size, size / 2, SEALED_MAX, 0), size / 2 + size / 16);
        let step = size / u64::from(Progress::COMPLETE);
        assert!(limits.windows(2).all(|two| two[0] <= two[1] && two[1] - two[0] <= step));
    }
}
