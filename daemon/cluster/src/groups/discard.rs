//! `corering cluster discard`: gives up some replicas of a stopped node, and keeps its others.
//!
//! Guards: each group has another leader, as a running node says, so no last replica is lost. Entries
//! and splits that the leader's recovery has left out are lost only on request. A recovery with several voters is never given
//! up, because a quorum of them could return.
//! Crash leaves: some of the replicas, or a directory without `member`, which the node rebuilds.

use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{Member, Term};
use corering_engine::replication::{last_entry, stored_slots};
use corering_engine::runtime::Host;
use corering_exec::exit::{self, Failure};
use corering_groups::{GroupId, delete_replica, recoveries};
use serde_json::Value;

use super::kept_entries::KeptEntries;
use super::recovery::{group_directories, host_of, lock_grown_node, named_groups};
use super::survey::{ask_nodes, describe_missed_split, is_recovered, owner_of, stored_members, stored_peers};
use crate::identity::NodeIdentity;
use crate::node_dir::NodeDir;

/// Deletes the named replicas of data groups, and those that have split from them. That of the root group is
/// replaced at the next start.
pub fn discard(dir: &NodeDir, names: &[&str], discard_newer: bool) -> Result<Vec<GroupId>, Failure> {
    let (mut lock, mut identity) = lock_grown_node(dir)?;
    let (root, directories) = (dir.host()?, group_directories(dir)?);
    let stored = Vec::from_iter(directories.iter().copied().chain([GroupId::ROOT]));
    identity.add_peers(stored_peers(dir, &identity)?.1);
    let replies = Vec::from_iter(ask_nodes(&identity, &identity.peers)?.into_iter().flatten().flatten());
    // One list of groups then serves all nodes, and a repetition.
    let is_only_elsewhere = |name: &str| {
        stored.iter().all(|group| group.to_string() != name) && replies.iter().any(|reply| reply[name]["term"].is_u64())
    };
    let own_names = Vec::from_iter(names.iter().copied().filter(|name| !is_only_elsewhere(name)));
    let mut groups = named_groups(dir, &own_names, &stored)?;
    let refusal = |group: GroupId, objection: &str| {
        let message = format!("refusing to discard the replica of group {group}: {objection}. Nothing was changed");
        Failure::new(exit::IN_USE, message)
    };
    let mut split_off = Vec::new();
    for &group in &directories {
        let host = host_of(&root, group)?;
        let term = RaftStore::peek_record(&host.fs()).ok().map(|record| record.hard_state.term);
        let parents = || names.iter().filter_map(|name| name.parse().ok().map(GroupId)).filter(|it| *it < group);
        let Some(parent) = owner_of(group, &replies).filter(|owner| parents().any(|parent| parent == *owner)) else {
            if !groups.contains(&group)
                && parents().next().is_some()
                && term.zip(stored_members(&*host).ok()).is_some_and(|own| is_foreign(group, own, &replies))
            {
                let objection = format!(
                    "the running group {group} has none of the members of this node's replica, so both sides may have made \
                     that split. Name it too"
                );
                return Err(refusal(parents().max().unwrap_or(group), &objection));
            }
            continue;
        };
        // If the parent's replica here has made the split, its entries decide below.
        let has_made_split = directories.contains(&parent)
            && stored_slots(&host_of(&root, parent)?.fs()).ok().flatten().is_some_and(|slots| slots.end() <= group.0);
        if !discard_newer && !has_made_split && is_recovered(parent, &replies) {
            return Err(refusal(group, &describe_missed_split(parent)));
        }
        split_off.push(group);
    }
    groups.retain(|group| !split_off.contains(group));
    for &group in &groups {
        if let Some(objection) = objection(group, &*host_of(&root, group)?, &identity, &replies, discard_newer) {
            return Err(refusal(group, objection));
        }
    }
    // These come first: after a crash, the node must not start with them alone.
    groups.splice(..0, split_off);
    for group in &groups {
        if group.is_root() {
            (identity.needs_rebuild, identity.is_root_discarded) = (true, true);
            identity.save(&mut lock)?;
        } else {
            delete_replica(&*root.fs(), *group)?;
        }
    }
    Ok(groups)
}

/// Whether a replica with this term and these members shares nothing with the running group, although neither was recovered.
fn is_foreign(group: GroupId, (term, members): (Term, Vec<Member>), replies: &[Value]) -> bool {
    let led = replies.iter().map(|reply| &reply[group.to_string()]).filter(|it| it["leader"].is_u64());
    let voters = Vec::from_iter(led.filter_map(|it| it["voters"].as_array()).flatten());
    let is_apart = members.iter().all(|member| voters.iter().all(|voter| **voter != member.id.0));
    recoveries(term) == 0 && !is_recovered(group, replies) && !voters.is_empty() && is_apart
}

/// Whether running nodes follow this replica's recovery, while others do not.
fn has_running_follower(group: GroupId, replica: &dyn Host, identity: &NodeIdentity, replies: &[Value]) -> bool {
    let own = RaftStore::peek_record(&replica.fs()).map_or(0, |record| recoveries(record.hard_state.term));
    let is_follower = |reply: &Value| {
        let theirs = recoveries(Term(reply[group.to_string()]["term"].as_u64()?));
        let origins = KeptEntries::from_json(&reply["kept_entries"]).origin(group.0, own);
        Some(theirs == own && origins.zip(identity.kept_entries.origin(group.0, own)).is_none_or(|(a, b)| a == b))
    };
    let sides = Vec::from_iter(replies.iter().filter_map(is_follower));
    own > 0 && sides.contains(&true) && sides.contains(&false)
}

fn objection(
    group: GroupId,
    replica: &dyn Host,
    identity: &NodeIdentity,
    replies: &[Value],
    discard_newer: bool,
) -> Option<&'static str> {
    // A damaged replica leads nothing.
    let own = RaftStore::peek_record(&replica.fs()).ok().map(|record| record.id.0);
    let other_leader = |reply: &Value| {
        let running = &reply[group.to_string()];
        running["leader"].as_u64().filter(|leader| Some(*leader) != own)?;
        Some((Term(running["term"].as_u64()?), KeptEntries::from_json(&reply["kept_entries"])))
    };
    let leaders = Vec::from_iter(replies.iter().filter_map(other_leader));
    let last = last_entry(&replica.fs()).ok().flatten();
    let is_outdated = |(term, kept): &(Term, KeptEntries)| {
        let recovery = recoveries(*term);
        last.as_ref().is_some_and(|last| kept.protects(group.0, recovery, last.log_id))
            || kept.protects_kept(group.0, recovery, &identity.kept_entries)
    };
    // The log decides, because the term of a replica that has yet to be rebuilt has jumped too.
    let own_recovery = last.as_ref().map_or(0, |last| recoveries(last.log_id.term));
    let is_other_side = |(term, kept): &(Term, KeptEntries)| {
        let origins = kept.origin(group.0, own_recovery).zip(identity.kept_entries.origin(group.0, own_recovery));
        recoveries(*term) < own_recovery || recoveries(*term) == own_recovery && origins.is_some_and(|(a, b)| a != b)
    };
    let voters = stored_members(replica).map_or(0, |members| members.iter().filter(|it| it.is_voter).count());
    if voters > 1 && leaders.iter().any(is_other_side) {
        Some(
            "its recovery is final, because it has gained voters, and the running nodes do not follow it. Stop them, and start \
             those that do. To continue with the running nodes instead, let this one join them with an empty directory",
        )
    } else if has_running_follower(group, replica, identity, replies) {
        Some(
            "running nodes still follow this recovery, and would rebuild the replica from it. Stop all of them first, then run \
             this command on each, and then start them",
        )
    } else if leaders.is_empty() {
        Some(
            "it may be the last, because no running node knows another leader. Start the nodes whose replicas are to stay",
        )
    } else if !discard_newer && leaders.iter().any(is_outdated) {
        Some(
            "it has newer entries than the recovery that the running nodes follow. To keep them, follow \"Keeping newer \
             entries\" in docs/groups-operations.md. To lose them, add --discard-newer",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::ReplicaId;
    use corering_engine::replication::TERM_GAP;
    use corering_engine::runtime::peers::NodeId;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_group_that_both_sides_have_created_is_foreign() {
        for (case, own_term, running, expected) in [
            ("the last replica", 2, None, false),
            ("the same group", 2, Some((7, 2)), false),
            ("on both sides", 2, Some((8, 2)), true),
            ("recovered itself", TERM_GAP, Some((8, 2)), false),
            ("recovered from a replica that it has replaced", 2, Some((8, TERM_GAP)), false),
        ] {
            let own = Member { id: ReplicaId(7), node: NodeId(0), is_voter: true, metadata: [].into() };
            let reply = |(voter, term)| json!({ "4096": { "leader": voter, "voters": [voter], "term": term } });
            let replies = Vec::from_iter(running.map(reply));
            assert_eq!(is_foreign(GroupId(4096), (Term(own_term), vec![own]), &replies), expected, "{case}");
        }
    }
}
