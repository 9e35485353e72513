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
const RESERVE_DIVISOR: u64 = 32;
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// A table takes at most `1 / TABLES_MIN` of the disk, so that a compaction frees space as it goes.
const TABLES_MIN: u64 = 256;
const TABLE_BYTES_MIN: u64 = 256 << 10;

/// The disk space budget that all shards of a database share.
#[derive(Default)]
pub struct DiskBudget {
    shared: Mutex<Reservations>,
}

#[derive(Default)]
struct Reservations {
    /// The space that each shard needs to flush its memtables.
    flush_bytes: BTreeMap<ShardId, u64>,
    /// What a replica's log and its next flush need.
    log: u64,
    /// Shards that refuse puts.
    full: BTreeSet<ShardId>,
    /// The shard that is running an incremental compaction.
    compacting: Option<ShardId>,
    /// One waker per shard, since any shard may be able to free space.
    wakers: BTreeMap<ShardId, Box<dyn Fn() + Send>>,
}

/// An upper bound on the size of `log_bytes` of log as SSTables, which add padding, an index and a
/// bloom filter.
pub fn flushed_size_max(log_bytes: u64) -> u64 {
    log_bytes + log_bytes / 8
}

impl DiskBudget {
    /// Reserves `bytes` for flushing the shard's memtables.
    pub fn reserve_for_flush(&self, shard: ShardId, bytes: u64) {
        self.shared.lock().flush_bytes.insert(shard, bytes);
    }

    /// Reserves `bytes` for a replica's log and its next flush.
    pub fn reserve_for_log(&self, bytes: u64) {
        self.shared.lock().log = bytes;
    }

    /// The space that a shard may use beyond the reservations for compactions and other shards.
    /// `None` if the free space is unknown.
    pub fn available(&self, fs: &dyn Fs, shard: ShardId) -> Option<u64> {
        let DiskSpace { free, total: whole } = fs.space()?;
        let reservations = self.shared.lock();
        let others: u64 =
            reservations.flush_bytes.iter().filter(|(owner, _)| **owner != shard).map(|(_, need)| need).sum();
        Some(free.saturating_sub(others + compaction_reserve(whole)).saturating_sub(reservations.log))
    }

    /// Records that the shard starts or stops refusing puts. Returns true for the first shard to
    /// start and the last to stop.
    pub fn set_refusing_puts(&self, shard: ShardId, set_refusing_puts: bool) -> bool {
        let Reservations { full, wakers, .. } = &mut *self.shared.lock();
        let changed = if set_refusing_puts { full.insert(shard) } else { full.remove(&shard) };
        let is_first_or_last = changed && full.len() == usize::from(set_refusing_puts);
        if is_first_or_last && set_refusing_puts {
            wakers.values().for_each(|wake| wake());
        }
        is_first_or_last
    }

    /// Whether any shard refuses puts.
    pub fn is_full(&self) -> bool {
        !self.shared.lock().full.is_empty()
    }

    /// Registers `wake` to be called when the disk becomes full.
    pub fn on_full(&self, shard: ShardId, wake: impl Fn() + Send + 'static) {
        self.shared.lock().wakers.insert(shard, Box::new(wake));
    }

    /// Tries to claim the compaction reserve. Only one shard at a time may compact incrementally.
    pub fn try_start_compaction(&self, shard: ShardId) -> bool {
        *self.shared.lock().compacting.get_or_insert(shard) == shard
    }

    pub fn finish_compaction(&self, shard: ShardId) {
        self.shared.lock().compacting.take_if(|compacting| *compacting == shard);
    }
}

/// The space reserved for compactions on an otherwise full disk. It holds several tables, because
/// each input run keeps one table that is partly rewritten already.
pub(crate) fn compaction_reserve(disk_bytes: u64) -> u64 {
    (disk_bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX).max(TABLES_MIN / RESERVE_DIVISOR * table_bytes_of(disk_bytes))
}

/// The target table size on this disk.
pub fn table_bytes(fs: &dyn Fs) -> u64 {
    fs.space().map_or(TABLE_BYTES, |space| table_bytes_of(space.total))
}

fn table_bytes_of(disk_bytes: u64) -> u64 {
    (disk_bytes / TABLES_MIN).clamp(TABLE_BYTES_MIN, TABLE_BYTES)
}

// Former name.
#[doc(hidden)]
pub use self::{DiskBudget as DiskRoom, flushed_size_max as as_tables};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_full_shard_and_the_last_to_recover_return_true() {
        let budget = DiskBudget::default();
        let updates = [(0, true), (1, true), (1, true), (0, false), (0, false), (1, false)];
        assert_eq!(
            updates.map(|(shard, full)| budget.set_refusing_puts(ShardId(shard), full)),
            [true, false, false, false, false, true]
        );
    }

    #[test]
    fn one_shard_at_a_time_compacts_incrementally() {
        let budget = DiskBudget::default();
        assert!(
            budget.try_start_compaction(ShardId(1))
                && budget.try_start_compaction(ShardId(1))
                && !budget.try_start_compaction(ShardId(0))
        );
        budget.finish_compaction(ShardId(0));
        assert!(!budget.try_start_compaction(ShardId(0)));
        budget.finish_compaction(ShardId(1));
        assert!(budget.try_start_compaction(ShardId(0)));
    }
}
