//! A shard's lock table: holds and wait queues.
//!
//! Guards: the valid holds on a lock have compatible modes. A wait queue is served in FIFO order.
//! Each hold and each waiter has a deadline or ends with its session. A lock without holders or
//! waiters leaves no state. An operation's cost grows at most logarithmically with the number of
//! holders and waiters.
//! Does not: log. The caller gets a decision, logs it and then applies it. No other request may
//! come in between.

mod due;
mod queue;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};

pub use due::Due;
use due::Timer;

pub use super::hold::{Hold, NewHold};
use super::hold::{HoldEntry, Holds};
pub use super::names::LockId;
pub use super::wait_queue::Ticket;
use super::wait_queue::{ListEnds, WaiterId, Waiters};
use corering_base::canary::{Canary, planted};
use corering_base::ids::{FencingToken, SessionId};

use super::names::LockNames;
use super::timers::Timers;
use super::{AskId, Guard, LockError, Mode};

/// What a session requests of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockSpec {
    pub session: SessionId,
    pub mode: Mode,
    pub lease_ms: Option<u64>,
}

/// A request to be put in a wait queue.
pub struct WaitRequest<R> {
    pub spec: LockSpec,
    /// The deadline. `u64::MAX` waits as long as the session lives.
    pub until_ms: u64,
    /// The ID by which the request can be cancelled.
    pub id: Option<AskId>,
    pub reply: R,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    Grant(NewHold),
    /// The request must wait. An upgrade goes ahead of the wait queue.
    Wait,
}

/// What must be logged for a release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Release {
    Decremented(NewHold),
    Removed,
    /// The hold is removed, but it had already expired.
    Expired,
}

#[derive(Default)]
pub(super) struct Lock {
    pub(super) holds: Holds,
    /// No hold passes its lease and margin before this time.
    earliest_expiry_ms: Option<u64>,
    /// The one shared holder that waits to upgrade to exclusive.
    pub(super) upgrade: Option<WaiterId>,
    pub(super) queue: ListEnds,
    pub(super) waiting: usize,
}

impl Lock {
    fn is_idle(&self) -> bool {
        self.holds.is_empty() && self.waiting == 0
    }

    /// Whether the requested mode is compatible with the other sessions' holds.
    fn admits(&self, spec: &LockSpec) -> bool {
        if planted(Canary::GrantConflictingLock) {
            return true;
        }
        let own = self.holds.get(spec.session).map(|held| held.hold.mode);
        let others = self.holds.len() - usize::from(own.is_some());
        match spec.mode {
            Mode::Exclusive => others == 0,
            Mode::Shared => others == self.holds.shared() - usize::from(own == Some(Mode::Shared)),
            Mode::Semaphore { permits, units } => {
                let semaphores = self.holds.first().is_none_or(|hold| matches!(hold.mode, Mode::Semaphore { .. }));
                semaphores && self.holds.units() + u64::from(units) <= u64::from(permits)
            }
        }
    }

    fn front(&self) -> Option<WaiterId> {
        let next = if planted(Canary::ServeLastWaiterFirst) { self.queue.last } else { self.queue.first };
        self.upgrade.or(next)
    }
}

/// Returns whether holding a lock in mode `held` already satisfies a request for `requested`.
fn covers(held: Mode, requested: Mode) -> bool {
    held == requested || (held == Mode::Exclusive && requested == Mode::Shared)
}

/// Returns the hold for a session that does not hold the lock yet.
fn first_hold(spec: &LockSpec, unix_ms: u64) -> NewHold {
    NewHold {
        session: spec.session,
        mode: spec.mode,
        count: 1,
        token: None,
        lease_ms: spec.lease_ms,
        since_unix_ms: unix_ms,
    }
}

/// Returns a session's hold after a reentrant acquire. The count is incremented. If the current
/// mode does not cover the request, the hold gets the requested mode and a new token. A granted
/// lease is never shortened, even across a restart, which restarts the logged lease. A hold without
/// a lease stays without one.
fn reacquired_hold(own: &Hold, spec: &LockSpec, since_unix_ms: u64) -> NewHold {
    let covers = covers(own.mode, spec.mode);
    NewHold {
        session: spec.session,
        mode: if covers { own.mode } else { spec.mode },
        count: own.count.saturating_add(1),
        token: covers.then_some(own.token),
        lease_ms: own.lease_ms.zip(spec.lease_ms).map(|(own, requested)| own.max(requested)),
        since_unix_ms,
    }
}

/// One session's holds and waits on this shard. The entry stays until the session ends, so that
/// later requests reuse it.
#[derive(Default)]
struct SessionLocks {
    holds: Option<LockId>,
    waits: ListEnds,
}

/// A session's wait for one lock, which may consist of several requests.
#[derive(Clone, Copy)]
pub(super) struct SessionWait {
    /// The ticket of its first request.
    pub(super) first_ticket: Ticket,
    pub(super) since_ms: u64,
    waits: u32,
}

/// Session IDs are random, so hashing only needs to spread the small IDs that tests use.
#[derive(Default)]
pub struct SpreadHasher(u64);

impl Hasher for SpreadHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(self.0 ^ u64::from(*byte)));
    }

    fn write_u64(&mut self, n: u64) {
        self.0 = n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

pub type BySession<T> = HashMap<SessionId, T, BuildHasherDefault<SpreadHasher>>;

pub struct LockTable<R> {
    pub(super) names: LockNames<Lock>,
    sessions: BySession<SessionLocks>,
    pub(super) waiters: Waiters<R>,
    /// The waits, by session and lock.
    pub(super) session_waits: BTreeMap<(SessionId, LockId), SessionWait>,
    /// Locks that have waiters.
    pub(super) contended: BTreeSet<LockId>,
    timers: Timers<Timer>,
    next_timer: u64,
    /// Upper bound on the number of live timers.
    live_timers: usize,
    held: usize,
}

impl<R> LockTable<R> {
    pub fn new(hash_seed: u64) -> LockTable<R> {
        LockTable {
            names: LockNames::new(hash_seed),
            sessions: BySession::default(),
            waiters: Waiters::default(),
            session_waits: BTreeMap::new(),
            contended: BTreeSet::new(),
            timers: Timers::default(),
            next_timer: 1,
            live_timers: 0,
            held: 0,
        }
    }

    // -- names

    pub fn find(&self, name: &[u8]) -> Option<LockId> {
        self.names.find(name)
    }

    /// Returns a name's lock, creating it if needed. The operation must finish with
    /// [`LockTable::remove_if_idle`].
    pub fn find_or_add(&mut self, name: &[u8]) -> LockId {
        self.names.find_or_add(name)
    }

    /// Removes a lock that has no holders or waiters. Returns `true` if it was removed.
    pub fn remove_if_idle(&mut self, id: LockId) -> bool {
        let idle = self.names.lock(id).is_idle();
        if idle {
            self.names.remove(id);
        }
        idle
    }

    pub fn name(&self, id: LockId) -> &[u8] {
        self.names.name(id)
    }

    /// Whether the lock has waiters.
    pub fn has_waiters(&self, id: LockId) -> bool {
        self.names.lock(id).waiting > 0
    }

    pub fn names(&self) -> usize {
        self.names.len()
    }

    /// The number of holds on all locks.
    pub fn held(&self) -> usize {
        self.held
    }

    // -- decisions, which change nothing

    /// Decides an acquire request.
    pub fn decide(&self, id: LockId, spec: &LockSpec, now_ms: u64, unix_ms: u64) -> Result<Decision, LockError> {
        let lock = self.names.lock(id);
        if lock.is_idle() {
            return Ok(Decision::Grant(first_hold(spec, unix_ms)));
        }
        if let Some(own) = lock.holds.get(spec.session).map(|held| held.hold) {
            if !own.is_running(now_ms) {
                return Err(LockError::Expired);
            }
            if covers(own.mode, spec.mode) {
                return Ok(Decision::Grant(reacquired_hold(&own, spec, own.since_unix_ms)));
            }
            if own.mode != Mode::Shared || spec.mode != Mode::Exclusive {
                return Err(match own.mode {
                    Mode::Semaphore { permits, .. } => LockError::OtherPermits { permits },
                    Mode::Exclusive | Mode::Shared => LockError::Held,
                });
            }
            if lock.admits(spec) {
                return Ok(Decision::Grant(reacquired_hold(&own, spec, unix_ms)));
            }
            return match lock.upgrade.map(|other| self.waiters.get(other).spec.session) {
                // Both would keep their shared hold until they get the exclusive one.
                Some(other) => Err(LockError::Deadlock { cycle: vec![spec.session, other] }),
                None => Ok(Decision::Wait),
            };
        }
        if let Some(permits) = self.other_permits(lock, spec.mode) {
            return Err(LockError::OtherPermits { permits });
        }
        let now = lock.waiting == 0 && lock.admits(spec);
        Ok(if now { Decision::Grant(first_hold(spec, unix_ms)) } else { Decision::Wait })
    }

    fn other_permits(&self, lock: &Lock, mode: Mode) -> Option<u32> {
        let Mode::Semaphore { permits: requested, .. } = mode else { return None };
        // The holders and the last waiter already agree with all others.
        let last = self.waiters.last_of(&lock.queue).map(|waiter| waiter.spec.mode);
        lock.holds.first().map(|hold| hold.mode).into_iter().chain(last).find_map(|mode| match mode {
            Mode::Semaphore { permits, .. } if permits != requested => Some(permits),
            _ => None,
        })
    }

    /// Decides a release.
    pub fn decide_release(
        &self,
        id: LockId,
        session: SessionId,
        token: Option<FencingToken>,
        now_ms: u64,
    ) -> Result<Release, LockError> {
        let own = self.own_hold(id, session, token)?;
        if !own.is_running(now_ms) {
            return Ok(Release::Expired);
        }
        Ok(match own.count {
            0 | 1 => Release::Removed,
            count => Release::Decremented(NewHold { count: count - 1, ..own.kept() }),
        })
    }

    /// Returns an exclusive hold as a shared one with the same token.
    pub fn decide_downgrade(
        &self,
        id: LockId,
        session: SessionId,
        token: Option<FencingToken>,
        now_ms: u64,
    ) -> Result<NewHold, LockError> {
        let own = self.own_hold(id, session, token)?;
        match own.mode {
            _ if !own.is_running(now_ms) => Err(LockError::Expired),
            Mode::Exclusive | Mode::Shared => Ok(NewHold { mode: Mode::Shared, ..own.kept() }),
            Mode::Semaphore { permits, .. } => Err(LockError::OtherPermits { permits }),
        }
    }

    fn own_hold(&self, id: LockId, session: SessionId, token: Option<FencingToken>) -> Result<&Hold, LockError> {
        let own = &self.names.lock(id).holds.get(session).ok_or(LockError::NotHeld)?.hold;
        match token {
            Some(token) if token != own.token => Err(LockError::WrongToken { current: own.token }),
            Some(_) | None => Ok(own),
        }
    }

    /// Checks the fencing token of a guarded write.
    pub fn check_guard(
        &self,
        guard: &Guard,
        now_ms: u64,
        is_live: impl Fn(SessionId) -> bool,
    ) -> Result<(), LockError> {
        let running =
            |hold: &&Hold| (hold.is_running(now_ms) || planted(Canary::GuardOutlivesLease)) && is_live(hold.session);
        let lock = self.find(&guard.name).map(|id| self.names.lock(id));
        if lock.and_then(|lock| lock.holds.with_token(guard.token)).filter(running).is_some() {
            return Ok(());
        }
        let current = lock.and_then(|lock| lock.holds.newest_first().find(running).map(|hold| hold.token));
        Err(LockError::Fenced { token: guard.token, current })
    }

    /// Returns the sessions whose holds are past their lease and margin.
    pub fn expired_holders(&mut self, id: LockId, now_ms: u64) -> Vec<SessionId> {
        let lock = self.names.lock_mut(id);
        if lock.earliest_expiry_ms.is_none_or(|at| at > now_ms) {
            return Vec::new();
        }
        let expired = lock.holds.iter().filter(|hold| hold.gone_ms() <= now_ms).map(|hold| hold.session).collect();
        // Holds that cannot be removed now are checked again later.
        lock.earliest_expiry_ms = lock.holds.iter().map(Hold::gone_ms).min().filter(|at| *at != u64::MAX);
        expired
    }

    // -- applying decisions that were logged

    /// Inserts a hold that was logged with `token`. Its lease starts now.
    pub fn insert_hold(&mut self, id: LockId, new: NewHold, token: FencingToken, now_ms: u64) {
        let hold = Hold {
            session: new.session,
            mode: new.mode,
            count: new.count,
            token,
            lease_ms: new.lease_ms,
            until_ms: new.lease_ms.map_or(u64::MAX, |lease| now_ms.saturating_add(lease)),
            since_unix_ms: new.since_unix_ms,
        };
        let own = self.names.lock(id).holds.get(new.session).copied();
        let mut entry = match own {
            // A granted lease is never shortened.
            Some(own) => HoldEntry { hold: Hold { until_ms: hold.until_ms.max(own.hold.until_ms), ..hold }, ..own },
            None => {
                self.held += 1;
                HoldEntry { hold, timer: 0, prev: None, next: self.link(id, new.session) }
            }
        };
        // A hold without a lease needs no timer.
        if entry.hold.gone_ms() != u64::MAX && entry.timer == 0 {
            entry.timer = self.next_timer;
            self.next_timer += 1;
            self.live_timers += 1;
            let timer = Timer::Lease { lock: id, session: new.session, timer: entry.timer };
            self.add_timer(entry.hold.gone_ms(), timer);
        }
        let lock = self.names.lock_mut(id);
        if entry.timer != 0 {
            let gone_ms = entry.hold.gone_ms();
            lock.earliest_expiry_ms = Some(lock.earliest_expiry_ms.map_or(gone_ms, |at| at.min(gone_ms)));
        }
        lock.holds.put(entry);
    }

    /// Pushes a lock onto the front of a session's list of holds. Returns the previous front.
    fn link(&mut self, id: LockId, session: SessionId) -> Option<LockId> {
        let next = self.sessions.entry(session).or_default().holds.replace(id);
        if let Some(held) = next.and_then(|next| self.names.lock_mut(next).holds.get_mut(session)) {
            held.prev = Some(id);
        }
        next
    }

    /// Updates the mode and count of a hold that was logged again.
    pub fn update_hold(&mut self, id: LockId, session: SessionId, mode: Mode, count: u32) {
        let lock = self.names.lock_mut(id);
        if let Some(own) = lock.holds.get(session).copied() {
            lock.holds.put(HoldEntry { hold: Hold { mode, count, ..own.hold }, ..own });
        }
    }

    /// Removes a hold whose removal was logged. The caller must then call
    /// [`LockTable::remove_if_idle`].
    pub fn remove(&mut self, id: LockId, session: SessionId) {
        let lock = self.names.lock_mut(id);
        let Some(held) = lock.holds.take(session) else { return };
        self.held -= 1;
        if lock.holds.is_empty() {
            lock.earliest_expiry_ms = None;
        }
        self.live_timers -= usize::from(held.timer != 0);
        let HoldEntry { prev, next, .. } = held;
        match prev.and_then(|prev| self.names.lock_mut(prev).holds.get_mut(session)) {
            Some(before) => before.next = next,
            None => {
                if let Some(member) = self.sessions.get_mut(&session) {
                    member.holds = next;
                }
            }
        }
        if let Some(after) = next.and_then(|next| self.names.lock_mut(next).holds.get_mut(session)) {
            after.prev = prev;
        }
    }

    /// Restarts the lease. This is not logged, because a restart grants the full lease anyway.
    pub fn renew(
        &mut self,
        id: LockId,
        session: SessionId,
        token: Option<FencingToken>,
        now_ms: u64,
    ) -> Result<FencingToken, LockError> {
        self.own_hold(id, session, token)?;
        let own = &mut self.names.lock_mut(id).holds.get_mut(session).expect("found above").hold;
        if !own.is_running(now_ms) {
            return Err(LockError::Expired);
        }
        if let Some(lease) = own.lease_ms {
            own.until_ms = own.until_ms.max(now_ms.saturating_add(lease));
        }
        Ok(own.token)
    }

    /// Returns one of the locks that a session holds.
    pub fn held_by(&self, session: SessionId) -> Option<LockId> {
        self.sessions.get(&session)?.holds
    }

    /// Returns one of the locks that a session waits for, with its waiter.
    pub fn waited_by(&self, session: SessionId) -> Option<(LockId, WaiterId)> {
        let first = self.sessions.get(&session)?.waits.first?;
        Some((self.waiters.lock_of(first), first))
    }

    /// Removes the entry of an ended session, which must have no holds or waits left.
    pub fn forget_session(&mut self, session: SessionId) {
        if let Some(member) = self.sessions.remove(&session) {
            assert!(member.holds.is_none() && member.waits.first.is_none(), "an ended session has no holds or waits");
        }
    }

    pub fn token_of(&self, id: LockId, session: SessionId) -> Option<FencingToken> {
        self.names.lock(id).holds.get(session).map(|held| held.hold.token)
    }
}

#[cfg(test)]
mod tests;
