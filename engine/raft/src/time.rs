//! The time of day of a group, by which its keys expire: that of most of its voters.
//!
//! Guards: a clock that is off by more than [`OFF_MS_MAX`] from those of a majority has no effect, also if it jumps while its copy leads.
//! The group's time is kept as a distance from the boot clock, which nobody sets. Without a majority that agrees, it runs on from there.
//! Crash leaves: nothing. A copy learns the time again from the next beat, or from the answers to its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_runtime::Clock;

use super::CopyId;
use crate::format::peer::Clocks;
use crate::protocol::Config;

/// Clocks that differ by no more agree.
pub const OFF_MS_MAX: i64 = 1_000;
/// An answer that took longer says too little of a clock.
const LATE_MS: i64 = OFF_MS_MAX / 4;
/// For so long an answer counts.
const FRESH_MS: i64 = 2_000;
/// For so long a new leader waits for answers that are not late.
pub const UNHEARD_NS: u64 = 2_000_000_000;
const UNKNOWN: i64 = i64::MIN;

fn ms(ns: u64) -> i64 {
    (ns / 1_000_000).cast_signed()
}

/// How far a time of day is ahead of the boot clock.
fn distance(wall_ms: u64, boot_ns: u64) -> i64 {
    i64::try_from(wall_ms).unwrap_or(i64::MAX).min(i64::MAX / 4) - ms(boot_ns)
}

fn agree(one: i64, other: i64) -> bool {
    (one - other).abs() <= OFF_MS_MAX
}

/// This machine's clock, with the group's time of day in place of its own where the two do not agree.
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

    /// This machine's time of day, and the group's if that is known.
    fn both(&self) -> (u64, Option<u64>) {
        let own = self.own.wall_ms();
        (own, self.known().map(|distance| (ms(self.own.boot_ns()) + distance).max(0).cast_unsigned()))
    }

    /// For a beat, or its answer.
    pub fn to_tell(&self) -> Clocks {
        let (own_ms, group_ms) = self.both();
        Clocks { own_ms, group_ms: group_ms.unwrap_or(0) }
    }

    /// A beat of the leader has come.
    pub fn hear(&self, told: Clocks, now: u64) {
        if told.group_ms != 0 {
            self.distance.store(distance(told.group_ms, now), Ordering::Relaxed);
        }
    }

    /// How far this machine's clock is ahead of the group's.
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

/// What a leader has heard of the others' clocks in its lead: the distance of each from its own boot clock, and when that was heard.
#[derive(Default)]
pub struct Opinions(BTreeMap<CopyId, (i64, u64)>);

/// What the clocks of a group's voters say.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Agreed,
    /// A majority was heard, and none agrees.
    Divided,
    Unheard,
}

impl Opinions {
    /// A copy has answered the beat that left at `asked`.
    pub fn hear(&mut self, time: &GroupTime, from: CopyId, told: Clocks, asked: u64, now: u64) {
        if ms(now.saturating_sub(asked)) > LATE_MS {
            return;
        }
        self.0.insert(from, (distance(told.own_ms, now), now));
        if time.known().is_none() {
            time.hear(told, now);
        }
    }

    /// Set the group's time by what was heard.
    pub fn settle(&mut self, time: &GroupTime, me: CopyId, config: &Config) -> Verdict {
        let (before, wall_ms, now) = (time.own.boot_ns(), time.own.wall_ms(), time.own.boot_ns());
        if ms(now - before) > LATE_MS {
            // The process stood still between the two clocks.
            return Verdict::Unheard;
        }
        self.0.retain(|_, (_, at)| ms(now.saturating_sub(*at)) <= FRESH_MS);
        let (own, known) = (distance(wall_ms, now), time.known());
        let of = |id: CopyId| if id == me { Some(own) } else { self.0.get(&id).map(|(distance, _)| *distance) };
        let all = || std::iter::once(own).chain(self.0.values().map(|(distance, _)| *distance));
        let agreed = all().find(|one| config.is_majority(|id| of(id).is_some_and(|other| agree(*one, other))));
        let near = || all().find(|one| known.is_some_and(|known| agree(*one, known)));
        let chosen = agreed.or_else(near);
        // What others say comes with the network's delays: to follow those would set the time back and forth.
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

    /// By how many hours the group's time is wrong, and why, at copy 0 of three. It has known the right time
    /// before, or has not. The clocks are wrong by so many hours: its own first, then those that answer.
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
        assert_eq!(settled(true, &[0, 5, 5]), (5, Verdict::Agreed), "most clocks were set");
        assert_eq!(settled(true, &[5]), (0, Verdict::Unheard), "its own has jumped");
        assert_eq!(settled(true, &[5, 0]), (0, Verdict::Divided));
        assert_eq!(settled(true, &[5, -7, 9]), (0, Verdict::Divided));
        assert_eq!(settled(false, &[5, 0]), (5, Verdict::Divided), "nothing tells which is right");
    }
}
