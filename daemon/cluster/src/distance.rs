//! Links that work, but whose round trips are too long for `failover`.
//!
//! The leader knows its own from the heartbeats. The followers time their health checks of each other.

use std::collections::BTreeSet;
use std::time::Duration;

use corering_engine::raft::RaftGroup as _;
use corering_engine::raft::protocol::Timeouts;
use corering_engine::runtime::peers::NodeId;

use super::health::nodes_where;
use super::node::Node;
use super::node_info::may_vote;
use super::tls::Fingerprint;

pub(crate) const IS_DISTANT: &str = "has a round trip of over a third of `failover`";
/// Fewer may be due to a lost packet or a busy machine.
const SLOW_CHECKS_MIN: u32 = 3;

/// The [distant nodes](corering_groups::Groups::distant_nodes) that may vote.
pub(crate) fn distant_nodes(node: &Node) -> Vec<NodeId> {
    let distant = node.groups.distant_nodes();
    if distant.is_empty() {
        return distant;
    }
    let members = node.root_group.status().members.into_iter();
    members.filter(|it| distant.contains(&it.node) && (it.is_voter || may_vote(it))).map(|it| it.node).collect()
}

/// Records how long a health check took to connect: a round trip for TCP, and one for TLS.
pub(crate) fn record_connect_time(node: &Node, key: &Fingerprint, time: Duration) {
    let is_slow = time / 2 > Duration::from_nanos(Timeouts::from_failover(node.failover).round_trip_max());
    node.peers.update_peer(key, |peer| peer.slow_checks = if is_slow { peer.slow_checks.saturating_add(1) } else { 0 });
}

/// The nodes to which this one keeps connecting slowly.
pub(crate) fn slow_peers(node: &Node) -> Vec<NodeId> {
    nodes_where(node, |peer| peer.slow_checks >= SLOW_CHECKS_MIN && peer.unreachable.is_none())
}

/// At the leader: the slow links between nodes that may vote and that are near to it, lower node first.
pub(crate) fn slow_links(node: &Node) -> Vec<(NodeId, NodeId)> {
    let (status, mut links) = (node.root_group.status(), BTreeSet::new());
    if status.leader != Some(status.id) {
        return Vec::new();
    }
    for (number, info) in node.peers.others() {
        let peer = node.peers.peer(&info.key);
        if let Some(one) = number.filter(|_| peer.unreachable.is_none()) {
            links.extend(peer.slow_peers.iter().map(|other| (one.min(*other), one.max(*other))));
        }
    }
    let distant = node.root_group.distant_replicas();
    let near = status.members.iter().filter(|it| it.id != status.id && !distant.contains(&it.id));
    let is_near = |number| near.clone().any(|it| it.node == number && (it.is_voter || may_vote(it)));
    links.retain(|(one, other)| is_near(*one) && is_near(*other));
    Vec::from_iter(links)
}
