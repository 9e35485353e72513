//! Rate limiting of background work. Run without pauses, it would take CPU and disk bandwidth from
//! writers.
//!
//! Guards: work that a request waits for, or soon will, is throttled only to bound the sorted runs.

use std::cell::Cell;
use std::time::Duration;

/// Length of a work slice before a pause. Each pause and wake-up has a cost too.
const WORK_SLICE: Duration = Duration::from_millis(1);
/// Work without urgency pauses for this many times as long as it ran.
const PAUSE_FACTOR: u32 = 3;
/// The highest urgency. Urgency is subtracted from the pause factor, so this removes the pause.
pub const URGENT: u32 = PAUSE_FACTOR;
/// Longest pause. A slow step spent part of its time waiting for the disk or the scheduler.
const PAUSE_MAX: Duration = Duration::from_millis(4);
/// The pause factor and the longest pause while readers wait for the disk. One work slice keeps the
/// disk busy for several times its own length.
const READERS_FIRST_FACTOR: u32 = 31;
const READERS_FIRST_PAUSE_MAX: Duration = Duration::from_millis(100);
/// The longest pause of a flush. Stalled writers wait for as long.
const COMPACTION_FIRST_PAUSE_MAX: Duration = Duration::from_millis(25);

/// A compaction's urgency rises by one for this many runs that are added while it is running.
const RUNS_BEHIND: usize = 2;

/// Returns the urgency of a compaction, which rises as compactions fall behind memtable flushes.
pub fn compaction_urgency(runs_behind: usize) -> u32 {
    (runs_behind / RUNS_BEHIND).min(URGENT as usize) as u32
}

/// How fast a background job runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pace {
    /// From zero to [`URGENT`].
    Urgency(u32),
    /// Readers need the disk (`read_priority.rs`) or the processors.
    ReadersFirst,
    /// A flush gives way to compaction. It pauses for two to this power times as long as it ran.
    CompactionFirst(u32),
}

/// The throttle of one background job.
pub struct Throttle {
    work: Duration,
    /// When the job resumed after its last pause.
    began_ns: Cell<u64>,
}

impl Throttle {
    pub fn new(now_ns: u64) -> Throttle {
        Throttle::with_slice(now_ns, WORK_SLICE)
    }

    /// Creates a throttle whose work slices last `work`.
    pub fn with_slice(now_ns: u64, work: Duration) -> Throttle {
        Throttle { work, began_ns: Cell::new(now_ns) }
    }

    /// Returns how long the job should pause now. `urgency`, from zero to [`URGENT`], is called
    /// only when a pause is due.
    pub fn pause(&self, now_ns: u64, urgency: impl FnOnce() -> u32) -> Duration {
        self.pause_for(now_ns, || Pace::Urgency(urgency()))
    }

    /// The pause for the work since the last one, however short it was.
    pub(super) fn last_pause(self, now_ns: u64, pace: Pace) -> Duration {
        Throttle { work: Duration::ZERO, ..self }.pause_for(now_ns, || pace)
    }

    /// Like [`Throttle::pause`], for a job that may give way to readers.
    pub(super) fn pause_for(&self, now_ns: u64, pace: impl FnOnce() -> Pace) -> Duration {
        let worked = Duration::from_nanos(now_ns.saturating_sub(self.began_ns.get()));
        if worked < self.work {
            return Duration::ZERO;
        }
        let pause = match pace() {
            Pace::Urgency(urgency) => (worked * PAUSE_FACTOR.saturating_sub(urgency)).min(PAUSE_MAX),
            Pace::ReadersFirst => (worked * READERS_FIRST_FACTOR).min(READERS_FIRST_PAUSE_MAX),
            Pace::CompactionFirst(power) => (worked * (1 << power.min(5))).min(COMPACTION_FIRST_PAUSE_MAX),
        };
        self.began_ns.set(now_ns + pause.as_nanos() as u64);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_without_urgency_runs_a_quarter_of_the_time() {
        let throttle = Throttle::new(1_000_000);
        assert_eq!(throttle.pause(1_900_000, || unreachable!("no pause is due")), Duration::ZERO);
        assert_eq!(throttle.pause(2_000_000, || 0), Duration::from_millis(3));
        assert_eq!(throttle.pause(6_000_000, || 0), Duration::from_millis(3), "a pause does not count as work");
        assert_eq!(throttle.pause(12_000_000, || URGENT), Duration::ZERO);
        assert_eq!(throttle.pause(13_000_000, || 1), Duration::from_millis(2));
        assert_eq!(throttle.pause(900_000_000, || 0), PAUSE_MAX);
        assert_eq!(throttle.pause_for(905_000_000, || Pace::ReadersFirst), Duration::from_millis(31));
    }

    #[test]
    fn a_lagging_compaction_pauses_less_and_less() {
        assert_eq!([0, 1, 2, 3, 4, 6, 100].map(compaction_urgency), [0, 0, 1, 1, 2, 3, URGENT]);
    }
}
