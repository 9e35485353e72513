//! The system calls that carry out what operations ask for.
//!
//! Guards: each uses only the memory and the descriptor that its operation keeps until the answer; an error comes back as a negative
//! number, as a ring gives it, and nothing is made again here.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use crate::uring::Call;

/// Answers seen at one look.
const EVENTS: usize = 64;

/// What the call gave, or the error that the kernel left behind.
fn answer(result: isize) -> i32 {
    let error = || -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);
    if result < 0 { error() } else { i32::try_from(result).unwrap_or(i32::MAX) }
}

/// Make one call, which may block. Timers and what goes on by itself are no calls of this kind.
pub fn make(call: Call) -> i32 {
    match call {
        Call::Read { fd, memory, len, at } => {
            // SAFETY: the operation keeps the memory, of which it gives the length, and the descriptor until the answer.
            answer(unsafe { libc::pread(fd, memory.cast(), len as usize, at as i64) })
        }
        Call::Write { fd, memory, len, at, is_durable } => {
            let part = libc::iovec { iov_base: memory.cast(), iov_len: len as usize };
            let flags = if is_durable { libc::RWF_DSYNC } else { 0 };
            // SAFETY: as above; `part` outlives the call.
            answer(unsafe { libc::pwritev2(fd, &raw const part, 1, at as i64, flags) })
        }
        // SAFETY: takes no pointers.
        Call::Sync { fd } => answer(unsafe { libc::fdatasync(fd) } as isize),
        Call::Accept { fd } => {
            let no_address = std::ptr::null_mut();
            // SAFETY: no address is asked for.
            answer(unsafe { libc::accept4(fd, no_address, std::ptr::null_mut(), libc::SOCK_CLOEXEC) } as isize)
        }
        Call::Receive { fd, memory, len } => {
            // SAFETY: as for a read.
            answer(unsafe { libc::recv(fd, memory.cast(), len as usize, libc::MSG_DONTWAIT) })
        }
        Call::Send { fd, memory, len } => {
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            // SAFETY: as for a read; the memory is only read.
            answer(unsafe { libc::send(fd, memory.cast(), len as usize, flags) })
        }
        // SAFETY: an event counter writes eight bytes, for which the operation has room.
        Call::Bell { fd, memory } => answer(unsafe { libc::read(fd, memory.cast(), 8) }),
        Call::AwaitReadable { .. } | Call::Receives { .. } | Call::Timer { .. } => -libc::EOPNOTSUPP,
    }
}

/// What the calling thread has used of its processor.
pub fn thread_time_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is written before the call returns. It cannot fail: the clock exists on every Linux.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    (time.tv_sec as u64) * 1_000_000_000 + time.tv_nsec as u64
}

/// The descriptors that a thread waits for.
pub struct Poll {
    epoll: OwnedFd,
    events: [libc::epoll_event; EVENTS],
}

/// What became of a descriptor.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub fd: RawFd,
    pub is_readable: bool,
    pub is_writable: bool,
    /// The other side sends no more, or all is over: from now on every call says something at once.
    pub is_ending: bool,
}

impl Poll {
    pub fn new() -> io::Result<Poll> {
        // SAFETY: takes no pointers.
        let fd = unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: a descriptor that the call just made and nobody else knows.
        let epoll = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Poll { epoll, events: [libc::epoll_event { events: 0, u64: 0 }; EVENTS] })
    }

    /// Tell each time when the descriptor becomes ready, and at once if it is.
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
        // SAFETY: no event is needed to remove one. It fails only for a descriptor that was not added.
        unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), libc::EPOLL_CTL_DEL, fd.as_raw_fd(), std::ptr::null_mut()) };
    }

    /// What became ready, waiting for it for at most `time` (`None`: for ever).
    pub fn wait(&mut self, time: Option<Duration>) -> io::Result<impl Iterator<Item = Event> + use<>> {
        let ms = match time {
            None => -1,
            Some(time) if time.is_zero() => 0,
            // `epoll_wait` knows only whole milliseconds.
            Some(time) if time < Duration::from_millis(1) => {
                self.nap(time);
                0
            }
            Some(time) => i32::try_from(time.as_millis()).unwrap_or(i32::MAX),
        };
        let room = EVENTS as i32;
        // SAFETY: the kernel writes at most as many events as there is room for.
        let count = unsafe { libc::epoll_wait(self.epoll.as_raw_fd(), self.events.as_mut_ptr(), room, ms) };
        let count = match usize::try_from(count) {
            Ok(count) => count,
            Err(_) if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => 0,
            Err(_) => return Err(io::Error::last_os_error()),
        };
        let events = self.events;
        let has = |events: u32, any: i32| events & any as u32 != 0;
        Ok(events.into_iter().take(count).map(move |event| {
            let (fd, events) = (event.u64 as RawFd, event.events);
            let is_ending = has(events, libc::EPOLLRDHUP | libc::EPOLLHUP | libc::EPOLLERR);
            Event {
                fd,
                is_readable: is_ending || has(events, libc::EPOLLIN),
                is_writable: has(events, libc::EPOLLOUT | libc::EPOLLHUP | libc::EPOLLERR),
                is_ending,
            }
        }))
    }

    /// Until something is ready or the time is over.
    fn nap(&self, time: Duration) {
        let mut wanted = libc::pollfd { fd: self.epoll.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        let time = libc::timespec { tv_sec: 0, tv_nsec: i64::from(time.subsec_nanos()) };
        // SAFETY: one entry and a time, which outlive the call. A failure is a short nap.
        unsafe { libc::ppoll(&raw mut wanted, 1, &raw const time, std::ptr::null()) };
    }
}
