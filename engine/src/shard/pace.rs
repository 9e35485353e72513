//! Spreads work that nobody waits for over time: done at one go, it would take the processors and the disk from those who write meanwhile.
//!
//! Guards: work that somebody waits for, or soon will, does not rest.

use std::cell::Cell;
use std::time::Duration;

/// So long it works before it rests: each rest and each waking costs something, too.
const WORK: Duration = Duration::from_millis(1);
/// What nobody waits for rests so many times as long as it worked.
const REST: u32 = 3;
/// How much of that is left out by what somebody waits for.
pub const URGENT: u32 = REST;
/// A step that took long did not work all the time, but waited for the disk or for its turn.
const REST_MAX: Duration = Duration::from_millis(4);

/// A merge becomes more urgent with each so many runs that come while it is under way.
const RUNS_BEHIND: usize = 2;

/// The less merges keep up with checkpoints, the more urgent they are.
pub fn merge_urgency(runs_behind: usize) -> u32 {
    (runs_behind / RUNS_BEHIND).min(URGENT as usize) as u32
}

/// The pace of one work.
pub struct Pace {
    work: Duration,
    /// When it began to work after its last rest.
    began_ns: Cell<u64>,
}

impl Pace {
    pub fn new(now_ns: u64) -> Pace {
        Pace::in_stretches(now_ns, WORK)
    }

    /// One that works only so long before it rests.
    pub fn in_stretches(now_ns: u64, work: Duration) -> Pace {
        Pace { work, began_ns: Cell::new(now_ns) }
    }

    /// How long it is to rest now, before it goes on. How urgent it is, from zero to [`URGENT`], is asked only when a rest is due.
    pub fn rest(&self, now_ns: u64, urgency: impl FnOnce() -> u32) -> Duration {
        let worked = Duration::from_nanos(now_ns.saturating_sub(self.began_ns.get()));
        if worked < self.work {
            return Duration::ZERO;
        }
        let rest = (worked * REST.saturating_sub(urgency())).min(REST_MAX);
        self.began_ns.set(now_ns + rest.as_nanos() as u64);
        rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_urgent_works_a_quarter_of_the_time() {
        let pace = Pace::new(1_000_000);
        assert_eq!(pace.rest(1_900_000, || unreachable!("no rest is due")), Duration::ZERO);
        assert_eq!(pace.rest(2_000_000, || 0), Duration::from_millis(3));
        assert_eq!(pace.rest(6_000_000, || 0), Duration::from_millis(3), "its rest does not count as work");
        assert_eq!(pace.rest(12_000_000, || URGENT), Duration::ZERO);
        assert_eq!(pace.rest(13_000_000, || 1), Duration::from_millis(2));
        assert_eq!(pace.rest(900_000_000, || 0), REST_MAX);
    }

    #[test]
    fn a_merge_that_does_not_keep_up_rests_less_and_less() {
        assert_eq!([0, 1, 2, 3, 4, 6, 100].map(merge_urgency), [0, 0, 1, 1, 2, 3, URGENT]);
    }
}
