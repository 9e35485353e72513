//! One node's picture of the cluster, assembled from reports. No I/O.
//!
//! Guards: a group's range never grows and its term never falls, in whatever order reports arrive. Only
//! the jump in terms of a recovered replica is forgotten, once no running node shares it.

use std::collections::BTreeMap;

use corering_engine::raft::Term;
use corering_engine::replication::TERM_GAP;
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

    /// A node that has come from `corering cluster alone` stops if it meets the group's leader, whose
    /// reports must then count again.
    pub(crate) fn forget_silent(&mut self, silent: &[NodeId]) {
        silent.iter().for_each(|node| self.forget_leader(*node));
        let has_jumped = |group: &GroupView| group.leader.is_none() && group.term.0 >= TERM_GAP;
        for (id, group) in self.groups.iter_mut().filter(|(_, group)| has_jumped(group)) {
            let running = self.nodes.iter().filter(|(node, _)| !silent.contains(node));
            let replicas = running.flat_map(|(_, (report, _))| &report.replicas);
            let latest = replicas.filter(|it| GroupId::of(it.slots) == *id).map(|it| it.term).max();
            group.term = latest.filter(|term| term.0 + TERM_GAP / 2 < group.term.0).unwrap_or(group.term);
        }
    }

    fn forget_leader(&mut self, node: NodeId) {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn report(view: &mut View, node: u16, term: u64, leads: bool) {
        let replica = ReplicaReport {
            slots: SlotRange::ALL,
            term: Term(term),
            is_established: true,
            is_pure: true,
            is_split_blocked: false,
            table_bytes: 0,
            commands: 0,
            leads: leads.then(Membership::default),
        };
        let sequence = view.nodes.get(&NodeId(node)).map_or(0, |(last, _)| last.sequence + 1);
        view.record(NodeId(node), NodeReport { sequence, replicas: vec![replica], ..NodeReport::default() }, 0);
    }

    #[test]
    fn a_leader_counts_again_only_after_a_jump_in_terms_that_no_running_node_shares() {
        for (terms_of_others, silent, expected) in [
            ([3, TERM_GAP + 3], &[NodeId(2)][..], Some(NodeId(0))),
            ([3, 4], &[NodeId(2)], None),
            ([TERM_GAP + 3, TERM_GAP + 3], &[NodeId(2)], None),
            ([3, TERM_GAP + 3], &[NodeId(1)], Some(NodeId(2))),
        ] {
            let mut view = View::default();
            report(&mut view, 0, 3, true);
            report(&mut view, 1, terms_of_others[0], false);
            report(&mut view, 2, terms_of_others[1], true);
            view.forget_silent(silent);
            report(&mut view, 0, 3, true);
            assert_eq!(view.groups[&GroupId(0)].leader, expected, "{terms_of_others:?}, {silent:?}");
        }
    }
}
