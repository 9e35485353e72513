//! Tracks peers from their frames, and transfers leadership away from a slow disk.

use corering_base::canary::{Canary, planted};
use corering_runtime::Clock;
use corering_runtime::peers::NodeId;

use super::{NodeShared, NodeState};
use crate::disk_health::FAULTY_WRITE_NS;
use crate::format::peer::Frame;
use crate::protocol::{Message, Timeouts};
use crate::{FeatureLevel, ReplicaId, Term};

pub(super) struct Peer {
    /// The node that its frames come from.
    pub node: NodeId,
    /// When its last frame arrived, by the boot clock.
    pub heard_at: u64,
    /// From its last heartbeat reply; zero: not reported.
    write_ns: u64,
    no_vote_ns: u64,
    build_level: FeatureLevel,
    /// The term and the send time of the latest heartbeat that it has sent, and of the latest that it has answered.
    sent: (Term, u64),
    answered: (Term, u64),
}

impl Peer {
    /// Returns false for a heartbeat or reply that is a duplicate, or that a later one has overtaken.
    fn advance(&mut self, message: &Message, now: u64) -> bool {
        let (latest, round) = match *message {
            Message::Heartbeat { term, sent_at, .. } => (&mut self.sent, (term, sent_at)),
            // The heartbeat may be from before a reboot.
            Message::HeartbeatReply { term, sent_at, .. } => (&mut self.answered, (term, sent_at.min(now))),
            _ => return true,
        };
        std::mem::replace(latest, round.max(*latest)) < round
    }
}

impl NodeShared {
    /// Rejects the frame of a replica that cannot be in one group with this one.
    pub(super) fn check_sender(&self, state: &NodeState, frame: &Frame) -> Result<(), String> {
        if frame.algorithm != self.algorithm {
            Err(format!("the sender uses {}, and this node uses {}", frame.algorithm, self.algorithm))
        } else if frame.build_level < state.raft.feature_level() {
            Err("the sender runs an older release than the cluster was upgraded to".to_owned())
        } else if frame.group_level > FeatureLevel::CURRENT {
            Err("the cluster was upgraded to a newer release than this node runs".to_owned())
        } else {
            Ok(())
        }
    }

    /// A leader raises the group's level to the lowest that its members have reported.
    pub(super) fn check_feature_level(&self, state: &mut NodeState) {
        if state.raft.feature_level() == FeatureLevel::CURRENT || state.raft.is_changing_members() {
            return;
        }
        let others = state.raft.config().members.iter().filter(|member| member.id != self.id);
        let levels = others.map(|member| state.peers.get(&member.id).map(|peer| peer.build_level).unwrap_or_default());
        let lowest = levels.fold(FeatureLevel::CURRENT, Ord::min);
        self.raise_feature_level(state, lowest);
    }

    fn raise_feature_level(&self, state: &mut NodeState, level: FeatureLevel) {
        if level > state.raft.feature_level() {
            state.raft.raise_feature_level(level);
            self.wake_writer.set();
        }
    }

    /// Returns false if what the frame says about its sender is out of date.
    pub(super) fn record_frame(&self, state: &mut NodeState, now: u64, node: NodeId, frame: &Frame) -> bool {
        self.raise_feature_level(state, frame.group_level);
        let build_level = frame.build_level;
        let peer = state.peers.entry(frame.from).or_insert(Peer {
            node,
            heard_at: now,
            write_ns: 0,
            no_vote_ns: 0,
            build_level,
            sent: Default::default(),
            answered: Default::default(),
        });
        (peer.node, peer.heard_at, peer.build_level) = (node, now, build_level);
        if !peer.advance(&frame.message, now) {
            return false;
        }
        let Message::HeartbeatReply { no_vote, .. } = frame.message else { return true };
        peer.write_ns = frame.write_ns;
        let is_new = std::mem::replace(&mut peer.no_vote_ns, no_vote) != no_vote && no_vote != 0;
        if is_new && no_vote != Timeouts::from_failover(self.options.failover).election_min {
            let (failover_ms, own_failover_ms) = (no_vote / 500_000, self.options.failover.as_millis());
            tracing::warn!(%node, failover_ms, own_failover_ms, "`failover` differs between nodes; leases use the shorter one");
        }
        true
    }

    pub(super) fn faulty_disks(&self, state: &NodeState) -> Vec<ReplicaId> {
        let is_faulty = |id: &ReplicaId| match state.peers.get(id) {
            _ if *id == self.id => state.disk.probe.is_faulty(self.clock.monotonic_ns()),
            Some(peer) => peer.write_ns == FAULTY_WRITE_NS && state.raft.leader_term().is_some(),
            None => false,
        };
        state.raft.config().members.iter().map(|member| member.id).filter(is_faulty).collect()
    }

    /// A leader with a slow disk transfers leadership if a voter's disk is much faster.
    pub(super) fn check_disk(&self, state: &mut NodeState, now: u64) {
        let NodeState { raft, disk, peers, .. } = state;
        let monotonic = self.clock.monotonic_ns();
        let is_slow = disk.is_slow(monotonic);
        raft.set_disk_slow(now, is_slow);
        let Some(leader_state) = raft.leader_state().filter(|leader_state| is_slow && !leader_state.is_transferring())
        else {
            return;
        };
        let is_faster = |id: &ReplicaId| {
            let is_faster = peers.get(id).is_some_and(|peer| disk.is_much_slower_than(monotonic, peer.write_ns));
            is_faster || planted(Canary::TransferToSlowDisk)
        };
        let mut faster: Vec<_> = leader_state.match_indexes().filter(|(id, _)| is_faster(id)).collect();
        faster.sort_by_key(|(_, match_index)| std::cmp::Reverse(*match_index));
        // A transfer to a learner or to an unreachable replica is rejected.
        let term = raft.term();
        if let Some((to, _)) = faster.into_iter().find(|(id, _)| raft.transfer_leadership(now, term, Some(*id)).is_ok())
        {
            tracing::warn!(%to, "this node's disk is slow; transferring leadership to a replica with a faster disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogIndex;

    #[test]
    fn only_the_latest_heartbeat_and_reply_describe_a_peer() {
        let (heard_at, write_ns, no_vote_ns, build_level, sent, answered) = Default::default();
        let mut peer = Peer { node: NodeId(1), heard_at, write_ns, no_vote_ns, build_level, sent, answered };
        let (commit_index, needed_after) = (LogIndex::ZERO, LogIndex::ZERO);
        for (term, sent_at, is_current) in [(1, 5, true), (1, 5, false), (1, 3, false), (1, 4, false), (2, 1, true)] {
            let term = Term(term);
            assert_eq!(peer.advance(&Message::Heartbeat { term, sent_at, commit_index, needed_after }, 9), is_current);
            assert_eq!(peer.advance(&Message::HeartbeatReply { term, sent_at, no_vote: 0 }, 9), is_current);
        }
        for (sent_at, now) in [(1000, 10), (11, 12)] {
            assert!(peer.advance(&Message::HeartbeatReply { term: Term(2), sent_at, no_vote: 0 }, now));
        }
    }
}
