//! Drains a node before it is stopped: it transfers leadership, and a spare learner replaces it as
//! a voter.
//!
//! Guards: the remaining voters are a quorum, and each has stored an entry since the command arrived. A
//! drained node counts as stopped. The checks are repeated once the flag is set, because until then the
//! leader may demote a voter in reliance on the drained one.
//!
//! A voter is replaced, never just dropped. Without a spare the other two are needed either way,
//! and a node that kept its vote can restore the quorum if one of them is lost meanwhile.
//!
//! The drained flag is in the member list, so every leader knows it. It names the node's process, and
//! the leader clears it when it hears from another one. For older releases, a node that has stored the flag
//! also clears it at its start (`join::announce_node_info`).

use std::sync::Arc;

use corering_engine::raft::{FeatureLevel, Member, Members, RaftGroup as _, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;

use super::distance::{IS_DISTANT, slow_links};
use super::node::Node;
use super::node_info::{NodeInfo, is_drained, may_vote, with_info};
use super::protocol::Refusal;
use super::tls::Fingerprint;
use super::{health, leadership_transfer, members};

fn with_drained(member: &Member, is_drained: bool) -> Member {
    with_info(member, |info| NodeInfo { is_drained, drained_run: None, ..info })
}

/// The membership in which `target` is not drained.
fn resumed(members: &Members, target: ReplicaId) -> Members {
    members.iter().map(|it| if it.id == target { with_drained(it, false) } else { it.clone() }).collect()
}

/// The process of another node, by a new health check.
fn current_run(node: &Node, member: &Member) -> Option<u64> {
    let key = NodeInfo::from_member(member)?.key;
    let is_reachable = node.peers.peer(&key).unreachable.is_none()
        && health::check_nodes(node, |number| number == Some(member.node)).is_empty();
    node.peers.peer(&key).run.filter(|_| is_reachable)
}

/// Returns the membership after draining `target`, or why that is unsafe. `caught_up` lists the
/// replicas that respond and are up to date.
fn plan_drain(
    members: &Members,
    caught_up: &[ReplicaId],
    target: &Member,
    describe_missing: impl Fn(&Member) -> &'static str,
) -> Result<Members, String> {
    let number = target.node;
    if !caught_up.contains(&target.id) {
        return Err(format!(
            "node {number} is unresponsive or lagging, so it cannot be drained: see `corering cluster`"
        ));
    }
    let stays = |member: &Member| member.id != target.id && caught_up.contains(&member.id) && !is_drained(member);
    let is_spare = |member: &&Member| target.is_voter && !member.is_voter && may_vote(member) && stays(member);
    let spare = members.iter().find(is_spare).map(|member| member.id);
    let after = |member: &Member| match member.id {
        id if id == target.id => Member { is_voter: member.is_voter && spare.is_none(), ..with_drained(member, true) },
        id => Member { is_voter: member.is_voter || spare == Some(id), ..member.clone() },
    };
    let next: Members = members.iter().map(after).collect();
    let voters: Vec<&Member> = next.iter().filter(|member| member.is_voter).collect();
    let is_missing = |other: &&Member| other.id != target.id && !stays(other);
    let cause = |other: &Member| {
        let what = if is_drained(other) { "is drained" } else { describe_missing(other) };
        format!("node {} {what}", other.node)
    };
    let causes: Vec<String> = if !target.is_voter {
        return Ok(next);
    } else if voters.len() < 3 {
        let too_few = "there are fewer than three voters".to_owned();
        [too_few].into_iter().chain(next.iter().filter(is_missing).map(cause)).collect()
    } else if 2 * voters.iter().filter(|voter| !stays(voter)).count() >= voters.len() {
        voters.into_iter().filter(is_missing).map(cause).collect()
    } else {
        return Ok(next);
    };
    Err(format!("writes would stop without node {number}: {}", causes.join("; ")))
}

/// One of the `broken` links, if they leave none of the `working` voters that reaches a quorum of all `voters`.
pub(crate) fn link_against_quorum(
    working: &[NodeId],
    voters: usize,
    broken: &[(NodeId, NodeId)],
) -> Option<(NodeId, NodeId)> {
    let working = working.iter().copied();
    let is_broken = |&(one, other): &(NodeId, NodeId)| {
        one != other && [(one, other), (other, one), (one, one), (other, other)].iter().any(|it| broken.contains(it))
    };
    let links_of = |node| working.clone().map(move |other| (node, other));
    let has_quorum = |node| 2 * links_of(node).filter(|link| !is_broken(link)).count() > voters;
    if working.clone().any(has_quorum) { None } else { working.clone().flat_map(links_of).find(is_broken) }
}

/// A drain that the remaining nodes can bear.
struct CheckedDrain {
    status: RaftStatus,
    next: Members,
    /// The target responds, but stores no entries.
    is_behind: bool,
}

fn check_drain(node: &Node, name: &str) -> Result<CheckedDrain, Refusal> {
    let leaving = members::find(&node.root_group.status(), name).map_err(Refusal::Refused)?.node;
    let (status, mut caught_up) = members::await_working(node, Some(leaving))?;
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    // A full or faulty disk keeps a node behind for good, and draining moves its replicas away.
    let stays_behind = !target.is_voter || node.root_group.faulty_disks().contains(&target.id);
    let is_behind = stays_behind && !caught_up.contains(&target.id) && !members::is_unresponsive(&status, target);
    caught_up.extend(is_behind.then_some(target.id));
    if node.root_group.feature_level() < FeatureLevel::RAFT_RS {
        // No vote can move to a spare during the upgrade.
        caught_up
            .retain(|id| *id == target.id || status.members.iter().any(|member| member.id == *id && member.is_voter));
    }
    let next = plan_drain(&status.members, &caught_up, target, |it| members::describe_missing(node, it))
        .map_err(Refusal::Refused)?;
    let number = target.node;
    let voters = || next.iter().filter(|member| member.is_voter);
    let working = Vec::from_iter(voters().filter(|it| caught_up.contains(&it.id) && !is_drained(it)).map(|it| it.node));
    for (links, fault) in [(node.groups.broken_links(), "is broken"), (slow_links(node), IS_DISTANT)] {
        if let Some((one, other)) = link_against_quorum(&working, voters().count(), &links).filter(|_| target.is_voter)
        {
            let cause = format!("the link of nodes {} and {} {fault}", one.min(other), one.max(other));
            return Err(Refusal::Refused(format!("writes would stop without node {number}: {cause}")));
        }
    }
    let failing = [node.groups.unconfirmed_links(), node.groups.broken_links()].concat();
    if let Some((one, other)) = link_against_quorum(&working, voters().count(), &failing).filter(|_| target.is_voter) {
        return Err(Refusal::Wait(format!("nodes {one} and {other} have yet to reach each other")));
    }
    Ok(CheckedDrain { status, next, is_behind })
}

/// Drains the named node. If that is the leader, it transfers leadership, and the operator's tool
/// repeats the command at the new leader.
pub fn drain(node: &Arc<Node>, name: &str) -> Result<String, Refusal> {
    let CheckedDrain { status, next, is_behind } = check_drain(node, name)?;
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    let number = target.node;
    if target.id == status.id {
        let successor = leadership_transfer::best_successor(node, &status).filter(|successor| !is_drained(successor));
        let successor = successor.ok_or_else(|| {
            let cause = |it: &Member| match is_drained(it) {
                true => format!("; node {} is drained", it.node),
                false => format!("; node {} {}", it.node, members::describe_missing(node, it)),
            };
            let causes =
                String::from_iter(status.members.iter().filter(|it| it.is_voter && it.id != target.id).map(cause));
            Refusal::Refused(format!("no other node can take over leadership from node {number}{causes}"))
        })?;
        if !leadership_transfer::has_applied_log(node, &status, successor) {
            return Err(Refusal::Wait(
                "the other voters are still applying their logs, so none can take over".to_owned(),
            ));
        }
        leadership_transfer::run(node, successor.id);
        return Err(Refusal::Wait(format!("node {number} is transferring leadership")));
    }
    let drained_run = current_run(node, target);
    let with_run = |it: &Member| with_info(it, |info| NodeInfo { drained_run, ..info });
    let next: Members = next.iter().map(|it| if it.id == target.id { with_run(it) } else { it.clone() }).collect();
    replace_members(node, &status.members, &next)?;
    // The membership change must be complete, and a node of an older release needs the flag to clear it.
    members::await_committed(&node.root_group).map_err(Refusal::Wait)?;
    if !is_behind && !members::await_caught_up(node)?.1.contains(&target.id) {
        return Err(Refusal::Wait(format!("node {number} has not acknowledged that it is drained")));
    }
    if !is_drained(target)
        && let Err(refusal) = check_drain(node, name)
    {
        if matches!(refusal, Refusal::Refused(_)) {
            resume(node, name)?;
        }
        return Err(refusal);
    }
    let promoted = next.iter().zip(&status.members).find(|(after, before)| after.is_voter && !before.is_voter);
    let vote = match promoted {
        Some((spare, _)) => format!(" Node {} replaces it as a voter.", spare.node),
        None if target.is_voter => {
            " No node can replace it as a voter: do not stop another node until it is back.".to_owned()
        }
        None => String::new(),
    };
    let end = (is_behind && drained_run.is_none())
        .then(|| format!(" It is behind, so a restart may not end the drain; `resume {number}` does."));
    tracing::info!("node {number} is drained");
    Ok(format!("Node {number} is drained and may be stopped.{vote}{}", end.unwrap_or_default()))
}

/// Cancels the drain of a node without a restart.
pub fn resume(node: &Node, name: &str) -> Result<String, Refusal> {
    let status = node.root_group.status();
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    replace_members(node, &status.members, &resumed(&status.members, target.id))?;
    tracing::info!("node {} is no longer drained", target.node);
    Ok(format!("Node {} is no longer drained.", target.node))
}

/// At the leader: ends the drain of the node with this key, whose process `run` has just sent a message, if
/// another process was drained. A node whose disk is full has never stored the flag.
pub(super) fn end_if_restarted(node: &Node, key: &Fingerprint, run: Option<u64>) {
    let status = node.root_group.status();
    let has_restarted =
        |info: NodeInfo| info.key == *key && info.drained_run.is_some_and(|drained| Some(drained) != run);
    // After a refusal, the next health check tries again.
    if status.leader == Some(status.id)
        && let Some(target) = status.members.iter().find(|it| NodeInfo::from_member(it).is_some_and(has_restarted))
        && node.root_group.change_members(&status, resumed(&status.members, target.id)).is_ok()
    {
        tracing::info!("node {} has restarted, which ends its drain", target.node);
    }
}

/// Changes the membership to `next`, unless it no longer equals `expected`.
fn replace_members(node: &Node, expected: &Members, next: &Members) -> Result<(), Refusal> {
    let changed = members::change_members(&*node.root_group, |status| {
        if status.members == *expected { Ok(next.clone()) } else { Err("the membership has just changed".to_owned()) }
    });
    changed.map(drop).map_err(Refusal::Wait)
}

/// Transfers leadership if this node serves as the leader while drained, and another node can take over
/// that would not hand it back because of a broken link.
pub(super) fn step_down_if_drained(node: &Arc<Node>) {
    let status = node.root_group.status();
    if members::leader(&status).is_some_and(|leader| leader.id == status.id && is_drained(leader))
        && node.client().is_some()
        && let Some(successor) = leadership_transfer::ready_successor(node, &status)
        && !is_drained(successor)
        && !node.groups.nodes_to_avoid().contains(&successor.node)
        && let Err(reason) = leadership_transfer::start(node, successor.id)
    {
        tracing::warn!("this node is drained but remains the leader: {reason}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter per node: `v` voter, `f` learner, `r` reader. Upper case means drained. Node 0 is
    /// the one to drain.
    fn planned(nodes: &str, unresponsive: &[u64]) -> Result<String, String> {
        let member = |(letter, id): (char, u16)| {
            let is_drained = letter.is_uppercase();
            let info = NodeInfo { is_drained, is_reader: letter == 'r', ..NodeInfo::default() };
            let votes = letter.eq_ignore_ascii_case(&'v');
            Member { id: ReplicaId(id.into()), node: NodeId(id), is_voter: votes, metadata: info.to_bytes().into() }
        };
        let members: Members = nodes.chars().zip(0..).map(member).collect();
        let caught_up: Vec<ReplicaId> =
            members.iter().map(|member| member.id).filter(|id| !unresponsive.contains(&id.0)).collect();
        let letter = |member: &Member| {
            let letter = if member.is_voter { 'v' } else { 'f' };
            if is_drained(member) { letter.to_ascii_uppercase() } else { letter }
        };
        Ok(plan_drain(&members, &caught_up, &members[0], |_| members::IS_BEHIND)?.iter().map(letter).collect())
    }

    #[test]
    fn a_drained_voter_is_replaced_by_a_spare_or_keeps_its_vote() {
        for (nodes, unresponsive, after) in [
            ("vvv", &[][..], "Vvv"),
            ("Vvv", &[], "Vvv"),
            ("vvvf", &[], "Fvvv"),
            ("vvvf", &[1], "Fvvv"),
            ("vvvf", &[3], "Vvvf"),
            ("vvvF", &[], "VvvF"),
            ("vvvr", &[], "Vvvf"),
            ("fv", &[], "Fv"),
        ] {
            assert_eq!(planned(nodes, unresponsive).as_deref(), Ok(after), "{nodes}, unresponsive: {unresponsive:?}");
        }
    }

    #[test]
    fn some_remaining_voter_must_reach_a_quorum() {
        for (voters, broken, is_safe) in [
            (3, &[(0, 1)][..], true),
            (3, &[(2, 1)], false),
            (3, &[(2, 2)], false),
            (5, &[(1, 2), (1, 3), (1, 4)], true),
            (5, &[(1, 2), (2, 3), (3, 4), (4, 1)], false),
        ] {
            let others = Vec::from_iter((1..voters).map(NodeId));
            let links = Vec::from_iter(broken.iter().map(|&(one, other)| (NodeId(one), NodeId(other))));
            assert_eq!(link_against_quorum(&others, voters.into(), &links).is_none(), is_safe, "{broken:?}");
        }
    }

    #[test]
    fn a_drain_that_would_stop_writes_is_refused_with_its_cause() {
        for (nodes, unresponsive, cause) in [
            ("v", &[][..], "fewer than three"),
            ("vf", &[], "fewer than three"),
            ("vv", &[], "fewer than three"),
            ("vvf", &[2], "fewer than three voters; node 2 is unresponsive"),
            ("vVv", &[], ": node 1 is drained"),
            ("vvv", &[2], ": node 2 is unresponsive"),
            ("vvvf", &[2, 3], ": node 2 is unresponsive"),
            ("vvv", &[0], "node 0 is unresponsive"),
        ] {
            let refused = planned(nodes, unresponsive).unwrap_err();
            assert!(refused.contains(cause), "{nodes}, unresponsive: {unresponsive:?}: {refused}");
        }
    }
}
