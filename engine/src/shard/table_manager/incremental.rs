//! Incremental compaction: the output is written in parts, each freeing the inputs that it
//! replaces. Large compactions run this way, and those whose output the disk cannot hold.
//!
//! Guards: the table set returns the same result for every key at all times. The output so far is
//! ordered before its input runs. The inputs keep the tables that extend further, so the output
//! keeps its tombstones to shadow their contents.
//! Crash leaves: exactly that state, with two runs for the compacted keys; a later compaction
//! merges them.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, Lsn};
use corering_format::manifest::Manifest;
use corering_format::placement::is_stored_on;
use corering_lsm::compaction::{CompactionJob, CompactionLimits, Retention, TABLE_BYTES, WriteExtent};
use corering_lsm::gap::gap_runs;
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet};
use corering_lsm::{Progress, ProgressCallback};
use corering_runtime::Executor;

use super::disk_budget::DiskBudget;
use super::{RunRequest, TableManager, WrittenRun, may_have_range_tombstones};

/// A shard or a compaction is large from this many full-size tables.
const LARGE_TABLES: u64 = 4;
/// The runs of a large shard are cut into about this many tables or more, because a compaction can
/// free only whole tables.
const TABLES_PER_RUN: u64 = 8;
/// A large compaction has about this many parts. Each saves the whole manifest.
const PARTS: u64 = 16;
/// Parts keep their tombstones. A compaction that could drop them is not split if they exceed one
/// in this many entries.
const ENTRIES_PER_TOMBSTONE_MIN: u64 = 16;

/// How a compaction is split.
#[derive(Clone, Copy)]
pub(super) struct PartPlan {
    /// The disk cannot hold the whole output, so the shard needs the compaction reserve.
    pub uses_reserve: bool,
    tables: u64,
    table_bytes: u64,
}

/// The state of an unfinished incremental compaction.
pub(super) struct IncrementalCompaction {
    /// The remainder of the input runs, newest first.
    runs: Vec<Run>,
    /// The output so far, and the gap runs for unreadable keys.
    output: Run,
    gaps: Vec<Run>,
    resume_after: Option<(Keyspace, Vec<u8>)>,
    bottommost: bool,
    parts: PartPlan,
}

impl IncrementalCompaction {
    pub(super) fn new(CompactionJob { runs, bottommost, .. }: CompactionJob, parts: PartPlan) -> IncrementalCompaction {
        // Only a single input run cannot hold older versions of the keys dropped from it.
        let bottommost = bottommost && runs.len() == 1;
        IncrementalCompaction {
            runs,
            output: Run::new(Vec::new()),
            gaps: Vec::new(),
            resume_after: None,
            bottommost,
            parts,
        }
    }

    /// The runs as they appear in the table set, which has no empty runs.
    fn live_runs(&self) -> Vec<Run> {
        let all = [&self.output].into_iter().chain(&self.gaps).chain(&self.runs);
        all.filter(|run| !run.tables().is_empty()).cloned().collect()
    }
}

impl TableManager {
    /// The target table size for a run that is written from `input_bytes`.
    pub(super) fn table_bytes_in_run(&self, input_bytes: u64) -> u64 {
        let full = self.table_bytes();
        let is_large = self.size().1 >= LARGE_TABLES * full;
        if is_large { (input_bytes / TABLES_PER_RUN).max(TABLE_BYTES / TABLES_PER_RUN).min(full) } else { full }
    }

    /// Returns `None` for a compaction that runs in one piece.
    pub(super) fn plan_parts(&self, job: &CompactionJob, limits: CompactionLimits) -> Option<PartPlan> {
        let table_bytes = self.table_bytes_in_run(job.bytes);
        if self.available_space().is_some_and(|left| left < job.bytes) {
            return Some(PartPlan { uses_reserve: true, tables: 1, table_bytes });
        }
        let is_split = job.bytes >= LARGE_TABLES * self.table_bytes()
            && limits != CompactionLimits::FULL
            && !(limits.runs_max == 0 && self.is_full())
            && !(job.bottommost && self.has_many_tombstones(job));
        is_split.then(|| PartPlan {
            uses_reserve: false,
            tables: (job.bytes / PARTS / table_bytes.max(self.table_bytes_min())).max(1),
            table_bytes,
        })
    }

    pub(super) fn has_many_tombstones(&self, job: &CompactionJob) -> bool {
        let metas = job.runs.iter().flat_map(Run::tables).map(|table| table.meta());
        let (deletes, entries) = metas.fold((0, 0), |sum, meta| (sum.0 + meta.deletes, sum.1 + meta.entries));
        let has_range_tombstones = job.runs.iter().any(may_have_range_tombstones)
            && self.serving().view.is_none_or(|view| !view.latest().0.range_tombstones.is_empty());
        deletes > entries / ENTRIES_PER_TOMBSTONE_MIN || has_range_tombstones || job.runs.iter().any(Run::is_gap)
    }

    /// Whether the next part must wait for obsolete tables to be removed.
    pub(in crate::shard) fn needs_retired_space(&self) -> bool {
        self.has_retired() && (self.holds_compaction_reserve() || self.collector.is_sweeping() && self.is_disk_full())
    }

    /// Whether the compaction in progress uses the disk space that the shards take turns with.
    pub(in crate::shard) fn holds_compaction_reserve(&self) -> bool {
        self.state.borrow().incremental.as_ref().is_some_and(|next| next.parts.uses_reserve)
    }

    /// Whether an incremental compaction, or a sweep of the value tables, has more steps.
    pub fn is_compacting_incrementally(&self) -> bool {
        self.state.borrow().incremental.is_some() || self.collector.is_sweeping()
    }

    /// Whether obsolete tables still take disk space.
    pub fn has_retired(&self) -> bool {
        !self.state.borrow().retired.is_empty()
    }

    pub(super) async fn compact_next_part(
        &self,
        executor: &Rc<dyn Executor>,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Arc<TableSet>> {
        let compaction = self.state.borrow_mut().incremental.take().expect("an incremental compaction is in progress");
        let merged = self.write_part(executor, &compaction, on_progress).await;
        // After a failure, the next attempt starts over from the current tables.
        let (tables, next) = merged.map_or_else(|error| (Err(error), None), |(tables, next)| (Ok(tables), next));
        if next.is_none() {
            self.home.disk_space.finish_compaction(self.shard);
        }
        self.state.borrow_mut().incremental = next;
        tables
    }

    async fn write_part(
        &self,
        executor: &Rc<dyn Executor>,
        compaction: &IncrementalCompaction,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<(Arc<TableSet>, Option<IncrementalCompaction>)> {
        let serving = self.serving();
        let snapshots = serving.snapshots.list(self.shard);
        let sources: Vec<Source> = compaction.runs.iter().cloned().map(Source::Run).collect();
        let pages = self.live_pages(&snapshots);
        let keep = |keyspace: Keyspace, key: &[u8]| {
            is_stored_on(&serving.ring, self.shard, keyspace, key) && pages.should_keep(keyspace, key)
        };
        let now = self.expiry_horizon();
        let retention =
            Retention { snapshots: &snapshots, bottommost: compaction.bottommost, now, filter: Some(&keep) };
        let progress = Progress::for_compaction(&compaction.runs, on_progress)
            .cancelled_by((!compaction.parts.uses_reserve).then_some(&self.cancels_compactions));
        let request = RunRequest {
            progress: Some(&progress),
            extent: WriteExtent::Part { after: compaction.resume_after.clone(), tables: compaction.parts.tables },
            table_bytes: compaction.parts.table_bytes,
            ..self.run_request(&sources, &retention, serving.ring_version)
        };
        let WrittenRun { run, values, gaps, resume_after, .. } = self.write_run(executor, request).await?;
        let (runs, ended): (Vec<Run>, Vec<Run>) = match &resume_after {
            Some((keyspace, key)) => compaction.runs.iter().map(|run| run.split_after(*keyspace, key)).unzip(),
            None => (Vec::new(), compaction.runs.clone()),
        };
        let gap_tables = compaction.gaps.iter().chain(&gaps).flat_map(Run::tables).cloned().collect();
        let (output, gaps) = (compaction.output.with_appended(&run), gap_runs(gap_tables));
        let next = IncrementalCompaction { runs, output, gaps, resume_after, ..*compaction };
        let (old, new) = (compaction.live_runs(), next.live_runs());
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let merged = tables.with_compacted(&old, new.iter().cloned().chain([values]));
            manifest.runs = merged.metas();
            merged
        };
        let tables = self.update_manifest(executor, change).await?;
        self.backlog.claim(0, &new);
        self.state.borrow_mut().retired.extend(ended.into_iter().filter(|run| !run.tables().is_empty()));
        let has_more = next.resume_after.is_some();
        Ok((tables, has_more.then_some(next)))
    }

    /// The live snapshots of this shard.
    pub fn snapshots(&self) -> Vec<CommitTs> {
        self.serving().snapshots.list(self.shard)
    }

    /// The disk space that this shard may still use; see [`DiskBudget::available`].
    pub fn available_space(&self) -> Option<u64> {
        self.home.disk_space.available(&*self.home.fs, self.shard)
    }

    /// See [`DiskBudget::reserve_for_flush`].
    pub fn reserve_for_flush(&self, bytes: u64) {
        self.home.disk_space.reserve_for_flush(self.shard, bytes);
    }

    /// See [`DiskBudget::set_refusing_puts`].
    pub fn set_refusing_puts(&self, refuses: bool) -> bool {
        DiskBudget::set_refusing_puts(&self.home.disk_space, self.shard, refuses)
    }

    /// See [`DiskBudget::is_full`].
    pub fn is_disk_full(&self) -> bool {
        self.home.disk_space.is_full()
    }

    /// See [`DiskBudget::on_full`].
    pub fn on_disk_full(&self, wake: impl Fn() + Send + 'static) {
        self.home.disk_space.on_full(self.shard, wake);
    }

    /// Records in the manifest that the tables cover the log before `end`, up to commit `newest`.
    pub async fn advance_replay_start(&self, executor: &Rc<dyn Executor>, end: Lsn, newest: CommitTs) -> Result<()> {
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            manifest.replay_from = manifest.replay_from.max(end);
            manifest.max_ts = manifest.max_ts.max(newest);
            tables.clone()
        };
        self.update_manifest(executor, change).await.map(drop)
    }
}
