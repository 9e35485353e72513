//! Merges where the disk has no room for the whole result: one table at a time, each of which frees what it replaces.
//!
//! Guards: at every moment the tables together say of each key what they said before. What is written so far stands before the runs it comes from.
//! These keep their tables that reach further, so that its deletes stay, to hide what those tables have.
//! Crash leaves: just that, two runs for the keys that were merged; a later merge puts them together.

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

/// A merge with parts left.
pub(super) struct Parts {
    /// What is left of the runs, newest first.
    runs: Vec<Run>,
    /// What was written, and what stands for keys that could not be read.
    done: Run,
    gaps: Vec<Run>,
    up_to: Option<(Keyspace, Vec<u8>)>,
    bottom: bool,
}

impl Parts {
    pub(super) fn new(Job { runs, bottom, .. }: Job) -> Parts {
        // The tables of one run alone agree with what was left out of them.
        let bottom = bottom && runs.len() == 1;
        Parts { runs, done: Run::new(Vec::new()), gaps: Vec::new(), up_to: None, bottom }
    }

    /// As they stand in the table set, which has no empty runs.
    fn standing(&self) -> Vec<Run> {
        let all = [&self.done].into_iter().chain(&self.gaps).chain(&self.runs);
        all.filter(|run| !run.tables().is_empty()).cloned().collect()
    }
}

impl Keeper {
    /// A merge has parts left.
    pub fn has_parts(&self) -> bool {
        self.state.borrow().parts.is_some()
    }

    /// Merged tables still take room.
    pub fn has_retired(&self) -> bool {
        !self.state.borrow().retired.is_empty()
    }

    pub(super) async fn merge_part(&self, executor: &Rc<dyn Executor>, tell: &Tell<'_>) -> Result<Arc<TableSet>> {
        let parts = self.state.borrow_mut().parts.take().expect("a merge is under way");
        let merged = self.write_part(executor, &parts, tell).await;
        // After a failure the next attempt begins with what the tables are then.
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

    /// The moments of this shard that somebody still reads.
    pub fn snapshots(&self) -> Vec<CommitTs> {
        self.serving().snapshots.list(self.shard)
    }

    /// What this shard may still use of the disk; see [`DiskRoom::left`].
    pub fn room_left(&self) -> Option<u64> {
        self.home.room.left(&*self.home.fs, self.shard)
    }

    /// See [`DiskRoom::set_need`].
    pub fn tell_need(&self, bytes: u64) {
        self.home.room.set_need(self.shard, bytes);
    }

    /// See [`DiskRoom::refuses`].
    pub fn refuses_puts(&self, refuses: bool) -> bool {
        DiskRoom::refuses(&self.home.room, self.shard, refuses)
    }

    /// See [`DiskRoom::is_full`].
    pub fn is_disk_full(&self) -> bool {
        self.home.room.is_full()
    }

    /// See [`DiskRoom::when_full`].
    pub fn when_disk_full(&self, wake: impl Fn() + Send + 'static) {
        self.home.room.when_full(self.shard, wake);
    }

    /// Tables have all that the log holds before `end`, up to the commit `newest`.
    pub async fn pass_over(&self, executor: &Rc<dyn Executor>, end: Lsn, newest: CommitTs) -> Result<()> {
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            manifest.replay_from = manifest.replay_from.max(end);
            manifest.max_ts = manifest.max_ts.max(newest);
            tables.clone()
        };
        self.change(executor, change).await.map(drop)
    }
}
