//! Rate limiting of background work. Run without pauses, it would take CPU and disk bandwidth from
//! writers.
//!
//! Guards: work that a request waits for, or soon will, is not throttled.

use std::cell::Cell;
use std::time::Duration;

/// Length of a work slice before a pause. Each pause and wake-up has a cost too.
const WORK: Duration = Duration::from_millis(1);
/// Work without urgency pauses for this many times as long as it ran.
const REST: u32 = 3;
/// The highest urgency. Urgency is subtracted from the pause factor, so this removes the pause.
pub const URGENT: u32 = REST;
/// Longest pause. A slow step spent part of its time waiting for the disk or the scheduler.
const REST_MAX: Duration = Duration::from_millis(4);

/// A compaction's urgency rises by one for this many runs that are added while it is running.
const RUNS_BEHIND: usize = 2;

/// Returns the urgency of a compaction, which rises as compactions fall behind memtable flushes.
pub fn merge_urgency(runs_behind: usize) -> u32 {
    (runs_behind / RUNS_BEHIND).min(URGENT as usize) as u32
}

/// The throttle of one background job.
pub struct Pace {
    work: Duration,
    /// When the job resumed after its last pause.
    began_ns: Cell<u64>,
}

impl Pace {
    pub fn new(now_ns: u64) -> Pace {
        Pace::in_stretches(now_ns, WORK)
    }

    /// Creates a throttle whose work slices last `work`.
    pub fn in_stretches(now_ns: u64, work: Duration) -> Pace {
        Pace { work, began_ns: Cell::new(now_ns) }
    }

    /// Returns how long the job should pause now. `urgency`, from zero to [`URGENT`], is called
    /// only when a pause is due.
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
        assert_eq!(pace.rest(1_900_000, || unreachable!("no pause is due")), Duration::ZERO);
        assert_eq!(pace.rest(2_000_000, || 0), Duration::from_millis(3));
        assert_eq!(pace.rest(6_000_000, || 0), Duration::from_millis(3), "a pause does not count as work");
        assert_eq!(pace.rest(12_000_000, || URGENT), Duration::ZERO);
        assert_eq!(pace.rest(13_000_000, || 1), Duration::from_millis(2));
        assert_eq!(pace.rest(900_000_000, || 0), REST_MAX);
    }

    #[test]
    fn a_merge_that_does_not_keep_up_rests_less_and_less() {
        assert_eq!([0, 1, 2, 3, 4, 6, 100].map(merge_urgency), [0, 0, 1, 1, 2, 3, URGENT]);
    }
}
