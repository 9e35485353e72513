//! What each node regularly sends to all others.

use std::fmt;
use std::time::Duration;

use corering_engine::raft::Term;
use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_engine::{wire_enums, wire_structs};

use crate::GroupId;
use crate::placement::Move;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeReport {
    /// A random number for each run of the process, and the number of the report in that run.
    pub run: u64,
    pub sequence: u64,
    pub zone: String,
    /// The running replicas of data groups.
    pub replicas: Vec<ReplicaReport>,
    /// The snapshots that the node is receiving.
    pub transfers: Vec<TransferReport>,
    /// Only the root group's leader has any. It repeats each until it is carried out.
    pub orders: Vec<Order>,
    /// The free space that its replicas have not reserved.
    pub spare_bytes: u64,
    pub policy: Policy,
}

/// What the balancer must work around.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Obstacles {
    /// The groups that this node leads and that refuse to split, with the reasons.
    pub split_refusals: Vec<(SlotRange, String)>,
}

/// The settings that should be equal on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Policy {
    pub replicas: usize,
    pub groups_per_node: usize,
    pub rebuild_after: Duration,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaReport {
    pub slots: SlotRange,
    pub term: Term,
    /// The group has committed an entry, so a quorum of its replicas exists.
    pub is_established: bool,
    /// Its tables hold no keys of other groups.
    pub is_pure: bool,
    /// It leads, and an undecided prepared transaction keeps it from splitting as ordered.
    pub is_split_blocked: bool,
    pub table_bytes: u64,
    /// The commands that it has run since it became leader.
    pub commands: u64,
    /// Set while the replica serves as leader.
    pub leads: Option<Membership>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Membership {
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    /// The voters on which an election could not rely now.
    pub unready: Vec<NodeId>,
}

impl Membership {
    pub fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TransferReport {
    pub group: GroupId,
    pub bytes_done: u64,
    pub bytes_total: u64,
}

/// A step of the balancer. A late or repeated one does no harm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Halve the group that has exactly these slots.
    Split(SlotRange),
    Move(Move),
    Lead {
        group: GroupId,
        to: NodeId,
    },
}

impl Order {
    pub fn group(self) -> GroupId {
        match self {
            Order::Split(slots) => GroupId::of(slots),
            Order::Move(Move { group, .. }) | Order::Lead { group, .. } => group,
        }
    }

    /// The node that gets a new replica.
    pub fn receiver(self) -> Option<NodeId> {
        match self {
            Order::Move(Move { to, .. }) => Some(to),
            Order::Split(_) | Order::Lead { .. } => None,
        }
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = self.group();
        match *self {
            Order::Split(_) => write!(f, "split group {group}"),
            Order::Move(Move { from: Some(from), to, .. }) => {
                write!(f, "move group {group} from node {from} to node {to}")
            }
            Order::Move(Move { from: None, to, .. }) => write!(f, "add a replica of group {group} on node {to}"),
            Order::Lead { to, .. } => write!(f, "transfer the leadership of group {group} to node {to}"),
        }
    }
}

impl NodeReport {
    /// Whether it differs from `sent` in more than sizes, so that the other nodes need it at once.
    pub(crate) fn is_news(&self, sent: &NodeReport) -> bool {
        let without_size = |replica: &ReplicaReport| ReplicaReport { table_bytes: 0, commands: 0, ..replica.clone() };
        self.orders != sent.orders || self.replicas.iter().map(without_size).ne(sent.replicas.iter().map(without_size))
    }
}

wire_structs! {
    GroupId { 0 }
    Move { group, from, to }
    NodeReport { run, sequence, zone, replicas, transfers, orders, spare_bytes, policy }
    Obstacles { split_refusals }
    Policy { replicas, groups_per_node, rebuild_after }
    ReplicaReport { slots, term, is_established, is_pure, is_split_blocked, table_bytes, commands, leads }
    Membership { voters, learners, unready }
    TransferReport { group, bytes_done, bytes_total }
}

wire_enums! {
    Order { 0 => Split(slots), 1 => Move(step), 2 => Lead { group, to } }
}
