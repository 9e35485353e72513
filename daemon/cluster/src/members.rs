//! Cluster membership for operators: status reports, member lookup, and membership changes at the
//! leader.
//!
//! Leaves to the engine's `replication/`: choosing the voters.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use corering_engine::raft::{CopyId, Group, Index, Member, Members, Place, Refused, Status};
use corering_engine::runtime::peers::NodeId;

use super::about::{About, is_drained};
use super::node::Node;
use super::secure::Fingerprint;
use super::words::Refusal;
use crate::status::{ClusterReport, Does, NodeReport, TransferReport};

/// A node counts as unresponsive after this time without contact.
const SILENT: Duration = Duration::from_secs(2);
/// A membership change takes a round trip and two writes.
const PATIENCE: Duration = Duration::from_secs(5);
/// The minimum time that nodes get to show that they are caught up, however short `failover` is.
const ANSWER_MIN: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(5);

/// The last entry that a replica has acknowledged to the leader.
pub fn matched(status: &Status, id: CopyId) -> Option<Index> {
    status.behind.iter().find(|(copy, _)| *copy == id).map(|(_, matched)| *matched)
}

/// The time since the leader last heard from a replica.
pub fn silent(status: &Status, id: CopyId) -> Option<Duration> {
    status.silent.iter().find(|(copy, _)| *copy == id).map(|(_, time)| *time)
}

/// The leader, as far as this node knows.
pub fn leader(status: &Status) -> Option<&Member> {
    status.members.iter().find(|member| Some(member.id) == status.leader)
}

/// This node's entry. A node that has just joined has none yet.
pub fn own(status: &Status) -> Option<&Member> {
    status.members.iter().find(|member| member.id == status.id)
}

pub fn has_key(status: &Status, key: &Fingerprint) -> bool {
    status.members.iter().filter_map(About::of).any(|about| about.key == *key)
}

/// Waits until a quorum has confirmed this leader and its member list is committed. Returns the
/// status.
pub fn await_committed(group: &dyn Group) -> Result<Status, String> {
    let (until, first) = (Instant::now() + PATIENCE, group.status());
    // A change of voters takes two entries. The second is appended when the first is committed.
    for _ in 0..2 {
        let last = group.status().log.1;
        futures_lite::future::block_on(group.ask(first.term)).map_err(|refused| refused.to_string())?;
        while group.status().agreed < last {
            if Instant::now() > until {
                return Err("the member list is not committed yet".to_owned());
            }
            std::thread::sleep(LOOK);
        }
    }
    let status = group.status();
    let is_same = status.term == first.term && status.members == first.members;
    if is_same { Ok(status) } else { Err("the leader or the membership has just changed".to_owned()) }
}

/// Returns the replicas, including this one, that respond to this leader after the call and have
/// all entries from before it.
///
/// Waits for all of them, for at most one failover timeout. An earlier response is not enough,
/// because that node may have just been stopped.
pub fn whole(node: &Node) -> Result<(Status, Vec<CopyId>), Refusal> {
    let (began, first) = (Instant::now(), node.group.status());
    // The read index request sends a heartbeat immediately. The responses show up in the status.
    drop(node.group.ask(first.term));
    loop {
        let (waited, status) = (began.elapsed(), node.group.status());
        let (is_late, is_agreed) = (waited > ANSWER_MIN.max(node.failover), status.agreed >= first.log.1);
        if status.term != first.term || status.leader != Some(status.id) || is_late && !is_agreed {
            return Err(Refusal::Wait("this node is no longer the leader".to_owned()));
        }
        let has_all =
            |id| silent(&status, id).is_some_and(|time| time < waited) && matched(&status, id) >= Some(first.log.1);
        let ids = status.members.iter().map(|member| member.id);
        let whole: Vec<CopyId> = ids.filter(|id| *id == status.id || has_all(*id)).collect();
        if is_late || is_agreed && whole.len() == status.members.len() {
            return Ok((status, whole));
        }
        std::thread::sleep(LOOK);
    }
}

/// Proposes a membership change and waits until it is committed.
pub fn change(group: &dyn Group, change: impl Fn(&Status) -> Result<Members, String>) -> Result<Status, String> {
    let until = Instant::now() + PATIENCE;
    let wait = |why: &str| {
        std::thread::sleep(LOOK);
        if Instant::now() < until { Ok(()) } else { Err(why.to_owned()) }
    };
    let place: Place = loop {
        let status = group.status();
        match group.change(&status, change(&status)?) {
            Ok(place) => break place,
            Err(Refused::Members { why }) => wait(why)?,
            Err(Refused::Full | Refused::HandingOver) => wait("the cluster is busy")?,
            Err(refused @ Refused::NotLeading { .. }) => return Err(refused.to_string()),
        }
    };
    loop {
        let status = group.status();
        if status.term != place.term {
            return Err("the leader has changed; the outcome of the membership change is unknown".to_owned());
        }
        if status.agreed >= place.index {
            return Ok(status);
        }
        wait("the membership change is not committed yet; a quorum may still commit it")?;
    }
}

pub fn find<'a>(status: &'a Status, name: &str) -> Result<&'a Member, String> {
    let is_meant = |member: &&Member| {
        let about = About::of(member);
        let address = about.as_ref().map_or("", |about| about.clients.as_str());
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        member.node.0.to_string() == name || address == name || host == name || long_id(member.id) == name
    };
    let mut found = status.members.iter().filter(is_meant);
    match (found.next(), found.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(format!("unknown node {name}: specify its number or address")),
        (Some(_), Some(_)) => Err(format!("several nodes are at {name}: specify the node number")),
    }
}

/// Replaces a node's metadata in the member list, for example after it moved or its drain ended.
pub fn move_to(group: &dyn Group, about: &About) -> Result<(), String> {
    let moved = |member: &Member| {
        let is_it = About::of(member).is_some_and(|before| before.key == about.key);
        if is_it { Member { about: about.to_bytes().into(), ..member.clone() } } else { member.clone() }
    };
    change(group, |status| Ok(status.members.iter().map(moved).collect())).map(drop)
}

fn long_id(id: CopyId) -> String {
    format!("{:040x}", id.0)
}

pub fn report(status: &Status, transfers: Vec<TransferReport>) -> ClusterReport {
    let last = status.log.1;
    let nodes = status.members.iter().map(|member| {
        let About { clients, nodes, version, .. } = About::of(member).unwrap_or_default();
        let does = match member.votes {
            _ if Some(member.id) == status.leader => Does::Leads,
            true => Does::Votes,
            false => Does::Follows,
        };
        let is_silent = is_silent(status, member);
        let behind = if member.id == status.id { Some(last) } else { matched(status, member.id) };
        let behind = behind.filter(|index| *index > Index::ZERO && !is_silent);
        NodeReport {
            id: long_id(member.id),
            number: member.node.0,
            address: clients,
            nodes_address: nodes,
            version,
            does,
            behind: behind.map(|index| last.0.saturating_sub(index.0)),
        }
    });
    let mut nodes: Vec<NodeReport> = nodes.collect();
    nodes.sort_by_key(|node| node.number);
    let drained = status.members.iter().filter(|member| is_drained(member));
    let drained: String = drained.map(|member| format!("node {} is drained; ", member.node)).collect();
    ClusterReport {
        own_id: long_id(status.id),
        term: status.term.0,
        last: last.0,
        agreed: status.agreed.0,
        nodes,
        advice: drained + &advice(status, transfers.len()),
        transfers,
        unreachable: Vec::new(),
        warnings: Vec::new(),
    }
}

pub fn is_silent(status: &Status, member: &Member) -> bool {
    silent(status, member.id).is_some_and(|time| time > SILENT)
}

/// Marks a node that refuses connections as unresponsive immediately.
pub fn mark_silent(status: &mut Status, node: NodeId) {
    for member in status.members.iter().filter(|member| member.node == node) {
        status.silent.retain(|(id, _)| *id != member.id);
        status.silent.push((member.id, 2 * SILENT));
    }
}

/// Describes the quorum that an election needs.
pub fn quorum(status: &Status) -> String {
    let voters = status.members.iter().filter(|member| member.votes).count();
    format!("{} of the {voters} voters must reach each other", voters / 2 + 1)
}

fn advice(status: &Status, transfers: usize) -> String {
    match leader(status) {
        None => return format!("no leader: {}; this node's log ends at entry {}", quorum(status), status.log.1),
        Some(leader) if leader.id != status.id => {
            return format!("this is a follower's view: only the leader, node {}, knows the replication lag of each node", leader.node);
        }
        Some(_) => {}
    }
    let voters = status.members.iter().filter(|member| member.votes).count();
    let silent = status.members.iter().filter(|member| member.votes && is_silent(status, member)).count();
    match (voters, status.members.len()) {
        (1, _) if transfers > 0 => "one voter; learners are promoted once two of them have received their snapshot".to_owned(),
        (1, 1) => "one node: invite two more to tolerate the failure of any node".to_owned(),
        (1, _) => "one voter: writes stop if it fails; with three nodes, any one can fail".to_owned(),
        (2, _) => "two voters: writes stop if either fails; with three nodes, any one can fail".to_owned(),
        (voters, _) if silent > 0 => match ((voters - 1) / 2).saturating_sub(silent) {
            0 => "a voter is unresponsive: writes stop if another one fails".to_owned(),
            more => format!("{silent} of {voters} voters unresponsive; {more} more can fail without loss of quorum"),
        },
        (voters, _) => format!("{} of {voters} voters can fail without loss of quorum", (voters - 1) / 2),
    }
}

/// Whether a trusted node has this address.
pub fn has_address(status: &Status, ip: IpAddr, is_trusted: impl Fn(&About) -> bool) -> bool {
    let is_at = |member: &Member| {
        let about = About::of(member).filter(&is_trusted)?;
        let (host, _) = about.clients.rsplit_once(':')?;
        Some(host.trim_matches(['[', ']']).parse::<IpAddr>().ok()? == ip.to_canonical())
    };
    status.members.iter().any(|member| is_at(member) == Some(true))
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::Term;

    use super::*;

    fn status(members: &[(u64, bool, u64)]) -> Status {
        let member = |(id, votes, _): &(u64, bool, u64)| Member {
            id: CopyId(*id),
            node: NodeId(*id as u16),
            votes: *votes,
            about: About {
                clients: format!("10.0.0.{id}:6380"),
                nodes: format!("10.0.0.{id}:16380"),
                ..About::default()
            }
            .to_bytes()
            .into(),
        };
        Status {
            id: CopyId(1),
            term: Term(2),
            leader: Some(CopyId(1)),
            members: members.iter().map(member).collect(),
            log: (Index(1), Index(5000)),
            durable: Index(5000),
            agreed: Index(5000),
            behind: members[1..].iter().map(|(id, _, matched)| (CopyId(*id), Index(*matched))).collect(),
            silent: Vec::new(),
        }
    }

    #[test]
    fn the_advice_counts_who_is_silent() {
        let mut status = status(&[(1, true, 0), (2, true, 9), (3, true, 9)]);
        assert_eq!(report(&status, Vec::new()).advice, "1 of 3 voters can fail without loss of quorum");
        status.silent = vec![(CopyId(3), 2 * SILENT)];
        assert_eq!(report(&status, Vec::new()).advice, "a voter is unresponsive: writes stop if another one fails");
    }

    #[test]
    fn nodes_are_found_by_number_and_address() {
        let mut status = status(&[(1, true, 0), (2, true, 9), (3, false, 9)]);
        for name in ["2", "10.0.0.2", "10.0.0.2:6380", &long_id(CopyId(2))] {
            assert_eq!(find(&status, name).unwrap().id, CopyId(2), "{name}");
        }
        assert!(find(&status, "10.0.0.4").is_err() && find(&status, "").is_err());
        assert!(has_address(&status, "::ffff:10.0.0.3".parse().unwrap(), |_| true));
        assert!(!has_address(&status, "10.0.0.4".parse().unwrap(), |_| true));
        status.silent = vec![(CopyId(3), SILENT * 2)];
        let report = report(&status, Vec::new());
        let told: Vec<_> = report.nodes.iter().map(|node| (node.does.as_str(), node.behind)).collect();
        assert_eq!(told, [("leads", Some(0)), ("votes", Some(4991)), ("follows", None)]);
    }
}
