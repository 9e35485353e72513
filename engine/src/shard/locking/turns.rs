//! Lock scheduling: serves wait queues as locks become free, expires leases and waits, and cleans
//! up after ended sessions.

use std::sync::Arc;

use corering_base::ids::SessionId;
use corering_base::options::Durability;
use corering_txn::lock::LockError;
use corering_txn::lock::sessions::LockLost;
use corering_txn::lock::table::{Due, LockId};
use corering_wal::Room;

use super::{RECORD_MAX, STEP_MAX};
use crate::shard::core::{ShardCore, Unwritten};
use crate::shard::request::Reply;

impl ShardCore {
    pub(super) fn serve_line(&mut self, place: LockId) {
        let now_ms = self.now_ms();
        for session in self.locks.table.gone(place, now_ms) {
            if !self.remove_hold(place, session) {
                return;
            }
            self.locks.counts.expired += 1;
        }
        let mut left = STEP_MAX;
        while let Some((at, served)) = self.locks.table.next_to_serve(place, now_ms, self.clock.wall_ms()) {
            if left == 0 {
                // A shared lock may have many waiters. Let other requests run in between.
                self.locks.unserved.insert(self.locks.table.name(place).into());
                self.outbox.kick_locks = true;
                return;
            }
            left -= 1;
            let hold = match served {
                Ok(hold) => hold,
                Err(refusal) => {
                    let parked = self.leave_line(at);
                    self.refuse_waiter(parked, refusal);
                    continue;
                }
            };
            if !self.locks.is_open(now_ms, &hold) {
                self.locks.unopened.insert(self.locks.table.name(place).into());
                return;
            }
            let is_live = self.locks.sessions.is_live(hold.session, now_ms);
            let room = self.check_room(RECORD_MAX, Room::Ordinary);
            if is_live && matches!(room, Err(Unwritten::Later(_))) {
                self.look_again(place);
                return;
            }
            let parked = self.leave_line(at);
            match (is_live, room) {
                (false, _) => self.refuse_waiter(parked, LockError::NoSession { id: hold.session }),
                (true, Ok(())) => self.grant(place, hold, parked),
                (true, Err(why)) => {
                    let reply = parked.reply;
                    self.refuse_for(why, move |error| reply.complete(Err(error)));
                }
            }
        }
    }

    /// Removes expired holds and serves the wait queue as far as possible. This finishes an
    /// operation on the lock. Returns `true` if it has no holders or waiters left.
    pub(super) fn look_at(&mut self, place: LockId) -> bool {
        self.serve_line(place);
        self.locks.table.settle(place)
    }

    fn look_again(&mut self, place: LockId) {
        self.locks.unserved.insert(self.locks.table.name(place).into());
        self.outbox.kick_flusher = true;
        self.outbox.kick_background = true;
    }

    /// Cancels up to `budget` waits of a session. Returns `true` if none remain.
    pub(super) fn leave_lines(&mut self, session: SessionId, left: &mut usize) -> bool {
        while let Some((place, at)) = self.locks.table.waited_by(session) {
            if *left == 0 {
                return false;
            }
            *left -= 1;
            let parked = self.leave_line(at);
            self.refuse_waiter(parked, LockError::NoSession { id: session });
            self.look_at(place);
        }
        true
    }

    /// Cleans up after ended sessions, up to the limit of one pass.
    pub(super) fn end_sessions(&mut self) {
        let mut left = STEP_MAX;
        while let Some(session) = self.locks.ending.front().copied() {
            if !self.leave_lines(session, &mut left) || left == 0 {
                self.outbox.kick_locks = true;
                return;
            }
            while let Some(place) = self.locks.table.held_by(session) {
                if !self.remove_hold(place, session) {
                    return;
                }
                self.locks.counts.orphaned += 1;
                self.look_at(place);
                left -= 1;
                if left == 0 {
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
    pub(in crate::shard) fn serve_unserved(&mut self) {
        if !self.locks.unopened.is_empty() && self.now_ms() >= self.locks.closed_until_ms {
            let unopened = std::mem::take(&mut self.locks.unopened);
            self.locks.unserved.extend(unopened);
        }
        while let Some(name) = self.locks.unserved.pop_first() {
            let Some(place) = self.locks.table.find(&name) else { continue };
            self.look_at(place);
            if self.locks.unserved.contains(&name) {
                break;
            }
        }
        self.end_sessions();
    }

    /// Wakes the lock timer if it skipped a tick for lack of space.
    pub fn tick_missed(&mut self) {
        self.outbox.kick_locks |= std::mem::take(&mut self.locks.missed);
    }

    /// Handles expired leases and waits. Returns the next deadline.
    pub fn tick_locks(&mut self) -> Option<u64> {
        if self.view.poisoned().is_some() {
            return None;
        }
        if !self.accepts() {
            // No new deadline is earlier than those that have passed, so only this flag will wake
            // the timer again.
            self.locks.missed = true;
            return None;
        }
        self.serve_unserved();
        let now_ms = self.now_ms();
        let mut left = STEP_MAX;
        while let Some(due) = self.locks.table.due(now_ms) {
            match due {
                Due::Name(place) => {
                    self.look_at(place);
                }
                Due::TimedOut(place, waiter) => {
                    self.locks.counts.timeouts += 1;
                    self.left(waiter.ask.session, waiter.since_ms);
                    self.refuse_waiter(waiter.reply, LockError::TimedOut);
                    self.look_at(place);
                }
            }
            left -= 1;
            if left == 0 {
                self.outbox.kick_locks = true;
                break;
            }
        }
        let keys = self.tick_key_locks(now_ms);
        [self.locks.next_due_ms(), keys].into_iter().flatten().filter(|at| *at > now_ms).min()
    }

    /// Removes a hold without a client request, so there is no reply. Returns `false` if the log
    /// has no space.
    fn remove_hold(&mut self, place: LockId, session: SessionId) -> bool {
        let logged = match self.check_room(RECORD_MAX, Room::Reserve) {
            Ok(()) => self.log_removal(place, session, Durability::None).ok(),
            Err(_) => None,
        };
        let Some((commit, need)) = logged else {
            self.look_again(place);
            return false;
        };
        self.wait(need, Some(commit), Reply::new(drop));
        if let Some(token) = self.locks.table.token_of(place, session) {
            let name = self.locks.table.name(place).to_vec();
            let (sessions, lost) = (Arc::clone(&self.locks.sessions), LockLost { name, session, token });
            self.answer(move || sessions.tell_lost(&lost));
        }
        self.locks.table.remove(place, session);
        true
    }
}
