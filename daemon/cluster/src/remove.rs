//! Removes a node from the cluster.
//!
//! Guards: a quorum of the remaining voters has stored an entry since the command arrived. The removal is
//! recorded (`removals.rs`) only once it is committed: until then an election may still need the
//! node's vote.

use corering_engine::raft::{Member, Members, RaftGroup as _, ReplicaId};

use super::node::Node;
use super::node_info::{NodeInfo, is_drained};
use super::protocol::Refusal;
use super::{health, members};

/// Rejects a removal after which writes would stop. `caught_up` lists the replicas that respond and
/// are up to date.
fn check_quorum(
    members: &Members,
    caught_up: &[ReplicaId],
    target: &Member,
    describe_missing: impl Fn(&Member) -> &'static str,
) -> Result<(), String> {
    let voters: Vec<&Member> = members.iter().filter(|member| member.is_voter && member.id != target.id).collect();
    let cause = |voter: &&Member| match caught_up.contains(&voter.id) {
        false => Some(format!("node {} {}", voter.node, describe_missing(voter))),
        // A drained node is about to stop. That is no reason to keep a node that is already gone.
        true if is_drained(voter) && caught_up.contains(&target.id) => Some(format!("node {} is drained", voter.node)),
        true => None,
    };
    let causes: Vec<String> = voters.iter().filter_map(cause).collect();
    if target.is_voter && 2 * causes.len() >= voters.len() {
        return Err(format!("writes would stop without node {}: {}", target.node, causes.join("; ")));
    }
    Ok(())
}

/// The membership without the node that `name` has found. One that is being rebuilt is listed twice; an id names
/// only one of its replicas.
fn without(members: &Members, target: &Member, name: &str) -> Members {
    let is_id = name == members::redis_node_id(target.id);
    members.iter().filter(|it| it.id != target.id && (is_id || it.node != target.node)).cloned().collect()
}

/// Removes the named node. The caller holds [`Node::operator_lock`].
pub(super) fn remove(node: &Node, name: &str) -> Result<(), String> {
    let status = node.root_group.status();
    let target @ &Member { id, node: number, .. } = members::find(&status, name)?;
    if id == status.id {
        return Err("that node is the leader: transfer leadership first (`corering cluster lead`)".to_owned());
    }
    let (_, caught_up) = members::await_working(node, Some(number))
        .map_err(|(Refusal::Wait(reason) | Refusal::Refused(reason))| reason)?;
    // After that wait, a node that has just died has been silent for a failover timeout.
    super::groups::commands::check_removal(node, target, &caught_up)?;
    members::change_members(&*node.root_group, |status| {
        if let Some(target) = status.members.iter().find(|member| member.id == id) {
            check_quorum(&status.members, &caught_up, target, |it| members::describe_missing(node, it))?;
        }
        Ok(without(&status.members, target, name))
    })?;
    let Some(info) = NodeInfo::from_member(target) else { return Ok(()) };
    let unrecorded = |reason: String| format!("the node was removed, but its key could not be revoked: {reason}");
    let committed = || members::await_committed(&node.root_group);
    // The leader may promote a spare learner meanwhile.
    let status = committed().or_else(|_| committed()).map_err(unrecorded)?;
    if !members::has_key(&status, &info.key) {
        let recorded = node.peers.update_identity(|identity| identity.removals.add(info.key, number));
        recorded.map_err(|failure| unrecorded(failure.message))?;
        health::check_all(node);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use corering_engine::runtime::peers::NodeId;

    use super::*;

    #[test]
    fn a_node_that_is_being_rebuilt_is_removed_with_both_replicas() {
        let mut status = members::tests::status(&[(1, true, 0), (2, true, 9), (3, true, 9), (4, false, 9)]);
        (status.members[3].node, status.members[3].metadata) = (NodeId(3), status.members[2].metadata.clone());
        let id = members::redis_node_id(ReplicaId(4));
        for (name, found, left) in [("3", 3, &[1, 2][..]), ("10.0.0.3:6380", 3, &[1, 2]), (&id, 4, &[1, 2, 3])] {
            let target = members::find(&status, name).unwrap();
            let next = without(&status.members, target, name);
            assert_eq!((target.id.0, &Vec::from_iter(next.iter().map(|it| it.id.0))[..]), (found, left), "{name}");
        }
    }

    #[test]
    fn a_removal_must_leave_a_responsive_quorum() {
        // `v` is a voter, `f` a learner, `d` a drained voter. Node 0 is the one to remove.
        for (nodes, unresponsive, refusal) in [
            ("vvv", &[][..], None),
            ("vvv", &[0], None),
            ("vv", &[], None),
            ("fvvv", &[1], None),
            ("vvvvv", &[1], None),
            ("vvd", &[0], None),
            ("vvv", &[2], Some("node 2 is unresponsive")),
            ("vvvf", &[2], Some("node 2 is unresponsive")),
            ("vvvvv", &[1, 2], Some("node 1 is unresponsive")),
            ("vvd", &[], Some("node 2 is drained")),
        ] {
            let member = |(letter, id): (char, u16)| {
                let info = NodeInfo { is_drained: letter == 'd', ..NodeInfo::default() }.to_bytes().into();
                Member { id: ReplicaId(id.into()), node: NodeId(id), is_voter: letter != 'f', metadata: info }
            };
            let members: Members = nodes.chars().zip(0..).map(member).collect();
            let caught_up: Vec<ReplicaId> =
                members.iter().map(|member| member.id).filter(|id| !unresponsive.contains(&id.0)).collect();
            match (check_quorum(&members, &caught_up, &members[0], |_| members::IS_BEHIND), refusal) {
                (Ok(()), None) => {}
                (Err(reason), Some(cause)) if reason.contains(cause) => {}
                (result, _) => panic!("{nodes}, unresponsive: {unresponsive:?}: {result:?}"),
            }
        }
    }
}
