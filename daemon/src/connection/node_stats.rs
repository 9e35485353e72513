//! Statistics over all engines that a node leads.

use std::sync::Arc;

use corering_cluster::status::Cluster;
use corering_groups::{GroupId, Leader};

use super::shared::Shared;

impl Shared {
    /// The cluster of which this server is a node, if that has several groups.
    pub fn grown_cluster(&self) -> Option<&Arc<dyn Cluster>> {
        self.cluster.as_ref().filter(|cluster| cluster.groups().is_grown())
    }

    /// The data groups that this node leads.
    pub fn led_groups(&self) -> Vec<Arc<Leader>> {
        let Some(groups) = self.grown_cluster().map(|cluster| cluster.groups()) else { return Vec::new() };
        groups.slot_map().ranges().iter().filter_map(|slots| groups.local_leader(GroupId::of(*slots))).collect()
    }

    /// This engine's statistics, with the shards of the other data groups that this node leads.
    pub fn node_stats(&self) -> corering_engine::Stats {
        let (mut stats, own) = (self.engine.stats(), self.group.as_ref().map(|leader| leader.group));
        for leader in self.led_groups().iter().filter(|leader| Some(leader.group) != own) {
            stats.shards.extend(leader.engine.stats().shards);
        }
        stats
    }
}
