//! A shard's lock manager. It logs each decision of the lock table, applies it, and replies once it
//! is durable.
//!
//! Guards: no grant is reported before it is durable at its level. The next waiter is served as
//! soon as the log has space. No lock is granted to a session that has ended.

mod scheduling;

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
use corering_txn::lock::inspect::Page;
use corering_txn::lock::sessions::Sessions;
use corering_txn::lock::table::{Decision, LockId, LockSpec, LockTable, NewHold, Release, WaitRequest};
use corering_txn::lock::wait_queue::WaiterId;
use corering_txn::lock::{AskId, Grant, Guard, LOCK_NAME_MAX, LockError, WAITERS_MAX};
use corering_wal::SpaceClass;

use super::commit_queue::{LogWait, SyncTarget};
use super::core::{ShardCore, Stalled, WriteRefusal};
use super::lock_counts::LockCounts;
use super::lock_request::{LockRequest, Released, Wait};
use super::request::Reply;
use super::waits::Waits;
use crate::receipts::{Receipt, RequestId};

/// The largest record that one lock operation logs.
const RECORD_MAX: usize = 384 + LOCK_NAME_MAX;
/// Maximum number of expired or orphaned holds and waits that one pass removes, and of waiters that
/// it serves. Other requests run between passes.
const BATCH_MAX: usize = 1024;

const LOG_FULL: Error = Error::Busy { queue: "shard log", limit: 1 };

/// The reply and durability level of a waiting lock request.
pub struct PendingGrant {
    reply: Completer<Grant>,
    level: Durability,
    receipt: Option<Box<RequestId>>,
}

/// A shard's lock table and its deferred work.
pub struct LockManager {
    table: LockTable<PendingGrant>,
    sessions: Arc<Sessions>,
    /// Locks to revisit once the log has space.
    deferred: BTreeSet<Box<[u8]>>,
    /// Locks to revisit once the grace period ends.
    awaiting_grace: BTreeSet<Box<[u8]>>,
    /// Sessions whose cleanup is incomplete. It waits for log space or for the next pass.
    ending: VecDeque<SessionId>,
    /// Locks that guard a prepared transaction and have waiters.
    awaiting_resolve: BTreeSet<Box<[u8]>>,
    /// Ended sessions that still own keys, because those are under intents.
    pub(super) ending_after_resolve: BTreeSet<SessionId>,
    /// End of the grace period after a crash. Until then holds may exist that were never persisted,
    /// so only existing holds are granted again.
    closed_until_ms: u64,
    waits: Waits,
    pub(super) counts: LockCounts,
    /// A timer tick was skipped while the shard waited for space.
    missed_tick: bool,
    /// A reusable buffer for the key of the hold that is being logged.
    key: Vec<u8>,
}

impl LockManager {
    pub fn new(sessions: Arc<Sessions>, closed_until_ms: u64, hash_seed: u64) -> LockManager {
        LockManager {
            table: LockTable::new(hash_seed),
            sessions,
            deferred: BTreeSet::new(),
            awaiting_grace: BTreeSet::new(),
            ending: VecDeque::new(),
            awaiting_resolve: BTreeSet::new(),
            ending_after_resolve: BTreeSet::new(),
            closed_until_ms,
            waits: Waits::default(),
            counts: LockCounts::default(),
            missed_tick: false,
            key: Vec::new(),
        }
    }

    /// Restores a recovered hold and restarts its lease. If its session no longer exists, the hold
    /// is queued for cleanup.
    pub fn restore(&mut self, name: &[u8], session: SessionId, hold: StoredHold, version: CommitTs, now_ms: u64) {
        if planted(Canary::ForgetLockHolder) {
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
        self.table.insert_hold(id, new, token, now_ms);
        self.clean_up_if_ended(session);
    }

    pub fn next_due_ms(&self) -> Option<u64> {
        let ending = (!self.ending.is_empty()).then_some(0);
        let opening = (!self.awaiting_grace.is_empty()).then_some(self.closed_until_ms);
        [ending, opening, self.table.next_due_ms()].into_iter().flatten().min()
    }

    pub(super) fn table(&self) -> &LockTable<PendingGrant> {
        &self.table
    }

    pub(super) fn table_mut(&mut self) -> &mut LockTable<PendingGrant> {
        &mut self.table
    }

    /// Whether the grace period allows this hold to be granted.
    pub(super) fn may_grant(&self, now_ms: u64, hold: &NewHold) -> bool {
        hold.token.is_some() || now_ms >= self.closed_until_ms
    }

    /// Queues the cleanup of a session that ended before the database was opened.
    pub fn clean_up_if_ended(&mut self, session: SessionId) {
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
    pub fn locks(&self) -> &LockManager {
        &self.locks
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.monotonic_ms()
    }

    /// Executes a lock request, or stalls it if the log has no space for its record.
    pub(super) fn execute_lock_request(&mut self, request: LockRequest) {
        let capacity = match &request {
            LockRequest::Info { .. } | LockRequest::List { .. } => Ok(()),
            LockRequest::DeadlockCandidates { .. } | LockRequest::Blocked { .. } => Ok(()),
            LockRequest::Renew { .. } | LockRequest::AbortVictim { .. } | LockRequest::Cancel { .. } => Ok(()),
            LockRequest::CancelSessionWaits { .. } => Ok(()),
            LockRequest::Release { .. } | LockRequest::EndSession { .. } => {
                self.check_capacity(RECORD_MAX, SpaceClass::Reserve)
            }
            LockRequest::Acquire { .. } | LockRequest::Downgrade { .. } => {
                self.check_capacity(RECORD_MAX, SpaceClass::Ordinary)
            }
        };
        match capacity {
            Ok(()) => self.dispatch_lock_request(request),
            Err(WriteRefusal::Retry(_)) => self.stall(Stalled::Lock(request)),
            Err(WriteRefusal::Failed(error)) => {
                self.outbox.kick_background = true;
                self.defer_reply(move || request.refuse(error));
            }
        }
    }

    fn dispatch_lock_request(&mut self, request: LockRequest) {
        let before = self.locks.next_due_ms();
        match request {
            LockRequest::Acquire { name, spec, wait, level, id, receipt, reply } => {
                self.acquire(&name, spec, wait, id, PendingGrant { reply, level, receipt })
            }
            LockRequest::Cancel { name, session, id, reply } => {
                let lock_id = self.locks.table.find(&name);
                let lock_id = lock_id.and_then(|lock_id| {
                    self.locks.table.find_request(lock_id, session, id).map(|waiter_id| (lock_id, waiter_id))
                });
                if let Some((lock_id, waiter_id)) = lock_id {
                    // The requester cut the wait short, so it is reported as a timeout.
                    self.locks.counts.cancelled += 1;
                    let pending = self.dequeue_lock_waiter(waiter_id);
                    self.refuse_lock_request(pending, LockError::TimedOut);
                    self.process_lock(lock_id);
                }
                self.defer_reply(move || reply.complete(Ok(lock_id.is_some())));
            }
            LockRequest::Release { name, session, token, level, receipt, reply } => {
                self.release_hold(&name, session, token, level, receipt, reply);
            }
            LockRequest::Downgrade { name, session, token, level, receipt, reply } => {
                self.downgrade(&name, session, token, PendingGrant { reply, level, receipt });
            }
            LockRequest::Renew { name, session, token, reply } => {
                let now_ms = self.now_ms();
                let renewed = match (self.locks.sessions.is_live(session, now_ms), self.locks.table.find(&name)) {
                    (true, Some(lock_id)) => self.locks.table.renew(lock_id, session, token, now_ms),
                    (true, None) => Err(LockError::NotHeld),
                    (false, _) => Err(LockError::NoSession { id: session }),
                };
                self.defer_reply(move || reply.complete(renewed.map_err(Error::Lock)));
            }
            LockRequest::EndSession { session, reply } => {
                if !self.locks.ending.contains(&session) {
                    self.locks.ending.push_back(session);
                }
                self.clean_up_sessions();
                if self.locks.ending.contains(&session) {
                    // The cleanup needs more log space than is available now.
                    return self.stall(Stalled::Lock(LockRequest::EndSession { session, reply }));
                }
                // Reply once the cleanup records are durable, because the caller relies on the
                // session's end.
                let end = self.log.marks().appended();
                self.when_durable(SyncTarget::LogOrJournal, end, Reply::to(reply, move |done| done.map(drop)));
            }
            LockRequest::CancelSessionWaits { session, reply } => {
                self.cancel_session_waits(session, &mut { BATCH_MAX });
                self.defer_reply(move || reply.complete(Ok(())));
            }
            LockRequest::AbortVictim { wait_id, cycle, reply } => {
                let mut name = None;
                // Abort all of the session's requests for this lock: each of them keeps the cycle
                // closed.
                while let Some(waiter_id) = self.locks.table.waiter_of(&wait_id) {
                    let pending = self.dequeue_lock_waiter(waiter_id);
                    self.refuse_lock_request(pending, LockError::Deadlock { cycle: cycle.clone() });
                    name.get_or_insert_with(|| self.locks.table.name(wait_id.lock).to_vec());
                }
                if name.is_some() {
                    self.locks.counts.deadlocks += 1;
                    self.process_lock(wait_id.lock);
                }
                self.defer_reply(move || reply.complete(Ok(name)));
            }
            LockRequest::Info { name, shown_max, reply } => {
                let (now_ms, table) = (self.now_ms(), &self.locks.table);
                let info = table.find(&name).map(|lock_id| table.info(lock_id, now_ms, shown_max));
                self.defer_reply(move || reply.complete(Ok(info)));
            }
            LockRequest::List { from, at_most, shown_max, matches, reply } => {
                let (now_ms, table) = (self.now_ms(), &self.locks.table);
                let Page { found, next } = table.matching(from, at_most, &*matches);
                let found = found.into_iter().map(|lock_id| table.info(lock_id, now_ms, shown_max)).collect();
                self.defer_reply(move || reply.complete(Ok(Page { found, next })));
            }
            LockRequest::DeadlockCandidates { from, reply } => {
                let waiting = self.locks.sessions.waiting();
                let page = self.locks.table.deadlock_candidates(from, |session| waiting.contains(session));
                drop(waiting);
                self.defer_reply(move || reply.complete(Ok(page)));
            }
            LockRequest::Blocked { candidates, reply } => {
                let blocked = self.locks.table.blocked(&candidates);
                self.defer_reply(move || reply.complete(Ok(blocked)));
            }
        }
        let after = self.locks.next_due_ms();
        self.outbox.kick_locks |= after.is_some_and(|after| before.is_none_or(|before| after < before));
    }

    fn acquire(&mut self, name: &[u8], spec: LockSpec, wait: Wait, id: Option<AskId>, pending: PendingGrant) {
        let now_ms = self.now_ms();
        if !self.locks.sessions.is_live(spec.session, now_ms) {
            return self.refuse_lock_request(pending, LockError::NoSession { id: spec.session });
        }
        let lock_id = self.locks.table.find_or_add(name);
        self.serve_wait_queue(lock_id);
        let decision = match self.locks.table.decide(lock_id, &spec, now_ms, self.clock.wall_ms()) {
            Ok(Decision::Grant(hold)) if self.awaits_resolve(name, &hold) => Ok(Decision::Wait),
            decision => decision,
        };
        match decision {
            // Serving earlier waiters may have used up the log space.
            Ok(Decision::Grant(hold))
                if self.locks.may_grant(now_ms, &hold)
                    && self.check_capacity(RECORD_MAX, SpaceClass::Ordinary).is_ok() =>
            {
                self.grant(lock_id, hold, pending);
            }
            Ok(decision @ (Decision::Grant(_) | Decision::Wait)) if wait == Wait::No => {
                self.locks.counts.refused += 1;
                let left_ms = self.locks.closed_until_ms.saturating_sub(now_ms);
                match decision {
                    Decision::Wait => self.refuse_lock_request(pending, LockError::Held),
                    Decision::Grant(hold) if self.locks.may_grant(now_ms, &hold) => {
                        self.defer_reply(move || pending.reply.complete(Err(LOG_FULL)));
                    }
                    Decision::Grant(_) => self.refuse_lock_request(pending, LockError::NotYet { left_ms }),
                }
            }
            Ok(_) if self.locks.table.waiting() >= WAITERS_MAX => {
                let full = Error::Busy { queue: "lock wait queue", limit: WAITERS_MAX as u64 };
                self.defer_reply(move || pending.reply.complete(Err(full)));
            }
            Ok(_) => {
                let until_ms = match wait {
                    Wait::Ms(ms) => now_ms.saturating_add(ms),
                    Wait::AsLongAsTheSession | Wait::No => u64::MAX,
                };
                self.locks.table.enqueue(lock_id, WaitRequest { spec, until_ms, id, reply: pending }, now_ms);
                self.locks.sessions.begin_wait(spec.session);
            }
            Err(refusal) => {
                self.locks.counts.deadlocks += u64::from(matches!(refusal, LockError::Deadlock { .. }));
                self.refuse_lock_request(pending, refusal);
            }
        }
        self.process_lock(lock_id);
    }

    /// Logs a hold and inserts it into the table. Log space has been checked.
    fn grant(&mut self, lock_id: LockId, hold: NewHold, pending: PendingGrant) {
        let PendingGrant { reply, level, receipt } = pending;
        match self.log_hold(lock_id, hold, level, receipt) {
            Ok((commit, need)) => {
                let token = hold.token.unwrap_or(FencingToken(commit.0));
                let now_ms = self.now_ms();
                self.locks.table.insert_hold(lock_id, hold, token, now_ms);
                self.locks.counts.grants += 1;
                let grant = Grant { token, count: hold.count };
                self.enqueue_waiter(need, Some(commit), Reply::to(reply, move |done| done.map(|_| grant)));
            }
            Err(cause) => self.refuse_unlogged(cause, move |error| reply.complete(Err(error))),
        }
    }

    /// Removes a waiter from its wait queue.
    fn dequeue_lock_waiter(&mut self, waiter_id: WaiterId) -> PendingGrant {
        let waiter = self.locks.table.dequeue(waiter_id);
        self.record_wait_end(waiter.spec.session, waiter.since_ms);
        waiter.reply
    }

    fn record_wait_end(&mut self, session: SessionId, since_ms: u64) {
        self.locks.sessions.end_wait(session);
        let waited_ms = self.now_ms().saturating_sub(since_ms);
        self.locks.waits.note(waited_ms);
    }

    /// Whether a lock operation could be logged now.
    pub(super) fn can_log_lock(&mut self) -> bool {
        self.check_capacity(RECORD_MAX, SpaceClass::Ordinary).is_ok()
    }

    pub(super) fn log_hold(
        &mut self,
        lock_id: LockId,
        hold: NewHold,
        level: Durability,
        receipt: Option<Box<RequestId>>,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        let value = StoredHold {
            mode: hold.mode,
            count: hold.count,
            token: hold.token,
            lease_ms: hold.lease_ms,
            since_unix_ms: hold.since_unix_ms,
        }
        .encode();
        let change = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &value };
        let receipt = receipt.map(|request| Receipt::of_lock(*request, hold.token, hold.count, false));
        self.log_change(lock_id, hold.session, change, level, receipt.as_ref())
    }

    pub(super) fn log_removal(
        &mut self,
        lock_id: LockId,
        session: SessionId,
        level: Durability,
        receipt: Option<&Receipt>,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        self.log_change(lock_id, session, Op::Delete, level, receipt)
    }

    fn log_change(
        &mut self,
        lock_id: LockId,
        session: SessionId,
        change: Op<'_>,
        level: Durability,
        receipt: Option<&Receipt>,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        // A new leader could not wait out a lock that was never replicated to it.
        let level = if self.log.is_replicated() { Durability::Sync } else { level };
        let mut key = std::mem::take(&mut self.locks.key);
        hold_key(self.locks.table.name(lock_id), session, &mut key);
        let op = OpRef { keyspace: HOLDS, key: &key, change };
        let logged = match receipt.filter(|_| !planted(Canary::OmitLockReceipt)) {
            None => self.write(std::iter::once(op), level),
            Some(receipt) => self.write_with_receipt(op, receipt, level),
        };
        self.locks.key = key;
        logged
    }

    #[inline(never)]
    fn write_with_receipt(
        &mut self,
        op: OpRef<'_>,
        receipt: &Receipt,
        level: Durability,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        let key = receipt.key(self.view.services.receipt_tag(&self.ring, self.view.id));
        self.write([op, receipt.op(&key, self.clock.wall_ms())].into_iter(), level)
    }

    fn release_hold(
        &mut self,
        name: &[u8],
        session: SessionId,
        token: Option<FencingToken>,
        level: Durability,
        receipt: Option<Box<RequestId>>,
        reply: Completer<Released>,
    ) {
        let now_ms = self.now_ms();
        let lock_id = self.locks.table.find(name).ok_or(LockError::NotHeld);
        let decided = lock_id
            .and_then(|lock_id| Ok((lock_id, self.locks.table.decide_release(lock_id, session, token, now_ms)?)));
        let (lock_id, logged, released) = match decided {
            Ok((lock_id, Release::Decremented(hold))) => {
                let logged = self.log_hold(lock_id, hold, level, receipt);
                if logged.is_ok() {
                    self.locks.table.update_hold(lock_id, session, hold.mode, hold.count);
                }
                (lock_id, logged, Released { count: hold.count, expired: false })
            }
            Ok((lock_id, gone @ (Release::Removed | Release::Expired))) => {
                let receipt = receipt.map(|request| Receipt::of_lock(*request, None, 0, gone == Release::Expired));
                let logged = self.log_removal(lock_id, session, level, receipt.as_ref());
                if logged.is_ok() {
                    self.locks.table.remove(lock_id, session);
                    self.locks.counts.expired += u64::from(gone == Release::Expired);
                }
                (lock_id, logged, Released { count: 0, expired: gone == Release::Expired })
            }
            Err(refusal) => {
                return self.enqueue_waiter(
                    LogWait::Nothing,
                    None,
                    Reply::to(reply, move |done| done.and(Err(Error::Lock(refusal)))),
                );
            }
        };
        match logged {
            Ok((commit, need)) => {
                self.enqueue_waiter(need, Some(commit), Reply::to(reply, move |done| done.map(|_| released)));
                self.process_lock(lock_id);
            }
            Err(cause) => self.refuse_unlogged(cause, move |error| reply.complete(Err(error))),
        }
    }

    fn downgrade(&mut self, name: &[u8], session: SessionId, token: Option<FencingToken>, pending: PendingGrant) {
        let now_ms = self.now_ms();
        let lock_id = self.locks.table.find(name).ok_or(LockError::NotHeld);
        let decided = lock_id
            .and_then(|lock_id| Ok((lock_id, self.locks.table.decide_downgrade(lock_id, session, token, now_ms)?)));
        let (lock_id, hold) = match decided {
            Ok(decided) => decided,
            Err(refusal) => return self.refuse_lock_request(pending, refusal),
        };
        let PendingGrant { reply, level, receipt } = pending;
        match self.log_hold(lock_id, hold, level, receipt) {
            Ok((commit, need)) => {
                self.locks.table.update_hold(lock_id, session, hold.mode, hold.count);
                let token = hold.token.expect("an existing hold has a token");
                let grant = Grant { token, count: hold.count };
                self.enqueue_waiter(need, Some(commit), Reply::to(reply, move |done| done.map(|_| grant)));
                self.process_lock(lock_id);
            }
            Err(cause) => self.refuse_unlogged(cause, move |error| reply.complete(Err(error))),
        }
    }

    fn refuse_lock_request(&mut self, pending: PendingGrant, refusal: LockError) {
        // Reply through the commit queue, because the state that caused the refusal may not be
        // durable yet.
        self.enqueue_waiter(
            LogWait::Nothing,
            None,
            Reply::to(pending.reply, move |done| done.and(Err(Error::Lock(refusal)))),
        );
    }

    fn refuse_unlogged(&mut self, cause: WriteRefusal, notify: impl FnOnce(Error) + Send + 'static) {
        self.outbox.kick_background = true;
        let error = match cause {
            WriteRefusal::Failed(error) => error,
            WriteRefusal::Retry(_) => LOG_FULL,
        };
        self.defer_reply(move || notify(error));
    }

    /// Runs `notify` after the shard's lock is released.
    fn defer_reply(&mut self, notify: impl FnOnce() + Send + 'static) {
        self.outbox.replies.push((Reply::new(move |_| notify()), Ok(CommitTs::ZERO)));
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
    pub(super) fn refuse_lock_waiters(&mut self, error: &Error) {
        while let Some((lock_id, waiter_id)) = self.locks.table.any_waiter() {
            let (pending, error) = (self.dequeue_lock_waiter(waiter_id), error.clone());
            self.defer_reply(move || pending.reply.complete(Err(error)));
            self.locks.table.remove_if_idle(lock_id);
        }
    }
}

// Former name.
#[doc(hidden)]
pub use self::{LockManager as Locks, PendingGrant as Parked};
