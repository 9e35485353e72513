//! Metrics of a cluster with several groups.

use corering_cluster::status::ClusterReport;

use super::sums::Sums;
use super::{Exposition, GAUGE, caches, prepared, services, write_engine};
use crate::connection::shared::Shared;

/// Writes the data metrics of the groups that this node leads. Summed over all nodes, they describe
/// the database, as those of a single group's leader do.
pub fn write_engines(shared: &Shared, sums: &mut Sums, text: &mut Exposition) {
    let Some(groups) = shared.cluster.as_ref().map(|cluster| cluster.groups()) else { return };
    let pages = shared.led_groups().into_iter().chain(groups.root_leader()).map(|leader| {
        let mut page = Exposition::default();
        write_engine(&leader.engine, &mut page);
        prepared::write(&leader.client, &mut page);
        if !leader.group.is_root() {
            services::write(&leader.client.ignoring_intents(), &mut page);
            caches::write(&leader.client, &mut page);
        }
        (format!("{:?} {}", leader.client.slots(), leader.term), page.0)
    });
    text.0 += &sums.add_up(pages);
}

pub fn write_totals(ClusterReport { groups, totals, .. }: &ClusterReport, text: &mut Exposition) {
    for (name, help, count) in [
        ("corering_groups", "Number of data groups; 0 until the cluster has grown.", groups.len()),
        ("corering_groups_leaderless", "Data groups of which this node knows no leader.", totals.leaderless),
        (
            "corering_groups_under_replicated",
            "Data groups with fewer working voters than the setting replicas.",
            totals.under_replicated,
        ),
        ("corering_groups_moving", "Data groups that are getting a replica on another node.", totals.moving),
        (
            "corering_groups_short_of_space",
            "1 at the root group's leader while a move or split waits for free space.",
            totals.is_short_of_space.into(),
        ),
        ("corering_groups_local_replicas", "Replicas of data groups that run on this node.", totals.replicas),
        ("corering_groups_local_leaders", "Data groups that this node leads.", totals.led),
    ] {
        text.single(name, GAUGE, help, count);
    }
    let help = "Bytes of snapshots that nodes have yet to receive.";
    text.single("corering_groups_move_remaining_bytes", GAUGE, help, totals.move_remaining_bytes);
    let help = "Size of the SSTables of this node's replicas of data groups, in any role.";
    text.single("corering_groups_local_table_bytes", GAUGE, help, totals.replica_bytes);
}
