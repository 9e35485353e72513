//! Makes a database of an image: one of its own, which has the image's data and none of the original's identity.
//!
//! Guards: until all of it is durable the directory is not taken for a database. Commit numbers, and so fencing tokens, begin behind all that the
//! original may have given out, also after the image was made.
//! Crash leaves: the mark `restoring`. With it an opening refuses the directory, unless all was done; another restore begins anew.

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

/// What to restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// Milliseconds since 1970: go on from the image by the logs that were kept since, up to the last moment before this that they know. `None`: to
    /// their end, if they are given.
    pub until_ms: Option<u64>,
}

/// What a restore made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The database has every commit of the original up to this one.
    pub at: CommitTs,
    /// When that was, in milliseconds since 1970.
    pub wall_ms: u64,
    pub shards: u16,
    pub tables: u64,
    pub bytes: u64,
    /// Those of its bytes that the file system shares with the image.
    pub bytes_shared: u64,
    /// Commits that came from kept logs, a commit over several shards counted in each.
    pub commits_from_logs: u64,
    /// Key ranges that the original had lost with damaged blocks when the image was made.
    pub lost_ranges: u64,
}

/// Make a database in `dir`, which must be missing or empty, of the image in `image`, and of the logs kept in `logs` since then. Fails, and names the
/// file, if the image or the logs are damaged. Also fails if the logs are of another database, or are not known to reach `until_ms`.
pub fn restore(image: &Path, logs: Option<&Path>, dir: &Path, options: &RestoreOptions) -> Result<RestoreReport> {
    let open = |path| -> Result<Arc<dyn Fs>> { Ok(Machine::new(path, false)?.fs()) };
    let (image, logs) = (open(image)?, logs.map(open).transpose()?);
    let host: Arc<dyn Host> = Arc::new(Machine::new(dir, true)?);
    let executor: Rc<dyn Executor> = AtOnce::executor();
    futures_lite::future::block_on(restore_on(&executor, &image, logs.as_ref(), &host, options))
}

/// As [`restore`], for directories of any host; the new database is `host`'s.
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
            return Err(Error::invalid("what came after the image is in logs that were kept: name their directory"));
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
    // From here on it is a database; the mark goes after that.
    MirrorFile::create(&fs, Path::new(SUPERBLOCK_FILE))?.save(&superblock.encode())?;
    end(&fs)?;
    let tables = manifests.iter().flat_map(|manifest| manifest.runs.iter().flatten());
    let (tables, bytes) = tables.fold((0, 0), |(count, bytes), table| (count + 1, bytes + table.bytes));
    Ok(RestoreReport { tables, bytes, lost_ranges: lost_ranges(&image).len() as u64, ..restoring.report })
}

/// The root record of a new database that has the commits of an image's original up to `at`.
pub fn restored_superblock(image: &Image, at: CommitTs, host: &dyn Host) -> Superblock {
    let clock = host.clock();
    let superblock = Superblock {
        db_id: host.random_u64(),
        life: Life(1),
        reserved_commits: behind_all_given_out(&image.superblock, at, clock.wall_ms()),
        // Locks that the original had not on disk are as gone as after the loss of its machine.
        boot: !host.boot(),
        journal_salt: 0,
        place: 0,
        is_noted: true,
        ..image.superblock
    };
    // Whoever watched the original must not go on here as if nothing was lost.
    Superblock { history_after: superblock.reserved_commits, ..superblock }
}

/// Take an empty directory, or one in which a restore was interrupted, and mark it.
fn begin(fs: &Arc<dyn Fs>) -> Result<Lock> {
    let names = list(fs, "")?;
    let is_begun = names.iter().any(|name| name == RESTORING_FILE);
    if let Some(name) = names.iter().find(|name| !is_begun && *name != LOCK_FILE) {
        let root = fs.root();
        return Err(Error::invalid(format!("{} is not empty: it has {name}", root.display())));
    }
    clear(fs)
}

/// As [`begin`], for a copy of a group. One that is there is given up.
pub(super) fn begin_copy(fs: &Arc<dyn Fs>) -> Result<Lock> {
    let path = Path::new(SUPERBLOCK_FILE);
    let is_there = fs.exists(path).map_err(|error| Error::io("look for", fs.root().join(path), error))?;
    let record = if is_there { MirrorFile::peek(fs, path)? } else { None };
    let is_copy = record.is_some_and(|bytes| Superblock::decode(&bytes).is_ok_and(|record| record.is_copy_of_group));
    if is_copy { clear(fs) } else { begin(fs) }
}

/// Mark a directory, and remove what would make it a database.
fn clear(fs: &Arc<dyn Fs>) -> Result<Lock> {
    let mark = Path::new(RESTORING_FILE);
    let lock = lock(fs)?;
    let names = list(fs, "")?;
    if !names.iter().any(|name| name == RESTORING_FILE) {
        fs.open(mark, OpenMode::CreateNew).map_err(|error| Error::io("create", fs.root().join(mark), error))?;
    }
    // Also one that was found: its name may not be durable yet.
    sync_dir(fs, Path::new(""))?;
    // With the mark beside it, nobody has opened this database yet, or it was given up.
    for file in [MEMBER_FILE, SUPERBLOCK_FILE].into_iter().filter(|file| names.iter().any(|name| name == file)) {
        fs.remove_file(Path::new(file)).map_err(|error| Error::io("remove", fs.root().join(file), error))?;
        sync_dir(fs, Path::new(""))?;
    }
    remove_strange_shards(fs, 0)?;
    Ok(lock)
}

/// All of it is there.
pub fn end(fs: &Arc<dyn Fs>) -> Result<()> {
    let mark = Path::new(RESTORING_FILE);
    fs.remove_file(mark).map_err(|error| Error::io("remove", fs.root().join(mark), error))?;
    sync_dir(fs, Path::new(""))
}

/// Refuses a directory that is no database, though it may look like one or like a place for one. `has_root`: it has a superblock that was written.
pub fn check_opening(fs: &Arc<dyn Fs>, has_root: bool) -> Result<()> {
    let is_there =
        |name: &str| fs.exists(Path::new(name)).map_err(|error| Error::io("look for", fs.root().join(name), error));
    if !has_root && is_there(IMAGE_FILE)? {
        let what =
            "this is an image that a backup made; `corering restore` makes a database of it, in another directory";
        return Err(Error::Incompatible { path: fs.root().join(IMAGE_FILE), what: what.to_owned() });
    }
    if !is_there(RESTORING_FILE)? {
        return Ok(());
    }
    if has_root {
        return end(fs);
    }
    let what =
        "a restore, or the filling of a new copy, was interrupted here, and the database is not whole: run it again";
    Err(Error::Incompatible { path: fs.root().join(RESTORING_FILE), what: what.to_owned() })
}

/// The lock of a directory.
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

/// A table of an image, which must be the one that the image names.
pub fn open_named(fs: &Arc<dyn Fs>, table: &ImageTable<'_>, path: &Path) -> Result<Arc<Table>> {
    let shown = fs.root().join(path);
    let file = fs.open(path, OpenMode::Read).map_err(|error| Error::io("open", &shown, error))?;
    let identity = TableIdentity { db_id: table.db_id, shard: table.shard, id: table.meta.id };
    let opened = Table::open(&*file, identity)?;
    if opened.print() != table.print || opened.meta() != table.meta {
        return Err(Error::corrupt(shown, 0, "this is another table than the image names"));
    }
    Ok(Arc::new(opened))
}

/// The manifest of a shard of an image, in a new database.
pub(super) fn manifest_in(db_id: u64, shard: &ImageShard) -> Manifest {
    let old = &shard.manifest;
    let mut writers = old.writers.clone();
    writers.push(Writer { db_id: old.db_id, below: old.next_file });
    Manifest { db_id, replay_from: Lsn::ZERO, writers, ..old.clone() }
}
