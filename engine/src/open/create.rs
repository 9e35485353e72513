//! Loads the superblock of a database that is being opened, or creates the database if there is
//! none.
//!
//! Guards: a directory becomes a database with its superblock, which is written last. A directory
//! with shards and no superblock is refused, unless it has the marker of an interrupted creation.
//! Crash leaves: the marker, some shards, a superblock without a valid copy. The next open removes
//! them and creates the database again.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Life, ShardId};
use corering_base::layout::{CREATING_FILE, SUPERBLOCK_FILE, parse_shard_dir};
use corering_base::now::SetBacks;
use corering_base::options::Options;
use corering_base::ring::VNODES;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::{Fs, Host, OpenMode};

use crate::backup;
use crate::shard::recover::{Home, create_shard, remove_shard, sync_dir};

/// Loads the superblock, creating the database if there is none.
pub fn find_or_create(host: &Arc<dyn Host>, options: &Options) -> Result<(MirrorFile, Superblock)> {
    let fs = host.fs();
    let path = Path::new(SUPERBLOCK_FILE);
    let shown = fs.root().join(path);
    if fs.exists(path).map_err(|e| Error::io("look for", &shown, e))? {
        let (mirror, record) = MirrorFile::load(&fs, path)?;
        backup::check_opening(&fs, record.is_some())?;
        if let Some(bytes) = record {
            if options.error_if_exists {
                return Err(Error::invalid(format!("{} already holds a database", fs.root().display())));
            }
            let superblock = Superblock::decode(&bytes)
                .map_err(|e| Error::Incompatible { path: shown.clone(), what: e.to_string() })?;
            return Ok((mirror, superblock));
        }
        // Creation was interrupted before anything was acknowledged.
        drop(mirror);
        fs.remove_file(path).map_err(|e| Error::io("remove", &shown, e))?;
    } else {
        backup::check_opening(&fs, false)?;
        if let Some(strange) = first_shard_dir(&fs)?
            && !creation_was_interrupted(&fs)?
        {
            return Err(Error::corrupt(shown, 0, format!("the superblock is missing, but {strange} exists")));
        }
    }
    if !options.create_if_missing {
        return Err(Error::invalid(format!("{} holds no database, and must_exist is set", fs.root().display())));
    }
    create_root(host, options)
}

fn creation_was_interrupted(fs: &Arc<dyn Fs>) -> Result<bool> {
    let path = Path::new(CREATING_FILE);
    fs.exists(path).map_err(|e| Error::io("look for", fs.root().join(path), e))
}

fn first_shard_dir(fs: &Arc<dyn Fs>) -> Result<Option<String>> {
    let names = fs.list(Path::new("")).map_err(|e| Error::io("list", fs.root(), e))?;
    Ok(names.into_iter().find(|name| parse_shard_dir(name).is_some()))
}

/// Creates a database: the marker file, the shards, and last the superblock, which commits the
/// creation.
fn create_root(host: &Arc<dyn Host>, options: &Options) -> Result<(MirrorFile, Superblock)> {
    let fs = host.fs();
    let shards = options.shards_of_new(host.processor_count());
    let superblock = Superblock {
        db_id: host.random_u64(),
        life: Life(1),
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
        place: 0,
        latest_ms: 0,
        set_backs: SetBacks::default(),
        is_noted: true,
        is_copy_of_group: false,
    };
    let mark = Path::new(CREATING_FILE);
    let io = |op, path: &Path, e| Error::io(op, fs.root().join(path), e);
    if !creation_was_interrupted(&fs)? {
        fs.open(mark, OpenMode::CreateNew).map_err(|e| io("create", mark, e))?;
    }
    // Also for an existing marker: its creator may have been killed before the directory sync.
    sync_dir(&fs, Path::new(""))?;
    remove_strange_shards(&fs, 0)?;
    let home = Home {
        fs: Arc::clone(&fs),
        db_id: superblock.db_id,
        life: superblock.life,
        ring_version: superblock.ring_version,
        shards: superblock.shards,
        vnodes: superblock.vnodes,
        hash_seed: host.random_u64(),
        is_noted: false,
        copied: None,
        room: Arc::default(),
        clock: host.clock(),
        options: options.clone(),
    };
    for shard in 0..shards {
        create_shard(&home, ShardId(shard))?;
    }
    let mut mirror = MirrorFile::create(&fs, Path::new(SUPERBLOCK_FILE))?;
    mirror.save(&superblock.encode())?;
    fs.remove_file(mark).map_err(|e| io("remove", mark, e))?;
    sync_dir(&fs, Path::new(""))?;
    Ok((mirror, superblock))
}

/// Removes the directories of shards outside the current ring, left by an interrupted or not fully
/// cleaned up resharding.
pub fn remove_strange_shards(fs: &Arc<dyn Fs>, shards: u16) -> Result<()> {
    let names = fs.list(Path::new("")).map_err(|e| Error::io("list", fs.root(), e))?;
    for shard in names.iter().filter_map(|name| parse_shard_dir(name)).filter(|shard| shard.0 >= shards) {
        remove_shard(fs, shard)?;
    }
    Ok(())
}
