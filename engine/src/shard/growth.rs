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
use corering_wal::stage::{SLOTS, stage_bytes};

use super::background::ShardTasks;

/// A file grows only if the free space is this many times its new size. On a small disk the data
/// needs the space more.
const ROOM_TIMES: u64 = 16;

impl ShardTasks {
    /// Grows the log buffer and the journal to suit the active log segment.
    pub async fn grow_files(&self) {
        if let Err(error) = self.grow_journal().await.and(self.grow_stage().await) {
            tracing::debug!(shard = self.handle.view.id.0, %error, "cannot grow the journal or log buffer; will retry with the next segment");
        }
    }

    fn has_room_to_grow(&self, bytes: u64) -> bool {
        self.keeper.room_left().is_none_or(|left| left / ROOM_TIMES >= bytes)
    }

    async fn grow_journal(&self) -> Result<()> {
        let bytes = self.handle.with_core(|core| {
            let (dir, active) = (core.log().dir(), core.log().active());
            dir.bytes_of(active.sequence).min(journal_file::bytes_for(dir.segment_bytes))
        });
        if !self.handle.journal.is_shorter_than(bytes) || !self.has_room_to_grow(bytes) {
            return Ok(());
        }
        let journal = Arc::clone(&self.handle.journal);
        off_core(&*self.executor, move || journal.extend_blocking(bytes)).await
    }

    async fn grow_stage(&self) -> Result<()> {
        let (dir, has_grown, now) = self.handle.with_core(|core| {
            let log = core.log();
            (log.dir().clone(), log.dir().has_grown(log.active()), log.stage_bytes())
        });
        let whole = stage_bytes(dir.segment_bytes);
        if !has_grown || now >= whole || !self.has_room_to_grow(whole as u64) {
            return Ok(());
        }
        let path = ShardPaths::of(self.handle.view.id).stage;
        let map = move || {
            let region = dir.fs.shared_region_at(&path, now as u64, whole);
            region.map_err(|e| Error::io("map the log buffer", dir.shown(&path), e))
        };
        let region = off_core(&*self.executor, map).await?;
        self.handle.with_core(|core| core.log_mut().use_slots(region.take_slots(SLOTS)));
        self.handle.pump().set();
        Ok(())
    }
}
