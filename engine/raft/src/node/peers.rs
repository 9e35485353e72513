//! Tracks peers from their frames, and transfers leadership away from a slow disk.

use corering_base::canary::{Canary, planted};
use corering_runtime::Clock;
use corering_runtime::peers::NodeId;

use super::{NodeShared, NodeState};
use crate::disk_health::FAULTY_WRITE_NS;
use crate::format::peer::Frame;
use crate::protocol::{Message, Timeouts};
use crate::{FeatureLevel, ReplicaId};

pub(super) struct Peer {
    /// The node that its frames come from.
    pub node: NodeId,
    /// When its last frame arrived, by the boot clock.
    pub heard_at: u64,
    /// From its last heartbeat reply; zero: not reported.
    write_ns: u64,
    no_vote_ns: u64,
    build_level: FeatureLevel,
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

    pub(super) fn record_frame(&self, state: &mut NodeState, now: u64, node: NodeId, frame: &Frame) {
        self.raise_feature_level(state, frame.group_level);
        let build_level = frame.build_level;
        let peer = state.peers.entry(frame.from).or_insert(Peer {
            node,
            heard_at: now,
            write_ns: 0,
            no_vote_ns: 0,
            build_level,
        });
        (peer.node, peer.heard_at, peer.build_level) = (node, now, build_level);
        let Message::HeartbeatReply { no_vote, .. } = frame.message else { return };
        peer.write_ns = frame.write_ns;
        let is_new = std::mem::replace(&mut peer.no_vote_ns, no_vote) != no_vote && no_vote != 0;
        if is_new && no_vote != Timeouts::from_failover(self.options.failover).election_min {
            let (failover_ms, own_failover_ms) = (no_vote / 500_000, self.options.failover.as_millis());
            tracing::warn!(%node, failover_ms, own_failover_ms, "`failover` differs between nodes; leases use the shorter one");
        }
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
