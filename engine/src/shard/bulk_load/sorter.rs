//! The external merge sort of one shard's part of a bulk load: turns sorted chunks into one run.
//!
//! Guards: the last entry of a key wins. Chunks that arrive in key order are written only once.

use std::sync::atomic::{AtomicU64, Ordering};

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_lsm::table_set::Run;

use super::run_reader::RunReader;
use super::run_writer::RunWriter;
use super::{Chunk, LoadContext};

/// This many runs of one level are merged into a run of the next level.
const FAN_IN: usize = 32;

#[derive(Default)]
pub(super) struct Sorter {
    /// The finished runs and their levels, oldest first. Levels never increase along the list.
    runs: Vec<(Run, u32)>,
    /// The run being written, and its last key.
    open: Option<(RunWriter, (Keyspace, Vec<u8>))>,
}

impl Sorter {
    /// Writes a sorted chunk.
    pub async fn add(&mut self, context: &mut LoadContext<'_>, chunk: &Chunk, version: CommitTs) -> Result<()> {
        let (Some(first), Some(last)) = (chunk.ops().next(), chunk.ops().next_back()) else { return Ok(()) };
        if self.open.as_ref().is_some_and(|(_, (keyspace, key))| (first.keyspace, first.key) <= (*keyspace, key)) {
            self.end_run(context).await?;
            self.merge_full_levels(context, version).await?;
        }
        let mut writer = self.open.take().map_or_else(|| RunWriter::new(context, version), |(writer, _)| writer);
        for op in chunk.ops() {
            if !writer.try_add(op) {
                writer.add(context, op).await?;
            }
        }
        self.open = Some((writer, (last.keyspace, last.key.to_vec())));
        Ok(())
    }

    /// Returns all entries as one run with this version. It may be called again with another.
    pub async fn finish(&mut self, context: &mut LoadContext<'_>, version: CommitTs) -> Result<Run> {
        self.end_run(context).await?;
        if self.runs.len() > 1 || self.runs.iter().any(|(run, _)| run.max_ts() != version) {
            let status = context.status;
            self.merge_from(context, 0, version, &status.merged_bytes).await?;
        }
        Ok(self.runs.first().map_or_else(|| Run::new(Vec::new()), |(run, _)| run.clone()))
    }

    async fn end_run(&mut self, context: &mut LoadContext<'_>) -> Result<()> {
        if let Some((writer, _)) = self.open.take() {
            self.runs.push((writer.finish(context).await?, 0));
        }
        Ok(())
    }

    async fn merge_full_levels(&mut self, context: &mut LoadContext<'_>, version: CommitTs) -> Result<()> {
        while let Some(first) = self.runs.len().checked_sub(FAN_IN)
            && self.runs[first].1 == self.runs[self.runs.len() - 1].1
        {
            self.merge_from(context, first, version, &AtomicU64::default()).await?;
        }
        Ok(())
    }

    /// Replaces the runs from index `first` on with their merge. Adds the bytes of keys and values
    /// that it writes to `progress`.
    async fn merge_from(
        &mut self,
        context: &mut LoadContext<'_>,
        first: usize,
        version: CommitTs,
        progress: &AtomicU64,
    ) -> Result<()> {
        let level = self.runs[first].1 + 1;
        let newest_first: Vec<Run> = self.runs.drain(first..).rev().map(|(run, _)| run).collect();
        let inputs: Vec<u64> = newest_first.iter().flat_map(Run::tables).map(|table| table.meta().id).collect();
        let merged = merge(context, newest_first, version, progress).await?;
        self.runs.push((merged, level));
        for id in inputs {
            context.files.remove(&id);
            context.tasks.table_manager.remove_table(&*context.tasks.executor, id).await;
        }
        Ok(())
    }
}

/// Unlike a compaction, this fails at a damaged block and gives every entry a new version.
async fn merge(
    context: &mut LoadContext<'_>,
    newest_first: Vec<Run>,
    version: CommitTs,
    progress: &AtomicU64,
) -> Result<Run> {
    let mut reader = RunReader::seek(&newest_first, Keyspace(0), &[])?;
    let mut writer = RunWriter::new(context, version);
    // All shards share the counter, so it is updated only once per block.
    let mut unreported = 0;
    while let Some(op) = reader.next()? {
        unreported += op.byte_len() as u64;
        if !writer.try_add(op) {
            writer.add(context, op).await?;
            progress.fetch_add(std::mem::take(&mut unreported), Ordering::Relaxed);
        }
    }
    progress.fetch_add(unreported, Ordering::Relaxed);
    writer.finish(context).await
}
