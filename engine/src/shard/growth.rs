//! Growth of the log buffer and the journal, which start small and grow with the log
//! (docs/internals/recovery.md).
//!
//! Guards: both files grow at the end, so nothing that recovery needs is moved or overwritten. If
//! the disk has no space, writers continue with the small files.
//! Crash leaves: files of either length. Recovery scans the whole file.

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::ShardPaths;
use corering_runtime::off_core;
use corering_wal::journal_file;
use corering_wal::log_buffer::{SLOTS, buffer_bytes};

use super::background::ShardTasks;

/// A file grows only if the free space is this many times its new size. On a small disk the data
/// needs the space more.
const FREE_SPACE_FACTOR: u64 = 16;

impl ShardTasks {
    /// Grows the log buffer and the journal to suit the active log segment.
    pub async fn grow_files(&self) {
        if let Err(error) = self.grow_journal().await.and(self.grow_log_buffer().await) {
            tracing::debug!(shard = self.handle.view.id.0, %error, "cannot grow the journal or log buffer; will retry with the next segment");
        }
    }

    fn has_space_to_grow(&self, bytes: u64) -> bool {
        self.table_manager.available_space().is_none_or(|left| left / FREE_SPACE_FACTOR >= bytes)
    }

    async fn grow_journal(&self) -> Result<()> {
        let bytes = self.handle.with_core(|core| {
            let (dir, active) = (core.log().dir(), core.log().active());
            dir.bytes_of(active.sequence).min(journal_file::bytes_for(dir.segment_bytes))
        });
        if !self.handle.journal.is_shorter_than(bytes) || !self.has_space_to_grow(bytes) {
            return Ok(());
        }
        let journal = Arc::clone(&self.handle.journal);
        off_core(&*self.executor, move || journal.extend_blocking(bytes)).await
    }

    async fn grow_log_buffer(&self) -> Result<()> {
        let (dir, has_grown, current_bytes) = self.handle.with_core(|core| {
            let log = core.log();
            (log.dir().clone(), log.dir().has_grown(log.active()), log.buffer_bytes())
        });
        let full_bytes = buffer_bytes(dir.segment_bytes);
        if !has_grown || current_bytes >= full_bytes || !self.has_space_to_grow(full_bytes as u64) {
            return Ok(());
        }
        let path = ShardPaths::of(self.handle.view.id).log_buffer;
        let map = move || {
            let region = dir.fs.shared_region_at(&path, current_bytes as u64, full_bytes);
            region.map_err(|e| Error::io("map the log buffer", dir.full_path(&path), e))
        };
        let region = off_core(&*self.executor, map).await?;
        self.handle.with_core(|core| core.log_mut().use_slots(region.take_slots(SLOTS)));
        self.handle.pump().set();
        Ok(())
    }
}
