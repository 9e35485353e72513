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
            let report = cluster(session)?.report();
            if let Some(leader) = report.leader().filter(|leader| report.is_up(leader)).cloned() {
                return Ok(Topology { report, leader });
            }
            if session.monotonic_ms() > deadline_ms || session.shared().services.is_stopping() {
                return Err(CommandError::fixed("CLUSTERDOWN the cluster has no leader"));
            }
            session.sleep(POLL_INTERVAL).await;
        }
    }

    pub fn replicas(&self) -> impl Iterator<Item = &NodeReport> {
        self.report.nodes.iter().filter(|node| node.id != self.leader.id)
    }

    /// The node's log index, or 0 if this node does not know it.
    pub fn offset(&self, node: &NodeReport) -> u64 {
        node.lag_entries.map_or(0, |lag| self.report.last_index.saturating_sub(lag))
    }
}
