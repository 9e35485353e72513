//! Online backup, restore, and the log archive for point-in-time recovery.
//!
//! Guards: a backup holds exactly the commits up to one number, on all shards. The previous backup
//! stays intact until its successor is complete. An unfinished restore is never mistaken for a
//! database.
//! Crash leaves: see the tables of states in docs/internals/backup.md.

mod archive_dir;
mod archive_file;
mod archive_replay;
mod archiver;
mod capture;
mod copier;
mod create;
mod emptiness;
mod groups;
mod merge;
mod prepared_parts;
mod replicas;
mod restore;
mod snapshot_source;
mod snapshot_target;
mod stats;
mod store;
mod workers;

use std::path::Path;
use std::sync::Arc;

pub use groups::{
    BackupTarget, ClusterBackup, ClusterBackupOptions, GroupCapture, ROOT_GROUP_DIR, describe_later_backup,
};
pub(crate) use groups::{is_cluster_backup, is_group_dir, read_groups, refuse_part_of_backup, require_complete};
pub(crate) use merge::merge_groups;
pub use replicas::GroupImages;
pub(crate) use restore::{
    DirLock, begin_restore, check_not_salvaging, check_openable, mark_and_clear, open_backup_table,
    remove_restore_marker as forget_mark, restored_env, restored_superblock,
};
pub use restore::{RestoreOptions, RestoreReport, restore, restore_above, restore_on, restore_with_key};
pub(crate) use snapshot_source::SnapshotSource;
pub(crate) use snapshot_target::{SnapshotTarget, SuspendedTarget};
pub use stats::{ArchiveGap, ArchiveStats, BackupStats};
pub use store::check_destination;
pub(crate) use store::{BACKUP_ROOT_FILE, backup_table_path, is_backup, list, lock, read_backup_root, unshare};

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::pending::{Pending, pending};
use corering_runtime::{Fs, Host, ShardMain};

use self::archiver::ArchiverHandle;
use self::stats::StatsRecorder;
use self::workers::{CancelledWorkers, Workers};
use crate::client::Client;
use crate::engine::Engine;
pub(crate) use copier::TableCopier;
pub(crate) use create::describe_shard;

/// The summary of a finished backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupReport {
    /// The backup holds every commit up to this one.
    pub at: CommitTs,
    /// The time of that state, in Unix milliseconds.
    pub wall_ms: u64,
    /// Number of SSTables in the whole backup.
    pub tables: u64,
    /// Bytes of those tables.
    pub bytes: u64,
    /// Bytes reused from the previous backup in the same directory.
    pub bytes_there: u64,
    /// Bytes that the file system shares with the database, and that take no extra space.
    pub bytes_shared: u64,
    /// Bytes written.
    pub bytes_copied: u64,
    /// Number of key ranges that the database has lost to damaged blocks. The backup lacks them
    /// too; see [`Backup::lost`].
    pub lost_ranges: u64,
}

/// Options for [`Engine::backup_with`].
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Replace a backup of another database. Without this, such a destination is refused.
    pub replace_other: bool,
    /// Complete the backup although the database has lost keys with a damaged block, as if it had been
    /// opened with [`Options::skip_damaged_blocks`](crate::Options). Without this, the backup fails
    /// and the earlier one stays.
    pub skip_damaged_blocks: bool,
}

/// The result of [`Engine::backup_with`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The backup's summary.
    pub report: BackupReport,
    /// The key ranges that were lost to damaged blocks.
    pub lost: Vec<LostRange>,
}

/// Some keys from `first` to `last` were in a damaged block. Reading one is an error, also after a
/// restore. Long keys are truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostRange {
    pub first: (Keyspace, Vec<u8>),
    pub last: (Keyspace, Vec<u8>),
}

/// The backups and the log archive of an open engine.
pub(crate) struct Backups {
    workers: Workers,
    is_replica: bool,
    recorder: Arc<StatsRecorder>,
    /// Taken by the first call that closes the engine.
    archiver: parking_lot::Mutex<Option<Arc<ArchiverHandle>>>,
}

impl Backups {
    pub fn new(is_replica: bool) -> Backups {
        Backups {
            workers: Workers::new(),
            is_replica,
            recorder: Arc::default(),
            archiver: parking_lot::Mutex::default(),
        }
    }

    /// Archives the log in `dir` from now on.
    pub fn start_archive(&self, host: &dyn Host, client: Client, dir: Arc<dyn Fs>) -> Result<()> {
        let (archiver, recorder) = (Arc::new(ArchiverHandle::default()), Arc::clone(&self.recorder));
        recorder.archive_attempt_ended(client.clock().monotonic_ms(), &Ok(()));
        *self.archiver.lock() = Some(Arc::clone(&archiver));
        let task: ShardMain =
            Box::new(|executor| Box::pin(archiver::run_archiver(client, executor, dir, archiver, recorder)));
        self.workers.start(host, "corering-keep", task)
    }

    /// Resolves once the log archive, if there is one, has every commit so far.
    pub fn seal_archive(&self) -> Pending<()> {
        self.archiver.lock().as_ref().map_or_else(|| Pending::ready(Ok(())), |archiver| archiver.seal())
    }

    /// Archives the last commits, then cancels all work.
    pub async fn close(&self) -> CancelledWorkers {
        // Do not hold the lock while waiting. If another close cancels the archiver's task,
        // dropping the handle ends the wait.
        let sealed = self.archiver.lock().take().map(|archiver| archiver.seal());
        if let Some(sealed) = sealed
            && let Err(error) = sealed.await
        {
            tracing::error!(%error, "the last commits are not in the log archive yet; they will be added when the database is next opened");
        }
        self.cancel()
    }

    /// Returns the threads for which a close must wait.
    pub fn cancel(&self) -> CancelledWorkers {
        let cancelled = self.workers.cancel();
        if self.is_replica { CancelledWorkers::default() } else { cancelled }
    }

    pub fn stats(&self, now_ms: u64) -> BackupStats {
        self.recorder.stats(now_ms)
    }
}

impl Engine {
    /// Makes a consistent online backup in the directory `dest`. Blocks, and must not be called on
    /// a shard thread.
    ///
    /// Backups are incremental: tables that `dest` already holds are not written again. The
    /// previous backup stays intact until this one is complete.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](crate::Error::InvalidArgument) unless `dest` is missing, is empty, or
    /// holds a backup of this database or of one that it was restored from.
    /// [`Locked`](crate::Error::Locked) if another backup is using `dest`.
    pub fn backup(&self, dest: impl AsRef<Path>) -> Result<BackupReport> {
        self.backup_async(dest).wait()
    }

    /// Async version of [`Engine::backup`].
    pub fn backup_async(&self, dest: impl AsRef<Path>) -> Pending<BackupReport> {
        self.backup_with(dest, BackupOptions::default()).then(|backup| Ok(backup.report))
    }

    /// Like [`Engine::backup_async`], with options. The result also lists the key ranges that were
    /// lost to damaged blocks.
    pub fn backup_with(&self, dest: impl AsRef<Path>, options: BackupOptions) -> Pending<Backup> {
        self.start_backup(dest.as_ref(), options)
    }

    fn start_backup(&self, dest: &Path, options: BackupOptions) -> Pending<Backup> {
        if self.client().slots().is_some() {
            return Pending::ready(Err(Error::invalid(
                "this node holds only a part of the cluster's data: use `corering cluster backup`",
            )));
        }
        let (host, client, dest) = (Arc::clone(self.host()), self.client(), dest.to_path_buf());
        let Backups { workers, recorder, .. } = self.backups();
        let (task_recorder, (done, backup)) = (Arc::clone(recorder), pending(None));
        let task: ShardMain = Box::new(move |executor| {
            Box::pin(async move {
                let copier = TableCopier::new(executor, client.clock());
                let result =
                    async { create::create_backup(&copier, &client, &host.fs_at(&dest)?, options).await }.await;
                task_recorder.backup_ended(result.as_ref().ok().map(|backup| backup.report), client.clock().wall_ms());
                done.complete(result);
            })
        });
        match workers.start(&**self.host(), "corering-image", task) {
            Ok(()) => backup,
            Err(error) => {
                recorder.backup_ended(None, self.client().clock().wall_ms());
                Pending::ready(Err(error))
            }
        }
    }
}
