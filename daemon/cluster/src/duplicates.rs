//! Keeps two processes from running as one node, such as a copy of a directory beside its original.
//!
//! Guards: a peer accepts a new process only if no other answers at the node's present address. It would
//! otherwise send frames to one process, and requests to the other. A process that is refused stops.
//! A copy that is not rebuilt yet, or an original that it has replaced, gives way: a quorum may need the other's
//! vote. Otherwise, if the peers have accepted different ones, the older stays.
//! One whose replica a copy has replaced is rebuilt.
//! Does not: notice processes of older releases, which do not name themselves when they send frames.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use corering_engine::Error;
use corering_engine::raft::{LogIndex, Member, RaftGroup as _};
use serde_json::{Value, json};

use super::control::ControlEvent;
use super::node::Node;
use super::node_info::NodeInfo;
use super::peers::PeerDirectory;
use super::protocol::{self, Refusal};
use super::tls::Fingerprint;

const IS_RUNNING: &str = "another process is running as this node";
const ADVICE: &str = "one directory is a copy of the other. To move the node here, stop that process first. To add a \
    node, start this one with an empty directory and `--join`";
/// How long the older process is put off, in case another peer refuses the younger one.
const OLDER_WAITS: Duration = Duration::from_secs(5);
/// Health checks overtake each other for a shorter time.
const REPLACED_AFTER: Duration = Duration::from_secs(3);

/// A node's reply: which process it is.
pub(super) fn answer(peers: &PeerDirectory) -> Value {
    let (is_quarantined, replica) = (peers.is_quarantined(), peers.root_replica());
    json!({ "run": peers.run, "started": peers.started_s, "is_quarantined": is_quarantined, "replica": replica })
}

/// Why the trusted sender of this request must not act as the node with its key.
pub(super) fn objection(peers: &PeerDirectory, key: &Fingerprint, request: &Value) -> Option<Refusal> {
    let run = request["run"].as_u64().filter(|run| peers.peer(key).accepted_run != Some(*run))?;
    let number = peers.node_id_by_key(key)?;
    let (address, members) = (peers.find(number)?.cluster_address, peers.members());
    // Older releases report neither.
    let may_vote = |process: &Value| {
        let (is_quarantined, replica) = (process["is_quarantined"].as_bool()?, process["replica"].as_u64()?);
        Some(!is_quarantined && members.iter().any(|member| member.id.0 == replica))
    };
    let gives_way = |other: &Value| may_vote(other) == Some(false) && may_vote(request) == Some(true);
    let Some(other) = ask(peers, &address, key).ok().filter(|other| other["run"] != run && !gives_way(other)) else {
        peers.update_peer(key, |peer| peer.accepted_run = Some(run));
        return None;
    };
    let cause = format!("{IS_RUNNING}, node {number} at {address}");
    if is_older(request, &other) {
        let waiting = peers.peer(key).waiting_run.filter(|(waiting, _)| *waiting == run);
        let since = waiting.map_or_else(Instant::now, |(_, since)| since);
        peers.update_peer(key, |peer| peer.waiting_run = Some((run, since)));
        if since.elapsed() < OLDER_WAITS {
            return Some(Refusal::Wait(cause));
        }
    }
    tracing::warn!("refusing a second process with the directory of node {number}, which is running at {address}");
    Some(Refusal::Refused(cause))
}

/// Why a process must not get a snapshot as the member with its key. It answers no requests while it joins.
pub(super) fn objection_to_join(peers: &PeerDirectory, joining: &NodeInfo) -> Option<Refusal> {
    let number = peers.node_id_by_key(&joining.key)?;
    let address = Some(peers.find(number)?.cluster_address).filter(|address| *address != joining.cluster_address)?;
    ask(peers, &address, &joining.key).ok()?;
    tracing::warn!("refusing to rebuild a copy of node {number}, which is running at {address}");
    Some(Refusal::Refused(format!("{IS_RUNNING}, node {number} at {address}: {ADVICE}")))
}

/// Every peer finds the same order, whenever it asks. Only health checks say when their process has started.
fn is_older(process: &Value, other: &Value) -> bool {
    let start = |it: &Value| (it["started"].as_u64().unwrap_or(u64::MAX), it["run"].as_u64());
    start(process) < start(other)
}

/// The [`answer`] of the process at this address, if it has this key. It is null for an older release.
fn ask(peers: &PeerDirectory, address: &str, key: &Fingerprint) -> io::Result<Value> {
    let mut stream = peers.connect(address, key, peers.dial_timeout)?;
    let proofs = peers.removals().proofs(&peers.first_secret, [&peers.tls.fingerprint, key]);
    match protocol::call(&mut stream, &json!({ "want": "run", "proofs": proofs })) {
        Err(error) if protocol::is_unknown_request(&error) => Ok(Value::Null),
        reply => reply,
    }
}

/// Takes the members that the root group's leader has listed. It sends nothing to a replica that it has replaced.
pub(super) fn rebuild_if_replaced(node: &Node, leader: &Fingerprint, commit_index: LogIndex, listed: &[Member]) {
    let status = node.root_group.status();
    // Its own log may already list the other replica in its place.
    let own_node = node.peers.node_id_by_key(&node.peers.tls.fingerprint);
    let is_replaced = status.leader.is_none()
        && commit_index >= status.log_range.1
        && listed.iter().all(|it| it.id != status.id)
        && listed.iter().any(|it| Some(it.node) == own_node);
    let since = is_replaced.then(|| node.peers.peer(leader).lists_copy_since.unwrap_or_else(Instant::now));
    node.peers.update_peer(leader, |peer| peer.lists_copy_since = since);
    if since.is_some_and(|since| since.elapsed() > REPLACED_AFTER) {
        node.control.send(ControlEvent::NeedsRebuild);
    }
}

/// Stops this process if the error is a peer's [`objection`].
pub(super) fn stop_at(node: &Node, error: &io::Error) {
    if error.kind() == ErrorKind::PermissionDenied && error.to_string().starts_with(IS_RUNNING) {
        node.control.send(ControlEvent::NodeFailed(Error::invalid(format!("{error}: {ADVICE}"))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_of_two_processes_is_older() {
        let process = |(started, run): (u64, u64)| json!({ "started": started, "run": run });
        for pair in [[(10, 2), (11, 1)], [(10, 1), (10, 2)]] {
            let [older, younger] = pair.map(process);
            assert!(is_older(&older, &younger) && !is_older(&younger, &older), "{pair:?}");
        }
    }
}
