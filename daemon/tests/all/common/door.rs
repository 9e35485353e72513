//! The servers that history-recording clients connect to: one server that restarts, or the nodes of
//! a cluster.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use corering_resp::Value;

use super::Client;

#[derive(Clone, Copy)]
pub enum Door<'a> {
    /// A standalone server's current port.
    Alone(&'a AtomicU16),
    /// The nodes' addresses, and the clients' mean pause between two calls.
    Nodes(&'a [SocketAddr], Duration),
}

impl Door<'_> {
    pub fn connect(self) -> Option<Client> {
        match self {
            Door::Alone(port) => Client::try_connect(port.load(Ordering::SeqCst)).ok(),
            Door::Nodes(nodes, _) => Client::try_connect_to(nodes[fastrand::usize(..nodes.len())]).ok(),
        }
    }

    pub fn pause(self) {
        if let Door::Nodes(_, pause) = self {
            std::thread::sleep(pause.mul_f64(2.0 * fastrand::f64()));
        }
    }

    /// Passes a reply through, but turns it into an I/O error if the node reports that it lost
    /// leadership or has no leader. The outcome of the call is then unknown.
    pub fn heard(self, reply: std::io::Result<Value>) -> std::io::Result<Value> {
        let is_lost = |text: &str| {
            ["CLUSTERDOWN", "another copy leads", "another replica is the leader", "the engine is closed"].iter().any(|cause| text.contains(cause))
        };
        match (self, reply?) {
            (Door::Nodes(..), Value::Error(text)) if is_lost(&String::from_utf8_lossy(&text)) => {
                Err(std::io::ErrorKind::ConnectionAborted.into())
            }
            (_, reply) => Ok(reply),
        }
    }
}
