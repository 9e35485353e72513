//! The oracle for sessions and locks.
//!
//! Guards: the fencing tokens of a lock always increase. No two clients believe at the same time
//! that they have conflicting holds. A session or hold lasts as long as its owner may rely on it,
//! across crashes too if it was durable. A token is invalid once a later conflicting grant has been
//! acknowledged.
//! Does not check: the order in which waiters are granted the lock.
//!
//! An owner measures time from before its request, in whole milliseconds like the engine, so it
//! never overestimates its lease.

use std::collections::{BTreeMap, BTreeSet};

use corering_engine::{FencingToken, Hold, LockInfo, LockLost, Mode, SessionId, SessionKey};
use corering_simulator::CrashKind;

/// The last lock is usually acquired as a semaphore.
pub const NAMES: [&[u8]; 4] = [b"lock:a", b"lock:b", b"{0}:lock", b"permits"];

/// A session as seen by its owner.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    pub key: SessionKey,
    pub ttl_ms: u64,
    until_ms: u64,
    /// Used by a client in this epoch.
    in_use: bool,
    /// A crash may have lost the session, or locks that were granted to it.
    doubtful: bool,
}

/// A hold that a client believes it has, because its grant was acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Belief {
    pub name: usize,
    pub session: SessionId,
    pub token: u64,
    pub mode: Mode,
    lease_ms: Option<u64>,
    /// `u64::MAX` if the hold ends only with its session.
    until_ms: u64,
    /// The hold is on disk, with a lease of this length.
    pub durable: bool,
    /// A crash may have lost the hold, and its session has not been confirmed since.
    doubtful: bool,
    /// A change was requested but not acknowledged, so the token may be newer.
    changing: bool,
}

impl Belief {
    pub fn new(
        name: usize,
        session: SessionId,
        token: u64,
        mode: Mode,
        lease_ms: Option<u64>,
        asked_ms: u64,
    ) -> Belief {
        let until_ms = lease_ms.map_or(u64::MAX, |lease| asked_ms + lease);
        Belief { name, session, token, mode, lease_ms, until_ms, durable: false, doubtful: false, changing: false }
    }

    fn is_same(&self, other: &Belief) -> bool {
        (self.name, self.session, self.token, self.until_ms) == (other.name, other.session, other.token, other.until_ms)
    }
}

/// An acknowledged grant, whether or not it is still held.
#[derive(Clone, Copy, Debug)]
struct Told {
    name: usize,
    token: u64,
    session: SessionId,
    granted: Mode,
    /// The weakest mode to which it may have been downgraded.
    weakest: Mode,
}

#[derive(Clone, Default, Debug)]
pub struct Locks {
    sessions: BTreeMap<SessionId, Known>,
    /// Sessions whose end was acknowledged.
    ended: BTreeSet<SessionId>,
    beliefs: Vec<Belief>,
    told: Vec<Told>,
    /// Acquire requests whose outcome the session does not know.
    unheard: BTreeSet<(usize, SessionId)>,
    last_tokens: [u64; NAMES.len()],
    /// A lock was requested with durability below `sync`, so a machine crash may lose sessions.
    unsynced: bool,
    /// The disk lost a log write in this epoch, so acknowledged grants may be gone afterwards.
    lied: bool,
}

/// Whether these modes conflict between two sessions.
fn exclude(a: Mode, b: Mode) -> bool {
    match (a, b) {
        (Mode::Shared, Mode::Shared) => false,
        (Mode::Semaphore { permits, units }, Mode::Semaphore { units: more, .. }) => units + more > permits,
        _ => true,
    }
}

/// Whether a lock can be held in all these modes at the same time.
fn are_compatible(modes: &[Mode]) -> bool {
    let taken: u32 = modes.iter().map(|mode| if let Mode::Semaphore { units, .. } = mode { *units } else { 0 }).sum();
    let pairs = modes.iter().enumerate().all(|(at, a)| modes[at + 1..].iter().all(|b| !exclude(*a, *b)));
    pairs && modes.iter().all(|mode| if let Mode::Semaphore { permits, .. } = mode { taken <= *permits } else { true })
}

impl Locks {
    // -- sessions

    pub fn made(&mut self, key: SessionKey, ttl_ms: u64, asked_ms: u64) {
        let known = Known { key, ttl_ms, until_ms: asked_ms + ttl_ms, in_use: true, doubtful: false };
        self.sessions.insert(key.id, known);
    }

    pub fn kept_alive(&mut self, id: SessionId, asked_ms: u64) {
        if let Some(known) = self.sessions.get_mut(&id) {
            known.until_ms = known.until_ms.max(asked_ms + known.ttl_ms);
            (known.in_use, known.doubtful) = (true, false);
        }
        // If a crash had lost one of its grants, the session would no longer exist.
        self.beliefs.iter_mut().filter(|belief| belief.session == id).for_each(|belief| belief.doubtful = false);
    }

    /// Whether the session's owner can no longer rely on it.
    pub fn may_be_over(&self, id: SessionId, now_ms: u64) -> bool {
        self.sessions.get(&id).is_none_or(|known| known.doubtful || known.until_ms <= now_ms)
    }

    pub fn has_ended(&self, id: SessionId) -> bool {
        self.ended.contains(&id)
    }

    pub fn known(&self, id: SessionId) -> Option<Known> {
        self.sessions.get(&id).copied()
    }

    /// Sessions from earlier epochs that no client has resumed yet.
    pub fn free(&self) -> Vec<Known> {
        self.sessions.values().filter(|known| !known.in_use).copied().collect()
    }

    /// Records that the owner no longer relies on the session or its holds.
    pub fn forget(&mut self, id: SessionId) {
        self.sessions.remove(&id);
        self.beliefs.retain(|belief| belief.session != id);
    }

    pub fn end_answered(&mut self, id: SessionId) {
        self.ended.insert(id);
    }

    // -- holds

    pub fn last_token(&self, name: usize) -> u64 {
        self.last_tokens[name]
    }

    pub fn asks_below_sync(&mut self) {
        self.unsynced = true;
    }

    fn until_ms(&self, belief: &Belief) -> u64 {
        belief.until_ms.min(self.sessions.get(&belief.session).map_or(0, |known| known.until_ms))
    }

    fn find(&mut self, name: usize, session: SessionId) -> Option<&mut Belief> {
        self.beliefs.iter_mut().find(|belief| belief.name == name && belief.session == session)
    }

    /// All holds that these sessions believe they have.
    pub fn of(&self, sessions: &[SessionKey]) -> Vec<Belief> {
        let own = |belief: &&Belief| sessions.iter().any(|session| session.id == belief.session);
        self.beliefs.iter().filter(own).copied().collect()
    }

    /// Whether the hold must exist, with the token that its owner received.
    fn runs(&self, belief: &Belief, now_ms: u64) -> bool {
        !belief.changing
            && !belief.doubtful
            && now_ms < self.until_ms(belief)
            && !self.may_be_over(belief.session, now_ms)
    }

    pub fn must_hold(&self, name: usize, token: u64, now_ms: u64) -> bool {
        self.beliefs.iter().any(|b| b.name == name && b.token == token && self.runs(b, now_ms))
    }

    /// Whether the session must hold the lock, with any token.
    pub fn must_hold_any(&self, name: usize, session: SessionId, now_ms: u64) -> bool {
        self.beliefs.iter().any(|b| b.name == name && b.session == session && self.runs(b, now_ms))
    }

    /// Whether the session may already hold the lock: it was granted once, or a request has an
    /// unknown outcome.
    pub fn may_hold(&self, name: usize, session: SessionId) -> bool {
        let told = self.told.iter().any(|told| told.name == name && told.session == session);
        told || self.unheard.contains(&(name, session))
    }

    pub fn asks(&mut self, name: usize, session: SessionId) {
        self.unheard.insert((name, session));
    }

    pub fn heard(&mut self, name: usize, session: SessionId) {
        self.unheard.remove(&(name, session));
    }

    /// Whether a released hold would still be valid by time.
    pub fn could_run(&self, belief: &Belief, now_ms: u64) -> bool {
        self.runs(belief, now_ms)
    }

    pub fn changing(&mut self, name: usize, session: SessionId, on: bool) {
        if let Some(belief) = self.find(name, session) {
            belief.changing = on;
        }
    }

    /// Checks and records a grant. `before` is the highest token that any client had received when
    /// it was requested.
    pub fn granted(&mut self, mut new: Belief, count: u32, before: u64, now_ms: u64) -> Result<(), String> {
        let own = self.beliefs.iter().position(|other| other.name == new.name && other.session == new.session);
        if count == 1 && own.is_some_and(|at| self.runs(&self.beliefs[at], now_ms)) {
            return Err(format!(
                "at {now_ms} a session that holds the lock got a fresh grant: {new:?}, {:?}",
                self.beliefs
            ));
        }
        let own = own.map(|at| self.beliefs.swap_remove(at));
        let is_new = count == 1 || own.is_some_and(|own| own.token != new.token);
        if is_new && new.token <= before {
            return Err(format!("token {} was granted after {before}: {new:?}", new.token));
        }
        if let Some(own) = own.filter(|_| count > 1) {
            // A re-entrant acquire keeps the longer lease and the stronger mode.
            if own.token == new.token {
                new.durable |= own.durable && own.until_ms >= new.until_ms;
                if own.mode == Mode::Exclusive {
                    new.mode = Mode::Exclusive;
                }
            }
            new.until_ms = new.until_ms.max(own.until_ms);
            new.lease_ms = own.lease_ms.zip(new.lease_ms).map(|(own, asked)| own.max(asked));
        }
        self.last_tokens[new.name] = self.last_tokens[new.name].max(new.token);
        if !self.told.iter().any(|told| told.name == new.name && told.token == new.token) {
            let Belief { name, token, session, mode, .. } = new;
            self.told.push(Told { name, token, session, granted: mode, weakest: mode });
        }
        let others: Vec<Belief> = self
            .beliefs
            .iter()
            .filter(|other| other.name == new.name && self.until_ms(other) > now_ms)
            .copied()
            .collect();
        let modes: Vec<Mode> = others.iter().map(|other| other.mode).chain([new.mode]).collect();
        if self.until_ms(&new) > now_ms && !are_compatible(&modes) {
            return Err(format!("at {now_ms} {new:?} was granted while others hold {others:?}"));
        }
        self.beliefs.push(new);
        Ok(())
    }

    pub fn renewed(&mut self, name: usize, session: SessionId, asked_ms: u64) {
        if let Some(belief) = self.find(name, session)
            && let Some(lease_ms) = belief.lease_ms
        {
            belief.until_ms = belief.until_ms.max(asked_ms + lease_ms);
        }
    }

    /// Records a downgrade request: from now on the owner relies only on a shared hold.
    pub fn weakens(&mut self, name: usize, session: SessionId) {
        if let Some(belief) = self.find(name, session) {
            belief.mode = Mode::Shared;
        }
        let own = |told: &&mut Told| told.name == name && told.session == session;
        self.told.iter_mut().filter(own).for_each(|told| told.weakest = Mode::Shared);
    }

    /// Records a release request: from now on the owner does not rely on the hold.
    pub fn let_go(&mut self, name: usize, session: SessionId) {
        self.beliefs.retain(|belief| belief.name != name || belief.session != session);
    }

    /// Tokens that permit writes or once did, each with the index of its lock.
    pub fn writers(&self) -> Vec<(usize, u64)> {
        let alone = |told: &&Told| told.weakest == Mode::Exclusive;
        self.told.iter().filter(alone).map(|told| (told.name, told.token)).collect()
    }

    /// Whether a later grant that conflicts with this token's hold was acknowledged.
    pub fn is_stale(&self, name: usize, token: u64) -> bool {
        let Some(of) = self.told.iter().find(|told| told.name == name && told.token == token) else { return false };
        let after = self.told.iter().filter(|told| told.name == name && told.token > token);
        after.into_iter().any(|later| later.session == of.session || exclude(later.granted, of.weakest))
    }

    /// Checks the engine's notification that a hold has expired.
    pub fn lost(&self, lost: &LockLost, now_ms: u64) -> Result<(), String> {
        let name = NAMES.iter().position(|name| *name == lost.name);
        match name.filter(|name| self.must_hold(*name, lost.token.0, now_ms)) {
            None => Ok(()),
            Some(_) => Err(format!("at {now_ms} a valid hold was reported as lost: {lost:?}")),
        }
    }

    // -- epochs

    /// Records that the disk lost a log write.
    pub fn lied(&mut self) {
        self.lied = true;
    }

    pub fn ended(&mut self, death: Option<CrashKind>) {
        let lied = std::mem::take(&mut self.lied);
        if lied {
            self.beliefs.clear();
            // These grants may precede the lost write and still exist.
            self.unheard.extend(self.told.drain(..).map(|told| (told.name, told.session)));
            self.ended.clear();
        }
        for known in self.sessions.values_mut() {
            known.in_use = false;
            known.doubtful |= lied || (self.unsynced && death == Some(CrashKind::Machine));
        }
        if death == Some(CrashKind::Machine) {
            self.beliefs.iter_mut().for_each(|belief| belief.doubtful |= !belief.durable);
        }
    }

    /// Returns the holds that a sync starting now must make durable.
    pub fn sync_begins(&self) -> Vec<Belief> {
        self.beliefs.clone()
    }

    pub fn synced(&mut self, told: Vec<Belief>) {
        for belief in &mut self.beliefs {
            belief.durable |= told.iter().any(|of| of.is_same(belief));
        }
    }

    /// Checks the state of a lock after recovery.
    pub fn found(&mut self, name: usize, info: Option<&LockInfo>, now_ms: u64) -> Result<(), String> {
        let holds = info.map_or(&[][..], |info| &info.holds[..]);
        for belief in self.beliefs.iter().filter(|b| b.name == name && !b.doubtful && self.until_ms(b) > now_ms) {
            let is_there = holds.iter().any(|h| h.session == belief.session && h.token >= FencingToken(belief.token));
            if !is_there {
                return Err(format!("at {now_ms} the hold {belief:?} is gone: {holds:?}"));
            }
        }
        if let Some(hold) = holds.iter().find(|hold| self.ended.contains(&hold.session)) {
            return Err(format!("{hold:?} belongs to a session whose end was acknowledged"));
        }
        for belief in self.beliefs.iter_mut().filter(|belief| belief.name == name) {
            let is_same =
                |h: &&Hold| (h.session, h.token.0, h.lease_ms) == (belief.session, belief.token, belief.lease_ms);
            if holds.iter().any(|hold| is_same(&hold)) {
                (belief.durable, belief.doubtful) = (true, false);
            }
        }
        let modes: Vec<Mode> = holds.iter().map(|hold| hold.mode).collect();
        if are_compatible(&modes) { Ok(()) } else { Err(format!("conflicting holds: {holds:?}")) }
    }

    /// Sessions that must exist, regardless of any crash.
    pub fn must_live(&self, now_ms: u64) -> Vec<SessionId> {
        self.sessions.keys().copied().filter(|id| !self.may_be_over(*id, now_ms)).collect()
    }

    pub fn answered_ends(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.ended.iter().copied()
    }
}
