//! The recovery report of an opened database, and the statistics of its shards.

use std::fmt;

use corering_base::error::Error;
use corering_base::ids::{CommitTs, ShardId};
use corering_runtime::RingUse;
use corering_txn::outcome::Decided;
use corering_txn::stats::TxStats;

use crate::backup::{ArchiveGap, BackupStats};
use crate::open::reshard::Resharded;
use crate::shard::lock_counts::LockCounts;
use crate::shard::recover::ShardReport;
use crate::shard::waits::Waits;
use crate::shard::{Counters, ShardHandle, Stages};

/// What recovery did before the shards started serving.
#[derive(Clone, Debug, Default)]
pub struct RecoveryOutcome {
    pub resharded: Option<Resharded>,
    pub decided: Decided,
}

/// What recovery found and did when the database was opened. `Display` gives a one-line summary.
#[derive(Clone, Debug, Default)]
pub struct OpenReport {
    /// The database's identity.
    pub db_id: u64,
    /// The recovery report of each shard.
    pub shards: Vec<ShardReport>,
    /// Set if the shard count was changed.
    pub resharded: Option<Resharded>,
    /// The outcomes of cross-shard commits that were in doubt.
    pub decided: Decided,
    /// The log archive (`keep_log`) lacks commits that were made before the database was opened.
    pub archive_gap: Option<ArchiveGap>,
    /// The log archive could not be written. It is retried every second.
    pub archive_error: Option<Error>,
}

impl OpenReport {
    pub fn new(db_id: u64, shards: Vec<ShardReport>, outcome: RecoveryOutcome) -> OpenReport {
        let RecoveryOutcome { resharded, decided } = outcome;
        OpenReport { db_id, shards, resharded, decided, archive_gap: None, archive_error: None }
    }

    /// Returns the number of log records replayed on all shards.
    pub fn records_replayed(&self) -> u64 {
        self.shards.iter().map(|s| s.log.records_replayed).sum()
    }

    /// Returns the bytes of log replayed on all shards.
    pub fn bytes_replayed(&self) -> u64 {
        self.shards.iter().map(|s| s.log.bytes_replayed).sum()
    }
}

impl fmt::Display for OpenReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} shards, {} tables, {} records replayed from {} bytes of log",
            self.shards.len(),
            self.shards.iter().map(|s| s.tables).sum::<u64>(),
            self.records_replayed(),
            self.bytes_replayed(),
        )?;
        let added: u64 = self.shards.iter().map(|s| s.log.records_added).sum();
        if added > 0 {
            write!(f, ", {added} of them from the journal or the memory of a killed process")?;
        }
        for (shard, report) in self.shards.iter().enumerate() {
            if let Some((path, offset, blocks)) = &report.log.cut {
                write!(
                    f,
                    "; shard {shard}: truncated a torn tail at byte {offset} of {} ({blocks} blocks cleared)",
                    path.display()
                )?;
            }
        }
        let Decided { stood, fell } = self.decided;
        if stood + fell > 0 {
            write!(f, "; in-doubt cross-shard commits: {stood} committed, {fell} aborted")?;
        }
        if let Some(moved) = &self.resharded {
            write!(
                f,
                "; {} -> {} shards: moved {} of {} keys, {} bytes",
                moved.from, moved.to, moved.keys_moved, moved.keys_total, moved.bytes_moved
            )?;
        }
        if let Some(gap) = &self.archive_gap {
            write!(f, "; {gap}")?;
        }
        if let Some(error) = &self.archive_error {
            write!(f, "; the log archive cannot be written: {error}")?;
        }
        Ok(())
    }
}

/// Statistics of an open engine.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// The statistics of each shard.
    pub shards: Vec<ShardStats>,
    /// Number of open snapshots.
    pub snapshots: u64,
    /// Transaction counters.
    pub transactions: TxStats,
    /// The I/O backend that shards use for files and sockets.
    pub io: RingUse,
    /// Backups and the log archive.
    pub backups: BackupStats,
}

/// The counters and gauges of one shard. Fields ending in `_lsn` are byte positions in its
/// write-ahead log.
#[derive(Clone, Debug, Default)]
pub struct ShardStats {
    /// The shard's number.
    pub shard: u16,
    /// Operation counters.
    pub counters: Counters,
    /// End of the records appended to the log buffer.
    pub appended_lsn: u64,
    /// End of the records written to the log's files.
    pub written_lsn: u64,
    /// End of the records that are durable in the log.
    pub durable_lsn: u64,
    /// End of the records that are durable in the log or in the journal.
    pub secured_lsn: u64,
    /// End of the records that have been applied.
    pub applied_lsn: u64,
    /// The position up to which the log has been trimmed.
    pub trimmed_lsn: u64,
    /// The newest commit that readers of this shard see.
    pub visible: CommitTs,
    /// Bytes in the active and sealed memtables, and in flushed ones that pinned values keep.
    pub memory_bytes: u64,
    /// Number of sealed memtables waiting to be flushed.
    pub sealed_memtables: u64,
    pub waiting: u64,
    /// Bytes of the log's files.
    pub log_file_bytes: u64,
    /// Number of SSTables.
    pub tables: u64,
    /// Bytes of all SSTables.
    pub table_bytes: u64,
    /// Bytes of decompressed blocks in the block cache.
    pub unpacked_bytes: u64,
    /// Number of sorted runs.
    pub runs: u64,
    /// Number of SSTable blocks found damaged. Reads of their keys fail until the keys are
    /// overwritten or deleted.
    pub damaged_blocks: u64,
    /// The disk is full. Writes are refused until space is free, except for those that free space.
    pub refuses_writes: bool,
    /// Keys that expired while key counting was active, as of the last call of
    /// [`Client::key_counts`](crate::Client::key_counts).
    pub expired_keys: u64,
    /// Number of locks that are held or waited for.
    pub locks: u64,
    /// Number of waiters for those locks.
    pub lock_waiters: u64,
    /// Number of holds on those locks.
    pub lock_holds: u64,
    /// Lock events since the database was opened.
    pub lock_counts: LockCounts,
    /// Durations of finished lock waits.
    pub lock_waits: Waits,
    /// Write latencies, by stage.
    pub stages: Stages,
}

impl ShardStats {
    /// Reads the statistics of a shard.
    pub fn of(handle: &ShardHandle) -> ShardStats {
        let ShardId(shard) = handle.view.id;
        // The caller's own asynchronous calls must count.
        handle.with_drained_core(|core| {
            let visible = handle.view.visible();
            let marks = *core.log().marks();
            let tables = core.tables();
            ShardStats {
                shard,
                counters: core.counters,
                appended_lsn: marks.appended().0,
                written_lsn: marks.written().0,
                durable_lsn: marks.durable().0,
                secured_lsn: core.log().secured().0,
                applied_lsn: marks.applied().0,
                trimmed_lsn: marks.trimmed().0,
                visible,
                memory_bytes: core.memory_bytes() + core.pinned_bytes(),
                sealed_memtables: core.sealed_count() as u64,
                waiting: core.waiting() as u64,
                log_file_bytes: core.log().file_bytes(),
                tables: tables.table_count(),
                table_bytes: tables.bytes(),
                unpacked_bytes: tables.tables().map(|table| table.cache().bytes()).sum(),
                runs: tables.runs().len() as u64,
                damaged_blocks: tables.damaged_blocks(),
                expired_keys: core.expired_keys,
                refuses_writes: core.log().refuses_writes(),
                locks: core.locks().names() as u64,
                lock_waiters: core.locks().waiting() as u64,
                lock_holds: core.locks().held() as u64,
                lock_counts: *core.locks().counts(),
                lock_waits: *core.locks().waits(),
                stages: core.stages.clone(),
            }
        })
    }
}

pub(crate) fn watermarks_of(handle: &ShardHandle) -> [u64; 6] {
    let (visible, log) = (handle.view.visible(), handle.with_core(|core| *core.log().marks()));
    [visible.0, log.appended().0, log.written().0, log.durable().0, log.applied().0, log.trimmed().0]
}

impl Stats {
    /// Returns the lock events of all shards since the database was opened.
    pub fn lock_counts(&self) -> LockCounts {
        let mut all = LockCounts::default();
        self.shards.iter().for_each(|shard| all.add(&shard.lock_counts));
        all
    }

    /// Returns the durations of finished lock waits on all shards.
    pub fn lock_waits(&self) -> Waits {
        let mut all = Waits::default();
        self.shards.iter().for_each(|shard| all.add(&shard.lock_waits));
        all
    }

    /// Returns the write latencies of all shards, by stage.
    pub fn stages(&self) -> Stages {
        let mut all = Stages::default();
        self.shards.iter().for_each(|shard| all.add(&shard.stages));
        all
    }

    /// Sums a per-shard value over all shards.
    pub fn sum(&self, of: impl Fn(&ShardStats) -> u64) -> u64 {
        self.shards.iter().map(of).sum()
    }
}

// Former name.
#[doc(hidden)]
pub use RecoveryOutcome as Found;
