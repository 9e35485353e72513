//! The operator's commands for a cluster with groups. The root group's leader runs them, and the
//! tool repeats one while it is told to wait.

use std::sync::Arc;

use corering_engine::pending::pending;
use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use corering_groups::placement::NodeState;
use corering_groups::{CallError, GroupId, Groups, View};
use serde_json::Value;

use crate::members;
use crate::node::Node;
use crate::node_info::is_drained;
use crate::protocol::Refusal;

/// Starts the reason for a wait that may take as long as a compaction or a snapshot transfer.
pub const IN_PROGRESS: &str = "in progress: ";
/// Ends the refusal to remove a node that has to be drained first.
pub const HOLDS_REPLICAS: &str = "still holds replicas: drain it first";

/// Returns `None` for any other command.
pub(crate) fn run(node: &Node, command: &Value) -> Option<Result<String, Refusal>> {
    let groups = &node.groups;
    Some(match command["do"].as_str()? {
        "grow" => grow(groups),
        "split" | "balance" | "backup" if !groups.is_grown() => {
            Err(Refusal::Refused("the cluster has one group: see `corering cluster grow`".to_owned()))
        }
        "split" => split(groups, command["slots"].as_str()?),
        "balance" => balance(groups, command["dry"] == true),
        "backup" => back_up(node, command["dir"].as_str()?.to_owned()),
        _ => return None,
    })
}

fn await_leaders(groups: &Groups) -> Result<View, Refusal> {
    let view = groups.view();
    let is_whole = view.slot_map().is_complete() && view.groups.values().all(|group| group.leader.is_some());
    is_whole.then_some(view).ok_or_else(|| Refusal::Wait("some slots have no leader".to_owned()))
}

fn grow(groups: &Groups) -> Result<String, Refusal> {
    if !groups.is_grown() {
        groups.grow().map_err(|reason| Refusal::Refused(reason.to_owned()))?;
        return Err(Refusal::Wait("the cluster grows only while all voters respond and are up to date".to_owned()));
    }
    await_leaders(groups)?;
    Ok("The cluster now spreads its data over the nodes. `corering cluster balance` shows the progress.".to_owned())
}

/// `slots` are those that the operator saw, so that a repeated command splits nothing more.
fn split(groups: &Groups, slots: &str) -> Result<String, Refusal> {
    await_leaders(groups)?;
    let Some(whole) = groups.slot_map().ranges().iter().copied().find(|range| range.to_string() == slots) else {
        return Ok(format!("The slots {slots} are split."));
    };
    groups.request_split(whole).map_err(Refusal::Refused)?;
    await_reports(groups)?;
    Err(Refusal::Wait(format!("{IN_PROGRESS}splitting group {}", GroupId::of(whole))))
}

fn await_reports(groups: &Groups) -> Result<(), Refusal> {
    let silent = groups.layout(&groups.view()).nodes.into_iter().find(|(_, node)| node.state == NodeState::Silent);
    silent.map_or(Ok(()), |(node, _)| {
        Err(Refusal::Wait(format!("node {node} is silent, so groups neither split nor move for balance")))
    })
}

fn balance(groups: &Groups, is_dry: bool) -> Result<String, Refusal> {
    let (view, running) = (await_leaders(groups)?, groups.orders());
    let planned = groups.plan(&view, &running);
    let Some(next) = running.iter().chain(&planned).next() else {
        return await_reports(groups).map(|()| format!("The cluster is balanced, with {} groups.", view.groups.len()));
    };
    let lines = running
        .iter()
        .map(|order| format!("running: {order}"))
        .chain(planned.iter().map(|order| format!("planned: {order}")));
    if is_dry { Ok(Vec::from_iter(lines).join("\n")) } else { Err(Refusal::Wait(format!("{IN_PROGRESS}{next}"))) }
}

fn back_up(node: &Node, dir: String) -> Result<String, Refusal> {
    await_leaders(&node.groups)?;
    let (groups, dest, (done, result)) = (Arc::clone(&node.groups), dir.clone(), pending(None));
    let thread = node.machine.start_thread("corering-backup", move |executor| {
        Box::pin(async move { done.complete(Ok(groups.back_up(&dest, &*executor).await)) })
    });
    let result = thread.and_then(|thread| thread.started()).and_then(|()| result.wait());
    let (count, bytes) = result
        .map_err(CallError::from)
        .flatten()
        .map_err(|error| Refusal::Refused(format!("the backup failed: {error}")))?;
    Ok(format!("Backed up {count} groups ({bytes} bytes), each into {dir} on the machine of its leader."))
}

/// Checks that every group keeps a quorum without a node.
fn check_quorums(node: &Node, leaving: NodeId) -> Result<(), String> {
    let (view, members) = (node.groups.view(), node.group.status().members);
    let stays = |voter: &&NodeId| {
        let is_drained = members.iter().any(|member| member.node == **voter && is_drained(member));
        **voter != leaving && !is_drained && node.groups.is_reporting(&view, **voter)
    };
    let mut voters = view
        .groups
        .iter()
        .map(|(id, group)| (id, &group.members.voters))
        .filter(|(_, voters)| voters.contains(&leaving));
    let weak = voters.find(|(_, voters)| 2 * voters.iter().filter(stays).count() <= voters.len());
    weak.map_or(Ok(()), |(group, _)| Err(format!("group {group} would stop without node {leaving}")))
}

/// Drains a node in the root group, then waits until the others have taken over all that they can.
pub(crate) fn drain(node: &Arc<Node>, name: &str) -> Result<String, Refusal> {
    let (groups, status) = (&node.groups, node.group.status());
    if !groups.is_grown() {
        return crate::drain::drain(node, name);
    }
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    if !is_drained(target) {
        crate::drain::drain(node, name)?;
    }
    let (view, number) = (await_leaders(groups)?, target.node);
    let (layout, count) = (groups.layout(&view), view.replica_count(number));
    let mut held = view.groups.values().filter(|group| group.members.contains(number));
    if held.clone().any(|group| layout.active().any(|other| !group.members.voters.contains(&other))) {
        return Err(Refusal::Wait(format!("{IN_PROGRESS}node {number} has {count} replicas left")));
    }
    check_quorums(node, number).map_err(Refusal::Wait)?;
    if held.any(|group| group.leader.is_none_or(|leader| leader == number)) {
        return Err(Refusal::Wait(format!("node {number} still leads a group")));
    }
    crate::drain::drain(node, name)?;
    let kept = format!(" No node can take its {count} replicas: do not stop another node until it is back.");
    Ok(format!("Node {number} is drained and may be stopped.{}", if count > 0 { &kept } else { "" }))
}

/// A removed node can no longer talk to the others, so its replicas would be lost.
pub(crate) fn check_removal(node: &Node, leaving: NodeId) -> Result<(), String> {
    if !node.groups.is_grown() {
        return Ok(());
    }
    let view = node.groups.view();
    if view.replica_count(leaving) > 0 && node.groups.is_reporting(&view, leaving) {
        return Err(format!("node {leaving} {HOLDS_REPLICAS}"));
    }
    if !view.slot_map().is_complete() || view.groups.values().any(|group| group.members.voters.is_empty()) {
        return Err("some groups have not reported their members".to_owned());
    }
    check_quorums(node, leaving)
}
