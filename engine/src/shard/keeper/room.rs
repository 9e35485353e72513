//! What a database needs of a disk that becomes full.
//!
//! Guards: puts are refused while there is still room to write everything in memory as tables. So a full disk never keeps the log from being
//! trimmed, nor deletes from making room.
//! Does not: see other programs that use the same disk. What they take is noticed when a write is refused by the file system.

use std::collections::{BTreeMap, BTreeSet};

use corering_base::ids::ShardId;
use corering_lsm::compaction::TABLE_BYTES;
use corering_runtime::{DiskSpace, Fs};
use parking_lot::Mutex;

/// One part in so many of the disk is kept for merges.
const KEPT: u64 = 32;
const KEPT_MAX: u64 = 1 << 30;
/// A table takes at most one part in so many of the disk, so that a merge frees room as it goes.
const TABLES_MIN: u64 = 256;
const TABLE_BYTES_MIN: u64 = 256 << 10;

/// One for all shards of a database.
#[derive(Default)]
pub struct DiskRoom {
    shared: Mutex<Needs>,
}

#[derive(Default)]
struct Needs {
    /// What each shard's memory takes as tables.
    memory: BTreeMap<ShardId, u64>,
    /// What a replica's log and its next flush need.
    log: u64,
    /// Shards that refuse puts.
    full: BTreeSet<ShardId>,
    /// The shard that merges part by part.
    merges: Option<ShardId>,
    /// Wakes each shard, since all may have room to give back.
    wakers: BTreeMap<ShardId, Box<dyn Fn() + Send>>,
}

/// What so many bytes of log take as tables, at most: their blocks are padded, and have an index and a filter.
pub fn as_tables(log_bytes: u64) -> u64 {
    log_bytes + log_bytes / 8
}

impl DiskRoom {
    /// The shard's memory takes up to so many bytes as tables.
    pub fn set_need(&self, shard: ShardId, bytes: u64) {
        self.shared.lock().memory.insert(shard, bytes);
    }

    /// A replica keeps so many bytes free for its log and its next flush.
    pub fn set_log_need(&self, bytes: u64) {
        self.shared.lock().log = bytes;
    }

    /// What a shard may use beyond what merges and the other shards need. `None`: nobody knows how much there is.
    pub fn left(&self, fs: &dyn Fs, shard: ShardId) -> Option<u64> {
        let DiskSpace { free, whole } = fs.space()?;
        let needs = self.shared.lock();
        let others: u64 = needs.memory.iter().filter(|(of, _)| **of != shard).map(|(_, need)| need).sum();
        Some(free.saturating_sub(others + kept(whole)).saturating_sub(needs.log))
    }

    /// The shard begins to refuse puts, or ends. True if it is the first of all, or the last.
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

    /// Call `wake` when the disk becomes full.
    pub fn when_full(&self, shard: ShardId, wake: impl Fn() + Send + 'static) {
        self.shared.lock().wakers.insert(shard, Box::new(wake));
    }

    /// One shard at a time merges part by part, with the room that is kept for that.
    pub fn begin_merge(&self, shard: ShardId) -> bool {
        *self.shared.lock().merges.get_or_insert(shard) == shard
    }

    pub fn end_merge(&self, shard: ShardId) {
        self.shared.lock().merges.take_if(|merges| *merges == shard);
    }
}

/// What merges may use when all else is full: some tables, since each run that is merged keeps one
/// of which a part is written already.
pub(crate) fn kept(whole: u64) -> u64 {
    (whole / KEPT).min(KEPT_MAX).max(TABLES_MIN / KEPT * table_bytes_of(whole))
}

/// How large tables become on this disk.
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
