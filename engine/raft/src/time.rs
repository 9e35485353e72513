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

use super::CopyId;
use crate::format::peer::Clocks;
use crate::protocol::Config;

/// Two clocks agree if they differ by at most this much.
pub const OFF_MS_MAX: i64 = 1_000;
/// A reply with a longer round trip is too imprecise a clock sample.
const LATE_MS: i64 = OFF_MS_MAX / 4;
/// How long a clock sample stays valid.
const FRESH_MS: i64 = 2_000;
/// How long a new leader waits for timely clock samples.
pub const UNHEARD_NS: u64 = 2_000_000_000;
const UNKNOWN: i64 = i64::MIN;

fn ms(ns: u64) -> i64 {
    (ns / 1_000_000).cast_signed()
}

/// The offset of a wall-clock time from the boot clock.
fn distance(wall_ms: u64, boot_ns: u64) -> i64 {
    i64::try_from(wall_ms).unwrap_or(i64::MAX).min(i64::MAX / 4) - ms(boot_ns)
}

fn agree(one: i64, other: i64) -> bool {
    (one - other).abs() <= OFF_MS_MAX
}

/// This node's clock, with the group's wall-clock time substituted when the two disagree.
pub struct GroupTime {
    own: Arc<dyn Clock>,
    distance: AtomicI64,
}

impl GroupTime {
    pub fn new(own: Arc<dyn Clock>) -> GroupTime {
        GroupTime { own, distance: AtomicI64::new(UNKNOWN) }
    }

    fn known(&self) -> Option<i64> {
        Some(self.distance.load(Ordering::Relaxed)).filter(|distance| *distance != UNKNOWN)
    }

    /// This node's wall-clock time, and the group's if it is known.
    fn both(&self) -> (u64, Option<u64>) {
        let own = self.own.wall_ms();
        (own, self.known().map(|distance| (ms(self.own.boot_ns()) + distance).max(0).cast_unsigned()))
    }

    /// The clock readings for a heartbeat or a heartbeat reply.
    pub fn to_tell(&self) -> Clocks {
        let (own_ms, group_ms) = self.both();
        Clocks { own_ms, group_ms: group_ms.unwrap_or(0) }
    }

    /// Adopts the group time that a peer reported.
    pub fn hear(&self, told: Clocks, now: u64) {
        if told.group_ms != 0 {
            self.distance.store(distance(told.group_ms, now), Ordering::Relaxed);
        }
    }

    /// How far this node's clock is ahead of the group time.
    pub fn off_ms(&self) -> i64 {
        let (own, group) = self.both();
        group.map_or(0, |group| distance(own, 0) - distance(group, 0))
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
        match self.both() {
            (own, Some(group))
                if own.abs_diff(group) > OFF_MS_MAX.cast_unsigned() && !planted(Canary::TrustOwnClock) =>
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
pub struct Opinions(BTreeMap<CopyId, (i64, u64)>);

/// Whether the voters' clocks agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Agreed,
    /// A quorum has replied, but no quorum agrees.
    Divided,
    /// There are no usable samples from a quorum.
    Unheard,
}

impl Opinions {
    /// Records a replica's reply to the heartbeat that was sent at `sent_at`.
    pub fn hear(&mut self, time: &GroupTime, from: CopyId, told: Clocks, asked: u64, now: u64) {
        if ms(now.saturating_sub(asked)) > LATE_MS {
            return;
        }
        self.0.insert(from, (distance(told.own_ms, now), now));
        if time.known().is_none() {
            time.hear(told, now);
        }
    }

    /// Sets the group time from the samples.
    pub fn settle(&mut self, time: &GroupTime, me: CopyId, config: &Config) -> Verdict {
        let (before, wall_ms, now) = (time.own.boot_ns(), time.own.wall_ms(), time.own.boot_ns());
        if ms(now - before) > LATE_MS {
            // The process was paused between the two clock reads.
            return Verdict::Unheard;
        }
        self.0.retain(|_, (_, at)| ms(now.saturating_sub(*at)) <= FRESH_MS);
        let (own, known) = (distance(wall_ms, now), time.known());
        let of = |id: CopyId| if id == me { Some(own) } else { self.0.get(&id).map(|(distance, _)| *distance) };
        let all = || std::iter::once(own).chain(self.0.values().map(|(distance, _)| *distance));
        let agreed = all().find(|one| config.is_majority(|id| of(id).is_some_and(|other| agree(*one, other))));
        let near = || all().find(|one| known.is_some_and(|known| agree(*one, known)));
        let chosen = agreed.or_else(near);
        // Samples include network delay. Following every one would move the time back and forth.
        let is_news = |chosen: &i64| *chosen == own || known.is_none_or(|known| (chosen - known).abs() > 2 * LATE_MS);
        if let Some(chosen) = chosen.filter(is_news) {
            time.distance.store(chosen, Ordering::Relaxed);
        }
        match agreed {
            Some(_) => Verdict::Agreed,
            None if config.is_majority(|id| of(id).is_some()) => Verdict::Divided,
            None => Verdict::Unheard,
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
    fn settled(has_known: bool, wrong: &[i64]) -> (i64, Verdict) {
        let sim = Sim::new(0);
        let (clock, mut opinions) = (sim.host().clock(), Opinions::default());
        let (time, right, now) = (GroupTime::new(Arc::clone(&clock)), clock.wall_ms(), clock.boot_ns());
        if has_known {
            time.hear(Clocks { own_ms: 0, group_ms: right }, now);
        }
        sim.jump_wall_ms(wrong[0] * HOUR);
        for (id, hours) in (1..).zip(&wrong[1..]) {
            let told = Clocks { own_ms: right.saturating_add_signed(hours * HOUR), group_ms: 0 };
            opinions.hear(&time, CopyId(id), told, now, now);
        }
        let member = |id: u16| Member { id: CopyId(id.into()), node: NodeId(id), votes: true, about: [].into() };
        let verdict = opinions.settle(&time, CopyId(0), &Config::of((0..3).map(member).collect()));
        ((time.wall_ms().cast_signed() - right.cast_signed() + HOUR / 2).div_euclid(HOUR), verdict)
    }

    #[test]
    fn the_time_is_that_of_a_majority_and_else_runs_on() {
        assert_eq!(settled(false, &[0, 0]), (0, Verdict::Agreed));
        assert_eq!(settled(false, &[5, 0, 0]), (0, Verdict::Agreed));
        assert_eq!(settled(true, &[0, 5, 5]), (5, Verdict::Agreed), "a quorum of the clocks was changed");
        assert_eq!(settled(true, &[5]), (0, Verdict::Unheard), "the leader's own clock has jumped");
        assert_eq!(settled(true, &[5, 0]), (0, Verdict::Divided));
        assert_eq!(settled(true, &[5, -7, 9]), (0, Verdict::Divided));
        assert_eq!(settled(false, &[5, 0]), (5, Verdict::Divided), "the correct clock cannot be determined");
    }
}
