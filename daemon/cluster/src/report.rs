//! Builds the cluster's report, from which the status command, the metrics and the console all read.
//!
//! Leaves to `corering_groups`, where the simulation tests it: counting the voters that can fail.

use std::collections::BTreeSet;

use corering_engine::raft::protocol::UPGRADE_IN_PROGRESS;
use corering_engine::raft::{FeatureLevel, LogIndex, Member, RaftGroup as _, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;
use corering_groups::{Findings, RootHealth, UNRESPONSIVE_AFTER, Unready};

use crate::distance::{IS_DISTANT, distant_nodes, slow_links};
use crate::groups::status::{add_groups, describe_drains};
use crate::health::{
    damaged_replicas, lagging_voters, nodes_shutting_down, nodes_with_busy_scripts, recovery_conflicts,
    unequal_peer_settings, unfit_leaders, unreported_faults,
};
use crate::members::{describe_quorum, full_voters, leader, match_index, redis_node_id};
use crate::monitor::{self, ProblemKind};
use crate::node::Node;
use crate::node_info::{NodeInfo, is_drained, may_vote};
use crate::status::{ClusterReport, NodeReport, NodeRole, TransferReport};

pub(crate) fn build(node: &Node, transfers: Vec<TransferReport>) -> ClusterReport {
    let mut status = node.root_group.status();
    let mut report = of_root_group(node, &mut status, transfers);
    add_groups(&mut report, node, &damaged_replicas(node));
    if report.spare_voters > 0
        && !report.are_writes_stopped
        && let Some(condition) = unreported_faults(node, &status.members)
    {
        report.advice = format!("{}, but only {condition}", report.advice);
    }
    let others = node.peers.others().into_iter();
    let reached = others.filter(|(number, _)| number.is_some_and(|it| !report.unreachable.contains(&it.0)));
    let mut full = reached.filter_map(|(_, info)| node.peers.peer(&info.key).refuses_writes_for);
    if let Some(full) = node.groups.refuses_writes_for().map(|full| full.0.into()).or_else(|| full.next())
        && !std::mem::replace(&mut report.are_writes_stopped, true)
    {
        report.advice = format!("in some groups, {}; {}", describe_full(full), report.advice);
    }
    if let Some(cause) = node.describe_applying_leader() {
        (report.advice, report.are_writes_stopped) = (format!("clients wait: {cause}"), true);
    }
    let may_lead = |it: &NodeId| node.groups.is_grown() || leader(&status).is_some_and(|leader| leader.node == *it);
    if let Some(busy) = nodes_with_busy_scripts(node).into_iter().find(may_lead) {
        let remedy = "send SCRIPT KILL or FUNCTION KILL, or if it has written, stop that node";
        report.advice = format!("clients get BUSY from a script at node {busy}: {remedy}; {}", report.advice);
        report.are_writes_stopped = true;
    }
    // A follower answers for a leader that cannot commit its first entry.
    if let Some(info) = leader(&status).filter(|leader| leader.id != status.id).and_then(NodeInfo::from_member)
        && node.peers.peer(&info.key).are_writes_stopped
        && !std::mem::replace(&mut report.are_writes_stopped, true)
    {
        report.advice = format!("the leader reports that writes have stopped; {}", report.advice);
    }
    if report.are_writes_stopped {
        report.spare_voters = 0;
    }
    report.advice = describe_drains(node) + &node.missing_shares().unwrap_or(report.advice);
    if node.is_removed() {
        report.advice = "this node was removed and is stopping, so this status is out of date".to_owned();
    }
    report
}

/// Also turns the incoming voters in `status` into learners.
fn of_root_group(node: &Node, status: &mut RaftStatus, transfers: Vec<TransferReport>) -> ClusterReport {
    let (problems, is_leader) = (monitor::problems(node, status), status.leader == Some(status.id));
    let with = |wanted| problems.keys().filter(|(_, kind)| *kind == wanted).map(|(number, _)| *number).collect();
    let findings = Findings {
        unreachable: with(ProblemKind::Unreachable),
        faulty_disks: with(ProblemKind::FaultyDisk),
        shutting_down: nodes_shutting_down(node),
        rebuilding: transfers.iter().map(|transfer| NodeId(transfer.number)).collect(),
        slow_links: slow_links(node),
    };
    let health = node.groups.root_health(status, &findings);
    let full = node.root.monitor.refuses_writes_for().filter(|_| is_leader);
    let stopped = describe_stopped_writes(status, &health.unready).or(full.map(|full| describe_full(full.0.into())));
    status.members.iter_mut().for_each(|member| member.is_voter &= !health.incoming.contains(&member.id));
    let numbers = |nodes: &[NodeId]| nodes.iter().map(|number| number.0).collect();
    let mut report = ClusterReport {
        own_id: redis_node_id(status.id),
        algorithm: node.root_group.algorithm(),
        term: status.term.0,
        last_index: status.log_range.1.0,
        commit_index: status.commit_index.0,
        nodes: describe_nodes(status, &health),
        are_writes_stopped: stopped.is_some(),
        advice: stopped.unwrap_or_else(|| advice(status, transfers.len(), &health)),
        spare_voters: health.spare_voters,
        unready: numbers(&health.discounted),
        unreachable: numbers(&findings.unreachable),
        faulty_disks: numbers(&findings.faulty_disks),
        warnings: problems.into_values().chain(warnings(node, &health, &findings)).collect(),
        transfers,
        ..ClusterReport::default()
    };
    if let Some(cause) = node.root_group.quarantine_cause() {
        // The member list still counts it as a voter.
        report.nodes.iter_mut().filter(|it| it.id == report.own_id).for_each(|own| own.role = NodeRole::Learner);
        report.warnings.push(format!(
            "this node does not vote and will be rebuilt from a snapshot once the others have a leader: {cause}"
        ));
    }
    if status.leader.is_none() {
        report.warnings.extend(status.members.iter().filter_map(|member| describe_move(node, member)));
    }
    if is_leader && node.root_group.feature_level() < FeatureLevel::RAFT_RS {
        report.warnings.push(UPGRADE_IN_PROGRESS.to_owned());
    }
    report
}

/// Only a leader can change a member's address.
fn describe_move(node: &Node, member: &Member) -> Option<String> {
    let listed = NodeInfo::from_member(member)?;
    let current = node.peers.with_current_address(listed.clone()).client_address;
    (current != listed.client_address).then(|| {
        let number = member.node;
        format!(
            "node {number} last ran at {current}, not at its listed address; an old copy of its directory cannot vote"
        )
    })
}

fn describe_nodes(status: &RaftStatus, health: &RootHealth) -> Vec<NodeReport> {
    let last = status.log_range.1;
    let nodes = status.members.iter().map(|member| {
        let NodeInfo { client_address, cluster_address, version, .. } =
            NodeInfo::from_member(member).unwrap_or_default();
        let role = match member.is_voter {
            _ if Some(member.id) == status.leader => NodeRole::Leader,
            true if health.superseded.contains(member) => NodeRole::Superseded,
            true => NodeRole::Voter,
            false => NodeRole::Learner,
        };
        let acked = if member.id == status.id { Some(last) } else { match_index(status, member.id) };
        let acked = acked.filter(|index| *index > LogIndex::ZERO && !health.silent.contains(&member.id));
        NodeReport {
            id: redis_node_id(member.id),
            number: member.node.0,
            address: client_address,
            cluster_address,
            version,
            role,
            lag_entries: acked.map(|index| last.0.saturating_sub(index.0)),
        }
    });
    let mut nodes: Vec<NodeReport> = nodes.collect();
    nodes.sort_by_key(|node| node.number);
    nodes
}

fn warnings(node: &Node, health: &RootHealth, findings: &Findings) -> Vec<String> {
    let slow = |number| format!("node {number} is more than {UNRESPONSIVE_AFTER:?} behind in storing its log");
    let mut all = Vec::from_iter(health.slow.iter().map(slow));
    let distant = BTreeSet::from_iter(health.distant.iter().copied().chain(distant_nodes(node)));
    let distant = distant.iter().map(|number| format!("node {number}"));
    let links = findings.slow_links.iter().map(|(one, other)| format!("the link of nodes {one} and {other}"));
    for what in distant.chain(links) {
        all.push(format!("{what} {IS_DISTANT}: repair the link, raise `failover`, or drain a distant node"));
    }
    for Member { node, .. } in &health.damaged {
        all.push(format!("node {node} has a damaged table, and only a healthy leader can rebuild it; see its log"));
    }
    let members = node.groups.members();
    let is_listed_as_drained = |number: &NodeId| members.iter().any(|it| it.node == *number && is_drained(it));
    for drained in node.root.monitor.stopping().into_iter().filter(is_listed_as_drained) {
        let in_data_groups = damaged_replicas(node).into_iter().map(|(number, _)| number);
        let damaged = Vec::from_iter(health.damaged.iter().map(|member| member.node).chain(in_data_groups));
        let waiting = [("a repair waits", damaged), ("a full node keeps its vote", full_voters(node))];
        for (what, _) in waiting.iter().filter(|(_, nodes)| nodes.iter().any(|it| *it != drained)) {
            all.push(format!("{what} if its quorum needs the drained node {drained}: restart or `resume` that node"));
        }
    }
    for member in members.iter().filter(|member| member.is_voter && !may_vote(member)) {
        all.push(format!(
            "node {} has `role learner`, but votes and can lead until a spare takes its vote",
            member.node
        ));
    }
    all.extend(findings.shutting_down.iter().map(|number| format!("node {number} is shutting down")));
    // The last report of a stopped node falls behind too.
    let has_other_trouble = |number| health.discounted.contains(number) || findings.unreachable.contains(number);
    let lagging = lagging_voters(node);
    for number in lagging.iter().filter(|number| !has_other_trouble(number)) {
        all.push(format!("node {number} is still applying its log: clients would wait if it had to take over"));
    }
    all.extend(unequal_peer_settings(node).chain(unfit_leaders(node)).chain(recovery_conflicts(node)));
    // With several groups, the broken links of all nodes are listed with those.
    for (one, other) in
        health.broken_links.iter().chain(&health.broken_learner_links).filter(|_| !node.groups.is_grown())
    {
        all.push(format!("the link of nodes {one} and {other} is broken, although both are running"));
    }
    all.extend(health.superseded.iter().map(|old| format!("node {} is being rebuilt, and cannot vote yet", old.node)));
    all
}

fn describe_full(node: u64) -> String {
    format!("writes other than deletes are refused: the disk of node {node} is full")
}

/// Says so if this leader commits nothing, although a quorum may answer its heartbeats.
fn describe_stopped_writes(status: &RaftStatus, unready: &[(ReplicaId, Unready)]) -> Option<String> {
    let voters = || status.members.iter().filter(|member| member.is_voter);
    let is_at_most = |voter: &Member, harmless: &[Unready]| {
        unready.iter().all(|(id, why)| *id != voter.id || harmless.contains(why))
    };
    let is_storing = |voter: &&Member| is_at_most(voter, &[Unready::Damaged, Unready::Distant]);
    let (storing, all) = (voters().filter(is_storing).count(), voters().count());
    // Its reads may hang, or it may refuse only new files.
    let may_store = |voter: &&Member| is_at_most(voter, &[Unready::Damaged, Unready::Distant, Unready::FaultyDisk]);
    let unless =
        if 2 * voters().filter(may_store).count() > all { ", unless a faulty disk still takes them" } else { "" };
    (status.leader == Some(status.id) && 2 * storing <= all).then(|| {
        let quorum = all / 2 + 1;
        format!(
            "writes have stopped{unless}: they need {quorum} of the {all} voters, but only {storing} can be relied on"
        )
    })
}

fn advice(status: &RaftStatus, transfers: usize, health: &RootHealth) -> String {
    match leader(status) {
        None => {
            return format!(
                "no leader: {}; this node's log ends at entry {}",
                describe_quorum(status),
                status.log_range.1
            );
        }
        Some(leader) if leader.id != status.id => {
            return format!(
                "this is a follower's view: only the leader, node {}, knows the replication lag of each node",
                leader.node
            );
        }
        Some(_) => {}
    }
    let (failed, spare) = (health.failed_voters, health.spare_voters);
    let state = if health.silent.is_empty() { "not ready" } else { "unresponsive" };
    let cause = match health.unconfirmed_link {
        _ if health.damaged.iter().any(|member| member.is_voter) => Some("not all voters are intact".to_owned()),
        _ if !health.broken_links.is_empty() => Some("a link between voters is broken".to_owned()),
        link => link.map(|(one, other)| format!("voters {one} and {other} have yet to reach each other")),
    };
    if let Some(cause) = cause {
        return format!("{cause}; {spare} of them can fail");
    }
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    match (voters, status.members.len()) {
        (1, _) if transfers > 0 => {
            "one voter; learners are promoted once two of them have received their snapshot".to_owned()
        }
        (1, 1) => "one node: invite two more to tolerate the failure of any node".to_owned(),
        (1, _) => "one voter: writes stop if it fails; with three voters, any one can fail".to_owned(),
        (2, _) => "two voters: writes stop if either fails; with three voters, any one can fail".to_owned(),
        (voters, _) if failed > 0 => match spare {
            0 if failed == 1 => format!("a voter is {state}: writes stop if another one fails"),
            0 => format!("{failed} of {voters} voters are {state}: writes stop if another one fails"),
            more => format!("{failed} of {voters} voters {state}; {more} more can fail without loss of quorum"),
        },
        (voters, _) => format!("{spare} of {voters} voters can fail without loss of quorum"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::tests::status;

    const THREE: [(u64, bool, u64); 3] = [(1, true, 0), (2, true, 9), (3, true, 9)];
    const NO_SPARE: &str = "a voter is unresponsive: writes stop if another one fails";
    const NOT_READY: &str = "a voter is not ready: writes stop if another one fails";

    fn assess(status: &RaftStatus, third: Option<Unready>, findings: &Findings) -> RootHealth {
        let unready = Vec::from_iter(third.map(|why| (ReplicaId(3), why)));
        RootHealth::assess(status, unready, Vec::new(), Default::default(), findings)
    }

    #[test]
    fn a_voter_with_any_fault_is_no_spare() {
        let (status, third, none) = (status(&THREE), || vec![NodeId(3)], Findings::default);
        for (unready, findings, role, responds, expected) in [
            (None, none(), "votes", true, "1 of 3 voters can fail without loss of quorum"),
            (Some(Unready::Silent), none(), "votes", false, NO_SPARE),
            (Some(Unready::Behind), none(), "votes", true, NOT_READY),
            (Some(Unready::Distant), none(), "votes", true, NOT_READY),
            (Some(Unready::Damaged), none(), "votes", true, "not all voters are intact; 0 of them can fail"),
            (None, Findings { faulty_disks: third(), ..none() }, "votes", true, NOT_READY),
            (None, Findings { shutting_down: third(), ..none() }, "votes", true, NOT_READY),
            (None, Findings { slow_links: vec![(NodeId(2), NodeId(3))], ..none() }, "votes", true, NOT_READY),
            (None, Findings { unreachable: third(), ..none() }, "votes", false, NO_SPARE),
            (None, Findings { rebuilding: third(), ..none() }, "follows", false, NO_SPARE),
        ] {
            let health = assess(&status, unready, &findings);
            assert_eq!(advice(&status, 0, &health), expected);
            let nodes = describe_nodes(&status, &health);
            let listed = Vec::from_iter(nodes.iter().map(|node| (node.role.as_str(), node.lag_entries)));
            assert_eq!(listed, [("leads", Some(0)), ("votes", Some(4991)), (role, responds.then_some(4991))]);
        }
    }

    #[test]
    fn the_broken_link_of_a_learner_is_named_and_costs_no_voter() {
        let status = status(&[(1, true, 0), (2, true, 9), (3, true, 9), (4, false, 9)]);
        let link = (NodeId(2), NodeId(4));
        for (unreachable, named) in [(vec![], vec![link]), (vec![NodeId(4)], vec![])] {
            let findings = Findings { unreachable, ..Findings::default() };
            let health = RootHealth::assess(&status, Vec::new(), Vec::new(), [Vec::new(), vec![link]], &findings);
            assert_eq!((health.broken_learner_links, health.broken_links, health.spare_voters), (named, vec![], 1));
        }
    }

    #[test]
    fn writes_have_stopped_if_no_quorum_stores_entries() {
        use Unready::{Behind, Damaged, FaultyDisk, Silent};
        let status = status(&[(1, true, 0), (2, true, 9), (3, true, 9), (4, false, 9)]);
        for (unready, are_stopped) in [
            (&[(2, Silent), (4, FaultyDisk)][..], false),
            (&[(2, Behind), (2, FaultyDisk)], false),
            (&[(2, Silent), (3, Damaged)], false),
            (&[(2, Silent), (3, FaultyDisk)], true),
            (&[(2, Behind), (3, Behind)], true),
        ] {
            let unready = Vec::from_iter(unready.iter().map(|(id, why)| (ReplicaId(*id), *why)));
            assert_eq!(describe_stopped_writes(&status, &unready).is_some(), are_stopped, "{unready:?}");
        }
    }

    #[test]
    fn the_former_replicas_of_rebuilt_nodes_do_not_vote_but_raise_the_quorum() {
        let mut status = status(&[1, 2, 3, 4, 5, 6, 7].map(|id| (id, id <= 5, 9)));
        assert_eq!(assess(&status, None, &Findings::default()).spare_voters, 2);
        status.members[5].node = NodeId(4);
        status.members[6].node = NodeId(5);
        let health = assess(&status, None, &Findings::default());
        let report = ClusterReport { nodes: describe_nodes(&status, &health), ..ClusterReport::default() };
        assert_eq!((report.quorum(), health.spare_voters), (3, 0));
        assert!(report.nodes[3..].iter().all(|node| node.role.as_str() == "follows"));
    }
}
