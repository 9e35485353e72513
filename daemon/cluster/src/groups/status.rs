//! The data groups in a cluster's status.

use std::collections::BTreeSet;

use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_groups::placement::Layout;
use corering_groups::report::{Order, Policy};
use corering_groups::{GroupHealth, GroupId, Groups, View, recoveries};

use super::commands::has_replicas_to_move;
use crate::health::nodes_shutting_down;
use crate::node::Node;
use crate::node_info::is_drained;
use crate::status::ClusterReport;
use crate::transfer::{TransferProgress, describe};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReport {
    pub slots: SlotRange,
    pub leader: Option<NodeId>,
    pub voters: Vec<NodeId>,
    pub table_bytes: u64,
    /// What is being done to the group, and what is wrong with it. Empty if nothing is.
    pub state: String,
}

/// All data groups at a glance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GroupTotals {
    pub leaderless: usize,
    pub under_replicated: usize,
    pub moving: usize,
    pub move_remaining_bytes: u64,
    pub is_short_of_space: bool,
    /// These three are of this node.
    pub replicas: usize,
    pub replica_bytes: u64,
    pub led: usize,
}

/// A health check may show damage before the report of the group's leader does.
pub(crate) fn view_with_damage(groups: &Groups, damaged: &[(NodeId, GroupId)]) -> View {
    let mut view = groups.view();
    for (node, group) in damaged {
        view.groups.entry(*group).and_modify(|group| group.members.unready.push(*node));
    }
    view
}

/// Adds the data groups to the root group's report.
pub(crate) fn add_groups(report: &mut ClusterReport, node: &Node, damaged: &[(NodeId, GroupId)]) {
    let groups = &node.groups;
    let describe_full = |node| {
        format!(
            "the disk of node {node} is full or nearly so: it loses its votes, or stops writes if the others are short of space too"
        )
    };
    if !groups.is_grown() {
        return report.warnings.extend(node.root.monitor.full_nodes().into_iter().map(describe_full));
    }
    let (mut view, orders) = (view_with_damage(groups, damaged), groups.orders());
    let shutting_down = nodes_shutting_down(node);
    view.groups.values_mut().for_each(|group| group.members.unready.extend(&shutting_down));
    for (one, other) in crate::distance::slow_links(node) {
        for members in view.groups.values_mut().map(|group| &mut group.members) {
            if [one, other].iter().all(|it| members.voters.contains(it) && !members.unready.contains(it)) {
                members.unready.push(other);
            }
        }
    }
    for (node, group) in damaged {
        report.warnings.push(format!("node {node} has a damaged table in group {group}; see its log"));
    }
    let health = groups.health(&view, &Vec::from_iter(report.unreachable.iter().copied().map(NodeId)));
    let shortage = node.root.leader().and_then(|_| groups.space_shortage(&view));
    let own = groups.own_node().and_then(|node| view.nodes.get(&node)).map_or(&[][..], |(own, _)| &own.replicas);
    let transfers = view.nodes.values().flat_map(|(node, _)| &node.transfers);
    report.totals = GroupTotals {
        leaderless: health.iter().filter(|group| group.leader.is_none()).count(),
        under_replicated: health.iter().filter(|group| group.is_under_replicated).count(),
        moving: orders.iter().filter(|order| order.receiver().is_some()).count(),
        move_remaining_bytes: transfers.map(|it| it.bytes_total.saturating_sub(it.bytes_done)).sum(),
        is_short_of_space: shortage.is_some(),
        replicas: own.len(),
        replica_bytes: own.iter().map(|replica| replica.table_bytes).sum(),
        led: own.iter().filter(|replica| replica.leads.is_some()).count(),
    };
    report.groups = health.iter().map(|group| describe_group(&view, &orders, group)).collect();
    report.warnings.extend(shortage.into_iter().chain(unequal_settings(&view, groups.policy(&view))));
    report.warnings.extend(groups.full_nodes(&view).into_iter().map(describe_full));
    report.warnings.extend(overlaps(&view));
    report.warnings.extend(groups.refused_splits(&view).into_iter().map(str::to_owned));
    let describe_link = |(node, other)| match node == other {
        true => format!("no other node can connect to node {node}, although it is running"),
        false => format!("node {node} does not hear node {other}, although both are running"),
    };
    report.warnings.extend(groups.broken_links().into_iter().map(describe_link));
    report.warnings.extend(zone_warning(&groups.layout(&view)));
    report.unready.extend(view.nodes.keys().filter(|node| view.has_unready_voter(**node)).map(|node| node.0));
    report.unready.sort_unstable();
    report.unready.dedup();
    let in_root_group = report.spare_voters;
    report.spare_voters = health.iter().map(|group| group.spare_voters).fold(in_root_group, usize::min);
    if report.are_writes_stopped {
        report.advice = format!("in the root group, {}", report.advice);
    }
    let is_group_stopped = health.iter().any(|group| group.are_writes_stopped);
    if let Some(weakest) = describe_weakest(&health) {
        if report.leader().is_none() {
            report.warnings.insert(0, weakest);
        } else if report.totals.leaderless > 0 || is_group_stopped || report.spare_voters < in_root_group {
            report.advice = weakest;
        }
    }
    report.are_writes_stopped |= is_group_stopped;
}

/// A phrase for each node that is being drained or is drained, to precede a sentence.
pub(crate) fn describe_drains(node: &Node) -> String {
    let (groups, root_leader) = (&node.groups, node.elected_leader().map(|leader| leader.node));
    let describe = |node| {
        let is_needed = |view: View| {
            let leads = view.groups.values().any(|group| group.leader == Some(node));
            groups.is_reporting(&view, node) && (leads || has_replicas_to_move(groups, &view, node))
        };
        let is_unfinished = root_leader == Some(node) || groups.is_grown() && is_needed(groups.view());
        format!("node {node} is {}; ", if is_unfinished { "still draining, so do not stop it" } else { "drained" })
    };
    groups.members().iter().filter(|member| is_drained(member)).map(|it| describe(it.node)).collect()
}

/// A sentence on the group that is closest to failure.
pub(crate) fn describe_weakest(health: &[GroupHealth]) -> Option<String> {
    let rank = |group: &&GroupHealth| (group.leader.is_some(), !group.are_writes_stopped, group.spare_voters);
    let weakest = health.iter().min_by_key(|group| (rank(group), group.may_have_unheard_leader))?;
    let state = match rank(&weakest) {
        (false, ..) if weakest.may_have_unheard_leader => {
            "has no leader that this node reaches, but other nodes may serve its keys".to_owned()
        }
        (false, ..) => "has no leader, so its keys are unavailable".to_owned(),
        (true, false, _) => {
            "has too few working voters, so its writes have stopped or depend on a faulty disk".to_owned()
        }
        (true, true, 0) => "stops if another voter fails".to_owned(),
        (true, true, spare) => format!("can lose {spare} of its voters"),
    };
    let causes = if weakest.problems.is_empty() { String::new() } else { format!(": {}", weakest.problems.join("; ")) };
    let alike = health.iter().filter(|group| rank(group) == rank(&weakest)).count();
    Some(format!("group {} {state}{causes} ({alike} of {} groups)", GroupId::of(weakest.slots), health.len()))
}

/// Says so if the loss of one zone would stop a group, although the cluster has enough zones to avoid that.
pub(crate) fn zone_warning(layout: &Layout) -> Option<String> {
    let zones = BTreeSet::from_iter(layout.nodes.values().map(|node| &node.zone).filter(|zone| !zone.is_empty()));
    let count = layout.groups.values().filter(|group| layout.zone_risk(&group.replicas) > 0).count();
    (zones.len() >= 3 && layout.replicas_per_group >= 3 && count > 0)
        .then(|| format!("{count} of {} groups have their quorum in a single zone", layout.groups.len()))
}

/// A warning for each group that lies within the slots of a recovered group's leader.
fn overlaps(view: &View) -> impl Iterator<Item = String> {
    let led = view.groups.iter().zip(view.groups.keys().skip(1)).filter(|((_, group), _)| group.leader.is_some());
    led.filter(|((_, group), child)| recoveries(group.term) > 0 && group.slots.contains(child.0)).map(|((parent, _), child)| {
        format!(
            "the recovered group {parent} has missed the split of group {child}, and stops when it meets a replica of that: see \
             \"A missed split\" in docs/groups-operations.md"
        )
    })
}

fn unequal_settings(view: &View, applied: Policy) -> Vec<String> {
    let values = |it: Policy| [it.replicas as u64, it.groups_per_node as u64, it.rebuild_after.as_secs()];
    let warning = |(at, name): (usize, &str)| {
        let mut all = view.nodes.iter().map(|(node, (report, _))| (node, values(report.policy)[at]));
        let (node, value) = all.find(|(_, value)| *value != values(applied)[at])?;
        Some(format!(
            "the setting {name} differs between nodes: node {node} has {value}, and {} applies",
            values(applied)[at]
        ))
    };
    ["replicas", "groups-per-node", "rebuild-after"].into_iter().enumerate().filter_map(warning).collect()
}

fn describe_group(view: &View, orders: &[Order], health: &GroupHealth) -> GroupReport {
    let (id, slots) = (GroupId::of(health.slots), health.slots);
    let mut state = Vec::from_iter(orders.iter().filter(|order| order.group() == id).map(ToString::to_string));
    state.extend(progress(view, id).chain(split_obstacle(view, id)).chain(health.problems.iter().cloned()));
    let (voters, table_bytes) =
        view.groups.get(&id).map(|it| (it.members.voters.clone(), it.table_bytes)).unwrap_or_default();
    if state.is_empty() && !voters.iter().all(|node| view.is_pure(*node, slots)) {
        state.push("a replica is opening, or compacting after a split".to_owned());
    }
    GroupReport { slots, leader: health.leader, voters, table_bytes, state: state.join("; ") }
}

/// Says so if a prepared transaction keeps a group from splitting.
pub(crate) fn split_obstacle(view: &View, group: GroupId) -> Option<String> {
    view.replica(view.groups.get(&group)?.leader?, group)?
        .is_split_blocked
        .then(|| format!("group {group} cannot split until its prepared transactions are decided (see TX.PREPARED)"))
}

/// A phrase for each snapshot of a group that a node is receiving.
pub(crate) fn progress(view: &View, group: GroupId) -> impl Iterator<Item = String> {
    view.nodes.iter().filter_map(move |(node, (report, _))| {
        let transfer = report.transfers.iter().find(|it| it.group == group && it.bytes_total > 0)?;
        let progress = TransferProgress { bytes_done: transfer.bytes_done, bytes_total: transfer.bytes_total };
        Some(format!("node {node} has received {}", describe(progress)))
    })
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::Term;
    use corering_engine::replication::TERM_GAP;
    use corering_groups::GroupView;

    use super::*;

    #[test]
    fn only_a_recovered_leader_that_lacks_a_split_overlaps() {
        let [lower, upper] = SlotRange::ALL.halves().unwrap();
        for (slots, term, count) in [(SlotRange::ALL, TERM_GAP, 1), (SlotRange::ALL, 2, 0), (lower, TERM_GAP, 0)] {
            let mut view = View::default();
            for (slots, term) in [(slots, Term(term)), (upper, Term(2))] {
                let (leader, members) = (Some(NodeId(0)), Default::default());
                let group = GroupView { slots, term, is_established: true, leader, members, table_bytes: 0 };
                view.groups.insert(GroupId::of(slots), group);
            }
            assert_eq!(overlaps(&view).count(), count, "{slots}, {term}");
        }
    }
}
