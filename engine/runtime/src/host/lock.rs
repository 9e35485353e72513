//! The directory lock that allows one engine per directory. It locks the directory itself and a
//! lock file in it; older builds check only the lock file.
//!
//! Guards: two handles cannot both hold a directory, in one process or in two, even if the lock
//! file was removed. The kernel releases the lock when the locking process exits, regardless of its
//! forked children. The locked files are open in a descriptor table private to this module's
//! thread, and a fork copies only the calling thread's table.
//! Does not: keep that last guarantee where the kernel (before 5.9) or a tool such as valgrind
//! prevents private descriptor tables. There a forked child shares the lock until both have closed
//! it or the holder releases it.
//!
//! The holder also takes a process-wide POSIX record lock on the file. Through it the kernel
//! reports the holder's PID in the caller's namespace. It is released only when the last thread
//! exits, so a killed process cannot start another write afterwards.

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

/// The maximum time to wait for a killed process to exit.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(5);
/// NFS and SMB (three versions) emulate `flock` with a record lock, which would conflict with our
/// own record lock.
const FLOCK_EMULATING_FS: [u32; 4] = [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42];
/// The thread only waits.
const STACK_BYTES: usize = 128 << 10;

/// The mode in which a directory is locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DirLockMode {
    /// For writing. Creates the lock file if it is missing.
    Exclusive,
    /// For reading: excludes writers but not other readers. Modifies nothing.
    Shared,
}

pub struct DirLock {
    /// Keeps the locked files open until it is told to exit.
    lock_thread: Option<LockThread>,
    /// The locked files, if there is no such thread.
    _files: Option<LockedFiles>,
    /// The lock file, which carries this process's record lock.
    pid_file: Option<File>,
    /// The locking process. A forked child that drops its copy must not release the parent's lock.
    pid: u32,
}

/// The files that stay locked while they are open.
struct LockedFiles {
    _dir: Option<File>,
    _file: Option<File>,
}

impl DirLock {
    pub fn acquire(dir: BorrowedFd<'_>, name: &Path, mode: DirLockMode) -> Result<DirLock, LockError> {
        let (lock_thread, files) = match start_lock_thread(dir, name, mode)? {
            Some(lock_thread) => (Some(lock_thread), None),
            None => (None, Some(lock_files(dir, name, mode)?)),
        };
        let mut lock = DirLock { lock_thread, _files: files, pid_file: None, pid: process::id() };
        if mode == DirLockMode::Exclusive {
            let file = open(dir, name, OFlags::RDWR).map_err(LockError::Io)?;
            await_previous_holder_exit(&file)?;
            write_holder_pid(&file, Some(lock.pid));
            lock.pid_file = Some(file);
        }
        Ok(lock)
    }

    /// The permissions of the lock file.
    pub fn mode(&self) -> Option<u32> {
        self.pid_file.as_ref()?.metadata().ok().map(|meta| meta.mode())
    }
}

fn open(dir: BorrowedFd<'_>, name: &Path, flags: OFlags) -> io::Result<File> {
    Ok(File::from(openat(dir, name, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)?))
}

/// Returns `false` if the lock is held elsewhere.
fn try_lock(mut lock: impl FnMut() -> rustix::io::Result<()>) -> io::Result<bool> {
    match rustix::io::retry_on_intr(&mut lock) {
        Ok(()) => Ok(true),
        // Record locks may report a conflict with either code.
        Err(Errno::WOULDBLOCK | Errno::ACCESS) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

/// Locks the directory and the file in it.
fn lock_files(dir: BorrowedFd<'_>, name: &Path, mode: DirLockMode) -> Result<LockedFiles, LockError> {
    let kind = match mode {
        DirLockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
        DirLockMode::Shared => FlockOperation::NonBlockingLockShared,
    };
    let writer = || open(dir, name, OFlags::RDONLY).ok().and_then(|file| holder(&file));
    let held = || LockError::Held { pid: writer().or_else(|| is_locked_here(dir).then(process::id)) };
    let dir_file = open(dir, Path::new("."), OFlags::RDONLY | OFlags::DIRECTORY).map_err(LockError::Io)?;
    let dir_file = match try_lock(|| flock(&dir_file, kind)) {
        Ok(true) => Some(dir_file),
        Ok(false) => return Err(held()),
        // Some network file systems lock only files that are open for writing.
        Err(_) => None,
    };
    let file = match mode {
        DirLockMode::Exclusive => open(dir, name, OFlags::RDWR | OFlags::CREATE).map(Some),
        DirLockMode::Shared => match open(dir, name, OFlags::RDONLY) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        },
    };
    let file = file.map_err(LockError::Io)?;
    match file.as_ref().map_or(Ok(true), |file| try_lock(|| flock(file, kind))) {
        Ok(true) => Ok(LockedFiles { _dir: dir_file, _file: file }),
        Ok(false) => Err(held()),
        // As above. A reader can proceed without this lock.
        Err(_) if mode == DirLockMode::Shared => Ok(LockedFiles { _dir: dir_file, _file: file }),
        Err(e) => Err(LockError::Io(e)),
    }
}

/// The thread that holds the lock, and a sender that stops it when dropped.
type LockThread = (Sender<()>, JoinHandle<()>);

/// Starts the thread that holds the lock. Returns `None` if threads cannot have private descriptor
/// tables.
fn start_lock_thread(dir: BorrowedFd<'_>, name: &Path, mode: DirLockMode) -> Result<Option<LockThread>, LockError> {
    if sys::under_valgrind() {
        return Ok(None);
    }
    let ((result_tx, result_rx), (stop_tx, stop_rx)) = (channel(), channel());
    let (dir_fd, name) = (dir.as_raw_fd(), name.to_path_buf());
    // A signal handler of the host program would find none of its files open on that thread.
    let spawned = sys::without_signals(|| {
        let hold_lock = move || hold_lock(dir_fd, &name, mode, &result_tx, &stop_rx);
        thread::Builder::new().name("corering-lock".to_owned()).stack_size(STACK_BYTES).spawn(hold_lock)
    });
    let Ok(thread) = spawned else { return Ok(None) };
    match result_rx.recv() {
        Ok(Ok(())) => Ok(Some((stop_tx, thread))),
        Ok(Err(error)) => {
            let _ = thread.join();
            Err(error)
        }
        // The thread could not get a private descriptor table.
        Err(_) => Ok(None),
    }
}

/// The body of the lock thread. `dir` stays open while the caller waits for the result.
fn hold_lock(
    dir: RawFd,
    name: &Path,
    mode: DirLockMode,
    result_tx: &Sender<Result<(), LockError>>,
    stop_rx: &Receiver<()>,
) {
    let Ok(dir) = sys::unshare_fds_except(dir) else { return };
    match lock_files(dir, name, mode) {
        Ok(_locked) => {
            if result_tx.send(Ok(())).is_ok() {
                let _ = stop_rx.recv();
            }
        }
        Err(error) => _ = result_tx.send(Err(error)),
    }
}

/// Waits for the previous holder to exit. We have the `flock`, but threads of a killed holder may
/// still be in the kernel.
fn await_previous_holder_exit(file: &File) -> Result<(), LockError> {
    let emulates = rustix::fs::fstatfs(file).is_ok_and(|fs| FLOCK_EMULATING_FS.contains(&(fs.f_type as u32)));
    if emulates {
        return Ok(());
    }
    let start = Instant::now();
    // Without record locks, the `flock` has to suffice.
    while !try_lock(|| fcntl_lock(file, FlockOperation::NonBlockingLockExclusive)).unwrap_or(true) {
        if start.elapsed() > EXIT_WAIT_MAX {
            return Err(LockError::Held { pid: holder(file) });
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Writes a fixed-width record so that the file keeps its block: a full disk may have no other. The
/// lock also works without the PID.
fn write_holder_pid(file: &File, pid: Option<u32>) {
    let name = pid.map_or_else(String::new, |pid| pid.to_string());
    let _ = file.write_all_at(format!("{name:>10}\n").as_bytes(), 0);
}

/// Returns the PID of the lock holder, if it is visible in this PID namespace.
fn holder(file: &File) -> Option<u32> {
    let whole_file =
        Flock { start: 0, length: 0, pid: None, typ: FlockType::WriteLock, offset_type: FlockOffsetType::Set };
    match fcntl_getlk(file, &whole_file) {
        Ok(Some(held)) => held.pid.and_then(|pid| u32::try_from(pid.as_raw_nonzero().get()).ok()),
        Ok(None) | Err(_) => read_holder_pid(file),
    }
}

/// Whether this process has a lock on the directory. Readers take no record lock, so [`holder`]
/// does not find them. The lock is in the descriptor table of one thread.
fn is_locked_here(dir: BorrowedFd<'_>) -> bool {
    let Ok(own_stat) = rustix::fs::fstat(dir) else { return false };
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    entries(Path::new("/proc/self/task")).any(|task| {
        entries(&task.path().join("fd")).any(|fd| {
            let info = || std::fs::read_to_string(task.path().join("fdinfo").join(fd.file_name()));
            rustix::fs::stat(fd.path())
                .is_ok_and(|file| (file.st_dev, file.st_ino) == (own_stat.st_dev, own_stat.st_ino))
                && info().is_ok_and(|info| info.contains("FLOCK"))
        })
    })
}

/// Returns the PID written to the file by a build without the record lock, but only if that process
/// has the file open. Otherwise the PID may be stale or belong to another container.
fn read_holder_pid(file: &File) -> Option<u32> {
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    let pid: u32 = text.trim().parse().ok()?;
    let own_stat = file.metadata().ok()?;
    let mut open = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    let is_same_file = |meta: std::fs::Metadata| (meta.dev(), meta.ino()) == (own_stat.dev(), own_stat.ino());
    open.any(|entry| std::fs::metadata(entry.path()).is_ok_and(is_same_file)).then_some(pid)
}

impl Drop for DirLock {
    fn drop(&mut self) {
        let (lock_thread, pid_file) = (self.lock_thread.take(), self.pid_file.take());
        if process::id() != self.pid {
            // The thread belongs to the parent process.
            std::mem::forget(lock_thread);
            return;
        }
        if let Some(file) = pid_file {
            write_holder_pid(&file, None);
        }
        if let Some((stop_tx, thread)) = lock_thread {
            drop(stop_tx);
            let _ = thread.join();
        } else if let Some(LockedFiles { _dir: dir, _file: file }) = self._files.take() {
            // A forked child may have them open, too.
            dir.iter().chain(&file).for_each(|file| _ = flock(file, FlockOperation::Unlock));
        }
    }
}
