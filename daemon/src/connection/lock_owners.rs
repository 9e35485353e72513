//! Decides when a bound lock session ends. All times are monotonic.
//!
//! Guards: a session ends only when all its connections have closed, and those that this leader
//! cannot see have had time to arrive. A BIND replaces only connections that have all closed,
//! because the one that runs last may be one that its client has long given up.
//! Does not: keep bound sessions alive. The housekeeping task of the connection's thread does.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use corering_engine::SessionId;

#[derive(Default)]
struct Binding {
    /// The open connections that have bound the session.
    owners: HashSet<u64>,
    /// The connections whose node has lost its link, and until when each may return.
    cut_off: HashMap<u64, Duration>,
    /// Until when connections that bound the session at an earlier leader may arrive.
    failover_end: Duration,
    /// The end of the closed connections' grace periods. `None` once a client has adopted the session.
    grace_end: Option<Duration>,
    /// The timer that removes this binding, while it has no owner.
    timer: Option<u64>,
}

impl Binding {
    fn adopt(&mut self) {
        if self.owners.is_empty() {
            self.grace_end = None;
        }
    }
}

/// Asks for a call of [`LockOwners::expire`] at this time.
pub struct Timer {
    pub due: Duration,
    number: u64,
}

#[derive(Default)]
pub struct LockOwners {
    bindings: HashMap<SessionId, Binding>,
    last_timer: u64,
}

impl LockOwners {
    /// `failover_end` counts only if the session is not bound at this leader yet.
    pub fn own(&mut self, session: SessionId, client: u64, failover_end: Duration) {
        let binding = self.bindings.entry(session).or_insert_with(|| Binding { failover_end, ..Binding::default() });
        binding.adopt();
        binding.timer = None;
        binding.cut_off.remove(&client);
        binding.owners.insert(client);
    }

    /// Called before [`LockOwners::disown`] for a connection that may return on another link.
    pub fn await_return(&mut self, session: SessionId, client: u64, until: Duration) {
        if let Some(binding) = self.bindings.get_mut(&session) {
            binding.cut_off.insert(client, until);
        }
    }

    /// Called when a connection closes. Returns a timer if that was the last owner.
    pub fn disown(&mut self, session: SessionId, client: u64, grace_end: Duration) -> Option<Timer> {
        let binding = self.bindings.get_mut(&session)?;
        binding.owners.take(&client)?;
        binding.grace_end = binding.grace_end.max(Some(grace_end));
        if !binding.owners.is_empty() {
            return None;
        }
        self.last_timer += 1;
        binding.timer = Some(self.last_timer);
        let due = binding.cut_off.values().copied().chain(binding.grace_end).fold(binding.failover_end, Duration::max);
        Some(Timer { due, number: self.last_timer })
    }

    /// Cancels the end of a session without owners, because a client keeps it alive again.
    pub fn adopt(&mut self, session: SessionId) {
        self.bindings.get_mut(&session).into_iter().for_each(Binding::adopt);
    }

    /// Returns whether the session must end now.
    pub fn expire(&mut self, session: SessionId, timer: Timer) -> bool {
        self.bindings.get(&session).is_some_and(|binding| binding.timer == Some(timer.number))
            && self.bindings.remove(&session).is_some_and(|binding| binding.grace_end.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each has a client and a time in seconds.
    #[derive(Debug)]
    enum Event {
        Bind(u64, u64),
        Close(u64, u64),
        CutOff(u64, u64),
        Adopt,
    }
    use Event::*;

    #[test]
    fn a_session_ends_once_and_only_when_no_connection_can_still_need_it() {
        let cases: [(&[Event], Option<u64>); 14] = [
            (&[Bind(1, 0), Close(1, 3), Close(1, 4)], Some(3)),
            (&[Bind(1, 0), Bind(2, 0), Close(2, 3)], None),
            (&[Bind(1, 0), Bind(2, 0), Close(1, 5), Adopt, Close(2, 3)], Some(5)),
            (&[Bind(1, 0), Bind(2, 0), Close(2, 3), Close(1, 5)], Some(5)),
            (&[Bind(1, 0), Close(1, 3), Adopt], None),
            (&[Bind(1, 0), Close(1, 3), Bind(2, 0)], None),
            (&[Bind(1, 0), Close(1, 9), Bind(2, 0), Close(2, 3)], Some(3)),
            (&[Bind(1, 0), CutOff(1, 9)], Some(9)),
            (&[Bind(1, 0), CutOff(1, 9), Adopt, Bind(2, 0), Close(2, 3)], Some(9)),
            (&[Bind(1, 0), CutOff(1, 9), Bind(2, 0), Close(2, 3), Bind(1, 0)], None),
            (&[Bind(1, 0), CutOff(1, 9), Bind(1, 0), Close(1, 3)], Some(3)),
            (&[Bind(1, 7), Close(1, 3)], Some(7)),
            (&[Bind(1, 7), Close(1, 3), Adopt, Bind(2, 7), Close(2, 4)], Some(7)),
            (&[Bind(1, 0), Bind(2, 7), Close(1, 3), Close(2, 3)], Some(3)),
        ];
        let (id, time) = (SessionId(7), Duration::from_secs);
        for (events, expected) in cases {
            let (mut owners, mut timers) = (LockOwners::default(), Vec::new());
            for event in events {
                match *event {
                    Bind(client, failover_end) => owners.own(id, client, time(failover_end)),
                    Close(client, grace_end) => timers.extend(owners.disown(id, client, time(grace_end))),
                    CutOff(client, until) => {
                        owners.await_return(id, client, time(until));
                        timers.extend(owners.disown(id, client, Duration::ZERO));
                    }
                    Adopt => owners.adopt(id),
                }
            }
            let ends = timers.into_iter().filter_map(|it| {
                let due = it.due.as_secs();
                owners.expire(id, it).then_some(due)
            });
            assert_eq!(Vec::from_iter(ends), expected.as_slice(), "{events:?}");
            assert!(owners.bindings.values().all(|binding| !binding.owners.is_empty()), "{events:?} leaks");
        }
    }
}
