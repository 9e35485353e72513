//! Point-in-time recovery: replays the log archive on top of a restored backup.
//!
//! Guards: the result is a state that the original had, with every commit up to one number. If a
//! commit may be missing, the restore fails.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::now::Now;
use corering_base::options::Compression;
use corering_base::ring::Ring;
use corering_format::backup::BackupRoot;
use corering_format::log_archive::{ArchiveFrame, decode};
use corering_format::manifest::{Manifest, TableMeta};
use corering_format::placement::routing_key;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_format::record::{BadRecord, RecordRef};
use corering_format::staged_load::{LOAD_COMMITS, LoadId};
use corering_lsm::compaction::{Retention, RunTarget, TABLE_BYTES, WriteExtent, write_run};
use corering_lsm::source::Source;
use corering_lsm::table_set::TableSet;
use corering_lsm::{KeyOrder, MemWriter, NewVersion};
use corering_runtime::cipher::Cipher;
use corering_runtime::{File, Fs, OpenMode};

use super::archive_file::{
    ArchiveFile, DamagedFrame, LaterSeal, SEAL_INTERVAL_MS, find_successor, is_near, list_archive_files, read_frame,
    scan_archive_file,
};
use super::copier::TableCopier;
use crate::shard::bulk_load::write_logged_load;
use crate::shard::recover::ShardEnv;

/// Bytes collected per shard before they are written as tables.
const MEMTABLE_BYTES: u64 = 32 << 20;

/// The archive files that lead from a backup to a later point in time.
pub struct ArchiveReplay {
    fs: Arc<dyn Fs>,
    /// Each file, with the last commit that the backup and the earlier files cover.
    files: Vec<(ArchiveFile, CommitTs)>,
    at: CommitTs,
    wall_ms: u64,
}

impl ArchiveReplay {
    /// Plans the replay from a backup to the last seal at or before `until_ms`, or to the last seal
    /// of all. Fails if commits before that time may be missing.
    pub fn plan(fs: &Arc<dyn Fs>, backup: &BackupRoot, until_ms: Option<u64>) -> Result<ArchiveReplay> {
        if until_ms.is_some_and(|until_ms| until_ms < backup.wall_ms) {
            return Err(Error::invalid(format!(
                "the backup is newer than the requested time: it was made at {} (seconds since 1970); use an earlier backup",
                format_seconds(backup.wall_ms)
            )));
        }
        let db_id = backup.superblock.db_id;
        let files = list_archive_files(fs, db_id)?;
        if files.is_empty() {
            return Err(Error::invalid(format!(
                "{} holds no archived log of database {db_id:016x}, from which the backup was made: specify its keep-log directory",
                fs.root().display()
            )));
        }
        let mut replay =
            ArchiveReplay { fs: Arc::clone(fs), files: Vec::new(), at: backup.at, wall_ms: backup.wall_ms };
        // Damage does no harm if a later file has the same commits.
        let mut damage: Vec<(PathBuf, DamagedFrame)> = Vec::new();
        let (mut later, mut gap) = (None, None);
        let scan = |(path, after): &(PathBuf, CommitTs), until_ms: Option<u64>| {
            scan_archive_file(fs, db_id, path.clone(), *after, until_ms.unwrap_or(u64::MAX))
        };
        // The files before this one are replayed whole, because their clock was ahead.
        let mut corrected_at = 0;
        for (nth, listed @ (_, after)) in files.iter().enumerate() {
            let (mut file, after) = (scan(listed, until_ms)?, *after);
            let reached_ms = file.last.as_ref().map_or(replay.wall_ms, |last| last.wall_ms);
            let is_skipped = until_ms.is_some_and(|until_ms| !is_near(reached_ms, until_ms));
            if file.later.is_some_and(|later| is_skipped || later.upto < backup.at) && nth >= corrected_at {
                for (other, listed) in files.iter().enumerate().skip(nth + 1) {
                    if scan(listed, until_ms)?.last.is_some_and(|last| is_near(last.wall_ms, reached_ms)) {
                        corrected_at = other;
                        break;
                    }
                }
            }
            if nth < corrected_at {
                file = scan(listed, None)?;
                file.last.iter_mut().for_each(|last| last.wall_ms = reached_ms);
            }
            later = file.later;
            if after > replay.at && (file.last.is_some() || later.is_some()) {
                gap = Some((file.path, after));
                break;
            }
            damage.extend(file.damage.filter(|_| later.is_none()).map(|damaged| (file.path.clone(), damaged)));
            match &file.last {
                Some(last) if last.upto > replay.at => {
                    let before = replay.at;
                    (replay.at, replay.wall_ms) = (last.upto, last.wall_ms);
                    replay.files.push((file, before));
                }
                Some(last) if last.upto == replay.at => replay.wall_ms = replay.wall_ms.max(last.wall_ms),
                Some(_) | None => {}
            }
            if later.is_some() {
                break;
            }
        }
        if until_ms.is_some_and(|until_ms| until_ms <= replay.wall_ms) {
            return Ok(replay);
        }
        let advice = format!("restore until {} at the latest, or from a later backup", format_seconds(replay.wall_ms));
        if let Some((path, damaged)) = damage.into_iter().find(|(_, damaged)| damaged.upto > replay.at) {
            let what = format!("an invalid frame hides archived commits up to {}: {advice}", damaged.upto);
            return Err(Error::corrupt(fs.root().join(path), damaged.offset, what));
        }
        if let Some((path, after)) = gap {
            let what = format!("commits {} to {after} were not archived: {advice}", replay.at.0 + 1);
            return Err(Error::corrupt(fs.root().join(path), 0, what));
        }
        if later.is_none()
            && until_ms.is_none_or(|until_ms| until_ms >= replay.wall_ms + SEAL_INTERVAL_MS)
            && let Some(successor) = find_successor(fs, db_id, replay.wall_ms)?
        {
            return Err(Error::invalid(format!(
                "{} has later commits of database {successor:016x}, which has replaced the backup's database, as after a restore: \
                 restore from a backup of that one, or give up its commits and restore until {}",
                fs.root().display(),
                format_seconds(replay.wall_ms)
            )));
        }
        until_ms.map_or(Ok(()), |until_ms| replay.check_reaches(until_ms, later))?;
        Ok(replay)
    }

    /// Fails unless the last seal is known to be the state at `until_ms`. `later` is the next seal.
    fn check_reaches(&self, until_ms: u64, later: Option<LaterSeal>) -> Result<()> {
        let (root, lag_ms) = (self.fs.root(), until_ms - self.wall_ms);
        let (root, end, until) = (root.display(), format_seconds(self.wall_ms), format_seconds(until_ms));
        match later {
            None if lag_ms >= SEAL_INTERVAL_MS => Err(Error::invalid(format!(
                "the archived log in {root} ends at {end} (seconds since 1970), before {until}: omit the time to restore to its end"
            ))),
            Some(later) if later.covers_interval && later.upto > self.at && !is_near(self.wall_ms, until_ms) => {
                Err(Error::invalid(format!(
                    "the archived log in {root} was interrupted from {end} to {} (seconds since 1970), so it is unknown which commits \
                     came before {until}: restore until one of those two times",
                    format_seconds(later.wall_ms)
                )))
            }
            None | Some(_) => Ok(()),
        }
    }

    /// Returns the last commit to replay and the time of its seal.
    pub fn end(&self) -> (CommitTs, u64) {
        (self.at, self.wall_ms)
    }

    /// Writes the archived records as tables of the database being restored, and adds them to the
    /// manifests. Returns the number of commits, counted once per shard.
    pub async fn apply(
        &self,
        copier: &TableCopier,
        env: &ShardEnv,
        manifests: &mut [Manifest],
        now_ms: u64,
    ) -> Result<u64> {
        let ring = Ring::new(env.shards, env.vnodes);
        let new = || MemWriter::new(KeyOrder::Deferred, env.hash_seed);
        let mut memory: Vec<MemWriter> = manifests.iter().map(|_| new()).collect();
        let flush = async |memory: &mut [MemWriter], manifests: &mut [Manifest], bytes_min| {
            for (memory, manifest) in memory.iter_mut().zip(manifests).filter(|(memory, _)| memory.bytes() >= bytes_min)
            {
                flush_memtable(copier, env, manifest, std::mem::replace(memory, new()), now_ms).await?;
            }
            Ok::<(), Error>(())
        };
        let mut commits = 0;
        for (archived, before) in &self.files {
            let path = self.fs.root().join(&archived.path);
            let file = self.fs.open(&archived.path, OpenMode::Read).map_err(|error| Error::io("open", &path, error))?;
            let reader = RecordReader { file, path, name: archived.path.clone(), cipher: self.fs.cipher().cloned() };
            let FileIndex { frames, loads } = reader.index(archived.sealed_len, *before, self.at)?;
            // The file has the shards' records one shard after the other. A load must come after
            // all earlier commits and before all later ones, so each load ends a pass.
            let mut after = *before;
            for (upto, load) in loads.into_iter().map(|(at, id)| (at, Some(id))).chain([(self.at, None)]) {
                for (at, _) in frames.iter().filter(|(_, span)| after < *span.end() && *span.start() <= upto) {
                    reader.read(*at, |record| {
                        let ts = record.commit_ts;
                        if ts <= after || ts > upto {
                            return Ok(());
                        }
                        commits += 1;
                        record.for_each(|op| {
                            let shard = ring.owner_of_key(routing_key(op.keyspace, op.key)).index();
                            let shards = match op.keyspace {
                                RANGE_TOMBSTONES => &mut memory[..],
                                LOAD_COMMITS => &mut [],
                                _ => &mut memory[shard..=shard],
                            };
                            let version = NewVersion { ts, op: op.change };
                            shards.iter_mut().for_each(|memory| memory.insert(op.keyspace, op.key, version));
                        })
                    })?;
                    flush(&mut memory, manifests, MEMTABLE_BYTES).await?;
                }
                if let Some(id) = load {
                    flush(&mut memory, manifests, 0).await?;
                    for manifest in manifests.iter_mut() {
                        add_load(copier, env, manifest, id, upto).await?;
                    }
                }
                after = upto;
            }
        }
        flush(&mut memory, manifests, 0).await?;
        Ok(commits)
    }
}

/// Reads the records of an archive file.
struct RecordReader {
    file: Arc<dyn File>,
    path: PathBuf,
    name: PathBuf,
    cipher: Option<Cipher>,
}

/// What an archive file has of the commits to replay.
#[derive(Default)]
struct FileIndex {
    /// The offset of each frame, with its lowest and highest commit.
    frames: Vec<(u64, RangeInclusive<CommitTs>)>,
    /// The bulk loads, by commit.
    loads: BTreeMap<CommitTs, LoadId>,
}

impl RecordReader {
    /// Calls `f` for each record of the frame at offset `at`. Returns the frame's length.
    fn read(&self, at: u64, mut f: impl FnMut(RecordRef<'_>) -> std::result::Result<(), BadRecord>) -> Result<u64> {
        let Some(frame) = read_frame(&*self.file, at)? else {
            return Err(Error::corrupt(&self.path, at, "the file changed while it was read"));
        };
        if let ArchiveFrame::Records(records) = decode(&frame).map_err(|damage| damage.in_file(&self.path, at))? {
            let mut plain = Vec::new();
            let records = records.decrypt(self.cipher.as_ref(), &self.name, at, &mut plain);
            for record in records.map_err(|damage| damage.in_file(&self.path, at))? {
                let read = RecordRef::decode(record).and_then(&mut f);
                read.map_err(|bad| Error::corrupt(&self.path, at, format!("{bad}")))?;
            }
        }
        Ok(frame.len() as u64)
    }

    /// Indexes the commits after `after` and up to `upto` in the first `len` bytes.
    fn index(&self, len: u64, after: CommitTs, upto: CommitTs) -> Result<FileIndex> {
        let (mut index, mut at) = (FileIndex::default(), 0);
        while at < len {
            let (mut lowest, mut highest, mut markers) = (CommitTs::MAX, CommitTs::ZERO, Vec::new());
            let frame_len = self.read(at, |record| {
                let ts = record.commit_ts;
                if ts <= after || ts > upto {
                    return Ok(());
                }
                (lowest, highest) = (lowest.min(ts), highest.max(ts));
                record.for_each(|op| {
                    if op.keyspace == LOAD_COMMITS {
                        markers.push((ts, LoadId::decode(op.change.value())));
                    }
                })
            })?;
            for (ts, id) in markers {
                index.loads.insert(ts, id.map_err(|damage| damage.in_file(&self.path, at))?);
            }
            if lowest <= highest {
                index.frames.push((at, lowest..=highest));
            }
            at += frame_len;
        }
        Ok(index)
    }
}

/// Formats a time as `corering restore --until` accepts it.
fn format_seconds(ms: u64) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}

/// Writes a memtable as the newest run of a shard.
async fn flush_memtable(
    copier: &TableCopier,
    env: &ShardEnv,
    manifest: &mut Manifest,
    memory: MemWriter,
    now_ms: u64,
) -> Result<()> {
    let memtable = memory.seal();
    if memtable.is_empty() {
        return Ok(());
    }
    let retention =
        Retention { snapshots: &[], bottommost: manifest.runs.is_empty(), now: Now::at_ms(now_ms), filter: None };
    let sources = [Source::Memtable(memtable)];
    add_run(copier, env, manifest, async |target| Ok(write_run(&sources, target, &retention).await?.tables)).await
}

/// Writes the staged entries of a load that committed as `version` as the newest run of a shard.
async fn add_load(
    copier: &TableCopier,
    env: &ShardEnv,
    manifest: &mut Manifest,
    id: LoadId,
    version: CommitTs,
) -> Result<()> {
    let tables = TableSet::open(&*env.fs, &ShardPaths::of(manifest.shard).tables, manifest)?;
    add_run(copier, env, manifest, async |target| write_logged_load(&tables, id, version, target).await).await
}

/// Adds the tables that `write` writes as the newest run of a shard.
async fn add_run(
    copier: &TableCopier,
    env: &ShardEnv,
    manifest: &mut Manifest,
    write: impl AsyncFnOnce(RunTarget<'_>) -> Result<Vec<TableMeta>>,
) -> Result<()> {
    let shard: ShardId = manifest.shard;
    let dir = ShardPaths::of(shard).tables;
    let next_file = &mut manifest.next_file;
    let target = RunTarget {
        executor: Rc::clone(&copier.executor),
        fs: &*env.fs,
        dir: &dir,
        db_id: env.db_id,
        shard,
        ring_version: env.ring_version,
        next_file: &mut || {
            *next_file += 1;
            *next_file - 1
        },
        table_bytes: TABLE_BYTES,
        compression: Compression::default(),
        progress: None,
        extent: WriteExtent::Full,
    };
    let tables = write(target).await?;
    if !tables.is_empty() {
        manifest.runs.insert(0, tables);
    }
    Ok(())
}
