//! Leadership transfer without errors for clients.
//!
//! Guards: the running commands are answered before the transfer starts. During a
//! transfer the leader has no lease and accepts no proposals, so it would reject their reads and
//! leave the outcome of their writes unknown.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_engine::raft::{LogIndex, Member, RaftGroup as _, RaftStatus, ReplicaId};
use corering_groups::GroupId;

use super::distance::{IS_DISTANT, distant_nodes};
use super::members;
use super::node::Node;
use super::node_info::is_drained;

const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// How long `cluster lead` waits for its target to apply the log.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(10);
pub const ALREADY_THE_LEADER: &str = "that node is already the leader";

/// Finishes the running commands. The engine runs no others in this term.
pub type ReleaseClients = Box<dyn FnOnce() + Send>;

/// The other voters whose disks work, and that responded within half of `failover`, as Raft requires.
fn candidates<'a>(node: &Node, status: &'a RaftStatus) -> impl Iterator<Item = &'a Member> + use<'a> {
    let (failover, faulty) = (node.failover, node.root_group.faulty_disks());
    let is_responsive = move |id| members::since_last_contact(status, id).is_some_and(|time| time < failover / 2);
    let voters = status.members.iter().filter(|member| member.is_voter && member.id != status.id);
    voters.filter(move |member| is_responsive(member.id) && !faulty.contains(&member.id))
}

/// Whether this voter could serve clients at once.
pub(super) fn has_applied_log(node: &Node, status: &RaftStatus, member: &Member) -> bool {
    !node.root.monitor.lagging(status).contains(&member.id)
}

/// The best candidate for leadership. A drained node is chosen only if there is no other.
pub fn best_successor<'a>(node: &Node, status: &'a RaftStatus) -> Option<&'a Member> {
    let lagging = node.root.monitor.lagging(status);
    let avoided = [Vec::from_iter(node.groups.nodes_to_avoid()), distant_nodes(node)].concat();
    let fitness = |member: &Member| (!lagging.contains(&member.id), !avoided.contains(&member.node));
    best_of(candidates(node, status), status, fitness)
}

/// Just after an election, a stopped voter seems responsive, and no fault of it is known.
fn best_of<'a>(
    candidates: impl Iterator<Item = &'a Member>,
    status: &RaftStatus,
    fitness: impl Fn(&Member) -> (bool, bool),
) -> Option<&'a Member> {
    candidates.max_by_key(|member| {
        (
            members::match_index(status, member.id) > Some(LogIndex::ZERO),
            !is_drained(member),
            fitness(member),
            members::match_index(status, member.id),
            Reverse(members::since_last_contact(status, member.id)),
        )
    })
}

/// The [best successor](best_successor) for a transfer that can wait until it has applied its log.
pub fn ready_successor<'a>(node: &Node, status: &'a RaftStatus) -> Option<&'a Member> {
    best_successor(node, status).filter(|member| has_applied_log(node, status, member))
}

/// Hands over to a better connected voter, if this node leads the only group. Several groups do so themselves.
pub(super) fn leave_broken_link(node: &Arc<Node>, status: &RaftStatus) {
    let is_candidate = |member: &Member| {
        candidates(node, status).any(|it| it.id == member.id) && has_applied_log(node, status, member)
    };
    if status.leader == Some(status.id)
        && !node.groups.is_grown()
        && let Some(successor) = node.groups.successor_at_broken_link(GroupId::ROOT, is_candidate)
        && let Err(error) = start(node, successor)
    {
        tracing::warn!("{error}");
    }
}

/// The voter to which this leader should hand over before it exits.
pub fn successor(node: &Node) -> Option<ReplicaId> {
    best_successor(node, &node.root_group.status()).map(|member| member.id)
}

/// Starts a leadership transfer to the named node, once that has applied its log.
pub fn start_by_name(node: &Arc<Node>, name: &str) -> Result<(), String> {
    let deadline = Instant::now() + APPLY_WAIT_MAX;
    loop {
        let status = node.root_group.status();
        let successor = eligible_successor(node, &status, name)?;
        if has_applied_log(node, &status, successor) {
            return start(node, successor.id);
        }
        if Instant::now() >= deadline {
            return Err(format!("node {} cannot become the leader yet: it is still applying its log", successor.node));
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn eligible_successor<'a>(node: &Node, status: &'a RaftStatus, name: &str) -> Result<&'a Member, String> {
    let successor = members::find(status, name)?;
    if successor.id == status.id {
        return Err(ALREADY_THE_LEADER.to_owned());
    }
    if is_drained(successor) {
        return Err(format!("node {} is drained: run `corering cluster resume` first", successor.node));
    }
    if node.root.monitor.damaged(status).contains(&successor.id) {
        return Err(format!("node {} cannot become the leader: it has a damaged table", successor.node));
    }
    if node.groups.nodes_with_faulty_disks().contains(&successor.node) {
        return Err(format!("node {} cannot become the leader: its disk is faulty", successor.node));
    }
    if distant_nodes(node).contains(&successor.node) {
        return Err(format!("node {} cannot become the leader: it {IS_DISTANT}", successor.node));
    }
    let avoided = node.groups.nodes_to_avoid();
    if avoided.contains(&successor.node) && !node.groups.own_node().is_some_and(|own| avoided.contains(&own)) {
        return Err(format!("node {} cannot become the leader: one of its links is broken", successor.node));
    }
    if candidates(node, status).all(|other| other.id != successor.id) {
        return Err(format!("node {} cannot become the leader: it is not a voter or does not respond", successor.node));
    }
    Ok(successor)
}

/// Starts the transfer on a new thread, because the caller may be one of the clients that it waits
/// for.
pub fn start(node: &Arc<Node>, successor: ReplicaId) -> Result<(), String> {
    let node = Arc::clone(node);
    let transfer = move || {
        let _guard = node.operator_lock.lock();
        run(&node, successor);
    };
    let started = std::thread::Builder::new().name("corering-heir".to_owned()).spawn(transfer);
    started.map(drop).map_err(|error| format!("cannot start the leadership transfer thread: {error}"))
}

/// Releases the clients, then transfers leadership to `successor`, or to another voter if that one
/// is lost meanwhile.
///
/// The caller holds [`Node::operator_lock`], so the other voters remain. Either one of them
/// responds, or the leader steps down for lack of a quorum.
pub fn run(node: &Node, successor: ReplicaId) {
    let status = node.root_group.status();
    let is_voter = |member: &Member| member.id == successor && member.is_voter;
    if status.leader != Some(status.id) || !status.members.iter().any(is_voter) {
        return;
    }
    node.release_clients(status.term);
    let mut successor = Some(successor);
    while node.root_group.transfer_leadership(status.term, successor).is_err() {
        std::thread::sleep(RETRY_INTERVAL);
        let current = node.root_group.status();
        if current.term != status.term || current.leader != Some(current.id) {
            return;
        }
        successor = best_successor(node, &current).map(|member| member.id);
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::raft::Term;
    use corering_engine::runtime::peers::NodeId;

    use super::*;

    #[test]
    fn a_voter_without_a_known_fault_is_preferred_only_once_it_has_acknowledged_an_entry() {
        let member = |n: u16| Member { id: ReplicaId(n.into()), node: NodeId(n), is_voter: true, metadata: [].into() };
        for (acknowledged, expected) in [(0, 1), (8, 2)] {
            let status = RaftStatus {
                id: ReplicaId(0),
                term: Term(1),
                leader: Some(ReplicaId(0)),
                members: (0..3).map(member).collect(),
                log_range: (LogIndex::ZERO, LogIndex(9)),
                durable_index: LogIndex(9),
                commit_index: LogIndex(9),
                match_indexes: vec![(ReplicaId(1), LogIndex(9)), (ReplicaId(2), LogIndex(acknowledged))],
                since_last_contact: Vec::new(),
            };
            for fault in [(true, false), (false, true)] {
                let fitness = |member: &Member| if member.id == ReplicaId(1) { fault } else { (true, true) };
                assert_eq!(best_of(status.members[1..].iter(), &status, fitness).unwrap().id, ReplicaId(expected));
            }
        }
    }
}
