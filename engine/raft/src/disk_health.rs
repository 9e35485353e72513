//! Disk health: decides whether a replica's disk is fast enough for a leader.
//!
//! Heartbeats need no disk, so a leader with a stalled disk would keep its leadership and block all
//! writes. The leader therefore times its own writes. It transfers leadership only to a replica
//! with a much faster disk, because shared storage slows down for all nodes at once.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::DiskProbe;

/// What a replica with a faulty disk reports as the duration of an append.
pub const FAULTY_WRITE_NS: u64 = u64::MAX;

const MS: u64 = 1_000_000;
/// A single write of this duration marks the disk as slow.
const STALL: u64 = 1_000 * MS;
/// So do `SLOW_WRITES_MAX` writes of this duration within `WINDOW`.
const SLOW_WRITE: u64 = 250 * MS;
const SLOW_WRITES_MAX: usize = 3;
const WINDOW: u64 = 10_000 * MS;
/// A writer round that also saves a vote or starts a segment takes about as long as this many
/// appends.
const APPENDS_PER_ROUND: u64 = 8;
/// A disk must be this many times faster to be worth an election.
const SPEEDUP_MIN: u64 = 4;
/// A slow append is reported for this long, because a disk that stalls again and again is fast in between.
const SLOW_APPEND_MEMORY: u64 = 5_000 * MS;

/// Recent write durations. Times are monotonic nanoseconds, which exclude system suspend.
#[derive(Default)]
pub struct DiskHealth {
    /// When the write in progress started.
    write_started_at: Option<u64>,
    slow_writes: VecDeque<u64>,
    stalled_at: Option<u64>,
    write_ns: u64,
    /// The ends and durations of the recent slow appends.
    slow_appends: VecDeque<(u64, u64)>,
    pub probe: Arc<DiskProbe>,
}

impl DiskHealth {
    pub fn start_write(&mut self, now: u64) {
        self.write_started_at = Some(now);
    }

    /// The write in progress has so far done one append, and nothing else.
    pub fn finish_append(&mut self, now: u64) {
        self.write_ns = self.write_started_at.map_or(0, |write_started_at| now.saturating_sub(write_started_at));
    }

    pub fn finish_write(&mut self, now: u64) {
        self.write_ns = self.log_write_ns(now);
        if self.write_ns >= SLOW_WRITE {
            self.slow_appends.retain(|(ended_at, _)| now.saturating_sub(*ended_at) < SLOW_APPEND_MEMORY);
            self.slow_appends.push_back((now, self.write_ns));
        }
        let took = self.write_started_at.take().map_or(0, |write_started_at| now.saturating_sub(write_started_at));
        if took >= SLOW_WRITE {
            self.slow_writes.push_back(now);
        }
        if took >= STALL {
            self.stalled_at = Some(now);
        }
    }

    /// The current duration of one append. Replicas compare this value, so it excludes the other
    /// work of a round.
    pub fn write_ns(&self, now: u64) -> u64 {
        self.log_write_ns(now).max(self.probe.waited_ns(now) / APPENDS_PER_ROUND)
    }

    pub fn reported_write_ns(&self, now: u64) -> u64 {
        let recent =
            self.slow_appends.iter().filter(|(ended_at, _)| now.saturating_sub(*ended_at) < SLOW_APPEND_MEMORY);
        let longest = recent.fold(self.write_ns(now), |longest, (_, took)| longest.max(*took));
        if self.probe.is_faulty(now) { FAULTY_WRITE_NS } else { longest }
    }

    fn log_write_ns(&self, now: u64) -> u64 {
        self.write_ns.max(
            self.write_started_at
                .map_or(0, |write_started_at| now.saturating_sub(write_started_at) / APPENDS_PER_ROUND),
        )
    }

    /// Whether a replica that reports this [`DiskHealth::write_ns`] would be a much faster leader.
    pub fn is_much_slower_than(&self, now: u64, write_ns: u64) -> bool {
        self.write_ns(now) >= (STALL / APPENDS_PER_ROUND).max(write_ns.saturating_mul(SPEEDUP_MIN))
    }

    pub fn is_slow(&mut self, now: u64) -> bool {
        let is_expired = |at: u64| now.saturating_sub(at) > WINDOW;
        while self.slow_writes.front().is_some_and(|at| is_expired(*at)) {
            self.slow_writes.pop_front();
        }
        self.stalled_at =
            if self.probe.is_faulty(now) { Some(now) } else { self.stalled_at.filter(|at| !is_expired(*at)) };
        let is_stalled =
            self.write_started_at.is_some_and(|write_started_at| now.saturating_sub(write_started_at) >= STALL);
        is_stalled || self.stalled_at.is_some() || self.slow_writes.len() >= SLOW_WRITES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stall_or_three_slow_writes_mark_the_disk_slow_for_a_window() {
        let mut health = DiskHealth::default();
        let write = |health: &mut DiskHealth, at: u64, took: u64| {
            health.start_write(at * MS);
            health.finish_write((at + took) * MS);
            health.is_slow((at + took) * MS)
        };
        assert_eq!([0, 1_000, 2_000].map(|at| write(&mut health, at, 250)), [false, false, true]);
        assert!(!health.is_slow(10_300 * MS), "the first slow write has left the window");
        assert!(write(&mut health, 20_000, 1_000) && !health.is_slow(31_001 * MS));
        health.start_write(40_000 * MS);
        assert!(
            !health.is_slow(40_999 * MS) && health.is_slow(41_000 * MS),
            "a write that has not returned counts as a stall"
        );
    }

    #[test]
    fn the_cleanup_after_an_append_does_not_change_its_duration() {
        for round_ms in [300, 1_500] {
            let mut health = DiskHealth::default();
            health.start_write(0);
            health.finish_append(300 * MS);
            health.finish_write(round_ms * MS);
            assert_eq!(health.write_ns(round_ms * MS), 300 * MS);
        }
    }

    #[test]
    fn a_disk_is_not_faster_between_its_stalls() {
        let [mut leader, mut follower] = [DiskHealth::default(), DiskHealth::default()];
        let append = |health: &mut DiskHealth, from: u64, to: u64| {
            health.start_write(from * MS);
            health.finish_append(to * MS);
            health.finish_write(to * MS);
        };
        append(&mut follower, 0, 600);
        append(&mut follower, 600, 601);
        append(&mut leader, 0, 1_700);
        let is_faster = |at: u64| leader.is_much_slower_than(at * MS, follower.reported_write_ns(at * MS));
        assert_eq!([1_700, 5_599, 5_600].map(is_faster), [false, false, true]);
    }

    #[test]
    fn a_probe_shows_the_hung_disk_of_an_idle_log() {
        let [mut leader, follower] = [DiskHealth::default(), DiskHealth::default()];
        let has_successor = |leader: &mut DiskHealth, at: u64| {
            leader.is_slow(at * MS) && leader.is_much_slower_than(at * MS, follower.reported_write_ns(at * MS))
        };
        leader.probe.begin(0);
        assert_eq!([1_999, 2_000].map(|at| has_successor(&mut leader, at)), [false, true]);
        assert_eq!(leader.reported_write_ns(2_000 * MS), FAULTY_WRITE_NS);

        // Shared storage stops just after the follower's last probe.
        follower.probe.begin(1_000 * MS);
        assert!((2_000..20_000).all(|at| !has_successor(&mut leader, at)));
        leader.probe.finish(None);
        assert_eq!(leader.reported_write_ns(20_000 * MS), 0);
    }
}
