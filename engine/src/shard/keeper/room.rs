//! Disk space accounting for a disk that is filling up.
//!
//! Guards: puts are refused while there is still space to flush all memtables. A full disk
//! therefore never prevents log trimming, or deletes from freeing space.
//! Does not: account for other programs on the same disk. Their usage is noticed when the file
//! system refuses a write.

use std::collections::{BTreeMap, BTreeSet};

use corering_base::ids::ShardId;
use corering_lsm::compaction::TABLE_BYTES;
use corering_runtime::{DiskSpace, Fs};
use parking_lot::Mutex;

/// `1 / RESERVE_DIVISOR` of the disk is reserved for compactions.
const KEPT: u64 = 32;
const KEPT_MAX: u64 = 1 << 30;
/// A table takes at most `1 / TABLES_MIN` of the disk, so that a compaction frees space as it goes.
const TABLES_MIN: u64 = 256;
const TABLE_BYTES_MIN: u64 = 256 << 10;

/// The disk space budget that all shards of a database share.
#[derive(Default)]
pub struct DiskRoom {
    shared: Mutex<Needs>,
}

#[derive(Default)]
struct Needs {
    /// The space that each shard needs to flush its memtables.
    memory: BTreeMap<ShardId, u64>,
    /// What a replica's log and its next flush need.
    log: u64,
    /// Shards that refuse puts.
    full: BTreeSet<ShardId>,
    /// The shard that is running an incremental compaction.
    merges: Option<ShardId>,
    /// One waker per shard, since any shard may be able to free space.
    wakers: BTreeMap<ShardId, Box<dyn Fn() + Send>>,
}

/// An upper bound on the size of `log_bytes` of log as SSTables, which add padding, an index and a
/// bloom filter.
pub fn as_tables(log_bytes: u64) -> u64 {
    log_bytes + log_bytes / 8
}

impl DiskRoom {
    /// Reserves `bytes` for flushing the shard's memtables.
    pub fn set_need(&self, shard: ShardId, bytes: u64) {
        self.shared.lock().memory.insert(shard, bytes);
    }

    /// Reserves `bytes` for a replica's log and its next flush.
    pub fn set_log_need(&self, bytes: u64) {
        self.shared.lock().log = bytes;
    }

    /// The space that a shard may use beyond the reservations for compactions and other shards.
    /// `None` if the free space is unknown.
    pub fn left(&self, fs: &dyn Fs, shard: ShardId) -> Option<u64> {
        let DiskSpace { free, whole } = fs.space()?;
        let needs = self.shared.lock();
        let others: u64 = needs.memory.iter().filter(|(of, _)| **of != shard).map(|(_, need)| need).sum();
        Some(free.saturating_sub(others + kept(whole)).saturating_sub(needs.log))
    }

    /// Records that the shard starts or stops refusing puts. Returns true for the first shard to
    /// start and the last to stop.
    pub fn refuses(&self, shard: ShardId, refuses: bool) -> bool {
        let Needs { full, wakers, .. } = &mut *self.shared.lock();
        let changed = if refuses { full.insert(shard) } else { full.remove(&shard) };
        let is_first_or_last = changed && full.len() == usize::from(refuses);
        if is_first_or_last && refuses {
            wakers.values().for_each(|wake| wake());
        }
        is_first_or_last
    }

    /// Whether any shard refuses puts.
    pub fn is_full(&self) -> bool {
        !self.shared.lock().full.is_empty()
    }

    /// Registers `wake` to be called when the disk becomes full.
    pub fn when_full(&self, shard: ShardId, wake: impl Fn() + Send + 'static) {
        self.shared.lock().wakers.insert(shard, Box::new(wake));
    }

    /// Tries to claim the compaction reserve. Only one shard at a time may compact incrementally.
    pub fn begin_merge(&self, shard: ShardId) -> bool {
        *self.shared.lock().merges.get_or_insert(shard) == shard
    }

    pub fn end_merge(&self, shard: ShardId) {
        self.shared.lock().merges.take_if(|merges| *merges == shard);
    }
}

/// The space reserved for compactions on an otherwise full disk. It holds several tables, because
/// each input run keeps one table that is partly rewritten already.
pub(crate) fn kept(whole: u64) -> u64 {
    (whole / KEPT).min(KEPT_MAX).max(TABLES_MIN / KEPT * table_bytes_of(whole))
}

/// The target table size on this disk.
pub fn table_bytes(fs: &dyn Fs) -> u64 {
    fs.space().map_or(TABLE_BYTES, |space| table_bytes_of(space.whole))
}

fn table_bytes_of(whole: u64) -> u64 {
    (whole / TABLES_MIN).clamp(TABLE_BYTES_MIN, TABLE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_shard_that_is_full_and_the_last_are_told() {
        let room = DiskRoom::default();
        let told = [(0, true), (1, true), (1, true), (0, false), (0, false), (1, false)];
        assert_eq!(
            told.map(|(shard, full)| room.refuses(ShardId(shard), full)),
            [true, false, false, false, false, true]
        );
    }

    #[test]
    fn one_shard_at_a_time_merges_part_by_part() {
        let room = DiskRoom::default();
        assert!(room.begin_merge(ShardId(1)) && room.begin_merge(ShardId(1)) && !room.begin_merge(ShardId(0)));
        room.end_merge(ShardId(0));
        assert!(!room.begin_merge(ShardId(0)));
        room.end_merge(ShardId(1));
        assert!(room.begin_merge(ShardId(0)));
    }
}
