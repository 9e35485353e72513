//! What other crates can learn about this node's replicas.
//!
//! Guards: once a cluster has grown, the root group's log says nothing about any key. So [`Groups`]
//! never returns the root replica, and the state of a log is found only through the engine that has
//! the data. Only the code that opened the root replica holds it.

use std::sync::Arc;

use corering_engine::Client;
use corering_engine::raft::{FeatureLevel, Members, RaftGroup as _, RaftStatus};
use corering_engine::replication::ReplicaReads;

use crate::{GroupId, Groups, Leader, LocalReplica};

impl Groups {
    /// The state of the log that has the commits of `client`, while this node leads it.
    pub fn log_of(&self, client: &Client) -> Option<RaftStatus> {
        let group = client.slots().map_or(GroupId::ROOT, GroupId::of);
        Some(self.replica(group)?.raft.status()).filter(|status| status.leader == Some(status.id))
    }

    pub fn data_replica(&self, group: GroupId) -> Option<Arc<LocalReplica>> {
        self.hosted.lock().get(&group)?.replica.clone()
    }

    pub fn data_replicas(&self) -> Vec<Arc<LocalReplica>> {
        self.hosted.lock().values().filter_map(|hosted| hosted.replica.clone()).collect()
    }

    /// Reads at a follower. Their caller checks the slots of the state that they admit (law 13).
    pub fn reads(&self, group: GroupId) -> Option<Arc<ReplicaReads>> {
        Some(Arc::clone(&self.replica(group)?.reads))
    }

    /// It coordinates the transactions that begin in no data group.
    pub fn root_leader(&self) -> Option<Arc<Leader>> {
        self.root.leader()
    }

    /// All nodes of the cluster.
    pub fn members(&self) -> Members {
        self.root.raft.status().members
    }

    /// The level that all nodes have reached.
    pub fn feature_level(&self) -> FeatureLevel {
        self.root.raft.feature_level()
    }

    /// The cause, if this node's disk is faulty.
    pub fn disk_fault(&self) -> Option<String> {
        self.root.disk_probe.fault(self.root.host.clock().monotonic_ns())
    }

    /// Starts a disk probe. Returns a test of whether [`Groups::disk_fault`] has caught up with this call.
    pub fn probe_disk(&self) -> impl Fn() -> bool {
        let (probe, clock) = (Arc::clone(&self.root.disk_probe), self.root.host.clock());
        let request = probe.request();
        move || probe.has_result(request, clock.monotonic_ns())
    }

    pub fn damaged_replica_count(&self) -> usize {
        self.replicas().iter().filter(|replica| replica.monitor.is_damaged()).count()
    }

    /// Whether a replica lacks the space to vote, by the disk's state at this moment.
    pub fn is_full(&self) -> bool {
        self.own_node().is_some_and(|own| self.replicas().iter().any(|it| it.monitor.full_nodes().contains(&own)))
    }

    /// Whether a replica stores entries, but has yet to find out if its tables are intact.
    pub fn is_opening(&self) -> bool {
        self.replicas().iter().any(|replica| replica.monitor.is_opening() && replica.raft.quarantine_cause().is_none())
    }
}
