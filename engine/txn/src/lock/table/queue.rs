//! The wait queue operations of the lock table.

use corering_base::ids::SessionId;

use super::due::Timer;
use super::{LockId, LockTable, NewHold, SessionWait, WaitRequest, covers, first_hold, reacquired_hold};
use crate::lock::wait_queue::{Waiter, WaiterId};
use crate::lock::{AskId, LockError, Mode};

impl<R> LockTable<R> {
    pub fn waiting(&self) -> usize {
        self.waiters.count()
    }

    /// Enqueues a request after [`super::Decision::Wait`].
    pub fn enqueue(&mut self, id: LockId, request: WaitRequest<R>, now_ms: u64) {
        let WaitRequest { spec, until_ms, id: request_id, reply } = request;
        let waiter = Waiter { spec, since_ms: now_ms, until_ms, id: request_id, reply };
        let lock = self.names.lock_mut(id);
        // If a session's first upgrade waits for log space, its second one is queued like any other
        // request.
        let upgrade = spec.mode == Mode::Exclusive && lock.holds.get(spec.session).is_some() && lock.upgrade.is_none();
        let session_locks = self.sessions.entry(spec.session).or_default();
        let queue = (!upgrade).then_some(&mut lock.queue);
        let (at, ticket) = self.waiters.add(id, waiter, queue, &mut session_locks.waits);
        if upgrade {
            lock.upgrade = Some(at);
        }
        lock.waiting += 1;
        if lock.waiting == 1 {
            self.contended.insert(id);
        }
        let wait = self.session_waits.entry((spec.session, id));
        wait.or_insert(SessionWait { first_ticket: ticket, since_ms: now_ms, waits: 0 }).waits += 1;
        if until_ms != u64::MAX {
            self.live_timers += 1;
            self.add_timer(until_ms, Timer::Wait { waiter: at, ticket });
        }
    }

    /// Removes a waiter from any position in the queue. The caller must then call
    /// [`LockTable::remove_if_idle`].
    pub fn dequeue(&mut self, at: WaiterId) -> Waiter<R> {
        let id = self.waiters.lock_of(at);
        let session = self.waiters.get(at).spec.session;
        let lock = self.names.lock_mut(id);
        let queue = if lock.upgrade == Some(at) {
            lock.upgrade = None;
            None
        } else {
            Some(&mut lock.queue)
        };
        lock.waiting -= 1;
        if lock.waiting == 0 {
            self.contended.remove(&id);
        }
        let session_locks = self.sessions.get_mut(&session).expect("a waiter's session has an entry");
        let waiter = self.waiters.remove(at, queue, &mut session_locks.waits);
        self.live_timers -= usize::from(waiter.until_ms != u64::MAX);
        let wait = self.session_waits.get_mut(&(session, id)).expect("a waiter's session has a wait for the lock");
        wait.waits -= 1;
        if wait.waits == 0 {
            self.session_waits.remove(&(session, id));
        }
        waiter
    }

    /// Finds a waiter for this lock by its request ID.
    pub fn find_request(&self, id: LockId, session: SessionId, request_id: AskId) -> Option<WaiterId> {
        self.waiters.find_request(session, request_id).filter(|at| self.waiters.lock_of(*at) == id)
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
        let spec = self.waiters.get(front).spec;
        // If the waiter's session holds the lock by now, the hold count is incremented.
        let own = lock.holds.get(spec.session).map(|held| held.hold);
        if own.is_some_and(|own| !own.is_running(now_ms)) {
            return Some((front, Err(LockError::Expired)));
        }
        let admitted = own.is_some_and(|own| covers(own.mode, spec.mode)) || lock.admits(&spec);
        let hold = own.map_or_else(|| first_hold(&spec, unix_ms), |own| reacquired_hold(&own, &spec, unix_ms));
        admitted.then_some((front, Ok(hold)))
    }
}
