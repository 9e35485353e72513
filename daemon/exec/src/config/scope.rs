//! Which settings belong to the cluster instead of one node.

use super::{ConfigParameter, find_parameter};

/// The settings that decide what a command does. Those about a machine, its connections and its
/// diagnostics stay with the node.
const CLUSTER_WIDE: [&str; 12] = [
    "acl-pubsub-default",
    "busy-reply-threshold",
    "durability",
    "maxmemory",
    "maxmemory-policy",
    "notify-keyspace-events",
    "proto-max-bulk-len",
    "requirepass",
    "script-memory-max",
    "sentinel-master-names",
    "stream-node-max-bytes",
    "stream-node-max-entries",
];

pub fn cluster_parameters() -> impl Iterator<Item = ConfigParameter> {
    CLUSTER_WIDE.into_iter().map(|name| find_parameter(name).expect("these settings exist"))
}

impl ConfigParameter {
    pub fn is_cluster_wide(self) -> bool {
        // `appendfsync` sets `durability`.
        CLUSTER_WIDE.contains(&self.name()) || self.name() == "appendfsync"
    }
}
