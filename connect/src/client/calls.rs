//! The calls in flight, and what becomes of them when a reply arrives, a link breaks or a deadline
//! passes (the table in docs/internals/remote-calls.md). Does no I/O.

use std::collections::BTreeMap;
use std::thread::Thread;
use std::time::{Duration, Instant};

use super::link::Link;
use super::random;
use super::unsynced::Unsynced;
use crate::engine::wire::Wire;
use crate::protocol::{Effect, FOREVER, Header, Request, write_frame};
use crate::{Error, Result, ttl};

pub type Callback = Box<dyn FnOnce(Result<Vec<u8>>) + Send>;

/// A server that fails a call sooner than this has not waited for a group, and would fail it again.
const GROUP_WAIT_MIN: Duration = Duration::from_secs(4);

pub struct Entry {
    pub request: Vec<u8>,
    pub effect: Effect,
    pub changed_object: Option<u64>,
    pub names_keyspace: bool,
    pub is_pipelined: bool,
    pub started: Instant,
    /// See [`ttl::start_of`].
    pub ttl_start_ms: Option<u64>,
    /// The end of the wait that the call asks for. `None`: no limit.
    pub wait_until: Option<Instant>,
    pub deadline: Option<Instant>,
    pub lane: u64,
    /// Set once it was sent: it had no effect before this time.
    pub sent: Option<Instant>,
    /// If set, the call goes on after its deadline, and this gets the result.
    pub late_result: Option<Callback>,
}

impl Entry {
    /// Whether to send the call again, after the server has waited in vain for a group and done nothing. An
    /// equal wait must fit into the time left, or the outcome of a write would become unknown.
    pub fn may_wait_again(&self, now: Instant, timeout: Duration) -> bool {
        let waited = now - self.sent.unwrap_or(now);
        self.changed_object.is_none()
            && waited >= GROUP_WAIT_MIN
            && now + waited - self.started < timeout
            && self.deadline.is_none_or(|deadline| now + waited < deadline)
    }

    pub fn send(&mut self, id: u64, link: &mut Link, now: Instant, server_ms: impl FnOnce() -> u64) {
        let ms = |time: Duration| time.as_micros().div_ceil(1000) as u64;
        let header = Header {
            id,
            wait_ms: self.wait_until.map_or(FOREVER, |until| ms(until - now)),
            lane: self.lane,
            repeat_age_ms: self.sent.map(|sent| ms(now - sent)),
            is_pipelined: self.is_pipelined,
        };
        self.sent.get_or_insert(now);
        match self.ttl_start_ms {
            None => link.push(header, &self.request),
            Some(start_ms) if link.resolves_ttls => write_frame(&mut link.output, |out| {
                header.encode(out);
                out.push(ttl::PREFIX);
                start_ms.encode(out);
                out.extend_from_slice(&self.request);
            }),
            // The server refuses an empty request as malformed.
            Some(start_ms) => {
                link.push(header, &ttl::resolve(&self.request, start_ms, server_ms()).unwrap_or_default())
            }
        }
    }
}

#[derive(Default)]
pub struct Calls {
    pub open: BTreeMap<u64, Entry>,
    /// Results that nobody has taken yet.
    pub finished: BTreeMap<u64, Result<Vec<u8>>>,
    pub sleepers: BTreeMap<u64, Thread>,
    pub callbacks: BTreeMap<u64, Callback>,
    /// Callbacks to run once the lock is released.
    pub ready: Vec<(Callback, Result<Vec<u8>>)>,
    pub unsynced: Unsynced,
    idle_lanes: Vec<u64>,
}

impl Calls {
    pub fn take_lane(&mut self) -> u64 {
        self.idle_lanes.pop().unwrap_or_else(|| random() | 1)
    }

    fn deliver(&mut self, id: u64, result: Result<Vec<u8>>) {
        match self.callbacks.remove(&id) {
            Some(callback) => self.ready.push((callback, result)),
            None => _ = self.finished.insert(id, result),
        }
        self.sleepers.remove(&id).inspect(Thread::unpark);
    }

    /// Returns when the call started, unless it was given up.
    pub fn on_reply(&mut self, id: u64, result: Result<&[u8]>) -> Option<Instant> {
        let entry = self.open.remove(&id)?;
        if entry.lane != 0 {
            self.idle_lanes.push(entry.lane);
        }
        self.deliver(id, result.map(<[u8]>::to_vec));
        Some(entry.started)
    }

    /// Ends the selected calls without a reply. Their lanes are not reused, because they may still run.
    pub fn give_up(&mut self, mut link: Option<&mut Link>, select: impl Fn(&Entry) -> bool, error: impl Fn() -> Error) {
        let ids: Vec<u64> = self.open.iter().filter(|(_, entry)| select(entry)).map(|(id, _)| *id).collect();
        for id in ids {
            let Some(entry) = self.open.remove(&id) else { continue };
            if let Some(link) = &mut link {
                for request in
                    [Request::Cancel { call: id }, Request::Free { object: entry.changed_object.unwrap_or(id) }]
                {
                    link.push(Header::default(), &request.to_wire());
                }
            }
            let is_in_doubt = entry.sent.is_some() && entry.effect != Effect::Read;
            self.deliver(id, Err(if is_in_doubt { Error::unknown(error()) } else { error() }));
        }
    }

    /// Reports the selected acquires and releases as unknown, but keeps them going until `deadline`.
    /// Otherwise a session that is kept alive could hold a lock for ever without knowing it.
    pub fn detach(
        &mut self,
        mut link: Option<&mut Link>,
        select: impl Fn(&Entry) -> bool,
        error: impl Fn() -> Error,
        deadline: Instant,
    ) {
        let mut detached = Vec::new();
        for (id, entry) in self.open.iter_mut().filter(|(_, entry)| entry.late_result.is_some() && select(entry)) {
            if entry.sent.is_some() || Request::from_wire(&entry.request).is_some_and(|request| request.is_release()) {
                (entry.deadline, entry.wait_until) = (Some(deadline), Some(entry.started));
                detached.extend(entry.late_result.take().map(|callback| (*id, callback)));
            }
        }
        for (id, callback) in detached {
            link.iter_mut().for_each(|link| link.push(Header::default(), &Request::Cancel { call: id }.to_wire()));
            self.deliver(id, Err(Error::unknown(error())));
            self.callbacks.insert(id, callback);
        }
    }

    pub fn on_link_lost(&mut self, link: &Link, error: &Error) {
        self.give_up(None, |entry| entry.effect == Effect::AtMostOnce, || error.clone());
        // A call that had taken effect much earlier would have been answered. This does not hold for
        // a short-lived link, on which the server may not have looked at the call.
        let Some(answered) = link.heard.checked_sub(Duration::from_secs(60)).filter(|time| *time > link.opened) else {
            return;
        };
        self.open.values_mut().for_each(|entry| entry.sent = entry.sent.map(|sent| sent.max(answered)));
    }
}
