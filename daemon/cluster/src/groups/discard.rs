//! `corering cluster discard`: gives up some replicas of a stopped node, and keeps its others.
//!
//! Guards: each group has another leader, as a running node says, so no last replica is lost. Entries
//! that the leader's recovery has left out are lost only on request.
//! Crash leaves: some of the replicas, or a directory without `member`, which the node rebuilds.

use corering_engine::raft::Term;
use corering_engine::raft::store::RaftStore;
use corering_engine::replication::last_entry;
use corering_engine::runtime::Host;
use corering_exec::exit::{self, Failure};
use corering_groups::{GroupId, delete_replica};
use serde_json::Value;

use super::kept_entries::{KeptEntries, recoveries};
use super::recovery::{group_directories, host_of, lock_grown_node, named_groups};
use super::survey::{ask_nodes, stored_peers};
use crate::identity::NodeIdentity;
use crate::node_dir::NodeDir;

/// Deletes the named replicas of data groups. That of the root group is replaced at the next start.
pub fn discard(dir: &NodeDir, names: &[&str], discard_newer: bool) -> Result<Vec<GroupId>, Failure> {
    let (mut lock, mut identity) = lock_grown_node(dir)?;
    let stored = Vec::from_iter(group_directories(dir)?.into_iter().chain([GroupId::ROOT]));
    identity.add_peers(stored_peers(dir, &identity)?.1);
    let replies = Vec::from_iter(ask_nodes(&identity, &identity.peers)?.into_iter().flatten().flatten());
    // One list of groups then serves all nodes, and a repetition.
    let is_only_elsewhere = |name: &str| {
        stored.iter().all(|group| group.to_string() != name) && replies.iter().any(|reply| reply[name]["term"].is_u64())
    };
    let names = Vec::from_iter(names.iter().copied().filter(|name| !is_only_elsewhere(name)));
    let (groups, root) = (named_groups(dir, &names, &stored)?, dir.host()?);
    for group in &groups {
        if let Some(objection) = objection(*group, &*host_of(&root, *group)?, &identity, &replies, discard_newer) {
            let message = format!("refusing to discard the replica of group {group}: {objection}. Nothing was changed");
            return Err(Failure::new(exit::IN_USE, message));
        }
    }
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
    if leaders.is_empty() {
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
