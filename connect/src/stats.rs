//! The statistics of a database, in the form of the C library.

use crate::engine::backup::BackupStats;
use crate::engine::shard::lock_counts::LockCounts;
use crate::engine::shard::stages::Stage;
use crate::engine::shard::waits::Waits;
use crate::engine::{Engine, Error, ShardStats, StageTimes, Stages, Stats, TxStats, wire_structs};

/// Counters since the database was opened, and current gauges.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_stats {
    /// The size of this struct as the program was compiled: sizeof(corering_stats). Set it before
    /// the call.
    pub struct_size: usize,
    /// Shards that were counted.
    pub shards: u64,
    /// Records written, and the bytes of their keys and values.
    pub writes: u64,
    pub write_bytes: u64,
    /// Writes of records to the logs and to the journal that they share, and their bytes.
    pub flushes: u64,
    pub flushed_bytes: u64,
    /// Memtable flushes, and compactions.
    pub checkpoints: u64,
    pub merges: u64,
    /// Write stalls: writes that had to wait for memory.
    pub stalls: u64,
    /// Bytes of log that are not durable yet.
    pub undurable_bytes: u64,
    /// Bytes of log that the next open would replay.
    pub replay_bytes: u64,
    /// Bytes of the log's files.
    pub log_file_bytes: u64,
    /// Bytes in memtables, and the number of sealed memtables that await their flush.
    pub memory_bytes: u64,
    pub sealed_memtables: u64,
    /// SSTables, and their bytes.
    pub tables: u64,
    pub table_bytes: u64,
    /// Writes that wait for the disk now.
    pub waiting: u64,
    /// Snapshots in use, in the whole database.
    pub snapshots: u64,
    /// Time that writes waited in a shard's inbox. Covers only writes that the calling thread could
    /// not execute itself.
    pub hopped: corering_latency,
    /// Time to execute a write, into the log buffer and the memtable; sampled.
    pub appended: corering_latency,
    /// Time that writes which wait for the disk waited for their log flush to start; sampled.
    pub queued: corering_latency,
    /// Duration of log flushes.
    pub durable: corering_latency,
    /// Time from execution to acknowledgement, for writes that wait for the disk; sampled.
    pub applied: corering_latency,
    /// Transactions of the whole database: begun, committed, and rolled back by the program.
    pub tx_begun: u64,
    pub tx_committed: u64,
    pub tx_rolled_back: u64,
    /// Aborts by cause: a read was invalidated; another transaction had locked a key; an older
    /// transaction took a key (wound-wait); timeout.
    pub tx_aborted_changed: u64,
    pub tx_aborted_kept: u64,
    pub tx_aborted_wounded: u64,
    pub tx_aborted_too_old: u64,
    /// Ended with any other error.
    pub tx_failed: u64,
    /// Waits for a key that another transaction had locked.
    pub tx_waits: u64,
    /// Transactions open now, and the age of the oldest in milliseconds.
    pub tx_open: u64,
    pub tx_oldest_ms: u64,
    /// Begun transactions that were retries of aborted ones.
    pub tx_retried: u64,
    /// Lifetime of finished transactions in milliseconds: the total and the maximum.
    pub tx_age_ms_total: u64,
    pub tx_age_ms_max: u64,
    /// Sessions of the whole database.
    pub lock_sessions: u64,
    /// Locks that are held or waited for now, and their holders and waiters.
    pub lock_names: u64,
    pub lock_holds: u64,
    pub lock_waiters: u64,
    /// Grants, including reentrant ones.
    pub lock_grants: u64,
    /// Attempts rejected because others held the lock, or because locks were not being granted yet.
    pub lock_refused: u64,
    /// Finished waits, and their total and maximum duration in milliseconds.
    pub lock_waits: u64,
    pub lock_wait_ms_total: u64,
    pub lock_wait_ms_max: u64,
    /// Of these, the waits that timed out, and those that were cancelled.
    pub lock_timeouts: u64,
    pub lock_cancelled: u64,
    /// Requests that failed in order to break a deadlock.
    pub lock_deadlocks: u64,
    /// Holds whose lease expired, and those that ended with their session.
    pub lock_expired: u64,
    pub lock_orphaned: u64,
    /// Writes that were refused because a guard had lost its lock.
    pub lock_fenced: u64,
    /// Key ranges missing from the last backup, because the database had lost them to damaged
    /// blocks. This field and the next two cover the whole database.
    pub backup_lost_ranges: u64,
    /// 1 while the log archive (`keep_log`) has a gap that no later backup covers.
    pub keep_log_gap: u64,
    /// Time since the log archive last had every commit.
    pub keep_log_lag_ms: u64,
}

/// How long something took, in nanoseconds.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_latency {
    /// The number of samples. If it is 0, so are the other fields.
    pub count: u64,
    pub p50_ns: u64,
    pub p99_ns: u64,
    pub p999_ns: u64,
    pub max_ns: u64,
}

impl From<StageTimes> for corering_latency {
    fn from(times: StageTimes) -> corering_latency {
        let StageTimes { count, p50_ns, p99_ns, p999_ns, max_ns } = times;
        corering_latency { count, p50_ns, p99_ns, p999_ns, max_ns }
    }
}

impl corering_stats {
    /// The counters of one shard, or of all.
    pub fn of_engine(engine: &Engine, shard: Option<u32>) -> Result<corering_stats, Error> {
        let Stats { shards, snapshots, transactions, backups, .. } = engine.stats();
        let counted = match shard {
            None => shards.as_slice(),
            Some(one) => shards.get(one as usize..=one as usize).ok_or_else(|| {
                Error::invalid(format!("shard {one} does not exist; the shard count is {}", shards.len()))
            })?,
        };
        Ok(corering_stats::of(counted, snapshots, transactions, engine.client().session_count(), &backups))
    }

    /// Adds the counters of another group. Each latency is that of the slower group.
    pub(crate) fn add_group(&mut self, other: &corering_stats) {
        macro_rules! combine {
            ($how:path: $($field:ident)*) => { $(self.$field = $how(self.$field, other.$field);)* };
        }
        let slower = |a: corering_latency, b: corering_latency| corering_latency {
            count: a.count + b.count,
            p50_ns: a.p50_ns.max(b.p50_ns),
            p99_ns: a.p99_ns.max(b.p99_ns),
            p999_ns: a.p999_ns.max(b.p999_ns),
            max_ns: a.max_ns.max(b.max_ns),
        };
        combine!(slower: hopped appended queued durable applied);
        combine!(u64::max: tx_oldest_ms tx_age_ms_max lock_wait_ms_max keep_log_gap keep_log_lag_ms);
        combine!(u64::saturating_add:
            writes write_bytes flushes flushed_bytes checkpoints merges stalls undurable_bytes replay_bytes
            log_file_bytes memory_bytes sealed_memtables tables table_bytes waiting snapshots tx_begun tx_committed
            tx_rolled_back tx_aborted_changed tx_aborted_kept tx_aborted_wounded tx_aborted_too_old tx_failed tx_waits
            tx_open tx_retried tx_age_ms_total lock_names lock_holds lock_waiters lock_grants lock_refused lock_waits
            lock_wait_ms_total lock_timeouts lock_cancelled lock_deadlocks lock_expired lock_orphaned lock_fenced
            backup_lost_ranges
        );
    }

    fn of(
        shards: &[ShardStats],
        snapshots: u64,
        tx: TxStats,
        sessions: usize,
        backups: &BackupStats,
    ) -> corering_stats {
        let sum = |field: fn(&ShardStats) -> u64| shards.iter().map(field).sum();
        let mut stages = Stages::default();
        shards.iter().for_each(|shard| stages.add(&shard.stages));
        let (mut counts, mut waits) = (LockCounts::default(), Waits::default());
        shards.iter().for_each(|shard| counts.add(&shard.lock_counts));
        shards.iter().for_each(|shard| waits.add(&shard.lock_waits));
        let latency = |stage| corering_latency::from(stages.times(stage));
        corering_stats {
            struct_size: size_of::<corering_stats>(),
            shards: shards.len() as u64,
            backup_lost_ranges: backups.last.as_ref().map_or(0, |last| last.lost_ranges),
            keep_log_gap: u64::from(backups.archive.is_some_and(|archive| archive.gap.is_some())),
            keep_log_lag_ms: backups.archive.map_or(0, |archive| archive.lag_ms),
            writes: sum(|s| s.counters.writes),
            write_bytes: sum(|s| s.counters.write_bytes),
            flushes: sum(|s| s.counters.flushes),
            flushed_bytes: sum(|s| s.counters.flushed_bytes),
            checkpoints: sum(|s| s.counters.checkpoints),
            merges: sum(|s| s.counters.merges),
            stalls: sum(|s| s.counters.stalls),
            undurable_bytes: sum(|s| s.appended_lsn.saturating_sub(s.secured_lsn)),
            replay_bytes: sum(|s| s.appended_lsn.saturating_sub(s.applied_lsn)),
            log_file_bytes: sum(|s| s.log_file_bytes),
            memory_bytes: sum(|s| s.memory_bytes),
            sealed_memtables: sum(|s| s.sealed_memtables),
            tables: sum(|s| s.tables),
            table_bytes: sum(|s| s.table_bytes),
            waiting: sum(|s| s.waiting),
            snapshots,
            hopped: latency(Stage::Hopped),
            appended: latency(Stage::Appended),
            queued: latency(Stage::Queued),
            durable: latency(Stage::Durable),
            applied: latency(Stage::Applied),
            tx_begun: tx.begun,
            tx_committed: tx.committed,
            tx_rolled_back: tx.rolled_back,
            tx_aborted_changed: tx.aborted_changed,
            tx_aborted_kept: tx.aborted_kept,
            tx_aborted_wounded: tx.aborted_wounded,
            tx_aborted_too_old: tx.aborted_too_old,
            tx_failed: tx.failed,
            tx_waits: tx.waits,
            tx_open: tx.open,
            tx_oldest_ms: tx.oldest_ms,
            tx_retried: tx.retried,
            tx_age_ms_total: tx.ages_ms,
            tx_age_ms_max: tx.age_ms_max,
            lock_sessions: sessions as u64,
            lock_names: sum(|s| s.locks),
            lock_holds: sum(|s| s.lock_holds),
            lock_waiters: sum(|s| s.lock_waiters),
            lock_grants: counts.grants,
            lock_refused: counts.refused,
            lock_waits: waits.count,
            lock_wait_ms_total: waits.sum_ms,
            lock_wait_ms_max: waits.max_ms,
            lock_timeouts: counts.timeouts,
            lock_cancelled: counts.cancelled,
            lock_deadlocks: counts.deadlocks,
            lock_expired: counts.expired,
            lock_orphaned: counts.orphaned,
            lock_fenced: counts.fenced,
        }
    }
}

wire_structs! {
    corering_latency { count, p50_ns, p99_ns, p999_ns, max_ns }
    corering_stats {
        struct_size, shards, writes, write_bytes, flushes, flushed_bytes, checkpoints, merges, stalls,
        undurable_bytes, replay_bytes, log_file_bytes, memory_bytes, sealed_memtables, tables, table_bytes,
        waiting, snapshots, hopped, appended, queued, durable, applied, tx_begun, tx_committed,
        tx_rolled_back, tx_aborted_changed, tx_aborted_kept, tx_aborted_wounded, tx_aborted_too_old,
        tx_failed, tx_waits, tx_open, tx_oldest_ms, tx_retried, tx_age_ms_total, tx_age_ms_max, lock_sessions,
        lock_names, lock_holds, lock_waiters, lock_grants, lock_refused, lock_waits, lock_wait_ms_total,
        lock_wait_ms_max, lock_timeouts, lock_cancelled, lock_deadlocks, lock_expired, lock_orphaned,
        lock_fenced, backup_lost_ranges, keep_log_gap, keep_log_lag_ms
    }
}
