//! Conversion: copies a database into a new one that has another data key, or none.
//!
//! Guards: the copy becomes a database only once all data is in it. Unlike a salvage, it fails at
//! any damage.
//! Crash leaves: the source, and an interrupted restore in the target, where a retry starts over.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, ShardId};
use corering_base::layout::SUPERBLOCK_FILE;
use corering_base::options::Options;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::Host;
use corering_runtime::host::Machine;

use super::target::Target;
use super::{Losses, copy_shards, identify_source};
use crate::backup::{begin_restore, forget_mark, restored_env};
use crate::check::{check_no_handles, lock};
use crate::encryption::{EncryptionKey, create_keyring, remove_keyring, unlock, unlock_dir};
use crate::engine::Engine;
use crate::shard::recover::create_shard;

/// Recovering the source must not trim log that its watches or its archive still need.
const HISTORY_BYTES: u64 = u64::MAX;

/// The master keys of a [`convert`]. `None` means not encrypted.
#[derive(Clone, Copy, Debug)]
pub struct ConversionKeys<'a> {
    pub from: Option<&'a EncryptionKey>,
    pub to: Option<&'a EncryptionKey>,
}

/// Encrypts, decrypts or re-encrypts the closed database in `from` by copying it into `to`, which
/// must be missing or empty. `progress` receives each file as it is read. Blocks.
///
/// The copy continues the commit numbers, but has no history for watches, and needs new backups.
pub fn convert(from: &Path, to: &Path, keys: ConversionKeys<'_>, progress: &mut dyn FnMut(&Path)) -> Result<()> {
    let source = unlock_dir(from, keys.from)?;
    check_no_handles(from)?;
    futures_lite::future::block_on(convert_on(source, Arc::new(Machine::new(to, true)?), keys, progress))
}

/// Like [`convert`], for the directories of real or simulated hosts.
pub async fn convert_on(
    source: Arc<dyn Host>,
    target: Arc<dyn Host>,
    keys: ConversionKeys<'_>,
    progress: &mut dyn FnMut(&Path),
) -> Result<()> {
    let source = unlock(source, keys.from)?;
    // Recovery resolves what a crash left, and refuses a replica.
    let options = Options { create_if_missing: false, history_bytes: HISTORY_BYTES, ..Options::default() };
    Engine::open_on(Arc::clone(&source), options).await?.close_async().await?;
    let _locks = (lock(&source.fs())?, begin_restore(&target.fs())?);
    let target = match keys.to {
        Some(key) => create_keyring(&target, key)?,
        None => remove_keyring(&target.fs()).map(|()| target)?,
    };
    let mut losses = Losses { list: Vec::new(), progress };
    let source_db = identify_source(source.fs(), &mut losses)?;
    let unreadable = || Error::corrupt(source.fs().root().join(SUPERBLOCK_FILE), 0, "the superblock is unreadable");
    let old = source_db.superblock.ok_or_else(unreadable)?;
    let superblock = Superblock {
        db_id: target.random_u64(),
        epoch: Epoch(1),
        history_after: old.reserved_commits,
        journal_salt: 0,
        file_identity: 0,
        ..old
    };
    let env = restored_env(&*target, &superblock);
    (0..superblock.shards).try_for_each(|shard| create_shard(&env, ShardId(shard)))?;
    copy_shards(&source_db, &Target::new(&*target, &superblock), &mut losses).await?;
    if let Some(loss) = losses.list.into_iter().next() {
        return Err(Error::corrupt(loss.path, loss.offset, loss.what));
    }
    MirrorFile::create(&env.fs, Path::new(SUPERBLOCK_FILE))?.save(&superblock.encode())?;
    forget_mark(&env.fs)
}
