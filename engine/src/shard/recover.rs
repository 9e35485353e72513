//! Crash recovery of one shard from its files: manifest, SSTables, write-ahead log and log buffer.
//!
//! Guards: a shard serves only after all its expected data was found intact. Leftovers of a crash
//! (SSTables that no manifest lists, an interrupted move of keys) are removed first.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Epoch, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::options::Options;
use corering_base::pending::Pending;
use corering_base::ring::Ring;
use corering_base::slots::SlotRange;
use corering_format::record::{ABORT_LEN, encode_abort};
use corering_runtime::{Clock, Executor, Fs};
use corering_txn::outcome::AbortFrom;
use corering_wal::journal_file::JournalContents;
use corering_wal::log_buffer::{find_slots, fits_every_slot, is_complete, open_log_buffer};
use corering_wal::{LogIdentity, LogReport, RecoveredLog, ReplayBounds, SegmentDir, recover};

use super::replay::Replay;
use super::table_manager::TableManager;
use super::table_manager::disk_budget::DiskBudget;
use crate::copy_detector::{self, CopyPoint};

/// What recovery found and did on one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    pub log: LogReport,
    pub tables: u64,
    pub table_bytes: u64,
}

/// A shard that was recovered and is not serving yet.
pub struct OfflineShard {
    pub shard: ShardId,
    pub paths: ShardPaths,
    pub executor: Rc<dyn Executor>,
    pub clock: Arc<dyn Clock>,
    pub ring: Arc<Ring>,
    pub ring_version: u64,
    pub hash_seed: u64,
    pub skips_damage: bool,
    pub fs: Arc<dyn Fs>,
    pub table_manager: Rc<TableManager>,
    pub log_dir: SegmentDir,
    pub recovered: RecoveredLog,
    /// The replayed contents of the log. Its active memtable takes the next writes.
    pub replay: Replay,
    pub report: ShardReport,
}

impl OfflineShard {
    /// Applies the outcome of in-doubt cross-shard commits. The abort record is durable before this
    /// returns. Otherwise later commits would make the other shards appear to have settled a commit
    /// that was aborted here.
    pub async fn resolve_in_doubt(&mut self, abort_from: AbortFrom, epoch: Epoch) -> Result<()> {
        let settled = self.replay.in_doubt.settled_up_to();
        self.replay.resolve_in_doubt(abort_from);
        if let Some((id, version)) = self.take_load_marker()? {
            // Replay started at the marker, so the memtables have only later commits.
            self.table_manager.add_logged_load(&self.executor, id, version).await?;
        }
        let Some(first) = abort_from else { return Ok(()) };
        tracing::info!(shard = self.shard.0, %first, "discarding the log tail, which depends on a cross-shard commit that other shards do not have");
        let mut record = [0; ABORT_LEN];
        encode_abort(&mut record, first);
        self.recovered.append(&self.executor, &self.log_dir, epoch, settled, &record).await
    }
}

/// The environment that all shards of a database share during recovery.
#[derive(Clone)]
pub struct ShardEnv {
    pub fs: Arc<dyn Fs>,
    pub db_id: u64,
    pub epoch: Epoch,
    pub ring_version: u64,
    /// The superblock's `history_after`, which decides the outcome of an interrupted bulk load.
    pub history_after: CommitTs,
    pub shards: u16,
    pub vnodes: u16,
    pub slots: Option<SlotRange>,
    /// Chosen at random at each open, so that clients cannot pick keys that collide in hash tables.
    pub hash_seed: u64,
    /// Each log has a marker file that names its most recently started segment.
    pub has_segment_marker: bool,
    /// Set if the files are a copy of a database that was not closed.
    pub copied: Option<CopyPoint>,
    /// The disk space that all shards need together.
    pub disk_space: Arc<DiskBudget>,
    pub value_separation: ValueSeparation,
    pub clock: Arc<dyn Clock>,
    pub options: Options,
}

/// Decides whether new large values go to value tables. A replica sends its tables to the others,
/// so all of them must be able to read these.
#[derive(Clone, Default)]
pub struct ValueSeparation(Arc<OnceLock<Box<dyn Fn() -> bool + Send + Sync>>>);

impl ValueSeparation {
    /// Without a call, values are never separated. Only the first call counts.
    pub fn enable_if(&self, condition: impl Fn() -> bool + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(condition));
    }

    pub fn is_enabled(&self) -> bool {
        self.0.get().is_some_and(|condition| condition())
    }
}

impl ShardEnv {
    pub fn log_dir(&self, shard: ShardId) -> SegmentDir {
        SegmentDir {
            fs: Arc::clone(&self.fs),
            path: ShardPaths::of(shard).wal,
            id: LogIdentity { db_id: self.db_id, shard },
            segment_bytes: self.options.segment_bytes,
            history_bytes: self.options.log_retained_bytes(),
        }
    }
}

/// Durably creates the files of an empty shard, after removing any previous ones.
pub fn create_shard(env: &ShardEnv, shard: ShardId) -> Result<()> {
    let fs = &env.fs;
    let paths = ShardPaths::of(shard);
    remove_shard(fs, shard)?;
    for dir in [&paths.dir, &paths.wal, &paths.tables] {
        fs.create_dir(dir).map_err(|e| Error::io("create", fs.root().join(dir), e))?;
    }
    TableManager::create(env, shard)?;
    sync_dir(fs, &paths.dir)?;
    sync_dir(fs, Path::new(""))
}

pub fn sync_dir(fs: &Arc<dyn Fs>, dir: &Path) -> Result<()> {
    fs.sync_dir(dir).map_err(|e| Error::io("sync", fs.root().join(dir), e))
}

/// Removes a shard's directory with its contents, if it exists.
pub fn remove_shard(fs: &Arc<dyn Fs>, shard: ShardId) -> Result<()> {
    let paths = ShardPaths::of(shard);
    let full_path = |path: &Path| fs.root().join(path);
    let present = |path: &Path| fs.exists(path).map_err(|e| Error::io("look for", full_path(path), e));
    if !present(&paths.dir)? {
        return Ok(());
    }
    // Remove the manifest first: without it the other files have no meaning.
    for file in [&paths.manifest, &paths.log_buffer, &paths.segment_marker, &paths.copy_detector] {
        if present(file)? {
            fs.remove_file(file).map_err(|e| Error::io("remove", full_path(file), e))?;
        }
    }
    for dir in [&paths.wal, &paths.tables] {
        if present(dir)? {
            for name in fs.list(dir).map_err(|e| Error::io("list", full_path(dir), e))? {
                let path = dir.join(name);
                fs.remove_file(&path).map_err(|e| Error::io("remove", full_path(&path), e))?;
            }
            fs.remove_dir(dir).map_err(|e| Error::io("remove", full_path(dir), e))?;
        }
    }
    fs.remove_dir(&paths.dir).map_err(|e| Error::io("remove", full_path(&paths.dir), e))?;
    sync_dir(fs, Path::new(""))
}

/// Refuses a log that was copied at a different time than the other files.
fn check_copy(env: &ShardEnv, copied: &CopyPoint, shard: ShardId, recovered: &RecoveredLog) -> Result<()> {
    let (epoch, counter) = recovered.report.beat;
    let is_later = epoch == env.epoch && counter > copied.counter;
    let is_earlier = copied.durable.get(shard.index()).is_some_and(|durable| recovered.end < *durable);
    if is_later || is_earlier {
        return Err(copy_detector::inconsistent_copy_error(recovered.segments.active.file.path()));
    }
    Ok(())
}

/// Recovers a shard from its files.
pub async fn recover_shard(
    env: &ShardEnv,
    journaled: Pending<Arc<JournalContents>>,
    shard: ShardId,
    clock: Arc<dyn Clock>,
    executor: Rc<dyn Executor>,
) -> Result<OfflineShard> {
    let ring = Arc::new(Ring::new(env.shards, env.vnodes).with_slots(env.slots));
    let paths = ShardPaths::of(shard);
    let table_manager = Rc::new(TableManager::load(env, shard)?);
    let log_dir = env.log_dir(shard);
    corering_wal::segment_marker::check_exists(&*env.fs, &paths.segment_marker, env.has_segment_marker, env.epoch)?;
    let mut journal_contents = None;
    let read_buffered = async |end| {
        let journaled = journal_contents.insert(journaled.await?);
        let log_buffer = open_log_buffer(&env.fs, &paths.log_buffer)?;
        let slots = find_slots(&log_buffer, log_dir.id, env.epoch, end);
        let buffered: BTreeMap<_, _> = slots.iter().map(|slot| (slot.lsn, slot.payload.len())).collect();
        let batches = journaled.merge_with_buffer(shard, end, slots);
        // After a process is killed, its log buffer, if it is complete, holds at least everything
        // that its journal does, except for records that were too long for a slot.
        let is_journal_later = is_complete(&log_buffer)
            && batches.iter().any(|batch| match buffered.get(&batch.lsn) {
                Some(len) => *len < batch.payload.len(),
                None => fits_every_slot(&log_buffer, batch),
            });
        if env.copied.is_some() && is_journal_later {
            return Err(copy_detector::inconsistent_copy_error(env.fs.root().join(&paths.log_buffer)));
        }
        Ok(batches)
    };
    let mut replay = Replay::new(shard, table_manager.max_commit(), env.options.memtable_bytes, env.hash_seed);
    let from = table_manager.replay_from();
    let bounds = ReplayBounds { from, durable_floor: from, epoch: env.epoch };
    let recovered =
        recover(&executor, &log_dir, bounds, read_buffered, &mut |frames, to_come| replay.apply(frames, to_come))
            .await?;
    if let Some(what) = journal_contents.and_then(|journaled| journaled.describe_loss(shard, recovered.end)) {
        let active = &recovered.segments.active;
        return Err(Error::corrupt(active.file.path(), active.file_offset(recovered.end), what));
    }
    if let Some(copied) = &env.copied {
        check_copy(env, copied, shard, &recovered)?;
    }
    let (tables, table_bytes) = table_manager.size();
    let report = ShardReport { log: recovered.report.clone(), tables, table_bytes };
    Ok(OfflineShard {
        shard,
        paths,
        executor,
        clock,
        ring,
        ring_version: env.ring_version,
        hash_seed: env.hash_seed,
        skips_damage: env.options.skip_damaged_blocks,
        fs: Arc::clone(&env.fs),
        table_manager,
        log_dir,
        recovered,
        replay,
        report,
    })
}

// Former name.
#[doc(hidden)]
pub use self::{OfflineShard as Offline, ShardEnv as Home};
