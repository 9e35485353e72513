//! Randomized test of both algorithms: random walks through the states of five replicas.
//!
//! Without disks, tasks or sockets it runs a million steps a second, where the full simulation runs
//! thousands. Messages are lost, duplicated and delayed without bound, writes complete at any time,
//! replicas crash at any step, clocks drift by up to 5 %, and the membership changes.
//!
//! Then the faults end, often in the middle of a membership change, and as many replicas stop as the
//! quorums allow. The others must commit a new entry within [`RECOVERY_MAX`].

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use corering_runtime::peers::NodeId;
use corering_simulator::Rng;

use super::timeouts::MS;
use super::*;
use crate::{Member, Members};

const REPLICAS: u64 = 5;
const STEPS: u64 = 5_000;
/// Five election timeouts. A leader that was cut off, a slow vote, a candidate with outdated
/// members, and a leader that finds itself demoted can each cost one before the last election.
const RECOVERY_MAX: u64 = 3_500 * MS;

/// A replica with its durable state.
struct SimReplica {
    raft: Consensus,
    hard_state: HardState,
    log: RaftLog,
    commit_index: LogIndex,
    in_flight: Option<WriteRequest>,
    /// Clock drift, in parts per million.
    drift_ppm: i64,
    last_led_term: Term,
}

struct Walk {
    algorithm: Algorithm,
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
    retained_bytes_max: u64,
    /// The last membership that took effect for good, and all that were proposed since.
    memberships: Vec<Membership>,
    /// Hashes all messages.
    trace: DefaultHasher,
    coverage: Coverage,
}

#[derive(Default, Debug)]
struct Coverage {
    entries: u64,
    leaders: u64,
    lease_checks: u64,
    membership_changes: u64,
    disk_reads: u64,
    /// Elections won by a replica that had to fetch entries.
    adoptions: u64,
    recoveries_during_change: u64,
    recovery_ms_max: u64,
}

pub(super) fn members(voters: &[u64], learners: &[u64]) -> Members {
    let member =
        |id: u64, votes| Member { id: ReplicaId(id), node: NodeId(id as u16), is_voter: votes, metadata: [].into() };
    let mut all: Members = voters.iter().map(|id| member(*id, true)).collect();
    all.extend(learners.iter().map(|id| member(*id, false)));
    all.sort_by_key(|member| member.id);
    all
}

impl Walk {
    fn new(algorithm: Algorithm, seed: u64, coverage: Coverage) -> Walk {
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
            algorithm,
            retained_bytes_max: if seed.is_multiple_of(3) { 0 } else { 64 << 20 },
            memberships: vec![Membership::new(members(&[1, 2, 3], &[]))],
            trace: DefaultHasher::new(),
            coverage,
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

    fn start(&mut self, id: u64, hard_state: HardState, log: RaftLog, commit_index: LogIndex, now: u64) -> Consensus {
        let config = (LogIndex::ZERO, Membership::new(members(&[1, 2, 3], &[])));
        let seed = self.rng.next_u64();
        let mut raft = Consensus::new(
            InitialState {
                id: ReplicaId(id),
                hard_state,
                config,
                log,
                commit_index,
                timeouts: self.timeouts,
                seed,
                retained_bytes_max: self.retained_bytes_max,
                algorithm: self.algorithm,
                feature_level: FeatureLevel::CURRENT,
            },
            now,
        )
        .unwrap();
        raft.set_on_disk_after(Some(LogIndex::ZERO));
        raft
    }

    fn local_time(&self, at: usize) -> u64 {
        self.now.saturating_add_signed(self.now as i64 / 1_000_000 * self.replicas[at].drift_ppm)
    }

    fn complete_write(&mut self, at: usize) {
        let SimReplica { in_flight, hard_state, log, commit_index, .. } = &mut self.replicas[at];
        let Some(request) = in_flight.take() else { return };
        *hard_state = request.hard_state.unwrap_or(*hard_state);
        // Like the store, which saves the commit index only with entries.
        if request.entries.is_empty() {
            return;
        }
        log.truncate_from(request.prev.index.next());
        assert!(log.last() == request.prev, "a write must follow the last durable entry");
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
            94 if self.rng.one_in(3) => drop(raft.transfer_leadership(now, raft.term(), None)),
            95 => self.change_members(at, now),
            96 if self.rng.one_in(4) => self.crash(at, now),
            97 if self.rng.one_in(20) => {
                let (from, to) = (ReplicaId(self.rng.between(1, 3)), ReplicaId(self.rng.between(1, 3)));
                self.partition = self.rng.coin().then_some((from, to));
            }
            _ => {
                let through = LogIndex(self.rng.below(raft.commit_index().0 + 1));
                raft.compact_log(through, LogIndex(u64::MAX));
            }
        }
        self.collect_and_check(at);
        if self.network.len() > 60 {
            self.network.drain(..20);
        }
    }

    /// Ends the faults, stops the replicas that no quorum needs, and waits for a new committed entry.
    fn recover(&mut self) {
        let mut is_up = [true; REPLICAS as usize];
        let leader = self.leaders.values().next_back().filter(|_| self.rng.coin()).map(|id| id.0 as usize - 1);
        for at in leader.into_iter().chain((0..REPLICAS).map(|_| self.rng.index(REPLICAS as usize))) {
            is_up[at] = false;
            is_up[at] = !self.memberships.iter().all(|config| config.is_quorum(|id| is_up[id.0 as usize - 1]));
        }
        self.coverage.recoveries_during_change += u64::from(self.memberships.len() > 1);
        if self.rng.one_in(4) {
            (0..is_up.len()).for_each(|at| self.crash(at, self.local_time(at)));
        }
        let (started_at, write) = (self.now, Payload::Data(b"recovered".as_slice().into()));
        while self.committed.values().all(|entry| entry.payload != write) {
            assert!(self.now - started_at <= RECOVERY_MAX, "writes do not resume with {is_up:?} up");
            self.now += 2 * MS;
            let network = std::mem::take(&mut self.network);
            for at in (0..is_up.len()).filter(|at| is_up[*at]) {
                let now = self.local_time(at);
                self.complete_write(at);
                let SimReplica { raft, in_flight, .. } = &mut self.replicas[at];
                raft.on_write_durable(now);
                for (from, _, message) in network.iter().filter(|(_, to, _)| to.0 as usize == at + 1) {
                    raft.step(now, *from, message.clone());
                }
                if now >= raft.next_tick_at() {
                    raft.tick(now);
                    let _ = raft.propose(now, raft.term(), write.clone());
                }
                *in_flight = raft.take_write();
                self.collect_and_check(at);
            }
        }
        self.coverage.recovery_ms_max = self.coverage.recovery_ms_max.max((self.now - started_at) / MS);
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
            let raft = &mut self.replicas[at].raft;
            let is_fetched = matches!(message, Message::Suffix { .. }) && raft.leader_term().is_none();
            raft.step(now, from, message);
            self.coverage.adoptions += u64::from(is_fetched && raft.leader_term().is_some());
            self.collect_and_check(at);
        }
    }

    fn change_members(&mut self, at: usize, now: u64) {
        let raft = &mut self.replicas[at].raft;
        let known: Vec<u64> = raft.config().members.iter().map(|member| member.id.0).collect();
        let (voters, mut learners): (Vec<u64>, Vec<u64>) =
            (1..=REPLICAS).partition(|id| known.contains(id) && !self.rng.one_in(3));
        learners.retain(|_| !self.rng.one_in(5));
        self.coverage.membership_changes +=
            u64::from(raft.change_members(now, raft.term(), members(&voters, &learners)).is_ok());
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
        while let Some((to, index)) = replica.raft.take_disk_read() {
            let prev = LogId { term: replica.log.term_at(index).unwrap(), index };
            let size = replica.log.size_between(index, replica.raft.log().compacted().index);
            replica.raft.send_disk_entries(now, to, prev, replica.log.entries_after(index, size.min(500)));
            self.coverage.disk_reads += 1;
        }
        for (to, message) in replica.raft.take_messages() {
            (id, to, &message).hash(&mut self.trace);
            self.network.push((id, to, message));
        }
        let raft = &replica.raft;
        for index in (raft.log().compacted().index.0 + 1..=raft.commit_index().0).map(LogIndex) {
            let entry = raft.log().entry(index).expect("committed entries are in the log");
            let first = self.committed.entry(index).or_insert_with(|| entry.clone());
            assert_eq!(first, entry, "replica {id} has a different entry {index} than the committed one");
        }
        let Some(term) = raft.leader_term() else { return };
        assert_eq!(*self.leaders.entry(term).or_insert(id), id, "two replicas are leader in term {term}");
        if !raft.is_changing_members() && self.leaders.keys().next_back() == Some(&term) {
            self.memberships.retain(|config| config == raft.config());
        }
        if !self.memberships.contains(raft.config()) {
            self.memberships.push(raft.config().clone());
        }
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
            self.coverage.lease_checks += 1;
            let newest = self.committed.values().next_back().map(|entry| entry.term);
            assert!(
                newest <= Some(term),
                "replica {id} holds a lease in term {term}, but {newest:?} has committed an entry"
            );
        }
    }
}

/// Runs one walk. Returns the hash of its messages, or `None` if a check failed.
fn walk(algorithm: Algorithm, seed: u64, coverage: &mut Coverage) -> Option<u64> {
    let mut walk = Walk::new(algorithm, seed, std::mem::take(coverage));
    let walked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        (0..STEPS).for_each(|_| walk.step());
        walk.recover();
    }));
    *coverage = walk.coverage;
    coverage.entries += walk.committed.len() as u64;
    coverage.leaders += walk.leaders.len() as u64;
    walked.ok().map(|()| walk.trace.finish())
}

fn seeds() -> u64 {
    std::env::var("WALKS").ok().and_then(|walks| walks.parse().ok()).unwrap_or(300)
}

#[test]
fn random_walks_are_safe_and_writes_resume_after_them() {
    for algorithm in Algorithm::ALL {
        let (seeds, mut seen) = (seeds(), Coverage::default());
        let failed: Vec<u64> = (0..seeds).filter(|seed| walk(algorithm, *seed, &mut seen).is_none()).take(5).collect();
        println!("{seeds} walks of {algorithm}: {seen:?}");
        assert!(failed.is_empty(), "{algorithm}: seeds {failed:?}");
        assert!(seen.entries > seeds && seen.leaders > seeds && seen.lease_checks > seeds);
        assert!(seen.membership_changes > 0 && seen.recoveries_during_change > 0 && seen.disk_reads > 0);
        assert_eq!(seen.adoptions > 0, algorithm == Algorithm::Paxos);
    }
}

#[test]
fn a_seed_replays_exactly() {
    for algorithm in Algorithm::ALL {
        let trace = |seed| walk(algorithm, seed, &mut Coverage::default()).unwrap();
        (0..seeds() / 20).for_each(|seed| assert_eq!(trace(seed), trace(seed), "{algorithm}: seed {seed}"));
        assert_ne!(trace(0), trace(1));
    }
}

/// Rarer schedules are left to `scenarios.rs` and the full simulation (`tests/sim/planted.rs`).
#[test]
fn random_walks_find_each_planted_bug() {
    use corering_base::canary::plant;
    // Paxos does not need a demoted voter as a candidate, because the others fetch its log.
    let raft = [Canary::RetireBeforeCommit, Canary::VoteWithoutCommit];
    for (algorithm, own) in [(Algorithm::Raft, &raft[..]), (Algorithm::Paxos, &[Canary::KeepOwnLog])] {
        for &canary in [Canary::CountSelfEarly, Canary::AcceptAppendBeforeDisk, Canary::KeepConflict].iter().chain(own)
        {
            plant(Some(canary));
            let found = (0..seeds()).find(|seed| walk(algorithm, *seed, &mut Coverage::default()).is_none());
            plant(None);
            println!("{algorithm}, {canary:?}: found by walk {found:?}");
            assert!(found.is_some(), "{algorithm}: {canary:?}");
        }
    }
}
