//! One node's picture of the cluster, assembled from reports. No I/O.
//!
//! Guards: a group's range never grows and its term never falls, in whatever order reports arrive. Only
//! the terms and splits of a recovery are forgotten, once no running node shares them.

use std::collections::BTreeMap;

use corering_engine::raft::Term;
use corering_engine::replication::TERM_GAP;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;

use crate::report::{Membership, NodeReport, Obstacles, ReplicaReport};
use crate::{GroupId, SlotMap, recoveries};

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

impl GroupView {
    /// Whether it has a leader and was never recovered, so that it cannot have missed a split.
    fn has_original_leader(&self) -> bool {
        self.leader.is_some() && recoveries(self.term) == 0
    }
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

    /// A recovery from a lost quorum may be given up. The reports of the group's other replicas must then count again.
    pub(crate) fn forget_silent(&mut self, silent: &[NodeId]) {
        silent.iter().for_each(|node| self.forget_leader(*node));
        let reports = self.nodes.iter().filter(|(node, _)| !silent.contains(node)).map(|(_, (report, _))| report);
        let running = |id| reports.clone().flat_map(|it| &it.replicas).filter(move |it| GroupId::of(it.slots) == id);
        let mut regained = Vec::new();
        for (id, group) in self.groups.iter_mut().filter(|(_, it)| it.leader.is_none() && recoveries(it.term) > 0) {
            let Some(term) = running(*id).map(|it| it.term).max() else { continue };
            if term.0 + TERM_GAP / 2 < group.term.0 || running(*id).any(|it| it.leads.is_some()) {
                let slots = running(*id).map(|it| it.slots).min_by_key(|slots| slots.end()).unwrap_or(group.slots);
                regained.push(group.slots.end()..slots.end());
                (group.term, group.slots) = (term, slots);
            }
        }
        let is_discarded = |id: GroupId| {
            self.groups.range(..id).next_back().is_some_and(|(_, it)| it.leader.is_some() && it.slots.contains(id.0))
                && self.nodes.keys().all(|node| self.replica(*node, id).is_none())
        };
        let is_given_up = |id: &GroupId| {
            self.owner_of(*id).is_some() || regained.iter().any(|slots| slots.contains(&id.0)) || is_discarded(*id)
        };
        let gone = self.groups.keys().copied().filter(|id| is_given_up(id) && running(*id).next().is_none());
        for id in Vec::from_iter(gone) {
            self.groups.remove(&id);
        }
    }

    /// Another group that was never recovered, and whose leader has this one's first slot. If that lasts, this
    /// one has split from a recovery of that group.
    pub(crate) fn owner_of(&self, group: GroupId) -> Option<GroupId> {
        let owner = self.groups.range(..group).find(|(_, it)| it.slots.contains(group.0) && it.has_original_leader());
        owner.map(|(id, _)| *id)
    }

    fn forget_leader(&mut self, node: NodeId) {
        self.groups.values_mut().for_each(|group| _ = group.leader.take_if(|leader| *leader == node));
    }

    pub fn slot_map(&self) -> SlotMap {
        let (mut ranges, mut owned_below) = (Vec::new(), 0);
        for group in self.groups.values() {
            if group.slots.start() >= owned_below {
                ranges.push(group.slots);
                owned_below = if group.has_original_leader() { group.slots.end() } else { 0 };
            }
        }
        SlotMap::new(ranges)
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
        report_slots(view, node, SlotRange::ALL, term, leads);
    }

    fn report_slots(view: &mut View, node: u16, slots: SlotRange, term: u64, leads: bool) {
        let replica = ReplicaReport {
            slots,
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
    fn the_split_of_a_recovery_is_forgotten_with_it() {
        let [lower, upper] = SlotRange::ALL.halves().unwrap();
        for (case, kept_term, silent, expected) in [
            ("the old quorum returns", 3, &[1, 2][..], &[SlotRange::ALL][..]),
            ("another recovery is kept", TERM_GAP + 2, &[1, 2], &[SlotRange::ALL]),
            ("the child still runs", 3, &[1], &[SlotRange::ALL]),
            ("the kept recovery may have missed the split", TERM_GAP + 2, &[1], &[lower, upper]),
            ("both sides run", 3, &[], &[lower, upper]),
        ] {
            let mut view = View::default();
            report_slots(&mut view, 1, lower, TERM_GAP + 3, true);
            report_slots(&mut view, 2, upper, 2, true);
            for _ in 0..2 {
                report(&mut view, 0, kept_term, true);
                view.forget_silent(&Vec::from_iter(silent.iter().copied().map(NodeId)));
            }
            assert_eq!(view.slot_map().ranges(), expected, "{case}");
            assert_eq!(view.groups.contains_key(&GroupId::of(upper)), !silent.contains(&2), "{case}");
            assert_eq!(view.groups[&GroupId(0)].leader, Some(NodeId(silent.is_empty().into())), "{case}");
        }
    }

    #[test]
    fn a_split_that_a_recovery_has_missed_is_forgotten_once_no_node_has_it() {
        let ([lower, upper], mut view) = (SlotRange::ALL.halves().unwrap(), View::default());
        report_slots(&mut view, 1, upper, 2, false);
        report(&mut view, 0, TERM_GAP, true);
        view.forget_silent(&[NodeId(1)]);
        assert_eq!(view.slot_map().ranges(), [lower, upper]);
        report(&mut view, 1, TERM_GAP, false);
        view.forget_silent(&[]);
        assert_eq!(view.slot_map().ranges(), [SlotRange::ALL]);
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
