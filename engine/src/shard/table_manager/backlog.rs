//! Bounds the number of sorted runs: compacts new runs beside a long compaction, and slows flushes,
//! and with them writers, when compaction falls behind.
//!
//! Guards: compactions that run at the same time have different inputs. Each takes only runs that
//! are newer than the inputs of all others. Flushes wait only for compactions that are running.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::Result;
use corering_lsm::compaction::{CompactionJob, CompactionLimits, count_runs, pick_compaction};
use corering_lsm::table_set::{Run, TableSet};
use corering_runtime::Executor;

use super::notify::Notify;
use super::{ServingContext, TableManager};
use crate::shard::background::RETRY;
use crate::shard::pace::{Pace, URGENT, compaction_urgency};
use crate::shard::read_priority::DiskDemand;

/// Compactions of one shard that may run at the same time. Slot 0 is the compactor's own.
const SLOTS: usize = 3;
/// With more runs than this, new runs are compacted beside a compaction in progress.
const RUNS_BESIDE: usize = 17;
/// The limits for those new runs.
const NEWER_RUNS: CompactionLimits = CompactionLimits { runs_max: 2, ratio_min: 0 };
/// From this many runs, each one halves the speed of flushes.
const RUNS_SLOW: usize = 19;
/// With this many runs, flushes wait. An incremental compaction adds one more.
const RUNS_STOP: usize = 23;
/// Beyond this lag of a sweep, each step of it halves the speed of flushes.
const SWEEP_LAG_SLOW: u32 = 3;
/// Flushes do not wait for the end of a compaction that may have this many bytes.
const LONG_COMPACTION_BYTES: u64 = 1 << 30;
const STOP_POLL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Backlog {
    /// For each compaction in progress, the first table of its newest input.
    claims: [Cell<Option<u64>>; SLOTS],
    /// The number of compactions that are running now; an incremental one pauses between its parts.
    running: Cell<usize>,
    /// The compactor waits to pick from all runs, so no other compaction may start.
    is_picking: Cell<bool>,
    changed: Notify,
}

/// Counts a compaction as running until it is dropped.
pub(super) struct Running<'a>(&'a Backlog);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.update(|running| running - 1);
    }
}

impl Backlog {
    pub fn enter(&self) -> Running<'_> {
        self.running.update(|running| running + 1);
        Running(self)
    }

    /// Reserves `runs`, and all older ones, for the compaction in `slot`.
    pub fn claim(&self, slot: usize, runs: &[Run]) {
        self.claims[slot].set(runs.first().map(|run| run.tables()[0].meta().id));
    }

    pub fn release(&self, slot: usize) {
        self.claims[slot].set(None);
        self.on_change();
    }

    pub fn on_change(&self) {
        self.changed.notify_all();
    }

    /// Waits until no compaction has inputs.
    pub async fn wait_for_newer_compactions(&self) {
        self.is_picking.set(true);
        while self.claims.iter().any(|claim| claim.get().is_some()) {
            self.changed.wait().await;
        }
        self.is_picking.set(false);
    }
}

impl TableManager {
    fn run_count(&self) -> usize {
        count_runs(&self.state.borrow().tables)
    }

    /// Whether sorted runs must be compacted before anything else.
    pub(super) fn is_behind(&self) -> bool {
        self.run_count() > CompactionLimits::WRITE_BURST.runs_max
    }

    /// The compaction backlog: runs added since a compaction became due.
    pub fn runs_behind(&self) -> usize {
        self.run_count().saturating_sub(CompactionLimits::default().runs_max + 1)
    }

    /// The pace of compaction and of the removal of its inputs, with at least `urgency_min`.
    pub(in crate::shard) fn pace(&self, urgency_min: u32) -> Pace {
        let ServingContext { view, clock, .. } = self.serving();
        let sources = view.map_or(0, |view| {
            let (state, _) = view.latest();
            state.tables.runs().len() + state.sealed.len()
        });
        let urgency = compaction_urgency(self.runs_behind()).max(urgency_min).max(self.sweep_lag().min(URGENT));
        let demand = DiskDemand { read_misses: self.home.fs.read_misses(), sources };
        if self.read_priority.borrow_mut().applies(clock.monotonic_ns(), demand)
            && urgency_min == 0
            && self.run_count() < RUNS_SLOW
        {
            return Pace::ReadersFirst;
        }
        Pace::Urgency(urgency)
    }

    /// The pace of flushes while compaction is far behind.
    pub(in crate::shard) fn slowed_flush_pace(&self) -> Option<Pace> {
        let of_runs = (self.run_count() + 1).saturating_sub(RUNS_SLOW) as u32;
        // From half of the slots on, each sixteenth of them counts.
        let of_tables = (self.size().0 * 16 / self.table_slots()).saturating_sub(8) as u32;
        let power = of_runs.max(of_tables).max(self.sweep_lag().saturating_sub(SWEEP_LAG_SLOW));
        (power > 0 && self.is_compaction_running()).then_some(Pace::CompactionFirst(power))
    }

    /// Deletes must still be flushed on a full disk, where compactions wait for each other.
    pub(in crate::shard) fn is_compaction_running(&self) -> bool {
        self.backlog.running.get() > 0 && !self.is_disk_full()
    }

    /// Waits until a flush may add a run, or until `is_compacting` says that waiting is of no use.
    pub(in crate::shard) async fn wait_for_fewer_runs(
        &self,
        executor: &dyn Executor,
        is_compacting: impl Fn() -> bool,
    ) {
        while self.run_count() >= RUNS_STOP && is_compacting() && self.has_fewer_runs_soon() {
            executor.sleep(STOP_POLL).await;
        }
    }

    /// False while a long compaction has claimed so many runs that too few are left for another.
    fn has_fewer_runs_soon(&self) -> bool {
        let (tables, [first, others @ ..]) = (self.tables(), &self.backlog.claims);
        let (free, claimed) = tables.runs().split_at(self.unclaimed_runs(&tables));
        first.get().is_none()
            || others.iter().any(|claim| claim.get().is_some())
            || free.len() > NEWER_RUNS.runs_max
            || claimed.iter().map(Run::bytes).sum::<u64>() < LONG_COMPACTION_BYTES
    }

    /// The number of runs that are newer than all claims.
    fn unclaimed_runs(&self, tables: &TableSet) -> usize {
        let is_free =
            |run: &&Run| self.backlog.claims.iter().all(|claim| claim.get() != Some(run.tables()[0].meta().id));
        tables.runs().iter().take_while(is_free).count()
    }

    /// Compacts the runs that are flushed during a long compaction, and passes each result to
    /// `publish`. Ends once `is_stopping` holds and no such compaction is running.
    pub(in crate::shard) async fn compact_newer_runs(
        &self,
        executor: &Rc<dyn Executor>,
        publish: impl Fn(Result<Arc<TableSet>>),
        is_stopping: impl Fn() -> bool,
    ) {
        let in_slot = async |slot| {
            while !is_stopping() {
                if let Some(job) = self.pick_newer_runs(slot) {
                    let compacted = self.compact_in_slot(executor, slot, job).await;
                    let has_failed = compacted.is_err();
                    publish(compacted);
                    if has_failed && !is_stopping() {
                        executor.sleep(RETRY).await;
                    }
                } else {
                    self.backlog.changed.wait().await;
                }
            }
        };
        futures_lite::future::zip(in_slot(1), in_slot(2)).await;
    }

    /// Makes [`TableManager::compact_newer_runs`] check whether it is stopping.
    pub(in crate::shard) fn wake_newer_compactions(&self) {
        self.backlog.on_change();
    }

    fn pick_newer_runs(&self, slot: usize) -> Option<CompactionJob> {
        let Backlog { claims, is_picking, .. } = &self.backlog;
        let is_claimed = |claim: &Cell<Option<u64>>| claim.get().is_some();
        let is_beside = match slot {
            1 => !is_picking.get() && self.backlog.running.get() > 0,
            _ => is_claimed(&claims[slot - 1]),
        };
        if !is_beside || claims[slot..].iter().any(is_claimed) || self.run_count() <= RUNS_BESIDE {
            return None;
        }
        let tables = self.tables();
        let newer = TableSet::new(tables.runs()[..self.unclaimed_runs(&tables)].to_vec());
        let job = CompactionJob { bottommost: false, ..pick_compaction(&newer, NEWER_RUNS)? };
        self.available_space().is_none_or(|left| left / 4 >= job.bytes).then_some(job)
    }

    async fn compact_in_slot(
        &self,
        executor: &Rc<dyn Executor>,
        slot: usize,
        job: CompactionJob,
    ) -> Result<Arc<TableSet>> {
        let _running = self.backlog.enter();
        self.backlog.claim(slot, &job.runs);
        let compacted = match self.is_trivial_move(&job) {
            true => self.move_tables(executor, &job).await,
            false => self.compact_while_serving(executor, job, &|_| Duration::ZERO).await,
        };
        self.backlog.release(slot);
        compacted
    }
}
