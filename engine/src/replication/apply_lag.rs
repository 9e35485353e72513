//! Finds the replicas that have stored the log but not applied it, as after a long absence. Such a
//! replica may vote, but as the leader it would keep clients waiting.
//!
//! Guards: lag is measured against what some replica had applied a second ago, so steady load is no lag.
//!
//! | a lagging replica | what happens |
//! |---|---|
//! | is the target of `cluster lead`, of the balancer, or of a leader at a broken link | the transfer waits, and the leader keeps serving |
//! | wins an election, or gets a transfer that could not wait | it hands over to a healthy voter without lag; if there is none, it applies its log and serves |

use corering_raft::{LogIndex, RaftStatus, ReplicaId};
use corering_runtime::peers::NodeId;

use super::format::health::HealthReport;
use super::monitor::SLOW_TICKS;
use super::repair::is_current;

/// The highest applied index of the group at each of the last ticks, oldest first.
#[derive(Default)]
pub(super) struct AppliedHistory([LogIndex; SLOW_TICKS as usize]);

impl AppliedHistory {
    pub fn record(&mut self, reports: &[(NodeId, HealthReport)]) {
        let open = reports.iter().filter(|(_, report)| !report.is_opening);
        self.0[0] = open.map(|(_, report)| report.applied).max().unwrap_or_default();
        self.0.rotate_left(1);
    }

    pub fn lagging(&self, reports: &[(NodeId, HealthReport)]) -> Vec<ReplicaId> {
        let lagging = reports.iter().filter(|(_, report)| report.is_opening || report.applied < self.0[0]);
        lagging.map(|(_, report)| report.from).collect()
    }
}

/// The voter to which a lagging leader should hand over. `unfit` has the lagging replicas too.
pub(super) fn successor(
    status: &RaftStatus,
    reports: &[(NodeId, HealthReport)],
    unfit: &[ReplicaId],
) -> Option<ReplicaId> {
    let is_voter = |id| status.members.iter().any(|member| member.id == id && member.is_voter);
    let mut reporting = reports.iter().map(|(_, report)| report.from);
    reporting.find(|id| is_voter(*id) && !unfit.contains(id) && is_current(status, *id, status.commit_index))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `None`: the replica is opening its tables.
    fn reports(applied: [Option<u64>; 3]) -> Vec<(NodeId, HealthReport)> {
        let report = |(node, applied): (u16, Option<u64>)| {
            let (from, is_opening) = (ReplicaId(node.into()), applied.is_none());
            let applied = LogIndex(applied.unwrap_or(u64::MAX));
            let (headroom, resume, is_damaged, rebuild) = Default::default();
            (NodeId(node), HealthReport { from, applied, headroom, resume, is_damaged, is_opening, rebuild })
        };
        (0..).zip(applied).map(report).collect()
    }

    #[test]
    fn a_replica_lags_if_it_is_opening_or_more_than_a_second_behind() {
        let mut history = AppliedHistory::default();
        for tick in 20..40 {
            let now = reports([Some(tick), Some(tick - SLOW_TICKS / 2), Some(tick - 2 * SLOW_TICKS)]);
            history.record(&now);
            let has_history = tick >= 19 + SLOW_TICKS;
            assert_eq!(history.lagging(&now), Vec::from_iter(has_history.then_some(ReplicaId(2))), "tick {tick}");
        }
        let idle = reports([Some(50), None, Some(50)]);
        (0..SLOW_TICKS).for_each(|_| history.record(&idle));
        assert_eq!(history.lagging(&idle), [ReplicaId(1)]);
        assert_eq!(history.lagging(&reports([Some(49), Some(50), Some(50)])), [ReplicaId(0)]);
    }
}
