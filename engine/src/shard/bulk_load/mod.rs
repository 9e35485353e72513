//! A shard's part of a bulk load (docs/internals/bulk-load.md). Each step runs as a job on the
//! shard's thread, and a load runs one step per shard at a time.
//!
//! Guards: the files of a load that fails, is cancelled or outlives its shard are removed, unless
//! the load may have committed.
//! Crash leaves: tables that no manifest lists, or a pending run that the superblock decides.
//! Does not: order the steps across shards (`client/load/`).

mod chunk;
mod marker;
mod pause;
mod run_reader;
mod run_writer;
mod sorter;
mod staged;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub(crate) use chunk::Chunk;
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn};
use corering_format::block::Op;
use corering_format::ephemeral::{EPHEMERALS, entry_key};
use corering_format::record::OpRef;
use corering_format::staged_load::{LoadId, STAGED};
use corering_lsm::Lookup;
use corering_lsm::table_set::{Run, TableSet};
use corering_lsm::writer::WriteBuffers;
use pause::POLL_INTERVAL;
pub(crate) use pause::Pause;
use run_reader::{RunReader, for_each_value};
use run_writer::RunWriter;
use sorter::Sorter;
use staged::staged_put;
pub(crate) use staged::write_logged_load;

use super::background::{ShardTasks, poison_if_fatal};
use crate::prepared::{INTENT_CONFLICT, IntentSet};

/// The state of a load that its client and all shards share.
#[derive(Default)]
pub(crate) struct LoadStatus {
    /// Distinguishes the loads of one engine.
    pub id: u64,
    /// Bytes of keys and values in the chunks that were written.
    pub written_bytes: AtomicU64,
    /// Bytes of keys and values that the final merge has written.
    pub merged_bytes: AtomicU64,
    pub cancelled: AtomicBool,
}

impl LoadStatus {
    fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::SeqCst)
    }
}

/// A shard's part of a load, between two steps.
#[derive(Default)]
pub(super) struct ShardLoad {
    sorter: Sorter,
    /// The numbers of all its table files.
    files: BTreeSet<u64>,
    /// The buffers of its finished tables, for the next ones.
    buffers: Vec<WriteBuffers>,
}

/// What a step needs to write tables.
struct LoadContext<'a> {
    tasks: &'a ShardTasks,
    status: &'a LoadStatus,
    files: &'a mut BTreeSet<u64>,
    buffers: &'a mut Vec<WriteBuffers>,
}

/// A shard's part of a load whose run is pending in the manifest.
pub(crate) struct PreparedLoad {
    pub run: Run,
    /// The owner entries of the ephemeral keys that the load replaces.
    released: Vec<Vec<u8>>,
}

impl ShardTasks {
    /// Writes a sorted chunk with the load's version.
    pub(crate) async fn write_load_chunk(&self, status: &LoadStatus, chunk: &Chunk, version: CommitTs) -> Result<()> {
        self.load_step(status, async |sorter, context| sorter.add(context, chunk, version).await).await?;
        status.written_bytes.fetch_add(chunk.input_bytes(), Ordering::Relaxed);
        Ok(())
    }

    /// Merges the chunks into one durable run with this version.
    pub(crate) async fn finish_load(&self, status: &LoadStatus, version: CommitTs) -> Result<Run> {
        let run = self.load_step(status, async |sorter, context| sorter.finish(context, version).await).await?;
        self.sync_load_files().await.map(|()| run)
    }

    /// Writes the staged entries of a logged load as one durable run with this version. It may be
    /// called again with another.
    pub(crate) async fn finish_staged_load(&self, status: &LoadStatus, id: LoadId, version: CommitTs) -> Result<Run> {
        self.discard_load(status).await;
        self.flush_all_memtables().await?;
        let run = self.load_step(status, async |_, context| {
            let (tables, dir) = (self.table_manager.tables(), self.table_manager.tables_path());
            let mut writer = RunWriter::new(context, version);
            let add = async |key: &[u8], value: &[u8]| {
                let op = staged_put(key, value, &dir)?;
                status.merged_bytes.fetch_add(op.byte_len() as u64, Ordering::Relaxed);
                writer.add(context, op).await
            };
            for_each_value(&tables, STAGED, &id.encode(), add).await?;
            writer.finish(context).await
        });
        let run = run.await?;
        self.sync_load_files().await.map(|()| run)
    }

    /// Waits until the paused shard is held and its tables have all its commits. Returns the end of
    /// its log.
    pub(crate) async fn drain_for_load(&self) -> Result<Lsn> {
        while !self.handle.with_core(|core| core.refusal().map_or(Ok(core.is_held()), Err))? {
            self.executor.sleep(POLL_INTERVAL).await;
        }
        self.flush_all_memtables().await?;
        let end = self.handle.with_core(|core| core.log_mut().seal_batch());
        self.handle.wait_logged(end).await.map(|_| end)
    }

    /// Lists the finished run as pending in the manifest of the drained shard. `end` is the end of
    /// its log, and `last` the last commit of all shards. A logged load needs no pending run.
    pub(crate) async fn prepare_load(
        &self,
        status: &LoadStatus,
        run: Run,
        end: Lsn,
        last: CommitTs,
        is_logged: bool,
    ) -> Result<PreparedLoad> {
        let released = self.owners_replaced_by(&run)?;
        let mut run = run;
        if !released.is_empty() {
            let tombstones = self.load_step(status, async |_, context| {
                let mut writer = RunWriter::new(context, run.max_ts());
                for op in tombstones_of(&released) {
                    writer.add(context, op).await?;
                }
                writer.finish(context).await
            });
            // Internal keyspaces sort after those of users.
            let tombstones = tombstones.await?;
            run = run.with_appended(&tombstones);
            self.sync_load_files().await?;
        }
        let prepared = if is_logged {
            let replay_from = self.handle.with_core(|core| core.log().replay_from(end));
            self.table_manager.advance_replay_start(&self.executor, replay_from, last).await
        } else {
            self.table_manager.prepare_load(&self.executor, &run, end, last).await
        };
        prepared.inspect_err(|error| poison_if_fatal(&self.handle, error))?;
        Ok(PreparedLoad { run, released })
    }

    /// Returns the sorted owner entries of the ephemeral keys that `run` has.
    fn owners_replaced_by(&self, run: &Run) -> Result<Vec<Vec<u8>>> {
        let ephemeral_keys: Vec<_> = self.handle.with_core(|core| {
            let ephemerals = core.ephemerals();
            ephemerals.sessions().flat_map(|session| ephemerals.keys_of(session)).cloned().collect()
        });
        let (loaded, mut entries) = (TableSet::new(vec![run.clone()]), Vec::new());
        for (keyspace, key) in ephemeral_keys {
            if loaded.get(keyspace, &key, CommitTs::MAX)? != Lookup::Missing {
                entries.push(entry_key(keyspace, &key));
            }
        }
        entries.sort_unstable();
        Ok(entries)
    }

    /// Withdraws the pending run of a load that will not commit.
    pub(crate) async fn abort_prepared_load(&self) {
        if self.table_manager.abort_load() {
            self.save_load_outcome().await;
        }
    }

    /// Gives up the load's files without removing them, because the load may commit.
    pub(crate) fn keep_load_files(&self, status: &LoadStatus) {
        self.loads.borrow_mut().remove(&status.id);
    }

    /// Adds the run of a committed load to the read state. Readers do not see it until the
    /// watermark reaches `version`.
    pub(crate) async fn install_load(&self, load: PreparedLoad, version: CommitTs) {
        let ends = load.run.tables().first().zip(load.run.tables().last());
        let keyspaces = ends.map(|(first, last)| first.meta().lower.keyspace..=last.meta().upper.keyspace);
        let tables = self.table_manager.install_load(load.run, version).await;
        self.handle.with_core(|core| {
            if let Some(keyspaces) = keyspaces {
                core.with_meter(|meter, _| meter.invalidate(keyspaces));
                core.view.deleted_ranges.clear();
                core.expired_keys += core.tally.take().map_or(0, |mut tally| tally.take_expired());
            }
            core.ephemerals.apply(tombstones_of(&load.released));
            core.set_tables(tables);
            // This publishes the tables with a new active memtable. A reader that still has the
            // previous read state therefore sees no commit that follows the load.
            core.seal_memtable();
        });
    }

    /// Saves the manifest without a pending run. If that fails, the superblock still has the
    /// outcome, or the log does.
    pub(crate) async fn save_load_outcome(&self) {
        let installed = self.table_manager.max_commit();
        match self.table_manager.save_manifest(&self.executor).await {
            Ok(()) => self.handle.with_core(|core| core.unsaved_load = core.unsaved_load.filter(|at| *at > installed)),
            Err(error) => {
                tracing::warn!(shard = self.handle.view.id.0, %error, "cannot save the manifest after a bulk load");
                poison_if_fatal(&self.handle, &error);
            }
        }
    }

    /// Removes the files of a cancelled load. A step that is running removes them itself.
    pub(crate) async fn discard_load(&self, status: &LoadStatus) {
        let load = self.loads.borrow_mut().remove(&status.id);
        self.remove_load_files(load.unwrap_or_default()).await;
    }

    /// Ends all loads when the shard closes. A load that has paused the shard finishes first.
    pub(super) async fn close_loads(&self) {
        while self.handle.with_core(|core| (!core.is_paused()).then(|| self.handle.jobs.close())).is_none() {
            self.executor.sleep(POLL_INTERVAL).await;
        }
        while self.running_jobs.get() > 0 {
            self.executor.sleep(POLL_INTERVAL).await;
        }
        for load in self.loads.take().into_values() {
            self.remove_load_files(load).await;
        }
    }

    /// Runs a step that writes tables. If it fails, the shard's part of the load is discarded.
    async fn load_step<T>(
        &self,
        status: &LoadStatus,
        step: impl AsyncFnOnce(&mut Sorter, &mut LoadContext<'_>) -> Result<T>,
    ) -> Result<T> {
        let mut load = self.loads.borrow_mut().remove(&status.id).unwrap_or_default();
        let ShardLoad { sorter, files, buffers } = &mut load;
        let result = step(sorter, &mut LoadContext { tasks: self, status, files, buffers }).await;
        let error = match result {
            Ok(_) if status.is_cancelled() => Error::Closed,
            Ok(value) => {
                self.loads.borrow_mut().insert(status.id, load);
                return Ok(value);
            }
            Err(error) if error.is_no_space() => self.table_manager.no_space_error(),
            Err(error) => error,
        };
        self.remove_load_files(load).await;
        Err(error)
    }

    async fn sync_load_files(&self) -> Result<()> {
        let synced = self.table_manager.sync_tables_dir(&*self.executor).await;
        synced.inspect_err(|error| poison_if_fatal(&self.handle, error))
    }

    async fn remove_load_files(&self, ShardLoad { sorter, files, .. }: ShardLoad) {
        // A file keeps its disk space while it is open or mapped.
        drop(sorter);
        for id in files {
            self.table_manager.remove_table(&*self.executor, id).await;
        }
    }
}

/// Fails if a prepared transaction holds a key of the loaded runs.
pub(crate) fn check_intents(intents: &IntentSet, runs: &[Run]) -> Result<()> {
    for run in runs.iter().filter(|run| !run.tables().is_empty()) {
        let loaded = TableSet::new(vec![run.clone()]);
        for (keyspace, key) in intents.held_keys() {
            if loaded.get(keyspace, key, CommitTs::MAX)? != Lookup::Missing {
                return Err(INTENT_CONFLICT);
            }
        }
        for range in intents.held_ranges() {
            let mut reader = RunReader::seek(loaded.runs(), range.keyspace, &range.lower)?;
            if reader.next()?.is_some_and(|first| range.covers(first.keyspace, first.key)) {
                return Err(INTENT_CONFLICT);
            }
        }
    }
    Ok(())
}

fn tombstones_of(owner_entries: &[Vec<u8>]) -> impl Iterator<Item = OpRef<'_>> {
    owner_entries.iter().map(|key| OpRef { keyspace: EPHEMERALS, key, change: Op::Delete })
}
