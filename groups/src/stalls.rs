//! Moves a leadership away from a replica that has it but does not serve, as when its disk hangs while
//! it closes, splits, opens or writes its superblock. Raft notices a hung disk only if it has an entry to write.
//!
//! Guards: the time allowed doubles with each transfer, so replicas that are all slow to open get a leader.

use std::collections::BTreeMap;

use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::Executor;

use crate::canary::{Canary, planted};
use crate::leader::Resignation;
use crate::{GroupId, Groups, Leader};

/// In failover timeouts.
const STALLED_AFTER: u64 = 8;

#[derive(Default)]
struct Stall {
    since_ns: Option<u64>,
    /// Since this replica last served.
    transfers: u32,
}

#[derive(Default)]
pub(crate) struct Stalls(BTreeMap<GroupId, Stall>);

impl Groups {
    /// Runs on the leader's thread, and never ends.
    pub(crate) async fn show_progress(&self, leader: &Leader, executor: &dyn Executor) -> Resignation {
        loop {
            *leader.ran_at_ns.lock() = Some(self.now_ns());
            executor.sleep(self.until_tick()).await;
        }
    }
}

impl Stalls {
    /// Must be called regularly, on a thread that does not wait for the disk.
    pub fn check(&mut self, groups: &Groups) {
        let (mut before, now_ns) = (std::mem::take(&mut self.0), groups.now_ns());
        let replicas = groups.replicas();
        // What blocks one leader's thread blocks others too, such as those that serve the root group's clients.
        let mut ran_at_ns = replicas.iter().filter_map(|replica| *replica.leader()?.ran_at_ns.lock());
        let is_blocked = ran_at_ns.any(|at_ns| now_ns > at_ns + groups.failover_ns());
        for replica in replicas.iter().filter(|replica| is_blocked || replica.leader().is_none()) {
            let (group, status) = (replica.group, replica.raft.status());
            let Stall { since_ns, transfers } =
                self.0.entry(group).or_insert(before.remove(&group).unwrap_or_default());
            *since_ns = (status.leader == Some(status.id)).then(|| since_ns.unwrap_or(now_ns));
            let allowed_ns = (STALLED_AFTER * groups.failover_ns()).saturating_mul(2u64.saturating_pow(*transfers));
            if since_ns.is_some_and(|since_ns| now_ns - since_ns > allowed_ns)
                && !planted(Canary::LeadWithoutServing)
                && replica.raft.transfer_leadership(status.term, None).is_ok()
            {
                tracing::warn!("transferring the leadership of group {group}, because this node does not serve it");
                (*since_ns, *transfers) = (None, *transfers + 1);
            }
        }
    }
}
