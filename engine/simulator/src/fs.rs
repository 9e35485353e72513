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
use super::state::{OpInfo, Rules, Shared, State, dead};
use super::transfer::{eio, enospc};

pub(super) struct SimFs {
    pub shared: Arc<Shared>,
    pub life: u64,
    /// The root of this tree on the simulated disk.
    pub below: PathBuf,
}

impl SimFs {
    fn perform<T>(&self, kind: OpKind, path: &Path, apply: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let op = OpInfo { content: name_hash(path), ..OpInfo::name(kind, path) };
        self.shared.perform(self.life, &op, |state| {
            let ns = state.latency(kind, path, 0);
            state.occupy(ns);
            match state.strike(kind, path) {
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
    fn look<T>(&self, look: impl FnOnce(&State) -> io::Result<T>) -> io::Result<T> {
        let state = self.shared.lock();
        if state.is_dead(self.life) {
            return Err(dead());
        }
        look(&state)
    }
}

fn name_hash(path: &Path) -> u64 {
    xxhash_rust::xxh3::xxh3_64(path.to_string_lossy().as_bytes())
}

fn rules(mode: OpenMode) -> Rules {
    match mode {
        OpenMode::Read => Rules { writable: false, direct: false },
        OpenMode::ReadWrite | OpenMode::CreateNew => Rules { writable: true, direct: false },
        OpenMode::Direct | OpenMode::CreateNewDirect => Rules { writable: true, direct: true },
    }
}

impl Fs for SimFs {
    fn space(&self) -> Option<DiskSpace> {
        let state = self.shared.lock();
        let whole = state.disk.capacity?;
        let used = state.disk.used(|ino| state.is_open(ino));
        Some(DiskSpace { free: whole.saturating_sub(used), whole })
    }

    fn root(&self) -> PathBuf {
        let root = Path::new("/simulated");
        if self.below.as_os_str().is_empty() { root.to_path_buf() } else { root.join(&self.below) }
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let path = &self.below.join(path);
        self.perform(OpKind::CreateDir, path, |state| state.disk.create_dir(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let path = &self.below.join(path);
        self.look(|state| state.disk.names.list(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let path = &self.below.join(path);
        self.look(|state| match state.disk.names.lookup(path) {
            Ok(_) => Ok(true),
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
            Err(e) => Err(e),
        })
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        let path = &self.below.join(path);
        let kind = match mode {
            OpenMode::Read | OpenMode::ReadWrite | OpenMode::Direct => OpKind::Open,
            OpenMode::CreateNew | OpenMode::CreateNewDirect => OpKind::Create,
        };
        self.perform(kind, path, |state| {
            let ino = match kind {
                OpKind::Create => state.disk.create_file(path)?,
                _ => state.disk.names.file(path)?,
            };
            let file = SimFile::open(&self.shared, self.life, state, ino, path.to_path_buf(), rules(mode));
            Ok(Arc::new(file) as Arc<dyn File>)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (&self.below.join(from), &self.below.join(to));
        self.perform(OpKind::Rename, to, |state| {
            let seq = state.disk.next_seq();
            state.trace.mix(&[name_hash(from)], || format!("     from {}", from.display()));
            state.disk.names.rename(seq, from, to)
        })
    }

    /// For half of the seeds, the disk does not support links.
    fn adopt(&self, file: &Arc<dyn File>, path: &Path) -> io::Result<bool> {
        let path = &self.below.join(path);
        let Some(file) = file.as_any().downcast_ref::<SimFile>() else { return Ok(false) };
        if !self.shared.lock().seed.is_multiple_of(2) {
            return Ok(false);
        }
        let ino = file.ino;
        self.perform(OpKind::Create, path, |state| state.disk.link_file(ino, path)).map(|()| true)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let path = &self.below.join(path);
        self.perform(OpKind::Remove, path, |state| {
            let seq = state.disk.next_seq();
            state.disk.names.remove_file(seq, path)
        })
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let path = &self.below.join(path);
        self.perform(OpKind::RemoveDir, path, |state| {
            let seq = state.disk.next_seq();
            state.disk.names.remove_dir(seq, path)
        })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let path = &self.below.join(path);
        self.perform(OpKind::SyncDir, path, |state| {
            let dir = state.disk.names.dir(path)?;
            state.disk.names.sync(dir);
            state.forget_unreachable();
            Ok(())
        })
    }

    fn shared_region_at(&self, path: &Path, from: u64, len: usize) -> io::Result<Arc<SharedRegion>> {
        let path = &self.below.join(path);
        let missing = self.look(|state| Ok(state.disk.names.file(path).is_err()))?;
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
        let path = &self.below.join(path);
        let mut state = self.shared.lock();
        if state.is_dead(self.life) {
            return Err(LockError::Io(dead()));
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
fn region_file(state: &mut State, path: &Path, len: u64) -> io::Result<u64> {
    let there = state.disk.names.file(path).ok();
    let lacks = len.saturating_sub(there.map_or(0, |ino| state.disk.inode(ino).len()));
    if let (Some(ino), 0) = (there, lacks) {
        return Ok(ino);
    }
    if !state.has_room(lacks) {
        return Err(enospc());
    }
    let ino = there.map_or_else(|| state.disk.create_file(path), Ok)?;
    let seq = state.disk.next_seq();
    let inode = state.disk.inode_mut(ino);
    inode.reserve(len);
    inode.set_len(seq, len);
    Ok(ino)
}
