//! Salvages a corrupt shard's SSTables as runs to merge. Tables that open are used as they are, and
//! the others are rebuilt from their intact blocks.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::layout::{ShardPaths, parse_table_name, table_name};
use corering_base::options::Compression;
use corering_format::backup::BackupShard;
use corering_format::block::{BlockId, BlockRef};
use corering_format::compressed::VerifiedBlock;
use corering_format::manifest::{BOUND_LEN_MAX, Manifest, TableMeta, TableRole};
use corering_lsm::file::{Table, TableIdentity};
use corering_lsm::gap::{Gap, SourceTable, write_gap};
use corering_lsm::table_set::{Run, open_table};
use corering_lsm::writer::TableWriter;
use corering_runtime::cipher::Cipher;
use corering_runtime::{BLOCK, Fs, Mapping, OpenMode};

use super::readable::map_readable;
use super::target::Target;
use super::{Key, Losses, SourceDb};
use crate::backup::{backup_table_path, open_backup_table};

/// The shard's salvaged runs, newest first.
pub async fn salvage_runs(
    source_db: &SourceDb,
    target: &Target,
    shard: ShardId,
    manifest: Option<&Manifest>,
    losses: &mut Losses<'_>,
) -> Result<Vec<Run>> {
    let mut found = Vec::new();
    match manifest {
        Some(manifest) => {
            let current_ring = source_db.superblock.map_or(manifest.ring_version, |superblock| superblock.ring_version);
            for run in manifest.runs.iter().filter(|run| run.iter().all(|table| table.ring_version <= current_ring)) {
                let mut tables = Vec::new();
                let mut gaps = Vec::new();
                for meta in run {
                    let identity = TableIdentity { db_id: manifest.writer_of(meta.id), shard, id: meta.id };
                    let (table, lost) = salvage_table(source_db, target, identity, Some(meta), losses).await?;
                    tables.extend(table);
                    gaps.extend(lost);
                }
                found.extend([Run::new(tables), Run::new(gaps)]);
            }
        }
        None => found = runs_without_manifest(source_db, target, shard, losses).await?,
    }
    found.retain(|run| !run.tables().is_empty());
    Ok(found)
}

/// Like [`salvage_runs`], for a shard of a backup.
pub async fn salvage_backup_runs(
    fs: &Arc<dyn Fs>,
    target: &Target,
    shard: &BackupShard,
    losses: &mut Losses<'_>,
) -> Result<Vec<Run>> {
    let (mut found, mut all) = (Vec::new(), shard.tables());
    for run in &shard.manifest.runs {
        let (mut tables, mut gaps) = (Vec::new(), Vec::new());
        for entry in all.by_ref().take(run.len()) {
            let (path, identity) = (
                backup_table_path(&entry),
                TableIdentity { db_id: entry.db_id, shard: entry.shard, id: entry.meta.id },
            );
            let file = TableFile { fs, path: &path, identity, meta: Some(entry.meta) };
            let (table, lost) = intact_part(file, open_backup_table(fs, &entry, &path), target, losses).await?;
            tables.extend(table);
            gaps.extend(lost);
        }
        found.extend([Run::new(tables), Run::new(gaps)]);
    }
    found.retain(|run| !run.tables().is_empty());
    Ok(found)
}

/// Without a manifest, makes each table file a run of its own. Of two tables with versions of one
/// key, the one with later commits is newer.
async fn runs_without_manifest(
    source_db: &SourceDb,
    target: &Target,
    shard: ShardId,
    losses: &mut Losses<'_>,
) -> Result<Vec<Run>> {
    let dir = ShardPaths::of(shard).tables;
    let names = source_db.fs.list(&dir).unwrap_or_default();
    let mut all = Vec::new();
    for id in names.iter().filter_map(|name| parse_table_name(name)) {
        let (table, gaps) =
            salvage_table(source_db, target, infer_identity(source_db, shard, id), None, losses).await?;
        let newest = table.as_ref().map_or(CommitTs::MAX, |table| table.meta().max_ts);
        all.push((newest, id, [Run::new(table.into_iter().collect()), Run::new(gaps)]));
    }
    if !all.is_empty() {
        let full_path = source_db.fs.root().join(ShardPaths::of(shard).manifest);
        losses.add(full_path, 0, "without the manifest, deleted keys may reappear if their tombstones were compacted away shortly before the damage, or if a table of large values has lost its footer");
    }
    all.sort_by_key(|(newest, id, _)| std::cmp::Reverse((*newest, *id)));
    Ok(all.into_iter().flat_map(|(_, _, runs)| runs).collect())
}

/// Returns the salvaged table, and gap tables for the lost keys that the table cannot report
/// itself.
async fn salvage_table(
    source_db: &SourceDb,
    target: &Target,
    identity: TableIdentity,
    meta: Option<&TableMeta>,
    losses: &mut Losses<'_>,
) -> Result<(Option<Arc<Table>>, Vec<Arc<Table>>)> {
    let TableIdentity { db_id, shard, id } = identity;
    let dir = ShardPaths::of(shard).tables;
    let path = dir.join(table_name(id));
    let opened = match meta {
        Some(meta) => open_table(&*source_db.fs, &dir, db_id, shard, meta),
        None => open_without_manifest(&source_db.fs, &path, identity).map(Arc::new),
    };
    // The blocks of a value table must not pass for keys. Without a manifest, only its footer tells.
    let footer =
        || Table::open_lazily(&*source_db.fs.open(&path, OpenMode::Read).ok()?, identity, source_db.fs.cipher()).ok();
    let values = opened.is_err().then(footer).flatten().filter(|table| table.meta().has_values());
    let meta = meta.or(values.as_ref().map(|table| table.meta()));
    intact_part(TableFile { fs: &source_db.fs, path: &path, identity, meta }, opened, target, losses).await
}

/// A table's location, and what is known about it.
struct TableFile<'a> {
    fs: &'a Arc<dyn Fs>,
    path: &'a Path,
    identity: TableIdentity,
    meta: Option<&'a TableMeta>,
}

/// Like [`salvage_table`], given the result of opening the table.
async fn intact_part(
    TableFile { fs, path, identity, meta }: TableFile<'_>,
    opened: Result<Arc<Table>>,
    target: &Target,
    losses: &mut Losses<'_>,
) -> Result<(Option<Arc<Table>>, Vec<Arc<Table>>)> {
    let (full_path, shard) = (fs.root().join(path), identity.shard);
    (losses.progress)(&full_path);
    let error = match opened {
        Ok(table) => {
            table.treat_unreadable_as_damaged();
            for number in 0..table.block_count() {
                let Err((offset, error)) = table.check_block(number) else { continue };
                // The merge finds out which large values were still needed.
                if table.meta().has_values() {
                    losses.add(&full_path, offset, error);
                } else if let Some(gap) = Gap::from_block(&table, number)? {
                    losses.add_gap(&full_path, offset, error, &gap);
                }
            }
            return Ok((Some(table), Vec::new()));
        }
        Err(error) => error,
    };
    losses.add_error(error, &full_path);
    // The blocks of unreadable pages become gaps.
    let intact = map_readable(&**fs, path, |_, _| {})
        .map(|bytes| IntactBlocks::find(&bytes, identity, meta, fs.cipher()))
        .unwrap_or_else(|_| IntactBlocks::all_lost(meta));
    let mut gaps = Vec::new();
    let role = meta.map_or(TableRole::Keys, |meta| meta.role);
    for (offset, gap) in intact.gaps.iter().filter(|_| role == TableRole::Keys) {
        losses.add_gap(&full_path, *offset, "blocks are damaged or missing", gap);
        gaps.push(write_gap_table(target, shard, gap).await?);
    }
    Ok((intact.write(target, shard, role, fs.cipher()).await?, gaps))
}

/// In a restored database, a table may have been written by another database.
fn infer_identity(source_db: &SourceDb, shard: ShardId, id: u64) -> TableIdentity {
    let path = ShardPaths::of(shard).table(id);
    let own = TableIdentity { db_id: source_db.db_id, shard, id };
    let opens = |identity: &TableIdentity| open_without_manifest(&source_db.fs, &path, *identity).is_ok();
    let other = || writer_of(&source_db.fs, &path).map(|db_id| TableIdentity { db_id, ..own });
    if opens(&own) { own } else { other().filter(opens).unwrap_or(own) }
}

fn open_without_manifest(fs: &Arc<dyn Fs>, path: &Path, identity: TableIdentity) -> Result<Table> {
    let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", fs.root().join(path), e))?;
    Table::open_with(&*file, identity, fs.cipher())
}

async fn write_gap_table(target: &Target, shard: ShardId, gap: &Gap) -> Result<Arc<Table>> {
    let (identity, dir) = (target.identity(shard), ShardPaths::of(shard).tables);
    let meta = write_gap(Rc::clone(&target.executor), &*target.fs, &dir, identity, 1, gap).await?;
    open_table(&*target.fs, &dir, target.db_id, shard, &meta)
}

/// The id of the database that wrote a shard's last table.
pub fn any_db_id(fs: &Arc<dyn Fs>, shard: ShardId) -> Option<u64> {
    let dir = ShardPaths::of(shard).tables;
    fs.list(&dir).ok()?.iter().rev().find_map(|name| writer_of(fs, &dir.join(name)))
}

fn writer_of(fs: &Arc<dyn Fs>, table: &Path) -> Option<u64> {
    let bytes = fs.open(table, OpenMode::Read).and_then(|file| file.map()).ok()?;
    bytes.load_blocking(0..bytes.len().min(BLOCK)).ok()?;
    BlockRef::owner(&bytes).map(|(db_id, _)| db_id)
}

/// The intact blocks of a table, found without its index.
struct IntactBlocks {
    bytes: Option<Mapping>,
    /// Offset, length and id of each block.
    blocks: Vec<(usize, u32, BlockId)>,
    gaps: Vec<(u64, Gap)>,
}

/// The manifest has only a prefix of a long key.
fn last_possible_key(meta: &TableMeta) -> Key {
    let mut key = meta.upper.prefix().to_vec();
    if key.len() == BOUND_LEN_MAX {
        key.resize(crate::KEY_LEN_MAX, u8::MAX);
    }
    (meta.upper.keyspace, key)
}

impl IntactBlocks {
    fn all_lost(meta: Option<&TableMeta>) -> IntactBlocks {
        let gaps = meta.map(|meta| {
            (
                0,
                Gap {
                    lower: (meta.lower.keyspace, meta.lower.prefix().to_vec()),
                    upper: last_possible_key(meta),
                    newest: meta.max_ts,
                    has_newest: true,
                    source: SourceTable::default(),
                },
            )
        });
        IntactBlocks { bytes: None, blocks: Vec::new(), gaps: gaps.into_iter().collect() }
    }

    fn find(
        bytes: &Mapping,
        identity: TableIdentity,
        meta: Option<&TableMeta>,
        cipher: Option<&Cipher>,
    ) -> IntactBlocks {
        let newest = meta.map_or(CommitTs::MAX, |meta| meta.max_ts);
        let mut found = IntactBlocks { bytes: Some(Arc::clone(bytes)), blocks: Vec::new(), gaps: Vec::new() };
        let (mut at, mut end, mut next) = (0, 0, 0);
        let mut entries = 0;
        let mut last: Option<Key> = None;
        let first_key =
            || meta.map_or((Keyspace(0), Vec::new()), |meta| (meta.lower.keyspace, meta.lower.prefix().to_vec()));
        while at < bytes.len() {
            // Compressed blocks may start at any byte.
            let Some((len, id, opened)) =
                block_of(&bytes[at..], identity, cipher).filter(|(_, id, _)| id.number >= next)
            else {
                at += 1;
                continue;
            };
            let (number, block) = (id.number, opened.block());
            let key = |i| block.entry(i).map(|entry| (entry.keyspace, entry.key.to_vec()));
            if number > next {
                let lower = last.take().map_or_else(first_key, successor);
                let upper = key(0).unwrap_or_else(first_key);
                found
                    .gaps
                    .push((end as u64, Gap { lower, upper, newest, has_newest: true, source: SourceTable::default() }));
            }
            last = key(block.count() - 1);
            entries += block.count() as u64;
            found.blocks.push((at, len, id));
            at += len as usize;
            (end, next) = (at, number + 1);
        }
        if let Some(meta) = meta.filter(|meta| entries < meta.entries) {
            let upper = last_possible_key(meta);
            let lower = last.map_or_else(first_key, successor);
            if lower <= upper {
                found
                    .gaps
                    .push((end as u64, Gap { lower, upper, newest, has_newest: true, source: SourceTable::default() }));
            }
        }
        found
    }

    /// Writes the blocks as a table of the new database. `None` if there are none.
    async fn write(
        &self,
        target: &Target,
        shard: ShardId,
        role: TableRole,
        cipher: Option<&Cipher>,
    ) -> Result<Option<Arc<Table>>> {
        let Some(bytes) = self.bytes.as_ref().filter(|_| !self.blocks.is_empty()) else { return Ok(None) };
        let (identity, dir) = (target.identity(shard), ShardPaths::of(shard).tables);
        let mut writer =
            TableWriter::create(Rc::clone(&target.executor), &*target.fs, &dir, identity, 1, Compression::default())?
                .with_role(role);
        let mut last: Option<Key> = None;
        for (at, len, id) in &self.blocks {
            let Some(opened) = open_block(&bytes[*at..], *len, *id, cipher) else { continue };
            let block = opened.block();
            for entry in (0..block.count()).filter_map(|i| block.entry(i)) {
                let is_first =
                    last.as_ref().is_none_or(|(keyspace, key)| (*keyspace, &key[..]) != (entry.keyspace, entry.key));
                writer.add(&entry, is_first).await?;
                if is_first {
                    last = Some((entry.keyspace, entry.key.to_vec()));
                }
            }
        }
        let meta = writer.finish().await?;
        open_table(&*target.fs, &dir, target.db_id, shard, &meta).map(Some)
    }
}

/// The block of this table at the start of `bytes`, if it is intact, and its stored length.
fn block_of<'a>(
    bytes: &'a [u8],
    table: TableIdentity,
    cipher: Option<&Cipher>,
) -> Option<(u32, BlockId, VerifiedBlock<'a>)> {
    BlockRef::owner(bytes).filter(|owner| *owner == (table.db_id, table.id))?;
    let (number, len) = BlockRef::peek_number_and_len(bytes)?;
    let id = BlockId { db_id: table.db_id, table_id: table.id, number };
    Some((len, id, open_block(bytes, len, id, cipher).filter(|opened| opened.block().count() > 0)?))
}

/// Every encrypted block has the salt, so it can be decrypted without the table's footer.
fn open_block<'a>(bytes: &'a [u8], len: u32, id: BlockId, cipher: Option<&Cipher>) -> Option<VerifiedBlock<'a>> {
    let decryptor = match cipher {
        Some(cipher) => Some(cipher.decryptor(bytes.get(..len as usize)?)?),
        None => None,
    };
    VerifiedBlock::open_with(bytes, len, id, decryptor.as_ref()).ok()
}

/// The smallest key greater than the given one.
fn successor((keyspace, mut key): Key) -> Key {
    key.push(0);
    (keyspace, key)
}
