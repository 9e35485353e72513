//! Salvage: copies the intact data of a corrupt, closed database into a new one, and lists what is
//! lost.
//!
//! Guards: the source is only read. Stale data is never presented as current: if a newer version of
//! a key is lost, so is the key, unless it was written or deleted again later. Commit numbers, and
//! so fencing tokens, continue above the old ones.
//! Does not: depend on any single file of the source. What a superblock, manifest or index held is
//! reconstructed from the data as far as possible.

mod log;
mod tables;
mod target;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Kind, Life, ShardId};
use corering_base::layout::{ENTRIES_DIR, JOURNAL_FILE, MEMBER_FILE, SUPERBLOCK_FILE, ShardPaths, parse_shard_dir};
use corering_base::options::Options;
use corering_base::ring::VNODES;
use corering_format::manifest::Manifest;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_lsm::gap::Gap;
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host, OpenMode};
use corering_txn::fate;
use corering_wal::journal_file::Journaled;

use self::log::LogFound;
use self::target::Target;
use crate::backup::{is_image, read_image, restored_superblock};
use crate::check::{lock, lock_to_read};
use crate::engine::Engine;
use crate::{Client, Collection, Durability, PagesOf, ScanRange, View, WriteOptions};

type Key = (Keyspace, Vec<u8>);

/// Data that could not be copied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loss {
    pub path: PathBuf,
    /// The byte offset in the file at which the corruption starts.
    pub offset: u64,
    pub what: String,
    /// The first and last key that may be affected, if known.
    pub keys: Option<(Key, Key)>,
}

impl std::fmt::Display for Loss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}, byte {}: {}", self.path.display(), self.offset, self.what)?;
        if let Some(((_, first), (_, last))) = &self.keys {
            write!(f, "; keys from \"{}\" to \"{}\"", first.escape_ascii(), last.escape_ascii())?;
        }
        Ok(())
    }
}

/// The result of a salvage.
#[derive(Clone, Debug, Default)]
pub struct SalvageReport {
    pub shards: u16,
    /// Keys in the new database.
    pub keys: u64,
    pub losses: Vec<Loss>,
}

/// The identity and layout of the source database.
struct Origin {
    fs: Arc<dyn Fs>,
    db_id: u64,
    life: Life,
    shards: u16,
    superblock: Option<Superblock>,
}

/// Collects losses, and reports progress.
struct Losses<'a> {
    list: Vec<Loss>,
    tell: &'a mut dyn FnMut(&Path),
}

impl Losses<'_> {
    fn add(&mut self, path: impl Into<PathBuf>, offset: u64, what: impl Into<String>) {
        self.list.push(Loss { path: path.into(), offset, what: what.into(), keys: None });
    }

    fn error(&mut self, error: Error, of: &Path) {
        match error {
            Error::Corrupt { path, offset, what } => self.add(path, offset, what),
            Error::Io { ref path, offset, .. } => self.add(path.clone(), offset.unwrap_or(0), error.to_string()),
            other => self.add(of, 0, other.to_string()),
        }
    }

    fn gap(&mut self, path: impl Into<PathBuf>, offset: u64, what: impl Into<String>, gap: &Gap) {
        let keys = Some((gap.lower.clone(), gap.upper.clone()));
        self.list.push(Loss { path: path.into(), offset, what: what.into(), keys });
    }
}

/// Copies the intact data of the closed database or the backup in `from` into a new database in
/// `to`, which must be missing or empty. `progress` receives each file as it is read. Fails if
/// there is no database, if it is open, or if the new one cannot be written. All corruption is
/// listed in the report.
pub fn salvage(from: &Path, to: &Path, tell: &mut dyn FnMut(&Path)) -> Result<SalvageReport> {
    let source: Arc<dyn Host> = Arc::new(Machine::new(from, false)?);
    let fs = source.fs();
    let mut losses = Losses { list: Vec::new(), tell };
    let (target, shards) =
        if is_image(&fs)? { copy_image(&*source, to, &mut losses)? } else { copy_database(fs, to, &mut losses)? };
    let keys = look_through(to, &target.keyspaces(), &mut losses)?;
    Ok(SalvageReport { shards, keys, losses: losses.list })
}

/// Returns the new database and its number of shards.
fn copy_database(fs: Arc<dyn Fs>, to: &Path, losses: &mut Losses<'_>) -> Result<(Target, u16)> {
    let _lock = lock(&fs)?;
    let origin = find_origin(fs, losses)?;
    let target = Target::create(to, origin.shards, origin.superblock.as_ref())?;
    futures_lite::future::block_on(copy(&origin, &target, losses))?;
    let has_member_file = || origin.fs.exists(Path::new(MEMBER_FILE)).unwrap_or(true);
    if origin.superblock.map_or_else(has_member_file, |superblock| superblock.is_copy_of_group) {
        let what = "this is a cluster node, and writes that only its Raft log holds are not copied; to keep them, run \
                    `corering cluster alone` on the directory first";
        losses.add(origin.fs.root().join(ENTRIES_DIR), 0, what);
    }
    Ok((target, origin.shards))
}

/// Like [`copy_database`], for a backup, whose root file must be intact.
fn copy_image(source: &dyn Host, to: &Path, losses: &mut Losses<'_>) -> Result<(Target, u16)> {
    let fs = source.fs();
    let _lock = lock_to_read(&fs)?;
    let image = read_image(&fs)?;
    let shards = image.superblock.shards;
    let target = Target::create(to, shards, Some(&restored_superblock(&image, image.at, source)))?;
    futures_lite::future::block_on(async {
        for shard in &image.shards {
            let runs = tables::runs_of_image(&fs, &target, shard, losses).await?;
            target.write_shard(shard.manifest.shard, Vec::new(), runs, image.at).await?;
        }
        Ok((target, shards))
    })
}

async fn copy(origin: &Origin, target: &Target, losses: &mut Losses<'_>) -> Result<()> {
    let salt = origin.superblock.map_or(0, |superblock| superblock.journal_salt);
    let journaled = Journaled::read(&origin.fs, salt, origin.life, OpenMode::Read).unwrap_or_else(|error| {
        losses.error(error, &origin.fs.root());
        Journaled::default()
    });
    let before = losses.list.len();
    let mut shards = Vec::new();
    for shard in (0..origin.shards).map(ShardId) {
        let manifest = read_manifest(origin, shard, losses);
        let log = log::read(origin, shard, manifest.as_ref(), &journaled, losses);
        shards.push((shard, manifest, log));
    }
    // If a log has lost data, it is unknown which cross-shard commits were complete.
    let verdicts = if losses.list.len() == before { verdicts(&shards) } else { None };
    for (at, (shard, manifest, mut log)) in shards.into_iter().enumerate() {
        log.replay.decide(verdicts.as_ref().and_then(|verdicts| verdicts.get(at).copied().flatten()));
        let runs = tables::runs(origin, target, shard, manifest.as_ref(), losses).await?;
        let newest = manifest.map_or(CommitTs::ZERO, |manifest| manifest.max_ts).max(log.replay.undecided.max_commit);
        target.write_shard(shard, log.memtables(), runs, newest).await?;
    }
    Ok(())
}

fn verdicts(shards: &[(ShardId, Option<Manifest>, LogFound)]) -> Option<Vec<fate::VoidFrom>> {
    let known: Vec<_> =
        shards.iter().map(|(_, _, log)| (Some(log.replay.undecided.max_commit), &log.replay.undecided.owed)).collect();
    let unsettled: Vec<_> = shards.iter().map(|(_, _, log)| log.replay.undecided.unsettled()).collect();
    fate::agree(&known, Some(&unsettled)).ok()
}

fn find_origin(fs: Arc<dyn Fs>, losses: &mut Losses<'_>) -> Result<Origin> {
    let shown = fs.root().join(SUPERBLOCK_FILE);
    let superblock = match MirrorFile::peek(&fs, Path::new(SUPERBLOCK_FILE)) {
        Ok(Some(bytes)) => Superblock::decode(&bytes).map_err(|error| losses.add(&shown, 0, error.to_string())).ok(),
        Ok(None) => None,
        Err(error) => {
            losses.error(error, &shown);
            None
        }
    };
    if let Some(superblock) = superblock {
        if superblock.vnodes != VNODES {
            let what =
                format!("its ring has {} virtual nodes per shard, but this version uses {VNODES}", superblock.vnodes);
            return Err(Error::Incompatible { path: shown, what });
        }
        let Superblock { db_id, life, shards, .. } = superblock;
        return Ok(Origin { fs, db_id, life, shards, superblock: Some(superblock) });
    }
    let names = fs.list(Path::new("")).map_err(|e| Error::io("list", fs.root(), e))?;
    let shards: Vec<ShardId> = names.iter().filter_map(|name| parse_shard_dir(name)).collect();
    let count = shards.iter().map(|shard| shard.0 + 1).max().unwrap_or(0);
    let manifests = shards.iter().filter_map(|shard| MirrorFile::peek(&fs, &ShardPaths::of(*shard).manifest).ok()?);
    let db_id = manifests.filter_map(|bytes| Manifest::decode(&bytes).ok()).map(|manifest| manifest.db_id).next();
    let db_id = db_id.or_else(|| shards.iter().find_map(|shard| tables::any_db_id(&fs, *shard)));
    let Some(db_id) = db_id else {
        return Err(Error::corrupt(shown, 0, "neither the superblock nor any manifest or table can be read"));
    };
    let journal = fs.root().join(JOURNAL_FILE);
    losses.add(
        journal,
        0,
        "without the superblock, the journal's valid records cannot be identified; the most recent writes may be lost",
    );
    Ok(Origin { fs, db_id, life: Life(u64::MAX), shards: count, superblock: None })
}

fn read_manifest(origin: &Origin, shard: ShardId, losses: &mut Losses<'_>) -> Option<Manifest> {
    let path = ShardPaths::of(shard).manifest;
    let shown = origin.fs.root().join(&path);
    (losses.tell)(&shown);
    let bytes = match MirrorFile::peek(&origin.fs, &path) {
        Ok(bytes) => bytes,
        Err(error) => {
            losses.error(error, &shown);
            None
        }
    };
    let manifest = Manifest::decode(&bytes?).map_err(|damage| losses.error(damage.in_file(&shown, 0), &shown)).ok()?;
    (manifest.db_id == origin.db_id && manifest.shard == shard).then_some(manifest)
}

/// Counts the keys of the new database, and reports the collections that lack pages.
fn look_through(to: &Path, keyspaces: &[Keyspace], losses: &mut Losses<'_>) -> Result<u64> {
    let options = Options { durability: Durability::None, create_if_missing: false, ..Options::default() };
    let engine = Engine::open(to, options)?;
    let client = engine.client();
    let mut keys = 0;
    let snapshot = client.view()?;
    for keyspace in keyspaces.iter().copied().filter(|keyspace| *keyspace < Keyspace::FIRST_INTERNAL) {
        let mut scan = client.scan(&snapshot, ScanRange::all(keyspace))?;
        while let Some((key, value)) = scan.next_stored()? {
            keys += 1;
            if value.kind < Kind::FIRST_COLLECTION {
                continue;
            }
            if let Some(what) = loss_of_collection(&client, keyspace, key)? {
                let name = (keyspace, key.to_vec());
                losses.list.push(Loss { path: to.to_path_buf(), offset: 0, what, keys: Some((name.clone(), name)) });
            }
        }
    }
    drop(snapshot);
    engine.close()?;
    Ok(keys)
}

/// Describes what a collection has lost. One that lacks an edit is rolled back to its state before
/// that edit.
fn loss_of_collection(client: &Client, keyspace: Keyspace, key: &[u8]) -> Result<Option<String>> {
    let owned = key.to_vec();
    let edits = match client.run(key, WriteOptions::default(), move |tx| tx.give_up_edits(keyspace, &owned)).wait() {
        Err(Error::Corrupt { .. }) => return Ok(Some("its collection is lost; commands on it return an error".into())),
        edits => edits?,
    };
    let entries = client.look(key, |look| lost_entries(look, keyspace, key))??;
    let losses = [
        (edits, "last changes of its collection are lost; it was rolled back to before them"),
        (entries, "entries of its collection are lost; commands that reach them return an error"),
    ];
    let told: Vec<_> =
        losses.iter().filter(|(lost, _)| *lost > 0).map(|(lost, what)| format!("{lost} {what}")).collect();
    Ok((!told.is_empty()).then(|| told.join("; ")))
}

fn lost_entries(view: &dyn View, keyspace: Keyspace, key: &[u8]) -> Result<u64> {
    let Some(value) = view.value(keyspace, key)? else { return Ok(0) };
    let pages = PagesOf::new(view, keyspace, key, value.bytes);
    let collection = Collection::open(value.bytes, &pages)?;
    let mut lost = 0;
    for number in 0..collection.trees() {
        let tree = collection.tree(number)?;
        if tree.walk(0..tree.len(), crate::Direction::Forward, |_, _| true).is_err() {
            lost += (0..tree.len()).filter(|place| tree.at(*place).is_err()).count() as u64;
        }
    }
    Ok(lost)
}
