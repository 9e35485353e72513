//! Client operations on sessions and locks, and guarded writes. Each result is checked against the
//! lock oracle.

use std::time::Duration;

use corering_engine::{
    Acquire, AskId, Durability, Error, Expiry, FencingToken, Grant, Guard, Keyspace, Kind, LockError, LockHandle, Mode,
    NewSession, SessionId, SessionKey, TransactionOptions, Wait,
};

use super::SimClient;
use crate::swarm::locks::{ClientHold, NAMES};
use crate::swarm::model::number_of;
use crate::swarm::world::Outcome;

/// The keyspace of the locks' registers.
const REGISTERS: Keyspace = Keyspace(3);
const TTLS_MS: [u64; 4] = [60, 500, 5_000, 60_000];
/// Only sessions with at most this TTL wait for a lock for as long as they live.
const WAITER_TTL_MS_MAX: u64 = 5_000;
const PERMITS: u32 = 3;

/// The outcome of a session or lock request.
pub(super) enum LockOutcome<T> {
    Done(T),
    Failed(LockError),
    /// A fault or a limit intervened. The request may have taken effect.
    Unknown,
}

/// The key of a lock's register: on the lock's shard for every second lock, otherwise wherever it
/// hashes to.
fn register_of(name: usize) -> Vec<u8> {
    let lock = String::from_utf8_lossy(NAMES[name]);
    if name.is_multiple_of(2) { format!("{{{lock}}}register") } else { format!("register of {lock}") }.into_bytes()
}

impl SimClient {
    pub(super) fn classify_lock<T>(&self, what: &str, result: Result<T, Error>) -> Result<LockOutcome<T>, String> {
        match result {
            Err(Error::Lock(error)) => Ok(LockOutcome::Failed(error)),
            other => match self.world.classify(what, other)? {
                Outcome::Done(done) => Ok(LockOutcome::Done(done)),
                Outcome::Rejected | Outcome::Unknown => Ok(LockOutcome::Unknown),
            },
        }
    }

    /// Fails with an error that the oracle cannot explain.
    fn unexpected<T>(&self, what: &str, error: &LockError) -> Result<T, String> {
        Err(format!("{what} at {}: {error}; {:?}", self.world.now_ms(), self.world.locks.borrow()))
    }

    /// Handles `NoSession`, which is legal only if the owner could no longer rely on the session.
    pub(super) fn on_no_session(&mut self, what: &str, id: SessionId) -> Result<(), String> {
        if !self.world.locks.borrow().may_have_ended(id, self.world.now_ms()) {
            return self.unexpected(what, &LockError::NoSession { id });
        }
        self.forget_session(id);
        Ok(())
    }

    fn forget_session(&mut self, id: SessionId) {
        self.world.locks.borrow_mut().forget(id);
        self.sessions.retain(|session| session.id != id);
    }

    // -- sessions

    pub(super) async fn session_op(&mut self) -> Result<(), String> {
        if self.sessions.is_empty() || self.rng.one_in(5) {
            return self.new_session().await;
        }
        let session = *self.rng.pick(&self.sessions);
        if self.rng.one_in(5) { self.end_session(session).await } else { self.keep_alive(session) }
    }

    /// Resumes a session from an earlier epoch, or creates one.
    async fn new_session(&mut self) -> Result<(), String> {
        let free = self.world.locks.borrow().unclaimed_sessions();
        if !free.is_empty() && self.rng.coin() {
            let earlier = self.rng.pick(&free).key;
            return self.keep_alive(earlier);
        }
        let ttl_ms = *self.rng.pick(&TTLS_MS);
        let requested_ms = self.world.now_ms();
        let created = self.client.create_session(NewSession { ttl: Duration::from_millis(ttl_ms), label: Vec::new() });
        let created = self.wait_for(created).await;
        if let LockOutcome::Done(key) = self.classify_lock("create_session", created)? {
            self.world.locks.borrow_mut().on_session_created(key, ttl_ms, requested_ms);
            self.sessions.push(key);
        }
        Ok(())
    }

    fn keep_alive(&mut self, session: SessionKey) -> Result<(), String> {
        let requested_ms = self.world.now_ms();
        match self.classify_lock("keep_alive", self.client.keep_alive(session))? {
            LockOutcome::Done(()) => {
                self.world.locks.borrow_mut().on_keep_alive(session.id, requested_ms);
                if !self.sessions.contains(&session) {
                    self.world.stats.borrow_mut().record_op("session resumed after a restart");
                    self.sessions.push(session);
                }
                Ok(())
            }
            LockOutcome::Failed(LockError::NoSession { id }) => self.on_no_session("keep_alive", id),
            LockOutcome::Failed(error) => self.unexpected("keep_alive", &error),
            LockOutcome::Unknown => Ok(()),
        }
    }

    async fn end_session(&mut self, session: SessionKey) -> Result<(), String> {
        let may_have_ended = self.world.locks.borrow().may_have_ended(session.id, self.world.now_ms());
        self.forget_session(session.id);
        let ended = self.client.end_session(session);
        let ended = self.wait_for(ended).await;
        match self.classify_lock("end_session", ended)? {
            LockOutcome::Done(()) => {
                self.world.locks.borrow_mut().on_session_ended(session.id);
                Ok(())
            }
            LockOutcome::Failed(LockError::NoSession { .. }) if may_have_ended => Ok(()),
            LockOutcome::Failed(LockError::NoSession { .. })
                if self.world.locks.borrow().session(session.id).is_none() =>
            {
                Ok(())
            }
            LockOutcome::Failed(error) => self.unexpected("end_session", &error),
            LockOutcome::Unknown => Ok(()),
        }
    }

    /// Returns a session to use, or `None` if none can be created now.
    pub(super) async fn pick_session(&mut self) -> Result<Option<SessionKey>, String> {
        if self.sessions.is_empty() {
            self.new_session().await?;
        }
        Ok(if self.sessions.is_empty() { None } else { Some(*self.rng.pick(&self.sessions)) })
    }

    // -- locks

    pub(super) async fn lock_op(&mut self) -> Result<(), String> {
        for lost in self.world.take_lost_holds() {
            self.world.locks.borrow().lost(&lost, self.world.now_ms())?;
        }
        let held = self.world.locks.borrow().holds_of(&self.sessions);
        if held.is_empty() || self.rng.one_in(3) {
            return self.acquire().await;
        }
        let hold = *self.rng.pick(&held);
        match self.rng.below(4) {
            0 => self.renew(hold).await,
            1 => self.downgrade(hold).await,
            _ => self.release(hold).await,
        }
    }

    fn mode(&mut self, name: usize) -> Mode {
        let is_semaphore = name + 1 == NAMES.len();
        match (is_semaphore && !self.rng.one_in(8), self.rng.coin()) {
            (true, _) => Mode::Semaphore { permits: PERMITS, units: self.rng.between(1, u64::from(PERMITS)) as u32 },
            (false, true) => Mode::Exclusive,
            (false, false) => Mode::Shared,
        }
    }

    /// The durability of a lock operation: the default for locks, or one of the seed's levels.
    fn lock_level(&mut self) -> Option<Durability> {
        if self.rng.coin() { None } else { Some(self.level()) }
    }

    async fn acquire(&mut self) -> Result<(), String> {
        let Some(session) = self.pick_session().await? else { return Ok(()) };
        let Some(state) = self.world.locks.borrow().session(session.id) else { return Ok(()) };
        let name = self.rng.index(NAMES.len());
        let mode = self.mode(name);
        let lease_ms = *self.rng.pick(&[None, None, Some(20), Some(300), Some(3_000)]);
        let wait = match self.rng.below(4) {
            0 => Wait::Ms(*self.rng.pick(&[1, 40, 1_000])),
            1 if state.ttl_ms <= WAITER_TTL_MS_MAX => Wait::AsLongAsTheSession,
            _ => Wait::No,
        };
        let durability = self.lock_level();
        let durable_on_ack = durability.is_none_or(|level| level == Durability::Sync);
        let may_have_held;
        let (requested_ms, before) = {
            let mut locks = self.world.locks.borrow_mut();
            if !durable_on_ack {
                locks.on_unsynced_request();
            }
            locks.set_changing(name, session.id, true);
            may_have_held = locks.may_hold(name, session.id);
            locks.on_request(name, session.id);
            (self.world.now_ms(), locks.last_token(name))
        };
        let lease = lease_ms.map(Duration::from_millis);
        let id = AskId(self.rng.next_u64());
        let waiting = self.client.acquire_as(id, NAMES[name], Acquire { session, mode, wait, lease, durability });
        let mut cancelled = false;
        if wait != Wait::No && self.rng.one_in(4) {
            let us = *self.rng.pick(&[1, 300, 30_000]);
            self.executor.sleep(Duration::from_micros(us)).await;
            let cancel = self.client.cancel(id, NAMES[name], session.id).await;
            cancelled = matches!(self.classify_lock("cancel", cancel)?, LockOutcome::Done(true));
        }
        let result = self.wait_for(waiting).await;
        let outcome = self.classify_lock("acquire", result)?;
        let now_ms = self.world.now_ms();
        if !matches!(outcome, LockOutcome::Unknown) {
            let mut locks = self.world.locks.borrow_mut();
            locks.set_changing(name, session.id, false);
            if !may_have_held {
                locks.on_reply(name, session.id);
            }
        }
        match outcome {
            LockOutcome::Done(_) if cancelled => Err("a cancelled acquire was granted".to_owned()),
            LockOutcome::Done(Grant { token, count }) => {
                self.world.stats.borrow_mut().record_op("grant");
                let mut hold = ClientHold::new(name, session.id, token.0, mode, lease_ms, requested_ms);
                hold.durable = durable_on_ack;
                self.world.locks.borrow_mut().on_grant(hold, count, before, now_ms)
            }
            LockOutcome::Failed(error) => {
                self.world.stats.borrow_mut().record_rejection("lock");
                let is_expected = match &error {
                    // The session's own hold cannot be converted to the requested mode.
                    LockError::Held => wait == Wait::No || may_have_held,
                    LockError::NotYet { .. } => wait == Wait::No,
                    LockError::TimedOut => {
                        cancelled || matches!(wait, Wait::Ms(ms) if now_ms.saturating_sub(requested_ms) >= ms)
                    }
                    LockError::Expired => !self.world.locks.borrow().must_hold_any(name, session.id, now_ms),
                    LockError::NoSession { id } => return self.on_no_session("acquire", *id),
                    LockError::Deadlock { .. } => wait != Wait::No || may_have_held,
                    LockError::OtherPermits { .. } => true,
                    _ => false,
                };
                if is_expected { Ok(()) } else { self.unexpected("acquire", &error) }
            }
            LockOutcome::Unknown => Ok(()),
        }
    }

    fn handle(hold: &ClientHold, sessions: &[SessionKey]) -> Option<LockHandle<'static>> {
        let session = sessions.iter().find(|session| session.id == hold.session)?;
        let token = Some(FencingToken(hold.token));
        Some(LockHandle { name: NAMES[hold.name], session: *session, token })
    }

    /// Handles an error from an operation on a hold, which is legal only if the hold could no
    /// longer be relied on.
    fn on_hold_error(&mut self, what: &str, hold: ClientHold, was_valid: bool, error: LockError) -> Result<(), String> {
        match error {
            LockError::NoSession { id } => self.on_no_session(what, id),
            LockError::NotHeld | LockError::Expired | LockError::WrongToken { .. } if !was_valid => {
                self.world.locks.borrow_mut().on_release(hold.name, hold.session);
                Ok(())
            }
            LockError::OtherPermits { .. } if matches!(hold.mode, Mode::Semaphore { .. }) => Ok(()),
            error => self.unexpected(what, &error),
        }
    }

    fn must_hold(&self, hold: &ClientHold) -> bool {
        self.world.locks.borrow().must_hold(hold.name, hold.token, self.world.now_ms())
    }

    async fn renew(&mut self, hold: ClientHold) -> Result<(), String> {
        let Some(lock) = SimClient::handle(&hold, &self.sessions) else { return Ok(()) };
        let requested_ms = self.world.now_ms();
        let renewed = self.client.renew(lock);
        let renewed = self.wait_for(renewed).await;
        match self.classify_lock("renew", renewed)? {
            LockOutcome::Done(token) if token.0 != hold.token => Err(format!("renewed as {token}: {hold:?}")),
            LockOutcome::Done(_) => {
                self.world.locks.borrow_mut().on_renew(hold.name, hold.session, requested_ms);
                Ok(())
            }
            LockOutcome::Failed(error) => self.on_hold_error("renew", hold, self.must_hold(&hold), error),
            LockOutcome::Unknown => Ok(()),
        }
    }

    async fn downgrade(&mut self, hold: ClientHold) -> Result<(), String> {
        let Some(lock) = SimClient::handle(&hold, &self.sessions) else { return Ok(()) };
        if !matches!(hold.mode, Mode::Semaphore { .. }) {
            self.world.locks.borrow_mut().on_downgrade(hold.name, hold.session);
        }
        let level = self.lock_level();
        let changed = self.client.downgrade(lock, level);
        let changed = self.wait_for(changed).await;
        match self.classify_lock("downgrade", changed)? {
            LockOutcome::Done(grant) if grant.token.0 != hold.token => {
                Err(format!("downgraded to {grant:?}: {hold:?}"))
            }
            LockOutcome::Done(_) | LockOutcome::Unknown => Ok(()),
            LockOutcome::Failed(error) => self.on_hold_error("downgrade", hold, self.must_hold(&hold), error),
        }
    }

    async fn release(&mut self, hold: ClientHold) -> Result<(), String> {
        let Some(lock) = SimClient::handle(&hold, &self.sessions) else { return Ok(()) };
        let level = self.lock_level();
        let released = self.client.release(lock, level);
        // The request was sent and may already have completed.
        let was_valid = self.must_hold(&hold);
        self.world.locks.borrow_mut().on_release(hold.name, hold.session);
        let released = self.wait_for(released).await;
        match self.classify_lock("release", released)? {
            LockOutcome::Done(released) if released.expired && was_valid && self.is_unexpired(&hold) => {
                Err(format!("a valid hold was released as expired: {hold:?}"))
            }
            LockOutcome::Done(_) | LockOutcome::Unknown => Ok(()),
            LockOutcome::Failed(error) => {
                self.on_hold_error("release", hold, was_valid && self.is_unexpired(&hold), error)
            }
        }
    }

    /// Whether the hold is still valid by time, whatever else happened to it.
    fn is_unexpired(&self, hold: &ClientHold) -> bool {
        self.world.locks.borrow().is_unexpired(hold, self.world.now_ms())
    }

    // -- guarded writes

    /// Writes a token to its lock's register, guarded by that token.
    pub(super) async fn guarded_write(&mut self) -> Result<(), String> {
        let writers = self.world.locks.borrow().write_tokens();
        if writers.is_empty() {
            return self.lock_op().await;
        }
        // The newest token is the most likely to be valid.
        let (name, token) = if self.rng.coin() { writers[writers.len() - 1] } else { *self.rng.pick(&writers) };
        let is_stale = self.world.locks.borrow().is_stale(name, token);
        let level = self.level();
        self.world.registers.borrow_mut()[name].on_invoke(token);
        let written = if self.rng.one_in(3) {
            self.write_in_transaction(name, token, level).await
        } else {
            self.write_in_program(name, token, level).await
        };
        match self.classify_lock("a guarded write", written)? {
            LockOutcome::Done(_) if is_stale => Err(format!(
                "a write with token {token} succeeded after a later grant: {:?}",
                self.world.locks.borrow()
            )),
            LockOutcome::Done(before) => {
                self.world.stats.borrow_mut().record_op("guarded write accepted");
                self.world.registers.borrow_mut()[name].on_ack(token, before, level == Durability::Sync)
            }
            LockOutcome::Failed(LockError::Fenced { .. }) => {
                self.world.stats.borrow_mut().record_rejection("fenced");
                if self.world.locks.borrow().must_hold(name, token, self.world.now_ms()) {
                    return self.unexpected(
                        "a guarded write",
                        &LockError::Fenced { token: FencingToken(token), current: None },
                    );
                }
                Ok(())
            }
            LockOutcome::Failed(error) => self.unexpected("a guarded write", &error),
            LockOutcome::Unknown => Ok(()),
        }
    }

    /// Returns the token that the register held before.
    async fn write_in_program(&mut self, name: usize, token: u64, level: Durability) -> Result<u64, Error> {
        let key = register_of(name);
        let own = key.clone();
        let guards = vec![Guard { name: NAMES[name].to_vec(), token: FencingToken(token) }];
        let write = self.client.run_guarded(&key, guards, self.options(level, Expiry::NEVER), move |tx| {
            let before = tx.get(REGISTERS, &own)?.map_or(0, |value| number_of(value.bytes));
            tx.put(REGISTERS, &own, &token.to_le_bytes(), Kind::BYTES, Expiry::NEVER)?;
            Ok(before)
        });
        self.wait_for(write).await
    }

    async fn write_in_transaction(&mut self, name: usize, token: u64, level: Durability) -> Result<u64, Error> {
        let options = TransactionOptions { durability: Some(level), ..TransactionOptions::default() };
        let mut tx = self.client.begin(options)?;
        let key = register_of(name);
        let before = tx.get(REGISTERS, &key)?.map_or(0, |value| number_of(&value.bytes));
        tx.put(REGISTERS, &key, &token.to_le_bytes())?;
        tx.guard(Guard { name: NAMES[name].to_vec(), token: FencingToken(token) })?;
        let commit = tx.commit();
        self.wait_for(commit).await.map(|_| before)
    }

    // -- recovery

    /// Checks every session, hold and register against the oracles.
    pub async fn verify_locks(&mut self) -> Result<(), String> {
        for (name, lock) in NAMES.iter().enumerate() {
            let info = self.client.lock_info(lock).await;
            if let Outcome::Done(info) = self.world.classify("lock_info", info)? {
                self.world.locks.borrow_mut().check_recovered(name, info.as_ref(), self.world.now_ms())?;
            }
            let found = self.client.get(REGISTERS, &register_of(name)).map_err(|e| e.to_string())?;
            let found = found.map_or(0, |value| number_of(&value.bytes));
            self.world.registers.borrow_mut()[name].check_recovered(found)?;
        }
        let locks = self.world.locks.borrow();
        if let Some(id) =
            locks.required_sessions(self.world.now_ms()).into_iter().find(|id| self.client.session(*id).is_none())
        {
            return Err(format!("session {id} is gone: {locks:?}"));
        }
        match locks.ended_sessions().find(|id| self.client.session(*id).is_some()) {
            None => Ok(()),
            Some(id) => Err(format!("session {id} exists after its end was acknowledged")),
        }
    }
}
