//! What commands ask of the cluster, where the server is a node of one.

use std::net::{IpAddr, SocketAddr};

/// The client name of `corering cluster`. A follower answers such a connection itself, and does not relay it.
pub const ADMIN_CLIENT: &str = "corering-cluster";

/// What a node does in its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Does {
    Leads,
    Votes,
    /// It has everything, or will have it soon, and does not count for majorities.
    Follows,
}

impl Does {
    pub fn as_str(self) -> &'static str {
        match self {
            Does::Leads => "leads",
            Does::Votes => "votes",
            Does::Follows => "follows",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeReport {
    /// 40 hexadecimal digits, as Redis has them.
    pub id: String,
    /// Its number in this cluster.
    pub number: u16,
    /// Host and port for clients, and for other nodes.
    pub address: String,
    pub nodes_address: String,
    /// Of its program.
    pub version: String,
    pub does: Does,
    /// Entries of the log that it has not acknowledged; `None`: it is silent.
    pub behind: Option<u64>,
}

/// A node that is receiving a snapshot from the leader. It may be no member yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransferReport {
    pub number: u16,
    pub address: String,
    pub bytes_done: u64,
    pub bytes_total: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterReport {
    /// The node that says this.
    pub own_id: String,
    pub term: u64,
    /// The last entry of the log.
    pub last: u64,
    pub agreed: u64,
    pub nodes: Vec<NodeReport>,
    /// What the loss of a node would mean now.
    pub advice: String,
    pub transfers: Vec<TransferReport>,
    /// The numbers of the nodes that this one cannot reach.
    pub unreachable: Vec<u16>,
    /// A sentence for each problem with another node.
    pub warnings: Vec<String>,
}

/// Refusals are sentences for people.
pub trait Cluster: Send + Sync {
    fn report(&self) -> ClusterReport;
    /// Another text for `--join`.
    fn invite(&self) -> String;
    /// Give the lead to that node.
    fn lead(&self, node: &str) -> Result<(), String>;
    /// Forget that node.
    fn remove(&self, node: &str) -> Result<(), String>;
    /// If another node relays the client at this address, has that node stop and returns true. Blocks.
    fn stop_relaying_node(&self, client: SocketAddr, save: bool) -> Result<bool, String>;
    /// Whether a node of the cluster has this address, and denies clients of other hosts as this one does.
    fn has_address(&self, ip: IpAddr) -> bool;
}
