//! The table and manifest operations of a bulk load (docs/internals/bulk-load.md).
//!
//! Guards: from [`TableManager::prepare_load`] until the load is installed or aborted, every saved
//! manifest lists its run as pending.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Lsn, ShardId};
use corering_format::manifest::{Manifest, TableMeta};
use corering_format::staged_load::LoadId;
use corering_lsm::compaction::{RunTarget, WriteExtent};
use corering_lsm::file::TableIdentity;
use corering_lsm::table_set::{Run, TableSet, open_table_lazily};
use corering_lsm::writer::{TableWriter, WriteBuffers};
use corering_runtime::{Executor, LocalFuture, off_core};

use super::TableManager;
use super::table_sizes::check_size;
use super::writing::ReadBack;
use crate::shard::bulk_load::write_logged_load;
use crate::shard::recover::sync_dir;

/// Stands for no shard, so that the reservations of all shards count.
const NO_SHARD: ShardId = ShardId(u16::MAX);
/// A table may have this many keys however little memory there is, to keep the manifest small.
const TABLE_KEYS_MIN: u64 = 1 << 17;

impl TableManager {
    /// The most keys in a table of a load. Its writer keeps eight bytes per key for the Bloom filter.
    pub(crate) fn load_table_keys_max(&self) -> u64 {
        (self.home.options.memtable_bytes / 8).max(TABLE_KEYS_MIN)
    }

    /// Fails unless all shards can write `bytes` at once without using reserved space.
    pub(crate) fn check_load_space(&self, bytes: u64) -> Result<()> {
        check_size(self.size().1, self.bytes_max(), &self.tables_path())?;
        let needed = bytes * u64::from(self.home.options.shards.unwrap_or(self.home.shards));
        match self.home.disk_space.available(&*self.home.fs, NO_SHARD) {
            Some(available) if available < needed => Err(self.no_space_error()),
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn no_space_error(&self) -> Error {
        Error::NoSpace { path: self.tables_path() }
    }

    /// The full path of the tables' directory.
    pub(crate) fn tables_path(&self) -> PathBuf {
        self.home.fs.root().join(&self.paths.tables)
    }

    /// Creates a table that no manifest lists. Returns its file number and its writer.
    pub(crate) fn create_table(
        &self,
        executor: &Rc<dyn Executor>,
        buffers: Option<WriteBuffers>,
    ) -> Result<(u64, TableWriter)> {
        let id = self.allocate_file();
        let identity = TableIdentity { db_id: self.home.db_id, shard: self.shard, id };
        let (ring_version, compression) = (self.serving().ring_version, self.home.options.compression);
        let (fs, dir) = (&*self.home.fs, &self.paths.tables);
        let buffers = buffers.unwrap_or_else(|| WriteBuffers::for_bulk_load(self.home.options.memtable_bytes / 4));
        Ok((id, TableWriter::with_buffers(Rc::clone(executor), fs, dir, identity, ring_version, compression, buffers)?))
    }

    /// Syncs a table from [`TableManager::create_table`] and reads it back. Returns it as a run, and
    /// its buffers.
    pub(crate) fn finish_table(
        &self,
        executor: &Rc<dyn Executor>,
        table: TableWriter,
    ) -> LocalFuture<'static, Result<(Run, WriteBuffers)>> {
        let (executor, fs, dir) = (Rc::clone(executor), Arc::clone(&self.home.fs), self.paths.tables.clone());
        let (db_id, shard, verifies_reads) = (self.home.db_id, self.shard, self.home.options.verify_reads);
        Box::pin(async move {
            let (meta, buffers) = table.finish_for_reuse().await?;
            let open = move || {
                let table = open_table_lazily(&*fs, &dir, db_id, shard, &meta)?;
                if verifies_reads {
                    table.verify_reads();
                }
                // Temporary runs must not use up the budget, so the first reader loads the index.
                table.check_index().map(|()| table)
            };
            let table = off_core(&*executor, open).await?;
            Ok((Run::new(vec![table]), buffers))
        })
    }

    /// Makes the directory entries of new tables durable.
    pub(crate) async fn sync_tables_dir(&self, executor: &dyn Executor) -> Result<()> {
        let (fs, dir, failed) = (Arc::clone(&self.home.fs), self.paths.tables.clone(), self.failed_sync.clone());
        off_core(executor, move || failed.record(sync_dir(&fs, &dir))).await
    }

    /// Removes a table that no manifest lists as live.
    pub(crate) async fn remove_table(&self, executor: &dyn Executor, id: u64) {
        let (fs, path) = (Arc::clone(&self.home.fs), self.paths.table(id));
        if let Err(error) = off_core(executor, move || fs.remove_file(&path)).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(shard = self.shard.0, id, %error, "cannot remove a table of a bulk load; the next open will remove it");
        }
    }

    /// Saves the manifest with `run` as its pending run. The tables must cover the whole log, which
    /// ends at `end`, and `last` is the last commit of all shards. Replay must skip that log, whose
    /// aborted records would look committed below the load's commit number.
    pub(crate) async fn prepare_load(
        &self,
        executor: &Rc<dyn Executor>,
        run: &Run,
        end: Lsn,
        last: CommitTs,
    ) -> Result<()> {
        self.state.borrow_mut().pending_load = run.metas();
        self.advance_replay_start(executor, end, last).await
    }

    /// Forgets the pending run. Returns whether there was one.
    pub(crate) fn abort_load(&self) -> bool {
        !std::mem::take(&mut self.state.borrow_mut().pending_load).is_empty()
    }

    /// Makes the pending run of a committed load the newest run. This writes nothing, so it cannot
    /// fail.
    pub(crate) async fn install_load(&self, run: Run, version: CommitTs) -> Arc<TableSet> {
        // An update in flight would replace the table set. After a failed sync, none succeeds.
        while self.state.borrow().mirror.is_none() && self.failed_sync.check().is_ok() {
            self.mirror_returned.wait().await;
        }
        let mut state = self.state.borrow_mut();
        let tables = self.block_caches.adopt(state.tables.with_newest(run));
        state.pending_load.clear();
        state.manifest.runs = tables.metas();
        state.manifest.max_ts = version;
        state.tables = Arc::clone(&tables);
        self.backlog.on_change();
        tables
    }

    /// Writes the run of a committed load from its staged entries, and saves it as the newest run.
    /// The shard is not serving, and its tables have exactly the earlier commits.
    pub(crate) async fn add_logged_load(
        &self,
        executor: &Rc<dyn Executor>,
        id: LoadId,
        version: CommitTs,
    ) -> Result<()> {
        let mut files = Vec::new();
        let target = RunTarget {
            executor: Rc::clone(executor),
            fs: &*self.home.fs,
            dir: &self.paths.tables,
            db_id: self.home.db_id,
            shard: self.shard,
            ring_version: self.home.ring_version,
            next_file: &mut || {
                files.push(self.allocate_file());
                files[files.len() - 1]
            },
            table_bytes: self.table_bytes(),
            compression: self.home.options.compression,
            progress: None,
            extent: WriteExtent::Full,
        };
        let metas = write_logged_load(&self.tables(), id, version, target).await;
        if metas.is_err() {
            for id in files {
                self.remove_table(&**executor, id).await;
            }
        }
        let metas = metas?;
        self.sync_tables_dir(&**executor).await?;
        let run = self.read_back(executor, self.shard, &metas, ReadBack::ThroughCache, None).await?;
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let tables = tables.with_newest(run);
            (manifest.runs, manifest.max_ts) = (tables.metas(), version);
            tables
        };
        self.update_manifest(executor, change).await.map(drop)
    }

    /// Saves the manifest as it is in memory.
    pub(crate) async fn save_manifest(&self, executor: &Rc<dyn Executor>) -> Result<()> {
        self.update_manifest(executor, |_, tables| tables.clone()).await.map(drop)
    }
}

/// Encodes a manifest together with the pending run of a load, which is empty if there is none.
pub(super) fn encode_with_pending(manifest: &Manifest, pending: &[TableMeta]) -> Result<Vec<u8>> {
    if pending.is_empty() {
        return manifest.encode();
    }
    let mut manifest = manifest.clone();
    manifest.runs.insert(0, pending.to_vec());
    manifest.encode()
}
