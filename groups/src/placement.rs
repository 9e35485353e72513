//! Where replicas and leaders should be: pure functions from a layout to its next step.
//!
//! Guards: the steps come to an end. No move makes a group depend more on one zone, unless its
//! replica has to leave.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use corering_engine::runtime::peers::NodeId;

use crate::GroupId;

const GROUPS_MAX: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    Active,
    /// It does not report, its disk is faulty or it is distant, and it may come back. It keeps its replicas and gets no more.
    Silent,
    /// It is drained, or has been silent for too long. A node that is not listed counts as such.
    Leaving,
}

#[derive(Clone, Debug)]
pub struct Node {
    /// A node without a zone shares one with no other.
    pub zone: String,
    pub state: NodeState,
    pub spare_bytes: u64,
}

#[derive(Clone, Debug)]
pub struct Group {
    /// In proportion to its bytes, and above zero.
    pub weight: u64,
    /// The free space that a further copy needs.
    pub bytes: u64,
    pub replicas: Vec<NodeId>,
    pub leader: NodeId,
}

#[derive(Clone, Debug)]
pub struct Layout {
    pub nodes: BTreeMap<NodeId, Node>,
    pub groups: BTreeMap<GroupId, Group>,
    pub replicas_per_group: usize,
}

/// Replaces the replica on `from` by one on `to`, or only adds that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub group: GroupId,
    pub from: Option<NodeId>,
    pub to: NodeId,
}

/// The number of groups that a cluster should have at least. A power of two, so that all are equal.
pub fn groups_wanted(nodes: usize, per_node: usize) -> usize {
    (nodes * per_node).next_power_of_two().min(GROUPS_MAX)
}

impl Layout {
    pub fn state(&self, node: NodeId) -> NodeState {
        self.nodes.get(&node).map_or(NodeState::Leaving, |node| node.state)
    }

    pub(crate) fn has_leaving_leader(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|group| self.state(group.leader) == NodeState::Leaving)
    }

    pub fn active(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(|(_, node)| node.state == NodeState::Active).map(|(id, _)| *id)
    }

    /// Sums amounts for each active node.
    pub(crate) fn tally(&self, amounts: impl Iterator<Item = (NodeId, u64)>) -> BTreeMap<NodeId, u64> {
        let mut sums: BTreeMap<_, _> = self.active().map(|node| (node, 0)).collect();
        amounts.for_each(|(node, amount)| _ = sums.entry(node).and_modify(|sum| *sum += amount));
        sums
    }

    pub fn loads(&self) -> BTreeMap<NodeId, u64> {
        self.tally(self.groups.values().flat_map(|group| group.replicas.iter().map(|node| (*node, group.weight))))
    }

    pub fn leaderships(&self) -> BTreeMap<NodeId, u64> {
        self.tally(self.groups.values().map(|group| (group.leader, 1)))
    }

    /// The number of replicas in a zone that has a quorum of them, or zero if none has.
    pub fn zone_risk(&self, replicas: &[NodeId]) -> usize {
        let zones = replicas.iter().filter_map(|node| Some(self.nodes.get(node)?.zone.as_str()));
        let zones: Vec<&str> = zones.filter(|zone| !zone.is_empty()).collect();
        let counts = zones.iter().map(|zone| zones.iter().filter(|other| *other == zone).count());
        counts.max().filter(|count| *count > (self.replicas_per_group / 2).max(1)).unwrap_or(0)
    }

    pub fn has_space(&self, node: NodeId, bytes: u64) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.spare_bytes >= bytes)
    }

    /// The next replacement of one of the root group's voters, by the rules of [`Layout::next_repair`].
    pub fn next_root_voter(&self, voters: Vec<NodeId>) -> Option<Move> {
        let (replicas_per_group, leader) = (voters.len(), *voters.first()?);
        let groups = [(GroupId::ROOT, Group { weight: 1, bytes: 0, replicas: voters, leader })].into();
        Layout { nodes: self.nodes.clone(), groups, replicas_per_group }.next_repair()
    }

    fn replicas_after(&self, Move { group, from, to }: Move) -> Vec<NodeId> {
        let staying = self.groups[&group].replicas.iter().copied().filter(|node| Some(*node) != from && *node != to);
        staying.chain([to]).collect()
    }

    pub fn apply(&mut self, step: Move) {
        let replicas = self.groups.contains_key(&step.group).then(|| self.replicas_after(step));
        if let Some((group, replicas)) = self.groups.get_mut(&step.group).zip(replicas) {
            group.leader = if replicas.contains(&group.leader) { group.leader } else { replicas[0] };
            group.replicas = replicas;
            self.nodes
                .entry(step.to)
                .and_modify(|node| node.spare_bytes = node.spare_bytes.saturating_sub(group.bytes));
        }
    }

    /// The next move that a group needs in order to survive failures.
    pub fn next_repair(&self) -> Option<Move> {
        let loads = self.loads();
        // The best move of a group from one of `sources`, and the zone risk after it.
        let best = |group: GroupId, sources: &[Option<NodeId>]| {
            let Group { replicas, bytes, .. } = &self.groups[&group];
            let targets = loads.keys().filter(|node| !replicas.contains(node) && self.has_space(**node, *bytes));
            let steps = targets.flat_map(|to| sources.iter().map(|from| Move { group, from: *from, to: *to }));
            steps.map(|step| (self.zone_risk(&self.replicas_after(step)), step)).min_by_key(|(risk, step)| {
                (*risk, loads[&step.to], Reverse(step.from.and_then(|from| loads.get(&from))))
            })
        };
        let missing = self.groups.iter().find_map(|(id, group)| {
            let mut leaving = group.replicas.iter().copied().filter(|node| self.state(*node) == NodeState::Leaving);
            let staying = group.replicas.len() - leaving.clone().count();
            // Otherwise the group's leader drops those that leave.
            (staying < self.replicas_per_group).then(|| best(*id, &[leaving.next()]))?
        });
        let in_one_zone = || {
            self.groups.iter().find_map(|(id, group)| {
                let risk = Some(self.zone_risk(&group.replicas)).filter(|risk| *risk > 0)?;
                best(*id, &Vec::from_iter(group.replicas.iter().copied().map(Some))).filter(|(after, _)| *after < risk)
            })
        };
        missing.or_else(in_one_zone).map(|(_, step)| step)
    }

    /// The next move that evens out the weights: to the emptiest node that can take a replica, from
    /// the fullest that can give one. Unlike a repair, it leaves the replica room to grow.
    pub fn next_balancing_move(&self) -> Option<Move> {
        let loads = self.loads();
        let mut sources = Vec::new();
        for (id, group) in &self.groups {
            sources.extend(group.replicas.iter().filter_map(|node| Some((*loads.get(node)?, *node, *id, group))));
        }
        // A follower moves without a leadership transfer.
        sources.sort_by_key(|(load, node, _, group)| (Reverse((*load, group.weight)), group.leader == *node));
        let mut targets: Vec<(u64, NodeId)> = loads.iter().map(|(node, load)| (*load, *node)).collect();
        targets.sort_unstable();
        targets.into_iter().find_map(|(target_load, to)| {
            sources.iter().take_while(|(load, ..)| *load > target_load).find_map(|(load, from, id, group)| {
                let step = Move { group: *id, from: Some(*from), to };
                let helps = load - target_load > group.weight
                    && !group.replicas.contains(&to)
                    && self.has_space(to, 2 * group.bytes);
                (helps && self.zone_risk(&self.replicas_after(step)) <= self.zone_risk(&group.replicas)).then_some(step)
            })
        })
    }

    /// The next leadership transfer. It may be one of a chain, through nodes that lead their share.
    pub fn next_leader(&self) -> Option<(GroupId, NodeId)> {
        let counts = self.leaderships();
        let mut choices: BTreeMap<NodeId, Vec<(u64, GroupId, NodeId)>> = BTreeMap::new();
        for (id, group) in &self.groups {
            let successors = group.replicas.iter().filter_map(|node| Some((*counts.get(node)?, *id, *node)));
            choices.entry(group.leader).or_default().extend(successors);
        }
        choices.values_mut().for_each(|choices| choices.sort_unstable());
        let mut leaving = choices.iter().filter(|(node, _)| self.state(**node) == NodeState::Leaving);
        if let Some((_, group, to)) = leaving.find_map(|(_, choices)| choices.first()) {
            return Some((*group, *to));
        }
        // A breadth-first search from the busiest nodes for one that leads two groups fewer.
        for level in BTreeSet::from_iter(counts.values()).into_iter().rev() {
            let mut seen: BTreeSet<NodeId> = counts.keys().copied().filter(|node| counts[node] >= *level).collect();
            let mut queue = VecDeque::from_iter(seen.clone());
            while let Some(node) = queue.pop_front() {
                for (count, group, to) in choices.get(&node).into_iter().flatten() {
                    if count + 2 <= *level {
                        return Some((*group, *to));
                    }
                    queue.extend(seen.insert(*to).then_some(*to));
                }
            }
        }
        None
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn three_nodes(zones: u16) -> Layout {
        let group = Group { weight: 16_384, bytes: 100, replicas: (0..3).map(NodeId).collect(), leader: NodeId(0) };
        let mut layout = Layout { nodes: BTreeMap::new(), groups: [(GroupId(0), group)].into(), replicas_per_group: 3 };
        (0..3).for_each(|node| add_node(&mut layout, node, zones));
        layout
    }

    /// Also splits the groups as a cluster would. A group's weight is its number of slots.
    fn add_node(layout: &mut Layout, node: u16, zones: u16) {
        let zone = node.checked_rem(zones).map(|zone| zone.to_string()).unwrap_or_default();
        layout.nodes.insert(NodeId(node), Node { zone, state: NodeState::Active, spare_bytes: u64::MAX });
        while layout.groups.len() < groups_wanted(layout.nodes.len(), 2) {
            layout.groups.values_mut().for_each(|group| group.weight /= 2);
            let children =
                layout.groups.clone().into_iter().map(|(id, group)| (GroupId(id.0 + group.weight as u16), group));
            layout.groups.extend(children);
        }
    }

    pub fn settle(layout: &mut Layout) -> Vec<Move> {
        let mut moves = Vec::new();
        for _ in 0..1000 {
            if let Some(step) = layout.next_repair().or_else(|| layout.next_balancing_move()) {
                layout.apply(step);
                moves.push(step);
            } else if let Some((group, to)) = layout.next_leader() {
                layout.groups.get_mut(&group).unwrap().leader = to;
            } else {
                return moves;
            }
        }
        panic!("the steps do not end");
    }

    fn spread(amounts: BTreeMap<NodeId, u64>) -> u64 {
        amounts.values().max().unwrap() - amounts.values().min().unwrap()
    }

    #[test]
    fn from_3_to_100_nodes_only_the_share_of_the_new_node_moves() {
        let mut layout = three_nodes(0);
        assert_eq!(settle(&mut layout), []);
        for node in 3..100 {
            add_node(&mut layout, node, 0);
            let moves = settle(&mut layout);
            assert!(moves.iter().all(|step| step.to == NodeId(node)), "node {node}: {moves:?}");
            assert_eq!(moves.len(), 3 * layout.groups.len() / layout.nodes.len(), "node {node}");
            assert!(spread(layout.loads()) <= layout.groups[&GroupId(0)].weight, "node {node}");
            assert!(spread(layout.leaderships()) <= 1, "node {node}: {:?}", layout.leaderships());
        }
        assert_eq!(layout.groups.len(), 256);
    }

    #[test]
    fn with_three_zones_or_more_none_has_a_quorum() {
        for zones in [3, 4] {
            let mut layout = three_nodes(zones);
            for node in 3..24 {
                add_node(&mut layout, node, zones);
                settle(&mut layout);
                for group in layout.groups.values() {
                    assert_eq!(BTreeSet::from_iter(group.replicas.iter().map(|node| node.0 % zones)).len(), 3);
                }
            }
            // Zones may forbid the move from the fullest node to the emptiest, so this compares with the mean.
            let is_even = |load: &u64| load.abs_diff(3 * 16_384 / 24) <= layout.groups[&GroupId(0)].weight;
            assert!(layout.loads().values().all(is_even), "{:?}", layout.loads());
        }
    }

    #[test]
    fn groups_in_one_zone_spread_as_far_as_the_zones_allow() {
        let mut layout = three_nodes(1);
        for (node, risk) in [(4, 2), (5, 0)] {
            add_node(&mut layout, node, 3);
            settle(&mut layout);
            assert!(layout.groups.values().all(|group| layout.zone_risk(&group.replicas) == risk));
        }
    }

    #[test]
    fn a_leaving_node_gives_up_all_that_others_can_take_and_a_silent_one_nothing() {
        let mut layout = three_nodes(0);
        add_node(&mut layout, 3, 0);
        settle(&mut layout);
        let mut set = |node, state| {
            layout.nodes.get_mut(&NodeId(node)).unwrap().state = state;
            let sources: Vec<_> = settle(&mut layout).iter().map(|step| step.from).collect();
            (sources, layout.groups.values().filter(|group| group.leader == NodeId(node)).count())
        };
        assert_eq!(set(3, NodeState::Silent), (vec![], 2));
        assert_eq!(set(3, NodeState::Leaving), (vec![Some(NodeId(3)); 6], 0));
        assert_eq!(set(2, NodeState::Leaving), (vec![], 0));
    }

    #[test]
    fn a_leaving_replica_is_replaced_only_if_too_few_stay() {
        let mut layout = three_nodes(0);
        layout.groups.values_mut().for_each(|group| group.replicas = (0..4).map(NodeId).collect());
        (3..5).for_each(|node| _ = layout.nodes.insert(NodeId(node), layout.nodes[&NodeId(0)].clone()));
        layout.nodes.remove(&NodeId(3));
        assert_eq!(layout.next_repair(), None);
        layout.nodes.remove(&NodeId(2));
        assert_eq!(layout.next_repair(), Some(Move { group: GroupId(0), from: Some(NodeId(2)), to: NodeId(4) }));
    }

    #[test]
    fn a_node_gets_only_the_replicas_that_fit() {
        let mut layout = three_nodes(0);
        add_node(&mut layout, 3, 0);
        layout.nodes.get_mut(&NodeId(3)).unwrap().spare_bytes = 350;
        assert_eq!(settle(&mut layout).len(), 2);
        layout.nodes.remove(&NodeId(0));
        assert_eq!(settle(&mut layout).iter().filter(|step| step.to == NodeId(3)).count(), 1);
    }

    #[test]
    fn unequal_groups_end_within_one_replica_of_each_other() {
        let mut layout = three_nodes(0);
        (3..9).for_each(|node| add_node(&mut layout, node, 0));
        layout.groups.values_mut().zip(0..).for_each(|(group, at)| group.weight = 1 + at * at % 17);
        settle(&mut layout);
        assert!(spread(layout.loads()) <= 17, "{:?}", layout.loads());
    }
}
