//! Emulates a submission queue and a completion queue with epoll and plain system calls.
//!
//! Guards: a socket is accessed only when it may be ready, so the thread blocks only in its sleep.
//! No readiness is missed: epoll is edge-triggered, and readiness is remembered until a call shows
//! that the socket is drained.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::Duration;

use socket2::Socket;

use super::sys::{Event, Poll, make};
use super::workers::Workers;
use crate::host::sys::monotonic_ns;
use crate::uring::{Answer, Call, Calls, Part, Wait};

/// How often a busy thread polls its sockets and timers. Each poll is a system call.
const LOOK_NS: u64 = 50_000;

/// One direction of a socket.
#[derive(Default)]
struct Side {
    /// A request may complete immediately.
    is_ready: bool,
    /// The request that waits for readiness.
    waiting: Option<(usize, Call)>,
}

#[derive(Default)]
struct Endpoint {
    /// The descriptor is registered with epoll.
    is_known: bool,
    reading: Side,
    writing: Side,
    /// The socket is shut down or has failed, so every read completes immediately.
    is_ending: bool,
}

/// What an operation is waiting for.
#[derive(Clone, Copy, Default)]
enum Place {
    /// A worker thread, or nothing.
    #[default]
    Elsewhere,
    Timer {
        due_ns: u64,
    },
    Reading(RawFd),
    Writing(RawFd),
}

pub struct CallQueue {
    poll: Poll,
    workers: Workers,
    /// Indexed by descriptor.
    endpoints: Vec<Endpoint>,
    /// Deadline and operation key.
    timers: BTreeSet<(u64, usize)>,
    /// Indexed by operation key.
    places: Vec<Place>,
    answers: Vec<(usize, i32)>,
    looked_ns: u64,
}

impl CallQueue {
    /// Creates a queue for the calling thread. `name` and `processors` are the name and CPU
    /// affinity of its workers.
    pub fn new(name: String, processors: Vec<usize>) -> io::Result<CallQueue> {
        let (poll, workers) = (Poll::new()?, Workers::new(name, processors)?);
        poll.add(workers.bell())?;
        Ok(CallQueue {
            poll,
            workers,
            endpoints: Vec::new(),
            timers: BTreeSet::new(),
            places: Vec::new(),
            answers: Vec::new(),
            looked_ns: 0,
        })
    }

    pub fn begin_socket(&mut self, socket: &Socket, listens: bool) {
        // The descriptor number may have been reused.
        *self.endpoint(socket.as_raw_fd()) = Endpoint::default();
        // Another thread may take the connection before this one accepts it.
        if listens && let Err(error) = socket.set_nonblocking(true) {
            tracing::warn!(%error, "cannot make a listening socket non-blocking; it may stall a shard thread");
        }
    }

    pub fn part_with_socket(&mut self, socket: &Socket) {
        if std::mem::take(self.endpoint(socket.as_raw_fd())).is_known {
            self.poll.remove(socket.as_fd());
        }
    }

    fn endpoint(&mut self, fd: RawFd) -> &mut Endpoint {
        let at = usize::try_from(fd).expect("a descriptor is not negative");
        if self.endpoints.len() <= at {
            self.endpoints.resize_with(at + 1, Endpoint::default);
        }
        &mut self.endpoints[at]
    }

    fn put(&mut self, key: usize, place: Place) {
        if self.places.len() <= key {
            self.places.resize(key + 1, Place::Elsewhere);
        }
        self.places[key] = place;
    }

    /// Executes the requests of operation `key`, or hands them to a worker.
    pub fn push(&mut self, key: usize, calls: Calls) {
        self.put(key, Place::Elsewhere);
        match calls.0 {
            Call::Read { .. } | Call::Write { .. } | Call::Sync { .. } => self.workers.give(key, calls),
            Call::Timer { after, .. } => {
                let due_ns = monotonic_ns().saturating_add(u64::try_from(after.as_nanos()).unwrap_or(u64::MAX));
                self.put(key, Place::Timer { due_ns });
                self.timers.insert((due_ns, key));
            }
            call @ (Call::Accept { fd }
            | Call::AwaitReadable { fd }
            | Call::Receive { fd, .. }
            | Call::Bell { fd, .. }) => {
                self.put(key, Place::Reading(fd));
                self.endpoint(fd).reading.waiting = Some((key, call));
                self.try_reading(fd);
            }
            call @ Call::Send { fd, .. } => {
                self.put(key, Place::Writing(fd));
                let endpoint = self.endpoint(fd);
                endpoint.writing.waiting = Some((key, call));
                // A socket's send buffer is rarely full.
                endpoint.writing.is_ready = true;
                self.try_writing(fd);
            }
            Call::Receives { .. } => self.answer(key, -libc::EOPNOTSUPP),
        }
    }

    fn answer(&mut self, key: usize, result: i32) {
        self.places[key] = Place::Elsewhere;
        self.answers.push((key, result));
    }

    /// Cancels an operation. A job on a worker is not interrupted.
    pub fn cancel(&mut self, key: usize) {
        match self.places.get(key).copied().unwrap_or_default() {
            // It has completed, or will soon.
            Place::Elsewhere => return,
            Place::Timer { due_ns } => {
                self.timers.remove(&(due_ns, key));
            }
            Place::Reading(fd) => self.endpoint(fd).reading.waiting = None,
            Place::Writing(fd) => self.endpoint(fd).writing.waiting = None,
        }
        self.answer(key, -libc::ECANCELED);
    }

    /// Registers the descriptor with epoll, which reports it immediately if it is already ready.
    fn watch(&mut self, fd: RawFd) -> io::Result<()> {
        if !self.endpoint(fd).is_known {
            self.poll.add(fd)?;
            self.endpoint(fd).is_known = true;
        }
        Ok(())
    }

    fn try_reading(&mut self, fd: RawFd) {
        let endpoint = self.endpoint(fd);
        let is_ending = endpoint.is_ending;
        let Some((key, call)) = endpoint.reading.waiting else { return };
        if endpoint.reading.is_ready {
            let result = if matches!(call, Call::AwaitReadable { .. }) { 1 } else { make(call) };
            let was_all = match call {
                Call::Receive { len, .. } => u32::try_from(result).is_ok_and(|count| count < len),
                Call::Bell { .. } => true,
                _ => false,
            };
            // A non-blocking Unix socket returns EAGAIN after it was shut down.
            let is_closed = is_ending && result == -libc::EAGAIN && matches!(call, Call::Accept { .. });
            let result = if is_closed { -libc::EINVAL } else { result };
            let endpoint = self.endpoint(fd);
            endpoint.reading.is_ready = is_ending || !(was_all || result == -libc::EAGAIN);
            if result != -libc::EAGAIN {
                endpoint.reading.waiting = None;
                self.answer(key, result);
                return;
            }
        }
        if let Err(error) = self.watch(fd) {
            self.endpoint(fd).reading.waiting = None;
            self.answer(key, -error.raw_os_error().unwrap_or(libc::EIO));
        }
    }

    fn try_writing(&mut self, fd: RawFd) {
        let endpoint = self.endpoint(fd);
        let Some((key, call)) = endpoint.writing.waiting else { return };
        if endpoint.writing.is_ready {
            let result = make(call);
            let endpoint = self.endpoint(fd);
            endpoint.writing.is_ready = result != -libc::EAGAIN;
            if result != -libc::EAGAIN {
                endpoint.writing.waiting = None;
                self.answer(key, result);
                return;
            }
        }
        if let Err(error) = self.watch(fd) {
            self.endpoint(fd).writing.waiting = None;
            self.answer(key, -error.raw_os_error().unwrap_or(libc::EIO));
        }
    }

    /// Whether `enter` may find something to do.
    pub fn has_work(&self) -> bool {
        !self.answers.is_empty() || self.workers.has_done() || monotonic_ns() - self.looked_ns > LOOK_NS
    }

    /// Polls for readiness and optionally waits for an event.
    pub fn enter(&mut self, wait: Wait) -> io::Result<()> {
        let now = monotonic_ns();
        self.end_timers(now);
        let has_answers = !self.answers.is_empty();
        let time = match wait {
            Wait::Sleep if !has_answers && self.workers.fall_asleep() => self.until_next_timer(now),
            // The last poll was recent and there is work to do.
            _ if now - self.looked_ns <= LOOK_NS && (wait == Wait::No || has_answers) => return Ok(()),
            _ => Some(Duration::ZERO),
        };
        let events = self.poll.wait(time);
        self.workers.wake_up();
        let bell = self.workers.bell();
        for event in events?.filter(|event| event.fd != bell) {
            self.became_ready(event);
        }
        self.looked_ns = monotonic_ns();
        self.end_timers(self.looked_ns);
        Ok(())
    }

    fn became_ready(&mut self, event: Event) {
        let endpoint = self.endpoint(event.fd);
        endpoint.is_ending |= event.is_ending;
        endpoint.reading.is_ready |= event.is_readable;
        endpoint.writing.is_ready |= event.is_writable;
        if event.is_readable {
            self.try_reading(event.fd);
        }
        if event.is_writable {
            self.try_writing(event.fd);
        }
    }

    fn until_next_timer(&self, now: u64) -> Option<Duration> {
        self.timers.first().map(|(due_ns, _)| Duration::from_nanos(due_ns.saturating_sub(now)))
    }

    fn end_timers(&mut self, now: u64) {
        while let Some((due_ns, key)) = self.timers.first().copied()
            && due_ns <= now
        {
            self.timers.pop_first();
            self.answer(key, -libc::ETIME);
        }
    }

    /// Passes every available completion to `on_completion`.
    pub fn answers(&mut self, mut take: impl FnMut(Answer<'_>)) {
        let mut give = |key, part, result| take(Answer { key, part, result, bytes: None, has_more: false });
        for (key, result) in self.answers.drain(..) {
            give(key, Part::Transfer, result);
        }
        while let Some((key, part, result)) = self.workers.take_done() {
            give(key, part, result);
        }
    }
}
