//! Keeps two processes from running as one node, such as a copy of a directory beside its original.
//!
//! Guards: a peer accepts a new process only if no other answers at the node's present address. It would
//! otherwise send frames to one process, and requests to the other. A process that is refused stops.
//! Does not: notice processes of older releases, which do not name themselves when they send frames.

use std::io::{self, ErrorKind};

use corering_engine::Error;
use serde_json::{Value, json};

use super::control::ControlEvent;
use super::node::Node;
use super::peers::PeerDirectory;
use super::protocol::{self, Refusal};
use super::tls::Fingerprint;

const IS_RUNNING: &str = "another process is running as this node";

/// Why the trusted sender of this request must not act as the node with its key.
pub(super) fn objection(peers: &PeerDirectory, key: &Fingerprint, request: &Value) -> Option<Refusal> {
    let run = request["run"].as_u64().filter(|run| peers.peer(key).accepted_run != Some(*run))?;
    let number = peers.node_id_by_key(key)?;
    let address = peers.find(number)?.cluster_address;
    if !ask_run(peers, &address, key).is_ok_and(|other| other != Some(run)) {
        peers.update_peer(key, |peer| peer.accepted_run = Some(run));
        return None;
    }
    tracing::warn!("refusing a second process with the directory of node {number}, which is running at {address}");
    Some(Refusal::Refused(format!("{IS_RUNNING}, node {number} at {address}")))
}

/// The process at this address, if it has this key. `None`: it runs an older release.
fn ask_run(peers: &PeerDirectory, address: &str, key: &Fingerprint) -> io::Result<Option<u64>> {
    let mut stream = peers.connect(address, key, peers.dial_timeout)?;
    let proofs = peers.removals().proofs(&peers.first_secret, [&peers.tls.fingerprint, key]);
    match protocol::call(&mut stream, &json!({ "want": "run", "proofs": proofs })) {
        Err(error) if protocol::is_unknown_request(&error) => Ok(None),
        reply => Ok(reply?["run"].as_u64()),
    }
}

/// Stops this process if the error is a peer's [`objection`].
pub(super) fn stop_at(node: &Node, error: &io::Error) {
    if error.kind() == ErrorKind::PermissionDenied && error.to_string().starts_with(IS_RUNNING) {
        node.control.send(ControlEvent::NodeFailed(Error::invalid(format!(
            "{error}: one directory is a copy of the other. To move the node here, stop that process first. To add a node, \
             start this one with an empty directory and `--join`"
        ))));
    }
}
