//! The directory tree of a database on the host file system.
//!
//! Guards: every path is resolved relative to the directory descriptor. After a rename, or a mount
//! over the directory, no file of this database ends up in another. No path escapes the directory.
//! Direct I/O is used where supported. Otherwise that is detected and logged once, and buffered I/O
//! is used instead; durable writes stay durable.

use std::any::Any;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rustix::fs::{
    AtFlags, CWD, Dir, IFlags, Mode, OFlags, ioctl_ficlone, ioctl_setflags, linkat, mkdirat, openat, renameat, statat,
    unlinkat,
};

use super::file::HostFile;
use super::lock::{DirLock, DirLockMode};
use super::map::MemoryPressure;
use super::map_lock::MapTag;
use super::owner::Owner;
use super::scratch::ScratchDir;
use super::{region, sys};
use crate::{BLOCK, DiskSpace, File, Fs, LockError, OpenMode, SharedRegion};

/// The files of a new database are accessible only to their owner.
const MODE: u32 = 0o600;

pub struct HostFs {
    /// The path as the user gave it, for messages.
    display_path: PathBuf,
    /// The same path, independent of the working directory.
    absolute: PathBuf,
    dir: OwnedFd,
    /// The user who is given the files that root creates here.
    owner: Option<Owner>,
    /// Permissions for new files. They follow the lock file, so a database that others may read
    /// stays readable.
    mode: AtomicU32,
    direct_unsupported: AtomicBool,
    /// Btrfs is copy-on-write: an overwrite needs new blocks and fails on a full disk, unless the
    /// file is marked NOCOW.
    is_btrfs: bool,
    /// Page cache pressure observed on this tree's files.
    memory_pressure: Arc<MemoryPressure>,
    map_tag: MapTag,
    /// Set if this is a scratch copy of a database that must not change. Some of its files are
    /// symlinks to the original.
    scratch: Option<ScratchDir>,
}

impl HostFs {
    pub fn new(root: &Path) -> io::Result<HostFs> {
        let dir = rustix::fs::open(root, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let is_btrfs = rustix::fs::fstatfs(&dir).is_ok_and(|fs| fs.f_type as u32 == 0x9123_683e);
        Ok(HostFs {
            display_path: root.to_path_buf(),
            absolute: std::path::absolute(root)?,
            owner: Owner::for_dir(&dir),
            dir,
            is_btrfs,
            mode: AtomicU32::new(MODE),
            direct_unsupported: AtomicBool::new(false),
            memory_pressure: Arc::default(),
            map_tag: MapTag::random()?,
            scratch: None,
        })
    }

    /// Opens a scratch directory created for reading the database at `display_path`.
    pub fn scratch(display_path: &Path, scratch: ScratchDir) -> io::Result<HostFs> {
        let fs = HostFs::new(scratch.path())?;
        Ok(HostFs { display_path: display_path.to_path_buf(), scratch: Some(scratch), ..fs })
    }

    /// Behaves as on a file system without direct I/O.
    #[cfg(test)]
    pub fn without_direct(root: &Path) -> io::Result<HostFs> {
        let fs = HostFs::new(root)?;
        fs.direct_unsupported.store(true, Ordering::Relaxed);
        Ok(fs)
    }

    /// Returns the directory descriptor and a path relative to it.
    fn resolve<'a>(&'a self, path: &'a Path) -> io::Result<(BorrowedFd<'a>, &'a Path)> {
        let inside = path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
        if !inside {
            let what = format!("{} is outside the database directory", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        Ok((self.dir.as_fd(), if path.as_os_str().is_empty() { Path::new(".") } else { path }))
    }

    fn open_at(&self, path: &Path, flags: OFlags) -> io::Result<fs::File> {
        let (dir, path) = self.resolve(path)?;
        let mode = Mode::from_raw_mode(self.mode.load(Ordering::Relaxed));
        let open = |flags| openat(dir, path, flags | OFlags::CLOEXEC, mode).map(fs::File::from);
        let Some(owner) = self.owner.filter(|_| flags.contains(OFlags::CREATE)) else { return Ok(open(flags)?) };
        match open(flags | OFlags::EXCL) {
            Err(rustix::io::Errno::EXIST) if !flags.contains(OFlags::EXCL) => Ok(open(flags - OFlags::CREATE)?),
            created => Ok(created.inspect(|file| owner.chown(file))?),
        }
    }

    fn open_dir(&self, path: &Path) -> io::Result<fs::File> {
        self.open_at(path, OFlags::RDONLY | OFlags::DIRECTORY)
    }

    /// Tries to enable direct I/O on `file` and returns whether it succeeded.
    fn make_direct(&self, file: &fs::File, path: &Path) -> io::Result<bool> {
        if self.direct_unsupported.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let reason = match sys::set_direct(file, true) {
            Ok(()) => match sys::direct_alignment(file) {
                None => return Ok(true),
                Some((memory, offset)) if is_supported_alignment(memory) && is_supported_alignment(offset) => {
                    return Ok(true);
                }
                Some((memory, offset)) => {
                    sys::set_direct(file, false)?;
                    format!("it requires memory aligned to {memory} and offsets to {offset} bytes")
                }
            },
            Err(e) if e.raw_os_error() == Some(libc::EINVAL) => "the file system does not support it".to_string(),
            Err(e) => return Err(e),
        };
        if !self.direct_unsupported.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                path = %self.display_path.join(path).display(),
                "no direct I/O ({reason}); using buffered I/O, which is slower and keeps the log in memory twice"
            );
        }
        Ok(false)
    }

    fn claim(&self, path: &Path, claim: DirLockMode) -> Result<Box<dyn Any + Send + Sync>, LockError> {
        if claim == DirLockMode::Exclusive && self.owner.is_some() {
            // Usually it exists. Any other failure is reported when the lock is taken.
            let _ = self.open_at(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL);
        }
        let (dir, path) = self.resolve(path).map_err(LockError::Io)?;
        let lock = DirLock::acquire(dir, path, claim)?;
        if let Some(mode) = lock.mode() {
            self.mode.store(MODE | mode & 0o066, Ordering::Relaxed);
        }
        Ok(Box::new(lock))
    }
}

/// Durably creates a directory, accessible only to its owner, and any missing parents.
pub fn create_durably(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing: Vec<&Path> = dir.ancestors().take_while(|dir| !dir.is_dir()).collect();
    for (above, dir) in missing.iter().enumerate().rev() {
        let mode = if above == 0 { 0o700 } else { 0o777 };
        match DirBuilder::new().mode(mode).create(dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
            other => other?,
        }
        if let Some(parent) = dir.parent() {
            sys::sync_once(&fs::File::open(parent)?)?;
        }
    }
    Ok(())
}

/// An alignment of zero means that the file does not support direct I/O.
fn is_supported_alignment(alignment: u32) -> bool {
    alignment != 0 && BLOCK.is_multiple_of(alignment as usize)
}

impl Fs for HostFs {
    fn read_misses(&self) -> u64 {
        self.memory_pressure.read_misses()
    }

    fn pending_reads(&self) -> Option<Arc<crate::PendingReads>> {
        Some(Arc::clone(&self.memory_pressure.pending_reads))
    }

    fn space(&self) -> Option<DiskSpace> {
        let found = rustix::fs::fstatvfs(&self.dir).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        Some(DiskSpace { free: bytes(found.f_bavail), total: bytes(found.f_blocks) })
    }

    fn root(&self) -> PathBuf {
        self.display_path.clone()
    }

    fn replacement(&self) -> io::Result<Option<Arc<dyn Fs>>> {
        let named = rustix::fs::stat(&self.absolute)?;
        // A stale handle of a network file system counts as replaced.
        if rustix::fs::fstat(&self.dir).is_ok_and(|own| (own.st_dev, own.st_ino) == (named.st_dev, named.st_ino)) {
            return Ok(None);
        }
        Ok(Some(Arc::new(HostFs { display_path: self.display_path.clone(), ..HostFs::new(&self.absolute)? })))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let (dir, path) = self.resolve(path)?;
        let files = self.mode.load(Ordering::Relaxed);
        // Grant directory search permission to everyone who may read the files.
        mkdirat(dir, path, Mode::from_raw_mode(0o700 | files | (files & 0o044) >> 2))?;
        if let Some(owner) = self.owner {
            owner.chown(&self.open_at(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW)?);
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::new(self.open_dir(path)?)? {
            // The engine never creates names that are not valid UTF-8.
            if let Ok(name) = entry?.file_name().to_str()
                && ![".", ".."].contains(&name)
            {
                names.push(name.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let (dir, path) = self.resolve(path)?;
        match statat(dir, path, AtFlags::empty()) {
            Ok(_) => Ok(true),
            Err(rustix::io::Errno::NOENT) => Ok(false),
            Err(e) => Err(e.into()),
        }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let (access, want_direct) = match mode {
            OpenMode::Read => (OFlags::RDONLY, false),
            OpenMode::ReadWrite => (OFlags::RDWR, false),
            OpenMode::CreateNew => (OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, false),
            OpenMode::Direct => (OFlags::RDWR, true),
            OpenMode::CreateNewDirect => (OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, true),
        };
        // Never write through a symlink to the original database.
        let links = if self.scratch.is_some() && access != OFlags::RDONLY { OFlags::NOFOLLOW } else { OFlags::empty() };
        let file = self.open_at(path, access | links)?;
        if access.contains(OFlags::CREATE) && self.is_btrfs {
            // Only an empty file accepts this flag. If it is rejected, overwrites fail on a full
            // disk.
            let _ = ioctl_setflags(&file, IFlags::NOCOW);
        }
        // Do not pass O_DIRECT to `open`: if it is rejected, the new file has already been created.
        let direct = want_direct && self.make_direct(&file, path)?;
        let file = HostFile::new(file, self.display_path.join(path), direct, &self.memory_pressure, self.map_tag);
        Ok(Arc::new(file.standing_in(self.scratch.is_some())))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let ((old_dir, from), (new_dir, to)) = (self.resolve(from)?, self.resolve(to)?);
        Ok(renameat(old_dir, from, new_dir, to)?)
    }

    fn link_or_clone(&self, file: &Arc<dyn File>, path: &Path) -> io::Result<bool> {
        let Some(file) = file.as_any().downcast_ref::<HostFile>() else { return Ok(false) };
        // Prefer a reflink clone, so that damage to one file does not affect the other.
        let clone = self.open_at(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        if ioctl_ficlone(&clone, file).is_ok() {
            clone.sync_all()?;
            return Ok(true);
        }
        drop(clone);
        self.remove_file(path)?;
        // A link would keep the source's owner.
        if self.owner.is_some_and(|owner| !owner.owns(file)) {
            return Ok(false);
        }
        let (dir, path) = self.resolve(path)?;
        let source = format!("/proc/self/fd/{}", file.fd());
        Ok(linkat(CWD, source, dir, path, AtFlags::SYMLINK_FOLLOW).is_ok())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let (dir, path) = self.resolve(path)?;
        Ok(unlinkat(dir, path, AtFlags::empty())?)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let (dir, path) = self.resolve(path)?;
        Ok(unlinkat(dir, path, AtFlags::REMOVEDIR)?)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        sys::sync_once(&self.open_dir(path)?)
    }

    fn shared_region_at(&self, path: &Path, from: u64, len: usize) -> io::Result<Arc<SharedRegion>> {
        if region::stores_always_succeed(&self.dir) {
            return region::open(from, len, || self.open_at(path, OFlags::RDWR | OFlags::CREATE));
        }
        let mode = if self.exists(path)? { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        region::in_memory(from, len, self.open(path, mode))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError> {
        self.claim(path, DirLockMode::Exclusive)
    }

    fn lock_shared(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError> {
        self.claim(path, DirLockMode::Shared)
    }
}
