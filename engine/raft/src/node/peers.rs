//! Tracks peers from their frames, and transfers leadership away from a slow disk.

use corering_base::canary::{Canary, planted};
use corering_runtime::Clock;
use corering_runtime::peers::NodeId;

use super::{Shared, State};
use crate::CopyId;
use crate::format::peer::Frame;
use crate::protocol::{Message, Times};

pub(super) struct Peer {
    /// The node that its frames come from.
    pub node: NodeId,
    /// When its last frame arrived, by the boot clock.
    pub heard_at: u64,
    /// From its last heartbeat reply; zero: not reported.
    write_ns: u64,
    silence_ns: u64,
}

impl Shared {
    pub(super) fn note_frame(&self, state: &mut State, now: u64, node: NodeId, frame: &Frame) {
        let peer = state.peers.entry(frame.from).or_insert(Peer { node, heard_at: now, write_ns: 0, silence_ns: 0 });
        (peer.node, peer.heard_at) = (node, now);
        let Message::Follow { silence, .. } = frame.message else { return };
        peer.write_ns = frame.write_ns;
        let is_new = std::mem::replace(&mut peer.silence_ns, silence) != silence && silence != 0;
        if is_new && silence != Times::of_failover(self.options.failover).silence {
            let (failover_ms, own_failover_ms) = (silence / 500_000, self.options.failover.as_millis());
            tracing::warn!(%node, failover_ms, own_failover_ms, "`failover` differs between nodes; leases use the shorter one");
        }
    }

    /// A leader with a slow disk transfers leadership if a voter's disk is much faster.
    pub(super) fn check_disk(&self, state: &mut State, now: u64) {
        let State { raft, disk, peers, .. } = state;
        let monotonic = self.clock.monotonic_ns();
        let is_slow = disk.is_slow(monotonic);
        raft.set_slow(now, is_slow);
        let Some(lead) = raft.lead().filter(|lead| is_slow && !lead.is_handing_over()) else { return };
        let is_faster = |id: &CopyId| {
            let is_faster = peers.get(id).is_some_and(|peer| disk.is_much_slower_than(monotonic, peer.write_ns));
            is_faster || planted(Canary::TransferToSlowDisk)
        };
        let mut faster: Vec<_> = lead.matched().filter(|(id, _)| is_faster(id)).collect();
        faster.sort_by_key(|(_, matched)| std::cmp::Reverse(*matched));
        // A transfer to a learner or to an unreachable replica is rejected.
        let term = raft.term();
        if let Some((to, _)) = faster.into_iter().find(|(id, _)| raft.hand_over(now, term, Some(*id)).is_ok()) {
            tracing::warn!(%to, "this node's disk is slow; transferring leadership to a replica with a faster disk");
        }
    }
}
