//! The system calls that the standard library has no safe way to make.
//!
//! Guards: every descriptor and pointer passed to the kernel lives for the whole call; results are turned into
//! `io::Result` at once, with EINTR retried where the call then has had no effect.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use rustix::fs::{AtFlags, FallocateFlags, Statx, StatxFlags};

use crate::{BLOCK, CoreUsage};

/// `-1` becomes the error the kernel left behind.
fn check(result: i64) -> io::Result<u64> {
    u64::try_from(result).map_err(|_| io::Error::last_os_error())
}

fn offset_of(at: u64) -> io::Result<libc::off_t> {
    libc::off_t::try_from(at).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))
}

/// One `pwritev2(RWF_DSYNC)`: the bytes it reports are durable when it returns.
pub fn write_dsync(file: &File, offset: u64, bytes: &[u8]) -> io::Result<usize> {
    let at = offset_of(offset)?;
    let part = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    // SAFETY: `part` describes `bytes`, which outlives the call and is only read.
    let written = unsafe { libc::pwritev2(file.as_raw_fd(), &raw const part, 1, at, libc::RWF_DSYNC) };
    check(written as i64).map(|n| n as usize)
}

/// Refuse a length beyond the limit on files. Asked for it, the kernel would send SIGXFSZ, which ends the process.
fn check_file_limit(len: u64) -> io::Result<()> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is written before the call returns.
    check(i64::from(unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) }))?;
    if limit.rlim_cur < len { Err(io::Error::from_raw_os_error(libc::EFBIG)) } else { Ok(()) }
}

/// Have the calling thread get an error, not the signal SIGXFSZ, where a write goes beyond the limit on the length of files.
pub fn take_errors_for_long_files() -> io::Result<()> {
    // SAFETY: a set of signals is plain numbers, for which zeros are a value; it outlives the calls.
    let blocked = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, libc::SIGXFSZ);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, std::ptr::null_mut())
    };
    if blocked == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(blocked)) }
}

/// `fallocate` of the bytes from `from` to `to`; the file becomes at least `to` long.
pub fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    check_file_limit(to)?;
    let (at, len) = (offset_of(from)?, offset_of(to - from)?);
    loop {
        // SAFETY: takes no pointers.
        let done = unsafe { libc::fallocate(file.as_raw_fd(), 0, at, len) };
        match check(i64::from(done)) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            other => return other.map(drop),
        }
    }
}

/// Has all blocks of the file be its own: those that a copy shares with it would need new ones, and room for them, when they are written
/// again. Returns behind all direct writes to the file, as [`allocate`] does. EOPNOTSUPP: the file system shares none, or cannot tell.
pub fn unshare(file: &File, len: u64) -> io::Result<()> {
    let flags = FallocateFlags::UNSHARE_RANGE;
    Ok(rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, flags, 0, len))?)
}

/// Where the next bytes from `offset` on begin that were written; `None` if none were. A file system that does not know says: here.
pub fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
    // SAFETY: takes no pointers. The descriptor's place in the file, which this changes, is used by nobody.
    let found = check(unsafe { libc::lseek(file.as_raw_fd(), offset_of(offset)?, libc::SEEK_DATA) });
    match found {
        Err(e) => match e.raw_os_error() {
            Some(libc::ENXIO) => Ok(None),
            Some(libc::EINVAL | libc::EOPNOTSUPP) => Ok(Some(offset)),
            _ => Err(e),
        },
        Ok(data) => Ok(Some(data)),
    }
}

/// Whether the kernel has the file's bytes behind all of this mapping in memory, as far as it tells.
pub fn is_resident(bytes: &[u8]) -> bool {
    // SAFETY: takes no pointers.
    let page = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(BLOCK);
    let start = bytes.as_ptr().addr() & !(page - 1);
    let end = bytes.as_ptr().addr() + bytes.len();
    let mut there = [0_u8; 64];
    (start..end).step_by(page * there.len()).all(|at| {
        let len = (end - at).min(page * there.len());
        // SAFETY: the kernel looks at the pages that `bytes` lie in, which are mapped, and fills a byte for each, of which there are
        // no more than `there` has.
        let told = unsafe { libc::mincore(bytes.as_ptr().with_addr(at).cast_mut().cast(), len, there.as_mut_ptr()) };
        told != 0 || there[..len.div_ceil(page)].iter().all(|page| page & 1 == 1)
    })
}

/// Read from the disk what is asked for, and nothing ahead of it.
pub fn read_no_further(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    match unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_RANDOM) } {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Turn direct I/O on an open file on or off. EINVAL: the file system has none.
pub fn set_direct(file: &File, on: bool) -> io::Result<()> {
    // SAFETY: takes no pointers.
    let flags = check(i64::from(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) }))? as libc::c_int;
    let flags = if on { flags | libc::O_DIRECT } else { flags & !libc::O_DIRECT };
    // SAFETY: takes no pointers.
    check(i64::from(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) })).map(drop)
}

/// What direct I/O on this file must be aligned to (memory, offsets); `None` where the kernel does not say.
/// Zeros mean that there is no direct I/O.
pub fn direct_alignment(file: &File) -> Option<(u32, u32)> {
    facts_of(file, StatxFlags::DIOALIGN).map(|found| (found.stx_dio_mem_align, found.stx_dio_offset_align))
}

/// What the kernel knows of a file; `None` unless it tells all that is `wanted`.
pub fn facts_of(file: &File, wanted: StatxFlags) -> Option<Statx> {
    let found = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, wanted).ok()?;
    StatxFlags::from_bits_retain(found.stx_mask).contains(wanted).then_some(found)
}

/// When a file was made, which `cp`, `tar` and `rsync` cannot give to a copy; `None` where the file system does not keep it.
pub fn birth_of(file: &File) -> Option<[u8; 12]> {
    let stat = facts_of(file, StatxFlags::BTIME)?;
    let mut birth = [0; 12];
    birth[..8].copy_from_slice(&stat.stx_btime.tv_sec.to_le_bytes());
    birth[8..].copy_from_slice(&stat.stx_btime.tv_nsec.to_le_bytes());
    Some(birth)
}

/// Gives the calling thread a table of descriptors of its own, in which only `dir` is open, until the thread ends. Other threads keep
/// theirs, and a process that they fork gets a copy of that one. `dir` is open when this is called.
pub fn leave_all_files_but(dir: RawFd) -> io::Result<BorrowedFd<'static>> {
    let kept = libc::c_uint::try_from(dir).map_err(|_| io::Error::from_raw_os_error(libc::EBADF))?;
    let below = kept.checked_sub(1).map(|last| (0, last));
    // What lies above it is not even copied.
    for (first, last) in [Some((kept + 1, libc::c_uint::MAX)), below].into_iter().flatten() {
        // SAFETY: takes no pointers. It closes nothing of other threads, as it makes this thread's table another one first.
        check(unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) })?;
    }
    // SAFETY: open in this thread's table, where nobody closes it.
    Ok(unsafe { BorrowedFd::borrow_raw(dir) })
}

/// Runs `start`, whose threads get no signals.
pub fn without_signals<T>(start: impl FnOnce() -> T) -> T {
    // SAFETY: sets of signals are plain numbers, for which zeros are a value.
    let (mut all, mut before): (libc::sigset_t, libc::sigset_t) = unsafe { std::mem::zeroed() };
    // SAFETY: both sets outlive the calls, which fail only for a first argument that makes no sense.
    unsafe {
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const all, &raw mut before);
    }
    let started = start();
    // SAFETY: `before` was written above.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut()) };
    started
}

pub fn random_u64() -> io::Result<u64> {
    let mut bytes = [0_u8; 8];
    loop {
        // SAFETY: `bytes` is 8 bytes that outlive the call.
        let got = unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), bytes.len(), 0) };
        match check(got as i64) {
            Ok(8) => return Ok(u64::from_ne_bytes(bytes)),
            Ok(_) => continue,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(e),
        }
    }
}

pub fn monotonic_ns() -> u64 {
    clock_ns(libc::CLOCK_MONOTONIC)
}

/// The same, and the time for which the machine slept.
pub fn boot_ns() -> u64 {
    clock_ns(libc::CLOCK_BOOTTIME)
}

fn clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is written before the call returns. It cannot fail: both clocks exist on every Linux.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    (time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64
}

/// What the calling thread has used of its processor.
pub fn thread_usage() -> CoreUsage {
    // SAFETY: `rusage` is plain numbers, for which zeros are a value.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is written before the call returns. It cannot fail: every Linux knows this of a thread.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    let ns = |time: libc::timeval| (time.tv_sec as u64) * 1_000_000_000 + (time.tv_usec as u64) * 1000;
    CoreUsage { busy_ns: ns(usage.ru_utime) + ns(usage.ru_stime), sleeps: usage.ru_nvcsw as u64 }
}

/// Room for 65,536 processors.
const MASK_WORDS: usize = 1024;
type Mask = [u64; MASK_WORDS];

/// Processors that the calling thread may run on; the kernel has already taken the cgroup's cpuset into account.
pub fn allowed_processors() -> io::Result<Vec<usize>> {
    let mut mask: Mask = [0; MASK_WORDS];
    // SAFETY: the mask's true size is given; the kernel writes no more than that.
    let done = unsafe { libc::sched_getaffinity(0, size_of::<Mask>(), mask.as_mut_ptr().cast()) };
    check(i64::from(done))?;
    Ok((0..MASK_WORDS * 64).filter(|cpu| mask[cpu / 64] >> (cpu % 64) & 1 == 1).collect())
}

/// Let the calling thread run on these processors alone.
pub fn keep_this_thread_on(processors: &[usize]) -> io::Result<()> {
    let mut mask: Mask = [0; MASK_WORDS];
    for processor in processors {
        let word = mask.get_mut(processor / 64).ok_or_else(|| io::Error::from_raw_os_error(libc::EINVAL))?;
        *word |= 1 << (processor % 64);
    }
    // SAFETY: the mask's true size is given; the kernel only reads it.
    let done = unsafe { libc::sched_setaffinity(0, size_of::<Mask>(), mask.as_ptr().cast()) };
    check(i64::from(done)).map(drop)
}

/// Run the calling thread ahead of all that have ordinary priority. For one that sleeps nearly always.
pub fn run_this_thread_first() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: `lowest` outlives the call, which only reads it.
    let done = unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const lowest) };
    check(i64::from(done)).map(drop)
}

/// Ask the scheduler to give the calling thread the processor for `ns` at a time, and thereby sooner: a thread whose slice is
/// shorter goes before others when it wakes. Kernels before 6.12 take the wish and ignore it.
pub fn wish_for_slices_of(ns: u64) -> io::Result<()> {
    // SAFETY: plain numbers, for which zeros are a value.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>() as u32;
    // SAFETY: the size given is that of `attr`, which is written before the call returns.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attr, size, 0) })?;
    if attr.sched_policy != libc::SCHED_OTHER as u32 {
        // Somebody has chosen already.
        return Ok(());
    }
    attr.size = size;
    attr.sched_flags = 0;
    attr.sched_runtime = ns;
    // SAFETY: `attr` outlives the call, which only reads it.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) }).map(drop)
}

/// Bytes of memory that an unprivileged process may lock; `None`: without limit.
pub fn locked_memory_limit() -> io::Result<Option<u64>> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is written before the call returns.
    let done = unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut limit) };
    check(i64::from(done))?;
    Ok((limit.rlim_cur != libc::RLIM_INFINITY).then_some(limit.rlim_cur))
}

/// A counter that can be polled: writes add, a read takes all and blocks (or is polled for) at zero.
pub fn event_counter() -> io::Result<OwnedFd> {
    // SAFETY: takes no pointers.
    let fd = check(i64::from(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) }))?;
    // SAFETY: a descriptor that the call just made and nobody else knows.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Sleep until the descriptor can be read from, a signal comes, or the time is over.
pub fn wait_readable(fd: BorrowedFd<'_>, ms_max: u16) -> io::Result<()> {
    let mut wanted = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: one entry, which outlives the call.
    match check(i64::from(unsafe { libc::poll(&raw mut wanted, 1, i32::from(ms_max)) })) {
        Err(e) if e.kind() != io::ErrorKind::Interrupted => Err(e),
        _ => Ok(()),
    }
}

/// Whether valgrind runs this process: it has its own library loaded before all others.
pub fn under_valgrind() -> bool {
    std::env::var_os("LD_PRELOAD").is_some_and(|libraries| libraries.to_string_lossy().contains("vgpreload"))
}

/// One `fdatasync`, never made again: after a failure the kernel may have dropped the pages, and a second call would
/// lie. (The standard library's `sync_data` retries on EINTR.)
pub fn sync_data_once(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    check(i64::from(unsafe { libc::fdatasync(file.as_raw_fd()) })).map(drop)
}

/// One `fsync`, never made again, as above.
pub fn sync_once(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    check(i64::from(unsafe { libc::fsync(file.as_raw_fd()) })).map(drop)
}

/// Add one to an event counter.
pub fn add_event(event: BorrowedFd<'_>) -> io::Result<()> {
    let one = 1_u64.to_ne_bytes();
    // SAFETY: `one` is 8 bytes that outlive the call and are only read.
    check(unsafe { libc::write(event.as_raw_fd(), one.as_ptr().cast(), one.len()) } as i64).map(drop)
}
