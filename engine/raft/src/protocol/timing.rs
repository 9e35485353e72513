//! Tests how quickly three replicas recover from a split vote and from an outage. Messages and
//! writes take no time.

use corering_runtime::peers::NodeId;

use super::*;
use crate::Member;

struct ThreeReplicas {
    replicas: Vec<Raft>,
    now: u64,
    timeouts: Timeouts,
    /// This replica is down: it neither ticks nor receives.
    down: Option<usize>,
}

impl ThreeReplicas {
    /// All replicas draw the same election timeouts. The last one is down.
    fn new() -> ThreeReplicas {
        let timeouts = Timeouts::from_failover(std::time::Duration::from_millis(700));
        let member =
            |id: u16| Member { id: ReplicaId(id.into()), node: NodeId(id), is_voter: true, metadata: [].into() };
        let start = |id| InitialState {
            id: ReplicaId(id),
            hard_state: HardState::default(),
            config: (LogIndex::ZERO, Membership::new((0..3).map(member).collect())),
            log: RaftLog::starting_after(LogId::default()),
            commit_index: LogIndex::ZERO,
            timeouts,
            seed: 7,
            retained_bytes_max: 0,
        };
        ThreeReplicas { replicas: (0..3).map(|id| Raft::new(start(id), 0)).collect(), now: 0, timeouts, down: Some(2) }
    }

    /// Runs until the condition holds, and returns the elapsed time.
    fn run_until(&mut self, condition: impl Fn(&ThreeReplicas) -> bool) -> u64 {
        let started_at = self.now;
        while !condition(self) {
            assert!(self.now - started_at < 10_000 * MS, "the condition does not hold within 10 s");
            self.now += MS;
            let up: Vec<usize> = (0..3).filter(|at| Some(*at) != self.down).collect();
            up.iter().for_each(|at| self.replicas[*at].tick(self.now));
            while self.exchange(&up) {}
        }
        self.now - started_at
    }

    /// All replicas write, then all messages are delivered. Returns false if there were none.
    fn exchange(&mut self, up: &[usize]) -> bool {
        let mut messages = Vec::new();
        for at in up {
            let replica = &mut self.replicas[*at];
            if replica.take_write().is_some() {
                replica.on_write_durable(self.now);
            }
            messages.extend(
                replica
                    .take_messages()
                    .into_iter()
                    .map(|(to, message)| (ReplicaId(*at as u64), to.0 as usize, message)),
            );
        }
        let has_messages = !messages.is_empty();
        for (from, to, message) in messages.into_iter().filter(|(_, to, _)| up.contains(to)) {
            self.replicas[to].step(self.now, from, message);
        }
        has_messages
    }

    fn has_leader(&self) -> bool {
        self.replicas.iter().any(|replica| replica.leader_term().is_some())
    }
}

#[test]
fn a_split_vote_costs_one_heartbeat_interval() {
    let mut cluster = ThreeReplicas::new();
    cluster.run_until(|cluster| cluster.replicas[..2].iter().all(|replica| replica.term() == Term(1)));
    assert!(!cluster.has_leader(), "both campaigned at the same time");
    assert!(cluster.run_until(ThreeReplicas::has_leader) <= cluster.timeouts.heartbeat_interval);
}

#[test]
fn a_hopeless_pre_vote_prompts_the_up_to_date_replica_to_campaign() {
    let mut cluster = ThreeReplicas::new();
    cluster.replicas[1].push_entry(Entry { term: Term(0), payload: Payload::Noop });
    (cluster.replicas[0].election_timeout, cluster.replicas[1].election_timeout) =
        (cluster.timeouts.election_min, cluster.timeouts.election_max);
    assert!(
        cluster.run_until(|cluster| cluster.replicas[1].leader_term().is_some()) <= cluster.timeouts.election_min + MS
    );
}

#[test]
fn a_returning_replica_catches_up_within_one_heartbeat_interval() {
    for down_ms in [4_000, 4_500] {
        let mut cluster = ThreeReplicas::new();
        cluster.run_until(|cluster| cluster.now >= down_ms * MS);
        assert!(cluster.has_leader());
        cluster.down = None;
        assert!(
            cluster.run_until(|cluster| cluster.replicas[2].durable_index() > LogIndex::ZERO)
                <= cluster.timeouts.heartbeat_interval,
            "{down_ms} ms"
        );
    }
}
