//! Offline integrity check: verifies every byte of a closed database, or reads its summary
//! statistics.
//!
//! Guards: nothing is written, truncated or repaired. What recovery would refuse is reported as
//! damage, with file and byte offset. What recovery would repair by itself (a torn tail, an
//! interrupted compaction) is a note. The check continues after damage, to report as much as
//! possible.
//! Leaves to the operator: what to restore.

mod backup;
mod groups;
mod log;
mod reader;
mod report;
mod root;
mod shard;
mod stat;
mod tables;

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use groups::refuse_part_of_node;
pub(crate) use groups::{enclosing_node, part_of_node};
pub use report::{CheckProgress, CheckReport, Damage, Note, ShardCheck};
pub use stat::{OfflineShard, OfflineStat, stat, stat_on, stat_with_key};

use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::layout::{
    ENTRIES_DIR, GROUPS_DIR, KEYRING_FILE, LOCK_FILE, MEMBER_FILE, RESTORING_FILE, SUPERBLOCK_FILE, ShardPaths,
    TopEntry, is_file_system_name, parse_shard_dir,
};
use corering_base::ring::Ring;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_raft::store::RaftStore;
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host, LockError, OpenMode};
use corering_txn::outcome;
use corering_wal::journal_file::JournalContents;

use crate::backup::{
    BACKUP_ROOT_FILE, describe_later_backup, is_cluster_backup, refuse_part_of_backup, require_complete,
};
use crate::copy_detector;
use crate::encryption::{EncryptionKey, check_keyring, check_unlocked, unlock};

/// The daemon keeps this key in its first keyspace while it imports data.
#[doc(hidden)]
pub const IMPORT_MARKER: &[u8] = b"transfer incomplete";
pub(crate) const INTERRUPTED_IMPORT: &str =
    "an import or a full synchronization was interrupted, so keys are missing; run it again";

/// Whether the database holds the remains of an interrupted import or full synchronization.
#[doc(hidden)]
pub fn has_import_marker(client: &crate::Client) -> Result<bool> {
    Ok(client.get_record(crate::Keyspace::OF_DAEMON[0], IMPORT_MARKER)?.is_some())
}

/// Verifies the closed database or the backup in `dir`. `progress` receives each file and the bytes
/// read so far. Fails if the directory holds no database or is open ([`Error::Locked`]). Corruption
/// is listed in the report.
pub fn check(dir: &Path, progress: &mut dyn FnMut(CheckProgress)) -> Result<CheckReport> {
    check_with_key(dir, None, progress)
}

/// Like [`check`], for a directory that may be encrypted.
pub fn check_with_key(
    dir: &Path,
    key: Option<&EncryptionKey>,
    progress: &mut dyn FnMut(CheckProgress),
) -> Result<CheckReport> {
    check_keyring(dir, key)?;
    futures_lite::future::block_on(check_with_key_on(Arc::new(Machine::new(dir, false)?), key, progress))
}

/// Like [`check_with_key`], for the directory of a real or simulated host.
pub async fn check_with_key_on(
    host: Arc<dyn Host>,
    key: Option<&EncryptionKey>,
    progress: &mut dyn FnMut(CheckProgress),
) -> Result<CheckReport> {
    match unlock(host, key) {
        // Nothing else can be read without the keyring.
        Err(error @ (Error::Corrupt { .. } | Error::Incompatible { .. })) => {
            let mut out = Findings::new(progress);
            out.report_error(error);
            out.finish()
        }
        unlocked => check_on(unlocked?, progress).await,
    }
}

/// Like [`check`], for the database of a host, real or simulated. All its reads block.
pub async fn check_on(host: Arc<dyn Host>, progress: &mut dyn FnMut(CheckProgress)) -> Result<CheckReport> {
    let fs = host.fs();
    let mut out = Findings::new(progress);
    check_unlocked(&fs)?;
    if fs.cipher().is_some() {
        root::check_mirrored(&fs, Path::new(KEYRING_FILE), &mut out);
    }
    let names = crate::backup::list(&fs, "")?;
    let has = |wanted| names.iter().any(|name| name == wanted);
    if let Some(cause) = describe_later_backup(&fs)? {
        out.note(fs.root(), format!("{cause}; the one before it is checked, and a restore uses that"));
    }
    if is_cluster_backup(&names) {
        let _lock = lock_to_read(&fs)?;
        require_complete(&fs)?;
        groups::check_backup(&fs, &mut out);
        return out.finish();
    }
    if has(BACKUP_ROOT_FILE) && !has(SUPERBLOCK_FILE) {
        let _lock = lock_to_read(&fs)?;
        backup::check(&fs, &mut out);
        return out.finish();
    }
    refuse_part_of_backup(&fs)?;
    let _lock = lock(&fs)?;
    check_database(&fs, &mut out).await;
    if has(GROUPS_DIR) {
        groups::check_replicas(&*host, &mut out).await?;
    }
    out.finish()
}

async fn check_database(fs: &Arc<dyn Fs>, out: &mut Findings<'_>) {
    let Some(superblock) = root::check(fs, out) else { return };
    check_names(fs, &superblock, out);
    let exists = |name: &str| fs.exists(Path::new(name)).unwrap_or(true);
    // A replica that is being created has no Raft state yet.
    if superblock.is_replica
        && (exists(MEMBER_FILE) || exists(ENTRIES_DIR) && !exists(RESTORING_FILE))
        && let Err(error) = RaftStore::peek_log(fs)
    {
        out.report_error(error);
    }
    let Superblock { journal_salt, epoch, .. } = superblock;
    let journal = JournalContents::read(fs, journal_salt, epoch, OpenMode::Read).unwrap_or_else(|error| {
        out.report_error(error);
        JournalContents::default()
    });
    check_live_copy(fs, &superblock).unwrap_or_else(|error| out.report_error(error));
    let ring = Ring::new(superblock.shards, superblock.vnodes);
    let mut shards = Vec::new();
    for shard in (0..superblock.shards).map(ShardId) {
        let found = shard::check(fs, &superblock, &journal, &ring, shard, out).await;
        shards.push(found);
    }
    let shard_commits: Vec<_> = shards.iter().map(|shard| (shard.max_commit, &shard.owed)).collect();
    let unsettled: Option<Vec<_>> = shards.iter().map(|shard| shard.unsettled.clone()).collect();
    if let Err(contradiction) = outcome::check_and_resolve(&shard_commits, unsettled.as_deref()) {
        out.damage(fs.root().join(ShardPaths::of(contradiction.shard()).wal), 0, contradiction.to_string());
    }
    out.report.shards.extend(shards);
}

/// Locks engines out while the database is read.
pub(crate) fn lock(fs: &Arc<dyn Fs>) -> Result<Box<dyn Any + Send + Sync>> {
    let root = fs.root();
    let io = |op, e| Error::io(op, &root, e);
    crate::destroy::check_not_destroyed(fs)?;
    crate::backup::check_not_salvaging(fs)?;
    let names = fs.list(Path::new("")).map_err(|e| io("list", e))?;
    if !names.iter().any(|name| name == SUPERBLOCK_FILE || parse_shard_dir(name).is_some()) {
        // Report a backup or an interrupted restore as such.
        crate::backup::check_openable(fs, false)?;
        return Err(Error::invalid(format!("{} holds no database", root.display())));
    }
    lock_to_read(fs)
}

/// Refuses a shared directory that has handles, although it may have no owner just now.
pub(crate) fn check_no_handles(dir: &Path) -> Result<()> {
    let is_shared = corering_runtime::host::InUse::is_marked(dir);
    if is_shared { Err(Error::Locked { path: dir.to_owned(), holder_pid: None }) } else { Ok(()) }
}

/// Locks engines and backups out while a directory is read.
pub(crate) fn lock_to_read(fs: &Arc<dyn Fs>) -> Result<Box<dyn Any + Send + Sync>> {
    let root = fs.root();
    fs.lock_shared(Path::new(LOCK_FILE)).map_err(|e| match e {
        LockError::Held { pid } => Error::Locked { path: root.clone(), holder_pid: pid },
        LockError::Io(e) => Error::io("lock", root.join(LOCK_FILE), e),
    })
}

/// Checks whether the files were copied while the database was open.
pub(crate) fn check_live_copy(fs: &Arc<dyn Fs>, superblock: &Superblock) -> Result<()> {
    let is_copy = superblock.is_copied_to(MirrorFile::peek_identity(fs, Path::new(SUPERBLOCK_FILE))?);
    if is_copy { copy_detector::check_copy(fs, superblock.epoch, superblock.shards).map(drop) } else { Ok(()) }
}

/// Checks the files in the top-level directory.
fn check_names(fs: &Arc<dyn Fs>, superblock: &Superblock, out: &mut Findings<'_>) {
    for name in list(fs, Path::new(""), out) {
        let path = fs.root().join(&name);
        match TopEntry::parse(&name) {
            Some(TopEntry::Shard(shard)) if shard.0 >= superblock.shards => {
                let shards = superblock.shards;
                out.note(path, format!("left by a change of the shard count to {shards}; the next open removes it"));
            }
            Some(
                TopEntry::Shard(_) | TopEntry::Lock | TopEntry::Superblock | TopEntry::Keyring | TopEntry::Journal,
            ) => {}
            Some(
                TopEntry::CopyDetector
                | TopEntry::Control
                | TopEntry::Member
                | TopEntry::Entries
                | TopEntry::Node
                | TopEntry::Groups,
            ) => {}
            Some(TopEntry::Restoring) => {
                out.note(path, "marker of a restore that was interrupted at its very end; the next open removes it");
            }
            Some(TopEntry::Creating) => {
                out.note(path, "marker of a creation that was interrupted at its very end; the next open removes it");
            }
            Some(TopEntry::UnfinishedJournal) => {
                out.note(path, "a journal whose creation was interrupted; the next open recreates it");
            }
            None if is_file_system_name(&name) => {}
            None => out.note(path, "not a file of the database"),
        }
    }
}

/// Lists a directory. On failure, reports damage and returns no names.
fn list(fs: &Arc<dyn Fs>, dir: &Path, out: &mut Findings<'_>) -> Vec<String> {
    fs.list(dir).unwrap_or_else(|e| {
        out.report_error(Error::io("list", fs.root().join(dir), e));
        Vec::new()
    })
}

/// The findings of a check so far.
struct Findings<'a> {
    report: CheckReport,
    bytes_read: u64,
    progress: &'a mut dyn FnMut(CheckProgress),
    /// The first error that makes the check incomplete, but is no damage.
    obstacle: Option<Error>,
}

impl Findings<'_> {
    fn new(progress: &mut dyn FnMut(CheckProgress)) -> Findings<'_> {
        Findings { report: CheckReport::default(), bytes_read: 0, progress, obstacle: None }
    }

    fn finish(self) -> Result<CheckReport> {
        self.obstacle.map_or(Ok(self.report), Err)
    }

    fn damage(&mut self, path: impl Into<PathBuf>, offset: u64, what: impl Into<String>) {
        self.report.damages.push(Damage { path: path.into(), offset, what: what.into() });
    }

    fn note(&mut self, path: impl Into<PathBuf>, what: impl Into<String>) {
        self.report.notes.push(Note { path: path.into(), what: what.into() });
    }

    /// Reports an error from one of the engine's readers as damage.
    fn report_error(&mut self, error: Error) {
        match error {
            error if error.is_denied_by_system() || error.is_wrong_key() => _ = self.obstacle.get_or_insert(error),
            Error::Corrupt { path, offset, what } => self.damage(path, offset, what),
            Error::Io { op, path, offset, source } => {
                self.damage(path, offset.unwrap_or(0), format!("cannot {op} it: {source}"));
            }
            Error::Incompatible { path, what } => self.damage(path, 0, what),
            other => self.damage(PathBuf::new(), 0, other.to_string()),
        }
    }

    fn count_read(&mut self, path: &Path, bytes: u64) {
        self.bytes_read += bytes;
        (self.progress)(CheckProgress { path: path.to_path_buf(), bytes_read: self.bytes_read });
    }
}
