//! Asks the running nodes about their replicas, before a stopped node becomes a group's only voter or discards its replica.
//!
//! Guards: the first step overwrites the group's other replicas. It is refused if a node that answers knows
//! a leader or has a newer log, if those that answer are a quorum, or if a node accepts connections but
//! does not answer.
//! Does not: protect the replicas of nodes that are stopped or unreachable; see `takeover.rs`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::time::Duration;

use corering_engine::Error;
use corering_engine::raft::store::RaftStore;
use corering_engine::raft::{LogId, LogIndex, Member, RaftGroup as _, Term};
use corering_engine::replication::{is_half_done, last_entry, stored_slots};
use corering_engine::runtime::Host;
use corering_engine::runtime::net::connect;
use corering_engine::runtime::peers::NodeId;
use corering_exec::exit::{self, Failure};
use corering_groups::{GroupId, LocalReplica, recoveries};
use serde_json::{Value, json};

use super::takeover::KEPT_ENTRIES_MAX;
use crate::identity::NodeIdentity;
use crate::listener::set_timeouts;
use crate::node::Node;
use crate::node_dir::NodeDir;
use crate::node_info::NodeInfo;
use crate::peers::CONNECT_TIMEOUT;
use crate::protocol;

/// A node reads the end of each of its logs before it replies.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's reply: its running replicas, by group, and what their recoveries have kept.
pub(crate) fn answer(node: &Node) -> Value {
    let describe = |replica: &LocalReplica| {
        let status = replica.raft.status();
        let voters = Vec::from_iter(status.members.iter().filter(|it| it.is_voter).map(|it| it.id.0));
        json!({
            "id": replica.raft.quarantine_cause().is_none().then_some(status.id.0),
            "voters": voters,
            "term": status.term.0,
            "slots_end": replica.slots().map(|slots| slots.end()),
            "leader": status.leader.map(|leader| leader.0),
            "last": replica.last_logged().ok().flatten().map(|last| [last.term.0, last.index.0]),
        })
    };
    let mut reply = Value::from_iter(node.groups.replicas().iter().map(|it| (it.group.to_string(), describe(it))));
    reply["kept_entries"] = node.peers.takeovers.kept_entries().to_json(KEPT_ENTRIES_MAX);
    reply
}

/// The members that a stopped replica last knew.
pub(super) fn stored_members(host: &dyn Host) -> Result<Vec<Member>, Error> {
    let record = RaftStore::peek_record(&host.fs())?;
    Ok(record.extent.map_or(record.config.1, |extent| extent.members).all_members().cloned().collect())
}

/// The reply of each running node, or why it gave none.
pub(super) struct Survey(Vec<(NodeId, Result<Value, String>)>);

/// Each node's [`answer`], or why it gave none. `None` if it is not running.
pub(super) fn ask_nodes(
    identity: &NodeIdentity,
    nodes: &[NodeInfo],
) -> Result<Vec<Option<Result<Value, String>>>, Failure> {
    let tls = identity.tls()?;
    let ask_once = |info: &NodeInfo| {
        let stream = connect(&info.cluster_address, CONNECT_TIMEOUT).ok()?;
        let proofs = identity.removals.proofs(&identity.secret, [&tls.fingerprint, &info.key]);
        let call = || -> io::Result<Value> {
            set_timeouts(&stream, Some(REPLY_TIMEOUT))?;
            protocol::call(&mut tls.connect(stream, &info.key)?, &json!({ "want": "replicas", "proofs": proofs }))
        };
        // Something else is at its address, with another key or protocol.
        Some(call()).filter(|reply| !reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::InvalidData))
    };
    let ask = |info: &NodeInfo| {
        // A node drops a connection whose handshake is slow, as on a busy machine.
        let reply = match ask_once(info)? {
            Err(error) if !matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::WouldBlock) => {
                ask_once(info)?
            }
            reply => reply,
        };
        Some(reply.map_err(|error| match protocol::is_unknown_request(&error) {
            true => "it runs an older release".to_owned(),
            false => error.to_string(),
        }))
    };
    Ok(std::thread::scope(|scope| {
        let calls = Vec::from_iter(nodes.iter().map(|info| scope.spawn(move || ask(info))));
        calls.into_iter().map(|call| call.join().ok().flatten()).collect()
    }))
}

/// The other nodes that the root replica lists.
pub(super) fn stored_peers(dir: &NodeDir, identity: &NodeIdentity) -> Result<(Vec<NodeId>, Vec<NodeInfo>), Failure> {
    let (own_key, members) = (identity.tls()?.fingerprint, stored_members(&*dir.host()?)?);
    let others = members.iter().filter_map(|member| Some((member.node, NodeInfo::from_member(member)?)));
    Ok(others.filter(|(_, info)| info.key != own_key).unzip())
}

impl Survey {
    pub fn take(dir: &NodeDir, identity: &NodeIdentity) -> Result<Survey, Failure> {
        let (numbers, nodes) = stored_peers(dir, identity)?;
        let replies = numbers.into_iter().zip(ask_nodes(identity, &nodes)?);
        Ok(Survey(replies.filter_map(|(node, reply)| Some((node, reply?))).collect()))
    }

    /// The other nodes that could not be asked.
    pub fn unreached(&self, dir: &NodeDir, identity: &NodeIdentity) -> Result<BTreeSet<NodeId>, Failure> {
        let others = stored_peers(dir, identity)?.0.into_iter();
        Ok(others.filter(|node| self.0.iter().all(|(asked, _)| asked != node)).collect())
    }

    /// Fails unless this replica may overwrite those that are running.
    pub fn check(&self, group: GroupId, replica: &dyn Host, discard_newer: bool) -> Result<(), Failure> {
        let members = Vec::from_iter(stored_members(replica)?.iter().map(|member| member.node));
        let last = match last_entry(&replica.fs()) {
            Ok(Some(last)) => Some(last.log_id),
            _ if is_half_done(replica, &replica.fs().root())? => None,
            // Any running replica is better than one whose log is unreadable or lost.
            _ => Some(LogId::default()),
        };
        let slots_end = stored_slots(&replica.fs()).ok().flatten().map(|slots| slots.end());
        let objection = self.objection(group, &members, last.filter(|_| !discard_newer));
        objection.or_else(|| self.objection_to_missed_split(group, slots_end?, last?)).map_or(Ok(()), |objection| {
            Err(Failure::new(exit::IN_USE, format!("refusing to overwrite the replicas of group {group}: {objection}")))
        })
    }

    /// Fails if a running node has a group within the slots of this replica, whose whole log is applied.
    pub fn check_slots(&self, group: GroupId, replica: &dyn Host) -> Result<(), Failure> {
        let Some(slots) = stored_slots(&replica.fs())? else { return Ok(()) };
        let child = self.0.iter().find_map(|(node, reply)| {
            let mut groups = reply.as_ref().ok()?.as_object()?.keys().filter_map(|name| name.parse::<u16>().ok());
            Some((node, groups.find(|other| *other != group.0 && slots.contains(*other))?))
        });
        child.map_or(Ok(()), |(node, child)| {
            let advice = advise_on_missed_split(group);
            Err(Failure::new(
                exit::IN_USE,
                format!(
                    "this node is now the only voter of the named groups, but will not run: group {group} has missed the split \
                     of group {child}, of which node {node} has a replica. {advice}"
                ),
            ))
        })
    }

    /// The nodes that know the split would accept no leader with both halves.
    fn objection_to_missed_split(&self, group: GroupId, slots_end: u16, own_last: LogId) -> Option<String> {
        self.0.iter().find_map(|(node, reply)| {
            let replica = &reply.as_ref().ok()?[group.to_string()];
            (replica["slots_end"].as_u64()? < slots_end.into() && last_of(replica)? > own_last).then(|| {
                format!(
                    "node {node} has a split that this replica has missed; stop that node, and run this command there"
                )
            })
        })
    }

    fn objection(&self, group: GroupId, members: &[NodeId], own_last: Option<LogId>) -> Option<String> {
        let name = group.to_string();
        let replicas =
            Vec::from_iter(self.0.iter().filter_map(|(node, reply)| Some((node, reply.as_ref().ok()?.get(&name)?))));
        let runs = |id: &&Value| replicas.iter().any(|(_, replica)| replica["id"] == **id);
        let of_replica = |(node, replica): &(&NodeId, &Value)| {
            let voters = replica["voters"].as_array()?;
            if replica["leader"].is_u64() {
                Some(format!("it has a leader, which node {node} knows"))
            } else if 2 * voters.iter().filter(runs).count() > voters.len() {
                Some("a quorum of its voters is running".to_owned())
            } else {
                let is_newer = own_last.is_some() && last_of(replica) > own_last;
                is_newer.then(|| format!("node {node} has newer entries; stop that node, and run this command there"))
            }
        };
        let of_silent = |(node, reply): &(NodeId, Result<Value, String>)| {
            let cause = reply.as_ref().err().filter(|_| members.contains(node))?;
            Some(format!("node {node} is running, but does not describe its replica ({cause}); stop it first"))
        };
        let of_slots = || {
            let replies = Vec::from_iter(self.0.iter().filter_map(|(_, reply)| reply.clone().ok()));
            let owner = owner_of(group, &replies)?;
            Some(match is_recovered(owner, &replies) {
                true => describe_missed_split(owner),
                false => format!(
                    "its slots belong to group {owner}, which has a leader, so it has split from a recovery that was given up; \
                     run `corering cluster discard DIR --group {owner}` here"
                ),
            })
        };
        replicas.iter().find_map(of_replica).or_else(of_slots).or_else(|| self.0.iter().find_map(of_silent))
    }
}

fn last_of(replica: &Value) -> Option<LogId> {
    Some(LogId { term: Term(replica["last"][0].as_u64()?), index: LogIndex(replica["last"][1].as_u64()?) })
}

/// Another data group whose running leader has this group's first slot. A follower may have yet to apply a split.
pub(super) fn owner_of(group: GroupId, replies: &[Value]) -> Option<GroupId> {
    replies.iter().filter_map(Value::as_object).flatten().find_map(|(name, replica)| {
        let leads = replica["id"].is_u64() && replica["leader"] == replica["id"];
        let owner = name.parse().ok().map(GroupId).filter(|owner| *owner < group)?;
        (leads && replica["slots_end"].as_u64() > Some(group.0.into())).then_some(owner)
    })
}

/// Whether the running replicas of the group continue from a recovery, which may have missed a split.
pub(super) fn is_recovered(group: GroupId, replies: &[Value]) -> bool {
    replies.iter().filter_map(|reply| reply[group.to_string()]["term"].as_u64()).any(|term| recoveries(Term(term)) > 0)
}

/// For the node whose recovered replica of `parent` still has the slots of another group.
pub(super) fn advise_on_missed_split(parent: GroupId) -> String {
    format!(
        "If another replica of group {parent} has the split, continue from that one, and run `corering cluster discard DIR \
         --group {parent} --discard-newer` here. Otherwise see \"A missed split\" in docs/groups-operations.md"
    )
}

pub(super) fn describe_missed_split(parent: GroupId) -> String {
    format!(
        "it has split from group {parent}, but the running nodes follow a recovery of that group that lacks this split. If it has \
         split from a recovery that you give up, run `corering cluster discard DIR --group {parent} --discard-newer` here. \
         Otherwise it has writes that they lack: keep this directory, and recover group {parent} from a replica that has the \
         split, or restore a backup"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_not_recovered_within_the_slots_of_a_running_leader() {
        // A follower may have yet to apply the split.
        for (id, slots_end, is_refused) in [(10, 8192, true), (10, 4096, false), (11, 8192, false)] {
            let reply = json!({ "0": { "id": id, "leader": 10, "slots_end": slots_end } });
            let objection = Survey(vec![(NodeId(1), Ok(reply))]).objection(GroupId(4096), &[], None);
            assert_eq!(objection.is_some(), is_refused, "{id}, {slots_end}");
        }
    }

    #[test]
    fn a_replica_has_missed_a_split_only_if_its_log_is_older() {
        let own = LogId { term: Term(2), index: LogIndex(5) };
        for (slots_end, index, is_refused) in [(4096, 6, true), (4096, 5, false), (8192, 6, false)] {
            let reply = json!({ "0": { "slots_end": slots_end, "last": [2, index] } });
            let objection = Survey(vec![(NodeId(1), Ok(reply))]).objection_to_missed_split(GroupId(0), 8192, own);
            assert_eq!(objection.is_some(), is_refused, "{slots_end}, {index}");
        }
    }

    #[test]
    fn only_the_newest_replica_of_a_group_without_a_quorum_may_overwrite_the_others() {
        let replica = |id: Option<u64>, has_leader: bool, last: [u64; 2]| {
            Ok(json!({ "0": { "id": id, "voters": [10, 11, 12], "leader": has_leader.then_some(11), "last": last } }))
        };
        let (own, members) = (LogId { term: Term(2), index: LogIndex(5) }, [0, 1, 2].map(NodeId));
        for (replies, objection) in [
            (vec![], None),
            (vec![(1, Ok(json!({}))), (3, Err("old".to_owned()))], None),
            (vec![(1, replica(Some(11), false, [2, 5])), (2, replica(None, false, [1, 9]))], None),
            (vec![(1, replica(Some(11), true, [2, 5]))], Some("it has a leader")),
            (vec![(1, replica(Some(11), false, [2, 5])), (2, replica(Some(12), false, [2, 5]))], Some("a quorum")),
            (vec![(1, replica(Some(11), false, [3, 1]))], Some("node 1 has newer entries")),
            (vec![(2, Err("old".to_owned()))], Some("node 2 is running")),
        ] {
            let survey = Survey(replies.into_iter().map(|(node, reply)| (NodeId(node), reply)).collect());
            let found = survey.objection(GroupId(0), &members, Some(own));
            assert_eq!(found.is_some(), objection.is_some(), "{found:?}");
            assert!(found.iter().zip(objection).all(|(found, start)| found.starts_with(start)), "{found:?}");
        }
    }
}
