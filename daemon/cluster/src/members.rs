//! The nodes of a cluster as people see them, and what people order. The node that leads does it.
//!
//! Leaves to the engine's `copy/`: who votes.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use corering_engine::raft::{CopyId, Group, Index, Member, Members, Place, Refused, Status};
use corering_engine::runtime::peers::NodeId;

use super::about::{About, is_drained};
use super::node::Node;
use super::secure::Fingerprint;
use super::words::Refusal;
use crate::status::{ClusterReport, Does, NodeReport, TransferReport};

/// A node that was not heard for so long is silent.
const SILENT: Duration = Duration::from_secs(2);
/// A change of members takes a round trip and two writes.
const PATIENCE: Duration = Duration::from_secs(5);
/// However short `failover` is, nodes get so long to show that they are whole.
const ANSWER_MIN: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(5);

/// The last entry that a copy has acknowledged to the leader.
pub fn matched(status: &Status, id: CopyId) -> Option<Index> {
    status.behind.iter().find(|(copy, _)| *copy == id).map(|(_, matched)| *matched)
}

/// How long the leader has not heard a copy.
pub fn silent(status: &Status, id: CopyId) -> Option<Duration> {
    status.silent.iter().find(|(copy, _)| *copy == id).map(|(_, time)| *time)
}

/// The node that leads, as far as this one knows.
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

/// The status once a quorum has confirmed this leader and its member list is committed.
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
    if is_same { Ok(status) } else { Err("the leader or the members have just changed".to_owned()) }
}

/// The copies that answer this leader after the call and have everything from before it, this one included.
///
/// Waits for all of them, for a fail-over at most. An earlier answer would not do: that node may just have been stopped.
pub fn whole(node: &Node) -> Result<(Status, Vec<CopyId>), Refusal> {
    let (began, first) = (Instant::now(), node.group.status());
    // The question leaves now, not with the next beat. Its answers show in the status.
    drop(node.group.ask(first.term));
    loop {
        let (waited, status) = (began.elapsed(), node.group.status());
        let (is_late, is_agreed) = (waited > ANSWER_MIN.max(node.failover), status.agreed >= first.log.1);
        if status.term != first.term || status.leader != Some(status.id) || is_late && !is_agreed {
            return Err(Refusal::Wait("this node does not lead any more".to_owned()));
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

/// Have the members changed, and wait until that is agreed.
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
            return Err("another node leads by now; nobody knows yet whether the members have changed".to_owned());
        }
        if status.agreed >= place.index {
            return Ok(status);
        }
        wait("no majority of the nodes has agreed on it yet; it may still do so")?;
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
        (None, _) => Err(format!("there is no node {name}: give its number or its address")),
        (Some(_), Some(_)) => Err(format!("several nodes are at {name}: give the number")),
    }
}

/// A node is as it says from now on: elsewhere, or not drained any more.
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

/// Counts a node that refuses connections as silent at once.
pub fn mark_silent(status: &mut Status, node: NodeId) {
    for member in status.members.iter().filter(|member| member.node == node) {
        status.silent.retain(|(id, _)| *id != member.id);
        status.silent.push((member.id, 2 * SILENT));
    }
}

/// What an election needs.
pub fn quorum(status: &Status) -> String {
    let voters = status.members.iter().filter(|member| member.votes).count();
    format!("{} of the {voters} voters must reach each other", voters / 2 + 1)
}

fn advice(status: &Status, transfers: usize) -> String {
    match leader(status) {
        None => return format!("no node leads: {}; this node's log ends at entry {}", quorum(status), status.log.1),
        Some(leader) if leader.id != status.id => {
            return format!("this is a follower's view: only node {} knows how far behind each node is", leader.node);
        }
        Some(_) => {}
    }
    let voters = status.members.iter().filter(|member| member.votes).count();
    let silent = status.members.iter().filter(|member| member.votes && is_silent(status, member)).count();
    match (voters, status.members.len()) {
        (1, _) if transfers > 0 => "one node votes; others vote once two of them have their snapshot".to_owned(),
        (1, 1) => "there is one node: invite two more, so that any of them may fail".to_owned(),
        (1, _) => "one node votes: if it is lost, writes stop; with a third node any of them may fail".to_owned(),
        (2, _) => "two nodes vote: the loss of either stops writes; with a third node any of them may fail".to_owned(),
        (voters, _) if silent > 0 => match ((voters - 1) / 2).saturating_sub(silent) {
            0 => "a node that votes is silent: the loss of another stops writes".to_owned(),
            more => format!("{silent} of the {voters} nodes that vote are silent; {more} more may fail"),
        },
        (voters, _) => format!("{} of the {voters} nodes that vote may fail", (voters - 1) / 2),
    }
}

/// Whether a node that is trusted has this address.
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
        assert_eq!(report(&status, Vec::new()).advice, "1 of the 3 nodes that vote may fail");
        status.silent = vec![(CopyId(3), 2 * SILENT)];
        assert_eq!(report(&status, Vec::new()).advice, "a node that votes is silent: the loss of another stops writes");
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
