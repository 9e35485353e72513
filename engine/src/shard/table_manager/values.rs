//! Decides when value tables are rewritten without their garbage, and installs the result
//! (docs/internals/large-values.md).
//!
//! Guards: a sweep visits each table that existed at its start once, so it ends. A table with a
//! damaged value that is still needed stays as it is.
//! Crash leaves: the manifest with a step's inputs or with its output. The next open removes the
//! others.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::manifest::Manifest;
use corering_lsm::compaction::{CompactionLimits, RunTarget, WriteExtent, yield_or_sleep};
use corering_lsm::table_set::{Run, TableSet};
use corering_lsm::value_gc::{LiveValue, live_values, pick_small_tables, sample_unreferenced};
use corering_lsm::value_gc::{survey_values, write_values};
use corering_lsm::{Progress, ProgressCallback};
use corering_runtime::{Executor, off_core};

use super::writing::ReadBack;
use super::{TURN_POLL_INTERVAL, TableManager};
use crate::shard::follower_tables::is_transient;

/// The value tables are surveyed whenever they have grown by `1 / SURVEY_DIVISOR`.
const SURVEY_DIVISOR: u64 = 16;
/// A sweep starts at this percentage of garbage. Space amplification is then 1.5.
const GARBAGE_PERCENT: u64 = 35;
/// A sweep's lag rises by one whenever the value tables grow by this percentage beyond that.
const PERCENT_PER_LAG: u64 = 4;
/// Such a sweep rewrites the tables with this percentage of garbage.
const TABLE_PERCENT: u64 = 45;
/// The same for a sweep that frees space after deletes, and on a full disk.
const TABLE_PERCENT_RECLAIMING: u64 = 25;
const TABLE_PERCENT_WHEN_FULL: u64 = 6;
/// Values whose references are looked up at a time.
const LOOKUPS_PER_STEP: usize = 256;

#[derive(Default)]
pub(super) struct ValueCollector {
    sweep: Cell<Option<Sweep>>,
    /// The bytes of all value tables after the last survey or sweep.
    surveyed_bytes: Cell<u64>,
    /// Tables that could not be rewritten. Only sweeps try them again.
    damaged: RefCell<HashSet<u64>>,
}

/// A pass over the value tables, oldest first.
#[derive(Clone, Copy)]
struct Sweep {
    /// The position of the last table that was visited.
    after: (CommitTs, u64),
    /// Tables from this number on are newer than the sweep.
    end_file: u64,
    /// Tables with less garbage are skipped.
    percent_min: u64,
    /// The bytes of all value tables up to which it does not lag.
    calm_bytes: u64,
}

impl ValueCollector {
    pub fn is_sweeping(&self) -> bool {
        self.sweep.get().is_some()
    }

    pub fn abandon_sweep(&self) {
        self.sweep.set(None);
    }
}

fn position(run: &Run) -> (CommitTs, u64) {
    (run.tables()[0].meta().min_ts, run.tables()[0].meta().id)
}

impl TableManager {
    /// Rises while writers add garbage faster than the sweep frees it.
    pub(super) fn sweep_lag(&self) -> u32 {
        let Some(Sweep { calm_bytes, .. }) = self.collector.sweep.get() else { return 0 };
        let percent = self.tables().value_bytes().saturating_sub(calm_bytes) * 100 / calm_bytes.max(1);
        u32::try_from(percent / PERCENT_PER_LAG).unwrap_or(u32::MAX)
    }

    /// Starts a sweep if `limits` or the garbage call for one. Returns the limits of the compaction
    /// that precedes it.
    pub(super) async fn plan_sweep(&self, executor: &dyn Executor, limits: CompactionLimits) -> CompactionLimits {
        let (bytes, surveyed) = (self.tables().value_bytes(), &self.collector.surveyed_bytes);
        let start = |percent_min, calm_bytes| {
            let sweep = Sweep { after: Default::default(), end_file: self.next_file(), percent_min, calm_bytes };
            self.collector.sweep.set((bytes > 0).then_some(sweep));
        };
        if limits.runs_max == 0 {
            let percent = if limits == CompactionLimits::FULL { 0 } else { TABLE_PERCENT_RECLAIMING };
            start(if self.is_full() { percent.min(TABLE_PERCENT_WHEN_FULL) } else { percent }, bytes);
            return limits;
        }
        let is_due = bytes > self.table_bytes().max(surveyed.get() + surveyed.get() / SURVEY_DIVISOR);
        let Some(view) = self.serving().view.filter(|_| is_due) else {
            return limits;
        };
        surveyed.set(bytes);
        let (state, snapshots, now) = (Arc::clone(&view.latest().0), self.snapshots(), self.expiry_horizon());
        let found = off_core(executor, move || survey_values(&state, &snapshots, &now)).await;
        let frees_enough = found.obsolete >= self.tables().runs().iter().map(Run::bytes).sum();
        let garbage = found.unreferenced + if frees_enough { found.obsolete } else { 0 };
        if garbage * 100 < bytes * GARBAGE_PERCENT {
            return limits;
        }
        start(TABLE_PERCENT, bytes.saturating_sub(garbage) * 100 / (100 - GARBAGE_PERCENT));
        if frees_enough { CompactionLimits::RECLAIMING } else { limits }
    }

    /// Rewrites the sweep's next tables with enough garbage, up to one full table of live values.
    pub(super) async fn sweep_next_tables(
        &self,
        executor: &Rc<dyn Executor>,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Arc<TableSet>> {
        let mut sweep = self.collector.sweep.get().expect("a sweep is in progress");
        let progress = Progress::for_compaction(&[], on_progress).cancelled_by(Some(&self.cancels_compactions));
        let (mut inputs, mut live, mut live_bytes, mut has_more) = (Vec::new(), Vec::new(), 0, false);
        let is_ahead = |run: &&Run| position(run) > sweep.after && position(run).1 < sweep.end_file;
        let ahead: Vec<Run> = self.tables().values().runs().filter(is_ahead).cloned().collect();
        for run in ahead {
            let found = self.live_values_of(&**executor, &run, Some(sweep.percent_min), &progress).await?;
            let bytes = found.iter().flatten().map(|value| value.bytes).sum::<u64>();
            // Only neighbours are merged, so that a commit number keeps selecting few tables.
            // On a full disk, a table without live values must not depend on space for another.
            let bytes_max = if self.is_disk_full() { 0 } else { self.full_table_bytes() };
            has_more = !inputs.is_empty() && (found.is_none() || live_bytes + bytes > bytes_max);
            if has_more {
                break;
            }
            sweep.after = position(&run);
            if let Some(found) = found {
                live.extend(found);
                live_bytes += bytes;
                inputs.push(run);
            }
        }
        let uses_reserve = live_bytes > 0 && self.available_space().is_some_and(|left| left < live_bytes);
        while uses_reserve && !self.home.disk_space.try_start_compaction(self.shard) {
            progress.check_cancelled()?;
            executor.sleep(TURN_POLL_INTERVAL).await;
        }
        let replaced = self.replace_value_tables(executor, inputs, live, &progress).await;
        self.home.disk_space.finish_compaction(self.shard);
        let tables = match replaced {
            // The later tables may need less space.
            Err(error) if has_more && is_transient(&error) => self.tables(),
            replaced => replaced?,
        };
        self.collector.sweep.set(has_more.then_some(sweep));
        if !has_more {
            self.collector.surveyed_bytes.update(|surveyed| surveyed.min(tables.value_bytes()));
        }
        Ok(tables)
    }

    /// Runs one step of a sweep that has just started, or rewrites a table with values of keys that
    /// moved to another shard, or merges small tables.
    pub(super) async fn tidy_value_tables(
        &self,
        executor: &Rc<dyn Executor>,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Option<Arc<TableSet>>> {
        if self.collector.is_sweeping() {
            return self.sweep_next_tables(executor, on_progress).await.map(Some);
        }
        let Some(inputs) = self.pick_untidy_tables() else { return Ok(None) };
        let progress = Progress::for_compaction(&[], on_progress).cancelled_by(Some(&self.cancels_compactions));
        let mut live = Vec::new();
        for run in &inputs {
            match self.live_values_of(&**executor, run, None, &progress).await? {
                Some(found) => live.extend(found),
                None => return Ok(Some(self.tables())),
            }
        }
        self.replace_value_tables(executor, inputs, live, &progress).await.map(Some)
    }

    fn pick_untidy_tables(&self) -> Option<Vec<Run>> {
        let (tables, damaged) = (self.tables(), self.collector.damaged.borrow());
        let runs: Vec<&Run> = tables.values().runs().collect();
        let is_intact = |run: &Run| !damaged.contains(&position(run).1);
        let ring_version = self.serving().ring_version;
        let is_stale = |run: &Run| run.needs_rewrite(ring_version);
        if let Some(stale) = runs.iter().find(|run| is_stale(run) && is_intact(run)) {
            // The values of moved keys are needed until their references are gone.
            return (!tables.runs().iter().any(is_stale)).then(|| vec![Run::clone(stale)]);
        }
        let sizes: Vec<u64> = runs.iter().map(|run| if is_intact(run) { run.bytes() } else { u64::MAX }).collect();
        let small = pick_small_tables(&sizes, self.full_table_bytes())?;
        let bytes = sizes[small.clone()].iter().sum::<u64>();
        let has_space = self.available_space().is_none_or(|left| left / 4 >= bytes);
        has_space.then(|| runs[small].iter().copied().cloned().collect())
    }

    /// The values of a table that must be kept. `None` if it is damaged, or if it has no more than
    /// `percent_min` of garbage.
    async fn live_values_of(
        &self,
        executor: &dyn Executor,
        run: &Run,
        percent_min: Option<u64>,
        progress: &Progress<'_>,
    ) -> Result<Option<Vec<LiveValue>>> {
        let table = &run.tables()[0];
        let percent_min = percent_min.filter(|_| !table.needs_replacement());
        let listed = async {
            let (tables, sampled) = (self.tables(), Arc::clone(table));
            if let Some(percent) = percent_min.filter(|percent| *percent >= TABLE_PERCENT_RECLAIMING) {
                let garbage = off_core(executor, move || sample_unreferenced(&tables, &sampled)).await?;
                if garbage * 200 < run.bytes() * percent {
                    return Ok(None);
                }
            }
            let mut live = Vec::new();
            for first in (0..table.block_count()).step_by(LOOKUPS_PER_STEP) {
                let (tables, table) = (self.tables(), Arc::clone(table));
                let list = move || {
                    let live = live_values(&tables, &table, first..first + LOOKUPS_PER_STEP)?;
                    live.iter().filter(|_| table.damaged_blocks() > 0).try_for_each(LiveValue::verify)?;
                    Ok::<_, Error>(live)
                };
                live.extend(off_core(executor, list).await?);
                yield_or_sleep(executor, Some(progress)).await;
                progress.check_cancelled()?;
            }
            let (bytes, kept) = (table.data_len(), live.iter().map(|value| value.bytes).sum::<u64>());
            let has_garbage =
                |percent| live.len() < table.block_count() && bytes.saturating_sub(kept) * 100 > bytes * percent;
            Ok(percent_min.is_none_or(has_garbage).then_some(live))
        };
        match listed.await {
            Err(Error::Corrupt { .. }) => {
                self.collector.damaged.borrow_mut().insert(table.meta().id);
                Ok(None)
            }
            listed => listed,
        }
    }

    /// Writes `live` as one table, and lists it in place of `inputs`.
    async fn replace_value_tables(
        &self,
        executor: &Rc<dyn Executor>,
        inputs: Vec<Run>,
        live: Vec<LiveValue>,
        progress: &Progress<'_>,
    ) -> Result<Arc<TableSet>> {
        if inputs.is_empty() {
            return Ok(self.tables());
        }
        let target = RunTarget {
            executor: Rc::clone(executor),
            fs: &*self.home.fs,
            dir: &self.paths.tables,
            db_id: self.home.db_id,
            shard: self.shard,
            ring_version: self.output_ring_version(&inputs),
            next_file: &mut || self.allocate_file(),
            table_bytes: u64::MAX,
            compression: self.home.options.compression,
            progress: Some(progress),
            extent: WriteExtent::Full,
        };
        let way = self.read_back_beside(self.size().1);
        let is_in_input = |error: &Error| matches!(error, Error::Corrupt { path, .. } if inputs.iter().any(|run| run.tables()[0].path() == path));
        let written = match write_values(live, target, way == ReadBack::WhileWriting).await {
            Err(error) if is_in_input(&error) => {
                tracing::warn!(shard = self.shard.0, %error, "a table keeps its garbage, because a value in it is damaged");
                let is_known = inputs.iter().any(|run| run.tables()[0].damaged_blocks() > 0);
                let suspects = inputs.iter().filter(|run| !is_known || run.tables()[0].damaged_blocks() > 0);
                self.collector.damaged.borrow_mut().extend(suspects.map(|run| position(run).1));
                return Ok(self.tables());
            }
            written => Vec::from_iter(written?),
        };
        if planted(Canary::RemoveValuesEarly) {
            self.remove_unlisted(self.shard, inputs.iter().map(|run| run.tables()[0].meta()));
        }
        let read_back = async {
            self.sync_tables_dir(&**executor).await?;
            self.read_back(executor, self.shard, &written, way, Some(progress)).await
        };
        let output = read_back.await.inspect_err(|_| self.remove_unlisted(self.shard, written.iter()))?;
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let tables = tables.with_values(&inputs, [output]);
            manifest.runs = tables.metas();
            tables
        };
        let tables = self.update_manifest(executor, change).await?;
        self.state.borrow_mut().retired.extend(inputs);
        Ok(tables)
    }

    /// The output has values of keys that moved away for as long as sorted runs refer to them.
    fn output_ring_version(&self, inputs: &[Run]) -> u64 {
        let oldest = |runs: &[Run]| runs.iter().flat_map(Run::tables).map(|table| table.meta().ring_version).min();
        let of_keys = oldest(self.tables().runs()).unwrap_or(self.serving().ring_version);
        of_keys.max(oldest(inputs).unwrap_or(of_keys))
    }
}
