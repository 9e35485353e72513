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
const PATIENCE: u32 = 8;
/// Limit on the exponential backoff: the number of records that skip the wait doubles at most this
/// often.
const SKIPPED_MAX: u32 = 8;

/// Cap on the measured write time. How soon clients return does not depend on the disk, and the
/// thread is busy while it waits.
const WRITE_NS_MAX: u64 = 500_000;

/// Group commit state of the one thread that waits for most writes and makes them durable.
#[derive(Default)]
pub struct Gather {
    /// Writers expected for the next record: those that waited for the last record or its successor
    /// when it completed.
    due: usize,
    /// Duration of the last write, capped at [`WRITE_NS_MAX`].
    write_ns: u64,
    hold: Option<Hold>,
    /// Consecutive records whose wait was unsuccessful.
    in_vain: u32,
    /// Remaining records that skip the wait.
    skipped: u32,
}

/// The state of a delayed record.
struct Hold {
    since_ns: u64,
    /// Number of waiters when the delay began.
    first: usize,
    most: usize,
    /// Arrival time of the latest waiter.
    came_ns: u64,
}

impl Gather {
    /// Whether the next record, which has `waiting` waiters, should wait for more. The caller polls
    /// until this returns `false`.
    pub fn waits(&mut self, waiting: usize, now_ns: u64) -> bool {
        if self.hold.is_none() {
            if waiting >= self.due {
                return false;
            }
            if self.skipped > 0 {
                self.skipped -= 1;
                return false;
            }
        }
        let hold = self.hold.get_or_insert(Hold { since_ns: now_ns, first: waiting, most: waiting, came_ns: now_ns });
        if waiting > hold.most {
            (hold.most, hold.came_ns) = (waiting, now_ns);
        }
        let in_time = now_ns - hold.came_ns <= self.write_ns / 2 && now_ns - hold.since_ns <= self.write_ns * 3;
        if waiting < self.due && in_time {
            return true;
        }
        let came_back = hold.most - hold.first;
        let is_in_vain = came_back * 2 < self.due - hold.first;
        self.in_vain = if is_in_vain { self.in_vain.saturating_add(1) } else { 0 };
        if self.in_vain > PATIENCE {
            self.skipped = 1 << (self.in_vain - PATIENCE).min(SKIPPED_MAX);
        }
        self.hold = None;
        false
    }

    /// Whether `waiting` includes all expected writers.
    pub fn is_complete(&self, waiting: usize) -> bool {
        waiting >= self.due
    }

    /// Records a completed write that took `took_ns`. `waiting` includes the writers that it
    /// served.
    pub fn written(&mut self, waiting: usize, took_ns: u64) {
        (self.due, self.write_ns) = (waiting, took_ns.min(WRITE_NS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: u64 = 100_000;

    /// Returns how long a record waits for `expected` writers if `first` are present and another
    /// arrives every `gap_ns`.
    fn held(gather: &mut Gather, due: usize, first: usize, gap_ns: u64) -> u64 {
        gather.written(due, WRITE);
        let mut now = 1000;
        while gather.waits((first + ((now - 1000) / gap_ns) as usize).min(due), now) {
            now += 1000;
        }
        now - 1000
    }

    #[test]
    fn those_who_come_back_are_waited_for() {
        let mut gather = Gather::default();
        assert_eq!(held(&mut gather, 1, 1, 1000), 0, "a single writer does not wait");
        for _ in 0..100 {
            assert_eq!(held(&mut gather, 50, 10, 5000), 200_000);
        }
        assert!(gather.is_complete(50) && !gather.is_complete(49));
        let long = held(&mut gather, 50, 1, 20_000);
        assert!((WRITE * 3..WRITE * 3 + 2000).contains(&long), "{long}");
    }

    #[test]
    fn a_slow_disk_makes_nobody_wait_longer() {
        let mut gather = Gather::default();
        gather.written(2, 1_000_000_000);
        assert!(gather.waits(1, 0) && !gather.waits(1, WRITE_NS_MAX));
    }

    #[test]
    fn those_who_do_not_are_not() {
        let mut gather = Gather::default();
        let held: Vec<u64> = (0..10_000).map(|_| held(&mut gather, 50, 10, u64::MAX)).collect();
        assert!(held.iter().all(|ns| *ns <= WRITE / 2 + 1000));
        let in_vain = held.iter().filter(|ns| **ns > 0).count();
        assert!((10..60).contains(&in_vain), "{in_vain}");
        assert_eq!(held.iter().rposition(|ns| *ns > 0).map(|last| last > 9000), Some(true), "the wait is retried occasionally");
    }
}
