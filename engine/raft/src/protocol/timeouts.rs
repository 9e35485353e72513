//! The timeouts of heartbeats, leases and elections.

use corering_base::canary::{Canary, planted};

pub(super) const MS: u64 = 1_000_000;

/// The first multiple of `period` after `now`. Timers that use it expire together, so a thread wakes
/// once for all its groups.
pub fn next_multiple(now: u64, period: u64) -> u64 {
    (now + 1).next_multiple_of(period)
}

/// A group's timeouts, in nanoseconds. All derive from the failover time, within which a dead leader
/// is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Timeouts {
    /// The interval between the leader's heartbeats.
    pub heartbeat_interval: u64,
    /// No other replica can become leader for this long after a heartbeat that a quorum
    /// acknowledged was sent.
    pub lease: u64,
    /// Also the no-vote period: a replica grants no vote for this long after contact with a leader,
    /// and after startup. A leader steps down after this long without a quorum (CheckQuorum).
    pub election_min: u64,
    /// The election timeout is chosen at random between `election_min` and this.
    pub election_max: u64,
    /// Unacknowledged entries are sent again after this time.
    pub resend: u64,
}

impl Timeouts {
    /// The timeouts for a failover within about `failover`.
    pub fn from_failover(failover: std::time::Duration) -> Timeouts {
        let failover_ns = u64::try_from(failover.as_nanos()).unwrap_or(u64::MAX).clamp(70 * MS, 3_600_000 * MS);
        Timeouts {
            heartbeat_interval: failover_ns / 14,
            lease: failover_ns * 5 / 14,
            election_min: failover_ns / 2,
            election_max: failover_ns,
            resend: failover_ns / 7,
        }
    }

    /// The longest round trip with which a leader lasts. CheckQuorum allows `election_min`, less the
    /// interval to the next reply; the rest is a margin for jitter.
    pub fn round_trip_max(self) -> u64 {
        self.election_max / 3
    }

    /// These timeouts, shortened as needed for a follower that reports this no-vote period.
    pub(super) fn for_follower(self, no_vote: u64) -> Timeouts {
        let from_ns = |failover| Timeouts::from_failover(std::time::Duration::from_nanos(failover));
        let follower = match no_vote {
            // Release 2d3b80d reports none. Safety assumes the shortest timeout, liveness the
            // default.
            0 => Timeouts { lease: from_ns(0).lease, ..from_ns(700 * MS) },
            _ => from_ns(no_vote.saturating_mul(2)),
        };
        let lease = if planted(Canary::LeaseByOwnTimeout) { self.lease } else { self.lease.min(follower.lease) };
        Timeouts { heartbeat_interval: self.heartbeat_interval.min(follower.heartbeat_interval), lease, ..self }
    }
}
