//! Removes a node from the cluster.
//!
//! Guards: a quorum of the remaining voters has responded since the command arrived. The removal is
//! recorded (`removals.rs`) only once it is committed: until then an election may still need the
//! node's vote.

use corering_engine::raft::{CopyId, Group as _, Member, Members};

use super::about::{About, is_drained};
use super::node::Node;
use super::words::Refusal;
use super::{health, members};

/// Rejects a removal after which writes would stop. `caught_up` lists the replicas that respond and
/// are up to date.
fn check_quorum(members: &Members, whole: &[CopyId], target: &Member) -> Result<(), String> {
    let voters: Vec<&Member> = members.iter().filter(|member| member.votes && member.id != target.id).collect();
    let cause = |voter: &&Member| match whole.contains(&voter.id) {
        false => Some(format!("node {} is unresponsive or lagging", voter.node)),
        // A drained node is about to stop. That is no reason to keep a node that is already gone.
        true if is_drained(voter) && whole.contains(&target.id) => Some(format!("node {} is drained", voter.node)),
        true => None,
    };
    let causes: Vec<String> = voters.iter().filter_map(cause).collect();
    if target.votes && 2 * causes.len() >= voters.len() {
        return Err(format!("writes would stop without node {}: {}", target.node, causes.join("; ")));
    }
    Ok(())
}

/// Removes the named node. The caller holds [`Node::operator_lock`].
pub(super) fn remove(node: &Node, name: &str) -> Result<(), String> {
    let status = node.group.status();
    let id = members::find(&status, name)?.id;
    if id == status.id {
        return Err("that node is the leader: transfer leadership first (`corering cluster lead`)".to_owned());
    }
    let (_, whole) = members::whole(node).map_err(|(Refusal::Wait(why) | Refusal::Refused(why))| why)?;
    members::change(&*node.group, |status| {
        if let Some(target) = status.members.iter().find(|member| member.id == id) {
            check_quorum(&status.members, &whole, target)?;
        }
        Ok(status.members.iter().filter(|member| member.id != id).cloned().collect())
    })?;
    let Some(about) = About::of(members::find(&status, name)?) else { return Ok(()) };
    let unrecorded = |why: String| format!("the node was removed, but its key could not be revoked: {why}");
    let committed = || members::await_committed(&*node.group);
    // The leader may promote a spare learner meanwhile.
    let status = committed().or_else(|_| committed()).map_err(unrecorded)?;
    // A node that is being rebuilt is listed twice.
    if !members::has_key(&status, &about.key) {
        let recorded = node.book.update_identity(|identity| identity.removals.add(about.key));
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
    fn a_removal_must_leave_a_quorum_that_answers() {
        // `v` is a voter, `f` a learner, `d` a drained voter. Node 0 is the one to remove.
        for (nodes, silent, refusal) in [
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
                let about = About { is_drained: letter == 'd', ..About::default() }.to_bytes().into();
                Member { id: CopyId(id.into()), node: NodeId(id), votes: letter != 'f', about }
            };
            let members: Members = nodes.chars().zip(0..).map(member).collect();
            let whole: Vec<CopyId> = members.iter().map(|it| it.id).filter(|id| !silent.contains(&id.0)).collect();
            match (check_quorum(&members, &whole, &members[0]), refusal) {
                (Ok(()), None) => {}
                (Err(why), Some(cause)) if why.contains(cause) => {}
                (checked, _) => panic!("{nodes}, unresponsive: {silent:?}: {checked:?}"),
            }
        }
    }
}
