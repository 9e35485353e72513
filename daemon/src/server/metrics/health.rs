//! Whether the server is ready and takes writes. No answer here waits for a shard or the disk.

use corering_cluster::node::Node;
use corering_cluster::node_info::NodeInfo;
use corering_cluster::status::{Cluster as _, ClusterReport};

use super::MetricSources;
use crate::connection::shared::Shared;

/// Whether a client would be served now.
pub(super) fn is_ready(sources: &MetricSources) -> bool {
    !has_faulty_disk(sources)
        && match &sources.node {
            Some((node, _)) => {
                node.upgrade().is_some_and(|node| node.report().leader().is_some() && !misses_leader(&node))
            }
            None => {
                sources.server.upgrade().is_some_and(|it| !it.services.is_stopping() && !it.replica.is_incomplete())
            }
        }
}

/// Its heartbeats may still arrive.
fn misses_leader(node: &Node) -> bool {
    let own = node.groups.own_node();
    let Some(leader) = node.elected_leader().filter(|leader| Some(leader.node) != own) else { return false };
    let peer = NodeInfo::from_member(&leader).map(|info| node.peers.peer(&info.key));
    own.is_some_and(|own| node.groups.broken_links().contains(&(own, leader.node)))
        || peer.is_some_and(|peer| peer.omits_links && peer.unreachable.is_some())
}

/// Any thread of such a server may come to wait for the disk, and hold a shard meanwhile.
pub(super) fn has_faulty_disk(sources: &MetricSources) -> bool {
    match &sources.node {
        Some((node, _)) => node.upgrade().is_some_and(|node| node.groups.disk_fault().is_some()),
        None => sources.disk.upgrade().is_some_and(|disk| disk.is_faulty()),
    }
}

pub(super) fn has_busy_script(sources: &MetricSources) -> bool {
    let shared = sources.server.upgrade().or_else(|| sources.clients.upgrade());
    shared.is_some_and(|shared| shared.scripts.busy.is_over_threshold())
}

pub(super) fn server_refuses_writes(sources: &MetricSources, server: &Shared) -> bool {
    has_faulty_disk(sources) || server.stats.refuses_writes() || server.replica.stop_cause().is_some()
}

/// `serving` is set at the only group's leader, and at every node of a grown cluster.
pub(super) fn cluster_refuses_writes(node: &Node, report: &ClusterReport, serving: Option<&Shared>) -> bool {
    let Some(leader) = node.elected_leader().as_ref().and_then(NodeInfo::from_member) else { return true };
    let leader = node.peers.peer(&leader.key);
    let is_full = serving.map_or(leader.refuses_writes, |shared| {
        shared.stats.refuses_writes() && (report.groups.is_empty() || report.totals.led > 0)
    });
    is_full || misses_leader(node) || report.are_writes_stopped || report.totals.leaderless > 0
}
