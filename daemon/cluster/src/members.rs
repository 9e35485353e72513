//! Cluster membership for operators: member lookup, and membership changes at the leader.
//!
//! Leaves to the engine's `replication/`: choosing the voters.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use corering_engine::raft::{LogId, LogIndex, Member, Members, RaftError, RaftGroup, RaftNode, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;
use corering_groups::UNRESPONSIVE_AFTER;

use super::distance::{IS_DISTANT, distant_nodes};
use super::health;
use super::node::Node;
use super::node_info::{NodeInfo, with_info};
use super::protocol::Refusal;
use super::tls::Fingerprint;

/// A membership change takes a round trip and two writes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time that nodes get to show that they are caught up, however short `failover` is.
const ACK_WAIT_MIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long an operator's command waits for nodes that are opening their tables.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub const IS_BEHIND: &str = "is unresponsive or lagging";
const IS_OPENING: &str = "is still opening its tables";
const IS_DAMAGED: &str = "has a damaged table";
const IS_FULL: &str = "has a full disk";
const IS_FAULTY: &str = "has a faulty disk";
const IS_SHUTTING_DOWN: &str = "is shutting down";

/// The last entry that a replica has acknowledged to the leader.
pub fn match_index(status: &RaftStatus, id: ReplicaId) -> Option<LogIndex> {
    status.match_indexes.iter().find(|(replica, _)| *replica == id).map(|(_, match_index)| *match_index)
}

/// The time since the leader last heard from a replica.
pub fn since_last_contact(status: &RaftStatus, id: ReplicaId) -> Option<Duration> {
    status.since_last_contact.iter().find(|(replica, _)| *replica == id).map(|(_, time)| *time)
}

/// The leader, as far as this node knows.
pub fn leader(status: &RaftStatus) -> Option<&Member> {
    status.members.iter().find(|member| Some(member.id) == status.leader)
}

/// This node's entry. A node that has just joined has none yet.
pub fn own_member(status: &RaftStatus) -> Option<&Member> {
    status.members.iter().find(|member| member.id == status.id)
}

pub fn has_key(status: &RaftStatus, key: &Fingerprint) -> bool {
    status.members.iter().filter_map(NodeInfo::from_member).any(|info| info.key == *key)
}

/// Waits until a quorum has confirmed this leader and its member list is committed. Returns the
/// status.
pub fn await_committed(group: &RaftNode) -> Result<RaftStatus, String> {
    let (deadline, initial) = (Instant::now() + CHANGE_TIMEOUT, group.status());
    loop {
        let is_complete = !group.is_changing_members();
        futures_lite::future::block_on(group.read_index(initial.term)).map_err(|error| error.to_string())?;
        if is_complete {
            break;
        }
        if Instant::now() > deadline {
            return Err("the member list is not committed yet".to_owned());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let status = group.status();
    let is_same = status.term == initial.term && status.members == initial.members;
    if is_same { Ok(status) } else { Err("the leader or the membership has just changed".to_owned()) }
}

/// Returns the replicas, including this one, that respond to this leader after the call, have
/// all entries from before it, and can store more.
///
/// Waits for all of them, for at most one failover timeout. An earlier response is not enough,
/// because that node may have just been stopped.
pub fn await_caught_up(node: &Node) -> Result<(RaftStatus, Vec<ReplicaId>), Refusal> {
    let (started_at, initial) = (Instant::now(), node.root_group.status());
    // The read index request sends a heartbeat immediately. The responses show up in the status.
    drop(node.root_group.read_index(initial.term));
    loop {
        let (waited, status) = (started_at.elapsed(), node.root_group.status());
        let (timed_out, is_committed) =
            (waited > ACK_WAIT_MIN.max(node.failover), status.commit_index >= initial.log_range.1);
        if status.term != initial.term || status.leader != Some(status.id) || timed_out && !is_committed {
            return Err(Refusal::Wait("this node is no longer the leader".to_owned()));
        }
        let is_caught_up = |id| {
            since_last_contact(&status, id).is_some_and(|time| time < waited)
                && match_index(&status, id) >= Some(initial.log_range.1)
        };
        let faulty = node.root_group.faulty_disks();
        let ids = status.members.iter().map(|member| member.id).filter(|id| !faulty.contains(id));
        let caught_up: Vec<ReplicaId> = ids.clone().filter(|id| *id == status.id || is_caught_up(*id)).collect();
        if timed_out || is_committed && caught_up.len() == ids.count() {
            return Ok((status, caught_up));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`await_caught_up`], before `leaving` is stopped. Heartbeats pass a hanging disk, and a link that
/// drops large packets. So each replica must store a new entry, and each other node pass a new health
/// check and a new disk probe.
/// Nor does a node with [`storage_trouble`] count, unless it votes and `leaving` is no better.
pub fn await_working(node: &Node, leaving: Option<NodeId>) -> Result<(RaftStatus, Vec<ReplicaId>), Refusal> {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    loop {
        let (status, mut working) = find_working(node, leaving)?;
        let others = status.members.iter().filter(|it| Some(it.node) != leaving && working.contains(&it.id));
        let doubtful = Vec::from_iter(others.filter_map(|it| Some((it, storage_trouble(node, &status, it)?))));
        if doubtful.iter().any(|(_, why)| *why == IS_OPENING) && Instant::now() < deadline {
            std::thread::sleep(OPEN_POLL_INTERVAL);
            continue;
        }
        let leaver = status.members.iter().find(|it| Some(it.node) == leaving && working.contains(&it.id));
        let is_no_worse = |why| match leaver {
            Some(leaver) => why != IS_OPENING && storage_trouble(node, &status, leaver) == Some(why),
            None => leaving.is_some(),
        };
        working.retain(|id| doubtful.iter().all(|(it, why)| it.id != *id || it.is_voter && is_no_worse(*why)));
        return Ok((status, working));
    }
}

/// Why a node that stores entries may be about to lose its vote, as of its last health check.
pub fn storage_trouble(node: &Node, status: &RaftStatus, member: &Member) -> Option<&'static str> {
    let peer = node.peers.peer(&NodeInfo::from_member(member)?.key);
    let is_damaged = peer.has_damaged_root || node.root.monitor.damaged(status).contains(&member.id);
    let is_own = member.id == status.id;
    let is_opening = if is_own { node.groups.is_opening() } else { peer.is_opening };
    // The health checks of older releases do not say so.
    let was_reported_full = node.root.monitor.full_nodes().contains(&member.node);
    let is_full = was_reported_full || if is_own { node.groups.is_full() } else { peer.is_full };
    let troubles = [(is_damaged, IS_DAMAGED), (is_full, IS_FULL), (is_opening, IS_OPENING)];
    troubles.into_iter().find_map(|(holds, why)| holds.then_some(why)).filter(|_| peer.unreachable.is_none())
}

/// The voters whose [`storage_trouble`] is a full disk.
pub fn full_voters(node: &Node) -> Vec<NodeId> {
    let status = node.root_group.status();
    let voters = status.members.iter().filter(|member| member.is_voter);
    voters.filter(|it| storage_trouble(node, &status, it) == Some(IS_FULL)).map(|it| it.node).collect()
}

/// Why [`await_working`] has left out a member.
pub fn describe_missing(node: &Node, member: &Member) -> &'static str {
    let has_faulty_disk = node.groups.nodes_with_faulty_disks().contains(&member.node);
    let cause = storage_trouble(node, &node.root_group.status(), member).or_else(|| imminent_failure(node, member));
    cause.unwrap_or(if has_faulty_disk { IS_FAULTY } else { IS_BEHIND })
}

/// Why a node that still stores entries will soon store none, as of its last health check, or would fail a
/// quorum that needs it.
pub fn imminent_failure(node: &Node, member: &Member) -> Option<&'static str> {
    let mut faulty = health::nodes_where(node, |peer| peer.disk_fault.is_some() && peer.unreachable.is_none());
    faulty.extend(node.groups.disk_fault().and(node.groups.own_node()));
    let causes =
        [(health::nodes_shutting_down(node), IS_SHUTTING_DOWN), (faulty, IS_FAULTY), (distant_nodes(node), IS_DISTANT)];
    causes.into_iter().find_map(|(nodes, why)| nodes.contains(&member.node).then_some(why))
}

fn find_working(node: &Node, leaving: Option<NodeId>) -> Result<(RaftStatus, Vec<ReplicaId>), Refusal> {
    let before = node.root_group.status();
    // Every release accepts this entry. It is refused only while others are on their way, or the leader changes.
    let _ = node.root_group.change_members(&before, before.members.clone());
    let (status, caught_up) = await_caught_up(node)?;
    let stored = || status.members.iter().filter(|member| caught_up.contains(&member.id));
    let stays = |number| number != leaving && stored().any(|it| Some(it.node) == number);
    let failed = health::check_with_disks(node, stays);
    let works =
        |it: &&Member| !stays(Some(it.node)) || !failed.contains(&it.node) && imminent_failure(node, it).is_none();
    let working = stored().filter(works).map(|member| member.id).collect();
    Ok((status, working))
}

/// Proposes a membership change and waits until it is committed.
pub fn change_members(
    group: &dyn RaftGroup,
    compute_next: impl Fn(&RaftStatus) -> Result<Members, String>,
) -> Result<RaftStatus, String> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let wait = |reason: &str| {
        std::thread::sleep(POLL_INTERVAL);
        if Instant::now() < deadline { Ok(()) } else { Err(reason.to_owned()) }
    };
    let log_id: LogId = loop {
        let status = group.status();
        match group.change_members(&status, compute_next(&status)?) {
            Ok(log_id) => break log_id,
            Err(RaftError::InvalidMembership { reason }) => wait(reason)?,
            Err(RaftError::TooManyUncommitted | RaftError::TransferInProgress) => wait("the cluster is busy")?,
            Err(error @ RaftError::NotLeader { .. }) => return Err(error.to_string()),
        }
    };
    loop {
        let status = group.status();
        if status.term != log_id.term {
            return Err("the leader has changed; the outcome of the membership change is unknown".to_owned());
        }
        if status.commit_index >= log_id.index {
            return Ok(status);
        }
        wait("the membership change is not committed yet; a quorum may still commit it")?;
    }
}

pub fn find<'a>(status: &'a RaftStatus, name: &str) -> Result<&'a Member, String> {
    let matches_name = |member: &&Member| {
        let info = NodeInfo::from_member(member);
        let address = info.as_ref().map_or("", |info| info.client_address.as_str());
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        member.node.0.to_string() == name || address == name || host == name || redis_node_id(member.id) == name
    };
    let mut found = status.members.iter().filter(matches_name);
    // A node that is being rebuilt is listed twice.
    match found.clone().max_by_key(|member| member.is_voter) {
        Some(member) if found.all(|other| other.node == member.node) => Ok(member),
        Some(_) => Err(format!("several nodes are at {name}: specify the node number")),
        None => Err(format!("unknown node {name}: specify its number or address")),
    }
}

/// Replaces a node's metadata in the member list with what its process `run` has announced at its start.
pub fn update_node_info(group: &dyn RaftGroup, info: &NodeInfo, run: Option<u64>) -> Result<(), String> {
    change_members(group, |status| Ok(status.members.iter().map(|it| with_announced(it, info, run)).collect()))
        .map(drop)
}

/// A drain of the announcing process is newer than the announcement, and stays.
fn with_announced(member: &Member, info: &NodeInfo, run: Option<u64>) -> Member {
    if NodeInfo::from_member(member).is_none_or(|before| before.key != info.key) {
        return member.clone();
    }
    with_info(member, |before| {
        let drained_run = before.drained_run.filter(|drained| Some(*drained) == run);
        NodeInfo { is_drained: drained_run.is_some(), drained_run, ..info.clone() }
    })
}

pub(crate) fn redis_node_id(id: ReplicaId) -> String {
    format!("{:040x}", id.0)
}

pub fn is_unresponsive(status: &RaftStatus, member: &Member) -> bool {
    since_last_contact(status, member.id).is_some_and(|time| time > UNRESPONSIVE_AFTER)
}

/// Describes the quorum that an election needs.
pub fn describe_quorum(status: &RaftStatus) -> String {
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    format!("{} of the {voters} voters must reach each other", voters / 2 + 1)
}

/// Whether a trusted node has this address.
pub fn has_address(status: &RaftStatus, ip: IpAddr, is_trusted: impl Fn(&NodeInfo) -> bool) -> bool {
    let is_at = |member: &Member| {
        let info = NodeInfo::from_member(member).filter(&is_trusted)?;
        let (host, _) = info.client_address.rsplit_once(':')?;
        Some(host.trim_matches(['[', ']']).parse::<IpAddr>().ok()? == ip.to_canonical())
    };
    status.members.iter().any(|member| is_at(member) == Some(true))
}

#[cfg(test)]
pub(crate) mod tests {
    use corering_engine::raft::Term;

    use super::*;

    pub fn status(members: &[(u64, bool, u64)]) -> RaftStatus {
        let member = |(id, votes, _): &(u64, bool, u64)| Member {
            id: ReplicaId(*id),
            node: NodeId(*id as u16),
            is_voter: *votes,
            metadata: NodeInfo {
                client_address: format!("10.0.0.{id}:6380"),
                cluster_address: format!("10.0.0.{id}:16380"),
                ..NodeInfo::default()
            }
            .to_bytes()
            .into(),
        };
        RaftStatus {
            id: ReplicaId(1),
            term: Term(2),
            leader: Some(ReplicaId(1)),
            members: members.iter().map(member).collect(),
            log_range: (LogIndex(1), LogIndex(5000)),
            durable_index: LogIndex(5000),
            commit_index: LogIndex(5000),
            match_indexes: members[1..]
                .iter()
                .map(|(id, _, match_index)| (ReplicaId(*id), LogIndex(*match_index)))
                .collect(),
            since_last_contact: Vec::new(),
        }
    }

    #[test]
    fn an_announcement_ends_only_the_drain_of_another_process() {
        for (drained_run, run, stays) in
            [(Some(1), Some(1), true), (Some(1), Some(2), false), (Some(1), None, false), (None, None, false)]
        {
            let metadata = NodeInfo { is_drained: true, drained_run, ..NodeInfo::default() }.to_bytes().into();
            let member = Member { id: ReplicaId(1), node: NodeId(1), is_voter: true, metadata };
            let announced = NodeInfo { version: "new".to_owned(), ..NodeInfo::default() };
            let after = NodeInfo::from_member(&with_announced(&member, &announced, run)).unwrap();
            assert_eq!((after.is_drained, &*after.version), (stays, "new"), "{drained_run:?}, {run:?}");
        }
    }

    #[test]
    fn nodes_are_found_by_number_and_address() {
        let status = status(&[(1, true, 0), (2, true, 9), (3, false, 9)]);
        for name in ["2", "10.0.0.2", "10.0.0.2:6380", &redis_node_id(ReplicaId(2))] {
            assert_eq!(find(&status, name).unwrap().id, ReplicaId(2), "{name}");
        }
        assert!(find(&status, "10.0.0.4").is_err() && find(&status, "").is_err());
        assert!(has_address(&status, "::ffff:10.0.0.3".parse().unwrap(), |_| true));
        assert!(!has_address(&status, "10.0.0.4".parse().unwrap(), |_| true));
    }
}
