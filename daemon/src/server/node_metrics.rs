//! Gauges of a cluster node that has no serving engine to report them.

use corering_cluster::members;
use corering_cluster::node::Node;
use corering_cluster::node_info::NodeInfo;
use corering_cluster::transfer::{SnapshotTransfer, TransferProgress};
use corering_engine::raft::RaftGroup as _;

/// Returns the name, help text and value of each gauge. `follower` is set unless the node is
/// serving. `transfer` is the snapshot that it is receiving.
pub fn gauges(follower: Option<&Node>, transfer: Option<&SnapshotTransfer>) -> Vec<(&'static str, &'static str, u64)> {
    let receiving = u64::from(transfer.is_some());
    let mut gauges =
        vec![("corering_cluster_receiving_snapshot", "1 while this node is joining or being rebuilt.", receiving)];
    if let Some(TransferProgress { bytes_done: done, bytes_total: total }) = transfer.map(SnapshotTransfer::progress) {
        gauges.push(("corering_cluster_snapshot_received_bytes", "Bytes of the snapshot received so far.", done));
        gauges.push(("corering_cluster_snapshot_bytes", "Expected size of the snapshot.", total));
    }
    if let Some(node) = follower {
        let leader = members::leader(&node.root_group.status()).and_then(NodeInfo::from_member);
        let refuses = leader.is_none_or(|leader| node.peers.peer(&leader.key).refuses_writes);
        let help = "1 while the leader rejects writes because a disk is full, or no leader is known.";
        gauges.push(("corering_refuses_writes", help, refuses.into()));
    }
    gauges
}
