//! The servers that history-recording clients connect to: one server that restarts, or the nodes of
//! a cluster.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use corering_resp::Value;

use super::Client;

#[derive(Clone, Copy)]
pub enum Endpoint<'a> {
    /// A standalone server's current port.
    Standalone(&'a AtomicU16),
    /// The nodes' addresses, and the clients' mean pause between two calls.
    Cluster(&'a [SocketAddr], Duration),
}

impl Endpoint<'_> {
    pub fn connect(self, random: &mut fastrand::Rng) -> Option<Client> {
        match self {
            Endpoint::Standalone(port) => Client::try_connect(port.load(Ordering::SeqCst)).ok(),
            Endpoint::Cluster(nodes, _) => Client::try_connect_to(nodes[random.usize(..nodes.len())]).ok(),
        }
    }

    pub fn pause(self, random: &mut fastrand::Rng) {
        if let Endpoint::Cluster(_, pause) = self {
            std::thread::sleep(pause.mul_f64(2.0 * random.f64()));
        }
    }

    /// Passes a reply through, but turns it into an I/O error if the node reports that it lost
    /// leadership or has no leader. The outcome of the call is then unknown.
    pub fn check_reply(self, reply: std::io::Result<Value>) -> std::io::Result<Value> {
        let is_leader_lost = |text: &str| {
            ["CLUSTERDOWN", "another copy leads", "another replica is the leader", "the engine is closed"]
                .iter()
                .any(|cause| text.contains(cause))
        };
        match (self, reply?) {
            (Endpoint::Cluster(..), Value::Error(text)) if is_leader_lost(&String::from_utf8_lossy(&text)) => {
                Err(std::io::ErrorKind::ConnectionAborted.into())
            }
            (_, reply) => Ok(reply),
        }
    }
}
