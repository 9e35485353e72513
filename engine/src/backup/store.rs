//! The backup directory: its root file, its tables and its unfinished files.
//!
//! Guards: the root file `image` lists the backup's tables, each of which is complete and durable
//! by then. The root file is replaced atomically, so the directory always holds the old backup or
//! the new one.
//! Crash leaves: files in `unfinished`, which the next backup removes, and unlisted tables, which
//! it reuses or removes.

use std::any::Any;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
pub use corering_base::layout::BACKUP_ROOT_FILE;
use corering_base::layout::{KEYRING_FILE, LOCK_FILE, SUPERBLOCK_FILE, is_file_system_name};
use corering_format::backup::{BackupRoot, BackupTable, encrypted_root, frame_encrypted_root};
use corering_format::encrypted_record;
use corering_raft::store::RaftStore;
use corering_runtime::host::Machine;
use corering_runtime::{Fs, Host, LockError, OpenMode};

use super::emptiness::has_only_catalog;
use super::groups::{BackupId, is_cluster_entry, is_complete_marker};
use crate::encryption::{has_keyring, read_keyring};
use crate::shard::recover::sync_dir;

pub const TABLES: &str = "tables";
pub const UNFINISHED: &str = "unfinished";

pub struct BackupStore {
    pub fs: Arc<dyn Fs>,
    /// The root file of one of several groups. Earlier ones stay, with their tables.
    group_image: Option<PathBuf>,
    _lock: Box<dyn Any + Send + Sync>,
}

impl BackupStore {
    /// Locks a directory for a backup. It must be empty, or hold a complete or unfinished backup.
    pub fn open(fs: Arc<dyn Fs>) -> Result<BackupStore> {
        BackupStore::open_beside(fs, |_| false)
    }

    pub fn of_group(fs: Arc<dyn Fs>, image: PathBuf) -> Result<BackupStore> {
        let store = BackupStore::open_beside(fs, |name| BackupId::of_file(BACKUP_ROOT_FILE, name).is_some())?;
        Ok(BackupStore { group_image: Some(image), ..store })
    }

    fn open_beside(fs: Arc<dyn Fs>, is_allowed: fn(&str) -> bool) -> Result<BackupStore> {
        let names = list_destination(&fs, is_allowed)?;
        let lock = lock(&fs)?;
        for dir in [TABLES, UNFINISHED] {
            if !names.iter().any(|name| name == dir) {
                fs.create_dir(Path::new(dir)).map_err(|error| Error::io("create", fs.root().join(dir), error))?;
            }
        }
        sync_dir(&fs, Path::new(""))?;
        let store = BackupStore { fs, group_image: None, _lock: lock };
        store.clear_unfinished()?;
        Ok(store)
    }

    /// Removes all unfinished files.
    pub fn clear_unfinished(&self) -> Result<()> {
        for name in list(&self.fs, UNFINISHED)? {
            self.remove(&Path::new(UNFINISHED).join(name))?;
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<()> {
        self.fs.remove_file(path).map_err(|error| Error::io("remove", self.fs.root().join(path), error))
    }

    /// Returns the path of a file that is being written.
    pub fn unfinished(name: &str) -> PathBuf {
        Path::new(UNFINISHED).join(name)
    }

    /// Returns the ids of the databases that this backup may belong to. There is none without a
    /// backup, and there may be several if only the table names are readable.
    pub fn databases(&self) -> Result<Vec<u64>> {
        if !is_backup(&self.fs)? {
            return Ok(Vec::new());
        }
        match read_backup_root(&self.fs) {
            Ok(backup) => Ok(vec![backup.superblock.db_id]),
            Err(Error::Corrupt { .. }) => {
                let writer = |name: &String| u64::from_str_radix(name.split_once('-')?.0, 16).ok();
                Ok(list(&self.fs, TABLES)?.iter().filter_map(writer).collect())
            }
            Err(error) => Err(error),
        }
    }

    /// Moves a complete and durable table to its final name. It replaces a damaged file of that
    /// name.
    pub fn install_table(&self, unfinished: &Path, name: &str) -> Result<()> {
        let path = table_path(name);
        self.fs.rename(unfinished, &path).map_err(|error| Error::io("rename", self.fs.root().join(&path), error))
    }

    /// Makes `backup` the current backup. Its tables must be installed.
    pub fn publish(&self, backup: &BackupRoot) -> Result<()> {
        if !planted(Canary::PublishBackupEarly) {
            for dir in [TABLES, UNFINISHED] {
                sync_dir(&self.fs, Path::new(dir))?;
            }
        }
        let path = BackupStore::unfinished(BACKUP_ROOT_FILE);
        let full_path = self.fs.root().join(&path);
        let file = self.fs.open(&path, OpenMode::CreateNew).map_err(|error| Error::io("create", &full_path, error))?;
        let mut bytes = backup.encode()?;
        if self.fs.cipher().is_some() {
            bytes =
                frame_encrypted_root(&encrypted_record::encode(self.fs.cipher(), Path::new(BACKUP_ROOT_FILE), &bytes));
        }
        file.write_blocking(0, &bytes).map_err(|error| Error::io("write", &full_path, error))?;
        file.sync_data_blocking().map_err(|error| Error::io("sync", &full_path, error))?;
        let name = self.group_image.as_deref().unwrap_or(Path::new(BACKUP_ROOT_FILE));
        self.fs.rename(&path, name).map_err(|error| Error::io("rename", &full_path, error))?;
        sync_dir(&self.fs, Path::new(UNFINISHED))?;
        sync_dir(&self.fs, Path::new(""))
    }

    /// Removes the tables that the current backup does not list.
    pub fn remove_unlisted_tables(&self, backup: &BackupRoot) -> Result<()> {
        if self.group_image.is_some() {
            return Ok(());
        }
        let listed: HashSet<String> = backup.tables().map(|table| table.file_name()).collect();
        for name in list(&self.fs, TABLES)? {
            if !listed.contains(&name) {
                self.remove(&table_path(&name))?;
            }
        }
        Ok(())
    }
}

/// Refuses to replace a backup that has another data key than the database. Its keyring and its
/// root file could not be replaced in one step.
pub fn check_data_key(fs: &Arc<dyn Fs>) -> Result<()> {
    let has_backup = list(fs, "")?.iter().any(|name| name == BACKUP_ROOT_FILE || is_complete_marker(name));
    let has_same_key = match fs.cipher() {
        _ if !has_backup => true,
        None => !has_keyring(fs)?,
        Some(cipher) => match read_keyring(fs) {
            Ok(Some(keyring)) => keyring.data_key_id() == cipher.key_id(),
            Ok(None) | Err(Error::Corrupt { .. }) => read_backup_root(fs).is_ok(),
            Err(error) => return Err(error),
        },
    };
    if has_same_key {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{} holds a backup whose encryption differs from this database's: choose an empty directory",
        fs.root().display()
    )))
}

/// The id of a replica's cluster, or zero if that cannot be read.
pub fn cluster_of(replica: &Arc<dyn Fs>) -> u64 {
    RaftStore::peek_record(replica).map_or(0, |member| member.cluster)
}

/// The cluster that a backup of one group names, if there is one.
pub fn named_cluster(fs: &Arc<dyn Fs>) -> Option<u64> {
    read_backup_root(fs).ok().map(|backup| backup.cluster).filter(|cluster| *cluster != 0)
}

/// Whether there is a backup with at least one table of data.
pub fn has_data(fs: &Arc<dyn Fs>) -> Result<bool> {
    let is_empty = |backup: BackupRoot| backup.tables().all(|table| has_only_catalog(table.meta));
    Ok(is_backup(fs)? && !list(fs, TABLES)?.is_empty() && !read_backup_root(fs).is_ok_and(is_empty))
}

/// Replaces a file of a backup by a copy of itself, so that it can be written in place. Earlier
/// generations of the backup may be hard links.
pub fn unshare(fs: &Arc<dyn Fs>, path: &Path) -> Result<()> {
    let (dir, copy) = (Path::new(UNFINISHED), Path::new(UNFINISHED).join(path));
    let replace = || {
        let is_new_dir = !fs.exists(dir)?;
        if is_new_dir {
            fs.create_dir(dir)?;
        } else if fs.exists(&copy)? {
            fs.remove_file(&copy)?;
        }
        let (old, new) = (fs.open(path, OpenMode::Read)?, fs.open(&copy, OpenMode::CreateNew)?);
        let mut bytes = vec![0; old.size()? as usize];
        old.read_all_blocking(0, &mut bytes)?;
        new.write_durable_blocking(0, &bytes)?;
        fs.rename(&copy, path)?;
        fs.sync_dir(Path::new(""))?;
        if is_new_dir { fs.remove_dir(dir) } else { fs.sync_dir(dir) }
    };
    replace().map_err(|error| Error::io("replace", fs.root().join(path), error))
}

/// Lists a backup destination. Fails if it holds anything but a backup.
pub fn list_destination(fs: &Arc<dyn Fs>, is_allowed: fn(&str) -> bool) -> Result<Vec<String>> {
    let names = list(fs, "")?;
    if let Some(foreign) = names
        .iter()
        .filter(|name| !is_allowed(name))
        .find(|name| ![LOCK_FILE, KEYRING_FILE, BACKUP_ROOT_FILE, TABLES, UNFINISHED].contains(&name.as_str()))
    {
        let root = fs.root();
        let what = match names.iter().any(|name| is_complete_marker(name)) && is_cluster_entry(foreign) {
            true => "the backup of a grown cluster, which only a grown cluster can replace".to_owned(),
            false => format!("{foreign}, which is not part of a backup"),
        };
        return Err(Error::invalid(format!("{} holds {what}: choose an empty directory", root.display())));
    }
    Ok(names)
}

/// Fails if the existing directory `dest` holds files that make a backup refuse it. Changes
/// nothing.
pub fn check_destination(dest: &Path) -> Result<()> {
    list_destination(&Machine::new(dest, false)?.fs(), is_cluster_entry).map(drop)
}

/// Whether the directory holds a backup rather than a database.
pub fn is_backup(fs: &Arc<dyn Fs>) -> Result<bool> {
    let names = list(fs, "")?;
    Ok(names.iter().any(|name| name == BACKUP_ROOT_FILE) && !names.iter().any(|name| name == SUPERBLOCK_FILE))
}

/// Returns the path of a table in the backup directory.
pub fn backup_table_path(table: &BackupTable<'_>) -> PathBuf {
    table_path(&table.file_name())
}

fn table_path(name: &str) -> PathBuf {
    Path::new(TABLES).join(name)
}

/// Reads the root file of the backup in a directory.
pub fn read_backup_root(fs: &Arc<dyn Fs>) -> Result<BackupRoot> {
    read_root_file(fs, Path::new(BACKUP_ROOT_FILE))
}

pub fn read_root_file(fs: &Arc<dyn Fs>, path: &Path) -> Result<BackupRoot> {
    let full_path = fs.root().join(path);
    if !fs.exists(path).map_err(|error| Error::io("look for", &full_path, error))? {
        return Err(Error::invalid(format!("{} holds no complete backup", fs.root().display())));
    }
    let file = fs.open(path, OpenMode::Read).map_err(|error| Error::io("open", &full_path, error))?;
    let len = file.size().map_err(|error| Error::io("measure", &full_path, error))?;
    let mut bytes = vec![
        0;
        usize::try_from(len).map_err(|_| Error::corrupt(
            &full_path,
            0,
            "too large for the root file of a backup"
        ))?
    ];
    file.read_all_blocking(0, &mut bytes).map_err(|error| Error::io("read", &full_path, error))?;
    let record = encrypted_root(&bytes).map(<[u8]>::to_vec).unwrap_or(bytes);
    let bytes = encrypted_record::decode(fs.cipher(), &fs.root(), Path::new(BACKUP_ROOT_FILE), record)?;
    BackupRoot::decode(&bytes).map_err(|damage| damage.in_file(&full_path, 0))
}

/// Locks a directory exclusively.
pub fn lock(fs: &Arc<dyn Fs>) -> Result<Box<dyn Any + Send + Sync>> {
    fs.lock(Path::new(LOCK_FILE)).map_err(|error| match error {
        LockError::Held { pid } => Error::Locked { path: fs.root(), holder_pid: pid },
        LockError::Io(error) => Error::io("lock", fs.root().join(LOCK_FILE), error),
    })
}

/// Lists a directory, without the entries that the file system itself creates.
pub fn list(fs: &Arc<dyn Fs>, dir: &str) -> Result<Vec<String>> {
    let mut names = fs.list(Path::new(dir)).map_err(|error| Error::io("list", fs.root().join(dir), error))?;
    names.retain(|name| !is_file_system_name(name));
    Ok(names)
}
