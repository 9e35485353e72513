//! Disk health: decides whether a replica's disk is fast enough for a leader.
//!
//! Heartbeats need no disk, so a leader with a stalled disk would keep its leadership and block all
//! writes. The leader therefore times its own writes. It transfers leadership only to a replica
//! with a much faster disk, because shared storage slows down for all nodes at once.

use std::collections::VecDeque;

const MS: u64 = 1_000_000;
/// A single write of this duration marks the disk as slow.
const STALL: u64 = 1_000 * MS;
/// So do `SLOW_WRITES_MAX` writes of this duration within `WINDOW`.
const LATE: u64 = 250 * MS;
const LATE_MAX: usize = 3;
const WHILE: u64 = 10_000 * MS;
/// A writer round that also saves a vote or starts a segment takes about as long as this many
/// appends.
const APPENDS_PER_TURN: u64 = 8;
/// A disk must be this many times faster to be worth an election.
const FASTER: u64 = 4;

/// What a round of the writer task wrote.
#[derive(Clone, Copy)]
pub enum Wrote {
    OneBatch,
    Other,
}

/// Recent write durations. Times are monotonic nanoseconds, which exclude system suspend.
#[derive(Default)]
pub struct DiskPulse {
    /// When the write in progress started.
    since: Option<u64>,
    late: VecDeque<u64>,
    stalled_at: Option<u64>,
    write_ns: u64,
}

impl DiskPulse {
    pub fn begin(&mut self, now: u64) {
        self.since = Some(now);
    }

    pub fn end(&mut self, now: u64, wrote: Wrote) {
        let estimate = self.write_ns(now);
        let took = self.since.take().map_or(0, |since| now.saturating_sub(since));
        self.write_ns = match wrote {
            Wrote::OneBatch => took,
            Wrote::Other => estimate,
        };
        if took >= LATE {
            self.late.push_back(now);
        }
        if took >= STALL {
            self.stalled_at = Some(now);
        }
    }

    /// The current duration of one append. Replicas compare this value, so it excludes the other
    /// work of a round.
    pub fn write_ns(&self, now: u64) -> u64 {
        self.write_ns.max(self.since.map_or(0, |since| now.saturating_sub(since) / APPENDS_PER_TURN))
    }

    /// Whether a replica that reports this [`DiskHealth::write_ns`] would be a much faster leader.
    pub fn is_much_slower_than(&self, now: u64, write_ns: u64) -> bool {
        self.write_ns(now) >= (STALL / APPENDS_PER_TURN).max(write_ns.saturating_mul(FASTER))
    }

    pub fn is_slow(&mut self, now: u64) -> bool {
        let is_past = |at: u64| now.saturating_sub(at) > WHILE;
        while self.late.front().is_some_and(|at| is_past(*at)) {
            self.late.pop_front();
        }
        self.stalled_at = self.stalled_at.filter(|at| !is_past(*at));
        let hangs = self.since.is_some_and(|since| now.saturating_sub(since) >= STALL);
        hangs || self.stalled_at.is_some() || self.late.len() >= LATE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stall_or_three_late_writes_are_slow_for_a_while() {
        let mut pulse = DiskPulse::default();
        let write = |pulse: &mut DiskPulse, at: u64, took: u64| {
            pulse.begin(at * MS);
            pulse.end((at + took) * MS, Wrote::OneBatch);
            pulse.is_slow((at + took) * MS)
        };
        assert_eq!([0, 1_000, 2_000].map(|at| write(&mut pulse, at, 250)), [false, false, true]);
        assert!(!pulse.is_slow(10_300 * MS), "the first slow write has left the window");
        assert!(write(&mut pulse, 20_000, 1_000) && !pulse.is_slow(31_001 * MS));
        pulse.begin(40_000 * MS);
        assert!(!pulse.is_slow(40_999 * MS) && pulse.is_slow(41_000 * MS), "a write that has not returned counts as a stall");
    }
}
