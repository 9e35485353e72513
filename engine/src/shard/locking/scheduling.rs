//! Lock scheduling: serves wait queues as locks become free, expires leases and waits, and cleans
//! up after ended sessions.

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::ids::SessionId;
use corering_base::options::Durability;
use corering_txn::lock::LockError;
use corering_txn::lock::sessions::LockLost;
use corering_txn::lock::table::{Due, LockId, NewHold};
use corering_wal::SpaceClass;

use super::{BATCH_MAX, RECORD_MAX};
use crate::shard::core::{ShardCore, WriteRefusal};
use crate::shard::request::Reply;

impl ShardCore {
    pub(super) fn serve_wait_queue(&mut self, lock_id: LockId) {
        let now_ms = self.now_ms();
        for session in self.locks.table.expired_holders(lock_id, now_ms) {
            if !self.remove_hold(lock_id, session) {
                return;
            }
            self.locks.counts.expired += 1;
        }
        let mut budget = BATCH_MAX;
        while let Some((at, served)) = self.locks.table.next_to_serve(lock_id, now_ms, self.clock.wall_ms()) {
            if budget == 0 {
                // A shared lock may have many waiters. Let other requests run in between.
                self.locks.deferred.insert(self.locks.table.name(lock_id).into());
                self.outbox.kick_locks = true;
                return;
            }
            budget -= 1;
            let hold = match served {
                Ok(hold) => hold,
                Err(refusal) => {
                    let pending = self.dequeue_lock_waiter(at);
                    self.refuse_lock_request(pending, refusal);
                    continue;
                }
            };
            if !self.locks.may_grant(now_ms, &hold) {
                self.locks.awaiting_grace.insert(self.locks.table.name(lock_id).into());
                return;
            }
            if self.awaits_resolve(self.locks.table.name(lock_id), &hold) {
                self.locks.awaiting_resolve.insert(self.locks.table.name(lock_id).into());
                return;
            }
            let is_live = self.locks.sessions.is_live(hold.session, now_ms);
            let capacity = self.check_capacity(RECORD_MAX, SpaceClass::Ordinary);
            if is_live && matches!(capacity, Err(WriteRefusal::Retry(_))) {
                self.defer_lock(lock_id);
                return;
            }
            let pending = self.dequeue_lock_waiter(at);
            match (is_live, capacity) {
                (false, _) => self.refuse_lock_request(pending, LockError::NoSession { id: hold.session }),
                (true, Ok(())) => {
                    let before = self.pending_io();
                    self.grant(lock_id, hold, pending);
                    // The waiter asked for a flush when it began to wait, and does not ask again.
                    // A synced release shares its own flush with the grant.
                    if !before.log && !before.journal {
                        self.start_pending_io();
                    }
                }
                (true, Err(cause)) => {
                    let reply = pending.reply;
                    self.refuse_unlogged(cause, move |error| reply.complete(Err(error)));
                }
            }
        }
    }

    /// Removes expired holds and serves the wait queue as far as possible. This finishes an
    /// operation on the lock. Returns `true` if it has no holders or waiters left.
    pub(super) fn process_lock(&mut self, lock_id: LockId) -> bool {
        self.serve_wait_queue(lock_id);
        self.locks.table.remove_if_idle(lock_id)
    }

    /// Whether the hold would be a new grant of a lock that guards a prepared transaction (law 25).
    #[inline(always)]
    pub(in crate::shard) fn awaits_resolve(&self, name: &[u8], hold: &NewHold) -> bool {
        self.view.intents.any()
            && hold.token.is_none()
            && self.view.intents.current().holds_lock(name)
            && !planted(Canary::GrantGuardedLock)
    }

    /// Has the lock timer retry the grants and cleanups that intents have held back.
    pub(in crate::shard) fn resume_after_resolve(&mut self) {
        let locks = &mut self.locks;
        self.outbox.kick_locks |= !locks.awaiting_resolve.is_empty() || !locks.ending_after_resolve.is_empty();
        locks.deferred.append(&mut locks.awaiting_resolve);
        locks.ending.extend(std::mem::take(&mut locks.ending_after_resolve));
    }

    fn defer_lock(&mut self, lock_id: LockId) {
        self.locks.deferred.insert(self.locks.table.name(lock_id).into());
        self.outbox.kick_flusher = true;
        self.outbox.kick_background = true;
    }

    /// Cancels up to `budget` waits of a session. Returns `true` if none remain.
    pub(super) fn cancel_session_waits(&mut self, session: SessionId, budget: &mut usize) -> bool {
        while let Some((lock_id, at)) = self.locks.table.waited_by(session) {
            if *budget == 0 {
                return false;
            }
            *budget -= 1;
            let pending = self.dequeue_lock_waiter(at);
            self.refuse_lock_request(pending, LockError::NoSession { id: session });
            self.process_lock(lock_id);
        }
        true
    }

    /// Cleans up after ended sessions, up to the limit of one pass.
    pub(super) fn clean_up_sessions(&mut self) {
        let mut budget = BATCH_MAX;
        while let Some(session) = self.locks.ending.front().copied() {
            if !self.cancel_session_waits(session, &mut budget) || budget == 0 {
                self.outbox.kick_locks = true;
                return;
            }
            while let Some(lock_id) = self.locks.table.held_by(session) {
                if !self.remove_hold(lock_id, session) {
                    return;
                }
                self.locks.counts.orphaned += 1;
                self.process_lock(lock_id);
                budget -= 1;
                if budget == 0 {
                    self.outbox.kick_locks = true;
                    return;
                }
            }
            if !self.remove_keys_of(session) {
                return;
            }
            self.locks.table.forget_session(session);
            self.locks.ending.pop_front();
        }
    }

    /// Resumes the work that waited for log space or for the end of the grace period, as far as
    /// space allows.
    pub(in crate::shard) fn resume_deferred_locks(&mut self) {
        if !self.locks.awaiting_grace.is_empty() && self.now_ms() >= self.locks.closed_until_ms {
            let awaiting_grace = std::mem::take(&mut self.locks.awaiting_grace);
            self.locks.deferred.extend(awaiting_grace);
        }
        while let Some(name) = self.locks.deferred.pop_first() {
            let Some(lock_id) = self.locks.table.find(&name) else { continue };
            self.process_lock(lock_id);
            if self.locks.deferred.contains(&name) {
                break;
            }
        }
        self.clean_up_sessions();
    }

    /// Wakes the lock timer if it skipped a tick for lack of space.
    pub fn retry_missed_tick(&mut self) {
        self.outbox.kick_locks |= std::mem::take(&mut self.locks.missed_tick);
    }

    /// Handles expired leases and waits. Returns the next deadline.
    pub fn tick_locks(&mut self) -> Option<u64> {
        if self.view.poisoned().is_some() {
            return None;
        }
        if !self.accepts() {
            // No new deadline is earlier than those that have passed, so only this flag will wake
            // the timer again.
            self.locks.missed_tick = true;
            return None;
        }
        self.resume_deferred_locks();
        let now_ms = self.now_ms();
        let mut budget = BATCH_MAX;
        while let Some(due) = self.locks.table.pop_due(now_ms) {
            match due {
                Due::LeaseExpired(lock_id) => {
                    self.process_lock(lock_id);
                }
                Due::TimedOut(lock_id, waiter) => {
                    self.locks.counts.timeouts += 1;
                    self.record_wait_end(waiter.spec.session, waiter.since_ms);
                    self.refuse_lock_request(waiter.reply, LockError::TimedOut);
                    self.process_lock(lock_id);
                }
            }
            budget -= 1;
            if budget == 0 {
                self.outbox.kick_locks = true;
                break;
            }
        }
        let keys = self.tick_key_locks(now_ms);
        [self.locks.next_due_ms(), keys].into_iter().flatten().filter(|at| *at > now_ms).min()
    }

    /// Removes a hold without a client request, so there is no reply. Returns `false` if the log
    /// has no space.
    fn remove_hold(&mut self, lock_id: LockId, session: SessionId) -> bool {
        let logged = match self.check_capacity(RECORD_MAX, SpaceClass::Reserve) {
            Ok(()) => self.log_removal(lock_id, session, Durability::None, None).ok(),
            Err(_) => None,
        };
        let Some((commit, need)) = logged else {
            self.defer_lock(lock_id);
            return false;
        };
        self.enqueue_waiter(need, Some(commit), Reply::new(drop));
        if let Some(token) = self.locks.table.token_of(lock_id, session) {
            let name = self.locks.table.name(lock_id).to_vec();
            let (sessions, lost) = (Arc::clone(&self.locks.sessions), LockLost { name, session, token });
            self.defer_reply(move || sessions.notify_lost(&lost));
        }
        self.locks.table.remove(lock_id, session);
        true
    }
}
