//! `corering cluster discard`: gives up some replicas of a stopped node, and keeps its others.
//!
//! Guards: each group has another leader, as a running node says, so no last replica is lost.
//! Crash leaves: some of the replicas, or a directory without `member`, which the node rebuilds.

use corering_engine::raft::store::RaftStore;
use corering_exec::exit::{self, Failure};
use corering_groups::{GroupId, delete_replica};

use super::recovery::{group_directories, host_of, lock_grown_node, named_groups};
use super::survey::{Survey, stored_members};
use crate::node_dir::NodeDir;
use crate::node_info::NodeInfo;

/// Deletes the named replicas of data groups. That of the root group is replaced at the next start.
pub fn discard(dir: &NodeDir, names: &[&str]) -> Result<Vec<GroupId>, Failure> {
    let (mut lock, mut identity) = lock_grown_node(dir)?;
    let stored = Vec::from_iter(group_directories(dir)?.into_iter().chain([GroupId::ROOT]));
    let (groups, survey, root) = (named_groups(dir, names, &stored)?, Survey::take(dir)?, dir.host()?);
    for group in &groups {
        // A damaged replica leads nothing.
        let own = RaftStore::peek_record(&host_of(&root, *group)?.fs()).ok().map(|record| record.id);
        if !survey.knows_other_leader(*group, own) {
            return Err(Failure::new(
                exit::IN_USE,
                format!(
                    "refusing to discard the replica of group {group}, which may be the last: no running node knows another \
                     leader. Nothing was changed. Start the nodes whose replicas are to stay, and repeat the command"
                ),
            ));
        }
    }
    for group in &groups {
        if group.is_root() {
            let own_key = identity.tls()?.fingerprint;
            let members = stored_members(&*root)?;
            identity.peers = members.iter().filter_map(NodeInfo::from_member).filter(|it| it.key != own_key).collect();
            (identity.needs_rebuild, identity.is_root_discarded) = (true, true);
            identity.save(&mut lock)?;
        } else {
            delete_replica(&*root.fs(), *group)?;
        }
    }
    Ok(groups)
}
