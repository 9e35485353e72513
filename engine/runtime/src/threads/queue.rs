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

use super::sys::{Epoll, Event, execute_request};
use super::workers::Workers;
use crate::host::sys::monotonic_ns;
use crate::uring::{Completion, LinkedRequests, Request, RequestPart, Wait};

/// How often a busy thread polls its sockets and timers. Each poll is a system call.
const POLL_INTERVAL_NS: u64 = 50_000;

/// One direction of a socket.
#[derive(Default)]
struct DirectionState {
    /// A request may complete immediately.
    is_ready: bool,
    /// The request that waits for readiness.
    waiting: Option<(usize, Request)>,
}

#[derive(Default)]
struct Endpoint {
    /// The descriptor is registered with epoll.
    is_registered: bool,
    reading: DirectionState,
    writing: DirectionState,
    /// The socket is shut down or has failed, so every read completes immediately.
    is_closing: bool,
}

/// What an operation is waiting for.
#[derive(Clone, Copy, Default)]
enum WaitSource {
    /// A worker thread, or nothing.
    #[default]
    Other,
    Timer {
        due_ns: u64,
    },
    Reading(RawFd),
    Writing(RawFd),
}

pub struct SyscallQueue {
    poll: Epoll,
    workers: Workers,
    /// Indexed by descriptor.
    endpoints: Vec<Endpoint>,
    /// Deadline and operation key.
    timers: BTreeSet<(u64, usize)>,
    /// Indexed by operation key.
    wait_sources: Vec<WaitSource>,
    completions: Vec<(usize, i32)>,
    polled_ns: u64,
}

impl SyscallQueue {
    /// Creates a queue for the calling thread. `name` and `processors` are the name and CPU
    /// affinity of its workers.
    pub fn new(name: String, processors: Vec<usize>) -> io::Result<SyscallQueue> {
        let (poll, workers) = (Epoll::new()?, Workers::new(name, processors)?);
        poll.add(workers.eventfd())?;
        Ok(SyscallQueue {
            poll,
            workers,
            endpoints: Vec::new(),
            timers: BTreeSet::new(),
            wait_sources: Vec::new(),
            completions: Vec::new(),
            polled_ns: 0,
        })
    }

    pub fn register_socket(&mut self, socket: &Socket, is_listener: bool) {
        // The descriptor number may have been reused.
        *self.endpoint(socket.as_raw_fd()) = Endpoint::default();
        // Another thread may take the connection before this one accepts it.
        if is_listener && let Err(error) = socket.set_nonblocking(true) {
            tracing::warn!(%error, "cannot make a listening socket non-blocking; it may stall a shard thread");
        }
    }

    pub fn deregister_socket(&mut self, socket: &Socket) {
        if std::mem::take(self.endpoint(socket.as_raw_fd())).is_registered {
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

    fn set_wait_source(&mut self, key: usize, source: WaitSource) {
        if self.wait_sources.len() <= key {
            self.wait_sources.resize(key + 1, WaitSource::Other);
        }
        self.wait_sources[key] = source;
    }

    /// Executes the requests of operation `key`, or hands them to a worker.
    pub fn push(&mut self, key: usize, requests: LinkedRequests) {
        self.set_wait_source(key, WaitSource::Other);
        match requests.0 {
            Request::Read { .. } | Request::Write { .. } | Request::Sync { .. } => self.workers.submit(key, requests),
            Request::Timer { after, .. } => {
                let due_ns = monotonic_ns().saturating_add(u64::try_from(after.as_nanos()).unwrap_or(u64::MAX));
                self.set_wait_source(key, WaitSource::Timer { due_ns });
                self.timers.insert((due_ns, key));
            }
            request @ (Request::Accept { fd }
            | Request::AwaitReadable { fd }
            | Request::Receive { fd, .. }
            | Request::ReadEventfd { fd, .. }) => {
                self.set_wait_source(key, WaitSource::Reading(fd));
                self.endpoint(fd).reading.waiting = Some((key, request));
                self.try_reading(fd);
            }
            request @ Request::Send { fd, .. } => {
                self.set_wait_source(key, WaitSource::Writing(fd));
                let endpoint = self.endpoint(fd);
                endpoint.writing.waiting = Some((key, request));
                // A socket's send buffer is rarely full.
                endpoint.writing.is_ready = true;
                self.try_writing(fd);
            }
            Request::ReceiveMultishot { .. } => self.complete(key, -libc::EOPNOTSUPP),
        }
    }

    fn complete(&mut self, key: usize, result: i32) {
        self.wait_sources[key] = WaitSource::Other;
        self.completions.push((key, result));
    }

    /// Cancels an operation. A job on a worker is not interrupted.
    pub fn cancel(&mut self, key: usize) {
        match self.wait_sources.get(key).copied().unwrap_or_default() {
            // It has completed, or will soon.
            WaitSource::Other => return,
            WaitSource::Timer { due_ns } => {
                self.timers.remove(&(due_ns, key));
            }
            WaitSource::Reading(fd) => self.endpoint(fd).reading.waiting = None,
            WaitSource::Writing(fd) => self.endpoint(fd).writing.waiting = None,
        }
        self.complete(key, -libc::ECANCELED);
    }

    /// Registers the descriptor with epoll, which reports it immediately if it is already ready.
    fn watch(&mut self, fd: RawFd) -> io::Result<()> {
        if !self.endpoint(fd).is_registered {
            self.poll.add(fd)?;
            self.endpoint(fd).is_registered = true;
        }
        Ok(())
    }

    fn try_reading(&mut self, fd: RawFd) {
        let endpoint = self.endpoint(fd);
        let is_closing = endpoint.is_closing;
        let Some((key, request)) = endpoint.reading.waiting else { return };
        if endpoint.reading.is_ready {
            let result = if matches!(request, Request::AwaitReadable { .. }) { 1 } else { execute_request(request) };
            let drained = match request {
                Request::Receive { len, .. } => u32::try_from(result).is_ok_and(|count| count < len),
                Request::ReadEventfd { .. } => true,
                _ => false,
            };
            // A non-blocking Unix socket returns EAGAIN after it was shut down.
            let is_closed = is_closing && result == -libc::EAGAIN && matches!(request, Request::Accept { .. });
            let result = if is_closed { -libc::EINVAL } else { result };
            let endpoint = self.endpoint(fd);
            endpoint.reading.is_ready = is_closing || !(drained || result == -libc::EAGAIN);
            if result != -libc::EAGAIN {
                endpoint.reading.waiting = None;
                self.complete(key, result);
                return;
            }
        }
        if let Err(error) = self.watch(fd) {
            self.endpoint(fd).reading.waiting = None;
            self.complete(key, -error.raw_os_error().unwrap_or(libc::EIO));
        }
    }

    fn try_writing(&mut self, fd: RawFd) {
        let endpoint = self.endpoint(fd);
        let Some((key, request)) = endpoint.writing.waiting else { return };
        if endpoint.writing.is_ready {
            let result = execute_request(request);
            let endpoint = self.endpoint(fd);
            endpoint.writing.is_ready = result != -libc::EAGAIN;
            if result != -libc::EAGAIN {
                endpoint.writing.waiting = None;
                self.complete(key, result);
                return;
            }
        }
        if let Err(error) = self.watch(fd) {
            self.endpoint(fd).writing.waiting = None;
            self.complete(key, -error.raw_os_error().unwrap_or(libc::EIO));
        }
    }

    /// Whether `enter` may find something to do.
    pub fn has_work(&self) -> bool {
        !self.completions.is_empty()
            || self.workers.has_completions()
            || monotonic_ns() - self.polled_ns > POLL_INTERVAL_NS
    }

    /// Polls for readiness and optionally waits for an event.
    pub fn enter(&mut self, wait: Wait) -> io::Result<()> {
        let now = monotonic_ns();
        self.fire_timers(now);
        let has_completions = !self.completions.is_empty();
        let time = match wait {
            Wait::Sleep if !has_completions && self.workers.prepare_to_sleep() => self.until_next_timer(now),
            // The last poll was recent and there is work to do.
            _ if now - self.polled_ns <= POLL_INTERVAL_NS && (wait == Wait::No || has_completions) => return Ok(()),
            _ => Some(Duration::ZERO),
        };
        let events = self.poll.wait(time);
        self.workers.mark_awake();
        let eventfd = self.workers.eventfd();
        for event in events?.filter(|event| event.fd != eventfd) {
            self.on_ready(event);
        }
        self.polled_ns = monotonic_ns();
        self.fire_timers(self.polled_ns);
        Ok(())
    }

    fn on_ready(&mut self, event: Event) {
        let endpoint = self.endpoint(event.fd);
        endpoint.is_closing |= event.is_closing;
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

    fn fire_timers(&mut self, now: u64) {
        while let Some((due_ns, key)) = self.timers.first().copied()
            && due_ns <= now
        {
            self.timers.pop_first();
            self.complete(key, -libc::ETIME);
        }
    }

    /// Passes every available completion to `on_completion`.
    pub fn drain_completions(&mut self, mut on_completion: impl FnMut(Completion<'_>)) {
        let mut deliver =
            |key, part, result| on_completion(Completion { key, part, result, bytes: None, has_more: false });
        for (key, result) in self.completions.drain(..) {
            deliver(key, RequestPart::Transfer, result);
        }
        while let Some((key, part, result)) = self.workers.pop_completion() {
            deliver(key, part, result);
        }
    }
}
