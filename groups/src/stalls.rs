//! Moves a leadership away from a replica that has it but does not serve, as when its disk hangs while
//! it closes, splits or opens. Raft notices a hung disk only if it has an entry to write.
//!
//! Guards: the time allowed doubles with each transfer, so replicas that are all slow to open get a leader.

use std::collections::BTreeMap;

use corering_engine::raft::RaftGroup as _;

use crate::canary::{Canary, planted};
use crate::{GroupId, Groups};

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

impl Stalls {
    /// Must be called regularly, on a thread that does not wait for the disk.
    pub fn check(&mut self, groups: &Groups) {
        let (mut before, now_ns) = (std::mem::take(&mut self.0), groups.now_ns());
        for replica in groups.replicas().into_iter().filter(|replica| replica.leader().is_none()) {
            let (group, status) = (replica.group, replica.raft.status());
            let Stall { since_ns, transfers } =
                self.0.entry(group).or_insert(before.remove(&group).unwrap_or_default());
            *since_ns = (status.leader == Some(status.id)).then(|| since_ns.unwrap_or(now_ns));
            let allowed_ns = (STALLED_AFTER * groups.failover_ns()).saturating_mul(2u64.saturating_pow(*transfers));
            if since_ns.is_some_and(|since_ns| now_ns - since_ns > allowed_ns)
                && !planted(Canary::LeadWithoutServing)
                && replica.raft.transfer_leadership(status.term, None).is_ok()
            {
                tracing::warn!(
                    "transferring the leadership of group {group}, whose replica here does not open or close"
                );
                (*since_ns, *transfers) = (None, *transfers + 1);
            }
        }
    }
}
