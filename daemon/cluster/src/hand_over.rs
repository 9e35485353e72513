//! Gives the lead to another node without an error for clients.
//!
//! Guards: clients get their answers and are disconnected before the hand-over begins. A leader that hands over has no lease and takes no
//! entries, so it would refuse their reads and leave their writes undecided.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::{CopyId, Group as _, Member, Status};

use super::about::is_drained;
use super::members;
use super::node::Node;

const RETRY: Duration = Duration::from_millis(5);

/// Answers the requests that this node has taken, and disconnects their clients. They are not served again in this term.
pub type Release = Box<dyn FnOnce() + Send>;

/// The other voters that were heard within half of `failover`. The group hands the lead to no other node.
fn heirs(status: &Status, failover: Duration) -> impl Iterator<Item = &Member> {
    let is_heard = move |id| members::silent(status, id).is_some_and(|time| time < failover / 2);
    status.members.iter().filter(move |member| member.votes && member.id != status.id && is_heard(member.id))
}

/// The node that is best prepared to lead; a drained one only if there is no other.
pub fn best_heir(status: &Status, failover: Duration) -> Option<&Member> {
    heirs(status, failover).max_by_key(|member| {
        (!is_drained(member), members::matched(status, member.id), Reverse(members::silent(status, member.id)))
    })
}

/// Begins to give the lead to the node of this name.
pub fn to_named(node: &Arc<Node>, name: &str) -> Result<(), String> {
    let status = node.group.status();
    let heir = members::find(&status, name)?;
    if heir.id == status.id {
        return Err("that node leads already".to_owned());
    }
    if is_drained(heir) {
        return Err(format!("node {} is drained: `corering cluster resume` ends that", heir.node));
    }
    if heirs(&status, node.failover).all(|other| other.id != heir.id) {
        return Err(format!("node {} cannot lead: it has no vote, or does not answer", heir.node));
    }
    begin(node, heir.id)
}

/// Hands over on a thread of its own, since the caller may be one of the clients that are waited for.
pub fn begin(node: &Arc<Node>, heir: CopyId) -> Result<(), String> {
    let node = Arc::clone(node);
    let hand_over = move || {
        let _alone = node.orders.lock();
        run(&node, heir);
    };
    let started = std::thread::Builder::new().name("corering-heir".to_owned()).spawn(hand_over);
    started.map(drop).map_err(|error| format!("no thread for the hand-over: {error}"))
}

/// Releases the clients, then gives the lead to `heir`, or to another voter if that one is lost meanwhile.
///
/// The caller holds [`Node::orders`], so the other voters stay. Either one of them answers, or the lead ends for lack of a majority.
pub fn run(node: &Node, heir: CopyId) {
    let status = node.group.status();
    let is_voter = |member: &Member| member.id == heir && member.votes;
    if status.leader != Some(status.id) || !status.members.iter().any(is_voter) {
        return;
    }
    node.release_clients(status.term);
    let mut heir = Some(heir);
    while node.group.hand_over(status.term, heir).is_err() {
        std::thread::sleep(RETRY);
        let now = node.group.status();
        if now.term != status.term || now.leader != Some(now.id) {
            return;
        }
        heir = best_heir(&now, node.failover).map(|member| member.id);
    }
}
