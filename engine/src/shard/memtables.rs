//! A shard's memtables: the active one, the sealed ones that wait for a flush, and backpressure on
//! writers when there are too many.
//!
//! Guards: a memtable is dropped, and its log records are trimmed, only after a manifest lists its
//! SSTables.
//! Does not: write SSTables. [`super::background`] does, and reports back here.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Lsn};
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_lsm::{ChunkPool, Memtable, Order, Progress};
use corering_runtime::BACKGROUND_WEIGHT;
use corering_wal::{Room, Segment};

use super::core::{ShardCore, Unwritten};
use super::request::Reply;

/// Number of sealed memtables that may wait for a flush before writers stall.
pub(super) const SEALED_MAX: usize = 4;
/// Scheduling weight of background tasks by the number of sealed memtables, where the foreground
/// has 1000. A higher weight slows writers down gradually, so that they need not stall.
const WEIGHTS: [u32; SEALED_MAX + 1] = [BACKGROUND_WEIGHT, BACKGROUND_WEIGHT, 500, 1500, 4000];
/// How far the active memtable may fill ahead of the running flush, in parts of
/// [`Progress::COMPLETE`].
const ROOM_AHEAD: u32 = Progress::WHOLE / 8;
/// The log may always grow to this many segments, however small the memtables are.
const LOG_SEGMENTS: u64 = 4;

/// An immutable memtable that waits for its flush.
#[derive(Clone)]
pub struct SealedMemtable {
    pub memtable: Arc<Memtable>,
    /// Its records lie before this log position, and all later records after it.
    pub end: Lsn,
}

/// Returns the timestamp up to which all commits are in SSTables, given the memtables that hold the
/// rest.
pub(super) fn in_tables<'a>(in_memory: impl Iterator<Item = &'a Arc<Memtable>>) -> CommitTs {
    let oldest = in_memory.map(|memtable| memtable.min_ts()).min().unwrap_or(CommitTs::MAX);
    if oldest == CommitTs::MAX { oldest } else { CommitTs(oldest.0 - 1) }
}

/// Returns the size limit of the active memtable. `first_bytes` is the memory that its first key
/// preallocates. When the maximum number of memtables is sealed, the limit grows with the progress
/// of the running flush. Writers then stall often and briefly, instead of once for the whole flush.
fn room(memtable_bytes: u64, first_bytes: u64, sealed: usize, checkpoint_parts: u32) -> u64 {
    if sealed < SEALED_MAX {
        return memtable_bytes;
    }
    let parts = checkpoint_parts.min(Progress::WHOLE) + ROOM_AHEAD;
    let to_fill = memtable_bytes.saturating_sub(first_bytes);
    (memtable_bytes - to_fill).saturating_add((to_fill / u64::from(Progress::WHOLE)).saturating_mul(u64::from(parts)))
}

impl ShardCore {
    /// Whether large values have pushed the memtables past their total budget. Writes then stall as
    /// long as a flush can free memory.
    fn holds_too_much(&self) -> bool {
        let most = self.memtable_bytes.saturating_add(self.memory.first_bytes()).saturating_mul(SEALED_MAX as u64 + 2);
        !self.sealed.is_empty() && self.memory_bytes() >= most
    }

    pub(super) fn memory_is_full(&mut self) -> bool {
        if self.holds_too_much() {
            self.counters.stalls += 1;
            self.outbox.kick_background = true;
            return true;
        }
        let room = room(self.memtable_bytes, self.memory.first_bytes(), self.sealed.len(), self.checkpoint_parts);
        let full = self.memory.bytes() >= room;
        if !full && (self.memory.table().is_empty() || self.log_bytes() < self.log_bytes_max()) {
            return false;
        }
        if self.sealed.len() < SEALED_MAX {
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
    pub fn checkpoint_came_to(&mut self, parts: u32) {
        // A retried flush does not lower the limit again.
        self.checkpoint_parts = self.checkpoint_parts.max(parts);
        self.outbox.kick_pump |= self.sealed.len() >= SEALED_MAX;
    }

    /// Whether a request waits for the running memtable flush, or soon will.
    pub fn checkpoint_is_urgent(&self) -> bool {
        self.sealed.len() > 1 || self.log_bytes() >= self.log_bytes_max() / 4 || !self.checkpoint_waiters.is_empty()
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
    pub(super) fn check_memory(&self, room: Room) -> std::result::Result<(), Unwritten> {
        let Some(why) = &self.no_tables else { return Ok(()) };
        let bytes_max = match room {
            Room::Ordinary => self.memtable_bytes,
            Room::Reserve => self.memtable_bytes.saturating_mul(2),
        };
        let may_seal = self.sealed.len() < SEALED_MAX && !self.holds_too_much();
        if may_seal || self.memory.bytes() < bytes_max {
            return Ok(());
        }
        Err(Unwritten::Never(self.shown_to_writers(why)))
    }

    /// Converts a background failure into the error for a write that had no effect.
    pub(super) fn shown_to_writers(&self, why: &Error) -> Error {
        if why.is_no_space() && !matches!(why, Error::NoSpace { .. }) {
            Error::NoSpace { path: self.log.dir().shown(&self.log.dir().path) }
        } else {
            why.clone()
        }
    }

    pub(crate) fn read_state(&self) -> Arc<ReadState> {
        Arc::new(ReadState {
            active: Arc::clone(self.memory.table()),
            sealed: self.sealed.iter().rev().map(|sealed| Arc::clone(&sealed.memtable)).collect(),
            tables: Arc::clone(&self.tables),
        })
    }

    pub(super) fn publish(&self) {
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
            self.publish();
            return;
        }
        let end = self.log.seal_building();
        self.memory_from = end;
        self.sealed.push_back(SealedMemtable { memtable: full.seal(), end });
        self.publish();
        self.outbox.kick_background = true;
    }

    /// Seals the active memtable if needed, so that its data can be read in key order. With
    /// `is_permanent`, later memtables stay sorted too, which makes new keys more expensive.
    pub(super) fn put_in_order(&mut self, lasts: bool) {
        if self.order == Order::Kept {
            return;
        }
        if !lasts {
            return self.seal_memtable();
        }
        tracing::debug!(shard = self.view.id.0, "memory is kept in key order from now on, for scans");
        self.order = Order::Kept;
        // Scans need not wait for this flush, but are faster after it. The waiter makes it run
        // unthrottled.
        self.checkpoint(Reply::new(|_| {}));
    }

    pub(super) fn checkpoint(&mut self, reply: Reply) {
        self.seal_memtable();
        match self.sealed.back() {
            Some(last) => self.checkpoint_waiters.push((last.end, reply)),
            None => self.outbox.replies.push((reply, Ok(CommitTs::ZERO))),
        }
    }

    /// Returns the next memtables to flush together, oldest first. These are half of the sealed
    /// ones, so that memory is freed before all are flushed.
    pub fn checkpoint_candidates(&self) -> Vec<SealedMemtable> {
        // Memtables that recovery filled share one end position. The log may only be trimmed there
        // once all of them are flushed.
        let half = self.sealed.len().div_ceil(2);
        let end = half.checked_sub(1).map(|last| self.sealed[last].end);
        self.sealed.iter().take_while(|sealed| Some(sealed.end) <= end).cloned().collect()
    }

    /// Sends `reply` once all sealed memtables up to `end` are flushed.
    pub fn when_checkpointed(&mut self, end: Lsn, reply: Reply) {
        match self.view.poisoned() {
            Some(error) => self.outbox.replies.push((reply, Err(error))),
            None if self.sealed.is_empty() => self.outbox.replies.push((reply, Ok(CommitTs::ZERO))),
            None => {
                self.checkpoint_waiters.push((end, reply));
                self.outbox.kick_background = true;
            }
        }
    }

    /// Completes a flush whose SSTables are in the manifest: drops its memtables and trims the log.
    /// Returns the segments to recycle.
    pub fn checkpointed(&mut self, count: usize, end: Lsn, tables: Arc<TableSet>) -> Vec<Segment> {
        self.sealed.drain(..count);
        self.tables = tables;
        self.no_tables = None;
        self.checkpoint_parts = 0;
        self.publish();
        self.counters.checkpoints += 1;
        let sealed = &self.sealed;
        let done = |at: Lsn| at <= end || sealed.is_empty();
        for (_, reply) in self.checkpoint_waiters.extract_if(.., |(at, _)| done(*at)) {
            self.outbox.replies.push((reply, Ok(CommitTs::ZERO)));
        }
        self.log.trim(end)
    }

    /// Reports a failed memtable flush to its waiters. The flush will be retried.
    pub fn checkpoint_failed(&mut self, error: &Error) {
        for (_, reply) in self.checkpoint_waiters.drain(..) {
            self.outbox.replies.push((reply, Err(error.clone())));
        }
    }

    /// Records that flushes keep failing. Until one succeeds, writes that need memory are refused
    /// instead of stalled.
    pub fn cannot_write_tables(&mut self, why: Error) {
        self.no_tables = Some(why);
    }

    /// Returns the timestamp up to which all commits of this shard are in SSTables.
    pub fn in_tables(&self) -> CommitTs {
        let in_memory = self.sealed.iter().map(|sealed| &sealed.memtable).chain([self.memory.table()]);
        in_tables(in_memory)
    }

    /// Starts recording a deleted range for a reader at `at` that has met many tombstones; see
    /// [`crate::table::deleted_ranges`]. Returns `None` if the shard has commits that the reader
    /// does not see.
    pub fn begin_void(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
        let in_memory = self.sealed.iter().map(|sealed| &sealed.memtable).chain([self.memory.table()]);
        // If the reader sees some commits of a memtable, it also passes over the others.
        let is_seen = |memtable: &Arc<Memtable>| memtable.is_empty() || memtable.min_ts() <= at;
        let all_seen = self.tables.max_ts() <= at && in_memory.into_iter().all(is_seen);
        all_seen.then(|| self.view.voids.begin(at, keyspace, key))
    }

    /// Number of waiters for a full compaction.
    pub fn merge_waiters(&self) -> usize {
        self.merge_waiters.len()
    }

    /// Completes a compaction, and replies to the first `waiters` waiters. It replaced some tables,
    /// found nothing to compact, or failed.
    pub fn merge_ended(&mut self, merged: &Result<Option<Arc<TableSet>>>, waiters: usize) {
        if let Ok(Some(tables)) = merged {
            self.tables = Arc::clone(tables);
            self.counters.merges += 1;
            self.publish();
        }
        let answer = || merged.as_ref().map(|_| CommitTs::ZERO).map_err(Error::clone);
        // Waiters that were refused in the meantime are gone, and no new ones can have arrived
        // after that.
        let waiters = waiters.min(self.merge_waiters.len());
        self.outbox.replies.extend(self.merge_waiters.drain(..waiters).map(|reply| (reply, answer())));
    }

    /// Installs the same SSTables after eviction from the block cache.
    pub fn reshelved(&mut self, tables: Arc<TableSet>) {
        self.tables = tables;
        self.publish();
    }

    /// The pool that reuses the memory of dropped memtables.
    pub fn memory_kept(&self) -> Arc<ChunkPool> {
        Arc::clone(self.memory.pool())
    }

    pub fn tables(&self) -> &Arc<TableSet> {
        &self.tables
    }

    pub fn sealed_count(&self) -> usize {
        self.sealed.len()
    }

    pub fn memory_bytes(&self) -> u64 {
        self.memory.bytes() + self.sealed.iter().map(|sealed| sealed.memtable.bytes()).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_filled_at_the_pace_of_the_checkpoint_once_the_most_memtables_wait() {
        let whole = 64 << 20;
        assert_eq!(room(whole, 0, SEALED_MAX - 1, 0), whole);
        let rooms: Vec<u64> = (0..=Progress::WHOLE).map(|parts| room(whole, 0, SEALED_MAX, parts)).collect();
        assert_eq!((rooms[0], *rooms.last().unwrap()), (whole / 8, whole + whole / 8));
        // The memory that the first key preallocates is available from the start.
        assert_eq!(room(whole, whole / 2, SEALED_MAX, 0), whole / 2 + whole / 16);
        let step = whole / u64::from(Progress::WHOLE);
        assert!(rooms.windows(2).all(|two| two[0] <= two[1] && two[1] - two[0] <= step));
    }
}
