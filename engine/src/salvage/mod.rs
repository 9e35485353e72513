//! Salvage: copies the intact data of a corrupt, closed database into a new one, and lists what is
//! lost.
//!
//! Guards: the source is only read. Stale data is never presented as current: if a newer version of
//! a key is lost, so is the key, unless it was written or deleted again later. Commit numbers, and
//! so fencing tokens, continue above the old ones.
//! Does not: depend on any single file of the source. What a superblock, manifest or index held is
//! reconstructed from the data as far as possible.

mod catalog;
mod convert;
mod log;
mod marker;
mod readable;
mod tables;
mod target;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Epoch, Keyspace, Kind, ShardId};
use corering_base::layout::{ENTRIES_DIR, JOURNAL_FILE, MEMBER_FILE, SUPERBLOCK_FILE, ShardPaths, parse_shard_dir};
use corering_base::options::{Options, Unfinished};
use corering_base::ring::VNODES;
use corering_format::manifest::{BOUND_LEN_MAX, Manifest};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_lsm::gap::Gap;
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host, InlineExecutor, OpenMode};
use corering_txn::outcome;
use corering_wal::journal_file::JournalContents;

pub use self::convert::{ConversionKeys, convert, convert_on};
use self::log::SalvagedLog;
use self::marker::Marker;
use self::target::Target;
use crate::backup::{
    TableCopier, is_backup, is_cluster_backup, list, merge_groups, read_backup_root, read_groups,
    refuse_part_of_backup, restored_superblock,
};
use crate::check::{INTERRUPTED_IMPORT, check_live_copy, has_import_marker, lock, lock_to_read};
use crate::encryption::{EncryptionKey, unlock_dir};
use crate::engine::Engine;
use crate::open::follower::partial_database_error;
use crate::{Client, Collection, Durability, KEY_LEN_MAX, PagesOf, ScanRange, View, WriteOptions};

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
            // This bound stands for all keys with a prefix.
            let is_prefix = last.len() == KEY_LEN_MAX && last[BOUND_LEN_MAX..].iter().all(|byte| *byte == u8::MAX);
            let (last, rest) = if is_prefix { (&last[..BOUND_LEN_MAX], "...") } else { (&last[..], "") };
            write!(f, "; keys from \"{}\" to \"{}\"{rest}", first.escape_ascii(), last.escape_ascii())?;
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
struct SourceDb {
    fs: Arc<dyn Fs>,
    db_id: u64,
    epoch: Epoch,
    shards: u16,
    superblock: Option<Superblock>,
}

/// Collects losses, and reports progress.
struct Losses<'a> {
    list: Vec<Loss>,
    progress: &'a mut dyn FnMut(&Path),
}

impl Losses<'_> {
    fn add(&mut self, path: impl Into<PathBuf>, offset: u64, what: impl Into<String>) {
        self.list.push(Loss { path: path.into(), offset, what: what.into(), keys: None });
    }

    fn add_error(&mut self, error: Error, fallback_path: &Path) {
        match error {
            Error::Corrupt { path, offset, what } => self.add(path, offset, what),
            Error::Io { ref path, offset, .. } => self.add(path.clone(), offset.unwrap_or(0), error.to_string()),
            other => self.add(fallback_path, 0, other.to_string()),
        }
    }

    fn add_lost_values(&mut self, dir: &Path, lost: &[Gap]) {
        lost.iter().for_each(|gap| self.add_gap(dir, 0, "a large value is damaged or missing", gap));
    }

    fn add_gap(&mut self, path: impl Into<PathBuf>, offset: u64, what: impl Into<String>, gap: &Gap) {
        let (what, keys) = match gap.has_range_tombstones() {
            true => (what.into() + "; it held range deletes, so keys that they deleted may reappear", None),
            false => (what.into(), Some((gap.lower.clone(), gap.upper.clone()))),
        };
        self.list.push(Loss { path: path.into(), offset, what, keys });
    }
}

/// Copies the intact data of the closed database or the backup in `from` into a new database in
/// `to`, which must be missing or empty, or hold an interrupted salvage. `progress` receives each
/// file as it is read. Fails if there is no database, if it is open, or if the new one cannot be
/// written. All corruption is listed in the report.
pub fn salvage(from: &Path, to: &Path, progress: &mut dyn FnMut(&Path)) -> Result<SalvageReport> {
    salvage_with_key(from, to, None, progress)
}

/// Like [`salvage`], for a source that may be encrypted. Its keyring must be intact. The new
/// database has the same master key.
pub fn salvage_with_key(
    from: &Path,
    to: &Path,
    key: Option<&EncryptionKey>,
    progress: &mut dyn FnMut(&Path),
) -> Result<SalvageReport> {
    let source = unlock_dir(from, key)?;
    let fs = source.fs();
    let mut losses = Losses { list: Vec::new(), progress };
    if is_cluster_backup(&list(&fs, "")?) {
        return salvage_groups(&fs, to, key, losses);
    }
    refuse_part_of_backup(&fs)?;
    let (target, marker, shards) = if is_backup(&fs)? {
        copy_backup(&*source, to, key, &mut losses)?
    } else {
        copy_database(fs, to, key, &mut losses)?
    };
    let keys = audit_target(to, key, &target.keyspaces(), &mut losses)?;
    marker.end()?;
    Ok(SalvageReport { shards, keys, losses: losses.list })
}

/// For the backup of several groups, whose images and table indexes must be intact.
fn salvage_groups(
    fs: &Arc<dyn Fs>,
    to: &Path,
    key: Option<&EncryptionKey>,
    mut losses: Losses<'_>,
) -> Result<SalvageReport> {
    let (_lock, groups) = (lock_to_read(fs)?, read_groups(fs)?);
    let (marker, target_lock) = Marker::begin(to)?;
    let host: Arc<dyn Host> = Arc::new(Machine::new(to, false)?);
    let host = fs.cipher().map(|cipher| cipher.attach_to_host(&host)).unwrap_or(host);
    let copier = TableCopier::urgent(InlineExecutor::executor(), &host.clock());
    let merged = futures_lite::future::block_on(merge_groups(&copier, fs, &groups, &host, false))?;
    drop(target_lock);
    for gap in &merged.gaps {
        losses.add_gap(gap.source.path().unwrap_or(&fs.root()), 0, "a block is damaged", gap);
    }
    let keys = audit_target(to, key, &Vec::from_iter(merged.keyspaces.take()), &mut losses)?;
    marker.end()?;
    Ok(SalvageReport { shards: merged.report.shards, keys, losses: losses.list })
}

/// Returns the new database and its number of shards.
fn copy_database(
    fs: Arc<dyn Fs>,
    to: &Path,
    key: Option<&EncryptionKey>,
    losses: &mut Losses<'_>,
) -> Result<(Target, Marker, u16)> {
    let _lock = lock(&fs)?;
    let source_db = identify_source(fs, losses)?;
    if source_db.superblock.is_some_and(|superblock| superblock.slots.is_some()) {
        return Err(partial_database_error(&source_db.fs));
    }
    let (target, marker) = Target::create(to, key, source_db.shards, source_db.superblock.as_ref())?;
    futures_lite::future::block_on(copy_shards(&source_db, &target, losses))?;
    if let Some(Err(error)) = source_db.superblock.map(|superblock| check_live_copy(&source_db.fs, &superblock)) {
        losses.add_error(error, &source_db.fs.root());
    }
    let has_member_file = || source_db.fs.exists(Path::new(MEMBER_FILE)).unwrap_or(true);
    if source_db.superblock.map_or_else(has_member_file, |superblock| superblock.is_replica) {
        let what = "this is a cluster node, and writes that only its Raft log holds are not copied; to keep them, run \
                    `corering cluster alone` on the directory first; if that finds the Raft log damaged, only another node or a \
                    backup has them";
        losses.add(source_db.fs.root().join(ENTRIES_DIR), 0, what);
    }
    Ok((target, marker, source_db.shards))
}

/// Like [`copy_database`], for a backup, whose root file must be intact.
fn copy_backup(
    source: &dyn Host,
    to: &Path,
    key: Option<&EncryptionKey>,
    losses: &mut Losses<'_>,
) -> Result<(Target, Marker, u16)> {
    let fs = source.fs();
    let _lock = lock_to_read(&fs)?;
    let root = read_backup_root(&fs)?;
    if root.superblock.slots.is_some() {
        return Err(partial_database_error(&fs));
    }
    let shards = root.superblock.shards;
    let (target, marker) = Target::create(to, key, shards, Some(&restored_superblock(&root, root.at, source)))?;
    futures_lite::future::block_on(async {
        for shard in &root.shards {
            let runs = tables::salvage_backup_runs(&fs, &target, shard, losses).await?;
            let lost = target.write_shard(shard.manifest.shard, Vec::new(), runs, root.at).await?;
            losses.add_lost_values(&fs.root(), &lost);
        }
        Ok((target, marker, shards))
    })
}

async fn copy_shards(source_db: &SourceDb, target: &Target, losses: &mut Losses<'_>) -> Result<()> {
    let salt = source_db.superblock.map_or(0, |superblock| superblock.journal_salt);
    let journal = JournalContents::read(&source_db.fs, salt, source_db.epoch, OpenMode::Read).unwrap_or_else(|error| {
        losses.add_error(error, &source_db.fs.root());
        JournalContents::default()
    });
    let before = losses.list.len();
    let mut shards = Vec::new();
    for shard in (0..source_db.shards).map(ShardId) {
        let manifest = read_manifest(source_db, shard, losses);
        let log = log::read(source_db, shard, manifest.as_ref(), &journal, losses);
        shards.push((shard, manifest, log));
    }
    // If a log has lost data, it is unknown which cross-shard commits were complete.
    let verdicts = if losses.list.len() == before { resolve_commits(source_db, &shards, losses) } else { None };
    for (at, (shard, manifest, mut log)) in shards.into_iter().enumerate() {
        log.replay.resolve_in_doubt(verdicts.as_ref().and_then(|verdicts| verdicts.get(at).copied().flatten()));
        let runs = tables::salvage_runs(source_db, target, shard, manifest.as_ref(), losses).await?;
        let newest = manifest.map_or(CommitTs::ZERO, |manifest| manifest.max_ts).max(log.replay.in_doubt.max_commit);
        let lost = target.write_shard(shard, log.memtables(), runs, newest).await?;
        losses.add_lost_values(&source_db.fs.root().join(ShardPaths::of(shard).tables), &lost);
    }
    Ok(())
}

fn resolve_commits(
    source_db: &SourceDb,
    shards: &[(ShardId, Option<Manifest>, SalvagedLog)],
    losses: &mut Losses<'_>,
) -> Option<Vec<outcome::AbortFrom>> {
    let shard_commits: Vec<_> = shards
        .iter()
        .map(|(_, _, log)| (Some(log.replay.in_doubt.max_commit), &log.replay.in_doubt.expected))
        .collect();
    let unsettled: Vec<_> = shards.iter().map(|(_, _, log)| log.replay.in_doubt.unsettled()).collect();
    let verdicts = outcome::check_and_resolve(&shard_commits, Some(&unsettled));
    if let Err(missing) = &verdicts {
        let log = source_db.fs.root().join(ShardPaths::of(missing.shard()).wal);
        losses.add(log, 0, format!("{missing}; commits across shards may be kept in part"));
    }
    verdicts.ok()
}

fn identify_source(fs: Arc<dyn Fs>, losses: &mut Losses<'_>) -> Result<SourceDb> {
    let full_path = fs.root().join(SUPERBLOCK_FILE);
    let superblock = match MirrorFile::peek(&fs, Path::new(SUPERBLOCK_FILE)) {
        Ok(Some(bytes)) => {
            Superblock::decode(&bytes).map_err(|error| losses.add(&full_path, 0, error.to_string())).ok()
        }
        Ok(None) => None,
        Err(error) if error.is_wrong_key() => {
            return Err(Error::invalid(format!("{error}; its file `keyring` is missing too: copy it from a backup")));
        }
        Err(error) => {
            losses.add_error(error, &full_path);
            None
        }
    };
    if let Some(superblock) = superblock {
        if superblock.vnodes != VNODES {
            let what =
                format!("its ring has {} virtual nodes per shard, but this version uses {VNODES}", superblock.vnodes);
            return Err(Error::Incompatible { path: full_path, what });
        }
        let Superblock { db_id, epoch, shards, .. } = superblock;
        return Ok(SourceDb { fs, db_id, epoch, shards, superblock: Some(superblock) });
    }
    let names = fs.list(Path::new("")).map_err(|e| Error::io("list", fs.root(), e))?;
    let shards: Vec<ShardId> = names.iter().filter_map(|name| parse_shard_dir(name)).collect();
    let count = shards.iter().map(|shard| shard.0 + 1).max().unwrap_or(0);
    let manifests = shards.iter().filter_map(|shard| MirrorFile::peek(&fs, &ShardPaths::of(*shard).manifest).ok()?);
    let db_id = manifests.filter_map(|bytes| Manifest::decode(&bytes).ok()).map(|manifest| manifest.db_id).next();
    let db_id = db_id.or_else(|| shards.iter().find_map(|shard| tables::any_db_id(&fs, *shard)));
    let Some(db_id) = db_id else {
        return Err(Error::corrupt(full_path, 0, "neither the superblock nor any manifest or table can be read"));
    };
    let journal = fs.root().join(JOURNAL_FILE);
    losses.add(
        journal,
        0,
        "without the superblock, the journal's valid records cannot be identified; the most recent writes may be lost",
    );
    Ok(SourceDb { fs, db_id, epoch: Epoch(u64::MAX), shards: count, superblock: None })
}

fn read_manifest(source_db: &SourceDb, shard: ShardId, losses: &mut Losses<'_>) -> Option<Manifest> {
    let path = ShardPaths::of(shard).manifest;
    let full_path = source_db.fs.root().join(&path);
    (losses.progress)(&full_path);
    let bytes = match MirrorFile::peek(&source_db.fs, &path) {
        Ok(bytes) => bytes,
        Err(error) => {
            losses.add_error(error, &full_path);
            None
        }
    };
    let mut manifest =
        Manifest::decode(&bytes?).map_err(|damage| losses.add_error(damage.in_file(&full_path, 0), &full_path)).ok()?;
    manifest.resolve_pending_load(source_db.superblock.map_or(CommitTs::ZERO, |superblock| superblock.history_after));
    (manifest.db_id == source_db.db_id && manifest.shard == shard).then_some(manifest)
}

/// Counts the keys of the new database, and reports the collections that lack pages and the
/// keyspaces that lack names.
fn audit_target(
    to: &Path,
    key: Option<&EncryptionKey>,
    keyspaces: &[Keyspace],
    losses: &mut Losses<'_>,
) -> Result<u64> {
    let options = Options {
        durability: Durability::None,
        create_if_missing: false,
        skip_damaged_blocks: true,
        encryption_key: key.cloned(),
        finishes: Some(Unfinished::Salvage),
        ..Options::default()
    };
    let engine = Engine::open(to, options)?;
    let client = engine.client().ignoring_intents();
    let (mut keys, mut occupied) = (0, Vec::new());
    let snapshot = client.view()?;
    let is_of_user =
        |keyspace: &Keyspace| *keyspace < Keyspace::FIRST_INTERNAL && !Keyspace::OF_DAEMON.contains(keyspace);
    for keyspace in keyspaces.iter().copied().filter(is_of_user) {
        let keys_before = keys;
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
        occupied.extend((keys > keys_before).then_some(keyspace));
    }
    drop(snapshot);
    for what in catalog::lost_names(&client, &occupied, &losses.list)? {
        losses.add(to, 0, what);
    }
    if !losses.list.is_empty() {
        crate::services::rebuild::rebuild_all(&client)?.into_iter().for_each(|what| losses.add(to, 0, what));
    }
    if has_import_marker(&client).unwrap_or(false) {
        losses.add(to, 0, INTERRUPTED_IMPORT);
    }
    engine.close()?;
    Ok(keys)
}

/// Describes what a collection has lost. One that lacks an edit is rolled back to its state before
/// that edit.
fn loss_of_collection(client: &Client, keyspace: Keyspace, key: &[u8]) -> Result<Option<String>> {
    let owned = key.to_vec();
    let edits = match client.run(key, WriteOptions::default(), move |tx| tx.discard_edits(keyspace, &owned)).wait() {
        Err(Error::Corrupt { .. }) => return Ok(Some("its collection is lost; commands on it return an error".into())),
        Err(error) if crate::prepared::is_intent_conflict(&error) => 0,
        edits => edits?,
    };
    let entries = client.look(key, |look| lost_entries(look, keyspace, key))??;
    let losses = [
        (edits, "last changes of its collection are lost; it was rolled back to before them"),
        (entries, "entries of its collection are lost; commands that reach them return an error"),
    ];
    let messages: Vec<_> =
        losses.iter().filter(|(lost, _)| *lost > 0).map(|(lost, what)| format!("{lost} {what}")).collect();
    Ok((!messages.is_empty()).then(|| messages.join("; ")))
}

fn lost_entries(view: &dyn View, keyspace: Keyspace, key: &[u8]) -> Result<u64> {
    let Some(value) = view.value(keyspace, key)? else { return Ok(0) };
    let pages = PagesOf::new(view, keyspace, key, value.bytes);
    let collection = Collection::open(value.bytes, &pages)?;
    let mut lost = 0;
    for number in 0..collection.trees() {
        let tree = collection.tree(number)?;
        if tree.walk(0..tree.len(), crate::Direction::Forward, |_, _| true).is_err() {
            lost += (0..tree.len()).filter(|index| tree.at(*index).is_err()).count() as u64;
        }
    }
    Ok(lost)
}
