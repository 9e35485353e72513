//! When a lease or a wait is over.

use corering_base::ids::SessionId;

use super::{Lock, LockId, LockTable, Ticket};
use crate::lock::line::{Waiter, WaiterId};
use crate::lock::names::Names;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Lease { lock: LockId, session: SessionId, timer: u64 },
    Wait { waiter: WaiterId, ticket: Ticket },
}

/// What a timer was for, if it still stands.
pub enum Due<R> {
    /// Holds of this name are past their margin; see [`LockTable::gone`].
    Name(LockId),
    /// A waiter's time is up; it was taken out of the line. Who stood behind it may be served; [`LockTable::settle`] is due.
    TimedOut(LockId, Waiter<R>),
}

impl<R> LockTable<R> {
    pub(super) fn add_timer(&mut self, at_ms: u64, timer: Timer) {
        self.timers.add(at_ms, timer);
        let (names, waiters) = (&self.names, &self.waiters);
        self.timers.sweep(self.timed, |timer| match timer {
            // One that is being entered is not there yet: it has the largest number.
            Timer::Lease { lock, session, timer } => {
                *timer + 1 == self.next_timer || timer_of(names, *lock, *session) == Some(*timer)
            }
            Timer::Wait { waiter, ticket } => waiters.stands(*waiter, *ticket),
        });
    }

    /// When [`LockTable::due`] has something, at the earliest.
    pub fn next_due_ms(&self) -> Option<u64> {
        self.timers.next_ms()
    }

    /// One thing whose time has come.
    pub fn due(&mut self, now_ms: u64) -> Option<Due<R>> {
        while let Some(timer) = self.timers.pop_due(now_ms) {
            match timer {
                Timer::Lease { lock, session, timer } => {
                    if timer_of(&self.names, lock, session) != Some(timer) {
                        continue;
                    }
                    let held = self.names.lock_mut(lock).holds.of_mut(session).expect("it has a timer");
                    match held.hold.gone_ms() {
                        at if at <= now_ms => {
                            // Should it stay for now, it is looked at by name.
                            held.timer = 0;
                            self.timed -= 1;
                            return Some(Due::Name(lock));
                        }
                        u64::MAX => {
                            held.timer = 0;
                            self.timed -= 1;
                        }
                        // It was renewed meanwhile.
                        at => self.timers.add(at, Timer::Lease { lock, session, timer }),
                    }
                }
                Timer::Wait { waiter, ticket } => {
                    if self.waiters.stands(waiter, ticket) {
                        let lock = self.waiters.lock_of(waiter);
                        return Some(Due::TimedOut(lock, self.leave_line(waiter)));
                    }
                }
            }
        }
        None
    }
}

fn timer_of(names: &Names<Lock>, id: LockId, session: SessionId) -> Option<u64> {
    names.get(id)?.holds.of(session).map(|held| held.timer)
}
