//! Crash recovery of one shard from its files: manifest, SSTables, write-ahead log and log buffer.
//!
//! Guards: a shard serves only after all its expected data was found intact. Leftovers of a crash
//! (SSTables that no manifest lists, an interrupted move of keys) are removed first.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Life, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::options::Options;
use corering_base::pending::Pending;
use corering_base::ring::Ring;
use corering_format::record::{VOID_LEN, encode_void};
use corering_runtime::{Clock, Executor, Fs};
use corering_txn::fate::VoidFrom;
use corering_wal::journal_file::Journaled;
use corering_wal::stage::{find_slots, open_stage};
use corering_wal::{Known, LogIdentity, LogReport, Recovered, SegmentDir, recover};

use super::keeper::Keeper;
use super::keeper::room::DiskRoom;
use super::replay::Replay;
use crate::pulse::{self, CopiedAt};

/// What recovery found and did on one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    pub log: LogReport,
    pub tables: u64,
    pub table_bytes: u64,
}

/// A shard that was recovered and is not serving yet.
pub struct Offline {
    pub shard: ShardId,
    pub paths: ShardPaths,
    pub executor: Rc<dyn Executor>,
    pub clock: Arc<dyn Clock>,
    pub ring: Arc<Ring>,
    pub ring_version: u64,
    pub hash_seed: u64,
    pub fs: Arc<dyn Fs>,
    pub keeper: Keeper,
    pub log_dir: SegmentDir,
    pub recovered: Recovered,
    /// The replayed contents of the log. Its active memtable takes the next writes.
    pub replay: Replay,
    pub report: ShardReport,
    /// At a follower whose last flush found the disk full: when to try again, by the monotonic clock.
    pub(super) flush_retry_ns: Option<u64>,
}

impl Offline {
    /// Applies the outcome of in-doubt cross-shard commits. The abort record is durable before this
    /// returns. Otherwise later commits would make the other shards appear to have settled a commit
    /// that was aborted here.
    pub async fn decide(&mut self, void_from: VoidFrom, life: Life) -> Result<()> {
        let settled = self.replay.undecided.settled_up_to();
        self.replay.decide(void_from);
        let Some(first) = void_from else { return Ok(()) };
        tracing::info!(shard = self.shard.0, %first, "discarding the log tail, which depends on a cross-shard commit that other shards do not have");
        let mut record = [0; VOID_LEN];
        encode_void(&mut record, first);
        self.recovered.append(&self.executor, &self.log_dir, life, settled, &record).await
    }
}

/// The environment that all shards of a database share during recovery.
#[derive(Clone)]
pub struct Home {
    pub fs: Arc<dyn Fs>,
    pub db_id: u64,
    pub life: Life,
    pub ring_version: u64,
    pub shards: u16,
    pub vnodes: u16,
    /// Chosen at random at each open, so that clients cannot pick keys that collide in hash tables.
    pub hash_seed: u64,
    /// Each log has a marker file that names its most recently started segment.
    pub is_noted: bool,
    /// Set if the files are a copy of a database that was not closed.
    pub copied: Option<CopiedAt>,
    /// The disk space that all shards need together.
    pub room: Arc<DiskRoom>,
    pub clock: Arc<dyn Clock>,
    pub options: Options,
}

impl Home {
    pub fn log_dir(&self, shard: ShardId) -> SegmentDir {
        SegmentDir {
            fs: Arc::clone(&self.fs),
            path: ShardPaths::of(shard).wal,
            id: LogIdentity { db_id: self.db_id, shard },
            segment_bytes: self.options.segment_bytes,
            history_bytes: self.options.log_kept_bytes(),
        }
    }
}

/// Durably creates the files of an empty shard, after removing any previous ones.
pub fn create_shard(home: &Home, shard: ShardId) -> Result<()> {
    let fs = &home.fs;
    let paths = ShardPaths::of(shard);
    remove_shard(fs, shard)?;
    for dir in [&paths.dir, &paths.wal, &paths.tables] {
        fs.create_dir(dir).map_err(|e| Error::io("create", fs.root().join(dir), e))?;
    }
    Keeper::create(home, shard)?;
    sync_dir(fs, &paths.dir)?;
    sync_dir(fs, Path::new(""))
}

pub fn sync_dir(fs: &Arc<dyn Fs>, dir: &Path) -> Result<()> {
    fs.sync_dir(dir).map_err(|e| Error::io("sync", fs.root().join(dir), e))
}

/// Removes a shard's directory with its contents, if it exists.
pub fn remove_shard(fs: &Arc<dyn Fs>, shard: ShardId) -> Result<()> {
    let paths = ShardPaths::of(shard);
    let shown = |path: &Path| fs.root().join(path);
    let present = |path: &Path| fs.exists(path).map_err(|e| Error::io("look for", shown(path), e));
    if !present(&paths.dir)? {
        return Ok(());
    }
    // Remove the manifest first: without it the other files have no meaning.
    for file in [&paths.manifest, &paths.stage, &paths.begun, &paths.pulse] {
        if present(file)? {
            fs.remove_file(file).map_err(|e| Error::io("remove", shown(file), e))?;
        }
    }
    for dir in [&paths.wal, &paths.tables] {
        if present(dir)? {
            for name in fs.list(dir).map_err(|e| Error::io("list", shown(dir), e))? {
                let path = dir.join(name);
                fs.remove_file(&path).map_err(|e| Error::io("remove", shown(&path), e))?;
            }
            fs.remove_dir(dir).map_err(|e| Error::io("remove", shown(dir), e))?;
        }
    }
    fs.remove_dir(&paths.dir).map_err(|e| Error::io("remove", shown(&paths.dir), e))?;
    sync_dir(fs, Path::new(""))
}

/// Checks that the last-segment marker exists if one was written. An interrupted copy may lack both
/// the marker and the segment.
fn check_note(home: &Home, paths: &ShardPaths) -> Result<()> {
    let shown = home.fs.root().join(&paths.begun);
    let is_expected = home.is_noted && home.life > Life(1);
    if is_expected && !home.fs.exists(&paths.begun).map_err(|e| Error::io("look for", &shown, e))? {
        return Err(Error::corrupt(shown, 0, "the file is missing, and log segments may be missing too"));
    }
    Ok(())
}

/// Refuses a log that was copied at a different time than the other files.
fn check_copy(home: &Home, copied: &CopiedAt, shard: ShardId, recovered: &Recovered) -> Result<()> {
    let (life, beat) = recovered.report.beat;
    let is_later = life == home.life && beat > copied.beat;
    let is_earlier = copied.durable.get(shard.index()).is_some_and(|durable| recovered.end < *durable);
    if is_later || is_earlier {
        return Err(pulse::refusal(recovered.segments.active.file.path()));
    }
    Ok(())
}

/// Recovers a shard from its files.
pub async fn recover_shard(
    home: &Home,
    journaled: Pending<Arc<Journaled>>,
    shard: ShardId,
    clock: Arc<dyn Clock>,
    executor: Rc<dyn Executor>,
) -> Result<Offline> {
    let ring = Arc::new(Ring::new(home.shards, home.vnodes));
    let paths = ShardPaths::of(shard);
    let keeper = Keeper::load(home, shard)?;
    let log_dir = home.log_dir(shard);
    check_note(home, &paths)?;
    let mut known_to_journal = None;
    let staged = async |end| {
        let journaled = known_to_journal.insert(journaled.await?);
        let stage = open_stage(&home.fs, &paths.stage)?;
        let slots = find_slots(&stage, log_dir.id, home.life, end);
        let bytes_staged: u64 = slots.iter().map(|slot| slot.payload.len() as u64).sum();
        let batches = journaled.join(shard, end, slots);
        let bytes: u64 = batches.iter().map(|batch| batch.payload.len() as u64).sum();
        // After a process is killed, its log buffer, if there is one, holds at least everything
        // that its journal does.
        let is_journal_later = !stage.is_empty() && bytes > bytes_staged;
        if home.copied.is_some() && is_journal_later {
            return Err(pulse::refusal(home.fs.root().join(&paths.stage)));
        }
        Ok(batches)
    };
    let mut replay = Replay::new(shard, keeper.max_commit(), home.options.memtable_bytes, home.hash_seed);
    let from = keeper.replay_from();
    let known = Known { from, durable_floor: from, life: home.life };
    let recovered =
        recover(&executor, &log_dir, known, staged, &mut |frames, to_come| replay.apply(frames, to_come)).await?;
    if let Some(what) = known_to_journal.and_then(|journaled| journaled.missing(shard, recovered.end)) {
        let active = &recovered.segments.active;
        return Err(Error::corrupt(active.file.path(), active.file_offset(recovered.end), what));
    }
    if let Some(copied) = &home.copied {
        check_copy(home, copied, shard, &recovered)?;
    }
    let (tables, table_bytes) = keeper.size();
    let report = ShardReport { log: recovered.report.clone(), tables, table_bytes };
    Ok(Offline {
        shard,
        paths,
        executor,
        clock,
        ring,
        ring_version: home.ring_version,
        hash_seed: home.hash_seed,
        fs: Arc::clone(&home.fs),
        keeper,
        log_dir,
        recovered,
        replay,
        report,
        flush_retry_ns: None,
    })
}
