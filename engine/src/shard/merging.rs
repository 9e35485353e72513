//! The compaction task. It limits the number of a shard's SSTables and their space amplification.
//!
//! Guards: a full compaction runs once more than half of the tables' bytes are overwritten, deleted
//! or expired, even without writes. Such a compaction writes less than it frees, and disk usage
//! stays within a small multiple of the live data. On a full disk the threshold is much lower.
//! Does not: read all tables to measure garbage. It takes samples.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::Result;
use corering_lsm::compaction::Limits;
use corering_lsm::worth::{Worth, worth_of};
use corering_runtime::off_core;
use futures_lite::future::or;

use super::background::{RETRY, ShardTasks, stop_if_final};
use super::pace::{Pace, URGENT, merge_urgency};

/// Interval between garbage samples.
const LOOK: Duration = Duration::from_secs(10);
/// The sampling interval on a full disk.
const LOOK_WHEN_FULL: Duration = Duration::from_secs(1);
/// Less garbage than this is not worth a compaction.
const HIDDEN_MIN: u64 = 8 << 20;
/// On a full disk, compact once garbage exceeds the tables' size divided by this.
const PARTS_WHEN_FULL: u64 = 16;
/// How long one part of a compaction waits for readers to release the tables that the previous part
/// replaced.
const REMOVAL_MAX: Duration = Duration::from_secs(2);

pub async fn merger(tasks: Rc<ShardTasks>) {
    let handle = &tasks.handle;
    let weak = Arc::downgrade(handle);
    tasks.keeper.when_disk_full(move || weak.upgrade().iter().for_each(|handle| handle.merge.set()));
    let mut limits = Limits::default();
    // Number of waiters for the running compaction.
    let mut waiters = 0;
    let mut failures = 0;
    let mut looked_ns = tasks.clock.monotonic_ns();
    loop {
        if !tasks.keeper.has_parts() {
            waiters = handle.with_core(|core| core.merge_waiters());
            if waiters > 0 {
                tasks.shrink_log().await;
            }
        }
        let limits_now = if waiters > 0 { Limits::WHOLE } else { limits };
        let pace = Pace::new(tasks.clock.monotonic_ns());
        // Scan overhead counts towards this compaction, whatever triggered it.
        handle.toll.ask(tasks.keeper.bytes_to_merge(limits_now));
        let urgency = || match handle.with_core(|core| core.merge_waiters()) {
            0 if !tasks.keeper.is_disk_full() => {
                merge_urgency(tasks.keeper.runs_behind()).max(handle.toll.urgency(URGENT))
            }
            _ => URGENT,
        };
        let tell = |_| pace.rest(tasks.clock.monotonic_ns(), urgency);
        let merged = tasks.keeper.merge_once(&tasks.executor, limits_now, &tell).await;
        let has_parts = tasks.keeper.has_parts();
        handle.with_core(|core| core.merge_ended(&merged, if has_parts { 0 } else { waiters }));
        match merged {
            Ok(Some(_)) => {
                failures = 0;
                handle.removal.set();
                if has_parts {
                    tasks.await_removal().await;
                    continue;
                }
                handle.toll.spend();
                limits = Limits::default();
            }
            Ok(None) => limits = next_limits(&tasks, &mut looked_ns).await,
            Err(error) => {
                stop_if_final(handle, &error);
                if failures == 0 {
                    let shard = handle.view.id.0;
                    tracing::warn!(shard, %error, "a compaction failed; will try again until it succeeds");
                }
                failures += 1;
                or(handle.merge.wait(), tasks.executor.sleep(RETRY)).await;
                tasks.executor.sleep(RETRY).await;
            }
        }
    }
}

/// Waits until a compaction may be due, and returns its limits. Triggers are a memtable flush, scan
/// overhead that justifies fewer runs than the default, and a high share of garbage.
async fn next_limits(tasks: &ShardTasks, looked_ns: &mut u64) -> Limits {
    let handle = &tasks.handle;
    if handle.toll.ask(tasks.keeper.bytes_to_merge(Limits::SCANNED)) {
        return Limits::SCANNED;
    }
    let (_, bytes) = tasks.keeper.size();
    let is_full = tasks.keeper.is_disk_full();
    if bytes < HIDDEN_MIN && !is_full {
        handle.merge.wait().await;
        return Limits::default();
    }
    let every = if is_full { LOOK_WHEN_FULL } else { LOOK };
    let due_ns = *looked_ns + every.as_nanos() as u64;
    let left = Duration::from_nanos(due_ns.saturating_sub(tasks.clock.monotonic_ns()));
    if !left.is_zero() {
        or(handle.merge.wait(), tasks.executor.sleep(left)).await;
        return Limits::default();
    }
    *looked_ns = tasks.clock.monotonic_ns();
    // Flush first: compaction cannot use tombstones that are still in memtables.
    if tasks.is_much_hidden(is_full).await && tasks.write_memory().await.is_ok() {
        Limits::WHOLE
    } else {
        Limits::default()
    }
}

impl ShardTasks {
    async fn is_much_hidden(&self, is_full: bool) -> bool {
        let (state, _) = self.handle.view.at(corering_base::ids::CommitTs::MAX);
        let (snapshots, now) = (self.keeper.snapshots(), self.keeper.expiry_horizon());
        let looked: Result<Worth> = off_core(&*self.executor, move || worth_of(&state, &snapshots, &now)).await;
        let Ok(Worth { bytes, hidden }) = looked else { return false };
        if is_full { hidden > bytes / PARTS_WHEN_FULL } else { hidden > bytes / 2 && hidden >= HIDDEN_MIN }
    }

    /// Waits for obsolete tables to be removed, because the next part needs their space.
    async fn await_removal(&self) {
        let until_ns = self.clock.monotonic_ns() + REMOVAL_MAX.as_nanos() as u64;
        while self.keeper.has_retired() && self.clock.monotonic_ns() < until_ns {
            self.executor.sleep(Duration::from_millis(10)).await;
        }
    }
}
