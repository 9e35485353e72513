//! Cluster membership for operators: status reports, member lookup, and membership changes at the
//! leader.
//!
//! Leaves to the engine's `replication/`: choosing the voters.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use corering_engine::raft::{LogId, LogIndex, Member, Members, RaftError, RaftGroup, RaftNode, RaftStatus, ReplicaId};
use corering_engine::runtime::peers::NodeId;
use corering_groups::{UNRESPONSIVE_AFTER, Unready, superseded_voters};

use super::health;
use super::node::Node;
use super::node_info::NodeInfo;
use super::protocol::Refusal;
use super::tls::Fingerprint;
use crate::status::{ClusterReport, NodeReport, NodeRole, TransferReport};

/// A membership change takes a round trip and two writes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time that nodes get to show that they are caught up, however short `failover` is.
const ACK_WAIT_MIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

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
/// drops large packets. So each replica must store a new entry, and each other node pass a new health check.
pub fn await_working(node: &Node, leaving: Option<NodeId>) -> Result<(RaftStatus, Vec<ReplicaId>), Refusal> {
    std::thread::sleep(health::time_until_damage_is_known(node));
    let found = find_working(node, leaving)?;
    // The health checks may have revealed a restart.
    let left = health::time_until_damage_is_known(node);
    if left.is_zero() {
        return Ok(found);
    }
    std::thread::sleep(left);
    find_working(node, leaving)
}

fn find_working(node: &Node, leaving: Option<NodeId>) -> Result<(RaftStatus, Vec<ReplicaId>), Refusal> {
    let before = node.root_group.status();
    // Every release accepts this entry. It is refused only while others are on their way, or the leader changes.
    let _ = node.root_group.change_members(&before, before.members.clone());
    let (status, caught_up) = await_caught_up(node)?;
    let stored = || status.members.iter().filter(|member| caught_up.contains(&member.id));
    let failed = health::check_nodes(node, |number| number != leaving && stored().any(|it| Some(it.node) == number));
    let working = stored().filter(|member| !failed.contains(&member.node)).map(|member| member.id).collect();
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
    match (found.next(), found.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(format!("unknown node {name}: specify its number or address")),
        (Some(_), Some(_)) => Err(format!("several nodes are at {name}: specify the node number")),
    }
}

/// Replaces a node's metadata in the member list, for example after it moved or its drain ended.
pub fn update_node_info(group: &dyn RaftGroup, info: &NodeInfo) -> Result<(), String> {
    let updated = |member: &Member| {
        let is_target = NodeInfo::from_member(member).is_some_and(|before| before.key == info.key);
        if is_target { Member { metadata: info.to_bytes().into(), ..member.clone() } } else { member.clone() }
    };
    change_members(group, |status| Ok(status.members.iter().map(updated).collect())).map(drop)
}

fn redis_node_id(id: ReplicaId) -> String {
    format!("{:040x}", id.0)
}

/// The voters on the nodes in `behind` respond, but do not count.
pub fn report(status: &RaftStatus, transfers: Vec<TransferReport>, behind: Vec<u16>) -> ClusterReport {
    let last = status.log_range.1;
    let nodes = status.members.iter().map(|member| {
        let NodeInfo { client_address, cluster_address, version, .. } =
            NodeInfo::from_member(member).unwrap_or_default();
        let role = match member.is_voter {
            _ if Some(member.id) == status.leader => NodeRole::Leader,
            true if is_superseded(status, &transfers, member) => NodeRole::Superseded,
            true => NodeRole::Voter,
            false => NodeRole::Learner,
        };
        let is_unresponsive = is_unresponsive(status, member);
        let acked = if member.id == status.id { Some(last) } else { match_index(status, member.id) };
        let acked = acked.filter(|index| *index > LogIndex::ZERO && !is_unresponsive);
        NodeReport {
            id: redis_node_id(member.id),
            number: member.node.0,
            address: client_address,
            cluster_address,
            version,
            role,
            lag_entries: acked.map(|index| last.0.saturating_sub(index.0)),
        }
    });
    let mut nodes: Vec<NodeReport> = nodes.collect();
    nodes.sort_by_key(|node| node.number);
    let voters = || nodes.iter().filter(|node| node.role != NodeRole::Learner);
    let failed = voters().filter(|node| node.lag_entries.is_none() || behind.contains(&node.number)).count();
    let spare_voters = (voters().count().saturating_sub(1) / 2).saturating_sub(failed);
    ClusterReport {
        own_id: redis_node_id(status.id),
        term: status.term.0,
        last_index: last.0,
        commit_index: status.commit_index.0,
        nodes,
        advice: advice(status, transfers.len(), failed, spare_voters),
        spare_voters,
        unready: behind,
        transfers,
        ..ClusterReport::default()
    }
}

pub fn is_unresponsive(status: &RaftStatus, member: &Member) -> bool {
    since_last_contact(status, member.id).is_some_and(|time| time > UNRESPONSIVE_AFTER)
}

/// Makes the report show a replica as unresponsive, however recent its last response is.
pub fn mark_unresponsive(status: &mut RaftStatus, replica: ReplicaId) {
    status.since_last_contact.retain(|(id, _)| *id != replica);
    status.since_last_contact.push((replica, 2 * UNRESPONSIVE_AFTER));
}

/// Whether this voter is the former replica of a node that is being rebuilt.
fn is_superseded(status: &RaftStatus, transfers: &[TransferReport], member: &Member) -> bool {
    member.is_voter && transfers.iter().any(|transfer| transfer.number == member.node.0)
        || superseded_voters(&status.members).any(|old| old.id == member.id)
}

/// Marks the former replica of each node that is being rebuilt as unresponsive. The node is reachable,
/// and that replica may have responded a moment ago, but it will never vote again. Returns the warnings.
pub fn discount_rebuilt_voters(status: &mut RaftStatus, transfers: &[TransferReport]) -> Vec<String> {
    let gone = Vec::from_iter(status.members.iter().filter(|it| is_superseded(status, transfers, it)).cloned());
    let discount = |old: &Member| {
        mark_unresponsive(status, old.id);
        format!("node {} is being rebuilt, and cannot vote yet", old.node)
    };
    gone.iter().map(discount).collect()
}

/// Says so if this leader commits nothing, although a quorum may answer its heartbeats.
pub fn describe_stopped_writes(status: &RaftStatus, unready: &[(ReplicaId, Unready)]) -> Option<String> {
    let voters = || status.members.iter().filter(|member| member.is_voter);
    let is_storing = |voter: &&Member| unready.iter().all(|(id, why)| *id != voter.id || *why == Unready::Damaged);
    let (storing, all) = (voters().filter(is_storing).count(), voters().count());
    (status.leader == Some(status.id) && 2 * storing <= all).then(|| {
        format!("writes have stopped: they need {} of the {all} voters, but only {storing} can store them", all / 2 + 1)
    })
}

/// Describes the quorum that an election needs.
pub fn describe_quorum(status: &RaftStatus) -> String {
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    format!("{} of the {voters} voters must reach each other", voters / 2 + 1)
}

fn advice(status: &RaftStatus, transfers: usize, unresponsive: usize, spare: usize) -> String {
    match leader(status) {
        None => {
            return format!(
                "no leader: {}; this node's log ends at entry {}",
                describe_quorum(status),
                status.log_range.1
            );
        }
        Some(leader) if leader.id != status.id => {
            return format!(
                "this is a follower's view: only the leader, node {}, knows the replication lag of each node",
                leader.node
            );
        }
        Some(_) => {}
    }
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    match (voters, status.members.len()) {
        (1, _) if transfers > 0 => {
            "one voter; learners are promoted once two of them have received their snapshot".to_owned()
        }
        (1, 1) => "one node: invite two more to tolerate the failure of any node".to_owned(),
        (1, _) => "one voter: writes stop if it fails; with three nodes, any one can fail".to_owned(),
        (2, _) => "two voters: writes stop if either fails; with three nodes, any one can fail".to_owned(),
        (voters, _) if unresponsive > 0 => match spare {
            0 if unresponsive == 1 => "a voter is unresponsive: writes stop if another one fails".to_owned(),
            0 => format!("{unresponsive} of {voters} voters are unresponsive: writes stop if another one fails"),
            more => {
                format!("{unresponsive} of {voters} voters unresponsive; {more} more can fail without loss of quorum")
            }
        },
        (voters, _) => format!("{spare} of {voters} voters can fail without loss of quorum"),
    }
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
mod tests {
    use corering_engine::raft::Term;

    use super::*;

    fn status(members: &[(u64, bool, u64)]) -> RaftStatus {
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
    fn the_advice_counts_unresponsive_voters() {
        let mut status = status(&[(1, true, 0), (2, true, 9), (3, true, 9)]);
        assert_eq!(report(&status, Vec::new(), Vec::new()).advice, "1 of 3 voters can fail without loss of quorum");
        let with_hung_disk = report(&status, Vec::new(), vec![3]);
        assert!(with_hung_disk.spare_voters == 0 && with_hung_disk.advice.starts_with("a voter is unresponsive"));
        status.since_last_contact = vec![(ReplicaId(3), 2 * UNRESPONSIVE_AFTER)];
        assert_eq!(
            report(&status, Vec::new(), Vec::new()).advice,
            "a voter is unresponsive: writes stop if another one fails"
        );
    }

    #[test]
    fn writes_have_stopped_if_no_quorum_stores_entries() {
        use Unready::{Behind, Damaged, FaultyDisk, Silent};
        let status = status(&[(1, true, 0), (2, true, 9), (3, true, 9), (4, false, 9)]);
        for (unready, are_stopped) in [
            (&[(2, Silent), (4, FaultyDisk)][..], false),
            (&[(2, Behind), (2, FaultyDisk)], false),
            (&[(2, Silent), (3, Damaged)], false),
            (&[(2, Silent), (3, FaultyDisk)], true),
            (&[(2, Behind), (3, Behind)], true),
        ] {
            let unready = Vec::from_iter(unready.iter().map(|(id, why)| (ReplicaId(*id), *why)));
            assert_eq!(describe_stopped_writes(&status, &unready).is_some(), are_stopped, "{unready:?}");
        }
    }

    #[test]
    fn the_former_replica_of_a_rebuilt_node_is_no_spare_voter() {
        let mut status = status(&[(1, true, 0), (2, true, 9), (3, true, 9), (4, false, 9)]);
        assert!(discount_rebuilt_voters(&mut status, &[]).is_empty());
        status.members[3].node = NodeId(3);
        assert_eq!(discount_rebuilt_voters(&mut status, &[]).len(), 1);
        assert_eq!(
            report(&status, Vec::new(), Vec::new()).advice,
            "a voter is unresponsive: writes stop if another one fails"
        );
    }

    #[test]
    fn a_rebuilt_node_is_not_listed_as_voting_until_its_new_replica_votes() {
        let roles = |report: &ClusterReport| Vec::from_iter(report.nodes.iter().map(|node| node.role.as_str()));
        let transfer = TransferReport { number: 3, address: String::new(), bytes_done: 0, bytes_total: 1 };
        let receiving = report(&status(&[(1, true, 0), (2, true, 9), (3, true, 9)]), vec![transfer], Vec::new());
        assert_eq!(roles(&receiving), ["leads", "votes", "follows"]);

        let mut with_learner = status(&[(1, true, 0), (2, true, 9), (3, true, 9), (4, false, 9)]);
        with_learner.members[3].node = NodeId(3);
        assert_eq!(roles(&report(&with_learner, Vec::new(), Vec::new())), ["leads", "votes", "follows", "follows"]);
    }

    #[test]
    fn the_former_replicas_of_rebuilt_nodes_still_raise_the_quorum() {
        let mut status = status(&[1, 2, 3, 4, 5, 6, 7].map(|id| (id, id <= 5, 9)));
        status.members[5].node = NodeId(4);
        status.members[6].node = NodeId(5);
        discount_rebuilt_voters(&mut status, &[]);
        let report = report(&status, Vec::new(), Vec::new());
        assert_eq!((report.quorum(), report.spare_voters), (3, 0));
    }

    #[test]
    fn nodes_are_found_by_number_and_address() {
        let mut status = status(&[(1, true, 0), (2, true, 9), (3, false, 9)]);
        for name in ["2", "10.0.0.2", "10.0.0.2:6380", &redis_node_id(ReplicaId(2))] {
            assert_eq!(find(&status, name).unwrap().id, ReplicaId(2), "{name}");
        }
        assert!(find(&status, "10.0.0.4").is_err() && find(&status, "").is_err());
        assert!(has_address(&status, "::ffff:10.0.0.3".parse().unwrap(), |_| true));
        assert!(!has_address(&status, "10.0.0.4".parse().unwrap(), |_| true));
        status.since_last_contact = vec![(ReplicaId(3), UNRESPONSIVE_AFTER * 2)];
        let report = report(&status, Vec::new(), Vec::new());
        let reported: Vec<_> = report.nodes.iter().map(|node| (node.role.as_str(), node.lag_entries)).collect();
        assert_eq!(reported, [("leads", Some(0)), ("votes", Some(4991)), ("follows", None)]);
    }
}
