//! A shard's background tasks. The pump executes requests from the inbox, the log flusher writes
//! the write-ahead log, and the memtable flusher writes sealed memtables as SSTables.
//! `preallocation.rs` prepares the next segment, and `compactor.rs` runs compactions.
//!
//! Guards: each task can stop at any await and leave the database consistent. Work that it has
//! already moved off the core still completes before the shard reports its shutdown. Events trigger
//! the work, and it is retried after transient failures (a full disk), so no event is needed twice.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result, Stage};
use corering_base::pending::{Completer, pending};
use corering_lsm::{KeyOrder, Progress, SortStep};
use corering_runtime::{Clock, Executor, off_core};
use corering_txn::timestamps::Timestamps;
use corering_wal::{FlushStep, Segment, flush};
use futures_lite::future::or;

use super::bulk_load::ShardLoad;
use super::core::ShardCore;
use super::group_commit::GroupCommit;
use super::handle::ShardHandle;
use super::memtables::SEALED_MAX;
use super::pace::Throttle;
use super::table_manager::TableManager;
use crate::root::Root;

/// Requests executed before the pump yields to the core's other tasks.
const PUMP_BURST: usize = 256;
/// Delay before a retry after a transient failure, such as a full disk.
pub const RETRY: Duration = Duration::from_millis(500);

/// State shared by a shard's tasks.
pub struct ShardTasks {
    pub handle: Arc<ShardHandle>,
    pub executor: Rc<dyn Executor>,
    pub clock: Arc<dyn Clock>,
    pub table_manager: Rc<TableManager>,
    pub reservation: TimestampReservation,
    /// Trimmed segments whose files can be recycled.
    pub retired: RefCell<VecDeque<Segment>>,
    /// Callers of [`ShardTasks::shrink_log`].
    pub(super) shrink_waiters: RefCell<Vec<Completer<()>>>,
    /// The bulk loads in progress, by id.
    pub(super) loads: RefCell<BTreeMap<u64, ShardLoad>>,
    /// The number of jobs from the shard's job queue that have started and not finished.
    pub(super) running_jobs: Cell<usize>,
    /// A close waits for the compactor, which clears this when it is idle or fails.
    pub(super) awaits_replacements: Cell<bool>,
}

/// The reservation of commit timestamps. Memtable flushes keep it ahead of the timestamps that were
/// allocated.
pub struct TimestampReservation {
    pub root: Arc<Root>,
    pub timestamps: Arc<Timestamps>,
}

impl ShardTasks {
    /// Flushes all memtables to SSTables and waits for the result.
    pub async fn flush_all_memtables(&self) -> Result<()> {
        let (completer, written) = pending(None);
        self.handle.with_core(|core| {
            core.seal_memtable();
            let end = core.log().marks().appended();
            core.when_flushed(end, completer.into());
        });
        self.handle.memtable_flush.set();
        written.await.map(drop)
    }

    /// Removes the files that were kept for reuse. Called at shutdown.
    pub fn remove_retired(&self) {
        self.table_manager.remove_retired();
        let dir = self.handle.with_core(|core| core.log().dir().clone());
        for old in self.retired.borrow_mut().drain(..) {
            if let Err(error) = dir.recycle(old, None) {
                tracing::warn!(shard = self.handle.view.id.0, %error, "cannot remove a trimmed log segment; it will be removed at the next open");
            }
        }
    }
}

pub async fn pump(tasks: Rc<ShardTasks>) {
    loop {
        tasks.handle.pump().wait().await;
        loop {
            let executed = tasks.handle.drain_inbox(PUMP_BURST);
            // No caller thread performs the I/O for requests that came through the inbox.
            corering_base::pending::Helper::kick(&*tasks.handle);
            if executed == 0 || tasks.handle.inbox_is_empty() {
                break;
            }
            tasks.executor.yield_now().await;
        }
    }
}

/// Expires leases and lock waits.
pub async fn lock_timer(tasks: Rc<ShardTasks>) {
    let handle = &tasks.handle;
    loop {
        let next_ms = handle.with_core(ShardCore::tick_locks);
        // Wake a background task to log the removals and grants.
        corering_base::pending::Helper::kick(&**handle);
        match next_ms {
            None => handle.locks.wait().await,
            Some(at_ms) => {
                let left_ns = (at_ms * 1_000_000).saturating_sub(tasks.clock.monotonic_ns());
                or(handle.locks.wait(), tasks.executor.sleep(Duration::from_nanos(left_ns))).await;
            }
        }
    }
}

pub async fn log_flusher(tasks: Rc<ShardTasks>) {
    let handle = &tasks.handle;
    loop {
        let (next, waiting) = handle.with_core(|core| (core.begin_flush(), core.waiting()));
        match next {
            FlushStep::Flush(plan) => {
                let outcome = flush::perform(&tasks.executor, &*tasks.clock, plan, waiting).await;
                handle.finish_flush(outcome);
                // Let acknowledged writers submit again before the next batch is written.
                tasks.executor.yield_now().await;
            }
            FlushStep::Idle { until_ns: None } => handle.flush.wait().await,
            FlushStep::Idle { until_ns: Some(until) } => {
                let left = Duration::from_nanos(until.saturating_sub(tasks.clock.monotonic_ns()));
                or(handle.flush.wait(), tasks.executor.sleep(left)).await;
            }
            FlushStep::NeedsSegment => {
                handle.preallocate.set();
                or(handle.flush.wait(), tasks.executor.sleep(RETRY)).await;
            }
        }
    }
}

/// Writes the shared journal while it has pending data and no other thread is writing it.
pub async fn journal_writer(tasks: Rc<ShardTasks>) {
    let (handle, clock) = (&tasks.handle, &tasks.clock);
    let mut group_commit = GroupCommit::default();
    loop {
        handle.journal_wanted.wait().await;
        loop {
            let is_writer = handle.journal.is_writer_shard(handle.view.id);
            while is_writer && group_commit.should_wait(handle.journal.waiting(), clock.monotonic_ns()) {
                tasks.executor.yield_now().await;
            }
            let Some(mut flight) = handle.journal.begin() else { break };
            let (plan, waiting) = (flight.take_plan(), flight.waiting());
            // If all expected writers wait for this record, the thread has no other work.
            let others = if is_writer && group_commit.is_complete(waiting) { 1 } else { waiting };
            let began_ns = clock.monotonic_ns();
            let outcome = flush::perform(&tasks.executor, &**clock, plan, others).await;
            if is_writer {
                group_commit.record_write(handle.journal.waiting(), clock.monotonic_ns().saturating_sub(began_ns));
            }
            if flight.finish(outcome) {
                break;
            }
            // Let acknowledged writers submit again before the next record is written.
            tasks.executor.yield_now().await;
        }
    }
}

/// Failed attempts to preallocate a segment or flush memtables before writes are refused. The
/// retries hide transient failures from writers. A full disk refuses writes at once.
pub const ATTEMPTS: u32 = 3;

pub async fn memtable_flusher(tasks: Rc<ShardTasks>) {
    let handle = &tasks.handle;
    let mut failures = 0;
    loop {
        match or(flush_memtables_once(&tasks, failures > 0), admit_stalled_writers(&tasks)).await {
            Ok(true) => {
                if failures > 0 {
                    tracing::info!(shard = handle.view.id.0, failures, "memtable flushes succeed again");
                }
                failures = 0;
                handle.compaction.set();
            }
            Ok(false) => wait_for_flush_work(&tasks).await,
            Err(Error::Poisoned(_)) => handle.memtable_flush.wait().await,
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(name: "fault starts", shard = handle.view.id.0, %error, "a memtable flush failed; will try again until it succeeds");
                }
                handle.with_core(|core| core.on_memtable_flush_failed(&error));
                failures += 1;
                if error.is_no_space() || failures >= ATTEMPTS {
                    handle.with_core(|core| core.set_flush_error(error));
                    handle.pump().set();
                }
                tasks.executor.sleep(RETRY).await;
            }
        }
    }
}

/// How long stalled writers wait for a flush that reports no progress.
const STALL_MAX: Duration = Duration::from_millis(10);

/// Runs beside a flush. Its syncs, and its wait for fewer sorted runs, can take hundreds of milliseconds.
async fn admit_stalled_writers<T>(tasks: &ShardTasks) -> T {
    let handle = &tasks.handle;
    loop {
        handle.memtable_flush.wait().await;
        if handle.with_core(|core| core.sealed_count()) >= SEALED_MAX {
            tasks.executor.sleep(STALL_MAX).await;
            handle.with_core(ShardCore::grant_to_stalled_writers);
        }
    }
}

/// How long the memory of dropped memtables stays in the pool for reuse.
const MEMORY_POOL_IDLE: Duration = Duration::from_secs(10);

/// Preallocates memory for memtables, and evicts decompressed blocks from the block cache.
pub async fn memory_manager(tasks: Rc<ShardTasks>) {
    or(prepare_memory(&tasks), evict_cached_blocks(&tasks)).await;
}

async fn evict_cached_blocks(tasks: &ShardTasks) {
    loop {
        let excess = tasks.table_manager.wait_for_cache_excess().await;
        let publish = |tables| tasks.handle.with_core(|core| core.on_blocks_evicted(tables));
        tasks.table_manager.evict_cached_blocks(&*tasks.executor, excess, publish).await;
    }
}

async fn prepare_memory(tasks: &ShardTasks) {
    let memory = tasks.handle.with_core(|core| core.memory_pool());
    loop {
        memory.wait_for_demand().await;
        // One at a time: a log segment may need to be preallocated too.
        let make = || {
            let memory = Arc::clone(&memory);
            off_core(&*tasks.executor, move || memory.preallocate())
        };
        while make().await {}
    }
}

/// Waits until there may be a memtable to flush. Frees the pooled memory if the wait is long.
async fn wait_for_flush_work(tasks: &ShardTasks) {
    let handle = &tasks.handle;
    let (memory, has_sealed, burst_left) =
        handle.with_core(|core| (core.memory_pool(), core.sealed_count() > 0, core.burst_time_left()));
    if has_sealed {
        return or(handle.memtable_flush.wait(), tasks.executor.sleep(burst_left.unwrap_or_default())).await;
    }
    if memory.is_busy() {
        let woken = async {
            handle.memtable_flush.wait().await;
            true
        };
        let timed_out = async {
            tasks.executor.sleep(MEMORY_POOL_IDLE).await;
            false
        };
        if or(woken, timed_out).await {
            return;
        }
        drop(handle.with_core(ShardCore::take_recent));
        while memory.release_one() {
            tasks.executor.yield_now().await;
        }
    }
    handle.memtable_flush.wait().await;
}

/// Flushes sealed memtables as one sorted run and trims the log. Returns `false` if there were
/// none.
///
/// After a failure, or while the disk is full, all memtables are flushed together. Keys that were
/// deleted in the meantime are then omitted and need no space.
async fn flush_memtables_once(tasks: &ShardTasks, has_failed: bool) -> Result<bool> {
    let handle = &tasks.handle;
    let sealed = handle.with_core(|core| {
        if has_failed {
            core.seal_memtable();
        }
        if has_failed || core.log().refuses_puts() {
            return core.sealed.iter().cloned().collect();
        }
        core.flush_candidates()
    });
    let Some(end) = sealed.last().map(|last| last.end) else { return Ok(false) };
    // SSTables may only contain data that is durable in the log.
    if !planted(Canary::FlushBeforeQuorum) {
        handle.wait_logged(end).await?;
    }
    let (root, last) = (Arc::clone(&tasks.reservation.root), tasks.reservation.timestamps.last());
    off_core(&*tasks.executor, move || root.reserve_ahead_of(last)).await?;
    let memtables: Vec<_> = sealed.iter().rev().map(|s| Arc::clone(&s.memtable)).collect();
    let manager = &tasks.table_manager;
    // A close does not wait for compactions.
    let is_serving = || !handle.with_core(|core| core.has_ended());
    let slowed_pace = || manager.slowed_flush_pace().filter(|_| is_serving());
    manager.wait_for_fewer_runs(&*tasks.executor, || manager.is_compaction_running() && is_serving()).await;
    let (pace, reported) = (Throttle::new(tasks.clock.monotonic_ns()), Cell::new(0));
    let report_progress = |parts| {
        if reported.replace(parts) != parts {
            handle.with_core(|core| core.set_flush_progress(parts));
        }
        if help_sort_for_scans(handle) {
            return Duration::ZERO;
        }
        let flush_pace = || slowed_pace().unwrap_or_else(|| handle.with_core(|core| core.flush_pace()));
        pace.pause_for(tasks.clock.monotonic_ns(), flush_pace)
    };
    let progress = Progress::for_flush(&memtables, &report_progress);
    let replay_from = handle.with_core(|core| core.log().replay_from(end));
    let written = tasks.table_manager.flush(&tasks.executor, &memtables, replay_from, &progress).await;
    let tables = written.inspect_err(|error| {
        poison_if_fatal(handle, error);
    })?;
    let trimmed = handle.with_core(|core| core.on_memtables_flushed(sealed.len(), end, tables));
    tasks.retired.borrow_mut().extend(trimmed);
    tasks.publish_flush_space();
    handle.preallocate.set();
    handle.pump().set();
    if let Some(slowed) = slowed_pace() {
        tasks.executor.sleep(pace.last_pause(tasks.clock.monotonic_ns(), slowed)).await;
    }
    Ok(true)
}

/// Runs one step of sorting a sealed memtable that scans need. Returns false if there is none that
/// no other thread is sorting.
fn help_sort_for_scans(handle: &ShardHandle) -> bool {
    let (state, _) = handle.view.latest();
    state.active.order() == KeyOrder::Maintained
        && state.sealed.iter().rev().any(|memtable| matches!(memtable.sort_step(), SortStep::Processed(_)))
}

/// Poisons the shard if the error leaves the on-disk state of the manifest unknown.
pub fn poison_if_fatal(handle: &ShardHandle, error: &Error) {
    if let Error::Io { op: "sync", .. } = error {
        handle.with_core(|core| core.poison(Stage::Checkpoint, error.to_string()));
    }
}

/// Removes obsolete SSTables once they have no readers. It runs at its own pace, and no compaction
/// waits for it.
pub async fn table_remover(tasks: Rc<ShardTasks>) {
    let handle = &tasks.handle;
    loop {
        let has_readers = tasks.table_manager.remove_unreferenced(&tasks.executor).await;
        if has_readers {
            or(handle.removal.wait(), tasks.executor.sleep(RETRY)).await;
        } else {
            handle.removal.wait().await;
        }
    }
}

// Former name.
#[doc(hidden)]
pub use self::{
    TimestampReservation as Reserve, journal_writer as journaler, lock_timer as lock_keeper, log_flusher as flusher,
    memory_manager as memory_keeper, memtable_flusher as checkpointer, poison_if_fatal as stop_if_final,
    table_remover as remover,
};
