//! The group's wall-clock time, by which keys expire: the time on which a quorum of the voters
//! agrees.
//!
//! Guards: a clock that differs from a quorum's by more than [`CLOCK_SKEW_MS_MAX`] has no effect,
//! even if it jumps on the leader. The group time is stored as an offset from the boot clock, which
//! cannot be set. If no quorum agrees, the time advances with the boot clock.
//! Crash leaves: nothing. A replica learns the time again from the next heartbeat, or from the
//! replies to its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_runtime::Clock;

use super::ReplicaId;
use crate::format::peer::ClockReadings;
use crate::protocol::Membership;

/// Two clocks agree if they differ by at most this much.
pub const CLOCK_SKEW_MS_MAX: i64 = 1_000;
/// A reply with a longer round trip is too imprecise a clock sample.
const SAMPLE_DELAY_MS_MAX: i64 = CLOCK_SKEW_MS_MAX / 4;
/// How long a clock sample stays valid.
const SAMPLE_TTL_MS: i64 = 2_000;
/// How long a new leader waits for timely clock samples.
pub const SAMPLE_WAIT_NS: u64 = 2_000_000_000;
const UNKNOWN: i64 = i64::MIN;

fn ms(ns: u64) -> i64 {
    (ns / 1_000_000).cast_signed()
}

/// The offset of a wall-clock time from the boot clock.
fn boot_offset(wall_ms: u64, boot_ns: u64) -> i64 {
    i64::try_from(wall_ms).unwrap_or(i64::MAX).min(i64::MAX / 4) - ms(boot_ns)
}

fn clocks_agree(one: i64, other: i64) -> bool {
    (one - other).abs() <= CLOCK_SKEW_MS_MAX
}

/// This node's clock, with the group's wall-clock time substituted when the two disagree.
pub struct GroupTime {
    own: Arc<dyn Clock>,
    offset_ms: AtomicI64,
}

impl GroupTime {
    pub fn new(own: Arc<dyn Clock>) -> GroupTime {
        GroupTime { own, offset_ms: AtomicI64::new(UNKNOWN) }
    }

    fn known_offset(&self) -> Option<i64> {
        Some(self.offset_ms.load(Ordering::Relaxed)).filter(|offset| *offset != UNKNOWN)
    }

    /// This node's wall-clock time, and the group's if it is known.
    fn own_and_group_ms(&self) -> (u64, Option<u64>) {
        let own = self.own.wall_ms();
        (own, self.known_offset().map(|offset| (ms(self.own.boot_ns()) + offset).max(0).cast_unsigned()))
    }

    /// The clock readings for a heartbeat or a heartbeat reply.
    pub fn readings(&self) -> ClockReadings {
        let (own_ms, group_ms) = self.own_and_group_ms();
        ClockReadings { own_ms, group_ms: group_ms.unwrap_or(0) }
    }

    /// Adopts the group time that a peer reported.
    pub fn adopt(&self, reported: ClockReadings, now: u64) {
        if reported.group_ms != 0 {
            self.offset_ms.store(boot_offset(reported.group_ms, now), Ordering::Relaxed);
        }
    }

    /// How far this node's clock is ahead of the group time.
    pub fn skew_ms(&self) -> i64 {
        let (own, group) = self.own_and_group_ms();
        group.map_or(0, |group| boot_offset(own, 0) - boot_offset(group, 0))
    }
}

impl Clock for GroupTime {
    fn monotonic_ns(&self) -> u64 {
        self.own.monotonic_ns()
    }

    fn boot_ns(&self) -> u64 {
        self.own.boot_ns()
    }

    fn wall_ms(&self) -> u64 {
        match self.own_and_group_ms() {
            (own, Some(group))
                if own.abs_diff(group) > CLOCK_SKEW_MS_MAX.cast_unsigned() && !planted(Canary::TrustOwnClock) =>
            {
                group
            }
            (own, _) => own,
        }
    }

    fn pause(&self, time: Duration) {
        self.own.pause(time);
    }
}

/// The followers' clocks, as sampled by the leader in its term: each one's offset from the leader's
/// boot clock, and the time of the sample.
#[derive(Default)]
pub struct ClockSamples(BTreeMap<ReplicaId, (i64, u64)>);

/// Whether the voters' clocks agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockAgreement {
    Agree,
    /// A quorum has replied, but no quorum agrees.
    Disagree,
    /// There are no usable samples from a quorum.
    NoQuorum,
}

impl ClockSamples {
    /// Records a replica's reply to the heartbeat that was sent at `sent_at`.
    pub fn record(&mut self, time: &GroupTime, from: ReplicaId, reported: ClockReadings, sent_at: u64, now: u64) {
        if ms(now.saturating_sub(sent_at)) > SAMPLE_DELAY_MS_MAX {
            return;
        }
        self.0.insert(from, (boot_offset(reported.own_ms, now), now));
        if time.known_offset().is_none() {
            time.adopt(reported, now);
        }
    }

    /// Sets the group time from the samples.
    pub fn update_group_time(&mut self, time: &GroupTime, own_id: ReplicaId, config: &Membership) -> ClockAgreement {
        let (before, wall_ms, now) = (time.own.boot_ns(), time.own.wall_ms(), time.own.boot_ns());
        if ms(now - before) > SAMPLE_DELAY_MS_MAX {
            // The process was paused between the two clock reads.
            return ClockAgreement::NoQuorum;
        }
        self.0.retain(|_, (_, at)| ms(now.saturating_sub(*at)) <= SAMPLE_TTL_MS);
        let (own, known) = (boot_offset(wall_ms, now), time.known_offset());
        let offset_of =
            |id: ReplicaId| if id == own_id { Some(own) } else { self.0.get(&id).map(|(offset, _)| *offset) };
        let all = || std::iter::once(own).chain(self.0.values().map(|(offset, _)| *offset));
        let quorum_offset =
            all().find(|one| config.is_quorum(|id| offset_of(id).is_some_and(|other| clocks_agree(*one, other))));
        let closest_to_known = || all().find(|one| known.is_some_and(|known| clocks_agree(*one, known)));
        let has_quorum = config.is_quorum(|id| offset_of(id).is_some());
        // After a restart of all nodes. Of two clocks it is the earlier one, because a late time deletes keys for good.
        let median = || {
            let mut sorted = Vec::from_iter(all());
            sorted.sort_unstable();
            sorted[(sorted.len() - 1) / 2]
        };
        let chosen = quorum_offset.or_else(closest_to_known).or_else(|| (has_quorum && known.is_none()).then(median));
        // Samples include network delay. Following every one would move the time back and forth.
        let is_significant =
            |chosen: &i64| *chosen == own || known.is_none_or(|known| (chosen - known).abs() > 2 * SAMPLE_DELAY_MS_MAX);
        if let Some(chosen) = chosen.filter(is_significant) {
            time.offset_ms.store(chosen, Ordering::Relaxed);
        }
        match quorum_offset {
            Some(_) => ClockAgreement::Agree,
            None if has_quorum => ClockAgreement::Disagree,
            None => ClockAgreement::NoQuorum,
        }
    }
}

#[cfg(test)]
mod tests {
    use corering_runtime::peers::NodeId;
    use corering_simulator::Sim;

    use super::*;
    use crate::Member;

    const HOUR: i64 = 3_600_000;

    /// Returns the error of the group time in hours, and the clock agreement, at replica 0 of
    /// three. `has_known`: it knew the correct time before. `skew_hours`: the error of its own
    /// clock, then of those that reply.
    fn group_time_error(has_known: bool, skew_hours: &[i64]) -> (i64, ClockAgreement) {
        let sim = Sim::new(0);
        let (clock, mut samples) = (sim.host().clock(), ClockSamples::default());
        let (time, correct_ms, now) = (GroupTime::new(Arc::clone(&clock)), clock.wall_ms(), clock.boot_ns());
        if has_known {
            time.adopt(ClockReadings { own_ms: 0, group_ms: correct_ms }, now);
        }
        sim.jump_wall_ms(skew_hours[0] * HOUR);
        for (id, hours) in (1..).zip(&skew_hours[1..]) {
            let reported = ClockReadings { own_ms: correct_ms.saturating_add_signed(hours * HOUR), group_ms: 0 };
            samples.record(&time, ReplicaId(id), reported, now, now);
        }
        let member =
            |id: u16| Member { id: ReplicaId(id.into()), node: NodeId(id), is_voter: true, metadata: [].into() };
        let agreement = samples.update_group_time(&time, ReplicaId(0), &Membership::new((0..3).map(member).collect()));
        ((time.wall_ms().cast_signed() - correct_ms.cast_signed() + HOUR / 2).div_euclid(HOUR), agreement)
    }

    #[test]
    fn group_time_follows_a_quorum_or_else_the_boot_clock() {
        assert_eq!(group_time_error(false, &[0, 0]), (0, ClockAgreement::Agree));
        assert_eq!(group_time_error(false, &[5, 0, 0]), (0, ClockAgreement::Agree));
        assert_eq!(
            group_time_error(true, &[0, 5, 5]),
            (5, ClockAgreement::Agree),
            "a quorum of the clocks was changed"
        );
        assert_eq!(group_time_error(true, &[5]), (0, ClockAgreement::NoQuorum), "the leader's own clock has jumped");
        assert_eq!(group_time_error(true, &[5, 0]), (0, ClockAgreement::Disagree));
        assert_eq!(group_time_error(true, &[5, -7, 9]), (0, ClockAgreement::Disagree));
    }

    #[test]
    fn without_a_quorum_or_a_known_time_a_fast_clock_is_not_followed() {
        for skew_hours in [&[5, 0][..], &[0, 5], &[5, 0, -7], &[-7, 5, 0]] {
            assert_eq!(group_time_error(false, skew_hours), (0, ClockAgreement::Disagree), "{skew_hours:?}");
        }
        assert_eq!(group_time_error(false, &[0, -5]), (-5, ClockAgreement::Disagree), "it cannot tell which is right");
    }
}
