//! A recovered node, and the nodes that it does not list: those that it has removed, and those that joined after the last
//! entry of its root replica. It learns of them from their health checks.
//!
//! Guards: the two sides do not both go on serving. The node that stops keeps its directory, and is not marked as removed.

use corering_engine::Error;
use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use serde_json::Value;

use crate::control::ControlEvent;
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::tls::Fingerprint;

/// At the only voter of a recovery: remembers an unlisted sender of a health check, so that it gets checks and can object.
pub(crate) fn note_sender(node: &Node, key: &Fingerprint, request: &Value) {
    let peers = &node.peers;
    if peers.node_id_by_key(key).is_none()
        && let Ok(number) = serde_json::from_value(request["node"].clone())
        && let Some(info) = NodeInfo::from_json(&request["about"]).filter(|info| info.key == *key)
        && peers.trusts(key, request)
        && peers.takeovers.has_sole_voter()
    {
        // `corering cluster discard` must find it.
        peers.learn(|identity| {
            if !identity.peers.contains(&info) {
                identity.add_peers(vec![info.clone()]);
            }
        });
        peers.takeovers.note_unlisted(NodeId(number), info);
    }
}

/// Those senders that are still running and unlisted.
pub(crate) fn nodes(node: &Node) -> Vec<(NodeId, NodeInfo)> {
    let mut nodes = node.peers.takeovers.unlisted_nodes();
    nodes.retain(|(_, info)| node.peers.node_id_by_key(&info.key).is_none());
    nodes
}

/// Why the first of them fails its health checks.
pub(super) fn describe_objection(node: &Node) -> Option<String> {
    nodes(node).into_iter().find_map(|(number, info)| {
        let (address, cause) = (info.client_address, node.peers.peer(&info.key).unreachable?);
        Some(format!("node {number} at {address} is unknown to a recovered node, and does not accept it: {cause}"))
    })
}

/// Whether this node's notice of removal holds even if the node with this key objects to a recovery.
pub(crate) fn is_removal_final(node: &Node, key: &Fingerprint, request: &Value) -> bool {
    let status = node.root_group.status();
    let may_give_way = node.peers.trusts(key, request) && status.members.iter().filter(|it| it.is_voter).count() == 1;
    status.leader == Some(status.id) && !may_give_way
}

/// At the node that gets such a notice.
pub(crate) fn stop(node: &Node, objection: &str) {
    node.peers.takeovers.control.send(ControlEvent::NodeFailed(Error::invalid(format!(
        "the cluster has gone on without this node after `corering cluster alone`, and no longer lists it. To join that \
         cluster, start with an empty directory. This one is unchanged, and may have writes that the cluster lacks: to use it, \
         stop the cluster's nodes first. This node had objected: {objection}"
    ))));
}
