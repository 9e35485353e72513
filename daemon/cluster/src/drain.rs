//! Prepares a node for being stopped: it gives up the lead, and its vote goes to a spare node.
//!
//! Guards: the voters that stay are a majority, and each has answered since the order came. A drained node counts as stopped.
//! A vote is replaced, never dropped. Without a spare the other two are needed either way, and a node that kept its vote can restore the
//! majority if one of them is lost meanwhile.
//! The mark is in the list of members, so every leader knows it. The node removes it at its next start (`join::tell_place`).

use std::sync::Arc;

use corering_engine::raft::{CopyId, Group as _, Member, Members};

use super::about::{About, is_drained, may_vote};
use super::node::Node;
use super::words::Refusal;
use super::{hand_over, members};

fn marked(member: &Member, is_drained: bool) -> Member {
    let about = About::of(member).map(|about| About { is_drained, ..about }.to_bytes().into());
    Member { about: about.unwrap_or_else(|| member.about.clone()), ..member.clone() }
}

/// The members once `target` is drained, or why that is unsafe. `whole`: the copies that answer and have everything.
fn plan(members: &Members, whole: &[CopyId], target: &Member) -> Result<Members, String> {
    let number = target.node;
    if !whole.contains(&target.id) {
        return Err(format!("node {number} does not answer, or is behind: no majority relies on it"));
    }
    let stays = |member: &Member| member.id != target.id && whole.contains(&member.id) && !is_drained(member);
    let is_spare = |member: &&Member| target.votes && !member.votes && may_vote(member) && stays(member);
    let spare = members.iter().find(is_spare).map(|member| member.id);
    let after = |member: &Member| match member.id {
        id if id == target.id => Member { votes: member.votes && spare.is_none(), ..marked(member, true) },
        id => Member { votes: member.votes || spare == Some(id), ..member.clone() },
    };
    let next: Members = members.iter().map(after).collect();
    let voters: Vec<&Member> = next.iter().filter(|member| member.votes).collect();
    if target.votes && voters.len() < 3 {
        return Err(format!("writes would stop without node {number}: fewer than three nodes vote"));
    }
    let missing: Vec<&&Member> = voters.iter().filter(|voter| !stays(voter)).collect();
    if target.votes && 2 * missing.len() >= voters.len() {
        let cause = |other: &&Member| {
            let what = if is_drained(other) { "is drained" } else { "does not answer, or is behind" };
            format!("node {} {what}", other.node)
        };
        let causes: Vec<String> = missing.into_iter().filter(|voter| voter.id != target.id).map(cause).collect();
        return Err(format!("writes would stop without node {number}: {}", causes.join("; ")));
    }
    Ok(next)
}

/// Drains the node of this name. A leader that is named hands over, and has the order given again to its heir.
pub fn drain(node: &Arc<Node>, name: &str) -> Result<String, Refusal> {
    let (status, whole) = members::whole(node)?;
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    let next = plan(&status.members, &whole, target).map_err(Refusal::Refused)?;
    let number = target.node;
    if target.id == status.id {
        let heir = hand_over::best_heir(&status, node.failover).filter(|heir| !is_drained(heir));
        let heir = heir.ok_or_else(|| Refusal::Refused(format!("no other node can take the lead from {number}")))?;
        hand_over::run(node, heir.id);
        return Err(Refusal::Wait(format!("node {number} hands the lead over")));
    }
    replace(node, &status.members, &next)?;
    // The node must have its mark to remove it at its next start, and the change of voters must have ended.
    if !members::whole(node)?.1.contains(&target.id) {
        return Err(Refusal::Wait(format!("node {number} has not acknowledged that it is drained")));
    }
    let gained = next.iter().zip(&status.members).find(|(after, before)| after.votes && !before.votes);
    let vote = match gained {
        Some((spare, _)) => format!(" Node {} votes in its place.", spare.node),
        None if target.votes => " No node can take its vote: until it is back, stop no other.".to_owned(),
        None => String::new(),
    };
    tracing::info!("node {number} is drained");
    Ok(format!("Node {number} is drained and may be stopped.{vote}"))
}

/// Ends the drain of a node without a restart.
pub fn resume(node: &Node, name: &str) -> Result<String, Refusal> {
    let status = node.group.status();
    let target = members::find(&status, name).map_err(Refusal::Refused)?;
    let after = |member: &Member| if member.id == target.id { marked(member, false) } else { member.clone() };
    replace(node, &status.members, &status.members.iter().map(after).collect())?;
    tracing::info!("node {} is not drained any more", target.node);
    Ok(format!("Node {} is not drained any more.", target.node))
}

/// Has the members changed, unless they are no longer those that were judged.
fn replace(node: &Node, judged: &Members, next: &Members) -> Result<(), Refusal> {
    let changed = members::change(&*node.group, |status| {
        if status.members == *judged { Ok(next.clone()) } else { Err("the members have just changed".to_owned()) }
    });
    changed.map(drop).map_err(Refusal::Wait)
}

/// A drained node that has won an election passes the lead on, if another node can take it.
pub fn pass_lead_on(node: &Arc<Node>) {
    let status = node.group.status();
    if members::leader(&status).is_some_and(|leader| leader.id == status.id && is_drained(leader))
        && let Some(heir) = hand_over::best_heir(&status, node.failover).filter(|heir| !is_drained(heir))
        && let Err(why) = hand_over::begin(node, heir.id)
    {
        tracing::warn!("this node is drained, and keeps the lead: {why}");
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::runtime::peers::NodeId;

    use super::*;

    /// A letter for each node: `v` votes, `f` follows, `r` is a reader, in capitals if it is drained. Node 0 is to be drained.
    fn planned(nodes: &str, silent: &[u64]) -> Result<String, String> {
        let member = |(letter, id): (char, u16)| {
            let is_drained = letter.is_uppercase();
            let about = About { is_drained, is_reader: letter == 'r', ..About::default() };
            let votes = letter.eq_ignore_ascii_case(&'v');
            Member { id: CopyId(id.into()), node: NodeId(id), votes, about: about.to_bytes().into() }
        };
        let members: Members = nodes.chars().zip(0..).map(member).collect();
        let whole: Vec<CopyId> = members.iter().map(|member| member.id).filter(|id| !silent.contains(&id.0)).collect();
        let letter = |member: &Member| {
            let letter = if member.votes { 'v' } else { 'f' };
            if is_drained(member) { letter.to_ascii_uppercase() } else { letter }
        };
        Ok(plan(&members, &whole, &members[0])?.iter().map(letter).collect())
    }

    #[test]
    fn a_vote_goes_to_a_spare_node_or_stays() {
        for (nodes, silent, after) in [
            ("vvv", &[][..], "Vvv"),
            ("Vvv", &[], "Vvv"),
            ("vvvf", &[], "Fvvv"),
            ("vvvf", &[1], "Fvvv"),
            ("vvvf", &[3], "Vvvf"),
            ("vvvF", &[], "VvvF"),
            ("vvvr", &[], "Vvvf"),
            ("fv", &[], "Fv"),
        ] {
            assert_eq!(planned(nodes, silent).as_deref(), Ok(after), "{nodes}, silent: {silent:?}");
        }
    }

    #[test]
    fn a_drain_that_would_stop_writes_is_refused_with_its_cause() {
        for (nodes, silent, cause) in [
            ("v", &[][..], "fewer than three"),
            ("vf", &[], "fewer than three"),
            ("vv", &[], "fewer than three"),
            ("vVv", &[], ": node 1 is drained"),
            ("vvv", &[2], ": node 2 does not answer"),
            ("vvvf", &[2, 3], ": node 2 does not answer"),
            ("vvv", &[0], "node 0 does not answer"),
        ] {
            let refused = planned(nodes, silent).unwrap_err();
            assert!(refused.contains(cause), "{nodes}, silent: {silent:?}: {refused}");
        }
    }
}
