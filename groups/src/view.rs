//! One node's picture of the cluster, assembled from reports. No I/O.
//!
//! Guards: a group's range never grows and its term never falls, in whatever order reports arrive.

use std::collections::BTreeMap;

use corering_engine::raft::Term;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;

use crate::report::{Membership, NodeReport, Obstacles, ReplicaReport};
use crate::{GroupId, SlotMap};

#[derive(Clone, Debug, Default)]
pub struct View {
    /// The last report of each node, and its arrival by the monotonic clock, in nanoseconds.
    pub nodes: BTreeMap<NodeId, (NodeReport, u64)>,
    pub groups: BTreeMap<GroupId, GroupView>,
    /// Those that each node has sent recently, and their arrival.
    pub(crate) obstacles: BTreeMap<NodeId, (Obstacles, u64)>,
}

#[derive(Clone, Debug)]
pub struct GroupView {
    pub slots: SlotRange,
    pub term: Term,
    pub is_established: bool,
    pub leader: Option<NodeId>,
    /// These two are from the last report of a leader.
    pub members: Membership,
    pub table_bytes: u64,
}

impl View {
    pub(crate) fn record(&mut self, from: NodeId, report: NodeReport, now_ns: u64) {
        if self.nodes.get(&from).is_some_and(|(last, _)| last.run == report.run && last.sequence >= report.sequence) {
            return;
        }
        self.forget_leader(from);
        for ReplicaReport { slots, term, is_established, table_bytes, leads, .. } in report.replicas.iter().cloned() {
            let new =
                GroupView { slots, term, is_established, leader: None, members: Membership::default(), table_bytes };
            let group = self.groups.entry(GroupId::of(slots)).or_insert(new);
            group.is_established |= is_established;
            if slots.end() < group.slots.end() {
                (group.slots, group.leader) = (slots, None);
            }
            if term > group.term {
                (group.term, group.leader) = (term, None);
            }
            if let Some(members) = leads.filter(|_| (term, slots) == (group.term, group.slots)) {
                (group.leader, group.members, group.table_bytes) = (Some(from), members, table_bytes);
            }
        }
        self.nodes.insert(from, (report, now_ns));
    }

    pub(crate) fn forget_leader(&mut self, node: NodeId) {
        self.groups.values_mut().for_each(|group| _ = group.leader.take_if(|leader| *leader == node));
    }

    pub fn slot_map(&self) -> SlotMap {
        SlotMap::new(self.groups.values().map(|group| group.slots).collect())
    }

    /// Whether the node has a replica with exactly these slots, and without foreign keys.
    pub fn is_pure(&self, node: NodeId, slots: SlotRange) -> bool {
        self.replica(node, GroupId::of(slots)).is_some_and(|replica| replica.slots == slots && replica.is_pure)
    }

    /// Why the leader of these slots does not halve them.
    pub fn split_refusal(&self, slots: SlotRange) -> Option<&str> {
        let (obstacles, _) = self.obstacles.get(&self.groups.get(&GroupId::of(slots))?.leader?)?;
        obstacles.split_refusals.iter().find(|(of, _)| *of == slots).map(|(_, reason)| reason.as_str())
    }

    /// What a node last reported about its replica of a group.
    pub fn replica(&self, node: NodeId, group: GroupId) -> Option<&ReplicaReport> {
        self.nodes.get(&node)?.0.replicas.iter().find(|replica| GroupId::of(replica.slots) == group)
    }

    /// A slow disk shows only in the groups that are written to, but affects all on its node.
    pub fn has_unready_voter(&self, node: NodeId) -> bool {
        self.groups.values().any(|group| group.leader.is_some() && group.members.unready.contains(&node))
    }

    pub fn replica_count(&self, node: NodeId) -> usize {
        self.groups.values().filter(|group| group.members.contains(node)).count()
    }
}
