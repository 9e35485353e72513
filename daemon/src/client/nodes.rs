//! What commands ask of the cluster, where the server is a node of one.

use std::net::IpAddr;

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

#[derive(Clone, PartialEq, Eq, Debug)]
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
    /// Whether a node of the cluster has this address.
    fn has_address(&self, ip: IpAddr) -> bool;
}
