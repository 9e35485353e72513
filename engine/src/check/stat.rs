//! Statistics of a closed database, obtained without reading its data.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Epoch, Lsn, ShardId};
use corering_base::layout::{SUPERBLOCK_FILE, ShardPaths};
use corering_format::manifest::Manifest;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::{BLOCK, Executor, Fs, Host};
use corering_wal::scan::LogScanner;
use corering_wal::{LogIdentity, ReplayBounds, SegmentDir};

use super::lock;
use super::reader::ReadOnly;
use crate::encryption::{EncryptionKey, unlock_dir};

/// A closed database, as described by its superblock and manifests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfflineStat {
    pub path: PathBuf,
    pub db_id: u64,
    /// The epoch: the number of opens for writing so far.
    pub life: Epoch,
    pub ring_version: u64,
    pub vnodes: u16,
    pub shards: Vec<OfflineShard>,
}

/// One shard of a closed database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfflineShard {
    pub shard: ShardId,
    pub runs: u64,
    pub tables: u64,
    pub table_bytes: u64,
    /// Versions in tables.
    pub entries: u64,
    /// Keys, counted once per run that has them.
    pub keys: u64,
    /// Tables that still hold keys of an earlier ring.
    pub impure_tables: u64,
    /// The last commit that the tables cover.
    pub max_commit: CommitTs,
    /// The LSN from which the log is replayed.
    pub replay_from: Lsn,
    /// The number of started segments, the base LSNs of the first and the last, and the size of all
    /// segment files.
    pub segments: u64,
    pub first_lsn: Lsn,
    pub last_segment_lsn: Lsn,
    pub log_file_bytes: u64,
}

/// Reads the statistics of the closed database in `dir`. Fails if there is none, if it is open
/// ([`Error::Locked`]), or if the superblock or a manifest is unreadable.
pub fn stat(dir: &Path) -> Result<OfflineStat> {
    stat_with_key(dir, None)
}

/// Like [`stat`], for a database that may be encrypted.
pub fn stat_with_key(dir: &Path, key: Option<&EncryptionKey>) -> Result<OfflineStat> {
    let host = unlock_dir(dir, key)?;
    futures_lite::future::block_on(stat_on(host))
}

/// Like [`stat`], for the database of a host.
pub async fn stat_on(host: Arc<dyn Host>) -> Result<OfflineStat> {
    let fs = host.fs();
    let _lock = lock(&fs)?;
    let path = fs.root().join(SUPERBLOCK_FILE);
    let bytes = peek(&fs, Path::new(SUPERBLOCK_FILE))?;
    let superblock = Superblock::decode(&bytes).map_err(|e| Error::Incompatible { path, what: e.to_string() })?;
    let mut shards = Vec::new();
    for shard in (0..superblock.shards).map(ShardId) {
        shards.push(stat_shard(&fs, &superblock, shard).await?);
    }
    let Superblock { db_id, epoch, ring_version, vnodes, .. } = superblock;
    Ok(OfflineStat { path: fs.root(), db_id, life: epoch, ring_version, vnodes, shards })
}

fn peek(fs: &Arc<dyn Fs>, path: &Path) -> Result<Vec<u8>> {
    MirrorFile::peek(fs, path)?.ok_or_else(|| Error::corrupt(fs.root().join(path), 0, "the record was never written"))
}

async fn stat_shard(fs: &Arc<dyn Fs>, superblock: &Superblock, shard: ShardId) -> Result<OfflineShard> {
    let paths = ShardPaths::of(shard);
    let full_path = fs.root().join(&paths.manifest);
    let manifest = Manifest::decode(&peek(fs, &paths.manifest)?).map_err(|damage| damage.in_file(&full_path, 0))?;
    let executor: std::rc::Rc<dyn Executor> = ReadOnly::executor();
    let id = LogIdentity { db_id: superblock.db_id, shard };
    let dir = SegmentDir { fs: Arc::clone(fs), path: paths.wal, id, segment_bytes: BLOCK as u64, history_bytes: 0 };
    let from = manifest.replay_from;
    let bounds = ReplayBounds { from, durable_floor: from, epoch: superblock.epoch };
    let files = LogScanner { executor: &executor, dir: &dir, bounds, is_opening: false }.list().await?;
    let mut log_file_bytes = 0;
    for file in files.live.iter().map(|s| &s.file).chain(files.preallocated.iter().map(|s| &s.file)) {
        log_file_bytes += file.size().map_err(|e| Error::io("size of", file.path(), e))?;
    }
    let tables = || manifest.runs.iter().flatten();
    let key_tables = || tables().filter(|table| !table.has_values());
    Ok(OfflineShard {
        shard,
        runs: manifest.runs.iter().filter(|run| !run.iter().any(|table| table.has_values())).count() as u64,
        tables: tables().count() as u64,
        table_bytes: tables().map(|table| table.bytes).sum(),
        entries: key_tables().map(|table| table.entries).sum(),
        keys: key_tables().map(|table| table.keys).sum(),
        impure_tables: tables().filter(|table| table.ring_version < superblock.ring_version).count() as u64,
        max_commit: manifest.max_ts,
        replay_from: from,
        segments: files.live.len() as u64,
        first_lsn: files.live.first().map_or(Lsn::ZERO, |segment| segment.base),
        last_segment_lsn: files.live.last().map_or(Lsn::ZERO, |segment| segment.base),
        log_file_bytes,
    })
}

impl fmt::Display for OfflineStat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: database {:016x}, epoch {}", self.path.display(), self.db_id, self.life.0)?;
        write!(f, "{} shards, {} virtual nodes each, ring {}", self.shards.len(), self.vnodes, self.ring_version)?;
        self.shards.iter().try_for_each(|shard| write!(f, "\n{shard}"))
    }
}

impl fmt::Display for OfflineShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "shard {}: {} tables in {} runs, {} bytes, {} entries of {} keys up to commit {}; ",
            self.shard, self.tables, self.runs, self.table_bytes, self.entries, self.keys, self.max_commit
        )?;
        write!(
            f,
            "log replayed from {}, {} segments in use, the last from {}, {} bytes of files",
            self.replay_from, self.segments, self.last_segment_lsn, self.log_file_bytes
        )?;
        if self.impure_tables > 0 {
            write!(f, "; {} tables with keys of an earlier ring", self.impure_tables)?;
        }
        Ok(())
    }
}
