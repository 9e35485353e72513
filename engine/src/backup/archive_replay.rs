//! Point-in-time recovery: replays the log archive on top of a restored backup.
//!
//! Guards: the result is a state that the original had, with every commit up to one number. If a
//! commit may be missing, the restore fails.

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
use corering_format::manifest::Manifest;
use corering_format::placement::routing_key;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_format::record::RecordRef;
use corering_lsm::compaction::{Retention, RunTarget, TABLE_BYTES, WriteExtent, write_run};
use corering_lsm::source::Source;
use corering_lsm::{KeyOrder, MemWriter, NewVersion};
use corering_runtime::{Fs, OpenMode};

use super::archive_file::{ArchiveFile, DamagedFrame, LaterSeal, list_archive_files, read_frame, scan_archive_file};
use super::copier::TableCopier;
use crate::shard::recover::ShardEnv;

/// Bytes collected per shard before they are written as tables.
const MEMTABLE_BYTES: u64 = 32 << 20;

/// Seals are a second apart, so the last one represents the state for that long.
const SEAL_INTERVAL_MS: u64 = 1000;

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
        for (path, after) in files {
            let file = scan_archive_file(fs, db_id, path, after, until_ms.unwrap_or(u64::MAX))?;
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
            // Later files are of no use, even if the clock was set back.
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
            // One seal may be late, or be missing because the process was killed.
            Some(later) if later.covers_interval && later.upto > self.at && lag_ms >= 2 * SEAL_INTERVAL_MS => {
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
        let mut commits = 0;
        for (archived, before) in &self.files {
            let full_path = self.fs.root().join(&archived.path);
            let file =
                self.fs.open(&archived.path, OpenMode::Read).map_err(|error| Error::io("open", &full_path, error))?;
            let mut at = 0;
            while at < archived.sealed_len {
                let Some(frame) = read_frame(&*file, at)? else {
                    return Err(Error::corrupt(full_path, at, "the file changed while it was read"));
                };
                let decoded = decode(&frame).map_err(|damage| damage.in_file(&full_path, at))?;
                if let ArchiveFrame::Records(records) = decoded {
                    for record in records {
                        let bad = |bad| Error::corrupt(&full_path, at, format!("{bad}"));
                        let record = RecordRef::decode(record).map_err(bad)?;
                        let ts = record.commit_ts;
                        if ts <= *before || ts > self.at {
                            continue;
                        }
                        commits += 1;
                        let insert = |op: corering_format::record::OpRef<'_>| {
                            let shard = ring.owner_of_key(routing_key(op.keyspace, op.key));
                            let version = NewVersion { ts, op: op.change };
                            let all = op.keyspace == RANGE_TOMBSTONES;
                            let shards = if all { &mut memory[..] } else { &mut memory[shard.index()..=shard.index()] };
                            shards.iter_mut().for_each(|memory| memory.insert(op.keyspace, op.key, version));
                        };
                        record.for_each(insert).map_err(bad)?;
                    }
                }
                at += frame.len() as u64;
                for shard in 0..memory.len() {
                    if memory[shard].bytes() >= MEMTABLE_BYTES {
                        let full = std::mem::replace(&mut memory[shard], new());
                        flush_memtable(copier, env, &mut manifests[shard], full, now_ms).await?;
                    }
                }
            }
        }
        for (last, manifest) in memory.into_iter().zip(manifests) {
            flush_memtable(copier, env, manifest, last, now_ms).await?;
        }
        Ok(commits)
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
    let shard: ShardId = manifest.shard;
    let retention =
        Retention { snapshots: &[], bottommost: manifest.runs.is_empty(), now: Now::at_ms(now_ms), filter: None };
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
    let written = write_run(&[Source::Memtable(memtable)], target, &retention).await?;
    if !written.tables.is_empty() {
        manifest.runs.insert(0, written.tables);
    }
    Ok(())
}
