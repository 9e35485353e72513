//! Opens a database: finds or creates it, recovers all shards in parallel, resolves what a crash
//! left, and starts serving.
//!
//! Guards: a directory is open at most once. Nothing is served until every shard is fully recovered
//! and the new epoch is durable.
//! Crash leaves: at any point, a database that the next open accepts. Each module here says what
//! may be incomplete.

mod create;
mod fates;
pub mod following;
mod moving;
mod redo;
pub mod reshard;
mod serve;
mod threads;

use std::any::Any;
use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::layout::LOCK_FILE;
use corering_base::options::Options;
use corering_runtime::{Clock, Host, LockError, OpenMode};
use corering_wal::journal_file::{JournalFile, Journaled};
pub use create::remove_strange_shards;
use serve::Beginning;
pub use serve::{Running, Serving};
use threads::{Started, leave, start_shards};

use crate::pulse;
use crate::report::Found;
use crate::root::Root;
use crate::shard::recover::Home;

/// The lock on a database's directory.
type Lock = Box<dyn Any + Send + Sync>;

/// A database whose shards are recovered. No new data has been written yet.
struct ReadBack {
    lock: Lock,
    root: Arc<Root>,
    home: Home,
    started: Vec<Started>,
}

/// Opens the database of a host, real or simulated.
pub async fn open(host: &Arc<dyn Host>, options: Options) -> Result<Serving> {
    let ReadBack { lock, root, mut home, mut started } = read_back(host, options, host.clock(), None).await?;
    match begin(host, &mut home, &root, &mut started).await {
        Ok(beginning) => serve::serve(host, &home.options, root, beginning, started, lock).await,
        Err(error) => {
            leave(started).await;
            Err(error)
        }
    }
}

fn lock(host: &Arc<dyn Host>) -> Result<Lock> {
    let fs = host.fs();
    let path = fs.root();
    fs.lock(Path::new(LOCK_FILE)).map_err(|e| match e {
        LockError::Held { pid } => Error::Locked { path: path.clone(), holder_pid: pid },
        LockError::Io(e) => Error::io("lock", path.join(LOCK_FILE), e),
    })
}

/// Locks the database and recovers its shards. Values expire by `time`; at a replica, by
/// `group_clock` until it becomes leader.
async fn read_back(
    host: &Arc<dyn Host>,
    options: Options,
    time: Arc<dyn Clock>,
    group_clock: Option<Arc<dyn Clock>>,
) -> Result<ReadBack> {
    options.check()?;
    let fs = host.fs();
    let lock = lock(host)?;
    let (mirror, superblock) = create::find_or_create(host, &options)?;
    following::check_kind(&fs, &superblock, group_clock.is_some())?;
    let root = Arc::new(Root::new(host, time, mirror, superblock));
    let options = options.fitted(options.shards.unwrap_or(0).max(superblock.shards), host.memory());
    let copied = if root.is_copy() { pulse::judge(&fs, superblock.life, superblock.shards)? } else { None };
    let is_copy = copied.is_some();
    if is_copy && superblock.is_copy_of_group {
        return Err(following::refuse_copied(&fs));
    }
    create::remove_strange_shards(&fs, superblock.shards)?;
    let home = Home {
        fs: Arc::clone(&fs),
        db_id: superblock.db_id,
        life: superblock.life,
        ring_version: superblock.ring_version,
        shards: superblock.shards,
        vnodes: superblock.vnodes,
        hash_seed: host.random_u64(),
        is_noted: superblock.is_noted,
        copied,
        room: Arc::default(),
        clock: group_clock.unwrap_or_else(|| root.clock()),
        options,
    };
    let read_journal = || Journaled::read(&fs, superblock.journal_salt, superblock.life, OpenMode::Direct);
    let started = start_shards(host, &home, 0..superblock.shards, read_journal).await;
    let started = started.map_err(|error| if is_copy { pulse::explain(error) } else { error })?;
    Ok(ReadBack { lock, root, home, started })
}

/// Brings the recovered shards to a consistent state and starts a new epoch.
async fn begin(host: &Arc<dyn Host>, home: &mut Home, root: &Root, started: &mut Vec<Started>) -> Result<Beginning> {
    let life_before = home.life;
    let mut found = Found { decided: fates::decide(root, home, started).await?, resharded: None };
    let shards = root.record().shards;
    let wanted = home.options.shards.unwrap_or(shards);
    if wanted != shards {
        found.resharded = Some(reshard::run(host, home, root, started, wanted).await?);
    }
    // From here on, new data is written under an epoch that nothing on disk has yet.
    let last = started.iter().map(|shard| shard.opened.max_commit).max().unwrap_or(CommitTs::ZERO);
    let journal = JournalFile::prepare(&home.fs, home.options.segment_bytes).unwrap_or_else(|error| {
        tracing::warn!(%error, "the journal is unavailable; each log will sync its own writes");
        None
    });
    // Differs from the salts of earlier epochs, even if the random source repeats. Zero means no
    // journal.
    let salt = journal.as_ref().map_or(0, |_| host.random_u64().wrapping_add(life_before.0).max(1));
    let (_, start) = root.begin_life(last, salt)?;
    Ok(Beginning { start, journal, found, entries: None })
}
