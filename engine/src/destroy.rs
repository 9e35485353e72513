//! Deletes a closed database.
//!
//! Guards: only names that the engine creates are removed, and only from a directory that holds a
//! database. The first step renames the superblock to a marker, which ends the database atomically.
//! Crash leaves: the intact database, or the marker with any subset of the files, or no database.
//! A directory with the marker does not open, and the next destroy finishes the work.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::{
    CREATING_FILE, DESTROYING_FILE, LOCK_FILE, RESTORING_FILE, SALVAGING_FILE, SUPERBLOCK_FILE, ShardPaths, TopEntry,
    is_file_system_name, is_old_segment, is_unfinished_segment, parse_segment_name, parse_shard_dir, parse_table_name,
};
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::host::{InUse, Machine};
use corering_runtime::{Fs, Host, LockError, OpenMode};

use crate::backup::{is_backup, is_group_dir};

/// The result of [`destroy`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DestroyReport {
    /// Whether there was a database. False if the directory is missing or empty.
    pub existed: bool,
    /// The number of files removed.
    pub files: u64,
    /// Entries that do not belong to the database and were left in place.
    pub kept: Vec<PathBuf>,
}

/// Deletes the database in `dir`, even a damaged one. The directory itself stays, and so do other
/// files in it, backups and the log archive. If it fails or crashes, call it again.
///
/// # Errors
///
/// - [`Error::Locked`]: the database is open, or is being checked.
/// - [`Error::InvalidArgument`]: the directory is not empty and holds no database. A backup is not
///   a database.
/// - [`Error::Io`]: a file cannot be removed.
pub fn destroy(dir: &Path) -> Result<DestroyReport> {
    if dir.as_os_str().is_empty() {
        return Err(Error::invalid("the path is empty"));
    }
    match Machine::new(dir, false) {
        Ok(host) => destroy_unless(&host, || InUse::is_marked(dir)),
        Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(DestroyReport::default()),
        Err(error) => Err(error),
    }
}

/// Like [`destroy`], for the database of a host, real or simulated.
pub fn destroy_on(host: &dyn Host) -> Result<DestroyReport> {
    destroy_unless(host, || false)
}

/// A shared directory has no owner between two of them. `is_shared` runs under the lock, and a
/// process marks the directory before it looks for the owner, so no handle is missed.
fn destroy_unless(host: &dyn Host, is_shared: impl FnOnce() -> bool) -> Result<DestroyReport> {
    let mut remover = Remover { fs: host.fs(), report: DestroyReport::default() };
    // Check before locking, which creates a file.
    if !remover.has_database()? {
        return Ok(remover.report);
    }
    let _lock = remover.fs.lock(Path::new(LOCK_FILE)).map_err(|error| match error {
        LockError::Held { pid } => Error::Locked { path: remover.fs.root(), holder_pid: pid },
        LockError::Io(error) => remover.error("lock", LOCK_FILE)(error),
    })?;
    if is_shared() {
        return Err(Error::Locked { path: remover.fs.root(), holder_pid: None });
    }
    if remover.has_database()? {
        remover.report.existed = true;
        remover.mark()?;
        remover.remove_all(host)?;
    }
    Ok(remover.report)
}

struct Remover {
    fs: Arc<dyn Fs>,
    report: DestroyReport,
}

impl Remover {
    fn error(&self, op: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Error {
        let path = self.fs.root().join(path);
        move |error| Error::io(op, path, error)
    }

    fn list(&self, dir: impl AsRef<Path>) -> Result<Vec<String>> {
        self.fs.list(dir.as_ref()).map_err(self.error("list", &dir))
    }

    fn sync(&self) -> Result<()> {
        self.fs.sync_dir(Path::new("")).map_err(self.error("sync", ""))
    }

    /// Returns false for an empty directory, and an error for one with other contents. One familiar
    /// name is not enough, since `journal` or `superblock` may be a user's file.
    fn has_database(&self) -> Result<bool> {
        let names = self.list("")?;
        let has = |wanted: TopEntry| names.iter().any(|name| TopEntry::parse(name) == Some(wanted));
        let has_shard = names.iter().filter_map(|name| parse_shard_dir(name)).map(ShardPaths::of).any(|paths| {
            [&paths.manifest, &paths.wal, &paths.tables].iter().all(|path| self.fs.exists(path).unwrap_or(false))
        });
        let has_superblock = || {
            let record = MirrorFile::peek(&self.fs, Path::new(SUPERBLOCK_FILE));
            matches!(record, Ok(Some(bytes)) if Superblock::decode(&bytes).is_ok())
        };
        let is_marker = |name: &str| {
            self.fs.open(Path::new(name), OpenMode::Read).and_then(|file| file.size()).is_ok_and(|size| size == 0)
        };
        let all_own = names.iter().all(|name| TopEntry::parse(name).is_some() || is_file_system_name(name));
        let has_keyring = || all_own && matches!(crate::encryption::read_keyring(&self.fs), Ok(Some(_)));
        let is_unfinished = (all_own || has(TopEntry::Lock))
            && [CREATING_FILE, RESTORING_FILE, SALVAGING_FILE].into_iter().any(is_marker);
        if names.iter().any(|name| name == DESTROYING_FILE)
            || has_shard
            || is_unfinished
            || has_superblock()
            || has_keyring()
        {
            return Ok(true);
        }
        if names.iter().all(|name| name == LOCK_FILE || is_file_system_name(name)) {
            return Ok(false);
        }
        let what = if is_backup(&self.fs)? { "a backup, not a database" } else { "no database" };
        Err(Error::invalid(format!("{} holds {what}; nothing was removed", self.fs.root().display())))
    }

    fn mark(&self) -> Result<()> {
        let marker = Path::new(DESTROYING_FILE);
        let marked = match self.fs.rename(Path::new(SUPERBLOCK_FILE), marker) {
            Err(error) if error.kind() == ErrorKind::NotFound => self.fs.open(marker, OpenMode::CreateNew).map(drop),
            renamed => renamed,
        };
        match marked {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(self.error("create", marker)(error)),
            // An existing marker may not be durable yet either.
            _ => self.sync(),
        }
    }

    fn remove_all(&mut self, host: &dyn Host) -> Result<()> {
        for name in self.list("")? {
            let path = Path::new(&name);
            match TopEntry::parse(&name) {
                Some(TopEntry::Lock) => {}
                Some(TopEntry::Groups) => {
                    self.remove_dir(path, |this, path, name| this.remove_group(host, path, name))?
                }
                Some(TopEntry::Shard(shard)) => self.remove_shard(&ShardPaths::of(shard))?,
                Some(TopEntry::Entries) => self.remove_dir_of(path, is_segment)?,
                Some(_) => self.remove_file(path)?,
                None if name == DESTROYING_FILE || is_file_system_name(&name) => {}
                None => self.keep(path),
            }
        }
        self.remove_file(Path::new(LOCK_FILE))?;
        // The marker goes only after all other removals are durable.
        self.sync()?;
        self.remove_file(Path::new(DESTROYING_FILE))?;
        self.sync()
    }

    /// Removes a cluster node's replica of a data group, which is a database of its own.
    fn remove_group(&mut self, host: &dyn Host, path: &Path, name: &str) -> Result<()> {
        if !is_group_dir(name) || self.fs.list(path).is_err() {
            return self.remove_file_if(false, path);
        }
        let mut replica = Remover { fs: host.fs_at(&self.fs.root().join(path))?, report: DestroyReport::default() };
        replica.remove_all(host)?;
        self.report.files += replica.report.files;
        self.remove_dir_of(path, |_| false)
    }

    fn remove_shard(&mut self, paths: &ShardPaths) -> Result<()> {
        let files = [&paths.manifest, &paths.log_buffer, &paths.segment_marker, &paths.copy_detector];
        self.remove_dir(&paths.dir, |this, path, _| match path {
            _ if path == paths.wal => this.remove_dir_of(path, is_segment),
            _ if path == paths.tables => this.remove_dir_of(path, |name| parse_table_name(name).is_some()),
            _ => this.remove_file_if(files.iter().any(|file| *file == path), path),
        })
    }

    fn remove_dir_of(&mut self, dir: &Path, is_own: fn(&str) -> bool) -> Result<()> {
        self.remove_dir(dir, |this, path, name| this.remove_file_if(is_own(name), path))
    }

    /// Calls `remove` for each entry, then removes the directory unless something was kept.
    fn remove_dir(&mut self, dir: &Path, remove: impl Fn(&mut Self, &Path, &str) -> Result<()>) -> Result<()> {
        let names = match self.fs.list(dir) {
            // A file or a dangling symbolic link.
            Err(error) if matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound) => {
                return self.remove_file_if(false, dir);
            }
            names => names.map_err(self.error("list", dir))?,
        };
        let kept_before = self.report.kept.len();
        names.iter().try_for_each(|name| remove(self, &dir.join(name), name))?;
        self.fs.sync_dir(dir).map_err(self.error("sync", dir))?;
        if self.report.kept.len() > kept_before {
            return Ok(());
        }
        match self.fs.remove_dir(dir) {
            // A symbolic link to a directory on another disk.
            Err(error) if error.kind() == ErrorKind::NotADirectory => self.remove_file(dir),
            // It has a name that is not UTF-8, or is a mount point.
            Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::ResourceBusy) => {
                self.remove_file_if(false, dir)
            }
            removed => removed.map_err(self.error("remove", dir)),
        }
    }

    fn remove_file_if(&mut self, is_own: bool, path: &Path) -> Result<()> {
        if is_own {
            return self.remove_file(path);
        }
        self.keep(path);
        Ok(())
    }

    fn remove_file(&mut self, path: &Path) -> Result<()> {
        match self.fs.remove_file(path) {
            Ok(()) => self.report.files += 1,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if error.kind() == ErrorKind::IsADirectory => self.keep(path),
            Err(error) => return Err(self.error("remove", path)(error)),
        }
        Ok(())
    }

    fn keep(&mut self, path: &Path) {
        self.report.kept.push(self.fs.root().join(path));
    }
}

fn is_segment(name: &str) -> bool {
    parse_segment_name(name).is_some() || is_unfinished_segment(name) || is_old_segment(name)
}

/// Refuses a directory in which a destroy was interrupted.
pub(crate) fn check_not_destroyed(fs: &Arc<dyn Fs>) -> Result<()> {
    let path = fs.root().join(DESTROYING_FILE);
    if fs.exists(Path::new(DESTROYING_FILE)).map_err(|error| Error::io("look for", &path, error))? {
        let what = "the database was partly destroyed; destroy it again to remove the rest".to_owned();
        return Err(Error::Incompatible { path, what });
    }
    Ok(())
}
