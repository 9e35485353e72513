//! The simulated file system, as an engine sees it.

use std::any::Any;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use corering_runtime::{BLOCK, DiskSpace, File, Fs, LockError, OpenMode, SharedRegion};

use super::faults::Fault;
use super::file::SimFile;
use super::points::OpKind;
use super::region::LiveRegion;
use super::state::{OpInfo, OpenFlags, SharedState, SimState, crashed_error};
use super::transfer::{eio, enospc};

pub(super) struct SimFs {
    pub shared: Arc<SharedState>,
    pub epoch: u64,
    /// The root of this tree on the simulated disk.
    pub root_dir: PathBuf,
}

impl SimFs {
    fn perform<T>(
        &self,
        kind: OpKind,
        path: &Path,
        apply: impl FnOnce(&mut SimState) -> io::Result<T>,
    ) -> io::Result<T> {
        let op = OpInfo { content: name_hash(path), ..OpInfo::for_path(kind, path) };
        self.shared.perform(self.epoch, &op, |state| {
            let ns = state.latency(kind, path, 0);
            state.occupy(ns);
            match state.inject_fault(kind, path) {
                Some(Fault::NoSpace) => return Err(enospc()),
                Some(Fault::SyncDirError) => {
                    let dir = state.disk.names.dir(path)?;
                    state.disk.names.sync_failed(dir);
                    return Err(eio());
                }
                Some(_) => return Err(eio()),
                None => {}
            }
            apply(state)
        })
    }

    /// Runs a read-only operation, for which no faults are injected.
    fn inspect<T>(&self, inspect: impl FnOnce(&SimState) -> io::Result<T>) -> io::Result<T> {
        let state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return Err(crashed_error());
        }
        inspect(&state)
    }
}

fn name_hash(path: &Path) -> u64 {
    xxhash_rust::xxh3::xxh3_64(path.to_string_lossy().as_bytes())
}

fn flags_of(mode: OpenMode) -> OpenFlags {
    match mode {
        OpenMode::Read => OpenFlags { writable: false, direct: false },
        OpenMode::ReadWrite | OpenMode::CreateNew => OpenFlags { writable: true, direct: false },
        OpenMode::Direct | OpenMode::CreateNewDirect => OpenFlags { writable: true, direct: true },
    }
}

impl Fs for SimFs {
    fn space(&self) -> Option<DiskSpace> {
        let state = self.shared.lock();
        let total = state.disk.capacity?;
        let used = state.disk.used(|ino| state.is_open(ino));
        Some(DiskSpace { free: total.saturating_sub(used), total })
    }

    fn root(&self) -> PathBuf {
        let root = Path::new("/simulated");
        if self.root_dir.as_os_str().is_empty() { root.to_path_buf() } else { root.join(&self.root_dir) }
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let path = &self.root_dir.join(path);
        self.perform(OpKind::CreateDir, path, |state| state.disk.create_dir(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let path = &self.root_dir.join(path);
        self.inspect(|state| state.disk.names.list(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let path = &self.root_dir.join(path);
        self.inspect(|state| match state.disk.names.lookup(path) {
            Ok(_) => Ok(true),
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
            Err(e) => Err(e),
        })
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let path = &self.root_dir.join(path);
        let kind = match mode {
            OpenMode::Read | OpenMode::ReadWrite | OpenMode::Direct => OpKind::Open,
            OpenMode::CreateNew | OpenMode::CreateNewDirect => OpKind::Create,
        };
        self.perform(kind, path, |state| {
            let ino = match kind {
                OpKind::Create => state.disk.create_file(path)?,
                _ => state.disk.names.file(path)?,
            };
            let file = SimFile::open(&self.shared, self.epoch, state, ino, path.to_path_buf(), flags_of(mode));
            Ok(Arc::new(file) as Arc<dyn File>)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (&self.root_dir.join(from), &self.root_dir.join(to));
        self.perform(OpKind::Rename, to, |state| {
            let seq = state.disk.next_seq();
            state.trace.mix(&[name_hash(from)], || format!("     from {}", from.display()));
            state.disk.names.rename(seq, from, to)
        })
    }

    /// For half of the seeds, the disk does not support links.
    fn link_or_clone(&self, file: &Arc<dyn File>, path: &Path) -> io::Result<bool> {
        let path = &self.root_dir.join(path);
        let Some(file) = file.as_any().downcast_ref::<SimFile>() else { return Ok(false) };
        if !self.shared.lock().seed.is_multiple_of(2) {
            return Ok(false);
        }
        let ino = file.ino;
        self.perform(OpKind::Create, path, |state| state.disk.link_file(ino, path)).map(|()| true)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = &self.root_dir.join(path);
        self.perform(OpKind::Remove, path, |state| {
            let seq = state.disk.next_seq();
            state.disk.names.remove_file(seq, path)
        })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let path = &self.root_dir.join(path);
        self.perform(OpKind::RemoveDir, path, |state| {
            let seq = state.disk.next_seq();
            state.disk.names.remove_dir(seq, path)
        })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let path = &self.root_dir.join(path);
        self.perform(OpKind::SyncDir, path, |state| {
            let dir = state.disk.names.dir(path)?;
            state.disk.names.sync(dir);
            state.forget_unreachable();
            Ok(())
        })
    }

    fn shared_region_at(&self, path: &Path, from: u64, len: usize) -> io::Result<Arc<SharedRegion>> {
        let path = &self.root_dir.join(path);
        let missing = self.inspect(|state| Ok(state.disk.names.file(path).is_err()))?;
        let kind = if missing { OpKind::Create } else { OpKind::Open };
        self.perform(kind, path, |state| {
            let ino = region_file(state, path, from + len as u64)?;
            let first = usize::try_from(from).expect("a region fits into memory") / BLOCK;
            let mapped = state.regions.iter().any(|region| region.ino == ino && region.end() > first);
            assert!(!mapped, "{} is mapped as a region twice", path.display());
            let (live, region) = LiveRegion::map(ino, state.disk.inode(ino), first, len);
            state.regions.push(live);
            Ok(region)
        })
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Any + Send + Sync>, LockError> {
        let path = &self.root_dir.join(path);
        let mut state = self.shared.lock();
        if state.is_dead(self.epoch) {
            return Err(LockError::Io(crashed_error()));
        }
        if state.locks.get(path).is_some_and(|guard| guard.strong_count() > 0) {
            return Err(LockError::Held { pid: Some(1) });
        }
        let guard = Arc::new(());
        state.locks.insert(path.to_path_buf(), Arc::downgrade(&guard));
        Ok(Box::new(guard))
    }
}

/// Returns the backing file of a region, created or extended to at least `len` bytes.
fn region_file(state: &mut SimState, path: &Path, len: u64) -> io::Result<u64> {
    let existing = state.disk.names.file(path).ok();
    let missing_bytes = len.saturating_sub(existing.map_or(0, |ino| state.disk.inode(ino).len()));
    if let (Some(ino), 0) = (existing, missing_bytes) {
        return Ok(ino);
    }
    if !state.has_free_space(missing_bytes) {
        return Err(enospc());
    }
    let ino = existing.map_or_else(|| state.disk.create_file(path), Ok)?;
    let seq = state.disk.next_seq();
    let inode = state.disk.inode_mut(ino);
    inode.reserve(len);
    inode.set_len(seq, len);
    Ok(ino)
}
