//! The compaction task. It limits the number of a shard's SSTables and their space amplification.
//!
//! Guards: a full compaction runs once more than half of the tables' bytes are overwritten, deleted
//! or expired, even without writes. Such a compaction writes less than it frees, and disk usage
//! stays within a small multiple of the live data. On a full disk the threshold is much lower.
//! Does not: read all tables to measure garbage. It takes samples.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_lsm::compaction::CompactionLimits;
use corering_lsm::garbage_estimate::{GarbageEstimate, estimate_garbage};
use corering_runtime::off_core;
use futures_lite::future::or;

use super::background::{RETRY, ShardTasks, poison_if_fatal};
use super::pace::{Pace, Throttle, URGENT};

/// Interval between garbage samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The sampling interval on a full disk.
const SAMPLE_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(1);
/// Less garbage than this is not worth a compaction.
const GARBAGE_BYTES_MIN: u64 = 8 << 20;
/// More range tombstones than this are worth a compaction, because their index is in memory.
const RANGE_TOMBSTONES_MAX: usize = 1 << 16;
/// On a full disk, compact once garbage exceeds the tables' size divided by this.
const GARBAGE_DIVISOR_WHEN_FULL: u64 = 16;
/// How long one part of a compaction waits for readers to release the tables that the previous part
/// replaced.
const REMOVAL_MAX: Duration = Duration::from_secs(2);

pub async fn compactor(tasks: Rc<ShardTasks>) {
    let handle = &tasks.handle;
    let publish = |compacted| match compacted {
        Ok(tables) => {
            handle.with_core(|core| core.on_compaction_finished(&Ok(Some(tables)), 0));
            handle.removal.set();
        }
        Err(error) => poison_if_fatal(handle, &error),
    };
    or(compact_in_turn(&tasks), tasks.table_manager.compact_newer_runs(&tasks.executor, publish, || false)).await;
}

async fn compact_in_turn(tasks: &ShardTasks) {
    let handle = &tasks.handle;
    let weak = Arc::downgrade(handle);
    tasks.table_manager.on_disk_full(move || {
        if let Some(handle) = weak.upgrade() {
            handle.compaction.set();
            handle.preallocate.set();
        }
    });
    let mut limits = CompactionLimits::default();
    // Number of waiters for the running compaction.
    let mut waiters = 0;
    let mut failures = 0;
    let mut sampled_ns = tasks.clock.monotonic_ns();
    loop {
        if !tasks.table_manager.is_compacting_incrementally() {
            waiters = handle.with_core(|core| core.compaction_waiters());
            if waiters > 0 {
                tasks.shrink_log().await;
            }
        }
        let burst_left = handle.with_core(|core| core.burst_time_left());
        let limits_now = match burst_left {
            _ if waiters > 0 => CompactionLimits::FULL,
            Some(_) if limits == CompactionLimits::default() => CompactionLimits::WRITE_BURST,
            _ => limits,
        };
        let pace = Throttle::new(tasks.clock.monotonic_ns());
        // Scan overhead counts towards this compaction, whatever triggered it.
        handle.scan_cost.set_compaction_bytes(tasks.table_manager.pending_compaction_bytes(limits_now));
        let urgency = || match handle.with_core(|core| core.compaction_waiters()) {
            0 if !tasks.table_manager.is_disk_full() && !tasks.awaits_replacements.get() => {
                tasks.table_manager.pace(handle.scan_cost.urgency(URGENT))
            }
            _ => Pace::Urgency(URGENT),
        };
        let throttle = |_| pace.pause_for(tasks.clock.monotonic_ns(), urgency);
        let compacted = tasks.table_manager.compact_once(&tasks.executor, limits_now, &throttle).await;
        let has_parts = tasks.table_manager.is_compacting_incrementally();
        handle.with_core(|core| match &compacted {
            Ok(Some(tables)) if has_parts => core.on_part_compacted(Arc::clone(tables)),
            _ => core.on_compaction_finished(&compacted, waiters),
        });
        if !matches!(compacted, Ok(Some(_))) {
            tasks.awaits_replacements.set(false);
        }
        match compacted {
            Ok(Some(_)) => {
                failures = 0;
                handle.removal.set();
                if has_parts {
                    tasks.await_removal().await;
                    continue;
                }
                handle.scan_cost.reset();
                limits = CompactionLimits::default();
            }
            Ok(None) => limits = next_limits(tasks, &mut sampled_ns, burst_left).await,
            Err(error) => {
                poison_if_fatal(handle, &error);
                if failures == 0 {
                    let shard = handle.view.id.0;
                    tracing::warn!(shard, %error, "a compaction failed; will try again until it succeeds");
                }
                failures += 1;
                or(handle.compaction.wait(), tasks.executor.sleep(RETRY)).await;
                tasks.executor.sleep(RETRY).await;
            }
        }
    }
}

/// Waits until a compaction may be due, and returns its limits. Triggers are a memtable flush, scan
/// overhead that justifies fewer runs than the default, and a high share of garbage.
async fn next_limits(tasks: &ShardTasks, sampled_ns: &mut u64, burst_left: Option<Duration>) -> CompactionLimits {
    let handle = &tasks.handle;
    if handle.scan_cost.set_compaction_bytes(tasks.table_manager.pending_compaction_bytes(CompactionLimits::SCANNED)) {
        return CompactionLimits::SCANNED;
    }
    let (_, bytes) = tasks.table_manager.size();
    let is_full = tasks.table_manager.is_full();
    if let Some(left) = burst_left.filter(|_| !is_full) {
        or(handle.compaction.wait(), tasks.executor.sleep(left)).await;
        return CompactionLimits::default();
    }
    if bytes < GARBAGE_BYTES_MIN && !is_full {
        handle.compaction.wait().await;
        return CompactionLimits::default();
    }
    let every = if is_full { SAMPLE_INTERVAL_WHEN_FULL } else { SAMPLE_INTERVAL };
    let due_ns = *sampled_ns + every.as_nanos() as u64;
    let left = Duration::from_nanos(due_ns.saturating_sub(tasks.clock.monotonic_ns()));
    if !left.is_zero() {
        or(handle.compaction.wait(), tasks.executor.sleep(left)).await;
        return CompactionLimits::default();
    }
    *sampled_ns = tasks.clock.monotonic_ns();
    // Flush first: compaction cannot use tombstones that are still in memtables.
    if tasks.has_much_garbage(is_full).await && tasks.flush_all_memtables().await.is_ok() {
        CompactionLimits::RECLAIMING
    } else {
        CompactionLimits::default()
    }
}

impl ShardTasks {
    async fn has_much_garbage(&self, is_full: bool) -> bool {
        let (state, _) = self.handle.view.at(corering_base::ids::CommitTs::MAX);
        let (snapshots, now) = (self.table_manager.snapshots(), self.table_manager.expiry_horizon());
        let oldest_reader = snapshots.first().copied().unwrap_or(corering_base::ids::CommitTs::MAX);
        if state.range_tombstones.count_up_to(oldest_reader) > RANGE_TOMBSTONES_MAX {
            return true;
        }
        let estimate: Result<GarbageEstimate> =
            off_core(&*self.executor, move || estimate_garbage(&state, &snapshots, &now)).await;
        let Ok(GarbageEstimate { bytes, garbage: hidden }) = estimate else { return false };
        if is_full {
            hidden > bytes / GARBAGE_DIVISOR_WHEN_FULL
        } else {
            hidden > bytes / 2 && hidden >= GARBAGE_BYTES_MIN
        }
    }

    /// Before a close: waits until the tables that would fail the next open are replaced. Fails if one cannot be.
    pub(super) async fn await_replacements(&self) -> Result<()> {
        let due =
            || Some(self.table_manager.tables().tables().find(|table| table.needs_replacement())?.path().to_owned());
        // A replica is rebuilt from its peer instead.
        if self.handle.with_core(|core| core.is_read_only() || core.has_intact_peer) {
            return Ok(());
        }
        if let Some(table) = self.table_manager.tables().tables().find(|table| table.is_beyond_rebuild()) {
            let what = "a block and the index are damaged, so the next open may fail; use `corering salvage`";
            return Err(Error::corrupt(table.path(), 0, what));
        }
        if due().is_none() {
            return Ok(());
        }
        tracing::warn!(shard = self.handle.view.id.0, "replacing a damaged SSTable before closing");
        self.awaits_replacements.set(true);
        self.handle.compaction.set();
        while let Some(path) = due() {
            if !self.awaits_replacements.get() {
                return Err(Error::corrupt(path, 0, "it could not be replaced, so the next open may fail"));
            }
            self.executor.sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Waits for obsolete tables to be removed, if the next part needs their space.
    async fn await_removal(&self) {
        let until_ns = self.clock.monotonic_ns() + REMOVAL_MAX.as_nanos() as u64;
        while self.table_manager.needs_retired_space() && self.clock.monotonic_ns() < until_ns {
            self.executor.sleep(Duration::from_millis(10)).await;
        }
    }
}
