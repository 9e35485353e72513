//! Moves the root group's votes off dead nodes, and out of a zone that has a quorum of them.
//!
//! Guards: a voter is replaced by a learner that has caught up, and only if a quorum of the new
//! voters has too. That learner has just reported free space and intact tables.

use std::sync::Arc;

use corering_engine::raft::{Member, Members, RaftGroup as _};
use corering_groups::placement::Move;

use crate::node::Node;
use crate::{health, leadership_transfer, members};

/// The replacement that is due, at the root group's leader of a cluster that has grown.
pub fn next_step(node: &Node) -> Option<Move> {
    node.root.leader().filter(|_| node.groups.is_grown())?;
    let status = node.root_group.status();
    let mut layout = node.groups.layout(&node.groups.view());
    for learner in status.members.iter().filter(|it| !it.is_voter) {
        let is_voter = status.members.iter().any(|it| it.is_voter && it.node == learner.node);
        if !is_voter && members::storage_trouble(node, &status, learner).is_some() {
            layout.nodes.remove(&learner.node);
        }
    }
    layout.next_root_voter(status.members.iter().filter(|it| it.is_voter).map(|it| it.node).collect())
}

/// Starts the next replacement. After `None`, a later call tries again.
pub fn improve(node: &Arc<Node>) -> Option<()> {
    let _guard = node.operator_lock.try_lock()?;
    let step = next_step(node).filter(|_| !node.root_group.is_changing_members())?;
    let (from, (status, caught_up)) = (step.from?, members::await_caught_up(node).ok()?);
    let new = status.members.iter().find(|it| it.node == step.to && !it.is_voter && caught_up.contains(&it.id))?;
    let old = status.members.iter().find(|it| it.node == from && it.is_voter)?;
    let after = |it: &Member| Member { is_voter: it.id == new.id || it.is_voter && it.id != old.id, ..it.clone() };
    let next: Members = status.members.iter().map(after).collect();
    let voters = || next.iter().filter(|member| member.is_voter);
    if 2 * voters().filter(|voter| caught_up.contains(&voter.id)).count() <= voters().count() {
        return None;
    }
    let failed = health::check_with_disks(node, |number| number == Some(new.node));
    let trouble = members::imminent_failure(node, new).or_else(|| members::storage_trouble(node, &status, new));
    if !failed.is_empty() || trouble.is_some() {
        return None;
    }
    if old.id == status.id {
        return leadership_transfer::start(node, leadership_transfer::ready_successor(node, &status)?.id).ok();
    }
    node.root_group.change_members(&status, next).ok()?;
    tracing::info!("balancing: node {} replaces node {from} as a voter of the root group", step.to);
    Some(())
}
