//! The leader crashes while it replaces a voter, and only the demoted replica has the last entry of
//! the membership change.
//!
//! This runs on the state machine alone, since the window is a single message.

use corering_engine::raft::protocol::{
    Consensus, Entry, HardState, InitialState, Membership, Message, Payload, RaftLog, Timeouts,
};
use corering_engine::raft::{FeatureLevel, LogId, LogIndex, Member, Members, ReplicaId};
use corering_engine::runtime::peers::NodeId;

use crate::consensus::{algorithm_of, options};
use crate::support::for_each_seed;

pub const SEEDS: u64 = 8;
const STEP_NS: u64 = 10_000_000;
const LEADER: u64 = 1;
const DEMOTED: u64 = 3;
const PROMOTED: u64 = 4;

fn members(learner: u64) -> Members {
    (1..=4)
        .map(|id| Member { id: ReplicaId(id), node: NodeId(id as u16), is_voter: id != learner, metadata: [].into() })
        .collect()
}

/// Completes writes and delivers messages until nothing is left.
fn exchange(replicas: &mut [Consensus], now: u64, arrives: impl Fn(ReplicaId, ReplicaId, &Message) -> bool) {
    loop {
        let mut messages = Vec::new();
        for replica in replicas.iter_mut() {
            while replica.take_write().is_some() {
                replica.on_write_durable(now);
            }
            messages.extend(replica.take_messages().into_iter().map(|(to, message)| (replica.id(), to, message)));
        }
        if messages.is_empty() {
            return;
        }
        for (from, to, message) in messages.into_iter().filter(|(from, to, message)| arrives(*from, *to, message)) {
            replicas[to.0 as usize - 1].step(now, from, message);
        }
    }
}

fn leaves_joint_consensus(message: &Message) -> bool {
    let is_last = |entry: &Entry| matches!(&entry.payload, Payload::Membership(config) if config.outgoing.is_none());
    matches!(message, Message::AppendEntries { entries, .. } if entries.iter().any(is_last))
}

pub fn run(seed: u64) -> Result<(), String> {
    let start = |id| InitialState {
        id: ReplicaId(id),
        algorithm: algorithm_of(seed),
        feature_level: FeatureLevel::CURRENT,
        hard_state: HardState::default(),
        config: (LogIndex::ZERO, Membership::new(members(PROMOTED))),
        log: RaftLog::starting_after(LogId::default()),
        commit_index: LogIndex::ZERO,
        timeouts: Timeouts::from_failover(options().failover),
        seed: seed << 8 | id,
        retained_bytes_max: 0,
    };
    let mut replicas: Vec<Consensus> = (1..=4).map(|id| Consensus::new(start(id), 0).unwrap()).collect();
    let mut times = (1..).map(|step| step * STEP_NS);
    for now in times.by_ref().take(100) {
        replicas[LEADER as usize - 1].tick(now);
        exchange(&mut replicas, now, |_, _, _| true);
    }
    let (now, leader) = (times.next().expect("the iterator is endless"), &mut replicas[LEADER as usize - 1]);
    let joint = leader.change_members(now, leader.term(), members(DEMOTED)).map_err(|refused| refused.to_string())?;
    exchange(&mut replicas, now, |_, to, message| to.0 == DEMOTED || !leaves_joint_consensus(message));
    let lengths: Vec<u64> = replicas.iter().map(|replica| replica.log().last_index().0 - joint.index.0).collect();
    assert_eq!(lengths, [1, 0, 1, 0]);
    for now in times.take(1_000) {
        replicas[1..].iter_mut().for_each(|replica| replica.tick(now));
        exchange(&mut replicas, now, |from, to, _| from.0 != LEADER && to.0 != LEADER);
        if let Some(leader) = replicas[1..].iter().find(|replica| replica.leader_term().is_some()) {
            assert!(leader.id().0 != DEMOTED && leader.commit_index() > joint.index.next());
            assert_eq!(*leader.config(), Membership::new(members(DEMOTED)));
            return Ok(());
        }
    }
    Err("no leader is elected within 10 s".to_owned())
}

#[test]
fn a_demoted_voter_completes_the_change_that_only_it_has() {
    for_each_seed(0..SEEDS, run);
}
