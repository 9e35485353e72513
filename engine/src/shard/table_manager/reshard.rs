//! The table operations of resharding, which run before the shard serves
//! (docs/internals/resharding.md).

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, Lsn, ShardId};
use corering_base::now::Now;
use corering_base::ring::Ring;
use corering_format::manifest::{Manifest, TableMeta};
use corering_format::placement::routing_key;
use corering_lsm::Memtable;
use corering_lsm::compaction::{CompactionJob, Retention};
use corering_lsm::gap::gap_runs;
use corering_lsm::run_builder::LargeValues;
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet};
use corering_runtime::Executor;

use super::manifest_io::open_run;
use super::{CompactionRules, RunRequest, TableManager};

/// Resharding operations on a shard that is not serving.
impl TableManager {
    /// Flushes memtables before serving starts. Only the newest versions are kept.
    pub async fn flush_offline(
        &self,
        executor: &Rc<dyn Executor>,
        memtables: &[Arc<Memtable>],
        end: Lsn,
        now: Now,
    ) -> Result<()> {
        let bottom = self.state.borrow().tables.is_empty();
        let retention = Retention { snapshots: &[], bottommost: bottom, now, filter: None };
        self.flush_with(executor, memtables, end, retention, self.home.ring_version, None).await.map(drop)
    }

    /// Skips the log before `end`, whose remaining records never committed. They would look
    /// committed once [`TableManager::ingest_runs`] has recorded the last commit of all shards,
    /// below which everything counts as committed.
    pub async fn skip_aborted_log(&self, executor: &Rc<dyn Executor>, end: Lsn) -> Result<()> {
        if self.replay_from() >= end {
            return Ok(());
        }
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            manifest.replay_from = end;
            tables.clone()
        };
        self.update_manifest(executor, change).await.map(drop)
    }

    /// Compacts all tables into one run if some hold keys that moved away in an earlier resharding.
    pub async fn drop_moved_keys(&self, executor: &Rc<dyn Executor>, ring: &Ring, now: Now) -> Result<()> {
        let tables = self.tables();
        let version = self.home.ring_version;
        if tables.runs().iter().flat_map(Run::tables).all(|table| table.meta().ring_version == version) {
            return Ok(());
        }
        let job = CompactionJob { runs: tables.runs().to_vec(), bottommost: true, bytes: tables.bytes() };
        let rules = CompactionRules { snapshots: &[], now, ring, ring_version: version };
        self.compact(executor, job, rules, None).await.map(drop)
    }

    /// Copies the newest versions of the keys that ring `to` assigns to `destination` into that
    /// shard's directory. Returns a run, and gap tables for unreadable keys, any of which may
    /// belong to that shard.
    pub async fn copy_to(
        &self,
        executor: &Rc<dyn Executor>,
        destination: ShardId,
        to: &Ring,
        ring_version: u64,
        first_file: u64,
        now: Now,
    ) -> Result<[Vec<TableMeta>; 2]> {
        let tables = self.tables();
        let sources: Vec<Source> = tables.runs().iter().cloned().map(Source::Run).collect();
        // The copy is bottommost, so it has neither range tombstones nor what they deleted.
        let is_moving = |keyspace: Keyspace, key: &[u8]| to.owner_of_key(routing_key(keyspace, key)) == destination;
        let retention = Retention { snapshots: &[], bottommost: true, now, filter: Some(&is_moving) };
        let request = RunRequest {
            into: destination,
            first_file: Some(first_file),
            large_values: LargeValues::Inline(tables.values()),
            ..self.run_request(&sources, &retention, ring_version)
        };
        let written = self.write_run(executor, request).await?;
        Ok([written.run.metas(), written.gaps.iter().flat_map(Run::metas).collect()])
    }

    /// Adds tables that other shards copied here to the manifest, one run per source. Gap tables go
    /// last, because none of this shard's own keys were in them. `newest` is the last commit of all
    /// shards: the shard that made it may be removed, and its number must not be reused.
    pub async fn ingest_runs(
        &self,
        executor: &Rc<dyn Executor>,
        runs: Vec<Vec<TableMeta>>,
        newest: CommitTs,
    ) -> Result<()> {
        let last = runs.iter().flatten().map(|table| table.id).max().unwrap_or(0);
        let opened: Vec<Run> = runs.iter().map(|run| open_run(&self.home, self.shard, run)).collect::<Result<_>>()?;
        let (lost, copied): (Vec<Run>, Vec<Run>) = opened.into_iter().partition(Run::is_gap);
        let lost = gap_runs(lost.iter().flat_map(Run::tables).cloned().collect());
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let tables = TableSet::new(copied.into_iter().chain(tables.all_runs().cloned()).chain(lost).collect());
            manifest.next_file = manifest.next_file.max(last + 1);
            manifest.max_ts = manifest.max_ts.max(newest);
            manifest.runs = tables.metas();
            tables
        };
        self.update_manifest(executor, change).await.map(drop)
    }
}
