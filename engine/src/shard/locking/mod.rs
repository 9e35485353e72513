//! A shard's lock manager. It logs each decision of the lock table, applies it, and replies once it
//! is durable.
//!
//! Guards: no grant is reported before it is durable at its level. The next waiter is served as
//! soon as the log has space. No lock is granted to a session that has ended.

mod turns;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, FencingToken, Kind, SessionId};
use corering_base::options::Durability;
use corering_base::pending::Completer;
use corering_format::block::Op;
use corering_format::hold::{HOLDS, StoredHold, hold_key};
use corering_format::record::OpRef;
use corering_txn::lock::line::WaiterId;
use corering_txn::lock::look::Page;
use corering_txn::lock::sessions::Sessions;
use corering_txn::lock::table::{Ask, Decision, LockId, LockTable, NewHold, Release, Wanted};
use corering_txn::lock::{AskId, Grant, Guard, LOCK_NAME_MAX, LockError, WAITERS_MAX};
use corering_wal::Room;

use super::core::{ShardCore, Stalled, Unwritten};
use super::line::{Need, Place};
use super::lock_counts::LockCounts;
use super::lock_request::{LockRequest, Released, Wait};
use super::request::Reply;
use super::waits::Waits;

/// The largest record that one lock operation logs.
const RECORD_MAX: usize = 256 + LOCK_NAME_MAX;
/// Maximum number of expired or orphaned holds and waits that one pass removes, and of waiters that
/// it serves. Other requests run between passes.
const STEP_MAX: usize = 1024;

const NO_ROOM: Error = Error::Busy { queue: "shard log", limit: 1 };

/// The reply and durability level of a waiting lock request.
pub struct Parked {
    reply: Completer<Grant>,
    level: Durability,
}

/// A shard's lock table and its deferred work.
pub struct Locks {
    table: LockTable<Parked>,
    sessions: Arc<Sessions>,
    /// Locks to revisit once the log has space.
    unserved: BTreeSet<Box<[u8]>>,
    /// Locks to revisit once the grace period ends.
    unopened: BTreeSet<Box<[u8]>>,
    /// Sessions whose cleanup is incomplete. It waits for log space or for the next pass.
    ending: VecDeque<SessionId>,
    /// End of the grace period after a crash. Until then holds may exist that were never persisted,
    /// so only existing holds are granted again.
    closed_until_ms: u64,
    waits: Waits,
    pub(super) counts: LockCounts,
    /// A timer tick was skipped while the shard waited for space.
    missed: bool,
    /// A reusable buffer for the key of the hold that is being logged.
    key: Vec<u8>,
}

impl Locks {
    pub fn new(sessions: Arc<Sessions>, closed_until_ms: u64, hash_seed: u64) -> Locks {
        Locks {
            table: LockTable::new(hash_seed),
            sessions,
            unserved: BTreeSet::new(),
            unopened: BTreeSet::new(),
            ending: VecDeque::new(),
            closed_until_ms,
            waits: Waits::default(),
            counts: LockCounts::default(),
            missed: false,
            key: Vec::new(),
        }
    }

    /// Restores a recovered hold and restarts its lease. If its session no longer exists, the hold
    /// is queued for cleanup.
    pub fn restore(&mut self, name: &[u8], session: SessionId, hold: StoredHold, version: CommitTs, now_ms: u64) {
        if planted(Canary::ForgetHold) {
            return;
        }
        let token = hold.token.unwrap_or(FencingToken(version.0));
        let new = NewHold {
            session,
            mode: hold.mode,
            count: hold.count,
            token: Some(token),
            lease_ms: hold.lease_ms,
            since_unix_ms: hold.since_unix_ms,
        };
        let id = self.table.find_or_add(name);
        self.table.enter(id, new, token, now_ms);
        self.end_first(session);
    }

    pub fn next_due_ms(&self) -> Option<u64> {
        let ending = (!self.ending.is_empty()).then_some(0);
        let opening = (!self.unopened.is_empty()).then_some(self.closed_until_ms);
        [ending, opening, self.table.next_due_ms()].into_iter().flatten().min()
    }

    pub(super) fn table(&self) -> &LockTable<Parked> {
        &self.table
    }

    pub(super) fn table_mut(&mut self) -> &mut LockTable<Parked> {
        &mut self.table
    }

    /// Whether the grace period allows this hold to be granted.
    pub(super) fn is_open(&self, now_ms: u64, hold: &NewHold) -> bool {
        hold.token.is_some() || now_ms >= self.closed_until_ms
    }

    /// Queues the cleanup of a session that ended before the database was opened.
    pub fn end_first(&mut self, session: SessionId) {
        if !self.sessions.contains(session) && !self.ending.contains(&session) {
            self.ending.push_back(session);
        }
    }

    /// Ended sessions whose cleanup on this shard is incomplete.
    pub fn ending(&self) -> Vec<SessionId> {
        self.ending.iter().copied().collect()
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub fn waiting(&self) -> usize {
        self.table.waiting()
    }

    pub fn names(&self) -> usize {
        self.table.names()
    }

    /// The number of holds on all locks.
    pub fn held(&self) -> usize {
        self.table.held()
    }

    pub fn counts(&self) -> &LockCounts {
        &self.counts
    }

    /// The histogram of finished waits.
    pub fn waits(&self) -> &Waits {
        &self.waits
    }
}

impl ShardCore {
    pub fn locks(&self) -> &Locks {
        &self.locks
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.monotonic_ms()
    }

    /// Executes a lock request, or stalls it if the log has no space for its record.
    pub(super) fn lock(&mut self, request: LockRequest) {
        let room = match &request {
            LockRequest::Info { .. } | LockRequest::List { .. } => Ok(()),
            LockRequest::Entangled { .. } | LockRequest::Blocked { .. } => Ok(()),
            LockRequest::Renew { .. } | LockRequest::GiveWay { .. } | LockRequest::Cancel { .. } => Ok(()),
            LockRequest::LeaveLines { .. } => Ok(()),
            LockRequest::Release { .. } | LockRequest::EndSession { .. } => self.check_room(RECORD_MAX, Room::Reserve),
            LockRequest::Acquire { .. } | LockRequest::Downgrade { .. } => self.check_room(RECORD_MAX, Room::Ordinary),
        };
        match room {
            Ok(()) => self.lock_now(request),
            Err(Unwritten::Later(_)) => self.stall(Stalled::Lock(request)),
            Err(Unwritten::Never(error)) => {
                self.outbox.kick_background = true;
                self.answer(move || request.refuse(error));
            }
        }
    }

    fn lock_now(&mut self, request: LockRequest) {
        let before = self.locks.next_due_ms();
        match request {
            LockRequest::Acquire { name, ask, wait, level, id, reply } => {
                self.acquire(&name, ask, wait, id, Parked { reply, level })
            }
            LockRequest::Cancel { name, session, id, reply } => {
                let place = self.locks.table.find(&name);
                let place = place.and_then(|place| self.locks.table.asked(place, session, id).map(|at| (place, at)));
                if let Some((place, at)) = place {
                    // The requester cut the wait short, so it is reported as a timeout.
                    self.locks.counts.cancelled += 1;
                    let parked = self.leave_line(at);
                    self.refuse_waiter(parked, LockError::TimedOut);
                    self.look_at(place);
                }
                self.answer(move || reply.complete(Ok(place.is_some())));
            }
            LockRequest::Release { name, session, token, level, reply } => {
                self.release_hold(&name, session, token, level, reply);
            }
            LockRequest::Downgrade { name, session, token, level, reply } => {
                self.downgrade(&name, session, token, Parked { reply, level });
            }
            LockRequest::Renew { name, session, token, reply } => {
                let now_ms = self.now_ms();
                let renewed = match (self.locks.sessions.is_live(session, now_ms), self.locks.table.find(&name)) {
                    (true, Some(place)) => self.locks.table.renew(place, session, token, now_ms),
                    (true, None) => Err(LockError::NotHeld),
                    (false, _) => Err(LockError::NoSession { id: session }),
                };
                self.answer(move || reply.complete(renewed.map_err(Error::Lock)));
            }
            LockRequest::EndSession { session, reply } => {
                if !self.locks.ending.contains(&session) {
                    self.locks.ending.push_back(session);
                }
                self.end_sessions();
                if self.locks.ending.contains(&session) {
                    // The cleanup needs more log space than is available now.
                    return self.stall(Stalled::Lock(LockRequest::EndSession { session, reply }));
                }
                // Reply once the cleanup records are durable, because the caller relies on the
                // session's end.
                let end = self.log.marks().appended();
                self.when_durable(Place::LogOrJournal, end, Reply::to(reply, move |done| done.map(drop)));
            }
            LockRequest::LeaveLines { session, reply } => {
                self.leave_lines(session, &mut { STEP_MAX });
                self.answer(move || reply.complete(Ok(())));
            }
            LockRequest::GiveWay { part, cycle, reply } => {
                let mut name = None;
                // Abort all of the session's requests for this lock: each of them keeps the cycle
                // closed.
                while let Some(at) = self.locks.table.waiter_of(&part) {
                    let parked = self.leave_line(at);
                    self.refuse_waiter(parked, LockError::Deadlock { cycle: cycle.clone() });
                    name.get_or_insert_with(|| self.locks.table.name(part.lock).to_vec());
                }
                if name.is_some() {
                    self.locks.counts.deadlocks += 1;
                    self.look_at(part.lock);
                }
                self.answer(move || reply.complete(Ok(name)));
            }
            LockRequest::Info { name, shown_max, reply } => {
                let (now_ms, table) = (self.now_ms(), &self.locks.table);
                let info = table.find(&name).map(|place| table.info(place, now_ms, shown_max));
                self.answer(move || reply.complete(Ok(info)));
            }
            LockRequest::List { from, at_most, shown_max, matches, reply } => {
                let (now_ms, table) = (self.now_ms(), &self.locks.table);
                let Page { found, next } = table.matching(from, at_most, &*matches);
                let found = found.into_iter().map(|place| table.info(place, now_ms, shown_max)).collect();
                self.answer(move || reply.complete(Ok(Page { found, next })));
            }
            LockRequest::Entangled { from, reply } => {
                let waiting = self.locks.sessions.waiting();
                let page = self.locks.table.entangled(from, |session| waiting.contains(session));
                drop(waiting);
                self.answer(move || reply.complete(Ok(page)));
            }
            LockRequest::Blocked { entangled, reply } => {
                let blocked = self.locks.table.blocked(&entangled);
                self.answer(move || reply.complete(Ok(blocked)));
            }
        }
        let after = self.locks.next_due_ms();
        self.outbox.kick_locks |= after.is_some_and(|after| before.is_none_or(|before| after < before));
    }

    fn acquire(&mut self, name: &[u8], ask: Ask, wait: Wait, id: Option<AskId>, parked: Parked) {
        let now_ms = self.now_ms();
        if !self.locks.sessions.is_live(ask.session, now_ms) {
            return self.refuse_waiter(parked, LockError::NoSession { id: ask.session });
        }
        let place = self.locks.table.find_or_add(name);
        self.serve_line(place);
        match self.locks.table.decide(place, &ask, now_ms, self.clock.wall_ms()) {
            // Serving earlier waiters may have used up the log space.
            Ok(Decision::Grant(hold))
                if self.locks.is_open(now_ms, &hold) && self.check_room(RECORD_MAX, Room::Ordinary).is_ok() =>
            {
                self.grant(place, hold, parked);
            }
            Ok(decision @ (Decision::Grant(_) | Decision::Wait)) if wait == Wait::No => {
                self.locks.counts.refused += 1;
                let left_ms = self.locks.closed_until_ms.saturating_sub(now_ms);
                match decision {
                    Decision::Wait => self.refuse_waiter(parked, LockError::Held),
                    Decision::Grant(hold) if self.locks.is_open(now_ms, &hold) => {
                        self.answer(move || parked.reply.complete(Err(NO_ROOM)));
                    }
                    Decision::Grant(_) => self.refuse_waiter(parked, LockError::NotYet { left_ms }),
                }
            }
            Ok(_) if self.locks.table.waiting() >= WAITERS_MAX => {
                let full = Error::Busy { queue: "lock wait queue", limit: WAITERS_MAX as u64 };
                self.answer(move || parked.reply.complete(Err(full)));
            }
            Ok(_) => {
                let until_ms = match wait {
                    Wait::Ms(ms) => now_ms.saturating_add(ms),
                    Wait::AsLongAsTheSession | Wait::No => u64::MAX,
                };
                self.locks.table.stand_in_line(place, Wanted { ask, until_ms, id, reply: parked }, now_ms);
                self.locks.sessions.begin_wait(ask.session);
            }
            Err(refusal) => {
                self.locks.counts.deadlocks += u64::from(matches!(refusal, LockError::Deadlock { .. }));
                self.refuse_waiter(parked, refusal);
            }
        }
        self.look_at(place);
    }

    /// Logs a hold and inserts it into the table. Log space has been checked.
    fn grant(&mut self, place: LockId, hold: NewHold, parked: Parked) {
        let Parked { reply, level } = parked;
        match self.log_hold(place, hold, level) {
            Ok((commit, need)) => {
                let token = hold.token.unwrap_or(FencingToken(commit.0));
                let now_ms = self.now_ms();
                self.locks.table.enter(place, hold, token, now_ms);
                self.locks.counts.grants += 1;
                let grant = Grant { token, count: hold.count };
                self.wait(need, Some(commit), Reply::to(reply, move |done| done.map(|_| grant)));
            }
            Err(why) => self.refuse_for(why, move |error| reply.complete(Err(error))),
        }
    }

    /// Removes a waiter from its wait queue.
    fn leave_line(&mut self, at: WaiterId) -> Parked {
        let waiter = self.locks.table.leave_line(at);
        self.left(waiter.ask.session, waiter.since_ms);
        waiter.reply
    }

    fn left(&mut self, session: SessionId, since_ms: u64) {
        self.locks.sessions.end_wait(session);
        let waited_ms = self.now_ms().saturating_sub(since_ms);
        self.locks.waits.note(waited_ms);
    }

    /// Whether a lock operation could be logged now.
    pub(super) fn has_room_for_lock(&mut self) -> bool {
        self.check_room(RECORD_MAX, Room::Ordinary).is_ok()
    }

    pub(super) fn log_hold(
        &mut self,
        place: LockId,
        hold: NewHold,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        let value = StoredHold {
            mode: hold.mode,
            count: hold.count,
            token: hold.token,
            lease_ms: hold.lease_ms,
            since_unix_ms: hold.since_unix_ms,
        }
        .encode();
        let change = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &value };
        self.log_change(place, hold.session, change, level)
    }

    pub(super) fn log_removal(
        &mut self,
        place: LockId,
        session: SessionId,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        self.log_change(place, session, Op::Delete, level)
    }

    fn log_change(
        &mut self,
        place: LockId,
        session: SessionId,
        change: Op<'_>,
        level: Durability,
    ) -> std::result::Result<(CommitTs, Need), Unwritten> {
        // A new leader could not wait out a lock that was never replicated to it.
        let level = if self.log.leaves_in_entries() { Durability::Sync } else { level };
        let mut key = std::mem::take(&mut self.locks.key);
        hold_key(self.locks.table.name(place), session, &mut key);
        let logged = self.write(std::iter::once(OpRef { keyspace: HOLDS, key: &key, change }), level);
        self.locks.key = key;
        logged
    }

    fn release_hold(
        &mut self,
        name: &[u8],
        session: SessionId,
        token: Option<FencingToken>,
        level: Durability,
        reply: Completer<Released>,
    ) {
        let now_ms = self.now_ms();
        let place = self.locks.table.find(name).ok_or(LockError::NotHeld);
        let decided =
            place.and_then(|place| Ok((place, self.locks.table.decide_release(place, session, token, now_ms)?)));
        let (place, logged, released) = match decided {
            Ok((place, Release::Counted(hold))) => {
                let logged = self.log_hold(place, hold, level);
                if logged.is_ok() {
                    self.locks.table.enter_mode(place, session, hold.mode, hold.count);
                }
                (place, logged, Released { count: hold.count, expired: false })
            }
            Ok((place, gone @ (Release::Gone | Release::Expired))) => {
                let logged = self.log_removal(place, session, level);
                if logged.is_ok() {
                    self.locks.table.remove(place, session);
                    self.locks.counts.expired += u64::from(gone == Release::Expired);
                }
                (place, logged, Released { count: 0, expired: gone == Release::Expired })
            }
            Err(refusal) => {
                return self.wait(
                    Need::Nothing,
                    None,
                    Reply::to(reply, move |done| done.and(Err(Error::Lock(refusal)))),
                );
            }
        };
        match logged {
            Ok((commit, need)) => {
                self.wait(need, Some(commit), Reply::to(reply, move |done| done.map(|_| released)));
                self.look_at(place);
            }
            Err(why) => self.refuse_for(why, move |error| reply.complete(Err(error))),
        }
    }

    fn downgrade(&mut self, name: &[u8], session: SessionId, token: Option<FencingToken>, parked: Parked) {
        let now_ms = self.now_ms();
        let place = self.locks.table.find(name).ok_or(LockError::NotHeld);
        let decided =
            place.and_then(|place| Ok((place, self.locks.table.decide_downgrade(place, session, token, now_ms)?)));
        let (place, hold) = match decided {
            Ok(decided) => decided,
            Err(refusal) => return self.refuse_waiter(parked, refusal),
        };
        let Parked { reply, level } = parked;
        match self.log_hold(place, hold, level) {
            Ok((commit, need)) => {
                self.locks.table.enter_mode(place, session, hold.mode, hold.count);
                let token = hold.token.expect("an existing hold has a token");
                let grant = Grant { token, count: hold.count };
                self.wait(need, Some(commit), Reply::to(reply, move |done| done.map(|_| grant)));
                self.look_at(place);
            }
            Err(why) => self.refuse_for(why, move |error| reply.complete(Err(error))),
        }
    }

    fn refuse_waiter(&mut self, parked: Parked, refusal: LockError) {
        // Reply through the commit queue, because the state that caused the refusal may not be
        // durable yet.
        self.wait(Need::Nothing, None, Reply::to(parked.reply, move |done| done.and(Err(Error::Lock(refusal)))));
    }

    fn refuse_for(&mut self, why: Unwritten, tell: impl FnOnce(Error) + Send + 'static) {
        self.outbox.kick_background = true;
        let error = match why {
            Unwritten::Never(error) => error,
            Unwritten::Later(_) => NO_ROOM,
        };
        self.answer(move || tell(error));
    }

    /// Runs `notify` after the shard's lock is released.
    fn answer(&mut self, tell: impl FnOnce() + Send + 'static) {
        self.outbox.replies.push((Reply::new(move |_| tell()), Ok(CommitTs::ZERO)));
    }

    /// Checks the fencing token of a guarded write, which is refused if this fails.
    pub fn check_guard(&mut self, guard: &Guard) -> Result<()> {
        let now_ms = self.now_ms();
        let is_live = |session| self.locks.sessions.is_live(session, now_ms);
        let checked = self.locks.table.check_guard(guard, now_ms, is_live);
        self.locks.counts.fenced += u64::from(checked.is_err());
        checked.map_err(Error::Lock)
    }

    /// Fails all lock waiters.
    pub(super) fn refuse_line(&mut self, error: &Error) {
        while let Some((place, at)) = self.locks.table.any_waiter() {
            let (parked, error) = (self.leave_line(at), error.clone());
            self.answer(move || parked.reply.complete(Err(error)));
            self.locks.table.settle(place);
        }
    }
}
