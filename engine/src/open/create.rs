//! Loads the superblock of a database that is being opened, or creates the database if there is
//! none.
//!
//! Guards: a directory becomes a database with its superblock, which is written last. A directory
//! with shards, whose superblock is missing or empty, is refused, unless it has the marker of an
//! interrupted creation.
//! Crash leaves: the marker, some shards, a superblock without a valid copy. The next open removes
//! them and creates the database again.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Epoch, ShardId};
use corering_base::layout::{CREATING_FILE, SUPERBLOCK_FILE, parse_shard_dir};
use corering_base::now::SetBacks;
use corering_base::options::{Options, Unfinished};
use corering_base::ring::VNODES;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::{Fs, Host, OpenMode};

use crate::backup;
use crate::shard::recover::{ShardEnv, create_shard, remove_shard, sync_dir};

/// Loads the superblock, creating the database if there is none.
pub fn find_or_create(host: &Arc<dyn Host>, options: &Options) -> Result<(MirrorFile, Superblock)> {
    let fs = host.fs();
    let path = Path::new(SUPERBLOCK_FILE);
    let full_path = fs.root().join(path);
    crate::destroy::check_not_destroyed(&fs)?;
    if options.finishes != Some(Unfinished::Salvage) {
        backup::check_not_salvaging(&fs)?;
    }
    let exists = fs.exists(path).map_err(|e| Error::io("look for", &full_path, e))?;
    if exists && let (mirror, Some(bytes)) = MirrorFile::load(&fs, path)? {
        backup::check_openable(&fs, true)?;
        if options.error_if_exists {
            return Err(Error::invalid(format!("{} already holds a database", fs.root().display())));
        }
        let superblock = Superblock::decode(&bytes)
            .map_err(|e| Error::Incompatible { path: full_path.clone(), what: e.to_string() })?;
        // Beside the marker, later damage to the superblock would pass for an interrupted creation.
        if creation_was_interrupted(&fs)? {
            remove_marker(&fs)?;
        }
        return Ok((mirror, superblock));
    }
    backup::check_openable(&fs, false)?;
    if let Some(shard_dir) = first_shard_dir(&fs)?
        && !creation_was_interrupted(&fs)?
    {
        let state = if exists { "empty" } else { "missing" };
        return Err(Error::corrupt(full_path, 0, format!("the superblock is {state}, but {shard_dir} exists")));
    }
    if exists {
        // Creation was interrupted before anything was acknowledged.
        fs.remove_file(path).map_err(|e| Error::io("remove", &full_path, e))?;
    }
    if !options.create_if_missing {
        return Err(Error::invalid(format!("{} holds no database, and must_exist is set", fs.root().display())));
    }
    create_database(host, options)
}

fn creation_was_interrupted(fs: &Arc<dyn Fs>) -> Result<bool> {
    let path = Path::new(CREATING_FILE);
    fs.exists(path).map_err(|e| Error::io("look for", fs.root().join(path), e))
}

fn first_shard_dir(fs: &Arc<dyn Fs>) -> Result<Option<String>> {
    let names = fs.list(Path::new("")).map_err(|e| Error::io("list", fs.root(), e))?;
    Ok(names.into_iter().find(|name| parse_shard_dir(name).is_some()))
}

pub(super) fn new_superblock(host: &Arc<dyn Host>, shards: u16) -> Superblock {
    Superblock {
        db_id: host.random_u64(),
        epoch: Epoch(1),
        ring_version: 1,
        vnodes: VNODES,
        shards,
        reserved_commits: CommitTs::ZERO,
        unsynced_lease_ms: 0,
        boot: host.boot(),
        history_after: CommitTs::ZERO,
        sessions_lost: CommitTs::ZERO,
        sessions_lost_boot: 0,
        journal_salt: 0,
        file_identity: 0,
        latest_ms: 0,
        set_backs: SetBacks::default(),
        has_segment_markers: true,
        needs_0_2: false,
        is_replica: false,
        slots: None,
    }
}

/// Creates a database: the marker file, the shards, and last the superblock, which commits the
/// creation.
fn create_database(host: &Arc<dyn Host>, options: &Options) -> Result<(MirrorFile, Superblock)> {
    let fs = host.fs();
    let shards = options.initial_shards(host.processor_count());
    let superblock = new_superblock(host, shards);
    let marker = Path::new(CREATING_FILE);
    if !creation_was_interrupted(&fs)? {
        fs.open(marker, OpenMode::CreateNew).map_err(|e| Error::io("create", fs.root().join(marker), e))?;
    }
    // Also for an existing marker: its creator may have been killed before the directory sync.
    sync_dir(&fs, Path::new(""))?;
    remove_orphan_shards(&fs, 0)?;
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
        has_segment_marker: false,
        copied: None,
        disk_space: Arc::default(),
        value_separation: Default::default(),
        clock: host.clock(),
        options: options.clone(),
    };
    for shard in 0..shards {
        create_shard(&home, ShardId(shard))?;
    }
    let mut mirror = MirrorFile::create(&fs, Path::new(SUPERBLOCK_FILE))?;
    mirror.save(&superblock.encode())?;
    remove_marker(&fs)?;
    Ok((mirror, superblock))
}

fn remove_marker(fs: &Arc<dyn Fs>) -> Result<()> {
    let marker = Path::new(CREATING_FILE);
    fs.remove_file(marker).map_err(|e| Error::io("remove", fs.root().join(marker), e))?;
    sync_dir(fs, Path::new(""))
}

/// Removes the directories of shards outside the current ring, left by an interrupted or not fully
/// cleaned up resharding.
pub fn remove_orphan_shards(fs: &Arc<dyn Fs>, shards: u16) -> Result<()> {
    let names = fs.list(Path::new("")).map_err(|e| Error::io("list", fs.root(), e))?;
    for shard in names.iter().filter_map(|name| parse_shard_dir(name)).filter(|shard| shard.0 >= shards) {
        remove_shard(fs, shard)?;
    }
    Ok(())
}
