//! Restores a backup as a new database, which has the backup's data but its own identity.
//!
//! Guards: the directory is not accepted as a database until everything is durable. Commit numbers,
//! and thus fencing tokens, start above all that the original may have issued, even after the
//! backup.
//! Crash leaves: the marker `restoring`. Opening then refuses the directory, unless the restore was
//! complete. Another restore starts from scratch.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Epoch, Lsn};
use corering_base::layout::{
    KEYRING_FILE, LOCK_FILE, MEMBER_FILE, RESTORING_FILE, SALVAGING_FILE, SUPERBLOCK_FILE, ShardPaths,
};
use corering_base::options::Options;
use corering_format::backup::{BackupRoot, BackupShard, BackupTable};
use corering_format::manifest::{ForeignWriter, Manifest};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_lsm::file::{Table, TableIdentity};
use corering_runtime::host::Machine;
use corering_runtime::{Executor, Fs, Host, InlineExecutor, OpenMode};

use super::archive_file::highest_start;
use super::archive_replay::ArchiveReplay;
use super::copier::{TableCopier, TransferMethod};
use super::create::lost_ranges;
use super::store::{BACKUP_ROOT_FILE, TABLES, UNFINISHED, backup_table_path, list, lock, read_backup_root};
use crate::encryption::{EncryptionKey, copy_keyring, unlock_dir};
use crate::open::remove_orphan_shards;
use crate::root::above_all_issued;
use crate::shard::recover::{ShardEnv, create_shard, sync_dir};

/// Options for [`restore`].
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The target time of a point-in-time recovery, in Unix milliseconds. The log archive is
    /// replayed up to its last seal at or before this time. With `None` the archive, if one is
    /// given, is replayed to its end.
    pub until_ms: Option<u64>,
}

/// The summary of a finished restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The database has every commit of the original up to this one.
    pub at: CommitTs,
    /// The time of that state, in Unix milliseconds.
    pub wall_ms: u64,
    /// Number of shards.
    pub shards: u16,
    /// Number of SSTables in the restored database.
    pub tables: u64,
    /// Bytes of those tables.
    pub bytes: u64,
    /// Bytes that the file system shares with the backup.
    pub bytes_shared: u64,
    /// Commits replayed from the log archive. A cross-shard commit counts once per shard.
    pub commits_from_logs: u64,
    /// Number of key ranges that the original had lost to damaged blocks at the time of the backup.
    pub lost_ranges: u64,
}

/// Creates a database in `dir` from the backup in the directory `backup`, then replays the log
/// archive in `logs`, if given. Blocks.
///
/// # Errors
///
/// - [`Error::Corrupt`], which names the file: the backup or the archive is damaged, or the archive
///   has a gap.
/// - [`Error::InvalidArgument`]: `dir` is not empty, or the archive belongs to another database or
///   is not known to reach `until_ms`.
pub fn restore(backup: &Path, logs: Option<&Path>, dir: &Path, options: &RestoreOptions) -> Result<RestoreReport> {
    restore_with_key(backup, logs, dir, options, None)
}

/// Like [`restore`], for a backup that may be encrypted. The new database has the same master key.
pub fn restore_with_key(
    backup: &Path,
    logs: Option<&Path>,
    dir: &Path,
    options: &RestoreOptions,
    key: Option<&EncryptionKey>,
) -> Result<RestoreReport> {
    restore_above(CommitTs::ZERO, backup, logs, dir, options, key)
}

/// Like [`restore_with_key`]. The new commit numbers also start above `issued`, which the backup may not know of.
#[doc(hidden)]
pub fn restore_above(
    issued: CommitTs,
    backup: &Path,
    logs: Option<&Path>,
    dir: &Path,
    options: &RestoreOptions,
    key: Option<&EncryptionKey>,
) -> Result<RestoreReport> {
    let open = |path| -> Result<Arc<dyn Fs>> { Ok(Machine::new(path, false)?.fs()) };
    let (backup, logs) = (unlock_dir(backup, key)?.fs(), logs.map(open).transpose()?);
    let host: Arc<dyn Host> = Arc::new(Machine::new(dir, true)?);
    let executor: Rc<dyn Executor> = InlineExecutor::executor();
    futures_lite::future::block_on(restore_above_on(issued, &executor, &backup, logs.as_ref(), &host, options))
}

/// Like [`restore`], for directories of any host. The new database is created in `host`'s
/// directory.
pub async fn restore_on(
    executor: &Rc<dyn Executor>,
    backup: &Arc<dyn Fs>,
    logs: Option<&Arc<dyn Fs>>,
    host: &Arc<dyn Host>,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    restore_above_on(CommitTs::ZERO, executor, backup, logs, host, options).await
}

async fn restore_above_on(
    issued: CommitTs,
    executor: &Rc<dyn Executor>,
    backup: &Arc<dyn Fs>,
    logs: Option<&Arc<dyn Fs>>,
    host: &Arc<dyn Host>,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    let cipher = backup.cipher();
    let host = &cipher.map_or_else(|| Arc::clone(host), |cipher| cipher.attach_to_host(host));
    let logs = logs.map(|logs| cipher.map_or_else(|| Arc::clone(logs), |cipher| cipher.attach_to_fs(logs)));
    let (source, fs) = (backup, host.fs());
    if super::groups::is_cluster_backup(&list(source, "")?) {
        if logs.is_some() || options.until_ms.is_some() {
            return Err(Error::invalid("the backup of a cluster with several groups has no log archive"));
        }
        return super::merge::restore(issued, executor, source, host).await;
    }
    super::groups::refuse_part_of_backup(source)?;
    let backup = read_backup_root(source)?;
    if backup.superblock.slots.is_some() {
        return Err(crate::open::follower::partial_database_error(source));
    }
    let replay = match (&logs, options.until_ms) {
        (Some(logs), until_ms) => Some(ArchiveReplay::plan(logs, &backup, until_ms)?),
        (None, Some(_)) => {
            return Err(Error::invalid("restoring to a point in time needs the log archive: specify its directory"));
        }
        (None, None) => None,
    };
    let _lock = begin_restore(&fs)?;
    copy_keyring(source, &fs)?;
    let at = replay.as_ref().map_or(backup.at, |replay| replay.end().0);
    // An earlier restore of the same backup has issued numbers of which only the archive knows.
    let last = logs.as_ref().map_or(Ok(at), highest_start)?.max(at).max(issued);
    let superblock = restored_superblock(&backup, last, &**host);
    restore_image(executor, source, Path::new(""), &backup, replay, &superblock, &**host).await
}

/// Completes a restore that has begun in `host`'s directory. The image's tables are in `dir` of `source`.
pub(super) async fn restore_image(
    executor: &Rc<dyn Executor>,
    source: &Arc<dyn Fs>,
    dir: &Path,
    backup: &BackupRoot,
    replay: Option<ArchiveReplay>,
    superblock: &Superblock,
    host: &dyn Host,
) -> Result<RestoreReport> {
    let (at, wall_ms) = replay.as_ref().map_or((backup.at, backup.wall_ms), ArchiveReplay::end);
    let (clock, env) = (host.clock(), restored_env(host, superblock));
    let mut restorer = Restorer {
        copier: TableCopier::urgent(Rc::clone(executor), &clock),
        source,
        env: &env,
        report: RestoreReport { at, wall_ms, shards: superblock.shards, ..RestoreReport::default() },
    };
    for shard in &backup.shards {
        create_shard(&env, shard.manifest.shard)?;
        restorer.copy_tables(dir, shard).await?;
    }
    let mut manifests: Vec<Manifest> = backup.shards.iter().map(|shard| restorer.manifest(shard, at)).collect();
    if let Some(replay) = replay {
        restorer.report.commits_from_logs =
            replay.apply(&restorer.copier, &env, &mut manifests, clock.wall_ms()).await?;
    }
    finish_restore(&env.fs, &manifests, superblock)?;
    let tables = manifests.iter().flat_map(|manifest| manifest.runs.iter().flatten());
    let (tables, bytes) = tables.fold((0, 0), |(count, bytes), table| (count + 1, bytes + table.bytes));
    Ok(RestoreReport { tables, bytes, lost_ranges: lost_ranges(backup).len() as u64, ..restorer.report })
}

/// Returns the environment in which to create the shards of a new database.
pub fn restored_env(host: &dyn Host, superblock: &Superblock) -> ShardEnv {
    ShardEnv {
        fs: host.fs(),
        db_id: superblock.db_id,
        epoch: superblock.epoch,
        ring_version: superblock.ring_version,
        history_after: superblock.history_after,
        shards: superblock.shards,
        vnodes: superblock.vnodes,
        slots: superblock.slots,
        hash_seed: host.random_u64(),
        has_segment_marker: false,
        copied: None,
        disk_space: Arc::default(),
        value_separation: Default::default(),
        clock: host.clock(),
        options: Options::default(),
    }
}

pub(super) fn finish_restore(fs: &Arc<dyn Fs>, manifests: &[Manifest], superblock: &Superblock) -> Result<()> {
    for manifest in manifests {
        let paths = ShardPaths::of(manifest.shard);
        sync_dir(fs, &paths.tables)?;
        MirrorFile::load(fs, &paths.manifest)?.0.save(&manifest.encode()?)?;
    }
    // The superblock makes the directory a database. The marker is removed afterwards.
    MirrorFile::create(fs, Path::new(SUPERBLOCK_FILE))?.save(&superblock.encode())?;
    remove_restore_marker(fs)
}

/// Returns the superblock of a new database. `at` is the highest commit number that is known to be issued.
pub fn restored_superblock(backup: &BackupRoot, at: CommitTs, host: &dyn Host) -> Superblock {
    let clock = host.clock();
    let superblock = Superblock {
        db_id: host.random_u64(),
        epoch: Epoch(1),
        reserved_commits: above_all_issued(&backup.superblock, at, clock.wall_ms()),
        // Locks that the original did not have on disk are lost, as after a crash of its machine.
        boot: !host.boot(),
        journal_salt: 0,
        file_identity: 0,
        has_segment_markers: true,
        ..backup.superblock
    };
    // A watch of the original must not resume here as if nothing was lost.
    Superblock { history_after: superblock.reserved_commits, ..superblock }
}

/// Locks and marks a directory that is empty or holds an interrupted restore.
pub fn begin_restore(fs: &Arc<dyn Fs>) -> Result<DirLock> {
    begin_beside(fs, &[LOCK_FILE])
}

/// Like [`begin_restore`], for a directory that may have the `allowed` files.
fn begin_beside(fs: &Arc<dyn Fs>, allowed: &[&str]) -> Result<DirLock> {
    let check = || {
        check_not_salvaging(fs)?;
        let names = list(fs, "")?;
        let was_interrupted = names.iter().any(|name| name == RESTORING_FILE);
        match names.iter().find(|name| !was_interrupted && !allowed.contains(&name.as_str())) {
            Some(name) => Err(Error::invalid(format!("{} is not empty: it contains {name}", fs.root().display()))),
            None => Ok(()),
        }
    };
    // Locking creates a file, and the lock's previous holder may have completed a database meanwhile.
    check()?;
    let lock = lock(fs)?;
    check()?;
    mark_and_clear(fs, lock)
}

/// Like [`begin_restore`], for a new replica. An existing replica is discarded.
pub(super) fn begin_replica(fs: &Arc<dyn Fs>) -> Result<DirLock> {
    let path = Path::new(SUPERBLOCK_FILE);
    let exists = fs.exists(path).map_err(|error| Error::io("look for", fs.root().join(path), error))?;
    let record = if exists { MirrorFile::peek(fs, path)? } else { None };
    let is_replica = record.is_some_and(|bytes| Superblock::decode(&bytes).is_ok_and(|record| record.is_replica));
    if is_replica { mark_and_clear(fs, lock(fs)?) } else { begin_beside(fs, &[LOCK_FILE, KEYRING_FILE]) }
}

/// Marks a directory and removes the files that would make it a database.
pub fn mark_and_clear(fs: &Arc<dyn Fs>, lock: DirLock) -> Result<DirLock> {
    let marker = Path::new(RESTORING_FILE);
    let names = list(fs, "")?;
    if !names.iter().any(|name| name == RESTORING_FILE) {
        fs.open(marker, OpenMode::CreateNew).map_err(|error| Error::io("create", fs.root().join(marker), error))?;
    }
    // Sync an existing marker too: its directory entry may not be durable yet.
    sync_dir(fs, Path::new(""))?;
    // A database next to the marker has never been opened, or has been discarded.
    for file in [MEMBER_FILE, SUPERBLOCK_FILE].into_iter().filter(|file| names.iter().any(|name| name == file)) {
        fs.remove_file(Path::new(file)).map_err(|error| Error::io("remove", fs.root().join(file), error))?;
        sync_dir(fs, Path::new(""))?;
    }
    remove_orphan_shards(fs, 0)?;
    Ok(lock)
}

/// Removes the marker of a complete restore.
pub fn remove_restore_marker(fs: &Arc<dyn Fs>) -> Result<()> {
    let marker = Path::new(RESTORING_FILE);
    fs.remove_file(marker).map_err(|error| Error::io("remove", fs.root().join(marker), error))?;
    sync_dir(fs, Path::new(""))
}

/// Refuses to open a backup or an unfinished restore as a database. `has_superblock` says whether a
/// superblock was written in the directory.
pub fn check_openable(fs: &Arc<dyn Fs>, has_superblock: bool) -> Result<()> {
    let exists =
        |name: &str| fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error));
    if !has_superblock && (exists(BACKUP_ROOT_FILE)? || super::groups::has_group_backups(fs)?) {
        let what = "this is a backup, not a database; use `corering restore` to create a database from it in another directory";
        return Err(Error::Incompatible { path: fs.root(), what: what.to_owned() });
    }
    if !exists(RESTORING_FILE)? {
        if !has_superblock && exists(UNFINISHED)? && exists(TABLES)? {
            let what = "this is an unfinished backup, not a database; repeat the backup, or choose another directory";
            return Err(Error::Incompatible { path: fs.root(), what: what.to_owned() });
        }
        return Ok(());
    }
    if has_superblock {
        return remove_restore_marker(fs);
    }
    let what = "a restore or a snapshot transfer was interrupted here, and the database is incomplete: run it again";
    Err(Error::Incompatible { path: fs.root().join(RESTORING_FILE), what: what.to_owned() })
}

/// Refuses the target of a salvage that is not complete, with or without a superblock.
pub fn check_not_salvaging(fs: &Arc<dyn Fs>) -> Result<()> {
    let path = fs.root().join(SALVAGING_FILE);
    if fs.exists(Path::new(SALVAGING_FILE)).map_err(|error| Error::io("look for", &path, error))? {
        let what = "a salvage into this directory is running or was interrupted, and the database is incomplete: \
            wait for it, run it again, or empty the directory";
        return Err(Error::Incompatible { path, what: what.to_owned() });
    }
    Ok(())
}

/// A held directory lock.
pub type DirLock = Box<dyn std::any::Any + Send + Sync>;

struct Restorer<'a> {
    copier: TableCopier,
    source: &'a Arc<dyn Fs>,
    env: &'a ShardEnv,
    report: RestoreReport,
}

impl Restorer<'_> {
    async fn copy_tables(&mut self, dir: &Path, shard: &BackupShard) -> Result<()> {
        for table in shard.tables() {
            let path = dir.join(backup_table_path(&table));
            self.copier.check_unless_gap(&open_backup_table(self.source, &table, &path)?).await?;
            let to = ShardPaths::of(table.shard).table(table.meta.id);
            if self.copier.link_or_copy(self.source, &path, &self.env.fs, &to).await? == TransferMethod::Shared {
                self.report.bytes_shared += table.meta.bytes;
            }
        }
        Ok(())
    }

    fn manifest(&self, shard: &BackupShard, at: CommitTs) -> Manifest {
        Manifest { max_ts: at, ..restored_manifest(self.env.db_id, shard) }
    }
}

/// Opens a table of a backup, and checks that it is the table that the backup lists.
pub fn open_backup_table(fs: &Arc<dyn Fs>, table: &BackupTable<'_>, path: &Path) -> Result<Arc<Table>> {
    let full_path = fs.root().join(path);
    let file = fs.open(path, OpenMode::Read).map_err(|error| Error::io("open", &full_path, error))?;
    let identity = TableIdentity { db_id: table.db_id, shard: table.shard, id: table.meta.id };
    let opened = Table::open_with(&*file, identity, fs.cipher())?;
    if opened.fingerprint() != table.fingerprint || opened.meta() != table.meta {
        return Err(Error::corrupt(full_path, 0, "the table does not match the one that the backup lists"));
    }
    Ok(Arc::new(opened))
}

/// Returns the manifest of a backup's shard, adapted to the new database `db_id`.
pub(super) fn restored_manifest(db_id: u64, shard: &BackupShard) -> Manifest {
    let old = &shard.manifest;
    let mut writers = old.writers.clone();
    writers.push(ForeignWriter { db_id: old.db_id, below: old.next_file });
    Manifest { db_id, replay_from: Lsn::ZERO, writers, ..old.clone() }
}
