//! The wait queue operations of the lock table.

use corering_base::ids::SessionId;

use super::due::Timer;
use super::{LockId, LockTable, NewHold, Part, Wanted, covers, first_taken, taken_again};
use crate::lock::line::{Waiter, WaiterId};
use crate::lock::{AskId, LockError, Mode};

impl<R> LockTable<R> {
    pub fn waiting(&self) -> usize {
        self.waiters.count()
    }

    /// Enqueues a request after [`super::Decision::Wait`].
    pub fn stand_in_line(&mut self, id: LockId, wanted: Wanted<R>, now_ms: u64) {
        let Wanted { ask, until_ms, id: asked, reply } = wanted;
        let waiter = Waiter { ask, since_ms: now_ms, until_ms, id: asked, reply };
        let lock = self.names.lock_mut(id);
        // If a session's first upgrade waits for log space, its second one is queued like any other
        // request.
        let upgrade = ask.mode == Mode::Exclusive && lock.holds.of(ask.session).is_some() && lock.upgrade.is_none();
        let member = self.members.entry(ask.session).or_default();
        let line = (!upgrade).then_some(&mut lock.line);
        let (at, ticket) = self.waiters.add(id, waiter, line, &mut member.waits);
        if upgrade {
            lock.upgrade = Some(at);
        }
        lock.waiting += 1;
        if lock.waiting == 1 {
            self.contended.insert(id);
        }
        let part = self.parts.entry((ask.session, id));
        part.or_insert(Part { began: ticket, since_ms: now_ms, waits: 0 }).waits += 1;
        if until_ms != u64::MAX {
            self.timed += 1;
            self.add_timer(until_ms, Timer::Wait { waiter: at, ticket });
        }
    }

    /// Removes a waiter from any position in the queue. The caller must then call
    /// [`LockTable::remove_if_idle`].
    pub fn leave_line(&mut self, at: WaiterId) -> Waiter<R> {
        let id = self.waiters.lock_of(at);
        let session = self.waiters.get(at).ask.session;
        let lock = self.names.lock_mut(id);
        let line = if lock.upgrade == Some(at) {
            lock.upgrade = None;
            None
        } else {
            Some(&mut lock.line)
        };
        lock.waiting -= 1;
        if lock.waiting == 0 {
            self.contended.remove(&id);
        }
        let member = self.members.get_mut(&session).expect("a waiter's session has an entry");
        let waiter = self.waiters.remove(at, line, &mut member.waits);
        self.timed -= usize::from(waiter.until_ms != u64::MAX);
        let part = self.parts.get_mut(&(session, id)).expect("a waiter's session has a wait for the lock");
        part.waits -= 1;
        if part.waits == 0 {
            self.parts.remove(&(session, id));
        }
        waiter
    }

    /// Finds a waiter for this lock by its request ID.
    pub fn asked(&self, id: LockId, session: SessionId, ask: AskId) -> Option<WaiterId> {
        self.waiters.asked(session, ask).filter(|at| self.waiters.lock_of(*at) == id)
    }

    /// Returns any one waiter.
    pub fn any_waiter(&self) -> Option<(LockId, WaiterId)> {
        let id = *self.contended.first()?;
        self.names.lock(id).front().map(|at| (id, at))
    }

    /// Returns the next waiter if it can be served now, with its grant or its refusal.
    pub fn next_to_serve(
        &self,
        id: LockId,
        now_ms: u64,
        unix_ms: u64,
    ) -> Option<(WaiterId, Result<NewHold, LockError>)> {
        let lock = self.names.lock(id);
        let front = lock.front()?;
        let ask = self.waiters.get(front).ask;
        // If the waiter's session holds the lock by now, the hold count is incremented.
        let own = lock.holds.of(ask.session).map(|held| held.hold);
        if own.is_some_and(|own| !own.is_running(now_ms)) {
            return Some((front, Err(LockError::Expired)));
        }
        let admitted = own.is_some_and(|own| covers(own.mode, ask.mode)) || lock.admits(&ask);
        let hold = own.map_or_else(|| first_taken(&ask, unix_ms), |own| taken_again(&own, &ask, unix_ms));
        admitted.then_some((front, Ok(hold)))
    }
}
