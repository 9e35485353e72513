//! Removes tables that no manifest names any more, once nobody reads them.

use std::rc::Rc;
use std::sync::Arc;

use corering_format::manifest::TableMeta;
use corering_lsm::table_set::Run;
use corering_runtime::{Executor, IoOp, OpenMode, off_core};

use super::Keeper;
use crate::shard::pace::Pace;

/// Bytes of a file that is removed which are freed at a time: on a file system that tells the disk what is free, 64 MiB hold up durable writes
/// for 50 ms and more.
const SHORTEN: u64 = 1 << 20;

impl Keeper {
    /// Remove the files of merged runs that nobody reads any more. Says whether there are others.
    pub async fn remove_unread(&self, executor: &Rc<dyn Executor>) -> bool {
        loop {
            // It stays in the list until it is gone, for a close in the meantime.
            let unread = {
                let retired = &mut self.state.borrow_mut().retired;
                retired.iter_mut().find_map(|run| run.is_unshared().then(|| run.metas()))
            };
            let Some(metas) = unread else { return !self.state.borrow().retired.is_empty() };
            for meta in &metas {
                self.shorten(executor, meta).await;
            }
            let gone: Vec<Run> = {
                let retired = &mut self.state.borrow_mut().retired;
                retired.extract_if(.., |run| run.metas() == metas).collect()
            };
            self.remove_runs(&gone);
        }
    }

    /// Free a file's memory and blocks in steps, each made durable and with time for others behind it: a file system that tells the disk what
    /// is free (mount option `discard`) lets everybody's syncs wait while it tells, 50 to 80 ms for 64 MiB. Nobody may look at its mapping
    /// any more.
    async fn shorten(&self, executor: &Rc<dyn Executor>, meta: &TableMeta) {
        let path = self.paths.table(meta.id);
        // Whatever fails here, the removal will say it.
        let Ok(file) = self.home.fs.open(&path, OpenMode::ReadWrite) else { return };
        if file.names() > 1 {
            // An image has the same bytes.
            return;
        }
        let clock = self.serving().clock;
        let pace = Pace::new(clock.monotonic_ns());
        let mut left = meta.bytes;
        while left > 0 {
            left = left.saturating_sub(SHORTEN);
            let cut = Arc::clone(&file);
            let is_cut = off_core(&**executor, move || cut.set_len(left).is_ok()).await;
            if !is_cut || executor.io(&file, IoOp::SyncData).await.result.is_err() {
                return;
            }
            executor.sleep(pace.rest(clock.monotonic_ns(), || 0)).await;
        }
    }

    /// At the end: also the files of those that somebody still reads, who keeps their content.
    pub fn remove_retired(&self) {
        let retired = std::mem::take(&mut self.state.borrow_mut().retired);
        self.remove_runs(&retired);
    }

    fn remove_runs(&self, runs: &[Run]) {
        for table in runs.iter().flat_map(Run::tables) {
            let path = self.paths.table(table.meta().id);
            if let Err(error) = self.home.fs.remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove a merged table; the next opening will");
            }
        }
    }
}
