//! Randomized test of the Raft state machine: random walks through the states of five replicas.
//!
//! Without disks, tasks or sockets it runs a million steps a second, where the full simulation runs
//! thousands. Messages are lost, duplicated and delayed without bound, writes complete at any time,
//! replicas crash at any step, clocks drift by up to 5 %, and the membership changes.

use std::collections::BTreeMap;

use corering_runtime::peers::NodeId;
use corering_simulator::Rng;

use super::*;
use crate::{Member, Members};

const COPIES: u64 = 5;

/// A replica with its durable state.
struct Machine {
    raft: Raft,
    ballot: Ballot,
    log: Log,
    agreed: Index,
    writing: Option<Work>,
    /// Clock drift, in parts per million.
    fast: i64,
    has_led: Term,
}

struct Walk {
    rng: Rng,
    now: u64,
    machines: Vec<Machine>,
    wire: Vec<(CopyId, CopyId, Message)>,
    /// All messages from the first replica to the second are dropped.
    cut: Option<(CopyId, CopyId)>,
    agreed: BTreeMap<Index, Entry>,
    leaders: BTreeMap<Term, CopyId>,
    times: Times,
    /// Only one in this many proposal steps proposes an entry.
    talks_one_in: u64,
    /// Coverage counters: checks of a valid lease, and membership changes.
    leases: u64,
    changes: u64,
}

fn members(voters: &[u64], others: &[u64]) -> Members {
    let member = |id: u64, votes| Member { id: CopyId(id), node: NodeId(id as u16), votes, about: [].into() };
    let mut all: Members = voters.iter().map(|id| member(*id, true)).collect();
    all.extend(others.iter().map(|id| member(*id, false)));
    all.sort_by_key(|member| member.id);
    all
}

impl Walk {
    fn new(seed: u64) -> Walk {
        let times = Times::of_failover(std::time::Duration::from_millis(700));
        let mut walk = Walk {
            rng: Rng::new(seed),
            now: 1_000_000_000,
            machines: Vec::new(),
            wire: Vec::new(),
            cut: None,
            agreed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            times,
            talks_one_in: 1 + 100 * (seed % 2),
            leases: 0,
            changes: 0,
        };
        for id in 1..=COPIES {
            let (ballot, log) = (Ballot::default(), Log::behind(Place::default()));
            let raft = walk.start(id, ballot, log.clone(), Index::ZERO, 0);
            let fast = walk.rng.between(0, 100_000) as i64 - 50_000;
            walk.machines.push(Machine {
                raft,
                ballot,
                log,
                agreed: Index::ZERO,
                writing: None,
                fast,
                has_led: Term(0),
            });
        }
        walk
    }

    fn start(&mut self, id: u64, ballot: Ballot, log: Log, agreed: Index, now: u64) -> Raft {
        let config = (Index::ZERO, Config::of(members(&[1, 2, 3], &[])));
        let chance = self.rng.next_u64();
        Raft::new(
            Start { id: CopyId(id), ballot, config, log, agreed, times: self.times, chance, kept_weight: 64 << 20 },
            now,
        )
    }

    fn local(&self, at: usize) -> u64 {
        self.now.saturating_add_signed(self.now as i64 / 1_000_000 * self.machines[at].fast)
    }

    fn end_write(&mut self, at: usize) {
        let Machine { writing, ballot, log, agreed, .. } = &mut self.machines[at];
        let Some(work) = writing.take() else { return };
        *ballot = work.ballot.unwrap_or(*ballot);
        log.cut_from(work.before.index.next());
        assert!(work.entries.is_empty() || log.last() == work.before, "a write must follow the last durable entry");
        work.entries.into_iter().for_each(|entry| _ = log.push(entry));
        *agreed = work.agreed.min(log.last_index());
    }

    fn step(&mut self) {
        let at = self.rng.index(self.machines.len());
        let now = self.local(at);
        let raft = &mut self.machines[at].raft;
        match self.rng.below(100) {
            0..40 => self.deliver(),
            40..55 => {
                if self.machines[at].writing.is_none() {
                    self.machines[at].writing = self.machines[at].raft.take_work();
                }
            }
            55..75 => {
                if self.machines[at].writing.is_some() {
                    self.end_write(at);
                    self.machines[at].raft.written(now);
                }
            }
            75..84 => raft.tick(now),
            84..90 => self.now += self.rng.between(0, 30_000_000),
            90..94 if self.rng.one_in(self.talks_one_in) => {
                let bytes = self.rng.next_u64().to_le_bytes();
                // Rejected unless this replica is the leader.
                let _ = raft.propose(now, raft.term(), Payload::Data(bytes.as_slice().into()));
            }
            94 => drop(raft.hand_over(now, raft.term(), None)),
            95 => self.change(at, now),
            96 if self.rng.one_in(4) => self.crash(at, now),
            97 if self.rng.one_in(20) => {
                let (from, to) = (CopyId(self.rng.between(1, 3)), CopyId(self.rng.between(1, 3)));
                self.cut = Some((from, to)).filter(|_| self.rng.coin());
            }
            _ => {
                let through = Index(self.rng.below(raft.agreed().0 + 1));
                raft.let_go(through, Index(u64::MAX));
            }
        }
        self.collect(at);
    }

    fn deliver(&mut self) {
        if self.wire.is_empty() {
            return;
        }
        // Mostly in the order of sending.
        let which = if self.rng.one_in(4) { self.rng.index(self.wire.len()) } else { 0 };
        let (from, to, message) = self.wire[which].clone();
        if !self.rng.one_in(10) {
            self.wire.remove(which);
        }
        let at = (to.0 - 1) as usize;
        if !self.rng.one_in(20) && self.cut != Some((from, to)) {
            let now = self.local(at);
            self.machines[at].raft.step(now, from, message);
            self.collect(at);
        }
    }

    fn change(&mut self, at: usize, now: u64) {
        let raft = &mut self.machines[at].raft;
        let known: Vec<u64> = raft.config().members.iter().map(|member| member.id.0).collect();
        let (voters, others): (Vec<u64>, Vec<u64>) =
            (1..=COPIES).partition(|id| known.contains(id) && !self.rng.one_in(3));
        self.changes += u64::from(raft.change(now, raft.term(), members(&voters, &others)).is_ok());
    }

    fn crash(&mut self, at: usize, now: u64) {
        if self.rng.coin() {
            self.end_write(at);
        }
        self.machines[at].writing = None;
        let (ballot, log, agreed) = (self.machines[at].ballot, self.machines[at].log.clone(), self.machines[at].agreed);
        self.machines[at].raft = self.start(at as u64 + 1, ballot, log, agreed, now);
    }

    /// Collects a replica's outgoing messages, and checks the safety invariants.
    fn collect(&mut self, at: usize) {
        let now = self.local(at);
        let machine = &mut self.machines[at];
        let id = machine.raft.id();
        assert_eq!(machine.raft.broken(), None);
        self.wire.extend(machine.raft.take_sends().into_iter().map(|(to, message)| (id, to, message)));
        if self.wire.len() > 60 {
            self.wire.drain(..20);
        }
        let raft = &machine.raft;
        for index in (raft.log().before().index.0 + 1..=raft.agreed().0).map(Index) {
            let entry = raft.log().entry(index).expect("committed entries are in the log");
            let first = self.agreed.entry(index).or_insert_with(|| entry.clone());
            assert_eq!(first, entry, "replica {id} has a different entry {index} than the committed one");
        }
        let Some(term) = raft.leads() else { return };
        assert_eq!(*self.leaders.entry(term).or_insert(id), id, "two replicas are leader in term {term}");
        if machine.has_led != term {
            machine.has_led = term;
            for (index, entry) in self.agreed.range(raft.log().before().index.next()..) {
                assert_eq!(
                    raft.log().entry(*index),
                    Some(entry),
                    "replica {id} is leader without the committed entry {index}"
                );
            }
        }
        if raft.leads() == Some(term) && now < raft.lease_until(now) {
            self.leases += 1;
            let newest = self.agreed.values().next_back().map(|entry| entry.term);
            assert!(newest <= Some(term), "replica {id} holds a lease in term {term}, but {newest:?} has committed an entry");
        }
    }
}

/// Runs a walk of `steps` steps for each seed. Returns the totals of committed entries, terms with
/// a leader, valid lease checks and membership changes.
fn walk(seeds: std::ops::Range<u64>, steps: u64) -> [u64; 4] {
    let mut sum = [0; 4];
    for seed in seeds {
        let mut walk = Walk::new(seed);
        let walked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| (0..steps).for_each(|_| walk.step())));
        assert!(walked.is_ok(), "seed {seed}");
        let shown = [walk.agreed.len() as u64, walk.leaders.len() as u64, walk.leases, walk.changes];
        sum.iter_mut().zip(shown).for_each(|(sum, shown)| *sum += shown);
    }
    sum
}

#[test]
fn no_walk_breaks_what_is_agreed() {
    let seeds = std::env::var("WALKS").ok().and_then(|walks| walks.parse().ok()).unwrap_or(300);
    let [agreed, leads, leases, changes] = walk(0..seeds, 5_000);
    println!("{seeds} walks: {agreed} entries, {leads} leaders, {leases} lease checks, {changes} membership changes");
    assert!(agreed > seeds && leads > seeds && leases > seeds && changes > 0);
}

/// The walks find planted bugs. Rarer schedules are left to the full simulation
/// (`tests/sim/planted.rs`).
#[test]
fn walks_find_each_mistake() {
    use corering_base::canary::{Canary, plant};
    let all = [Canary::CountSelfEarly, Canary::HaveBeforeDisk, Canary::KeepConflict];
    for canary in all {
        plant(Some(canary));
        let found = (0..20_000).find(|seed| std::panic::catch_unwind(|| walk(*seed..*seed + 1, 5_000)).is_err());
        plant(None);
        println!("{canary:?}: found by walk {found:?}");
        assert!(found.is_some(), "{canary:?}");
    }
}
