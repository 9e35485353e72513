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
use corering_base::ids::{CommitTs, Life, Lsn};
use corering_base::layout::{LOCK_FILE, MEMBER_FILE, RESTORING_FILE, SUPERBLOCK_FILE, ShardPaths};
use corering_base::options::Options;
use corering_format::image::{Image, ImageShard, ImageTable};
use corering_format::manifest::{Manifest, Writer};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_lsm::file::{Table, TableIdentity};
use corering_runtime::host::Machine;
use corering_runtime::{AtOnce, Executor, Fs, Host, OpenMode};

use super::carry::{Brought, Carrier};
use super::kept::Kept;
use super::making::lost_ranges;
use super::store::{IMAGE_FILE, list, lock, path_of, read_image};
use crate::open::remove_strange_shards;
use crate::root::behind_all_given_out;
use crate::shard::recover::{Home, create_shard, sync_dir};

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
pub fn restore(image: &Path, logs: Option<&Path>, dir: &Path, options: &RestoreOptions) -> Result<RestoreReport> {
    let open = |path| -> Result<Arc<dyn Fs>> { Ok(Machine::new(path, false)?.fs()) };
    let (image, logs) = (open(image)?, logs.map(open).transpose()?);
    let host: Arc<dyn Host> = Arc::new(Machine::new(dir, true)?);
    let executor: Rc<dyn Executor> = AtOnce::executor();
    futures_lite::future::block_on(restore_on(&executor, &image, logs.as_ref(), &host, options))
}

/// Like [`restore`], for directories of any host. The new database is created in `host`'s
/// directory.
pub async fn restore_on(
    executor: &Rc<dyn Executor>,
    image: &Arc<dyn Fs>,
    logs: Option<&Arc<dyn Fs>>,
    host: &Arc<dyn Host>,
    options: &RestoreOptions,
) -> Result<RestoreReport> {
    let (source, fs) = (image, host.fs());
    let image = read_image(source)?;
    let kept = match (logs, options.until_ms) {
        (Some(logs), until_ms) => Some(Kept::since(logs, &image, until_ms)?),
        (None, Some(_)) => {
            return Err(Error::invalid("restoring to a point in time needs the log archive: specify its directory"));
        }
        (None, None) => None,
    };
    let _lock = begin(&fs)?;
    let (at, wall_ms) = kept.as_ref().map_or((image.at, image.wall_ms), Kept::end);
    let clock = host.clock();
    let superblock = restored_superblock(&image, at, &**host);
    let home = Home {
        fs: Arc::clone(&fs),
        db_id: superblock.db_id,
        life: superblock.life,
        ring_version: superblock.ring_version,
        shards: superblock.shards,
        vnodes: superblock.vnodes,
        hash_seed: host.random_u64(),
        is_noted: false,
        copied: None,
        room: Arc::default(),
        clock: Arc::clone(&clock),
        options: Options::default(),
    };
    let mut restoring = Restoring {
        carrier: Carrier::urgent(Rc::clone(executor), &clock),
        source,
        home: &home,
        report: RestoreReport { at, wall_ms, shards: superblock.shards, ..RestoreReport::default() },
    };
    for shard in &image.shards {
        create_shard(&home, shard.manifest.shard)?;
        restoring.bring_tables(shard).await?;
    }
    let mut manifests: Vec<Manifest> = image.shards.iter().map(|shard| restoring.manifest(shard, at)).collect();
    if let Some(kept) = kept {
        restoring.report.commits_from_logs =
            kept.apply(&restoring.carrier, &home, &mut manifests, clock.wall_ms()).await?;
    }
    for manifest in &manifests {
        let paths = ShardPaths::of(manifest.shard);
        sync_dir(&fs, &paths.tables)?;
        MirrorFile::load(&fs, &paths.manifest)?.0.save(&manifest.encode()?)?;
    }
    // The superblock makes the directory a database. The marker is removed afterwards.
    MirrorFile::create(&fs, Path::new(SUPERBLOCK_FILE))?.save(&superblock.encode())?;
    end(&fs)?;
    let tables = manifests.iter().flat_map(|manifest| manifest.runs.iter().flatten());
    let (tables, bytes) = tables.fold((0, 0), |(count, bytes), table| (count + 1, bytes + table.bytes));
    Ok(RestoreReport { tables, bytes, lost_ranges: lost_ranges(&image).len() as u64, ..restoring.report })
}

/// Returns the superblock of a new database that has the original's commits up to `at`.
pub fn restored_superblock(image: &Image, at: CommitTs, host: &dyn Host) -> Superblock {
    let clock = host.clock();
    let superblock = Superblock {
        db_id: host.random_u64(),
        life: Life(1),
        reserved_commits: behind_all_given_out(&image.superblock, at, clock.wall_ms()),
        // Locks that the original did not have on disk are lost, as after a crash of its machine.
        boot: !host.boot(),
        journal_salt: 0,
        place: 0,
        is_noted: true,
        ..image.superblock
    };
    // A watch of the original must not resume here as if nothing was lost.
    Superblock { history_after: superblock.reserved_commits, ..superblock }
}

/// Locks and marks a directory that is empty or holds an interrupted restore.
fn begin(fs: &Arc<dyn Fs>) -> Result<Lock> {
    let names = list(fs, "")?;
    let is_begun = names.iter().any(|name| name == RESTORING_FILE);
    if let Some(name) = names.iter().find(|name| !is_begun && *name != LOCK_FILE) {
        let root = fs.root();
        return Err(Error::invalid(format!("{} is not empty: it contains {name}", root.display())));
    }
    clear(fs)
}

/// Like [`begin_restore`], for a new replica. An existing replica is discarded.
pub(super) fn begin_copy(fs: &Arc<dyn Fs>) -> Result<Lock> {
    let path = Path::new(SUPERBLOCK_FILE);
    let is_there = fs.exists(path).map_err(|error| Error::io("look for", fs.root().join(path), error))?;
    let record = if is_there { MirrorFile::peek(fs, path)? } else { None };
    let is_copy = record.is_some_and(|bytes| Superblock::decode(&bytes).is_ok_and(|record| record.is_copy_of_group));
    if is_copy { clear(fs) } else { begin(fs) }
}

/// Marks a directory and removes the files that would make it a database.
fn clear(fs: &Arc<dyn Fs>) -> Result<Lock> {
    let mark = Path::new(RESTORING_FILE);
    let lock = lock(fs)?;
    let names = list(fs, "")?;
    if !names.iter().any(|name| name == RESTORING_FILE) {
        fs.open(mark, OpenMode::CreateNew).map_err(|error| Error::io("create", fs.root().join(mark), error))?;
    }
    // Sync an existing marker too: its directory entry may not be durable yet.
    sync_dir(fs, Path::new(""))?;
    // A database next to the marker has never been opened, or has been discarded.
    for file in [MEMBER_FILE, SUPERBLOCK_FILE].into_iter().filter(|file| names.iter().any(|name| name == file)) {
        fs.remove_file(Path::new(file)).map_err(|error| Error::io("remove", fs.root().join(file), error))?;
        sync_dir(fs, Path::new(""))?;
    }
    remove_strange_shards(fs, 0)?;
    Ok(lock)
}

/// Removes the marker of a complete restore.
pub fn end(fs: &Arc<dyn Fs>) -> Result<()> {
    let mark = Path::new(RESTORING_FILE);
    fs.remove_file(mark).map_err(|error| Error::io("remove", fs.root().join(mark), error))?;
    sync_dir(fs, Path::new(""))
}

/// Refuses to open a backup or an unfinished restore as a database. `has_superblock` says whether a
/// superblock was written in the directory.
pub fn check_opening(fs: &Arc<dyn Fs>, has_root: bool) -> Result<()> {
    let is_there =
        |name: &str| fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error));
    if !has_root && is_there(IMAGE_FILE)? {
        let what =
            "this is a backup, not a database; use `corering restore` to create a database from it in another directory";
        return Err(Error::Incompatible { path: fs.root().join(IMAGE_FILE), what: what.to_owned() });
    }
    if !is_there(RESTORING_FILE)? {
        return Ok(());
    }
    if has_root {
        return end(fs);
    }
    let what =
        "a restore or a snapshot transfer was interrupted here, and the database is incomplete: run it again";
    Err(Error::Incompatible { path: fs.root().join(RESTORING_FILE), what: what.to_owned() })
}

/// A held directory lock.
pub(super) type Lock = Box<dyn std::any::Any + Send + Sync>;

struct Restoring<'a> {
    carrier: Carrier,
    source: &'a Arc<dyn Fs>,
    home: &'a Home,
    report: RestoreReport,
}

impl Restoring<'_> {
    async fn bring_tables(&mut self, shard: &ImageShard) -> Result<()> {
        for table in shard.tables() {
            let path = path_of(&table);
            self.carrier.check_unless_gap(&open_named(self.source, &table, &path)?).await?;
            let to = ShardPaths::of(table.shard).table(table.meta.id);
            if self.carrier.bring(self.source, &path, &self.home.fs, &to).await? == Brought::Shared {
                self.report.bytes_shared += table.meta.bytes;
            }
        }
        Ok(())
    }

    fn manifest(&self, shard: &ImageShard, at: CommitTs) -> Manifest {
        Manifest { max_ts: at, ..manifest_in(self.home.db_id, shard) }
    }
}

/// Opens a table of a backup, and checks that it is the table that the backup lists.
pub fn open_named(fs: &Arc<dyn Fs>, table: &ImageTable<'_>, path: &Path) -> Result<Arc<Table>> {
    let shown = fs.root().join(path);
    let file = fs.open(path, OpenMode::Read).map_err(|error| Error::io("open", &shown, error))?;
    let identity = TableIdentity { db_id: table.db_id, shard: table.shard, id: table.meta.id };
    let opened = Table::open(&*file, identity)?;
    if opened.print() != table.print || opened.meta() != table.meta {
        return Err(Error::corrupt(shown, 0, "the table does not match the one that the backup lists"));
    }
    Ok(Arc::new(opened))
}

/// Returns the manifest of a backup's shard, adapted to the new database `db_id`.
pub(super) fn manifest_in(db_id: u64, shard: &ImageShard) -> Manifest {
    let old = &shard.manifest;
    let mut writers = old.writers.clone();
    writers.push(Writer { db_id: old.db_id, below: old.next_file });
    Manifest { db_id, replay_from: Lsn::ZERO, writers, ..old.clone() }
}
