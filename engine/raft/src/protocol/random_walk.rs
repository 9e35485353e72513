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

const REPLICAS: u64 = 5;

/// A replica with its durable state.
struct SimReplica {
    raft: Raft,
    hard_state: HardState,
    log: RaftLog,
    commit_index: LogIndex,
    in_flight: Option<WriteRequest>,
    /// Clock drift, in parts per million.
    drift_ppm: i64,
    last_led_term: Term,
}

struct Walk {
    rng: Rng,
    now: u64,
    replicas: Vec<SimReplica>,
    network: Vec<(ReplicaId, ReplicaId, Message)>,
    /// All messages from the first replica to the second are dropped.
    partition: Option<(ReplicaId, ReplicaId)>,
    committed: BTreeMap<LogIndex, Entry>,
    leaders: BTreeMap<Term, ReplicaId>,
    timeouts: Timeouts,
    /// Only one in this many proposal steps proposes an entry.
    propose_one_in: u64,
    /// Coverage counters: checks of a valid lease, and membership changes.
    leases: u64,
    changes: u64,
}

fn members(voters: &[u64], learners: &[u64]) -> Members {
    let member =
        |id: u64, votes| Member { id: ReplicaId(id), node: NodeId(id as u16), is_voter: votes, metadata: [].into() };
    let mut all: Members = voters.iter().map(|id| member(*id, true)).collect();
    all.extend(learners.iter().map(|id| member(*id, false)));
    all.sort_by_key(|member| member.id);
    all
}

impl Walk {
    fn new(seed: u64) -> Walk {
        let timeouts = Timeouts::from_failover(std::time::Duration::from_millis(700));
        let mut walk = Walk {
            rng: Rng::new(seed),
            now: 1_000_000_000,
            replicas: Vec::new(),
            network: Vec::new(),
            partition: None,
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            timeouts,
            propose_one_in: 1 + 100 * (seed % 2),
            leases: 0,
            changes: 0,
        };
        for id in 1..=REPLICAS {
            let (hard_state, log) = (HardState::default(), RaftLog::starting_after(LogId::default()));
            let raft = walk.start(id, hard_state, log.clone(), LogIndex::ZERO, 0);
            let drift_ppm = walk.rng.between(0, 100_000) as i64 - 50_000;
            walk.replicas.push(SimReplica {
                raft,
                hard_state,
                log,
                commit_index: LogIndex::ZERO,
                in_flight: None,
                drift_ppm,
                last_led_term: Term(0),
            });
        }
        walk
    }

    fn start(&mut self, id: u64, hard_state: HardState, log: RaftLog, commit_index: LogIndex, now: u64) -> Raft {
        let config = (LogIndex::ZERO, Membership::new(members(&[1, 2, 3], &[])));
        let seed = self.rng.next_u64();
        Raft::new(
            InitialState {
                id: ReplicaId(id),
                hard_state,
                config,
                log,
                commit_index,
                timeouts: self.timeouts,
                seed,
                retained_bytes_max: 64 << 20,
            },
            now,
        )
    }

    fn local_time(&self, at: usize) -> u64 {
        self.now.saturating_add_signed(self.now as i64 / 1_000_000 * self.replicas[at].drift_ppm)
    }

    fn complete_write(&mut self, at: usize) {
        let SimReplica { in_flight, hard_state, log, commit_index, .. } = &mut self.replicas[at];
        let Some(request) = in_flight.take() else { return };
        *hard_state = request.hard_state.unwrap_or(*hard_state);
        log.truncate_from(request.prev.index.next());
        assert!(request.entries.is_empty() || log.last() == request.prev, "a write must follow the last durable entry");
        request.entries.into_iter().for_each(|entry| _ = log.push(entry));
        *commit_index = request.commit_index.min(log.last_index());
    }

    fn step(&mut self) {
        let at = self.rng.index(self.replicas.len());
        let now = self.local_time(at);
        let raft = &mut self.replicas[at].raft;
        match self.rng.below(100) {
            0..40 => self.deliver(),
            40..55 => {
                if self.replicas[at].in_flight.is_none() {
                    self.replicas[at].in_flight = self.replicas[at].raft.take_write();
                }
            }
            55..75 => {
                if self.replicas[at].in_flight.is_some() {
                    self.complete_write(at);
                    self.replicas[at].raft.on_write_durable(now);
                }
            }
            75..84 => raft.tick(now),
            84..90 => self.now += self.rng.between(0, 30_000_000),
            90..94 if self.rng.one_in(self.propose_one_in) => {
                let bytes = self.rng.next_u64().to_le_bytes();
                // Rejected unless this replica is the leader.
                let _ = raft.propose(now, raft.term(), Payload::Data(bytes.as_slice().into()));
            }
            94 => drop(raft.transfer_leadership(now, raft.term(), None)),
            95 => self.change_members(at, now),
            96 if self.rng.one_in(4) => self.crash(at, now),
            97 if self.rng.one_in(20) => {
                let (from, to) = (ReplicaId(self.rng.between(1, 3)), ReplicaId(self.rng.between(1, 3)));
                self.partition = Some((from, to)).filter(|_| self.rng.coin());
            }
            _ => {
                let through = LogIndex(self.rng.below(raft.commit_index().0 + 1));
                raft.compact_log(through, LogIndex(u64::MAX));
            }
        }
        self.collect_and_check(at);
    }

    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        // Mostly in the order of sending.
        let which = if self.rng.one_in(4) { self.rng.index(self.network.len()) } else { 0 };
        let (from, to, message) = self.network[which].clone();
        if !self.rng.one_in(10) {
            self.network.remove(which);
        }
        let at = (to.0 - 1) as usize;
        if !self.rng.one_in(20) && self.partition != Some((from, to)) {
            let now = self.local_time(at);
            self.replicas[at].raft.step(now, from, message);
            self.collect_and_check(at);
        }
    }

    fn change_members(&mut self, at: usize, now: u64) {
        let raft = &mut self.replicas[at].raft;
        let known: Vec<u64> = raft.config().members.iter().map(|member| member.id.0).collect();
        let (voters, learners): (Vec<u64>, Vec<u64>) =
            (1..=REPLICAS).partition(|id| known.contains(id) && !self.rng.one_in(3));
        self.changes += u64::from(raft.change_members(now, raft.term(), members(&voters, &learners)).is_ok());
    }

    fn crash(&mut self, at: usize, now: u64) {
        if self.rng.coin() {
            self.complete_write(at);
        }
        self.replicas[at].in_flight = None;
        let (hard_state, log, commit_index) =
            (self.replicas[at].hard_state, self.replicas[at].log.clone(), self.replicas[at].commit_index);
        self.replicas[at].raft = self.start(at as u64 + 1, hard_state, log, commit_index, now);
    }

    /// Collects a replica's outgoing messages, and checks the safety invariants.
    fn collect_and_check(&mut self, at: usize) {
        let now = self.local_time(at);
        let replica = &mut self.replicas[at];
        let id = replica.raft.id();
        assert_eq!(replica.raft.violation(), None);
        self.network.extend(replica.raft.take_messages().into_iter().map(|(to, message)| (id, to, message)));
        if self.network.len() > 60 {
            self.network.drain(..20);
        }
        let raft = &replica.raft;
        for index in (raft.log().compacted().index.0 + 1..=raft.commit_index().0).map(LogIndex) {
            let entry = raft.log().entry(index).expect("committed entries are in the log");
            let first = self.committed.entry(index).or_insert_with(|| entry.clone());
            assert_eq!(first, entry, "replica {id} has a different entry {index} than the committed one");
        }
        let Some(term) = raft.leader_term() else { return };
        assert_eq!(*self.leaders.entry(term).or_insert(id), id, "two replicas are leader in term {term}");
        if replica.last_led_term != term {
            replica.last_led_term = term;
            for (index, entry) in self.committed.range(raft.log().compacted().index.next()..) {
                assert_eq!(
                    raft.log().entry(*index),
                    Some(entry),
                    "replica {id} is leader without the committed entry {index}"
                );
            }
        }
        if raft.leader_term() == Some(term) && now < raft.lease_until(now) {
            self.leases += 1;
            let newest = self.committed.values().next_back().map(|entry| entry.term);
            assert!(
                newest <= Some(term),
                "replica {id} holds a lease in term {term}, but {newest:?} has committed an entry"
            );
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
        let counts = [walk.committed.len() as u64, walk.leaders.len() as u64, walk.leases, walk.changes];
        sum.iter_mut().zip(counts).for_each(|(sum, counts)| *sum += counts);
    }
    sum
}

#[test]
fn random_walks_preserve_raft_safety() {
    let seeds = std::env::var("WALKS").ok().and_then(|walks| walks.parse().ok()).unwrap_or(300);
    let [committed, leaders, leases, changes] = walk(0..seeds, 5_000);
    println!(
        "{seeds} walks: {committed} entries, {leaders} leaders, {leases} lease checks, {changes} membership changes"
    );
    assert!(committed > seeds && leaders > seeds && leases > seeds && changes > 0);
}

/// The walks find planted bugs. Rarer schedules are left to the full simulation
/// (`tests/sim/planted.rs`).
#[test]
fn random_walks_find_each_planted_bug() {
    use corering_base::canary::{Canary, plant};
    let all = [Canary::CountSelfEarly, Canary::AcceptAppendBeforeDisk, Canary::KeepConflict];
    for canary in all {
        plant(Some(canary));
        let found = (0..20_000).find(|seed| std::panic::catch_unwind(|| walk(*seed..*seed + 1, 5_000)).is_err());
        plant(None);
        println!("{canary:?}: found by walk {found:?}");
        assert!(found.is_some(), "{canary:?}");
    }
}
