//! Tests how quickly three replicas recover from a split vote and from an outage. Messages and
//! writes take no time.

use corering_runtime::peers::NodeId;

use super::*;
use crate::Member;

struct Three {
    copies: Vec<Raft>,
    now: u64,
    times: Times,
    /// This replica is down: it neither ticks nor receives.
    away: Option<usize>,
}

impl Three {
    /// All replicas draw the same election timeouts. The last one is down.
    fn new() -> Three {
        let times = Times::of_failover(std::time::Duration::from_millis(700));
        let member = |id: u16| Member { id: CopyId(id.into()), node: NodeId(id), votes: true, about: [].into() };
        let start = |id| Start {
            id: CopyId(id),
            ballot: Ballot::default(),
            config: (Index::ZERO, Config::of((0..3).map(member).collect())),
            log: Log::behind(Place::default()),
            agreed: Index::ZERO,
            times,
            chance: 7,
            kept_weight: 0,
        };
        Three { copies: (0..3).map(|id| Raft::new(start(id), 0)).collect(), now: 0, times, away: Some(2) }
    }

    /// Runs until the condition holds, and returns the elapsed time.
    fn until(&mut self, holds: impl Fn(&Three) -> bool) -> u64 {
        let began = self.now;
        while !holds(self) {
            assert!(self.now - began < 10_000 * MS, "the condition does not hold within 10 s");
            self.now += MS;
            let here: Vec<usize> = (0..3).filter(|at| Some(*at) != self.away).collect();
            here.iter().for_each(|at| self.copies[*at].tick(self.now));
            while self.exchange(&here) {}
        }
        self.now - began
    }

    /// All replicas write, then all messages are delivered. Returns false if there were none.
    fn exchange(&mut self, here: &[usize]) -> bool {
        let mut wire = Vec::new();
        for at in here {
            let copy = &mut self.copies[*at];
            if copy.take_work().is_some() {
                copy.written(self.now);
            }
            wire.extend(
                copy.take_sends().into_iter().map(|(to, message)| (CopyId(*at as u64), to.0 as usize, message)),
            );
        }
        let is_said = !wire.is_empty();
        for (from, to, message) in wire.into_iter().filter(|(_, to, _)| here.contains(to)) {
            self.copies[to].step(self.now, from, message);
        }
        is_said
    }

    fn is_led(&self) -> bool {
        self.copies.iter().any(|copy| copy.leads().is_some())
    }
}

#[test]
fn a_split_vote_costs_one_beat() {
    let mut three = Three::new();
    three.until(|three| three.copies[..2].iter().all(|copy| copy.term() == Term(1)));
    assert!(!three.is_led(), "both campaigned at the same time");
    assert!(three.until(Three::is_led) <= three.times.beat);
}

#[test]
fn a_canvass_that_cannot_win_wakes_the_copy_that_can() {
    let mut three = Three::new();
    three.copies[1].push(Entry { term: Term(0), payload: Payload::Begin });
    (three.copies[0].patience, three.copies[1].patience) = (three.times.silence, three.times.patience_max);
    assert!(three.until(|three| three.copies[1].leads().is_some()) <= three.times.silence + MS);
}

#[test]
fn a_copy_that_comes_back_gets_its_entries_with_the_next_beat() {
    for away_ms in [4_000, 4_500] {
        let mut three = Three::new();
        three.until(|three| three.now >= away_ms * MS);
        assert!(three.is_led());
        three.away = None;
        assert!(three.until(|three| three.copies[2].durable() > Index::ZERO) <= three.times.beat, "{away_ms} ms");
    }
}
