//! Adaptive group commit: decides whether a journal record waits briefly for writers that are about
//! to arrive.
//!
//! Clients that were acknowledged together return one after another. If a record is written for the
//! first of them, all others must wait for the next record, which cannot start before this one
//! completes.
//! Guards: a record rarely waits for clients that recently failed to return in time. It waits at
//! most as long as three writes take.

/// Unsuccessful waits in a row before records start to skip the wait. Clients that were
/// acknowledged at different times stay out of phase for a while.
const MISSES_BEFORE_BACKOFF: u32 = 8;
/// Limit on the exponential backoff: the number of records that skip the wait doubles at most this
/// often.
const BACKOFF_SHIFT_MAX: u32 = 8;

/// Cap on the measured write time. How soon clients return does not depend on the disk, and the
/// thread is busy while it waits.
const WRITE_NS_MAX: u64 = 500_000;

/// Group commit state of the one thread that waits for most writes and makes them durable.
#[derive(Default)]
pub struct GroupCommit {
    /// Writers expected for the next record: those that waited for the last record or its successor
    /// when it completed.
    expected: usize,
    /// Duration of the last write, capped at [`WRITE_NS_MAX`].
    write_ns: u64,
    delay: Option<Delay>,
    /// Consecutive records whose wait was unsuccessful.
    misses: u32,
    /// Remaining records that skip the wait.
    skipped: u32,
}

/// The state of a delayed record.
struct Delay {
    since_ns: u64,
    /// Number of waiters when the delay began.
    initial_waiters: usize,
    peak_waiters: usize,
    /// Arrival time of the latest waiter.
    last_arrival_ns: u64,
}

impl GroupCommit {
    /// Whether the next record, which has `waiting` waiters, should wait for more. The caller polls
    /// until this returns `false`.
    pub fn should_wait(&mut self, waiting: usize, now_ns: u64) -> bool {
        if self.delay.is_none() {
            if waiting >= self.expected {
                return false;
            }
            if self.skipped > 0 {
                self.skipped -= 1;
                return false;
            }
        }
        let delay = self.delay.get_or_insert(Delay {
            since_ns: now_ns,
            initial_waiters: waiting,
            peak_waiters: waiting,
            last_arrival_ns: now_ns,
        });
        if waiting > delay.peak_waiters {
            (delay.peak_waiters, delay.last_arrival_ns) = (waiting, now_ns);
        }
        let in_time =
            now_ns - delay.last_arrival_ns <= self.write_ns / 2 && now_ns - delay.since_ns <= self.write_ns * 3;
        if waiting < self.expected && in_time {
            return true;
        }
        let arrived = delay.peak_waiters - delay.initial_waiters;
        let is_miss = arrived * 2 < self.expected - delay.initial_waiters;
        self.misses = if is_miss { self.misses.saturating_add(1) } else { 0 };
        if self.misses > MISSES_BEFORE_BACKOFF {
            self.skipped = 1 << (self.misses - MISSES_BEFORE_BACKOFF).min(BACKOFF_SHIFT_MAX);
        }
        self.delay = None;
        false
    }

    /// Whether `waiting` includes all expected writers.
    pub fn is_complete(&self, waiting: usize) -> bool {
        waiting >= self.expected
    }

    /// Records a completed write that took `took_ns`. `waiting` includes the writers that it
    /// served.
    pub fn record_write(&mut self, waiting: usize, took_ns: u64) {
        (self.expected, self.write_ns) = (waiting, took_ns.min(WRITE_NS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: u64 = 100_000;

    /// Returns how long a record waits for `expected` writers if `first` are present and another
    /// arrives every `gap_ns`.
    fn delay_ns(group_commit: &mut GroupCommit, expected: usize, first: usize, gap_ns: u64) -> u64 {
        group_commit.record_write(expected, WRITE);
        let mut now = 1000;
        while group_commit.should_wait((first + ((now - 1000) / gap_ns) as usize).min(expected), now) {
            now += 1000;
        }
        now - 1000
    }

    #[test]
    fn waits_for_returning_writers() {
        let mut group_commit = GroupCommit::default();
        assert_eq!(delay_ns(&mut group_commit, 1, 1, 1000), 0, "a single writer does not wait");
        for _ in 0..100 {
            assert_eq!(delay_ns(&mut group_commit, 50, 10, 5000), 200_000);
        }
        assert!(group_commit.is_complete(50) && !group_commit.is_complete(49));
        let long = delay_ns(&mut group_commit, 50, 1, 20_000);
        assert!((WRITE * 3..WRITE * 3 + 2000).contains(&long), "{long}");
    }

    #[test]
    fn a_slow_disk_does_not_lengthen_the_wait() {
        let mut group_commit = GroupCommit::default();
        group_commit.record_write(2, 1_000_000_000);
        assert!(group_commit.should_wait(1, 0) && !group_commit.should_wait(1, WRITE_NS_MAX));
    }

    #[test]
    fn backs_off_if_writers_do_not_return() {
        let mut group_commit = GroupCommit::default();
        let delays: Vec<u64> = (0..10_000).map(|_| delay_ns(&mut group_commit, 50, 10, u64::MAX)).collect();
        assert!(delays.iter().all(|ns| *ns <= WRITE / 2 + 1000));
        let misses = delays.iter().filter(|ns| **ns > 0).count();
        assert!((10..60).contains(&misses), "{misses}");
        assert_eq!(
            delays.iter().rposition(|ns| *ns > 0).map(|last| last > 9000),
            Some(true),
            "the wait is retried occasionally"
        );
    }
}
