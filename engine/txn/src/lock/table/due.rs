//! Timers for lease expiry and wait timeouts.

use corering_base::ids::SessionId;

use super::{Lock, LockId, LockTable, Ticket};
use crate::lock::names::LockNames;
use crate::lock::wait_queue::{Waiter, WaiterId};

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Lease { lock: LockId, session: SessionId, timer: u64 },
    Wait { waiter: WaiterId, ticket: Ticket },
}

/// The event of a timer that is not stale.
pub enum Due<R> {
    /// Holds on this lock are past their margin; see [`LockTable::expired_holders`].
    LeaseExpired(LockId),
    /// A waiter timed out and was dequeued. Later waiters may now be served, and the caller must
    /// call [`LockTable::remove_if_idle`].
    TimedOut(LockId, Waiter<R>),
}

impl<R> LockTable<R> {
    pub(super) fn add_timer(&mut self, at_ms: u64, timer: Timer) {
        self.timers.add(at_ms, timer);
        let (names, waiters) = (&self.names, &self.waiters);
        self.timers.sweep(self.live_timers, |timer| match timer {
            // The hold that is being inserted is not in the table yet. It has the largest timer ID.
            Timer::Lease { lock, session, timer } => {
                *timer + 1 == self.next_timer || timer_of(names, *lock, *session) == Some(*timer)
            }
            Timer::Wait { waiter, ticket } => waiters.is_waiting(*waiter, *ticket),
        });
    }

    /// The earliest time at which [`LockTable::pop_due`] may return something.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.timers.next_ms()
    }

    /// Returns one event that is due.
    pub fn pop_due(&mut self, now_ms: u64) -> Option<Due<R>> {
        while let Some(timer) = self.timers.pop_due(now_ms) {
            match timer {
                Timer::Lease { lock, session, timer } => {
                    if timer_of(&self.names, lock, session) != Some(timer) {
                        continue;
                    }
                    let held = self.names.lock_mut(lock).holds.get_mut(session).expect("the hold has a timer");
                    match held.hold.gone_ms() {
                        at if at <= now_ms => {
                            // If the hold cannot be removed now, its lock is revisited by name.
                            held.timer = 0;
                            self.live_timers -= 1;
                            return Some(Due::LeaseExpired(lock));
                        }
                        u64::MAX => {
                            held.timer = 0;
                            self.live_timers -= 1;
                        }
                        // The lease was renewed in the meantime.
                        at => self.timers.add(at, Timer::Lease { lock, session, timer }),
                    }
                }
                Timer::Wait { waiter, ticket } => {
                    if self.waiters.is_waiting(waiter, ticket) {
                        let lock = self.waiters.lock_of(waiter);
                        return Some(Due::TimedOut(lock, self.dequeue(waiter)));
                    }
                }
            }
        }
        None
    }
}

fn timer_of(names: &LockNames<Lock>, id: LockId, session: SessionId) -> Option<u64> {
    names.get(id)?.holds.get(session).map(|held| held.timer)
}
