//! Lock table inspection: a lock's holders and waiters, paged listing, and the input for deadlock
//! detection.

use std::collections::BTreeSet;

use corering_base::ids::SessionId;

use super::Mode;
use super::deadlock::{BlockedWait, WaitId};
use super::hold::Hold;
use super::names::LockId;
use super::table::LockTable;
use super::wait_queue::WaiterId;

/// Number of contended locks or name slots that one call examines.
pub const PAGE: usize = 4096;

/// A description of one lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockInfo {
    pub name: Vec<u8>,
    /// The holders and waiters, up to the requested number.
    pub holds: Vec<Hold>,
    pub waiting: Vec<WaitInfo>,
    /// The total numbers of holders and waiters.
    pub holders: usize,
    pub waiters: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitInfo {
    pub session: SessionId,
    pub mode: Mode,
    pub waited_ms: u64,
}

/// One page of results, and the slot at which to continue.
pub struct Page<T> {
    pub found: Vec<T>,
    pub next: Option<u32>,
}

impl<R> LockTable<R> {
    pub fn info(&self, id: LockId, now_ms: u64, shown_max: usize) -> LockInfo {
        let lock = self.names.lock(id);
        let upgrade = lock.upgrade.map(|at| self.waiters.get(at));
        let waiting = upgrade
            .into_iter()
            .chain(self.waiters.queue(&lock.queue))
            .take(shown_max)
            .map(|waiter| WaitInfo {
                session: waiter.spec.session,
                mode: waiter.spec.mode,
                waited_ms: now_ms.saturating_sub(waiter.since_ms),
            })
            .collect();
        LockInfo {
            name: self.names.name(id).to_vec(),
            holds: lock.holds.iter().take(shown_max).copied().collect(),
            waiting,
            holders: lock.holds.len(),
            waiters: lock.waiting,
        }
    }

    /// Returns up to `at_most` matching locks from slot `from` on, examining at most one page of
    /// slots.
    pub fn matching(&self, from: u32, at_most: usize, matches: &dyn Fn(&[u8]) -> bool) -> Page<LockId> {
        let (ids, mut next) = self.names.page(from, PAGE);
        let mut found = Vec::new();
        for id in ids {
            if found.len() == at_most {
                next = Some(id.0);
                break;
            }
            if matches(self.names.name(id)) {
                found.push(id);
            }
        }
        Page { found, next }
    }

    /// Returns the holders of contended locks that are themselves waiting on any shard. Only they
    /// can be part of a cycle.
    pub fn deadlock_candidates(&self, from: u32, waits: impl Fn(SessionId) -> bool) -> Page<SessionId> {
        let (mut found, mut seen) = (BTreeSet::new(), 0);
        for id in self.contended.range(LockId(from)..) {
            if seen >= PAGE {
                return Page { found: found.into_iter().collect(), next: Some(id.0) };
            }
            let holds = &self.names.lock(*id).holds;
            seen += 1 + holds.len();
            found.extend(holds.iter().map(|hold| hold.session).filter(|session| waits(*session)));
        }
        Page { found: found.into_iter().collect(), next: None }
    }

    /// Returns the candidates' waits on this shard, each with the candidates that block it.
    ///
    /// Only a lock's holders block a waiter. The waiters ahead of it are served when the holders
    /// release.
    pub fn blocked(&self, candidates: &BTreeSet<SessionId>) -> Vec<BlockedWait> {
        let mut blocked = Vec::new();
        for session in candidates {
            for ((_, id), wait) in self.session_waits.range((*session, LockId(0))..=(*session, LockId(u32::MAX))) {
                let lock = self.names.lock(*id);
                let others = lock.holds.iter().filter(|hold| hold.session != *session);
                let front = lock.upgrade.or(lock.queue.first).map(|at| self.waiters.get(at).spec.mode);
                // For a semaphore it may be enough that some holders release. In other modes all
                // must.
                let weigh = |hold: &Hold| match (front, hold.mode) {
                    (Some(Mode::Semaphore { .. }), Mode::Semaphore { units, .. }) => u64::from(units),
                    _ => 1,
                };
                let all: u64 = others.clone().map(weigh).sum();
                let needs = match front {
                    Some(Mode::Semaphore { permits, units })
                        if matches!(lock.holds.first().map(|hold| hold.mode), Some(Mode::Semaphore { .. })) =>
                    {
                        (lock.holds.units() + u64::from(units)).saturating_sub(u64::from(permits))
                    }
                    _ => all,
                };
                let blockers: Vec<(SessionId, u64)> = others
                    .filter(|hold| candidates.contains(&hold.session))
                    .map(|hold| (hold.session, weigh(hold)))
                    .collect();
                let free = all - blockers.iter().map(|(_, weight)| weight).sum::<u64>();
                if free < needs {
                    let wait_id = WaitId { session: *session, lock: *id, first_ticket: wait.first_ticket };
                    blocked.push(BlockedWait { wait_id, since_ms: wait.since_ms, needs: needs - free, blockers });
                }
            }
        }
        blocked
    }

    /// Returns one of the session's requests for the lock, if this wait is still in progress.
    pub fn waiter_of(&self, wait_id: &WaitId) -> Option<WaiterId> {
        self.session_waits
            .get(&(wait_id.session, wait_id.lock))
            .filter(|own| own.first_ticket == wait_id.first_ticket)?;
        let lock = self.names.lock(wait_id.lock);
        let is_of_session = |at: &WaiterId| self.waiters.get(*at).spec.session == wait_id.session;
        lock.upgrade.filter(is_of_session).or_else(|| {
            let (_, first) = self.waited_by(wait_id.session)?;
            std::iter::successors(Some(first), |at| self.waiters.next_of_session(*at))
                .find(|at| self.waiters.lock_of(*at) == wait_id.lock)
        })
    }
}
