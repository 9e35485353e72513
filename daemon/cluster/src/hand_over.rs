//! Leadership transfer without errors for clients.
//!
//! Guards: clients get their replies and are disconnected before the transfer starts. During a
//! transfer the leader has no lease and accepts no proposals, so it would reject their reads and
//! leave the outcome of their writes unknown.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::{CopyId, Group as _, Member, Status};

use super::about::is_drained;
use super::members;
use super::node::Node;

const RETRY: Duration = Duration::from_millis(5);

/// Replies to the requests that this node has accepted and disconnects the clients. The node serves
/// no more clients in this term.
pub type Release = Box<dyn FnOnce() + Send>;

/// The other voters that responded within half of `failover`. Raft transfers leadership to no other
/// node.
fn heirs(status: &Status, failover: Duration) -> impl Iterator<Item = &Member> {
    let is_heard = move |id| members::silent(status, id).is_some_and(|time| time < failover / 2);
    status.members.iter().filter(move |member| member.votes && member.id != status.id && is_heard(member.id))
}

/// The best candidate for leadership. A drained node is chosen only if there is no other.
pub fn best_heir(status: &Status, failover: Duration) -> Option<&Member> {
    heirs(status, failover).max_by_key(|member| {
        (!is_drained(member), members::matched(status, member.id), Reverse(members::silent(status, member.id)))
    })
}

/// Starts a leadership transfer to the named node.
pub fn to_named(node: &Arc<Node>, name: &str) -> Result<(), String> {
    let status = node.group.status();
    let heir = members::find(&status, name)?;
    if heir.id == status.id {
        return Err("that node is already the leader".to_owned());
    }
    if is_drained(heir) {
        return Err(format!("node {} is drained: run `corering cluster resume` first", heir.node));
    }
    if heirs(&status, node.failover).all(|other| other.id != heir.id) {
        return Err(format!("node {} cannot become the leader: it is not a voter or does not respond", heir.node));
    }
    begin(node, heir.id)
}

/// Starts the transfer on a new thread, because the caller may be one of the clients that it waits
/// for.
pub fn begin(node: &Arc<Node>, heir: CopyId) -> Result<(), String> {
    let node = Arc::clone(node);
    let hand_over = move || {
        let _alone = node.orders.lock();
        run(&node, heir);
    };
    let started = std::thread::Builder::new().name("corering-heir".to_owned()).spawn(hand_over);
    started.map(drop).map_err(|error| format!("cannot start the leadership transfer thread: {error}"))
}

/// Releases the clients, then transfers leadership to `successor`, or to another voter if that one
/// is lost meanwhile.
///
/// The caller holds [`Node::operator_lock`], so the other voters remain. Either one of them
/// responds, or the leader steps down for lack of a quorum.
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
