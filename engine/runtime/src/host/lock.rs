//! One engine for each directory: a lock on the directory itself, and one on a file in it, which is all that builds before this lock looked at.
//!
//! Guards: two handles cannot both hold a directory, in one process or in two, also when the lock's file was removed. The kernel gives
//! the lock back when the process ends that took it, whatever processes that one has forked: the locked files are open in a
//! table of descriptors that only the thread in this module has, and a fork copies that of the thread which calls it.
//! Does not: hold that last promise where the kernel (before 5.9) or a tool like valgrind keeps threads from having such a table. There a
//! forked child shares the lock until both have closed it or the holder gives it up.
//!
//! The holder also has a record lock on the file, which belongs to the whole process. By it the kernel says who the holder is, in the
//! numbers of whoever asks; and it goes only with the last thread, so that no write of a killed process is still to begin.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_lock, flock, openat};
use rustix::io::Errno;
use rustix::process::{Flock, FlockOffsetType, FlockType, fcntl_getlk};

use super::sys;
use crate::LockError;

/// So long a process that was killed may take to end.
const ENDING_MAX: Duration = Duration::from_secs(5);
/// NFS and SMB (three versions) make the lock of a file a record lock, which would stand in the way of the other one.
const ONE_KIND_OF_LOCK: [u32; 4] = [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42];
/// The thread only waits.
const STACK_BYTES: usize = 128 << 10;

/// What a directory is taken for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claim {
    /// To write there. The lock's file is made if it is missing.
    Alone,
    /// To read while nobody writes; others may read, too. Nothing is changed.
    ToRead,
}

pub struct DirLock {
    /// Has the locked files open until it is told to end.
    keeper: Option<Keeper>,
    /// The same files, where there is no such thread.
    _files: Option<Locked>,
    /// The lock's file, with this process's record lock.
    named: Option<File>,
    /// A forked child that drops its copy must leave its parent's alone.
    pid: u32,
}

/// What is locked as long as it is open.
struct Locked {
    _dir: Option<File>,
    _file: Option<File>,
}

impl DirLock {
    pub fn take(dir: BorrowedFd<'_>, name: &Path, claim: Claim) -> Result<DirLock, LockError> {
        let (keeper, files) = match start_keeper(dir, name, claim)? {
            Some(keeper) => (Some(keeper), None),
            None => (None, Some(lock_files(dir, name, claim)?)),
        };
        let mut lock = DirLock { keeper, _files: files, named: None, pid: process::id() };
        if claim == Claim::Alone {
            let file = open(dir, name, OFlags::RDWR).map_err(LockError::Io)?;
            await_end_of_last(&file)?;
            name_holder(&file, Some(lock.pid));
            lock.named = Some(file);
        }
        Ok(lock)
    }

    /// The rights to the lock's file.
    pub fn mode(&self) -> Option<u32> {
        self.named.as_ref()?.metadata().ok().map(|meta| meta.mode())
    }
}

fn open(dir: BorrowedFd<'_>, name: &Path, flags: OFlags) -> io::Result<File> {
    Ok(File::from(openat(dir, name, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?))
}

/// `false`: somebody else has the lock.
fn is_given(mut lock: impl FnMut() -> rustix::io::Result<()>) -> io::Result<bool> {
    match rustix::io::retry_on_intr(&mut lock) {
        Ok(()) => Ok(true),
        // The record locks' word for it may be either.
        Err(Errno::WOULDBLOCK | Errno::ACCESS) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Locks the directory and the file in it.
fn lock_files(dir: BorrowedFd<'_>, name: &Path, claim: Claim) -> Result<Locked, LockError> {
    let kind = match claim {
        Claim::Alone => FlockOperation::NonBlockingLockExclusive,
        Claim::ToRead => FlockOperation::NonBlockingLockShared,
    };
    let writer = || open(dir, name, OFlags::RDONLY).ok().and_then(|file| holder(&file));
    let held = || LockError::Held { pid: writer().or_else(|| is_locked_here(dir).then(process::id)) };
    let itself = open(dir, Path::new("."), OFlags::RDONLY | OFlags::DIRECTORY).map_err(LockError::Io)?;
    let itself = match is_given(|| flock(&itself, kind)) {
        Ok(true) => Some(itself),
        Ok(false) => return Err(held()),
        // Some network file systems lock only files that are open for writing.
        Err(_) => None,
    };
    let file = match claim {
        Claim::Alone => open(dir, name, OFlags::RDWR | OFlags::CREATE).map(Some),
        Claim::ToRead => match open(dir, name, OFlags::RDONLY) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        },
    };
    let file = file.map_err(LockError::Io)?;
    match file.as_ref().map_or(Ok(true), |file| is_given(|| flock(file, kind))) {
        Ok(true) => Ok(Locked { _dir: itself, _file: file }),
        Ok(false) => Err(held()),
        // As above; what is only read can be read without.
        Err(_) if claim == Claim::ToRead => Ok(Locked { _dir: itself, _file: file }),
        Err(e) => Err(LockError::Io(e)),
    }
}

/// The thread that holds the lock, and what ends it when it is dropped.
type Keeper = (Sender<()>, JoinHandle<()>);

/// The thread that holds the lock; `None` where threads cannot have descriptors of their own.
fn start_keeper(dir: BorrowedFd<'_>, name: &Path, claim: Claim) -> Result<Option<Keeper>, LockError> {
    if sys::under_valgrind() {
        return Ok(None);
    }
    let ((say, said), (end, ended)) = (channel(), channel());
    let (kept, name) = (dir.as_raw_fd(), name.to_path_buf());
    // A handler of the host's that ran there would find none of the host's files open.
    let spawned = sys::without_signals(|| {
        let keep = move || keep(kept, &name, claim, &say, &ended);
        thread::Builder::new().name("corering-lock".to_owned()).stack_size(STACK_BYTES).spawn(keep)
    });
    let Ok(thread) = spawned else { return Ok(None) };
    match said.recv() {
        Ok(Ok(())) => Ok(Some((end, thread))),
        Ok(Err(refusal)) => {
            let _ = thread.join();
            Err(refusal)
        }
        // It has no table of its own.
        Err(_) => Ok(None),
    }
}

/// The thread. `dir` is open as long as the caller waits for what is said here.
fn keep(dir: RawFd, name: &Path, claim: Claim, say: &Sender<Result<(), LockError>>, ended: &Receiver<()>) {
    let Ok(dir) = sys::leave_all_files_but(dir) else { return };
    match lock_files(dir, name, claim) {
        Ok(_locked) => {
            if say.send(Ok(())).is_ok() {
                let _ = ended.recv();
            }
        }
        Err(refusal) => _ = say.send(Err(refusal)),
    }
}

/// The lock is ours, but threads of a killed holder may still be in the kernel.
fn await_end_of_last(file: &File) -> Result<(), LockError> {
    let emulates = rustix::fs::fstatfs(file).is_ok_and(|fs| ONE_KIND_OF_LOCK.contains(&(fs.f_type as u32)));
    if emulates {
        return Ok(());
    }
    let began = Instant::now();
    // Where there are no record locks, the other one has to do.
    while !is_given(|| fcntl_lock(file, FlockOperation::NonBlockingLockExclusive)).unwrap_or(true) {
        if began.elapsed() > ENDING_MAX {
            return Err(LockError::Held { pid: holder(file) });
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Always as long, so that the file keeps its block: on a full disk there may be no other. The lock holds without a name, too.
fn name_holder(file: &File, pid: Option<u32>) {
    let name = pid.map_or_else(String::new, |pid| pid.to_string());
    let _ = file.write_all_at(format!("{name:>10}\n").as_bytes(), 0);
}

/// The process that holds the lock, if it has a number here.
fn holder(file: &File) -> Option<u32> {
    let whole = Flock { start: 0, length: 0, pid: None, typ: FlockType::WriteLock, offset_type: FlockOffsetType::Set };
    match fcntl_getlk(file, &whole) {
        Ok(Some(held)) => held.pid.and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok()),
        Ok(None) | Err(_) => named_holder(file),
    }
}

/// Whether this process has a lock on the directory. Readers take no record lock, so [`holder`] does not find them. The lock is in the
/// descriptor table of one thread.
fn is_locked_here(dir: BorrowedFd<'_>) -> bool {
    let Ok(ours) = rustix::fs::fstat(dir) else { return false };
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    entries(Path::new("/proc/self/task")).any(|task| {
        entries(&task.path().join("fd")).any(|fd| {
            let info = || std::fs::read_to_string(task.path().join("fdinfo").join(fd.file_name()));
            rustix::fs::stat(fd.path()).is_ok_and(|file| (file.st_dev, file.st_ino) == (ours.st_dev, ours.st_ino))
                && info().is_ok_and(|info| info.contains("FLOCK"))
        })
    })
}

/// The process named in the file, by a build that has no record lock; only if it has the file open. Else it may be one that has ended, or
/// have that number in another container.
fn named_holder(file: &File) -> Option<u32> {
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    let pid: u32 = text.trim().parse().ok()?;
    let ours = file.metadata().ok()?;
    let mut open = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let is_it = |meta: std::fs::Metadata| (meta.dev(), meta.ino()) == (ours.dev(), ours.ino());
    open.any(|entry| std::fs::metadata(entry.path()).is_ok_and(is_it)).then_some(pid)
}

impl Drop for DirLock {
    fn drop(&mut self) {
        let (keeper, named) = (self.keeper.take(), self.named.take());
        if process::id() != self.pid {
            // The thread is the parent's.
            std::mem::forget(keeper);
            return;
        }
        if let Some(file) = named {
            name_holder(&file, None);
        }
        if let Some((end, thread)) = keeper {
            drop(end);
            let _ = thread.join();
        } else if let Some(Locked { _dir: dir, _file: file }) = self._files.take() {
            // A forked child may have them open, too.
            dir.iter().chain(&file).for_each(|file| _ = flock(file, FlockOperation::Unlock));
        }
    }
}
