//! Cluster status reports, and the interface through which commands control the cluster.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use corering_engine::backup::{BackupReport, ClusterBackupOptions};
use corering_engine::raft::{Algorithm, Term};
use corering_engine::replication::ReplicaReads;
use corering_groups::{Groups, Task};

use crate::catalog::Catalog;
use crate::groups::status::{GroupReport, GroupTotals};

/// The client name of `corering cluster`. A follower serves such a connection itself instead of
/// relaying it.
pub const ADMIN_CLIENT: &str = "corering-cluster";

/// A node's role in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeRole {
    Leader,
    Voter,
    /// Replicates all data, but does not count towards a quorum.
    Learner,
    /// The former replica of a node that is being rebuilt. It raises the quorum until it is
    /// replaced, but never votes again.
    Superseded,
}

impl NodeRole {
    pub fn as_str(self) -> &'static str {
        match self {
            NodeRole::Leader => "leads",
            NodeRole::Voter => "votes",
            NodeRole::Learner | NodeRole::Superseded => "follows",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeReport {
    /// 40 hexadecimal digits, as in Redis.
    pub id: String,
    /// The node's number in this cluster.
    pub number: u16,
    /// Host and port for clients.
    pub address: String,
    /// Host and port for other nodes.
    pub cluster_address: String,
    /// The program version.
    pub version: String,
    pub role: NodeRole,
    /// Log entries that the node has not acknowledged. `None` if it is unresponsive.
    pub lag_entries: Option<u64>,
}

impl NodeReport {
    /// The client address. An IPv6 host has no brackets.
    pub fn host_and_port(&self) -> (&str, u16) {
        let (host, port) = self.address.rsplit_once(':').unwrap_or_default();
        (host.trim_matches(['[', ']']), port.parse().unwrap_or_default())
    }
}

/// A node that is receiving a snapshot from the leader. It may not be a member yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransferReport {
    pub number: u16,
    pub address: String,
    pub bytes_done: u64,
    pub bytes_total: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterReport {
    /// The id of the reporting node.
    pub own_id: String,
    pub algorithm: Algorithm,
    pub term: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    pub commit_index: u64,
    pub nodes: Vec<NodeReport>,
    /// A sentence on how many node failures the cluster tolerates now.
    pub advice: String,
    /// At the leader: how many further voters can fail, in the weakest group.
    pub spare_voters: usize,
    /// At the leader: some group has a leader, but no quorum that stores entries.
    pub are_writes_stopped: bool,
    /// The numbers of the nodes with a faulty disk, or with a voter on which its group cannot rely.
    pub unready: Vec<u16>,
    pub transfers: Vec<TransferReport>,
    /// The numbers of the nodes that this one cannot reach.
    pub unreachable: Vec<u16>,
    /// The numbers of the nodes whose disks are faulty.
    pub faulty_disks: Vec<u16>,
    /// A sentence for each problem with a node.
    pub warnings: Vec<String>,
    /// Empty until the cluster has grown.
    pub groups: Vec<GroupReport>,
    pub totals: GroupTotals,
}

impl ClusterReport {
    pub fn leader(&self) -> Option<&NodeReport> {
        self.nodes.iter().find(|node| node.role == NodeRole::Leader)
    }

    pub fn voters(&self) -> impl Iterator<Item = &NodeReport> {
        self.nodes.iter().filter(|node| node.role != NodeRole::Learner)
    }

    pub fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// Whether clients should be sent to this node.
    pub fn is_up(&self, node: &NodeReport) -> bool {
        let knows_lag = self.leader().is_some_and(|leader| leader.id == self.own_id);
        !self.unreachable.contains(&node.number) && (node.lag_entries.is_some() || !knows_lag)
    }
}

/// Cluster operations for commands. Errors are messages for the operator.
pub trait Cluster: Send + Sync {
    fn catalog(&self) -> &Arc<Catalog>;
    /// Blocks until every group runs by this node's catalog, or by a later one.
    fn await_catalog_in_groups(&self) -> Result<(), corering_exec::errors::CommandError>;
    /// Whether every member knows restrictions of users, and the frames for `REDIRECT` targets and gaps.
    fn is_upgraded(&self) -> bool;
    fn groups(&self) -> &Arc<Groups>;
    fn report(&self) -> ClusterReport;
    /// The addresses at which the nodes serve clients, in the order of their numbers. Cheaper than a report.
    fn client_addresses(&self) -> Vec<String>;
    /// These two act on all groups of a cluster that has grown, and block.
    fn back_up_groups(&self, options: ClusterBackupOptions) -> Result<BackupReport, String>;
    fn maintain_groups(&self, task: Task) -> Result<(), String>;
    /// Records that an operator relies on `corering backup` at this node.
    fn note_backup(&self);
    /// Creates an invitation for `--join`.
    fn invite(&self) -> String;
    /// The term in which this node leads the root group.
    fn led_term(&self) -> Option<Term>;
    /// Reads from this node's replica of the root group while it follows.
    fn root_reads(&self) -> &ReplicaReads;
    /// Transfers leadership to the named node.
    fn transfer_leadership(&self, node: &str) -> Result<(), String>;
    /// The numbers of the nodes for which [`Cluster::transfer_leadership`] would wait.
    fn lagging_nodes(&self) -> Vec<u16>;
    /// Removes the named node from the cluster.
    fn remove(&self, node: &str) -> Result<(), String>;
    /// If another node relays the client at this address, stops that node and returns true. Blocks.
    fn stop_relaying_node(&self, client: SocketAddr, save: bool) -> Result<bool, String>;
    /// Whether a cluster node has this address and, like this node, denies clients on other hosts.
    fn has_address(&self, ip: IpAddr) -> bool;
}
