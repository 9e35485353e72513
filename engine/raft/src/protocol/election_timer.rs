//! When a replica campaigns, and when it withholds its vote.
//!
//! Guards: a replica neither votes nor campaigns while the lease of a leader that it heard from may
//! be valid. The term cannot express this, because a rejection from another replica can raise the
//! term at any time. The no-vote period is therefore a separate timer that nothing ends early. The
//! only exception is a leadership transfer, for which the leader has given up its lease.

use corering_base::canary::{Canary, planted};

use super::timeouts::{MS, Timeouts};

pub(super) struct ElectionTimer {
    timeouts: Timeouts,
    /// The disk is too slow for a leader.
    pub is_disk_slow: bool,
    /// This replica neither votes nor campaigns before this time.
    no_vote_until: u64,
    /// When this replica cast a vote that is not durable yet.
    voted_at: Option<u64>,
    /// Added to the election timeout, so that an election outlasts the writes of its votes.
    vote_grace: u64,
    /// The time spent waiting for a leader. A process pause adds only a bounded step.
    elapsed: u64,
    timeout: u64,
    ticked_at: u64,
    rng_state: u64,
}

impl ElectionTimer {
    pub fn new(timeouts: Timeouts, seed: u64, now: u64) -> ElectionTimer {
        let mut timer = ElectionTimer {
            timeouts,
            is_disk_slow: false,
            no_vote_until: now,
            voted_at: None,
            vote_grace: 0,
            elapsed: 0,
            timeout: 0,
            ticked_at: now,
            rng_state: seed,
        };
        timer.reset();
        timer
    }

    /// Starts over, with a new random timeout.
    pub fn reset(&mut self) {
        // SplitMix64.
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut random = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        random = (random ^ (random >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.timeout = self.timeouts.election_min
            + (random ^ (random >> 31)) % (self.timeouts.election_max - self.timeouts.election_min);
        if self.is_disk_slow {
            self.timeout += self.timeouts.election_max;
        }
        (self.elapsed, self.vote_grace) = (0, 0);
    }

    pub fn advance(&mut self, now: u64) {
        // A suspended or paused replica received nothing, but the leader may still have been
        // sending.
        self.elapsed += now.saturating_sub(self.ticked_at).min(2 * self.timeouts.heartbeat_interval);
        self.ticked_at = now;
    }

    pub fn ticked_at(&self) -> u64 {
        self.ticked_at
    }

    pub fn deadline(&self) -> u64 {
        self.ticked_at + (self.timeout + self.vote_grace).saturating_sub(self.elapsed).max(MS)
    }

    pub fn is_due(&self, now: u64) -> bool {
        self.elapsed >= self.timeout + self.vote_grace && !self.withholds_votes(now) && !self.is_writing_vote()
    }

    pub fn expire_within(&mut self, time: u64) {
        self.elapsed = self.elapsed.max(self.timeout.saturating_sub(time));
    }

    pub fn withhold_votes_until(&mut self, until: u64) {
        self.no_vote_until = self.no_vote_until.max(until);
    }

    /// Only for a replica that has never heard from a leader.
    pub fn allow_votes_from(&mut self, now: u64) {
        self.no_vote_until = now;
    }

    pub fn withholds_votes(&self, now: u64) -> bool {
        now < self.no_vote_until
    }

    pub fn on_leader_contact(&mut self, now: u64) {
        (self.elapsed, self.vote_grace) = (0, 0);
        self.withhold_votes_until(now + self.timeouts.election_min);
    }

    pub fn on_vote_cast(&mut self, now: u64) {
        self.reset();
        self.voted_at = (!planted(Canary::TimeOutDuringVote)).then_some(now);
    }

    /// Until its vote is durable a replica neither starts nor supports another election.
    pub fn is_writing_vote(&self) -> bool {
        self.voted_at.is_some()
    }

    pub fn on_vote_durable(&mut self, now: u64) {
        if let Some(voted_at) = self.voted_at.take() {
            // Allow for the duration of this write, and twice as much for the other voters.
            self.vote_grace = 3 * now.saturating_sub(voted_at);
        }
    }
}
