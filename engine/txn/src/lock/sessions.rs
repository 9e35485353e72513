//! Sessions, which own locks. Each is live until a deadline that only its owner's keep-alives
//! extend.
//!
//! Guards: a session that has ended or expired never becomes live again. Using a session requires
//! its secret.
//! Does not: persist sessions or release their holds. The caller that finds a session due does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use corering_base::error::Error;
use corering_base::event::Event;
use corering_base::ids::{FencingToken, SessionId};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::losses::LostLockQueue;
use super::table::BySession;
use super::timers::Timers;
use super::{LockError, SessionKey, margin_ms};

/// The deadline of a session that was ended.
const ENDED: u64 = 0;
/// The deadline of a lost session: it is not live, but is ended only when its TTL has passed.
const LOST: u64 = 1;
/// The deadline of a guest, which has no timer.
const NEVER: u64 = u64::MAX;

struct Session {
    secret: u128,
    ttl_ms: u64,
    label: Vec<u8>,
    deadline_ms: AtomicU64,
    /// Number of its waiting lock requests, on all shards.
    waits: AtomicU32,
    losses: LostLockQueue,
}

/// A description of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionInfo {
    pub id: SessionId,
    pub label: Vec<u8>,
    pub ttl_ms: u64,
    /// Time until it expires without a keep-alive.
    pub left_ms: u64,
}

/// A hold that ended without a release: its lease expired, or its session ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockLost {
    pub name: Vec<u8>,
    pub session: SessionId,
    pub token: FencingToken,
}

type Listener = Box<dyn Fn(&LockLost) + Send + Sync>;

/// All sessions of an open engine.
#[derive(Default)]
pub struct Sessions {
    all: RwLock<BySession<Arc<Session>>>,
    /// Number of waiting lock requests, on all shards.
    waits: AtomicUsize,
    /// The session reaper is polling the waits, and needs no wake-up.
    watched: AtomicBool,
    /// One timer for each session. It is rescheduled if it fires after a keep-alive.
    timers: Mutex<Timers<SessionId>>,
    /// Sessions that have ended but are not yet cleaned up on all shards.
    unfinished: Mutex<Vec<SessionId>>,
    /// Wakes the session reaper.
    pub wake: Event,
    /// Callbacks for lost holds.
    listeners: RwLock<Vec<Listener>>,
}

impl Sessions {
    /// Adds a live session with its full TTL.
    pub fn add(&self, key: SessionKey, ttl_ms: u64, label: Vec<u8>, now_ms: u64) {
        self.insert(key, ttl_ms, label, now_ms, now_ms.saturating_add(ttl_ms));
    }

    /// Adds a session that may have been granted locks that were lost. It keeps its holds for its
    /// full TTL, but cannot be used.
    pub fn add_lost(&self, key: SessionKey, ttl_ms: u64, label: Vec<u8>, now_ms: u64) {
        self.insert(key, ttl_ms, label, now_ms, LOST);
    }

    /// Adds a session that another group times. It is live until it is ended.
    pub fn add_guest(&self, key: SessionKey, ttl_ms: u64, label: Vec<u8>) {
        self.insert(key, ttl_ms, label, 0, NEVER);
    }

    fn insert(&self, key: SessionKey, ttl_ms: u64, label: Vec<u8>, now_ms: u64, deadline_ms: u64) {
        let session = Session {
            secret: key.secret,
            ttl_ms,
            label,
            deadline_ms: AtomicU64::new(deadline_ms),
            waits: 0.into(),
            losses: LostLockQueue::default(),
        };
        let sessions = {
            let mut all = self.all.write();
            all.insert(key.id, Arc::new(session));
            all.len()
        };
        if deadline_ms == NEVER {
            return;
        }
        let mut timers = self.timers.lock();
        timers.add(now_ms.saturating_add(ttl_ms) + margin_ms(ttl_ms), key.id);
        timers.sweep(sessions, |id| self.contains(*id));
        drop(timers);
        self.wake.set();
    }

    #[inline]
    pub fn is_live(&self, id: SessionId, now_ms: u64) -> bool {
        self.all.read().get(&id).is_some_and(|session| session.is_live(now_ms))
    }

    pub fn contains(&self, id: SessionId) -> bool {
        self.all.read().contains_key(&id)
    }

    fn with<T>(&self, key: SessionKey, f: impl FnOnce(&Session) -> T) -> Result<T, LockError> {
        let all = self.all.read();
        let session = all.get(&key.id).ok_or(LockError::NoSession { id: key.id })?;
        if session.secret == key.secret { Ok(f(session)) } else { Err(LockError::WrongSecret { id: key.id }) }
    }

    /// Checks that the session is live and the secret matches. Returns its TTL.
    #[inline(always)]
    pub fn check(&self, key: SessionKey, now_ms: u64) -> Result<u64, LockError> {
        let live_ttl = |session: &Session| session.is_live(now_ms).then_some(session.ttl_ms);
        self.with(key, live_ttl)?.ok_or(LockError::NoSession { id: key.id })
    }

    /// Restarts the session's TTL. An expired session stays expired.
    pub fn keep_alive(&self, key: SessionKey, now_ms: u64) -> Result<(), LockError> {
        let moved = self.with(key, |session| {
            let longer = |deadline: u64| {
                is_live_at(deadline, now_ms).then(|| deadline.max(now_ms.saturating_add(session.ttl_ms)))
            };
            session.deadline_ms.try_update(Ordering::AcqRel, Ordering::Acquire, longer)
        })?;
        moved.map(drop).map_err(|_| LockError::NoSession { id: key.id })
    }

    /// Checks the session's secret. The session may have expired.
    pub fn check_secret(&self, key: SessionKey) -> Result<(), LockError> {
        self.with(key, |_| ())
    }

    /// Marks the session as ended. Returns `false` if it does not exist or was already marked.
    pub fn mark_ended(&self, id: SessionId) -> bool {
        let all = self.all.read();
        all.get(&id).is_some_and(|session| session.deadline_ms.swap(ENDED, Ordering::AcqRel) != ENDED)
    }

    /// Removes a session whose cleanup is complete on all shards.
    pub fn remove(&self, id: SessionId) {
        let removed = self.all.write().remove(&id);
        if let Some(session) = removed {
            session.losses.end(Error::Lock(LockError::NoSession { id }));
        }
    }

    /// Queues a session whose cleanup failed for another attempt.
    pub fn retry_end(&self, id: SessionId) {
        self.unfinished.lock().push(id);
        self.wake.set();
    }

    /// Returns the sessions past their TTL and margin, which end now, and those whose cleanup
    /// failed. Each is returned once.
    pub fn take_due(&self, now_ms: u64) -> Vec<SessionId> {
        let mut due = std::mem::take(&mut *self.unfinished.lock());
        let mut timers = self.timers.lock();
        while let Some(id) = timers.pop_due(now_ms) {
            let Some(session) = self.all.read().get(&id).cloned() else { continue };
            match session.deadline_ms.load(Ordering::Acquire) {
                ENDED => {}
                deadline if deadline + margin_ms(session.ttl_ms) <= now_ms => {
                    if self.mark_ended(id) {
                        due.push(id);
                    }
                }
                deadline => timers.add(deadline + margin_ms(session.ttl_ms), id),
            }
        }
        due
    }

    /// The number of sessions, including expired ones that have not been ended yet.
    pub fn count(&self) -> usize {
        self.all.read().len()
    }

    /// Records that a session has entered a wait queue.
    pub fn begin_wait(&self, id: SessionId) {
        if let Some(session) = self.all.read().get(&id) {
            session.waits.fetch_add(1, Ordering::Relaxed);
        }
        self.waits.fetch_add(1, Ordering::SeqCst);
        if !self.watched.load(Ordering::SeqCst) {
            self.wake.set();
        }
    }

    /// Records that a session has left a wait queue.
    pub fn end_wait(&self, id: SessionId) {
        if let Some(session) = self.all.read().get(&id) {
            session.waits.fetch_sub(1, Ordering::Relaxed);
        }
        self.waits.fetch_sub(1, Ordering::SeqCst);
    }

    /// Sets whether waits are being polled, in which case a new wait causes no wake-up. Returns
    /// whether any request is waiting.
    pub fn watch_waits(&self, on: bool) -> bool {
        self.watched.store(on, Ordering::SeqCst);
        self.waits.load(Ordering::SeqCst) > 0
    }

    /// Returns the set of sessions that wait on any shard.
    pub fn waiting(&self) -> WaitingSessions<'_> {
        WaitingSessions { all: self.all.read() }
    }

    pub fn next_due_ms(&self) -> Option<u64> {
        self.timers.lock().next_ms()
    }

    pub fn listen(&self, listener: Listener) {
        self.listeners.write().push(listener);
    }

    pub fn notify_lost(&self, lost: &LockLost) {
        self.listeners.read().iter().for_each(|listener| listener(lost));
        self.record_loss(lost);
    }

    pub fn record_loss(&self, lost: &LockLost) {
        if let Some(session) = self.get(lost.session) {
            session.losses.add(lost);
        }
    }

    /// Runs `f` on a session's lost-lock queue, which exists until the session's cleanup is
    /// complete.
    pub fn with_losses<T>(&self, key: SessionKey, f: impl FnOnce(&LostLockQueue) -> T) -> Result<T, LockError> {
        self.check_secret(key)?;
        let session = self.get(key.id).ok_or(LockError::NoSession { id: key.id })?;
        // Hold no lock of this table: `f` may block, and runs user code.
        Ok(f(&session.losses))
    }

    /// Closes all lost-lock queues, because the engine is closing.
    pub fn close_losses(&self) {
        let all: Vec<Arc<Session>> = self.all.read().values().cloned().collect();
        all.iter().for_each(|session| session.losses.end(Error::Closed));
    }

    fn get(&self, id: SessionId) -> Option<Arc<Session>> {
        self.all.read().get(&id).cloned()
    }

    /// Lists the live sessions, sorted by ID.
    pub fn list(&self, now_ms: u64) -> Vec<SessionInfo> {
        let all = self.all.read();
        let mut list: Vec<SessionInfo> = all.iter().filter_map(|(id, session)| session.info(*id, now_ms)).collect();
        list.sort_unstable_by_key(|info| info.id);
        list
    }

    pub fn info(&self, id: SessionId, now_ms: u64) -> Option<SessionInfo> {
        self.all.read().get(&id).and_then(|session| session.info(id, now_ms))
    }
}

/// The set of waiting sessions. No session is added or removed while this exists.
pub struct WaitingSessions<'a> {
    all: RwLockReadGuard<'a, BySession<Arc<Session>>>,
}

impl WaitingSessions<'_> {
    pub fn contains(&self, id: SessionId) -> bool {
        self.all.get(&id).is_some_and(|session| session.waits.load(Ordering::Relaxed) > 0)
    }
}

/// Whether a session with this deadline is live.
fn is_live_at(deadline_ms: u64, now_ms: u64) -> bool {
    deadline_ms > LOST && now_ms < deadline_ms
}

impl Session {
    #[inline]
    fn is_live(&self, now_ms: u64) -> bool {
        is_live_at(self.deadline_ms.load(Ordering::Acquire), now_ms)
    }

    fn info(&self, id: SessionId, now_ms: u64) -> Option<SessionInfo> {
        let left_ms = self.deadline_ms.load(Ordering::Acquire).saturating_sub(now_ms);
        self.is_live(now_ms).then(|| SessionInfo { id, label: self.label.clone(), ttl_ms: self.ttl_ms, left_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expired_or_ended_session_is_never_live_again() {
        let sessions = Sessions::default();
        let key = SessionKey { id: SessionId(1), secret: 7 };
        sessions.add(key, 1000, b"me".to_vec(), 100);
        assert_eq!(sessions.next_due_ms(), Some(1150));
        assert_eq!(sessions.check(SessionKey { secret: 8, ..key }, 100), Err(LockError::WrongSecret { id: key.id }));
        sessions.keep_alive(key, 1099).unwrap();
        assert!(sessions.take_due(1150).is_empty(), "it was kept alive");
        assert!(sessions.is_live(key.id, 2098) && !sessions.is_live(key.id, 2099));
        let gone = Err(LockError::NoSession { id: key.id });
        assert_eq!(sessions.keep_alive(key, 2099), gone);
        assert_eq!(sessions.check(key, 2098), Ok(1000));
        assert_eq!(sessions.check(key, 2099), Err(LockError::NoSession { id: key.id }));
        assert!(sessions.take_due(2148).is_empty(), "the margin");
        assert_eq!(sessions.take_due(2149), [key.id]);
        assert!(!sessions.mark_ended(key.id), "it was ended");
        sessions.retry_end(key.id);
        assert_eq!(sessions.take_due(0), [key.id]);
        assert_eq!(sessions.keep_alive(key, 0), gone);
        sessions.remove(key.id);
        assert!(!sessions.contains(key.id));
    }

    #[test]
    fn a_lost_session_is_unusable_and_remains_until_its_ttl_passes() {
        let sessions = Sessions::default();
        let key = SessionKey { id: SessionId(1), secret: 7 };
        sessions.add_lost(key, 1000, Vec::new(), 100);
        assert!(!sessions.is_live(key.id, 0), "also before the first millisecond of the clock");
        assert!(!sessions.is_live(key.id, 100) && sessions.contains(key.id));
        assert_eq!(sessions.keep_alive(key, 100), Err(LockError::NoSession { id: key.id }));
        assert_eq!(sessions.check(key, 100), Err(LockError::NoSession { id: key.id }));
        assert!(sessions.list(100).is_empty());
        assert!(sessions.take_due(1149).is_empty(), "its holds remain until no client can still rely on them");
        assert_eq!(sessions.take_due(1150), [key.id]);
        assert!(sessions.take_due(5000).is_empty());
    }
}
