//! Opens a database: finds or creates it, recovers all shards in parallel, resolves what a crash
//! left, and starts serving.
//!
//! Guards: a directory is open at most once. Nothing is served until every shard is fully recovered
//! and the new epoch is durable.
//! Crash leaves: at any point, a database that the next open accepts. Each module here says what
//! may be incomplete.

mod commit_outcomes;
mod create;
pub mod follower;
pub mod placeholder;
mod redo;
pub mod reshard;
mod reshard_steps;
mod serve;
mod threads;

use std::any::Any;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::layout::LOCK_FILE;
use corering_base::options::Options;
use corering_runtime::{Clock, Host, LockError, OpenMode};
use corering_wal::journal_file::{JournalContents, JournalFile};
pub use create::remove_orphan_shards;
use serve::EpochStart;
pub use serve::{OpenDb, RunningShards};
use threads::{ShardWorker, start_shards, stop_shards};

use crate::copy_detector;
use crate::report::RecoveryOutcome;
use crate::root::Root;
use crate::shard::recover::ShardEnv;

/// The lock on a database's directory.
type DirLock = Box<dyn Any + Send + Sync>;

/// Boxed, because each crate that polls an unboxed future compiles all of it again.
type Opening<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// A database whose shards are recovered. No new data has been written yet.
struct RecoveredDb {
    lock: DirLock,
    root: Arc<Root>,
    home: ShardEnv,
    workers: Vec<ShardWorker>,
}

/// Opens the database of a host, real or simulated.
pub fn open(host: &Arc<dyn Host>, options: Options) -> Opening<'_, OpenDb> {
    Box::pin(recover_and_serve(host, options))
}

async fn recover_and_serve(host: &Arc<dyn Host>, options: Options) -> Result<OpenDb> {
    let RecoveredDb { lock, root, mut home, mut workers } = recover_database(host, options, host.clock(), None).await?;
    match start_epoch(host, &mut home, &root, &mut workers).await {
        Ok(epoch_start) => serve::serve(host, &home.options, root, epoch_start, workers, lock).await,
        Err(error) => {
            stop_shards(workers).await;
            Err(error)
        }
    }
}

fn lock_directory(host: &Arc<dyn Host>) -> Result<DirLock> {
    let fs = host.fs();
    let path = fs.root();
    fs.lock(Path::new(LOCK_FILE)).map_err(|e| match e {
        LockError::Held { pid } => Error::Locked { path: path.clone(), holder_pid: pid },
        LockError::Io(e) => Error::io("lock", path.join(LOCK_FILE), e),
    })
}

/// Locks the database and recovers its shards. Values expire by `time`; at a replica, by
/// `group_clock` until it becomes leader.
async fn recover_database(
    host: &Arc<dyn Host>,
    options: Options,
    time: Arc<dyn Clock>,
    group_clock: Option<Arc<dyn Clock>>,
) -> Result<RecoveredDb> {
    options.check()?;
    let fs = host.fs();
    let lock = lock_directory(host)?;
    crate::encryption::check_unlocked(&fs)?;
    if options.encryption_key.is_some() && fs.cipher().is_none() {
        return Err(Error::invalid("an encrypted replica needs the host that `encryption::unlock` returns"));
    }
    let (mirror, superblock) = create::find_or_create(host, &options)?;
    follower::check_kind(&fs, &superblock, group_clock.is_some())?;
    let root = Arc::new(Root::new(host, time, mirror, superblock));
    let options = options.fitted(options.shards.unwrap_or(0).max(superblock.shards), host.memory());
    let copied =
        if root.is_copy() { copy_detector::check_copy(&fs, superblock.epoch, superblock.shards)? } else { None };
    let is_copy = copied.is_some();
    if is_copy && superblock.is_replica {
        return Err(follower::copied_replica_error(&fs));
    }
    create::remove_orphan_shards(&fs, superblock.shards)?;
    let home = ShardEnv {
        fs: Arc::clone(&fs),
        db_id: superblock.db_id,
        epoch: superblock.epoch,
        ring_version: superblock.ring_version,
        history_after: superblock.history_after,
        shards: superblock.shards,
        vnodes: superblock.vnodes,
        slots: superblock.slots,
        hash_seed: host.random_u64(),
        has_segment_marker: superblock.has_segment_markers,
        copied,
        disk_space: Arc::default(),
        value_separation: Default::default(),
        clock: group_clock.unwrap_or_else(|| root.clock()),
        options,
    };
    if !superblock.is_replica {
        home.value_separation.enable_if(|| true);
    }
    let read_journal = || JournalContents::read(&fs, superblock.journal_salt, superblock.epoch, OpenMode::Direct);
    let workers = start_shards(host, &home, 0..superblock.shards, read_journal).await;
    let workers = workers.map_err(|error| if is_copy { copy_detector::add_copy_advice(error) } else { error })?;
    Ok(RecoveredDb { lock, root, home, workers })
}

/// Brings the recovered shards to a consistent state and starts a new epoch.
async fn start_epoch(
    host: &Arc<dyn Host>,
    home: &mut ShardEnv,
    root: &Root,
    workers: &mut Vec<ShardWorker>,
) -> Result<EpochStart> {
    let previous_epoch = home.epoch;
    let mut found = RecoveryOutcome { decided: commit_outcomes::resolve(root, home, workers).await?, resharded: None };
    let shards = root.record().shards;
    let wanted = home.options.shards.unwrap_or(shards);
    if wanted != shards {
        found.resharded = Some(reshard::run(host, home, root, workers, wanted).await?);
    }
    // From here on, new data is written under an epoch that nothing on disk has yet.
    let last = workers.iter().map(|shard| shard.opened.max_commit).max().unwrap_or(CommitTs::ZERO);
    let journal = JournalFile::prepare(&home.fs, home.options.segment_bytes).unwrap_or_else(|error| {
        tracing::warn!(%error, "the journal is unavailable; each log will sync its own writes");
        None
    });
    // Differs from the salts of earlier epochs, even if the random source repeats. Zero means no
    // journal.
    let salt = journal.as_ref().map_or(0, |_| host.random_u64().wrapping_add(previous_epoch.0).max(1));
    let begin = if home.options.read_only { Root::begin_read_only_epoch } else { Root::begin_epoch };
    let (_, start) = begin(root, last, salt)?;
    Ok(EpochStart { start, journal, found, entries: None })
}
