//! `SHUTDOWN` stops the node that the client connected to, also if that node relayed the command to the leader.
//!
//! The relay passes bytes, so the leader cannot see that a connection is relayed. After it has checked the client's
//! rights, it asks the other nodes whether the connection is theirs. The node that says yes stops.

use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs as _};

use serde_json::{Value, json};

use super::about::About;
use super::node::Node;
use crate::control::Event;

/// Whether another node relays the client at this address, and now stops. An error says that this cannot be known.
pub(super) fn stop_relaying_node(node: &Node, client: SocketAddr, save: bool) -> Result<bool, String> {
    let request = json!({ "want": "shutdown", "relayed_from": client.to_string(), "save": save });
    let mut unknown = None;
    for (_, other) in node.book.others() {
        match node.book.ask(&other, &request) {
            Ok(reply) if reply["stops"] == true => return Ok(true),
            // A process that does not run relays nothing.
            Err(error) if error.kind() != ErrorKind::ConnectionRefused && is_on_host_of(&other, client) => {
                unknown = Some(format!(
                    "SHUTDOWN may have been relayed by the node at {}, which cannot confirm that ({error}); \
                     send SIGTERM to the node that is to stop",
                    other.clients
                ));
            }
            Ok(_) | Err(_) => {}
        }
    }
    unknown.map_or(Ok(false), Err)
}

fn is_on_host_of(other: &About, client: SocketAddr) -> bool {
    let client = client.ip().to_canonical();
    let mut addresses = other.nodes.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| address.ip() == client || address.ip().is_loopback() && client.is_loopback())
}

/// The other end of [`stop_relaying_node`]. `reply` is called before the node begins to stop.
pub(super) fn answer<T>(node: &Node, request: &Value, reply: impl FnOnce(&Value) -> T) -> T {
    let stops = request["relayed_from"].as_str().is_some_and(|address| node.relayed.lock().contains(address));
    let replied = reply(&json!({ "stops": stops }));
    if stops {
        node.control.send(Event::Stop { save: request["save"] != false, why: "the command SHUTDOWN" });
    }
    replied
}
