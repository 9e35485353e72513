//! Incremental compaction, for when the disk cannot hold the whole output: one table at a time,
//! each freeing the inputs that it replaces.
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
use corering_format::placement::placed_by;
use corering_lsm::compaction::{Extent, Job, Retention};
use corering_lsm::gap::gap_runs;
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet};
use corering_lsm::{Progress, Tell};
use corering_runtime::Executor;

use super::room::DiskRoom;
use super::{Keeper, RunOrder, WrittenRun};

/// The state of an unfinished incremental compaction.
pub(super) struct Parts {
    /// The remainder of the input runs, newest first.
    runs: Vec<Run>,
    /// The output so far, and the gap runs for unreadable keys.
    done: Run,
    gaps: Vec<Run>,
    up_to: Option<(Keyspace, Vec<u8>)>,
    bottom: bool,
}

impl Parts {
    pub(super) fn new(Job { runs, bottom, .. }: Job) -> Parts {
        // Only a single input run cannot hold older versions of the keys dropped from it.
        let bottom = bottom && runs.len() == 1;
        Parts { runs, done: Run::new(Vec::new()), gaps: Vec::new(), up_to: None, bottom }
    }

    /// The runs as they appear in the table set, which has no empty runs.
    fn standing(&self) -> Vec<Run> {
        let all = [&self.done].into_iter().chain(&self.gaps).chain(&self.runs);
        all.filter(|run| !run.tables().is_empty()).cloned().collect()
    }
}

impl Keeper {
    /// Whether an incremental compaction is in progress.
    pub fn has_parts(&self) -> bool {
        self.state.borrow().parts.is_some()
    }

    /// Whether obsolete tables still take disk space.
    pub fn has_retired(&self) -> bool {
        !self.state.borrow().retired.is_empty()
    }

    pub(super) async fn merge_part(&self, executor: &Rc<dyn Executor>, tell: &Tell<'_>) -> Result<Arc<TableSet>> {
        let parts = self.state.borrow_mut().parts.take().expect("an incremental compaction is in progress");
        let merged = self.write_part(executor, &parts, tell).await;
        // After a failure, the next attempt starts over from the current tables.
        let (tables, next) = merged.map_or_else(|error| (Err(error), None), |(tables, next)| (Ok(tables), next));
        if next.is_none() {
            self.home.room.end_merge(self.shard);
        }
        self.state.borrow_mut().parts = next;
        tables
    }

    async fn write_part(
        &self,
        executor: &Rc<dyn Executor>,
        parts: &Parts,
        tell: &Tell<'_>,
    ) -> Result<(Arc<TableSet>, Option<Parts>)> {
        let serving = self.serving();
        let snapshots = serving.snapshots.list(self.shard);
        let sources: Vec<Source> = parts.runs.iter().cloned().map(Source::Run).collect();
        let pages = self.live_pages(&snapshots);
        let keep = |keyspace: Keyspace, key: &[u8]| {
            serving.ring.owner_of_key(placed_by(keyspace, key)) == self.shard && pages.keeps(keyspace, key)
        };
        let now = self.expiry_horizon();
        let retention = Retention { snapshots: &snapshots, bottom: parts.bottom, now, keep: Some(&keep) };
        let progress = Progress::of_runs(&parts.runs, tell);
        let order = RunOrder {
            progress: Some(&progress),
            extent: Extent::Part(parts.up_to.clone()),
            ..self.own_run(&sources, &retention, serving.ring_version)
        };
        let WrittenRun { run, gaps, up_to } = self.write_run(executor, order).await?;
        let (runs, ended): (Vec<Run>, Vec<Run>) = match &up_to {
            Some((keyspace, key)) => parts.runs.iter().map(|run| run.split_behind(*keyspace, key)).unzip(),
            None => (Vec::new(), parts.runs.clone()),
        };
        let stand = parts.gaps.iter().chain(&gaps).flat_map(Run::tables).cloned().collect();
        let (done, gaps) = (parts.done.with_last(&run), gap_runs(stand));
        let next = Parts { runs, done, gaps, up_to, bottom: parts.bottom };
        let (old, new) = (parts.standing(), next.standing());
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let merged = tables.with_merged(&old, new);
            manifest.runs = merged.metas();
            merged
        };
        let tables = self.change(executor, change).await?;
        self.state.borrow_mut().retired.extend(ended.into_iter().filter(|run| !run.tables().is_empty()));
        let is_left = next.up_to.is_some();
        Ok((tables, is_left.then_some(next)))
    }

    /// What has expired by this time has expired for every reader.
    pub fn expiry_horizon(&self) -> corering_base::now::Now {
        let serving = self.serving();
        serving.snapshots.expiry_horizon(serving.clock.now())
    }

    /// The live snapshots of this shard.
    pub fn snapshots(&self) -> Vec<CommitTs> {
        self.serving().snapshots.list(self.shard)
    }

    /// The disk space that this shard may still use; see [`DiskBudget::available`].
    pub fn room_left(&self) -> Option<u64> {
        self.home.room.left(&*self.home.fs, self.shard)
    }

    /// See [`DiskBudget::reserve_for_flush`].
    pub fn tell_need(&self, bytes: u64) {
        self.home.room.set_need(self.shard, bytes);
    }

    /// See [`DiskBudget::set_refusing_puts`].
    pub fn refuses_puts(&self, refuses: bool) -> bool {
        DiskRoom::refuses(&self.home.room, self.shard, refuses)
    }

    /// See [`DiskBudget::is_full`].
    pub fn is_disk_full(&self) -> bool {
        self.home.room.is_full()
    }

    /// See [`DiskBudget::on_full`].
    pub fn when_disk_full(&self, wake: impl Fn() + Send + 'static) {
        self.home.room.when_full(self.shard, wake);
    }

    /// Records in the manifest that the tables cover the log before `end`, up to commit `newest`.
    pub async fn pass_over(&self, executor: &Rc<dyn Executor>, end: Lsn, newest: CommitTs) -> Result<()> {
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            manifest.replay_from = manifest.replay_from.max(end);
            manifest.max_ts = manifest.max_ts.max(newest);
            tables.clone()
        };
        self.change(executor, change).await.map(drop)
    }
}
