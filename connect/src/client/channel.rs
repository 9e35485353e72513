//! Carries the calls of all threads over one link at a time.
//!
//! Guards: one thread at a time reads the link: a caller that waits, or else the worker. Only the
//! worker reconnects, so a caller meets its deadline however long that takes. Callbacks run without
//! the lock.

mod children;

use std::cell::Cell;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering::*};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, eventfd};

use self::children::Children;
use super::calls::{Callback, Calls, Entry};
use super::dial::{Dialed, Dialer, Target, is_transient};
use super::groups::Common;
use super::interrupt::is_interrupted;
use super::link::{self, Link, READ_BYTES, READ_TIMEOUT, TICK};
use super::{lock, random};
use crate::engine::runtime::Clock;
use crate::engine::runtime::host::SystemClock;
use crate::engine::slots::SLOTS;
use crate::engine::wire::Wire;
use crate::groups::is_unavailable;
use crate::protocol::{
    ARCHIVE_NOTICE, Effect, Header, NODES_NOTICE, ReplyFrame, Request, UNSYNCED_NOTICE, UNVERIFIED_NOTICE, Welcome,
};
use crate::signals::without_signals;
use crate::status::corering_status::*;
use crate::{Error, Result};

/// A wait ends this long before the thread's deadline, so that its outcome is known by then.
const REPLY_MARGIN: Duration = Duration::from_millis(50);
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// The server's clock is preferred once this machine's differs by more.
const CLOCK_SKEW_MAX: Duration = Duration::from_millis(250);
const DETACHED_MAX: Duration = Duration::from_secs(24 * 3600);
const HEADER_BYTES_MAX: usize = 64;

thread_local! {
    static DEADLINE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Sets the time by which the remote calls that this thread starts must end, in place of their
/// connection's timeout. Returns the previous deadline.
pub fn set_deadline(deadline: Option<Instant>) -> Option<Instant> {
    DEADLINE.replace(deadline)
}

pub struct Channel {
    pub dialer: Dialer,
    pub common: Arc<Common>,
    /// From the first connection.
    pub welcome: OnceLock<Welcome>,
    /// Counts the replies.
    pub replies: AtomicU64,
    /// The server's time of day minus this machine's time since boot.
    clock_offset_ms: AtomicU64,
    /// Interrupts the reader's poll.
    wake: OwnedFd,
    state: Mutex<State>,
}

struct State {
    /// While there is no link: since when, and why.
    link: std::result::Result<Link, (Instant, Error)>,
    calls: Calls,
    children: Children,
    /// The read buffer. `None` while a thread reads.
    buffer: Option<Vec<u8>>,
    /// No deadline is earlier.
    next_sweep: Instant,
    request_bytes_max: usize,
    worker: Option<JoinHandle<()>>,
    is_closed: bool,
}

type Locked<'a> = MutexGuard<'a, State>;

impl State {
    fn lose_link(&mut self, error: Error, now: Instant) {
        if let Ok(link) = &self.link {
            self.calls.on_link_lost(link, &error);
        }
        if error.status == CORERING_ERROR_PROTOCOL {
            self.calls.give_up(None, |_| true, || error.clone());
        }
        self.link = Err((now, error));
    }

    fn is_idle(&self) -> bool {
        self.calls.open.is_empty() && self.buffer.is_some()
    }

    /// Whether a queue's recent write waits for a link. Its program may never look at the outcome.
    fn has_unsent_writes(&self, now: Instant) -> bool {
        let is_write = |entry: &Entry| {
            entry.effect == Effect::Receipted
                && entry.wait_until == Some(entry.started)
                && now < entry.started + ROUND_TIMEOUT
                && Request::from_wire(&entry.request).is_some_and(|request| !request.is_release())
        };
        self.link.is_err() && self.calls.callbacks.keys().filter_map(|id| self.calls.open.get(id)).any(is_write)
    }

    fn needs_worker(&self) -> bool {
        match &self.link {
            Ok(link) => self.buffer.is_some() && (!self.calls.callbacks.is_empty() || link.has_output()),
            Err(_) => !self.calls.open.is_empty(),
        }
    }
}

fn pause(failures: u32) -> Duration {
    Duration::from_micros((1000 + random() % 1000) << failures.min(6))
}

/// A quick close finishes even beside an interrupt.
fn must_stop_closing(began: Instant) -> bool {
    began.elapsed() > TICK && is_interrupted()
}

impl Channel {
    pub fn new(dialer: Dialer) -> Result<Arc<Channel>> {
        Channel::with(dialer, Arc::default(), 0..SLOTS)
    }

    fn with(dialer: Dialer, common: Arc<Common>, slots: std::ops::Range<u16>) -> Result<Arc<Channel>> {
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).map_err(std::io::Error::from)?;
        let state = State {
            link: Err((Instant::now(), Error::disconnected("no server has answered"))),
            calls: Calls::default(),
            children: Children::new(slots),
            buffer: Some(vec![0; READ_BYTES]),
            next_sweep: Instant::now(),
            request_bytes_max: crate::protocol::FRAME_BYTES_MAX,
            worker: None,
            is_closed: false,
        };
        let (welcome, replies, clock_offset_ms) = Default::default();
        let channel =
            Arc::new(Channel { dialer, common, welcome, replies, clock_offset_ms, wake, state: state.into() });
        lock(&channel.dialer.channels).push(Arc::downgrade(&channel));
        Ok(channel)
    }

    /// Returns an unconnected channel to the same database. Waits for no lock of this one.
    pub fn after_fork(&self) -> Result<Arc<Channel>> {
        let Dialer { target, options, keyspaces, identity, .. } = &self.dialer;
        let new = Channel::new(Dialer::new(target.clone(), options.clone(), keyspaces.after_fork(), identity.clone()))?;
        new.learn_from(self);
        Ok(new)
    }

    fn learn_from(&self, other: &Channel) {
        self.dialer.first_nodes.get_or_init(|| other.dialer.known_nodes());
        other.welcome.get().inspect(|welcome| _ = self.welcome.set(Welcome::clone(welcome)));
        self.clock_offset_ms.store(other.clock_offset_ms.load(Relaxed), Relaxed);
    }

    fn deadline(&self) -> Instant {
        DEADLINE.get().unwrap_or(Instant::now() + self.dialer.options.timeout)
    }

    /// Makes the first connection. Waits for an election or a starting owner, but not for a server
    /// that is down. Without a leader, it is enough that `fallback` connects.
    pub fn connect(&self, fallback: Option<&Channel>) -> Result<()> {
        let deadline = self.deadline();
        let may_own = matches!(self.dialer.target, Target::Directory { options: Some(_), .. });
        for failures in 0.. {
            let error = match self.dialer.dial(deadline) {
                Ok(dialed) => {
                    self.attach(&mut lock(&self.state), dialed);
                    break;
                }
                Err(error) => error,
            };
            let (pause, is_busy) = (pause(failures), error.status == CORERING_ERROR_BUSY);
            if let Some(fallback) = fallback.filter(|_| is_busy) {
                return fallback.connect(None).map(|()| self.learn_from(fallback));
            }
            if Instant::now() + pause >= deadline || !(is_busy || may_own && is_transient(&error)) || is_interrupted() {
                return Err(if is_busy { Error::disconnected(error) } else { error });
            }
            thread::sleep(pause);
        }
        Ok(())
    }

    fn attach(&self, state: &mut State, Dialed { mut link, welcome, wall_ms }: Dialed) {
        self.welcome.get_or_init(|| welcome.clone());
        if let Err(error) = self.hand_over(state, &welcome) {
            return state.calls.give_up(None, |_| true, || error.clone());
        }
        self.set_clock(wall_ms);
        let (now, max) = (Instant::now(), welcome.request_bytes_max.saturating_sub(HEADER_BYTES_MAX));
        state.request_bytes_max = max;
        self.sweep(state, now);
        state.calls.give_up(None, |entry| entry.request.len() > max, || too_large(max));
        state.calls.open.iter_mut().for_each(|(id, entry)| entry.send(*id, &mut link, now, || self.wall_ms()));
        link.flush();
        state.link = Ok(link);
    }

    fn set_clock(&self, wall_ms: u64) {
        self.clock_offset_ms.store(wall_ms.wrapping_sub(crate::ttl::boot_ms()), Relaxed);
    }

    pub fn wall_ms(&self) -> u64 {
        let server = self.clock_offset_ms.load(Relaxed).wrapping_add(crate::ttl::boot_ms());
        let own = SystemClock.wall_ms();
        if Duration::from_millis(own.abs_diff(server)) <= CLOCK_SKEW_MAX { own } else { server }
    }

    pub fn new_id(&self) -> u64 {
        self.common.last_id.fetch_add(1, Relaxed) + 1
    }

    /// Starts a call that may wait for `wait`. A pipelined call is sent with the next flush or wait.
    /// Returns the channel of its group, and its id.
    pub fn start(
        self: &Arc<Self>,
        request: &Request<'_>,
        wait: Duration,
        is_pipelined: bool,
    ) -> Result<(Arc<Channel>, u64)> {
        if self.dialer.is_read_only() && request.writes() {
            return Err(crate::engine::Error::read_only().into());
        }
        let (now, mut bytes) = (Instant::now(), Vec::with_capacity(256));
        let ttl_start_ms = crate::ttl::start_of(request);
        request.encode(&mut bytes);
        let mut wait_until = now.checked_add(wait);
        let deadline = match DEADLINE.get() {
            Some(deadline) if deadline < now + REPLY_MARGIN && request.cleans_up() => Some(now + REPLY_MARGIN),
            Some(deadline) if deadline <= now => return Err(Error::disconnected("the deadline has passed")),
            Some(deadline) => {
                wait_until = Some(now + wait.min((deadline - now).saturating_sub(REPLY_MARGIN)));
                Some(deadline)
            }
            None => wait_until.and_then(|until| until.checked_add(self.dialer.options.timeout)),
        };
        let mut state = lock(&self.state);
        if let Some(child) = state.children.serving(|| request.slot()) {
            drop(state);
            return child.start(request, wait, is_pipelined);
        } else if state.is_closed {
            return Err(Error::closed());
        } else if bytes.len() > state.request_bytes_max {
            return Err(too_large(state.request_bytes_max));
        }
        if state.is_idle() {
            state.next_sweep = now + TICK;
            if state.link.as_mut().is_ok_and(|link| !link.resume(now)) {
                self.read_idle(&mut state, now);
            }
        }
        let (id, effect) = (self.new_id(), request.effect());
        let lane = if effect == Effect::Receipted { state.calls.take_lane() } else { 0 };
        let changed_object = request.changed_object();
        let mut entry = Entry {
            request: bytes,
            effect,
            changed_object,
            names_keyspace: matches!(request, Request::Keyspace { .. }),
            is_pipelined,
            started: now,
            ttl_start_ms,
            wait_until,
            deadline,
            lane,
            sent: None,
            late_result: self.late_result_of(request),
        };
        if let Ok(link) = &mut state.link {
            entry.send(id, link, now, || self.wall_ms());
        }
        state.next_sweep = deadline.map_or(state.next_sweep, |deadline| deadline.min(state.next_sweep));
        state.calls.open.insert(id, entry);
        if !is_pipelined {
            self.flush_locked(&mut state);
            self.unlock(state);
        }
        Ok((Arc::clone(self), id))
    }

    fn flush_locked(&self, state: &mut State) {
        if let Ok(link) = &mut state.link
            && link.has_output()
        {
            link.flush();
            if link.has_output() {
                // Fails only if the eventfd is readable anyway.
                let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
            }
        }
    }

    pub fn flush(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        self.flush_locked(&mut state);
        self.unlock(state);
    }

    /// Sends a request that concerns only the present link, and gets no reply.
    pub fn notify(self: &Arc<Self>, request: &Request<'_>) {
        if let Ok(link) = &mut lock(&self.state).link {
            link.push(Header::default(), &request.to_wire());
        }
        self.flush();
    }

    /// Ends a call's wait as if it had timed out. Like any call that does not wait, it then has the
    /// connection's timeout, or the thread's deadline.
    pub fn cancel(self: &Arc<Self>, id: u64) {
        let limit = self.deadline().max(Instant::now() + REPLY_MARGIN);
        let is_open = lock(&self.state).calls.open.get_mut(&id).map(|entry| {
            entry.wait_until = Some(entry.started);
            entry.deadline = Some(entry.deadline.map_or(limit, |deadline| deadline.min(limit)));
        });
        match is_open {
            Some(()) => self.notify(&Request::Cancel { call: id }),
            None => self.children().iter().for_each(|child| child.cancel(id)),
        }
    }

    /// Sets `moved_to` if another channel has finished the call.
    pub fn wait(self: &Arc<Self>, id: u64, moved_to: &mut Option<Arc<Channel>>) -> Result<Vec<u8>> {
        let (mut state, mut is_first) = (lock(&self.state), true);
        self.flush_locked(&mut state);
        let mut checked_sweep = state.next_sweep;
        loop {
            if let Some(result) = state.calls.finished.remove(&id) {
                self.unlock(state);
                return result;
            } else if let Some(child) = state.children.moved.remove(&id) {
                self.unlock(state);
                return Arc::clone(moved_to.insert(child)).wait(id, moved_to);
            } else if std::mem::replace(&mut checked_sweep, state.next_sweep) < state.next_sweep {
                state = self.end_if_interrupted(state, id);
                continue;
            }
            if state.link.is_ok() && state.buffer.is_some() {
                state = self.read(state, std::mem::take(&mut is_first));
                continue;
            }
            state.calls.sleepers.insert(id, thread::current());
            let until = state.next_sweep;
            self.unlock(state);
            thread::park_timeout(until - Instant::now());
            state = lock(&self.state);
            state.calls.sleepers.remove(&id);
            self.sweep(&mut state, Instant::now());
        }
    }

    fn end_if_interrupted<'a>(self: &'a Arc<Self>, state: Locked<'a>, id: u64) -> Locked<'a> {
        self.unlock(state);
        let (must_end, mut state, now) = (is_interrupted(), lock(&self.state), Instant::now());
        if must_end && let Some(entry) = state.calls.open.get_mut(&id) {
            (entry.deadline, state.next_sweep) = (Some(now), now);
            self.sweep(&mut state, now);
        }
        state
    }

    pub fn on_ready(self: &Arc<Self>, id: u64, callback: Callback) {
        let mut state = lock(&self.state);
        if let Some(child) = state.children.moved.remove(&id) {
            drop(state);
            return child.on_ready(id, callback);
        }
        match state.calls.finished.remove(&id) {
            Some(result) => state.calls.ready.push((callback, result)),
            None => _ = state.calls.callbacks.insert(id, callback),
        }
        self.unlock(state);
    }

    /// Wakes a thread to read or reconnect if one is needed, and runs the callbacks that are due.
    fn unlock(self: &Arc<Self>, mut state: Locked<'_>) {
        if state.link.is_ok()
            && state.buffer.is_some()
            && let Some(sleeper) = state.calls.sleepers.values().next()
        {
            sleeper.unpark();
        } else if state.needs_worker() && !state.is_closed {
            self.wake_worker(&mut state);
        }
        run_callbacks(state);
    }

    fn wake_worker(self: &Arc<Self>, state: &mut State) {
        if let Some(worker) = &state.worker {
            return worker.thread().unpark();
        }
        let channel = Arc::clone(self);
        match without_signals(|| thread::Builder::new().name("corering-client".into()).spawn(move || channel.work())) {
            Ok(worker) => state.worker = Some(worker),
            Err(error) => state.calls.give_up(
                state.link.as_mut().ok(),
                |_| true,
                || Error::disconnected(format_args!("cannot start a thread: {error}")),
            ),
        }
    }

    fn work(self: Arc<Self>) {
        let (mut failures, mut replies) = (0, 0);
        loop {
            let mut state = lock(&self.state);
            if state.is_closed {
                return;
            } else if !state.needs_worker() {
                drop(state);
                thread::park();
                continue;
            } else if state.link.is_ok() {
                self.unlock(self.read(state, false));
                continue;
            }
            let earliest = state
                .calls
                .open
                .values()
                .filter_map(|entry| entry.deadline)
                .fold(Instant::now() + ROUND_TIMEOUT, Instant::min);
            drop(state);
            // A link that brought no reply counts as a failure.
            failures =
                if std::mem::replace(&mut replies, self.replies.load(Relaxed)) == replies { failures + 1 } else { 0 };
            thread::sleep(pause(failures));
            self.read_idle_siblings();
            let dialed = self.dialer.dial(earliest.max(Instant::now() + ROUND_TIMEOUT / 5));
            state = lock(&self.state);
            match dialed {
                Ok(_) if state.is_closed => {}
                Ok(dialed) => self.attach(&mut state, dialed),
                Err(error) if is_transient(&error) => _ = state.link.as_mut().map_err(|(_, why)| *why = error),
                Err(error) => state.calls.give_up(None, |_| true, || error.clone()),
            }
            self.sweep(&mut state, Instant::now());
            self.unlock(state);
        }
    }

    /// Reads the link once. If a reply `is_imminent`, that saves the poll.
    fn read<'a>(&'a self, mut state: Locked<'a>, is_imminent: bool) -> Locked<'a> {
        let Ok(link) = &state.link else { return state };
        let (socket, has_output, timeout) =
            (Arc::clone(&link.socket), link.has_output(), state.next_sweep - Instant::now());
        let Some(mut buffer) = state.buffer.take() else { return state };
        drop(state);
        let is_readable = is_imminent && !has_output && timeout >= READ_TIMEOUT
            || link::await_ready(&socket, has_output, self.wake.as_fd(), timeout);
        let received = if is_readable { link::read(&socket, &mut buffer) } else { Ok(0) };
        let (mut state, now) = (lock(&self.state), Instant::now());
        if let Err(error) = received.and_then(|len| self.dispatch(&mut state, &buffer[..len], now)) {
            state.lose_link(error, now);
        }
        state.buffer = Some(buffer);
        self.sweep(&mut state, now);
        if state.calls.ready.is_empty() {
            return state;
        }
        run_callbacks(state);
        lock(&self.state)
    }

    /// Reads what has arrived on a link without calls: notices of new nodes, and perhaps its end.
    fn read_idle(&self, state: &mut State, now: Instant) {
        let mut buffer = [0; 4096];
        while let Ok(link) = &state.link
            && link.is_readable()
        {
            let received = link::read(&link.socket, &mut buffer);
            if let Err(error) = received.and_then(|len| self.dispatch(state, &buffer[..len], now)) {
                state.lose_link(error, now);
            }
        }
    }

    /// The addresses that a dial needs may lie unread on another link of the handle.
    fn read_idle_siblings(&self) {
        let siblings = Vec::from_iter(lock(&self.dialer.channels).iter().filter_map(Weak::upgrade));
        for sibling in siblings {
            let mut state = lock(&sibling.state);
            if state.is_idle() {
                sibling.read_idle(&mut state, Instant::now());
            }
        }
    }

    fn dispatch(&self, state: &mut State, bytes: &[u8], now: Instant) -> Result<()> {
        let Ok(link) = &mut state.link else { return Ok(()) };
        link.feed(bytes, now)?;
        let (mut rest, mut repeated) = (&link.input[..], Vec::new());
        while let Some(ReplyFrame { id, wall_ms, result }) = ReplyFrame::take(&mut rest)? {
            if let (NODES_NOTICE, Ok(nodes), Target::Servers { .. }) = (id, &result, &self.dialer.target) {
                link.liveness = self.dialer.add_nodes(&String::from_utf8_lossy(nodes));
                continue;
            }
            if let (ARCHIVE_NOTICE, Ok(path)) = (id, &result) {
                self.dialer.check_archive(path);
                continue;
            }
            if id == UNVERIFIED_NOTICE {
                self.dialer.warn_of_unverified_reads();
                continue;
            }
            if let (UNSYNCED_NOTICE, Ok(notice)) = (id, &result) {
                let notice = Wire::from_wire(notice).ok_or_else(Error::malformed)?;
                state.calls.unsynced.on_notice(notice, self.dialer.identity.served(), &self.dialer.losses);
                continue;
            }
            self.replies.fetch_add(1, Relaxed);
            if result.as_ref().is_err_and(|error| error.status == CORERING_ERROR_DISCONNECTED && is_unavailable(error))
                && state.calls.open.get(&id).is_some_and(|entry| entry.may_wait_again(now, self.dialer.options.timeout))
            {
                repeated.push(id);
                continue;
            }
            if let (Some(entry @ Entry { names_keyspace: true, .. }), Ok(reply)) = (state.calls.open.get(&id), &result)
            {
                self.dialer.keyspaces.record(&entry.request, reply);
            }
            if state.calls.on_reply(id, result).is_some_and(|started| now < started + CLOCK_SKEW_MAX) {
                self.set_clock(wall_ms);
            }
        }
        link.input.drain(..link.input.len() - rest.len());
        for id in repeated {
            if let Some(entry) = state.calls.open.get_mut(&id) {
                entry.sent = None;
                entry.send(id, link, now, || self.wall_ms());
            }
        }
        if link.input.is_empty() {
            link.input.shrink_to(READ_BYTES);
        }
        if !state.calls.open.is_empty() {
            link.ping_if_due(now);
        }
        link.flush();
        link.check_alive(now)
    }

    /// Gives up the calls whose deadlines have passed.
    fn sweep(&self, state: &mut State, now: Instant) {
        if now < state.next_sweep {
            return;
        }
        let outage = state.link.as_ref().err().cloned();
        // Even a call that may wait for ever fails once the server has been away for the timeout.
        let deadline = |entry: &Entry| match &outage {
            Some((since, _)) if entry.wait_until != Some(entry.started) => {
                let limit = entry.started.max(*since) + self.dialer.options.timeout;
                Some(entry.deadline.map_or(limit, |deadline| deadline.min(limit)))
            }
            _ => entry.deadline,
        };
        let error = || match &outage {
            Some((_, why)) => {
                Error { errno: why.errno, ..Error::disconnected(format_args!("timed out without a connection: {why}")) }
            }
            None => Error::disconnected("timed out while waiting for the server's reply"),
        };
        let is_due = |entry: &Entry| deadline(entry).is_some_and(|at| at <= now);
        // Calls with short deadlines end before a ping is due, and must notice a dead server too.
        if let Ok(link) = &mut state.link
            && state.calls.open.values().any(is_due)
        {
            link.ping(now);
        }
        state.calls.detach(state.link.as_mut().ok(), is_due, error, now + DETACHED_MAX);
        state.calls.give_up(state.link.as_mut().ok(), is_due, error);
        state.next_sweep = state.calls.open.values().filter_map(deadline).fold(now + TICK, Instant::min);
        self.flush_locked(state);
    }

    /// Gives the worker a round to connect for the writes that queues have accepted.
    fn await_link(&self) {
        let began = Instant::now();
        let until = self.deadline().min(began + ROUND_TIMEOUT);
        while lock(&self.state).has_unsent_writes(Instant::now()) {
            if Instant::now() >= until || must_stop_closing(began) {
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Ends all waits, lets the other calls finish while the link lasts, and stops the worker.
    pub fn close(self: &Arc<Self>) -> Result<()> {
        self.await_link();
        if std::mem::replace(&mut lock(&self.state).is_closed, true) {
            return Ok(());
        }
        self.children().iter().try_for_each(Channel::close)?;
        self.notify(&Request::Close);
        let (mut state, began, deadline) = (lock(&self.state), Instant::now(), self.deadline());
        while state.link.is_ok() && !state.calls.open.is_empty() && Instant::now() < deadline {
            drop(self.read(state, false));
            thread::sleep(Duration::from_micros(100));
            let must_end = must_stop_closing(began);
            state = lock(&self.state);
            if must_end {
                break;
            }
        }
        state.link = Err((deadline, Error::closed()));
        state.calls.give_up(None, |_| true, Error::closed);
        let worker = state.worker.take().filter(|worker| worker.thread().id() != thread::current().id());
        run_callbacks(state);
        if let Some(worker) = worker {
            worker.thread().unpark();
            // A panic there has been reported already.
            let _ = worker.join();
        }
        self.dialer.close()
    }
}

fn run_callbacks(mut state: Locked<'_>) {
    let ready = std::mem::take(&mut state.calls.ready);
    drop(state);
    ready.into_iter().for_each(|(callback, result)| callback(result));
}

fn too_large(max: usize) -> Error {
    let message = format!("the call has more than {max} bytes, the server's client-query-buffer-limit; split it");
    Error::new(CORERING_ERROR_BATCH_TOO_LARGE, message)
}
