//! The fast path for uncontended locks: acquire and release in the calling thread, without a
//! request, a wait queue or an allocation.
//!
//! Guards: the rules and log records are those of the request path (`locking/`). An attempt that
//! cannot be decided at once changes nothing and falls back to that path. Waiters for the lock or
//! in the commit queue are never overtaken.

use corering_base::ids::{FencingToken, SessionId};
use corering_base::options::Durability;
use corering_base::pending::Completer;
use corering_txn::lock::Grant;
use corering_txn::lock::table::{Decision, LockSpec, Release};

use super::commit_queue::LogWait;
use super::core::ShardCore;
use super::lock_request::Released;
use super::request::Reply;

/// The outcome of a fast-path attempt.
pub enum FastPath<T> {
    Done(T),
    /// The change was made, and is acknowledged once it has the requested durability.
    Pending,
    /// Nothing changed. The caller must submit a request.
    Unavailable,
}

impl ShardCore {
    /// Whether a lock request could be completed at once.
    fn is_idle_for_locks(&mut self) -> bool {
        self.refusal().is_none() && self.has_no_waiters() && self.can_log_lock()
    }

    /// Acquires a lock that is free or already held by the session.
    pub fn try_acquire_fast(
        &mut self,
        name: &[u8],
        spec: &LockSpec,
        level: Durability,
        make_completer: impl FnOnce() -> Completer<Grant>,
    ) -> FastPath<Grant> {
        // Both are checked under the shard's lock. A session is marked as ended before its end
        // reaches the shard.
        let now_ms = self.now_ms();
        if !self.is_idle_for_locks() || !self.locks.sessions().is_live(spec.session, now_ms) {
            return FastPath::Unavailable;
        }
        let due = self.locks.table().next_due_ms();
        let unix_ms = self.clock.wall_ms();
        let lock_id = self.locks.table_mut().find_or_add(name);
        let hold = match self.locks.table().decide(lock_id, spec, now_ms, unix_ms) {
            Ok(Decision::Grant(hold)) if self.locks.may_grant(now_ms, &hold) && !self.awaits_resolve(name, &hold) => {
                hold
            }
            Ok(_) | Err(_) => {
                self.locks.table_mut().remove_if_idle(lock_id);
                return FastPath::Unavailable;
            }
        };
        let Ok((commit, need)) = self.log_hold(lock_id, hold, level, None) else {
            self.locks.table_mut().remove_if_idle(lock_id);
            return FastPath::Unavailable;
        };
        let token = hold.token.unwrap_or(FencingToken(commit.0));
        self.locks.table_mut().insert_hold(lock_id, hold, token, now_ms);
        self.locks.counts.grants += 1;
        if let Some(at) = self.locks.table().next_due_ms() {
            self.outbox.kick_locks |= due.is_none_or(|before| at < before);
        }
        let grant = Grant { token, count: hold.count };
        if need == LogWait::Nothing {
            self.make_visible_now(commit);
            return FastPath::Done(grant);
        }
        let reply = make_completer();
        self.enqueue_waiter(need, Some(commit), Reply::to(reply, move |done| done.map(|_| grant)));
        FastPath::Pending
    }

    /// Releases a lock, or one level of a reentrant hold, if it has no waiters.
    pub fn try_release_fast(
        &mut self,
        name: &[u8],
        session: SessionId,
        token: Option<FencingToken>,
        level: Durability,
        make_completer: impl FnOnce() -> Completer<Released>,
    ) -> FastPath<Released> {
        if !self.is_idle_for_locks() {
            return FastPath::Unavailable;
        }
        let now_ms = self.now_ms();
        let Some(lock_id) = self.locks.table().find(name).filter(|lock_id| !self.locks.table().has_waiters(*lock_id))
        else {
            return FastPath::Unavailable;
        };
        let (logged, remaining) = match self.locks.table().decide_release(lock_id, session, token, now_ms) {
            Ok(Release::Decremented(hold)) => (self.log_hold(lock_id, hold, level, None), Some(hold)),
            Ok(Release::Removed) => (self.log_removal(lock_id, session, level, None), None),
            Ok(Release::Expired) | Err(_) => return FastPath::Unavailable,
        };
        let Ok((commit, need)) = logged else { return FastPath::Unavailable };
        let table = self.locks.table_mut();
        match remaining {
            Some(hold) => table.update_hold(lock_id, session, hold.mode, hold.count),
            None => {
                table.remove(lock_id, session);
                table.remove_if_idle(lock_id);
            }
        }
        let released = Released { count: remaining.map_or(0, |hold| hold.count), expired: false };
        if need == LogWait::Nothing {
            self.make_visible_now(commit);
            return FastPath::Done(released);
        }
        let reply = make_completer();
        self.enqueue_waiter(need, Some(commit), Reply::to(reply, move |done| done.map(|_| released)));
        FastPath::Pending
    }
}
