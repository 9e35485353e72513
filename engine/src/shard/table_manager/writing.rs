//! Writes the tables of a flush or a compaction, and reads them back.
//!
//! Guards: tables are returned only once they and their directory entries are durable, and every
//! block has been read back from the disk. An error removes them.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::layout::ShardPaths;
use corering_format::manifest::TableMeta;
use corering_lsm::Progress;
use corering_lsm::compaction::{Retention, RunOutput, RunTarget, WriteExtent, write_run_as, yield_or_sleep};
use corering_lsm::file::{Table, TableIdentity};
use corering_lsm::gap::{coalesce_gaps, gap_runs, write_gaps};
use corering_lsm::run_builder::{LargeValues, RunLayout};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, open_table_lazily};
use corering_runtime::{Executor, off_core};

use super::TableManager;
use super::manifest_io::open_run;
use crate::shard::recover::sync_dir;

/// Bytes of a new table read back per request. Larger requests delay durable writes.
const READ_BACK_BYTES: u64 = 256 << 10;

/// A run to be written.
pub(super) struct RunRequest<'a> {
    pub into: ShardId,
    pub sources: &'a [Source],
    pub retention: &'a Retention<'a>,
    /// The first file number to use. If `None`, the manifest allocates the numbers.
    pub first_file: Option<u64>,
    pub ring_version: u64,
    pub progress: Option<&'a Progress<'a>>,
    pub extent: WriteExtent,
    pub table_bytes: u64,
    pub large_values: LargeValues<'a>,
}

/// The result of a `RunRequest`.
pub(super) struct WrittenRun {
    pub run: Run,
    /// The new value tables that the run refers to.
    pub values: Run,
    /// Gap runs for unreadable keys. They go directly after the run.
    pub gaps: Vec<Run>,
    /// See [`RunOutput::resume_after`].
    pub resume_after: Option<(Keyspace, Vec<u8>)>,
    /// See [`RunOutput::dropped_tombstones`].
    pub dropped_tombstones: CommitTs,
}

/// How new tables are read back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadBack {
    /// Gets of these keys, served so far from memtables or cached tables, then do not wait for the disk.
    ThroughCache,
    /// The writer does it with direct I/O, so the page cache keeps what readers use.
    WhileWriting,
}

impl TableManager {
    pub(super) fn run_request<'a>(
        &self,
        sources: &'a [Source],
        retention: &'a Retention<'a>,
        ring_version: u64,
    ) -> RunRequest<'a> {
        let bytes = |source: &Source| match source {
            Source::Memtable(memtable) => memtable.bytes(),
            Source::Run(run) => run.bytes(),
        };
        RunRequest {
            into: self.shard,
            sources,
            retention,
            first_file: None,
            ring_version,
            progress: None,
            extent: WriteExtent::Full,
            table_bytes: self.table_bytes_in_run(sources.iter().map(bytes).sum()),
            large_values: match self.home.value_separation.is_enabled() {
                true => LargeValues::Separate { table_bytes: self.full_table_bytes() },
                false => LargeValues::Unchanged,
            },
        }
    }

    pub(super) fn allocate_file(&self) -> u64 {
        let next_file = &mut self.state.borrow_mut().manifest.next_file;
        std::mem::replace(next_file, *next_file + 1)
    }

    /// Writes a run into a shard's directory, syncs the directory, and reads the run back. A
    /// manifest may then list it.
    pub(super) async fn write_run(&self, executor: &Rc<dyn Executor>, request: RunRequest<'_>) -> Result<WrittenRun> {
        let RunRequest { into, sources, retention, mut first_file, ring_version, progress, .. } = request;
        let dir = ShardPaths::of(into).tables;
        let mut next_id = || match &mut first_file {
            Some(next) => std::mem::replace(next, *next + 1),
            None => self.allocate_file(),
        };
        let target = RunTarget {
            executor: Rc::clone(executor),
            fs: &*self.home.fs,
            dir: &dir,
            db_id: self.home.db_id,
            shard: into,
            ring_version,
            next_file: &mut next_id,
            table_bytes: request.table_bytes,
            compression: self.home.options.compression,
            progress,
            extent: request.extent,
        };
        // New keys are the likeliest to be read, and keys beside large values take little memory.
        let is_flush = sources.iter().any(|source| matches!(source, Source::Memtable(_)));
        let key_bytes = self.tables().runs().iter().map(Run::bytes).sum();
        let of_keys = if is_flush { ReadBack::ThroughCache } else { self.read_back_beside(key_bytes) };
        let of_values = self.read_back_beside(self.size().1);
        let layout = RunLayout {
            large_values: request.large_values,
            table_bytes_min: self.table_bytes_min(),
            reads_back_keys: of_keys == ReadBack::WhileWriting,
            reads_back_values: of_values == ReadBack::WhileWriting,
        };
        let RunOutput { tables: metas, value_tables, gaps, lost_values, resume_after, dropped_tombstones } =
            write_run_as(sources, target, retention, layout).await?;
        let gaps = coalesce_gaps(gaps.into_iter().chain(lost_values).collect());
        let mut next_identity = || TableIdentity { db_id: self.home.db_id, shard: into, id: next_id() };
        let gap_metas = write_gaps(executor, &*self.home.fs, &dir, &mut next_identity, ring_version, &gaps).await?;
        if !metas.is_empty() || !gap_metas.is_empty() {
            let (fs, failed) = (Arc::clone(&self.home.fs), self.failed_sync.clone());
            off_core(&**executor, move || failed.record(sync_dir(&fs, &dir))).await?;
        }
        let read_back = async {
            let values = self.read_back(executor, into, &value_tables, of_values, progress).await?;
            Ok((values, self.read_back(executor, into, &metas, of_keys, progress).await?))
        };
        let (values, run) = read_back.await.inspect_err(|_: &Error| {
            self.remove_unlisted(into, metas.iter().chain(&value_tables).chain(&gap_metas));
        })?;
        let gaps = gap_runs(open_run(&self.home, into, &gap_metas)?.tables().to_vec());
        Ok(WrittenRun { run, values, gaps, resume_after, dropped_tombstones })
    }

    /// Removes new tables after an error. The next open removes what remains.
    pub(super) fn remove_unlisted<'a>(&self, shard: ShardId, metas: impl Iterator<Item = &'a TableMeta>) {
        metas.for_each(|meta| _ = self.home.fs.remove_file(&ShardPaths::of(shard).table(meta.id)));
    }

    /// How to read back tables that compete with `bytes` of this shard for the page cache.
    pub(super) fn read_back_beside(&self, bytes: u64) -> ReadBack {
        let memory = self.home.options.limits.machine_memory;
        if memory > 0 && bytes > self.share_of(memory) { ReadBack::WhileWriting } else { ReadBack::ThroughCache }
    }

    /// Opens new tables, and reads them back from the disk unless their writer has; they were written with direct I/O, past the page cache.
    /// This detects a lost or misdirected write while the run can still be rewritten.
    pub(super) async fn read_back(
        &self,
        executor: &Rc<dyn Executor>,
        shard: ShardId,
        metas: &[TableMeta],
        way: ReadBack,
        progress: Option<&Progress<'_>>,
    ) -> Result<Run> {
        let bytes = metas.iter().map(|meta| meta.bytes).sum();
        let pause = async |read_bytes| {
            if let Some(progress) = progress {
                progress.check_cancelled()?;
                progress.add_read_back(read_bytes, bytes);
            }
            yield_or_sleep(&**executor, progress).await;
            Ok(())
        };
        let mut tables = Vec::with_capacity(metas.len());
        for meta in metas {
            let (home, expected, budget) = (self.home.clone(), meta.clone(), self.block_caches.budget());
            let open = move || {
                let table = open_table_lazily(&*home.fs, &ShardPaths::of(shard).tables, home.db_id, shard, &expected)?;
                table.cache().charge_to(&budget);
                table.load_index().map(|()| table)
            };
            let table = off_core(&**executor, open).await?;
            match way {
                ReadBack::ThroughCache => check_through_cache(&**executor, &table, &pause).await?,
                ReadBack::WhileWriting => pause(meta.bytes).await?,
            }
            tables.push(table);
        }
        Ok(Run::new(tables))
    }
}

async fn check_through_cache(
    executor: &dyn Executor,
    table: &Arc<Table>,
    pause: &impl AsyncFn(u64) -> Result<()>,
) -> Result<()> {
    let mut checked = 0;
    for at in (0..table.meta().bytes).step_by(READ_BACK_BYTES as usize) {
        let loaded = Arc::clone(table);
        off_core(executor, move || loaded.load_blocking(at..at + READ_BACK_BYTES)).await?;
        checked = table.check_blocks(checked, at + READ_BACK_BYTES)?;
        pause(READ_BACK_BYTES).await?;
    }
    Ok(())
}
