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
pub struct SessionState {
    pub key: SessionKey,
    pub ttl_ms: u64,
    until_ms: u64,
    /// Used by a client in this epoch.
    in_use: bool,
    /// A crash may have lost the session, or locks that were granted to it.
    maybe_lost: bool,
}

/// A hold that a client believes it has, because its grant was acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct ClientHold {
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
    maybe_lost: bool,
    /// A change was requested but not acknowledged, so the token may be newer.
    changing: bool,
}

impl ClientHold {
    pub fn new(
        name: usize,
        session: SessionId,
        token: u64,
        mode: Mode,
        lease_ms: Option<u64>,
        requested_ms: u64,
    ) -> ClientHold {
        let until_ms = lease_ms.map_or(u64::MAX, |lease| requested_ms + lease);
        ClientHold {
            name,
            session,
            token,
            mode,
            lease_ms,
            until_ms,
            durable: false,
            maybe_lost: false,
            changing: false,
        }
    }

    fn is_same(&self, other: &ClientHold) -> bool {
        (self.name, self.session, self.token, self.until_ms) == (other.name, other.session, other.token, other.until_ms)
    }
}

/// An acknowledged grant, whether or not it is still held.
#[derive(Clone, Copy, Debug)]
struct GrantRecord {
    name: usize,
    token: u64,
    session: SessionId,
    granted: Mode,
    /// The weakest mode to which it may have been downgraded.
    weakest: Mode,
}

#[derive(Clone, Default, Debug)]
pub struct LockOracle {
    sessions: BTreeMap<SessionId, SessionState>,
    /// Sessions whose end was acknowledged.
    ended: BTreeSet<SessionId>,
    client_holds: Vec<ClientHold>,
    grants: Vec<GrantRecord>,
    /// Acquire requests whose outcome the session does not know.
    unresolved: BTreeSet<(usize, SessionId)>,
    last_tokens: [u64; NAMES.len()],
    /// A lock was requested with durability below `sync`, so a machine crash may lose sessions.
    unsynced: bool,
    /// The disk lost a log write in this epoch, so acknowledged grants may be gone afterwards.
    log_write_lost: bool,
}

/// Whether these modes conflict between two sessions.
fn modes_conflict(a: Mode, b: Mode) -> bool {
    match (a, b) {
        (Mode::Shared, Mode::Shared) => false,
        (Mode::Semaphore { permits, units }, Mode::Semaphore { units: more, .. }) => units + more > permits,
        _ => true,
    }
}

/// Whether a lock can be held in all these modes at the same time.
fn are_compatible(modes: &[Mode]) -> bool {
    let taken: u32 = modes.iter().map(|mode| if let Mode::Semaphore { units, .. } = mode { *units } else { 0 }).sum();
    let pairs = modes.iter().enumerate().all(|(at, a)| modes[at + 1..].iter().all(|b| !modes_conflict(*a, *b)));
    pairs && modes.iter().all(|mode| if let Mode::Semaphore { permits, .. } = mode { taken <= *permits } else { true })
}

impl LockOracle {
    // -- sessions

    pub fn on_session_created(&mut self, key: SessionKey, ttl_ms: u64, requested_ms: u64) {
        let state = SessionState { key, ttl_ms, until_ms: requested_ms + ttl_ms, in_use: true, maybe_lost: false };
        self.sessions.insert(key.id, state);
    }

    pub fn on_keep_alive(&mut self, id: SessionId, requested_ms: u64) {
        if let Some(state) = self.sessions.get_mut(&id) {
            state.until_ms = state.until_ms.max(requested_ms + state.ttl_ms);
            (state.in_use, state.maybe_lost) = (true, false);
        }
        // If a crash had lost one of its grants, the session would no longer exist.
        self.client_holds
            .iter_mut()
            .filter(|client_hold| client_hold.session == id)
            .for_each(|client_hold| client_hold.maybe_lost = false);
    }

    /// Whether the session's owner can no longer rely on it.
    pub fn may_have_ended(&self, id: SessionId, now_ms: u64) -> bool {
        self.sessions.get(&id).is_none_or(|state| state.maybe_lost || state.until_ms <= now_ms)
    }

    pub fn has_ended(&self, id: SessionId) -> bool {
        self.ended.contains(&id)
    }

    pub fn session(&self, id: SessionId) -> Option<SessionState> {
        self.sessions.get(&id).copied()
    }

    /// Sessions from earlier epochs that no client has resumed yet.
    pub fn unclaimed_sessions(&self) -> Vec<SessionState> {
        self.sessions.values().filter(|state| !state.in_use).copied().collect()
    }

    /// Records that the owner no longer relies on the session or its holds.
    pub fn forget(&mut self, id: SessionId) {
        self.sessions.remove(&id);
        self.client_holds.retain(|client_hold| client_hold.session != id);
    }

    pub fn on_session_ended(&mut self, id: SessionId) {
        self.ended.insert(id);
    }

    // -- holds

    pub fn last_token(&self, name: usize) -> u64 {
        self.last_tokens[name]
    }

    pub fn on_unsynced_request(&mut self) {
        self.unsynced = true;
    }

    fn until_ms(&self, client_hold: &ClientHold) -> u64 {
        client_hold.until_ms.min(self.sessions.get(&client_hold.session).map_or(0, |state| state.until_ms))
    }

    fn find(&mut self, name: usize, session: SessionId) -> Option<&mut ClientHold> {
        self.client_holds.iter_mut().find(|client_hold| client_hold.name == name && client_hold.session == session)
    }

    /// All holds that these sessions believe they have.
    pub fn holds_of(&self, sessions: &[SessionKey]) -> Vec<ClientHold> {
        let own = |client_hold: &&ClientHold| sessions.iter().any(|session| session.id == client_hold.session);
        self.client_holds.iter().filter(own).copied().collect()
    }

    /// Whether the hold must exist, with the token that its owner received.
    fn is_valid(&self, client_hold: &ClientHold, now_ms: u64) -> bool {
        !client_hold.changing
            && !client_hold.maybe_lost
            && now_ms < self.until_ms(client_hold)
            && !self.may_have_ended(client_hold.session, now_ms)
    }

    pub fn must_hold(&self, name: usize, token: u64, now_ms: u64) -> bool {
        self.client_holds.iter().any(|b| b.name == name && b.token == token && self.is_valid(b, now_ms))
    }

    /// Whether the session must hold the lock, with any token.
    pub fn must_hold_any(&self, name: usize, session: SessionId, now_ms: u64) -> bool {
        self.client_holds.iter().any(|b| b.name == name && b.session == session && self.is_valid(b, now_ms))
    }

    /// Whether the session may already hold the lock: it was granted once, or a request has an
    /// unknown outcome.
    pub fn may_hold(&self, name: usize, session: SessionId) -> bool {
        let granted = self.grants.iter().any(|granted| granted.name == name && granted.session == session);
        granted || self.unresolved.contains(&(name, session))
    }

    pub fn on_request(&mut self, name: usize, session: SessionId) {
        self.unresolved.insert((name, session));
    }

    pub fn on_reply(&mut self, name: usize, session: SessionId) {
        self.unresolved.remove(&(name, session));
    }

    /// Whether a released hold would still be valid by time.
    pub fn is_unexpired(&self, client_hold: &ClientHold, now_ms: u64) -> bool {
        self.is_valid(client_hold, now_ms)
    }

    pub fn set_changing(&mut self, name: usize, session: SessionId, on: bool) {
        if let Some(client_hold) = self.find(name, session) {
            client_hold.changing = on;
        }
    }

    /// Checks and records a grant. `before` is the highest token that any client had received when
    /// it was requested.
    pub fn on_grant(&mut self, mut new: ClientHold, count: u32, before: u64, now_ms: u64) -> Result<(), String> {
        let own = self.client_holds.iter().position(|other| other.name == new.name && other.session == new.session);
        if count == 1 && own.is_some_and(|at| self.is_valid(&self.client_holds[at], now_ms)) {
            return Err(format!(
                "at {now_ms} a session that holds the lock got a fresh grant: {new:?}, {:?}",
                self.client_holds
            ));
        }
        let own = own.map(|at| self.client_holds.swap_remove(at));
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
        if !self.grants.iter().any(|grant| grant.name == new.name && grant.token == new.token) {
            let ClientHold { name, token, session, mode, .. } = new;
            self.grants.push(GrantRecord { name, token, session, granted: mode, weakest: mode });
        }
        let others: Vec<ClientHold> = self
            .client_holds
            .iter()
            .filter(|other| other.name == new.name && self.until_ms(other) > now_ms)
            .copied()
            .collect();
        let modes: Vec<Mode> = others.iter().map(|other| other.mode).chain([new.mode]).collect();
        if self.until_ms(&new) > now_ms && !are_compatible(&modes) {
            return Err(format!("at {now_ms} {new:?} was granted while others hold {others:?}"));
        }
        self.client_holds.push(new);
        Ok(())
    }

    pub fn on_renew(&mut self, name: usize, session: SessionId, requested_ms: u64) {
        if let Some(client_hold) = self.find(name, session)
            && let Some(lease_ms) = client_hold.lease_ms
        {
            client_hold.until_ms = client_hold.until_ms.max(requested_ms + lease_ms);
        }
    }

    /// Records a downgrade request: from now on the owner relies only on a shared hold.
    pub fn on_downgrade(&mut self, name: usize, session: SessionId) {
        if let Some(client_hold) = self.find(name, session) {
            client_hold.mode = Mode::Shared;
        }
        let own = |grant: &&mut GrantRecord| grant.name == name && grant.session == session;
        self.grants.iter_mut().filter(own).for_each(|grant| grant.weakest = Mode::Shared);
    }

    /// Records a release request: from now on the owner does not rely on the hold.
    pub fn on_release(&mut self, name: usize, session: SessionId) {
        self.client_holds.retain(|client_hold| client_hold.name != name || client_hold.session != session);
    }

    /// Tokens that permit writes or once did, each with the index of its lock.
    pub fn write_tokens(&self) -> Vec<(usize, u64)> {
        let is_exclusive = |grant: &&GrantRecord| grant.weakest == Mode::Exclusive;
        self.grants.iter().filter(is_exclusive).map(|grant| (grant.name, grant.token)).collect()
    }

    /// Whether a later grant that conflicts with this token's hold was acknowledged.
    pub fn is_stale(&self, name: usize, token: u64) -> bool {
        let Some(original) = self.grants.iter().find(|grant| grant.name == name && grant.token == token) else {
            return false;
        };
        let after = self.grants.iter().filter(|grant| grant.name == name && grant.token > token);
        after
            .into_iter()
            .any(|later| later.session == original.session || modes_conflict(later.granted, original.weakest))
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
    pub fn on_lost_write(&mut self) {
        self.log_write_lost = true;
    }

    pub fn on_epoch_end(&mut self, crash: Option<CrashKind>) {
        let log_write_lost = std::mem::take(&mut self.log_write_lost);
        if log_write_lost {
            self.client_holds.clear();
            // These grants may precede the lost write and still exist.
            self.unresolved.extend(self.grants.drain(..).map(|grant| (grant.name, grant.session)));
            self.ended.clear();
        }
        for state in self.sessions.values_mut() {
            state.in_use = false;
            state.maybe_lost |= log_write_lost || (self.unsynced && crash == Some(CrashKind::Machine));
        }
        if crash == Some(CrashKind::Machine) {
            self.client_holds.iter_mut().for_each(|client_hold| client_hold.maybe_lost |= !client_hold.durable);
        }
    }

    /// Returns the holds that a sync starting now must make durable.
    pub fn begin_sync(&self) -> Vec<ClientHold> {
        self.client_holds.clone()
    }

    pub fn finish_sync(&mut self, synced_holds: Vec<ClientHold>) {
        for client_hold in &mut self.client_holds {
            client_hold.durable |= synced_holds.iter().any(|synced| synced.is_same(client_hold));
        }
    }

    /// Checks the state of a lock after recovery.
    pub fn check_recovered(&mut self, name: usize, info: Option<&LockInfo>, now_ms: u64) -> Result<(), String> {
        let holds = info.map_or(&[][..], |info| &info.holds[..]);
        for client_hold in
            self.client_holds.iter().filter(|b| b.name == name && !b.maybe_lost && self.until_ms(b) > now_ms)
        {
            let is_there =
                holds.iter().any(|h| h.session == client_hold.session && h.token >= FencingToken(client_hold.token));
            if !is_there {
                return Err(format!("at {now_ms} the hold {client_hold:?} is gone: {holds:?}"));
            }
        }
        if let Some(hold) = holds.iter().find(|hold| self.ended.contains(&hold.session)) {
            return Err(format!("{hold:?} belongs to a session whose end was acknowledged"));
        }
        for client_hold in self.client_holds.iter_mut().filter(|client_hold| client_hold.name == name) {
            let is_same = |h: &&Hold| {
                (h.session, h.token.0, h.lease_ms) == (client_hold.session, client_hold.token, client_hold.lease_ms)
            };
            if holds.iter().any(|hold| is_same(&hold)) {
                (client_hold.durable, client_hold.maybe_lost) = (true, false);
            }
        }
        let modes: Vec<Mode> = holds.iter().map(|hold| hold.mode).collect();
        if are_compatible(&modes) { Ok(()) } else { Err(format!("conflicting holds: {holds:?}")) }
    }

    /// Sessions that must exist, regardless of any crash.
    pub fn required_sessions(&self, now_ms: u64) -> Vec<SessionId> {
        self.sessions.keys().copied().filter(|id| !self.may_have_ended(*id, now_ms)).collect()
    }

    pub fn ended_sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.ended.iter().copied()
    }
}
