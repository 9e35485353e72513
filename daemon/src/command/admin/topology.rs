//! The cluster as Redis Cluster and Sentinel clients see it: one primary, which is the leader, and
//! its replicas.

use std::time::Duration;

use corering_cluster::status::{ClusterReport, NodeReport};
use corering_exec::errors::CommandError;

use super::cluster::cluster;
use crate::connection::session::Session;

const LEADER_TIMEOUT_MS: u64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Topology {
    pub report: ClusterReport,
    pub leader: NodeReport,
}

impl Topology {
    /// Waits out a failover, because clients give up after a few replies without a live primary.
    pub async fn current(session: &Session) -> Result<Topology, CommandError> {
        let deadline_ms = session.monotonic_ms() + LEADER_TIMEOUT_MS;
        loop {
            let is_following = cluster(session)?.catalog().is_following();
            let mut report = cluster(session)?.report();
            if let Some(leader) = report.leader().filter(|leader| is_following || leader.id == report.own_id).cloned() {
                // The last health check may be older.
                report.unreachable.retain(|number| *number != leader.number);
                return Ok(Topology { report, leader });
            }
            if session.monotonic_ms() > deadline_ms {
                return Err(CommandError::fixed("CLUSTERDOWN the cluster has no leader"));
            }
            session.sleep(POLL_INTERVAL).await;
        }
    }

    pub fn replicas(&self) -> impl Iterator<Item = &NodeReport> {
        self.report.nodes.iter().filter(|node| node.id != self.leader.id)
    }

    /// The replicas for the slot map. Clients forget the nodes that it omits, so it always has a
    /// quorum: if fewer seem to be up, a new leader has not heard from them yet.
    pub fn live_replicas(&self) -> Vec<&NodeReport> {
        let live: Vec<_> = self.replicas().filter(|node| self.report.is_up(node)).collect();
        if live.len() + 1 < self.report.quorum() { self.replicas().collect() } else { live }
    }

    /// The node's log index, or 0 if this node does not know it.
    pub fn offset(&self, node: &NodeReport) -> u64 {
        node.lag_entries.map_or(0, |lag| self.report.last_index.saturating_sub(lag))
    }
}

#[cfg(test)]
mod tests {
    use corering_cluster::status::NodeRole;

    use super::*;

    #[test]
    fn a_new_leader_does_not_list_itself_alone() {
        let node = |number: u16, role, lag_entries| NodeReport {
            id: number.to_string(),
            number,
            address: String::new(),
            cluster_address: String::new(),
            version: String::new(),
            role,
            lag_entries,
        };
        for (lag, listed) in [(None, 2), (Some(0), 1)] {
            let leader = node(0, NodeRole::Leader, Some(0));
            let nodes = vec![leader.clone(), node(1, NodeRole::Voter, lag), node(2, NodeRole::Voter, None)];
            let report = ClusterReport { own_id: leader.id.clone(), nodes, ..ClusterReport::default() };
            assert_eq!(Topology { report, leader }.live_replicas().len(), listed);
        }
    }
}
