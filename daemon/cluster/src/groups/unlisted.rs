//! A recovered node, and the nodes that it does not list: those that it has removed, and those that joined after the last
//! entry of its root replica. It never checks them, so their own health checks decide which side goes on.
//!
//! Guards: the two sides do not both go on serving. The node that stops keeps its directory, and is not marked as removed.

use std::io::{self, ErrorKind};

use corering_engine::Error;
use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use serde_json::{Value, json};

use crate::control::ControlEvent;
use crate::node::Node;
use crate::node_info::NodeInfo;
use crate::protocol::Refusal;
use crate::tls::Fingerprint;

/// At a node that objects to this reply to its health check. It sends the objection with its next check, or else stops.
pub(crate) fn note_objection(node: &Node, key: &Fingerprint, reply: &Value, objection: Option<&Refusal>) {
    let describe = |objection: &Refusal| {
        let mut described = objection.to_json();
        (described["run"], described["node"]) = (reply["run"].clone(), json!(node.groups.own_node().map(|it| it.0)));
        described
    };
    node.peers.update_peer(key, |peer| peer.own_objection = objection.map(describe));
    if let Some(Refusal::Refused(cause) | Refusal::Wait(cause)) = objection.filter(|_| reply["is_final"] == true) {
        node.peers.takeovers.control.send(ControlEvent::NodeFailed(Error::invalid(format!(
            "the cluster has gone on without this node after `corering cluster alone`, and no longer lists it. To join that \
             cluster, start with an empty directory. This one is unchanged, and may have writes that the cluster lacks: to use \
             it, stop the cluster's nodes first. This node had objected: {cause}"
        ))));
    }
}

/// What a notice of removal adds for the node with this key.
pub(crate) fn add_to_notice(node: &Node, key: &Fingerprint, request: &Value, notice: &mut Value) {
    let status = node.root_group.status();
    let may_give_way = node.peers.trusts(key, request) && status.members.iter().filter(|it| it.is_voter).count() == 1;
    notice["run"] = node.peers.run.into();
    notice["is_final"] = (status.leader == Some(status.id) && !may_give_way).into();
}

/// At a recovered node: treats the objection in a health check as if it were the reply to one.
pub(crate) fn hear_objection(node: &Node, key: &Fingerprint, request: &Value) {
    let (peers, objection) = (&node.peers, &request["objection"]);
    if objection["run"] != peers.run || peers.node_id_by_key(key).is_some() || !peers.trusts(key, request) {
        return;
    }
    if let Some(cause) = objection["refused"].as_str() {
        peers.takeovers.stop_at(peers, &io::Error::new(ErrorKind::PermissionDenied, cause));
    }
    let cause = objection["refused"].as_str().or(objection["wait"].as_str());
    if let Some((cause, number)) = cause.zip(serde_json::from_value(objection["node"].clone()).ok()) {
        let address = NodeInfo::from_json(&request["about"]).map(|info| info.client_address).unwrap_or_default();
        let text = format!(
            "node {number} at {address} joined after the last entry of this node's root replica, and objects: {cause}"
        );
        peers.takeovers.note_unlisted(NodeId(number), text);
    }
}
