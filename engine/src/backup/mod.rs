//! Images of a database: a backup of one moment, made while the database serves, and the database that a restore makes of it.
//!
//! Guards: an image holds every commit up to one number and no other, of all shards. The one that was there before stays whole until its successor
//! is. What a restore has not finished is never taken for a database.
//! Crash leaves: see docs/internals/backup.md, which has a table of the states of both.

mod archive_dir;
mod archive_file;
mod carry;
mod keeping;
mod kept;
mod lent;
mod making;
mod moment;
mod received;
mod restore;
mod stats;
mod store;
mod workers;

use std::path::Path;
use std::sync::Arc;

pub(crate) use lent::Lent;
pub(crate) use received::{Received, Suspended};
pub use restore::{RestoreOptions, RestoreReport, restore, restore_on};
pub(crate) use restore::{check_opening, end as forget_mark, open_named, restored_superblock};
pub use stats::{ArchiveGap, ArchiveStats, BackupStats};
pub use store::check_destination;
pub(crate) use store::{is_image, path_of, read_image};

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::pending::{Pending, pending};
use corering_runtime::{Fs, Host, ShardMain};

use self::keeping::Keeping;
use self::stats::Recorder;
use self::workers::{Cancelled, Workers};
use crate::client::Client;
use crate::engine::Engine;
pub(crate) use carry::Carrier;

/// What a backup did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupReport {
    /// The image holds every commit up to this one.
    pub at: CommitTs,
    /// When that was, in milliseconds since 1970.
    pub wall_ms: u64,
    /// Of the whole image.
    pub tables: u64,
    pub bytes: u64,
    /// Those of its bytes that an earlier image in the same place had.
    pub bytes_there: u64,
    /// Those that the file system shares with the database, so that they take no room of their own.
    pub bytes_shared: u64,
    /// Those that were written.
    pub bytes_copied: u64,
    /// Key ranges that the database has lost with damaged blocks. The image lacks them too; see [`Backup::lost`].
    pub lost_ranges: u64,
}

/// How to make a backup.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Replace a backup of another database. Without this, such a destination is refused.
    pub replace_other: bool,
}

/// The result of [`Engine::backup_with`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    pub report: BackupReport,
    pub lost: Vec<LostRange>,
}

/// Some keys from `first` to `last` were in a damaged block. Reading one is an error, also after a restore. Long keys are truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    pub first: (Keyspace, Vec<u8>),
    pub last: (Keyspace, Vec<u8>),
}

/// The backups and the log archive of an open engine.
pub(crate) struct Backups {
    workers: Workers,
    recorder: Arc<Recorder>,
    /// Taken by whoever closes.
    keeping: parking_lot::Mutex<Option<Arc<Keeping>>>,
}

impl Backups {
    pub fn new() -> Backups {
        Backups { workers: Workers::new(), recorder: Arc::default(), keeping: parking_lot::Mutex::default() }
    }

    /// Archives the log in `dir` from now on.
    pub fn start_archive(&self, host: &dyn Host, client: Client, dir: Arc<dyn Fs>) -> Result<()> {
        let (keeping, recorder) = (Arc::new(Keeping::default()), Arc::clone(&self.recorder));
        recorder.archived(client.clock().monotonic_ms(), &Ok(()));
        *self.keeping.lock() = Some(Arc::clone(&keeping));
        let task: ShardMain = Box::new(|executor| Box::pin(keeping::keep(client, executor, dir, keeping, recorder)));
        self.workers.start(host, "corering-keep", task)
    }

    /// Resolves once the log archive, if there is one, has every commit so far.
    pub fn seal_archive(&self) -> Pending<()> {
        self.keeping.lock().as_ref().map_or_else(|| Pending::ready(Ok(())), |keeping| keeping.seal())
    }

    /// Archives the last commits, then cancels all work.
    pub async fn close(&self) -> Cancelled {
        // Not held while waiting: if another close cancels the archive's task, dropping it ends the wait.
        let sealed = self.keeping.lock().take().map(|keeping| keeping.seal());
        if let Some(sealed) = sealed
            && let Err(error) = sealed.await
        {
            tracing::error!(%error, "the last commits are not in the kept log yet; the next opening adds them");
        }
        self.cancel()
    }

    pub fn cancel(&self) -> Cancelled {
        self.workers.cancel()
    }

    pub fn stats(&self, now_ms: u64) -> BackupStats {
        self.recorder.stats(now_ms)
    }
}

impl Engine {
    /// Make an image of this moment in the directory `dest`, which must be missing, empty, or hold an image of this database or of one that it was restored from. That one stays whole until this
    /// one is; of what both have in common nothing is written again. The database serves meanwhile. Blocks; not to be called on a shard's thread.
    pub fn backup(&self, dest: impl AsRef<Path>) -> Result<BackupReport> {
        self.backup_async(dest).wait()
    }

    /// As [`Engine::backup`], for tasks.
    pub fn backup_async(&self, dest: impl AsRef<Path>) -> Pending<BackupReport> {
        self.backup_with(dest, BackupOptions::default()).then(|backup| Ok(backup.report))
    }

    /// As [`Engine::backup_async`], with options. The result also names the keys that damaged blocks have cost.
    pub fn backup_with(&self, dest: impl AsRef<Path>, options: BackupOptions) -> Pending<Backup> {
        let (host, client, dest) = (Arc::clone(self.host()), self.client(), dest.as_ref().to_path_buf());
        let Backups { workers, recorder, .. } = self.backups();
        let (recorder_of_task, (done, backup)) = (Arc::clone(recorder), pending(None));
        let task: ShardMain = Box::new(move |executor| {
            Box::pin(async move {
                let carrier = Carrier::new(executor, client.clock());
                let made = async { making::make(&carrier, &client, &host.fs_at(&dest)?, options).await }.await;
                recorder_of_task.backup_ended(made.as_ref().ok().map(|backup| backup.report));
                done.complete(made);
            })
        });
        match workers.start(&**self.host(), "corering-image", task) {
            Ok(()) => backup,
            Err(error) => {
                recorder.backup_ended(None);
                Pending::ready(Err(error))
            }
        }
    }
}
