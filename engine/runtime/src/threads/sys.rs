//! The system calls that execute requests in the fallback backend, and an epoll wrapper.
//!
//! Guards: each call uses only memory and a descriptor that its operation keeps alive until
//! completion. An error is returned as a negative errno, as in io_uring. Nothing is retried here.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use crate::uring::Request;

/// The maximum number of events per poll.
const EVENTS_MAX: usize = 64;

/// Converts a system call result to a count or a negative errno.
fn to_completion_result(result: isize) -> i32 {
    let error = || -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
    if result < 0 { error() } else { i32::try_from(result).unwrap_or(i32::MAX) }
}

/// Executes one request, which may block. Timers, polls and multishot receives are not supported
/// here.
pub fn execute_request(request: Request) -> i32 {
    match request {
        Request::Read { fd, memory, len, at } => {
            // SAFETY: the operation keeps the `len` bytes of memory and the descriptor valid until
            // completion.
            to_completion_result(unsafe { libc::pread(fd, memory.cast(), len as usize, at as i64) })
        }
        Request::Write { fd, memory, len, at, is_durable } => {
            let part = libc::iovec { iov_base: memory.cast(), iov_len: len as usize };
            let flags = if is_durable { libc::RWF_DSYNC } else { 0 };
            // SAFETY: as above; `part` outlives the call.
            to_completion_result(unsafe { libc::pwritev2(fd, &raw const part, 1, at as i64, flags) })
        }
        // SAFETY: takes no pointers.
        Request::Sync { fd } => to_completion_result(unsafe { libc::fdatasync(fd) } as isize),
        Request::Accept { fd } => {
            let no_address = std::ptr::null_mut();
            // SAFETY: no peer address is requested.
            to_completion_result(
                unsafe { libc::accept4(fd, no_address, std::ptr::null_mut(), libc::SOCK_CLOEXEC) } as isize
            )
        }
        Request::Receive { fd, memory, len } => {
            // SAFETY: as for a read.
            to_completion_result(unsafe { libc::recv(fd, memory.cast(), len as usize, libc::MSG_DONTWAIT) })
        }
        Request::Send { fd, memory, len } => {
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            // SAFETY: as for a read; the memory is only read.
            to_completion_result(unsafe { libc::send(fd, memory.cast(), len as usize, flags) })
        }
        // SAFETY: an eventfd read writes eight bytes, which is the size of the operation's buffer.
        Request::ReadEventfd { fd, memory } => to_completion_result(unsafe { libc::read(fd, memory.cast(), 8) }),
        Request::AwaitReadable { .. } | Request::ReceiveMultishot { .. } | Request::Timer { .. } => -libc::EOPNOTSUPP,
    }
}

/// CPU time used by the calling thread.
pub fn thread_time_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is written before the call returns. It cannot fail: the clock exists on every
    // Linux.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    (time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64
}

/// An epoll instance with the descriptors that a thread waits for.
pub struct Epoll {
    epoll: OwnedFd,
    events: [libc::epoll_event; EVENTS_MAX],
}

/// A readiness event.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub fd: RawFd,
    pub is_readable: bool,
    pub is_writable: bool,
    /// The peer has closed its side or the connection has failed, so every read now returns
    /// immediately.
    pub is_closing: bool,
}

impl Epoll {
    pub fn new() -> io::Result<Epoll> {
        // SAFETY: takes no pointers.
        let fd = unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and has no other owner.
        let epoll = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Epoll { epoll, events: [libc::epoll_event { events: 0, u64: 0 }; EVENTS_MAX] })
    }

    /// Registers the descriptor as edge-triggered. It is reported immediately if it is already
    /// ready.
    pub fn add(&self, fd: RawFd) -> io::Result<()> {
        let wanted = libc::EPOLLIN | libc::EPOLLOUT | libc::EPOLLRDHUP | libc::EPOLLET;
        let mut event = libc::epoll_event { events: wanted as u32, u64: fd as u64 };
        // SAFETY: `event` outlives the call.
        match unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, fd, &raw mut event) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    pub fn remove(&self, fd: BorrowedFd<'_>) {
        // SAFETY: removal needs no event argument. It fails only for a descriptor that was not
        // added.
        unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), libc::EPOLL_CTL_DEL, fd.as_raw_fd(), std::ptr::null_mut()) };
    }

    /// Returns the ready descriptors, waiting for at most `time` (`None`: indefinitely).
    pub fn wait(&mut self, time: Option<Duration>) -> io::Result<impl Iterator<Item = Event> + use<>> {
        let ms = match time {
            None => -1,
            Some(time) if time.is_zero() => 0,
            // `epoll_wait` has only millisecond resolution.
            Some(time) if time < Duration::from_millis(1) => {
                self.wait_submillisecond(time);
                0
            }
            Some(time) => i32::try_from(time.as_millis()).unwrap_or(i32::MAX),
        };
        let capacity = EVENTS_MAX as i32;
        // SAFETY: the kernel writes at most `capacity` events, the length of the array.
        let count = unsafe { libc::epoll_wait(self.epoll.as_raw_fd(), self.events.as_mut_ptr(), capacity, ms) };
        let count = match usize::try_from(count) {
            Ok(count) => count,
            Err(_) if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => 0,
            Err(_) => return Err(io::Error::last_os_error()),
        };
        let events = self.events;
        let has = |events: u32, any: i32| events & any as u32 != 0;
        Ok(events.into_iter().take(count).map(move |event| {
            let (fd, events) = (event.u64 as RawFd, event.events);
            let is_closing = has(events, libc::EPOLLRDHUP | libc::EPOLLHUP | libc::EPOLLERR);
            Event {
                fd,
                is_readable: is_closing || has(events, libc::EPOLLIN),
                is_writable: has(events, libc::EPOLLOUT | libc::EPOLLHUP | libc::EPOLLERR),
                is_closing,
            }
        }))
    }

    /// Waits until a descriptor is ready or the timeout expires.
    fn wait_submillisecond(&self, time: Duration) {
        let mut wanted = libc::pollfd { fd: self.epoll.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        let time = libc::timespec { tv_sec: 0, tv_nsec: i64::from(time.subsec_nanos()) };
        // SAFETY: the entry and the timeout outlive the call. A failure only shortens the wait.
        unsafe { libc::ppoll(&raw mut wanted, 1, &raw const time, std::ptr::null()) };
    }
}
