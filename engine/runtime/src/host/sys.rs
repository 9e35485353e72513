//! Wrappers for system calls that have no safe interface in the standard library.
//!
//! Guards: every descriptor and pointer passed to the kernel outlives the call. Results are
//! converted to `io::Result` immediately. EINTR is retried where the interrupted call had no
//! effect.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use rustix::fs::{AtFlags, FallocateFlags, Statx, StatxFlags};

use crate::{BLOCK, CoreUsage};

/// Converts `-1` into the error in `errno`.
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

/// One `preadv2(RWF_NOWAIT)`: reads what is in the page cache, or fails with EAGAIN.
pub fn read_without_waiting(file: &impl AsFd, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
    Ok(rustix::io::preadv2(file, &mut [io::IoSliceMut::new(buf)], offset, rustix::io::ReadWriteFlags::NOWAIT)?)
}

/// The process that has connected a Unix socket, or zero if it is outside this PID namespace.
pub fn peer_pid(socket: BorrowedFd<'_>) -> io::Result<i32> {
    let (mut peer, mut len) = (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as libc::socklen_t);
    let (fd, out) = (socket.as_raw_fd(), (&raw mut peer).cast());
    // SAFETY: the kernel writes at most `len` bytes to `peer`, before the call returns.
    check(i64::from(unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERCRED, out, &raw mut len) }))?;
    Ok(peer.pid)
}

/// Rejects a length above `RLIMIT_FSIZE`. Requesting it would raise SIGXFSZ, which kills the
/// process.
fn check_file_limit(len: u64) -> io::Result<()> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is written before the call returns.
    check(i64::from(unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) }))?;
    if limit.rlim_cur < len { Err(io::Error::from_raw_os_error(libc::EFBIG)) } else { Ok(()) }
}

/// Blocks SIGXFSZ on the calling thread, so that a write beyond the file size limit returns an
/// error instead.
pub fn block_sigxfsz() -> io::Result<()> {
    // SAFETY: `sigset_t` is plain data for which all zeros is valid. It outlives the calls.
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

/// Unshares all blocks of the file. Blocks shared with a reflink copy would need new space when
/// overwritten. Like [`allocate`], waits for all direct writes to the file. EOPNOTSUPP means that
/// the file system shares no blocks or cannot tell.
pub fn unshare(file: &File, len: u64) -> io::Result<()> {
    let flags = FallocateFlags::UNSHARE_RANGE;
    Ok(rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, flags, 0, len))?)
}

/// Returns the offset of the next written data at or after `offset`, or `None` if there is none.
/// Returns `offset` if the file system cannot tell.
pub fn next_data(file: &File, offset: u64) -> io::Result<Option<u64>> {
    // SAFETY: takes no pointers. This moves the file position, which is never used.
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

/// Whether all pages of this mapped range are in the page cache, as far as `mincore` reports.
pub fn is_resident(bytes: &[u8]) -> bool {
    // SAFETY: takes no pointers.
    let page = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(BLOCK);
    let start = bytes.as_ptr().addr() & !(page - 1);
    let end = bytes.as_ptr().addr() + bytes.len();
    let mut residency = [0_u8; 64];
    (start..end).step_by(page * residency.len()).all(|at| {
        let len = (end - at).min(page * residency.len());
        // SAFETY: the pages containing `bytes` are mapped. The kernel writes one byte per page, and
        // `residency` has a byte for each.
        let status =
            unsafe { libc::mincore(bytes.as_ptr().with_addr(at).cast_mut().cast(), len, residency.as_mut_ptr()) };
        status != 0 || residency[..len.div_ceil(page)].iter().all(|page| page & 1 == 1)
    })
}

/// Disables kernel readahead for the file.
pub fn disable_readahead(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    match unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_RANDOM) } {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Enables or disables direct I/O on an open file. EINVAL means that the file system does not
/// support it.
pub fn set_direct(file: &File, on: bool) -> io::Result<()> {
    // SAFETY: takes no pointers.
    let flags = check(i64::from(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) }))? as libc::c_int;
    let flags = if on { flags | libc::O_DIRECT } else { flags & !libc::O_DIRECT };
    // SAFETY: takes no pointers.
    check(i64::from(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) })).map(drop)
}

/// Returns the direct I/O alignment for memory and for offsets, or `None` if the kernel does not
/// report it. Zeros mean that direct I/O is unsupported.
pub fn direct_alignment(file: &File) -> Option<(u32, u32)> {
    statx_fields(file, StatxFlags::DIOALIGN).map(|found| (found.stx_dio_mem_align, found.stx_dio_offset_align))
}

/// Calls `statx`. Returns `None` unless all `wanted` fields are reported.
pub fn statx_fields(file: &File, wanted: StatxFlags) -> Option<Statx> {
    let found = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, wanted).ok()?;
    StatxFlags::from_bits_retain(found.stx_mask).contains(wanted).then_some(found)
}

/// Returns the file's birth time, which `cp`, `tar` and `rsync` cannot preserve. `None` if the file
/// system does not record it.
pub fn birth_time(file: &File) -> Option<[u8; 12]> {
    let stat = statx_fields(file, StatxFlags::BTIME)?;
    let mut birth = [0; 12];
    birth[..8].copy_from_slice(&stat.stx_btime.tv_sec.to_le_bytes());
    birth[8..].copy_from_slice(&stat.stx_btime.tv_nsec.to_le_bytes());
    Some(birth)
}

/// Gives the calling thread a private descriptor table, in which only `dir` is open, until it
/// exits. Other threads keep their table, and processes that they fork inherit that one. `dir` must
/// be open.
pub fn unshare_fds_except(dir: RawFd) -> io::Result<BorrowedFd<'static>> {
    let kept = libc::c_uint::try_from(dir).map_err(|_| io::Error::from_raw_os_error(libc::EBADF))?;
    let below = kept.checked_sub(1).map(|last| (0, last));
    // Descriptors above `dir` are not even copied.
    for (first, last) in [Some((kept + 1, libc::c_uint::MAX)), below].into_iter().flatten() {
        // SAFETY: takes no pointers. It unshares this thread's table first, so it closes no
        // descriptor of another thread.
        check(unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) })?;
    }
    // SAFETY: `dir` is open in this thread's table and is never closed there.
    Ok(unsafe { BorrowedFd::borrow_raw(dir) })
}

/// Runs `start` with all signals blocked, so that threads it spawns receive none.
pub fn without_signals<T>(start: impl FnOnce() -> T) -> T {
    // SAFETY: `sigset_t` is plain data for which all zeros is valid.
    let (mut all, mut before): (libc::sigset_t, libc::sigset_t) = unsafe { std::mem::zeroed() };
    // SAFETY: both sets outlive the calls, which fail only for an invalid first argument.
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

/// Like [`monotonic_ns`], but includes time spent suspended.
pub fn boot_ns() -> u64 {
    clock_ns(libc::CLOCK_BOOTTIME)
}

fn clock_ns(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is written before the call returns. It cannot fail: both clocks exist on every
    // Linux.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    (time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64
}

/// CPU usage of the calling thread.
pub fn thread_usage() -> CoreUsage {
    // SAFETY: `rusage` is plain data for which all zeros is valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: `usage` is written before the call returns. It cannot fail: every Linux supports
    // `RUSAGE_THREAD`.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
    let ns = |time: libc::timeval| (time.tv_sec as u64) * 1_000_000_000 + (time.tv_usec as u64) * 1000;
    CoreUsage { busy_ns: ns(usage.ru_utime) + ns(usage.ru_stime), sleeps: usage.ru_nvcsw as u64 }
}

/// Enough for 65,536 processors.
const MASK_WORDS: usize = 1024;
type Mask = [u64; MASK_WORDS];

/// Processors that the calling thread may run on; the kernel has already taken the cgroup's cpuset
/// into account.
pub fn allowed_processors() -> io::Result<Vec<usize>> {
    let mut mask: Mask = [0; MASK_WORDS];
    // SAFETY: the mask's true size is given; the kernel writes no more than that.
    let done = unsafe { libc::sched_getaffinity(0, size_of::<Mask>(), mask.as_mut_ptr().cast()) };
    check(i64::from(done))?;
    let words = mask.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
    Ok((0..words * 64).filter(|cpu| mask[cpu / 64] >> (cpu % 64) & 1 == 1).collect())
}

/// Sets the CPU affinity of the calling thread.
pub fn set_thread_affinity(processors: &[usize]) -> io::Result<()> {
    let mut mask: Mask = [0; MASK_WORDS];
    for processor in processors {
        let word = mask.get_mut(processor / 64).ok_or_else(|| io::Error::from_raw_os_error(libc::EINVAL))?;
        *word |= 1 << (processor % 64);
    }
    // SAFETY: the mask's true size is given; the kernel only reads it.
    let done = unsafe { libc::sched_setaffinity(0, size_of::<Mask>(), mask.as_ptr().cast()) };
    check(i64::from(done)).map(drop)
}

/// Gives the calling thread real-time priority over all normal threads. Meant for a thread that is
/// almost always asleep.
pub fn set_realtime_priority() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: `lowest` outlives the call, which only reads it.
    let done = unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &raw const lowest) };
    check(i64::from(done)).map(drop)
}

/// Requests a time slice of `ns` for the calling thread. A thread with a shorter slice is scheduled
/// sooner when it wakes. Kernels before 6.12 accept the request and ignore it.
pub fn request_time_slice(ns: u64) -> io::Result<()> {
    // SAFETY: `sched_attr` is plain data for which all zeros is valid.
    let mut attr: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::sched_attr>() as u32;
    // SAFETY: the size given is that of `attr`, which is written before the call returns.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attr, size, 0) })?;
    if attr.sched_policy != libc::SCHED_OTHER as u32 {
        // Keep an explicitly chosen scheduling policy.
        return Ok(());
    }
    attr.size = size;
    attr.sched_flags = 0;
    attr.sched_runtime = ns;
    // SAFETY: `attr` outlives the call, which only reads it.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) }).map(drop)
}

/// Bytes of memory that an unprivileged process may lock. `None` means unlimited.
pub fn locked_memory_limit() -> io::Result<Option<u64>> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is written before the call returns.
    let done = unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &raw mut limit) };
    check(i64::from(done))?;
    Ok((limit.rlim_cur != libc::RLIM_INFINITY).then_some(limit.rlim_cur))
}

/// Creates an eventfd. Writes add to its counter. A read resets it, and blocks (or can be polled)
/// while it is zero.
pub fn create_eventfd() -> io::Result<OwnedFd> {
    // SAFETY: takes no pointers.
    let fd = check(i64::from(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) }))?;
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Sleeps until the descriptor is readable, a signal arrives, or the timeout expires.
pub fn wait_readable(fd: BorrowedFd<'_>, ms_max: u16) -> io::Result<()> {
    let mut wanted = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    // SAFETY: one entry, which outlives the call.
    match check(i64::from(unsafe { libc::poll(&raw mut wanted, 1, i32::from(ms_max)) })) {
        Err(e) if e.kind() != io::ErrorKind::Interrupted => Err(e),
        _ => Ok(()),
    }
}

/// Whether the process runs under valgrind, which preloads its own library.
pub fn under_valgrind() -> bool {
    std::env::var_os("LD_PRELOAD").is_some_and(|libraries| libraries.to_string_lossy().contains("vgpreload"))
}

/// Calls `fdatasync` once and never retries. After a failure the kernel may have dropped the dirty
/// pages, so a retry would falsely succeed. (The standard library's `sync_data` retries on EINTR.)
pub fn sync_data_once(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    check(i64::from(unsafe { libc::fdatasync(file.as_raw_fd()) })).map(drop)
}

/// Calls `fsync` once and never retries, for the same reason.
pub fn sync_once(file: &File) -> io::Result<()> {
    // SAFETY: takes no pointers.
    check(i64::from(unsafe { libc::fsync(file.as_raw_fd()) })).map(drop)
}

/// Adds one to an eventfd.
pub fn signal_eventfd(event: BorrowedFd<'_>) -> io::Result<()> {
    let one = 1_u64.to_ne_bytes();
    // SAFETY: `one` is 8 bytes that outlive the call and are only read.
    check(unsafe { libc::write(event.as_raw_fd(), one.as_ptr().cast(), one.len()) } as i64).map(drop)
}
