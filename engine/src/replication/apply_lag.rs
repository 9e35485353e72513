//! Finds the replicas that have stored the log but not applied it, as after a long absence. Such a
//! replica may vote, but as the leader it would keep clients waiting.
//!
//! Guards: lag is measured against what some replica had applied a second ago, so steady load is no lag.
//!
//! | a lagging replica | what happens |
//! |---|---|
//! | is the target of `cluster lead`, a drain, the balancer, or a leader at a broken link | the transfer waits, and the leader keeps serving |
//! | wins an election, or gets a transfer that could not wait | it hands over to a healthy voter without lag, if need be to a drained one; if there is none, the status says why clients wait |

use corering_raft::{LogIndex, RaftStatus, ReplicaId, Term};
use corering_runtime::peers::NodeId;

use super::format::health::HealthReport;
use super::monitor::SLOW_TICKS;
use super::repair::is_current;

/// How long an elected replica applies its log before it looks for a voter that can serve sooner.
const HAND_OVER_TICKS: u64 = 3;

/// A term that this replica has won, but in which it does not serve yet.
#[derive(Clone, Copy)]
pub(super) struct PendingTerm {
    pub term: Term,
    /// For how long it has been applying its log since the election.
    pub ticks: u64,
    /// A second transfer would restart the timeout after which the leader steps down.
    pub has_started_transfer: bool,
}

impl PendingTerm {
    pub fn new(term: Term) -> PendingTerm {
        PendingTerm { term, ticks: 0, has_started_transfer: false }
    }

    pub fn may_hand_over(&self) -> bool {
        self.ticks > HAND_OVER_TICKS && !self.has_started_transfer
    }
}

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
    stopping: &[NodeId],
) -> Option<ReplicaId> {
    let is_voter = |id| status.members.iter().any(|member| member.id == id && member.is_voter);
    let reporting = reports.iter().map(|(node, report)| (node, report.from));
    let ready = reporting
        .filter(|(_, id)| is_voter(*id) && !unfit.contains(id) && is_current(status, *id, status.commit_index));
    ready.min_by_key(|(node, _)| stopping.contains(node)).map(|(_, id)| id)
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
