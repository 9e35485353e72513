//! When the recovery of a group from a lost quorum becomes final.
//!
//! Guards: until every node has accepted the recovery or is removed, the recovered replica stays the only voter, and
//! does not split. If an earlier quorum returns, only that replica's node has served anything, and it gives way.

use std::sync::Arc;

use corering_engine::raft::{RaftGroup as _, RaftStatus, Term};
use corering_engine::replication::TERM_GAP;
use corering_engine::runtime::peers::NodeId;

use crate::placement::Move;
use crate::report::Order;
use crate::{GroupId, Groups, LocalReplica, View};

/// How often a group was recovered before this term.
pub fn recoveries(term: Term) -> u64 {
    term.0 / TERM_GAP
}

/// Whether this replica is the only voter of a group that was recovered.
pub(crate) fn is_recovered_alone(status: &RaftStatus) -> bool {
    recoveries(status.term) > 0 && status.members.iter().filter(|it| it.is_voter).map(|it| it.id).eq([status.id])
}

impl Groups {
    /// The other nodes that may have a replica from before this term's recovery.
    fn nodes_before(&self, view: &View, group: GroupId, term: Term) -> Vec<NodeId> {
        let follows = |node: NodeId| {
            self.is_reporting(view, node)
                && view.replica(node, group).is_none_or(|it| recoveries(it.term) >= recoveries(term))
        };
        let members = self.root.raft.status().members.into_iter().map(|member| member.node);
        let mut nodes = self.env.objecting_nodes();
        nodes.extend(members.filter(|node| Some(*node) != self.own_node() && !follows(*node)));
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// The nodes for which this node's replica waits until its recovery is final.
    pub(crate) fn awaited_nodes(&self, group: GroupId, status: &RaftStatus) -> Vec<NodeId> {
        if is_recovered_alone(status) { self.nodes_before(&self.view(), group, status.term) } else { Vec::new() }
    }

    /// Must be called regularly.
    pub(crate) fn hold_recoveries(&self) {
        for replica in self.replicas() {
            replica.monitor.hold_promotions(!self.awaited_nodes(replica.group, &replica.raft.status()).is_empty());
        }
    }

    /// Whether the order would move the only vote of a recovery that is not final. It would block other moves.
    pub(crate) fn awaits_recovery(&self, view: &View, order: Order) -> bool {
        let Order::Move(Move { group, from: Some(from), .. }) = order else { return false };
        view.groups.get(&group).is_some_and(|it| {
            recoveries(it.term) > 0
                && it.members.voters == [from]
                && !self.nodes_before(view, group, it.term).is_empty()
        })
    }

    /// A sentence on the replicas on this node that wait for a recovered leader.
    pub fn describe_missing_recoveries(&self) -> Option<String> {
        let waits =
            |replica: &&Arc<LocalReplica>| replica.raft.awaits_recovery() && replica.raft.status().leader.is_none();
        let groups = Vec::from_iter(self.replicas().iter().filter(waits).map(|it| it.group.to_string())).join(",");
        let own = self.own_node().filter(|_| !groups.is_empty())?;
        Some(format!(
            "node {own} has accepted a recovery of the groups {groups}, so its old replicas do not vote. Start the recovered \
             node. If that is lost, follow \"A lost quorum\" in docs/groups-operations.md; if it was given up, run \
             `corering cluster discard` on node {own} too"
        ))
    }

    /// A sentence on the recoveries on this node that are not final.
    pub fn describe_pending_recoveries(&self) -> Option<String> {
        let (mut groups, mut nodes) = (Vec::new(), Vec::new());
        for replica in self.replicas() {
            let awaited = self.awaited_nodes(replica.group, &replica.raft.status());
            groups.extend((!awaited.is_empty()).then_some(replica.group));
            nodes.extend(awaited);
        }
        nodes.sort_unstable();
        nodes.dedup();
        (!nodes.is_empty()).then(|| describe_pending(&groups, &nodes))
    }
}

pub(crate) fn describe_pending(groups: &[GroupId], nodes: &[NodeId]) -> String {
    let groups = Vec::from_iter(groups.iter().map(GroupId::to_string)).join(",");
    let nodes = Vec::from_iter(nodes.iter().map(|node| format!("node {node}"))).join(", ");
    format!(
        "the recovered groups {groups} keep one voter and do not split until every node has accepted that or is removed: \
         start {nodes}, or run `corering cluster remove` for those that are lost"
    )
}
