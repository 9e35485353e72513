//! Deletes obsolete SSTables once no reader uses them.

use std::rc::Rc;
use std::sync::Arc;

use corering_format::manifest::TableMeta;
use corering_lsm::table_set::Run;
use corering_runtime::{Executor, IoOp, OpenMode, off_core};

use super::TableManager;
use crate::shard::pace::{Pace, Throttle};

/// Bytes freed per step when a file is deleted. On a file system that issues discards, freeing 64
/// MiB delays durable writes by 50 ms or more. The step doubles with each level of urgency, so that
/// removal keeps up with compaction.
const TRUNCATE_STEP_BYTES: u64 = 1 << 20;

impl TableManager {
    /// Deletes the files of obsolete runs that have no readers. Returns whether other obsolete runs
    /// remain.
    pub async fn remove_unreferenced(&self, executor: &Rc<dyn Executor>) -> bool {
        loop {
            // The run stays in the list until it is deleted, in case the shard closes in the
            // meantime.
            let unreferenced = {
                let retired = &mut self.state.borrow_mut().retired;
                retired.iter_mut().find_map(|run| run.is_unshared().then(|| run.metas()))
            };
            let Some(metas) = unreferenced else { return !self.state.borrow().retired.is_empty() };
            for meta in &metas {
                self.truncate_gradually(executor, meta).await;
            }
            let gone: Vec<Run> = {
                let retired = &mut self.state.borrow_mut().retired;
                retired.extract_if(.., |run| run.metas() == metas).collect()
            };
            self.remove_runs(&gone);
        }
    }

    /// Truncates a file in steps, with a sync and a pause after each. A file system mounted with
    /// `discard` stalls all syncs while it discards, 50 to 80 ms for 64 MiB. The file's mapping
    /// must no longer be accessed.
    async fn truncate_gradually(&self, executor: &Rc<dyn Executor>, meta: &TableMeta) {
        let path = self.paths.table(meta.id);
        // The removal reports any failure here.
        let Ok(file) = self.home.fs.open(&path, OpenMode::ReadWrite) else { return };
        if file.link_count() > 1 || file.is_mapped_elsewhere() {
            // A backup has a hard link to the file, or a reader from an earlier open still uses it.
            return;
        }
        let clock = self.serving().clock;
        let throttle = Throttle::new(clock.monotonic_ns());
        let mut left = meta.bytes;
        while left > 0 {
            let pace = self.pace(u32::from(self.is_disk_full() || self.needs_retired_space()));
            let urgency = if let Pace::Urgency(urgency) = pace { urgency } else { 0 };
            left = left.saturating_sub(TRUNCATE_STEP_BYTES << urgency);
            let handle = Arc::clone(&file);
            let is_truncated = off_core(&**executor, move || handle.set_len(left).is_ok()).await;
            if !is_truncated || executor.io(&file, IoOp::SyncData).await.result.is_err() {
                return;
            }
            executor.sleep(throttle.pause_for(clock.monotonic_ns(), || pace)).await;
        }
    }

    /// On close, deletes the files of all obsolete runs. Remaining readers keep access to their
    /// contents.
    pub fn remove_retired(&self) {
        let retired = std::mem::take(&mut self.state.borrow_mut().retired);
        self.remove_runs(&retired);
    }

    fn remove_runs(&self, runs: &[Run]) {
        for table in runs.iter().flat_map(Run::tables) {
            let path = self.paths.table(table.meta().id);
            if let Err(error) = self.home.fs.remove_file(&path)
                && error.kind() != std::io::ErrorKind::NotFound
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove an obsolete table; the next open will remove it");
            }
        }
    }
}
