//! How many failures each data group can survive now, and why not more.
//!
//! Guards: a voter counts only if its replica runs, and an election could rely on its vote.

use corering_engine::raft::{Member, RaftGroup as _, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;

use crate::link_table::Link;
use crate::{GroupId, GroupView, Groups, LocalReplica, UNRESPONSIVE_AFTER, Unready, View};

/// A replica resumes writes at three spare log segments, and reports do not deduct its next flush.
const SPARE_SEGMENTS_MIN: u64 = 6;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupHealth {
    pub slots: SlotRange,
    pub leader: Option<NodeId>,
    /// It has no known leader, but a voter that runs behind a broken link may be that.
    pub may_have_unheard_leader: bool,
    /// Its leader runs, but too many of its voters store no entries.
    pub are_writes_stopped: bool,
    /// The number of further voters that can fail without loss of quorum.
    pub spare_voters: usize,
    /// Fewer voters work than `replicas` asks for.
    pub is_under_replicated: bool,
    pub problems: Vec<String>,
}

/// The voters whose node has a newer replica. They are gone, but count until that replaces them.
pub fn superseded_voters(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|old| old.is_voter && members.iter().any(|new| new.node == old.node && !new.is_voter))
}

/// What a silent replica last showed of its disk or its link is out of date.
fn responsive_among<'a>(status: &'a RaftStatus, ids: &'a [ReplicaId]) -> impl Iterator<Item = &'a Member> + Clone {
    let is_silent = |id| status.since_last_contact.iter().any(|it| it.0 == id && it.1 > UNRESPONSIVE_AFTER);
    status.members.iter().filter(move |it| ids.contains(&it.id) && !is_silent(it.id))
}

impl LocalReplica {
    /// The replicas on which the group cannot rely; a follower knows only of damage, and of its own disk.
    /// Must be called regularly.
    pub fn unready(&self, status: &RaftStatus) -> Vec<(ReplicaId, Unready)> {
        let mut unready = self.acknowledgements.lock().unready(status, self.host.clock().monotonic_ns());
        unready.extend(self.monitor.damaged(status).into_iter().map(|id| (id, Unready::Damaged)));
        unready.extend(self.raft.faulty_disks().into_iter().map(|id| (id, Unready::FaultyDisk)));
        unready.extend(self.raft.distant_replicas().into_iter().map(|id| (id, Unready::Distant)));
        unready
    }

    pub(crate) fn unready_voters(&self) -> Vec<NodeId> {
        let status = self.raft.status();
        let mut ids = self.raft.incoming_voters();
        ids.extend(superseded_voters(&status.members).map(|member| member.id));
        ids.extend(self.unready(&status).into_iter().map(|(id, _)| id));
        status.members.iter().filter(|it| it.is_voter && ids.contains(&it.id)).map(|member| member.node).collect()
    }
}

impl Groups {
    /// A node may have lost its replicas while it was away, so their earlier responses no longer count.
    pub fn note_restart(&self, node: NodeId) {
        for replica in self.replicas() {
            replica.acknowledgements.lock().note_restart(node, replica.host.clock().monotonic_ns());
        }
    }

    /// The data groups whose replica on this node has a damaged table.
    pub fn damaged_groups(&self) -> Vec<GroupId> {
        let damaged = self.data_replicas().into_iter().filter(|it| it.monitor.is_damaged());
        damaged.map(|replica| replica.group).collect()
    }

    /// Whether the flushes of a group that this node leads keep failing.
    pub fn cannot_flush(&self) -> bool {
        self.replicas().iter().any(|it| it.monitor.cannot_flush())
    }

    /// The nodes whose voters are still applying their logs, in the groups that this node leads.
    pub fn lagging_voters(&self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for replica in self.replicas().iter().filter(|it| it.leader().is_some()) {
            let status = replica.raft.status();
            let lagging = replica.monitor.lagging(&status);
            let followers = status.members.iter().filter(|it| it.is_voter && it.id != status.id);
            nodes.extend(followers.filter(|it| lagging.contains(&it.id)).map(|it| it.node));
        }
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// A node whose full disk makes a group refuse writes, among the data groups that this node leads.
    pub fn refuses_writes_for(&self) -> Option<NodeId> {
        let mut led = self.data_replicas().into_iter().filter(|it| it.leader().is_some());
        led.find_map(|replica| replica.monitor.refuses_writes_for())
    }

    /// The running nodes whose disks are faulty. Only the root group's leader knows of others than itself.
    pub fn nodes_with_faulty_disks(&self) -> Vec<NodeId> {
        let (status, faulty) = (self.root.raft.status(), self.root.raft.faulty_disks());
        responsive_among(&status, &faulty).map(|it| it.node).collect()
    }

    /// The nodes that are too far from the root group's leader to keep it in office. Only that leader knows
    /// them. None if it needs them for its quorum already: it may itself be the distant one.
    pub fn distant_nodes(&self) -> Vec<NodeId> {
        let (status, ids) = (self.root.raft.status(), self.root.raft.distant_replicas());
        let distant = responsive_among(&status, &ids);
        let voters = status.members.iter().filter(|it| it.is_voter).count();
        let is_minority = 2 * distant.clone().filter(|it| it.is_voter).count() < voters;
        distant.filter(|_| is_minority).map(|it| it.node).collect()
    }

    /// Covers all slots, in order. The `unreachable` nodes count as silent at once.
    pub fn health(&self, view: &View, unreachable: &[NodeId]) -> Vec<GroupHealth> {
        let is_up = |node| self.is_reporting(view, node) && !unreachable.contains(&node);
        if self.is_grown() {
            // In this order, because an unconfirmed link becomes a broken one.
            let links = [&self.unconfirmed_links()[..], &self.broken_links()];
            assess_all(view, self.policy(view).replicas, &is_up, links, &self.nodes_with_faulty_disks())
        } else {
            Vec::new()
        }
    }

    /// The nodes whose replicas lack the space to vote or to accept writes, or are about to.
    pub fn full_nodes(&self, view: &View) -> Vec<NodeId> {
        let needed = |replicas: usize| replicas as u64 * SPARE_SEGMENTS_MIN * self.config.raft.segment_bytes;
        let full = view.nodes.iter().filter(|(_, (report, _))| report.spare_bytes < needed(report.replicas.len()));
        full.map(|(node, _)| *node).filter(|node| self.is_reporting(view, *node)).collect()
    }
}

fn assess_all(
    view: &View,
    replicas: usize,
    is_up: &dyn Fn(NodeId) -> bool,
    links: [&[Link]; 2],
    faulty: &[NodeId],
) -> Vec<GroupHealth> {
    let mut all = Vec::from_iter(view.groups.values().map(|group| assess(view, group, replicas, is_up, links, faulty)));
    all.extend(view.slot_map().gaps().map(|slots| {
        let problems = vec!["no running node reports a replica".to_owned()];
        GroupHealth {
            slots,
            leader: None,
            may_have_unheard_leader: false,
            are_writes_stopped: false,
            spare_voters: 0,
            is_under_replicated: true,
            problems,
        }
    }));
    all.sort_by_key(|health| health.slots.start());
    all
}

fn assess(
    view: &View,
    group: &GroupView,
    replicas: usize,
    is_up: &dyn Fn(NodeId) -> bool,
    [unconfirmed, broken]: [&[Link]; 2],
    faulty: &[NodeId],
) -> GroupHealth {
    let (id, voters) = (GroupId::of(group.slots), &group.members.voters);
    let is_cut_off = |node: &NodeId| !is_up(*node) && broken.iter().any(|(_, unheard)| unheard == node);
    let problem = |node: &NodeId| match *node {
        node if is_cut_off(&node) => Some(format!("node {node} runs behind a broken link")),
        node if !is_up(node) => Some(format!("node {node} is silent")),
        node if faulty.contains(&node) => Some(format!("the disk of node {node} is faulty")),
        node if view.replica(node, id).is_none() => Some(format!("node {node} runs no replica")),
        node if group.members.unready.contains(&node) => Some(format!("the replica on node {node} is not ready")),
        node if broken.contains(&(node, node)) => Some(format!("node {node} accepts no connections")),
        // A quorum has at most one end of a broken link.
        node => broken.iter().find_map(|(one, other)| {
            let peer = *one.min(other);
            (node == *one.max(other) && voters.contains(&peer))
                .then(|| format!("the link of nodes {peer} and {node} is broken"))
        }),
    };
    let mut problems = Vec::from_iter(voters.iter().filter_map(problem));
    let mut working = Vec::from_iter(voters.iter().filter(|node| problem(node).is_none()));
    for (one, other) in unconfirmed {
        if working.contains(&one) && working.contains(&other) {
            working.retain(|node| *node != other);
            problems.push(format!("node {one} has yet to reach node {other}"));
        }
    }
    let working = working.len();
    if voters.is_empty() {
        let holders = view.nodes.keys().filter(|node| is_up(**node) && view.replica(**node, id).is_some());
        let holders = Vec::from_iter(holders.map(|node| format!("node {node}"))).join(", ");
        problems.push(match holders.is_empty() {
            true => "no node that this one hears has a replica of it".to_owned(),
            false => format!("its running replicas are on {holders}"),
        });
    } else if voters.len() < replicas {
        problems.push(format!("it has {} of {replicas} voters", voters.len()));
    }
    let leader = group.leader.filter(|node| is_up(*node));
    let spare_voters = leader.map_or(0, |_| working.saturating_sub(voters.len() / 2 + 1));
    let may_have_unheard_leader = leader.is_none() && voters.iter().any(is_cut_off);
    // A voter that is new or damaged is not ready either, but does store entries.
    let stores_nothing = |node: &&NodeId| {
        let is_cut_from_leader =
            broken.iter().any(|(one, other)| [(*one, Some(*other)), (*other, Some(*one))].contains(&(**node, leader)));
        group.members.unready.contains(node) && (!is_up(**node) || faulty.contains(node) || is_cut_from_leader)
    };
    GroupHealth {
        slots: group.slots,
        leader,
        may_have_unheard_leader,
        are_writes_stopped: leader.is_some() && 2 * voters.iter().filter(stores_nothing).count() >= voters.len(),
        spare_voters,
        is_under_replicated: working < replicas,
        problems,
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::Term;

    use super::*;
    use crate::report::{Membership, NodeReport, ReplicaReport};

    #[test]
    fn only_voters_that_run_and_are_ready_count_and_unknown_slots_have_no_leader() {
        let [slots, unknown] = SlotRange::ALL.halves().unwrap();
        for (running, up, unready, problem) in [
            (3, 3, None, ""),
            (3, 2, None, "node 2 is silent"),
            (2, 3, None, "node 2 runs no replica"),
            (3, 3, Some(NodeId(1)), "the replica on node 1 is not ready"),
        ] {
            let mut view = View::default();
            for node in 0..running {
                let (voters, unready) = ((0..3).map(NodeId).collect(), Vec::from_iter(unready));
                let leads = (node == 0).then_some(Membership { voters, learners: Vec::new(), unready });
                let replica = ReplicaReport {
                    slots,
                    term: Term(1),
                    is_established: true,
                    is_pure: true,
                    is_split_blocked: false,
                    table_bytes: 0,
                    commands: 0,
                    leads,
                };
                view.record(NodeId(node), NodeReport { replicas: vec![replica], ..NodeReport::default() }, 0);
            }
            let [known, gap] = &assess_all(&view, 3, &|node| node.0 < up, [&[]; 2], &[])[..] else { panic!() };
            assert_eq!((known.problems.concat().as_str(), known.spare_voters), (problem, problem.is_empty().into()));
            assert_eq!((known.is_under_replicated, gap.slots, gap.leader), (!problem.is_empty(), unknown, None));
            for (broken, may_lead) in [(vec![], false), (vec![(NodeId(1), NodeId(0))], true)] {
                let unheard = &assess_all(&view, 3, &|node| node.0 > 0, [&[], &broken], &[])[0];
                assert_eq!((unheard.leader, unheard.may_have_unheard_leader), (None, may_lead));
                assert_eq!(unheard.problems[0] == "node 0 runs behind a broken link", may_lead);
            }
        }
    }
}
