//! `SHUTDOWN` stops the node that the client connected to, even if that node relayed the command to
//! the leader.
//!
//! The relay forwards raw bytes, so the leader cannot see that a connection is relayed. After it
//! has checked the client's permissions, it asks the other nodes whether the connection is theirs.
//! The node that confirms it stops.

use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs as _};

use serde_json::{Value, json};

use super::node::Node;
use super::node_info::NodeInfo;
use crate::control::ControlEvent;

/// Stops the node that relays the client at this address, if any, and returns whether there was
/// one. An error means that this could not be determined.
pub(super) fn stop_relaying_node(node: &Node, client: SocketAddr, save: bool) -> Result<bool, String> {
    let request = json!({ "want": "shutdown", "relayed_from": client.to_string(), "save": save });
    let mut unknown = None;
    for (_, other) in node.peers.others() {
        match node.peers.call(&other, &request) {
            Ok(reply) if reply["stops"] == true => return Ok(true),
            // A node that refuses connections is not running, so it relays nothing.
            Err(error) if error.kind() != ErrorKind::ConnectionRefused && is_on_host_of(&other, client) => {
                unknown = Some(format!(
                    "SHUTDOWN may have been relayed by the node at {}, which cannot confirm that ({error}); \
                     send SIGTERM to the node that you want to stop",
                    other.client_address
                ));
            }
            Ok(_) | Err(_) => {}
        }
    }
    unknown.map_or(Ok(false), Err)
}

fn is_on_host_of(other: &NodeInfo, client: SocketAddr) -> bool {
    let client = client.ip().to_canonical();
    let mut addresses = other.cluster_address.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| address.ip() == client || address.ip().is_loopback() && client.is_loopback())
}

/// Handles the request of [`stop_relaying_node`]. `reply` is called before the node starts to stop.
pub(super) fn handle_request<T>(node: &Node, request: &Value, reply: impl FnOnce(&Value) -> T) -> T {
    let stops = request["relayed_from"].as_str().is_some_and(|address| node.relayed.lock().contains(address));
    let replied = reply(&json!({ "stops": stops }));
    if stops {
        node.control.send(ControlEvent::Stop { save: request["save"] != false, reason: "SHUTDOWN command" });
    }
    replied
}
