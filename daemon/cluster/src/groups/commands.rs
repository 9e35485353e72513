//! The operator's commands for a cluster with groups. The root group's leader runs them, and the
//! tool repeats one while it is told to wait.

use std::sync::Arc;

use corering_engine::backup::ClusterBackupOptions;
use corering_engine::raft::{FeatureLevel, Member, RaftGroup as _, ReplicaId};
use corering_engine::runtime::peers::NodeId;
use corering_groups::placement::NodeState;
use corering_groups::report::{Membership, Order};
use corering_groups::{GroupId, GroupView, Groups, View};
use serde_json::Value;

use super::{root_voters, status};
use crate::drain::link_against_quorum;
use crate::health::damaged_replicas;
use crate::node::Node;
use crate::node_info::is_drained;
use crate::protocol::Refusal;
use crate::status::Cluster as _;
use crate::{health, members};

/// Starts the reason for a wait that may take as long as a compaction or a snapshot transfer.
pub const IN_PROGRESS: &str = "in progress: ";
/// Ends the refusal to remove a node that has to be drained first.
pub const HOLDS_REPLICAS: &str = "still holds replicas: drain it first";

/// Returns `None` for any other command.
pub(crate) fn run(node: &Node, command: &Value) -> Option<Result<String, Refusal>> {
    let groups = &node.groups;
    Some(match command["do"].as_str()? {
        "grow" => check_backups(node, command).and_then(|()| grow(node)),
        "backup" if !groups.is_grown() => {
            Err(Refusal::Refused("the cluster has one group: use `corering backup` on any node".to_owned()))
        }
        "split" | "balance" if !groups.is_grown() => {
            Err(Refusal::Refused("the cluster has one group: see `corering cluster grow`".to_owned()))
        }
        "split" => split(groups, command["slots"].as_str()?),
        "balance" => balance(node, command["dry"] == true),
        "backup" => {
            let (is_per_node, replace_other) = (command["per-node"] == true, command["replace"] == true);
            back_up(node, ClusterBackupOptions { dir: command["dir"].as_str()?.to_owned(), is_per_node, replace_other })
        }
        _ => return None,
    })
}

fn await_leaders(groups: &Groups) -> Result<View, Refusal> {
    let view = groups.view();
    let health = groups.health(&view, &[]);
    let problem = status::describe_weakest(&health).filter(|_| health.iter().any(|group| group.leader.is_none()));
    problem.map_or(Ok(view), |problem| Err(Refusal::Wait(problem)))
}

/// A backup to a node's own disk would fail from now on.
fn check_backups(node: &Node, command: &Value) -> Result<(), Refusal> {
    if node.groups.is_grown() || command["shared-backups"] == true {
        return Ok(());
    }
    health::check_all(node);
    let mut others = node.peers.others().into_iter().filter(|(_, info)| node.peers.peer(&info.key).makes_backups);
    let maker =
        node.groups.own_node().filter(|_| node.makes_backups()).or_else(|| others.find_map(|(number, _)| number));
    maker.map_or(Ok(()), |maker| {
        Err(Refusal::Refused(format!(
            "node {maker} makes backups, by `save-to` or `corering backup`. With several groups, these need a directory \
             that all nodes share under one path. Arrange that, and repeat this command with --shared-backups"
        )))
    })
}

fn grow(node: &Node) -> Result<String, Refusal> {
    let groups = &node.groups;
    if !groups.is_grown() {
        // Both follow shortly after the start or the upgrade of a cluster.
        if node.root_group.feature_level() < FeatureLevel::GROUPS {
            return Err(Refusal::Wait("all nodes must respond, and run a release that supports groups".to_owned()));
        }
        if !node.may_forward() {
            return Err(Refusal::Wait("the nodes do not share their users and settings yet".to_owned()));
        }
        groups.grow().map_err(|reason| Refusal::Refused(reason.to_owned()))?;
        // The command must not give up on an attempt that will succeed.
        if groups.is_flushing_to_grow() {
            return Err(Refusal::Wait(format!("{IN_PROGRESS}writing the memtables to disk")));
        }
        return Err(Refusal::Wait("the cluster grows only while all voters respond and are up to date".to_owned()));
    }
    await_leaders(groups)?;
    Ok("The cluster now spreads its data over the nodes. `corering cluster balance` shows the progress.".to_owned())
}

/// `slots` are those that the operator saw, so that a repeated command splits nothing more.
fn split(groups: &Groups, slots: &str) -> Result<String, Refusal> {
    let view = await_leaders(groups)?;
    let Some(whole) = groups.slot_map().ranges().iter().copied().find(|range| range.to_string() == slots) else {
        return Ok(format!("The slots {slots} are split."));
    };
    groups.request_split(whole).map_err(Refusal::Refused)?;
    await_reports(groups)?;
    await_voters(groups, &view, GroupId::of(whole))?;
    // Groups split one at a time, so the obstacle may be in another.
    let obstacles = view.groups.keys().filter_map(|group| status::split_obstacle(&view, *group));
    let progress = format!("{IN_PROGRESS}splitting group {}", GroupId::of(whole));
    Err(Refusal::Wait(obstacles.fold(progress, |all, one| all + "; " + &one)))
}

/// A drained or dead voter does not count as [silent](NodeState::Silent), but holds up a split until it is replaced.
fn await_voters(groups: &Groups, view: &View, group: GroupId) -> Result<(), Refusal> {
    let is_moving = groups.orders().iter().any(|order| matches!(order, Order::Move(_)));
    let mut voters = view.groups.get(&group).into_iter().flat_map(|it| &it.members.voters);
    match voters.find(|voter| !is_moving && !groups.is_reporting(view, **voter)) {
        Some(node) => {
            Err(Refusal::Wait(format!("node {node} is silent, and group {group} splits only with all its voters")))
        }
        None => Ok(()),
    }
}

fn await_reports(groups: &Groups) -> Result<(), Refusal> {
    let silent = groups.layout(&groups.view()).nodes.into_iter().find(|(_, node)| node.state == NodeState::Silent);
    silent.map_or(Ok(()), |(node, _)| {
        Err(Refusal::Wait(format!("{}, so groups neither split nor move for balance", describe_unfit(groups, node))))
    })
}

/// Why the balancer counts a node as [silent](NodeState::Silent).
fn describe_unfit(groups: &Groups, node: NodeId) -> String {
    let state = match node {
        _ if groups.nodes_with_faulty_disks().contains(&node) => "has a faulty disk",
        _ if groups.distant_nodes().contains(&node) => crate::distance::IS_DISTANT,
        _ => "is silent",
    };
    format!("node {node} {state}")
}

fn balance(node: &Node, is_dry: bool) -> Result<String, Refusal> {
    let groups = &node.groups;
    if let Some(missing) = node.missing_shares() {
        return if is_dry { Ok(missing) } else { Err(Refusal::Wait(format!("{IN_PROGRESS}{missing}"))) };
    }
    let (view, running) = (await_leaders(groups)?, groups.orders());
    let planned =
        [groups.plan(&view, &running), Vec::from_iter(root_voters::next_step(node).map(Order::Move))].concat();
    let Some(next) = running.iter().chain(&planned).next() else { return check_balanced(node, &view) };
    let describe = |order: &Order| {
        let details = status::progress(&view, order.group()).chain(status::split_obstacle(&view, order.group()));
        details.fold(order.to_string(), |all, one| all + "; " + &one)
    };
    let lines = running
        .iter()
        .map(|order| format!("running: {}", describe(order)))
        .chain(planned.iter().map(|order| format!("planned: {order}")));
    if is_dry {
        Ok(Vec::from_iter(lines).join("\n"))
    } else {
        Err(Refusal::Wait(format!("{IN_PROGRESS}{}", describe(next))))
    }
}

/// The balancer has no step to take. Says whether that is because all is well.
fn check_balanced(node: &Node, view: &View) -> Result<String, Refusal> {
    let groups = &node.groups;
    if let Some(conflict) = health::recovery_conflicts(node).next() {
        return Err(Refusal::Wait(conflict));
    }
    check_space(groups, view)?;
    await_reports(groups)?;
    if let Some(order) = groups.plan_without_space_limits(view).first() {
        return Err(Refusal::Wait(format!("{IN_PROGRESS}waiting for free space to {order}")));
    }
    if let Some((group, progress)) = view.groups.keys().find_map(|id| Some((id, status::progress(view, *id).next()?))) {
        return Err(Refusal::Wait(format!("{IN_PROGRESS}rebuild a replica of group {group}; {progress}")));
    }
    let health = groups.health(view, &[]);
    let refusals = String::from_iter(groups.refused_splits(view).iter().map(|reason| format!(" But {reason}.")));
    let done = format!("The cluster is balanced, with {} groups.{refusals}", view.groups.len());
    let active = groups.layout(view).active().count();
    // The number of voters stays odd.
    let gains_voters = |group: &GroupView| group.members.voters.len() + 2 <= active;
    match status::describe_weakest(&health).filter(|_| health.iter().any(|group| group.is_under_replicated)) {
        None => Ok(done),
        Some(problem) if active >= groups.policy(view).replicas || view.groups.values().any(gains_voters) => {
            Err(Refusal::Wait(problem))
        }
        Some(problem) => Ok(format!("{done} It has too few nodes: {}{problem}.", status::describe_drains(node))),
    }
}

/// Waits briefly, because compactions may just have freed some.
fn check_space(groups: &Groups, view: &View) -> Result<(), Refusal> {
    groups.space_shortage(view).map_or(Ok(()), |shortage| Err(Refusal::Wait(shortage)))
}

fn back_up(node: &Node, options: ClusterBackupOptions) -> Result<String, Refusal> {
    let count = await_leaders(&node.groups)?.groups.len();
    let report = node
        .back_up_groups(options.clone())
        .map_err(|error| Refusal::Refused(format!("the backup failed: {error}")))?;
    let mut text = format!(
        "Backed up {count} groups into {}: {} bytes, of which {} were already present.",
        options.dir, report.bytes, report.bytes_there
    );
    if options.is_per_node {
        text += " Each node has a part: copy these directories into one.";
    }
    if report.lost_ranges > 0 {
        text += " Some keys were lost with damaged blocks; `corering check` of the backup lists them.";
    }
    Ok(text)
}

/// Checks that every group keeps a quorum without a node. `working` are replicas of the root group.
fn check_quorums(node: &Node, leaving: NodeId, working: &[ReplicaId]) -> Result<(), String> {
    let damaged = damaged_replicas(node);
    let (view, members) = (status::view_with_damage(&node.groups, &damaged), node.groups.members());
    let broken =
        [node.groups.unconfirmed_links(), node.groups.broken_links(), crate::distance::slow_links(node)].concat();
    let stays = |member: &&Member| {
        working.contains(&member.id)
            && member.node != leaving
            && !is_drained(member)
            && node.groups.is_reporting(&view, member.node)
    };
    let weak = view.groups.iter().filter(|(_, group)| group.members.voters.contains(&leaving)).find(|(_, group)| {
        let Membership { voters, unready, .. } = &group.members;
        let is_ready =
            |voter: &NodeId| !unready.contains(voter) && members.iter().filter(stays).any(|it| it.node == *voter);
        let ready = Vec::from_iter(voters.iter().copied().filter(is_ready));
        2 * ready.len() <= voters.len() || link_against_quorum(&ready, voters.len(), &broken).is_some()
    });
    let Some((group, weak)) = weak else { return Ok(()) };
    let cause = damaged.iter().find(|(other, of)| *other != leaving && of == group);
    let cause = cause.map(|(other, _)| format!(": node {other} has a damaged table, which must be repaired first"));
    let is_missing = |it: &&Member| it.node != leaving && weak.members.contains(it.node) && !working.contains(&it.id);
    let describe = |it: &Member| format!(": node {} {}", it.node, members::describe_missing(node, it));
    let cause = cause.or_else(|| members.iter().find(is_missing).map(describe));
    Err(format!("group {group} would stop without node {leaving}{}", cause.unwrap_or_default()))
}

/// With two nodes, the second replica of a group stays a learner, so nothing replaces its only voter.
fn check_votes_can_move(groups: &Groups, leaving: NodeId, nodes: usize) -> Result<(), String> {
    let view = groups.view();
    match view.groups.iter().find(|(_, group)| nodes == 2 && group.members.voters == [leaving]) {
        Some((group, _)) => {
            Err(format!("group {group} would stop without node {leaving}, its only voter: add a third node"))
        }
        None => Ok(()),
    }
}

/// Whether a group's replica will leave a drained node: another node can take it, or the group has
/// enough voters without it.
fn will_leave(drained: NodeId, voters: &[NodeId], active: &[NodeId], replicas: usize) -> bool {
    let other_voters = voters.iter().filter(|voter| **voter != drained).count();
    other_voters >= replicas || active.iter().any(|node| !voters.contains(node))
}

pub(super) fn has_replicas_to_move(groups: &Groups, view: &View, drained: NodeId) -> bool {
    let (active, replicas) = (Vec::from_iter(groups.layout(view).active()), groups.policy(view).replicas);
    let mut held = view.groups.values().filter(|group| group.members.contains(drained));
    held.any(|group| will_leave(drained, &group.members.voters, &active, replicas))
}

/// Tells this node's replicas which nodes are shutting down, or may be stopped. A drained node that has
/// replicas to move may not, and the move may need a repair first.
pub(crate) fn publish_drains(node: &Node) {
    let _guard = node.drains_lock.lock();
    let groups = &node.groups;
    let members = groups.members();
    let drained = members.iter().filter(|member| is_drained(member)).map(|member| member.node);
    let mut stopping = Vec::from_iter(drained.filter(|it| !has_replicas_to_move(groups, &groups.view(), *it)));
    stopping.extend(health::nodes_shutting_down(node));
    groups.replicas().iter().for_each(|replica| replica.monitor.note_stopping(&stopping));
}

/// Drains a node in the root group, then waits until the others have taken over all that they can.
pub(crate) fn drain(node: &Arc<Node>, name: &str) -> Result<String, Refusal> {
    let (groups, status) = (&node.groups, node.root_group.status());
    if !groups.is_grown() {
        return crate::drain::drain(node, name);
    }
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    check_votes_can_move(groups, target.node, status.members.len()).map_err(Refusal::Refused)?;
    if !is_drained(target) {
        // The drain would hold up the repair for which it must wait.
        if !has_replicas_to_move(groups, &groups.view(), target.node) {
            let (_, working) = members::await_working(node, Some(target.node))?;
            if damaged_replicas(node).iter().any(|(other, _)| *other != target.node) {
                check_quorums(node, target.node, &working).map_err(Refusal::Wait)?;
            }
        }
        crate::drain::drain(node, name)?;
    }
    let (view, number) = (await_leaders(groups)?, target.node);
    let (layout, count) = (groups.layout(&view), view.replica_count(number));
    let mut held = view.groups.values().filter(|group| group.members.contains(number));
    let unfinished =
        |why| Refusal::Wait(format!("{why}; do not stop it. `corering cluster resume {number}` cancels the drain"));
    if has_replicas_to_move(groups, &view, number) {
        let mut left = format!("node {number} has {count} replicas left");
        if !groups.broken_links().is_empty() {
            left += "; a move over a broken link waits for its repair (see `corering cluster`)";
        }
        let is_sole_voter = view.groups.values().any(|group| group.members.voters == [number]);
        let recovery = || health::recovery_conflicts(node).next().filter(|_| is_sole_voter);
        return Err(match groups.space_shortage(&view).or_else(recovery) {
            Some(obstacle) => unfinished(format!("{obstacle}; {left}")),
            None => Refusal::Wait(format!("{IN_PROGRESS}{left}")),
        });
    }
    check_quorums(node, number, &members::await_working(node, Some(number))?.1).map_err(unfinished)?;
    if held.any(|group| group.leader.is_none_or(|leader| leader == number)) {
        return Err(unfinished(format!("node {number} still leads a group")));
    }
    crate::drain::drain(node, name)?;
    let kept = format!(" No node can take its {count} replicas: do not stop another node until it is back.");
    let risk = status::zone_warning(&layout).map(|risk| format!(" Now {risk}.")).unwrap_or_default();
    Ok(format!("Node {number} is drained and may be stopped.{}{risk}", if count > 0 { &kept } else { "" }))
}

/// A removed node can no longer talk to the others, so its replicas would be lost.
pub(crate) fn check_removal(node: &Node, member: &Member, working: &[ReplicaId]) -> Result<(), String> {
    if !node.groups.is_grown() {
        return Ok(());
    }
    let (view, leaving) = (node.groups.view(), member.node);
    // A node that has just died cannot be drained, although its last report still counts.
    let is_heard =
        node.root_group.last_heard().iter().any(|(id, silence)| *id == member.id && *silence < node.failover);
    if view.replica_count(leaving) > 0 && is_heard && node.groups.is_reporting(&view, leaving) {
        let layout = node.groups.layout(&view);
        let others = layout.active().filter(|other| *other != leaving).count();
        let silent = layout.nodes.iter().find(|(other, it)| **other != leaving && it.state == NodeState::Silent);
        let voters = view.groups.values().map(|group| group.members.voters.len()).min().unwrap_or(0);
        return Err(match (others < voters.min(layout.replicas_per_group), silent) {
            (true, Some((silent, _))) => {
                format!(
                    "no node can take the replicas of node {leaving} while {}",
                    describe_unfit(&node.groups, *silent)
                )
            }
            (true, None) if check_quorums(node, leaving, working).is_err() => {
                format!(
                    "no node can take the replicas of node {leaving}, and writes would stop without it: add one first"
                )
            }
            (true, None) => format!(
                "no node can take the replicas of node {leaving}: add one first, or stop node {leaving} to remove it with its replicas"
            ),
            (false, _) => format!("node {leaving} {HOLDS_REPLICAS}"),
        });
    }
    if !view.slot_map().is_complete() || view.groups.values().any(|group| group.members.voters.is_empty()) {
        return Err("some groups have not reported their members".to_owned());
    }
    check_quorums(node, leaving, working)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_waits_through_every_step_of_a_move() {
        let nodes = |numbers: &[u16]| Vec::from_iter(numbers.iter().copied().map(NodeId));
        let waits = |voters, active| will_leave(NodeId(4), &nodes(voters), &nodes(active), 3);
        assert!(waits(&[0, 1, 4], &[0, 1, 2]), "before the move");
        assert!(waits(&[0, 1, 2, 4], &[0, 1, 2]), "the target votes");
        assert!(waits(&[0, 1, 2], &[0, 1, 2]), "the source has lost its vote, but is still a member");
        assert!(!waits(&[0, 1, 4], &[0, 1]), "no node can take the replica");
    }
}
