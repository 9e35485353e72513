//! Keeps a group writable while only a minority's disks are full: decides the leader's next step.
//!
//! Guards: a voter is demoted only if the others that are up to date and have much more space are a
//! quorum of all the voters that the group should have. Replicas whose disks fill up together therefore
//! keep their votes, and all of them get the deletes that free space.
//!
//! | state | next step | after a crash or a failover |
//! |---|---|---|
//! | the leader is short of space | it transfers leadership | the next leader has the same reports |
//! | a voter is short of space | the leader demotes it | the same |
//! | a learner is short of space | it limits no writes, and takes neither a snapshot nor entries that do not fit (`monitor.rs`) | it is still a learner |
//! | it has space again | it catches up, and is promoted (`membership.rs`) | as any learner |

use corering_raft::{LogIndex, Member, RaftStatus, ReplicaId};
use corering_runtime::peers::NodeId;

use super::format::health::HealthReport;
use super::repair::{RepairStep, demote, is_current};

/// Headrooms, in multiples of [`HealthReport::resume`]. A voter is demoted before it stops writes.
const VOTER_MIN: u64 = 1;
const PROMOTION_MIN: u64 = 2;
const AMPLE: u64 = 8;

pub(super) struct Disks<'a> {
    pub status: &'a RaftStatus,
    pub reports: &'a [(NodeId, HealthReport)],
}

impl Disks<'_> {
    /// `None` without a report.
    fn has(&self, member: &Member, multiple: u64) -> Option<bool> {
        let (_, report) = self.reports.iter().find(|(_, report)| report.from == member.id)?;
        Some(report.headroom >= multiple.saturating_mul(report.resume))
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.status.members.iter().filter(|member| member.is_voter)
    }

    /// Whether a member is below the headroom that its role needs.
    pub fn is_short(&self, member: &Member) -> bool {
        self.has(member, if member.is_voter { VOTER_MIN } else { PROMOTION_MIN }) == Some(false)
    }

    /// The learners whose disks limit no writes: all, until the voters run short of space too.
    pub fn ignored_learners(&self) -> impl Iterator<Item = &Member> {
        let with_space = self.voters().filter(|voter| self.has(voter, PROMOTION_MIN) == Some(true)).count();
        let has_quorum = 2 * with_space > self.voters().count();
        self.status.members.iter().filter(move |member| has_quorum && !member.is_voter)
    }

    /// `recent` is the commit index of a moment ago. The nodes in `stopping` count as down.
    pub fn next_step(&self, voters_wanted: usize, recent: LogIndex, stopping: &[NodeId]) -> Option<RepairStep> {
        let status = self.status;
        let short = self.voters().filter(|voter| self.is_short(voter)).max_by_key(|voter| voter.id == status.id)?.id;
        let is_up = |id| id == status.id || is_current(status, id, recent);
        let ample = self.voters().filter(|voter| self.has(voter, AMPLE) == Some(true) && is_up(voter.id));
        let ample: Vec<ReplicaId> =
            ample.filter(|voter| !stopping.contains(&voter.node)).map(|voter| voter.id).collect();
        let voters = self.voters().count().max(voters_wanted.min(status.members.len()));
        (2 * ample.len() > voters)
            .then(|| if short == status.id { RepairStep::TransferLeadership(ample[0]) } else { demote(status, short) })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use corering_raft::Term;

    use super::*;

    /// Replica 0 leads. A member is `V`oter, `D`ead or `S`topping voter, or `L`earner, and its headroom in multiples.
    fn decide(replicas: &str, voters_wanted: usize) -> (String, Vec<u64>) {
        let replicas = Vec::from_iter((0..).zip(replicas.split(' ').map(|word| word.split_at(1))));
        let (last, node) = (LogIndex(9), |id: u64| NodeId(id as u16));
        let member = |id, is_voter| Member { id: ReplicaId(id), node: node(id), is_voter, metadata: [].into() };
        let silence = |role| if role == "D" { Duration::MAX } else { Duration::ZERO };
        let status = RaftStatus {
            id: ReplicaId(0),
            term: Term(1),
            leader: Some(ReplicaId(0)),
            members: replicas.iter().map(|(id, (role, _))| member(*id, *role != "L")).collect(),
            log_range: (last, last),
            durable_index: last,
            commit_index: last,
            match_indexes: replicas.iter().map(|(id, _)| (ReplicaId(*id), last)).collect(),
            since_last_contact: replicas.iter().map(|(id, (role, _))| (ReplicaId(*id), silence(*role))).collect(),
        };
        let reports = Vec::from_iter(replicas.iter().map(|(id, (_, multiple))| {
            let (from, headroom) = (ReplicaId(*id), 100 * multiple.parse::<u64>().unwrap());
            (
                node(*id),
                HealthReport {
                    from,
                    applied: last,
                    headroom,
                    resume: 100,
                    is_damaged: false,
                    is_opening: false,
                    rebuild: None,
                },
            )
        }));
        let disks = Disks { status: &status, reports: &reports };
        let stopping = Vec::from_iter(replicas.iter().filter(|(_, (role, _))| *role == "S").map(|(id, _)| node(*id)));
        let step = match disks.next_step(voters_wanted, last, &stopping) {
            Some(RepairStep::TransferLeadership(to)) => format!("transfer to {}", to.0),
            Some(RepairStep::Demote(next)) => next.iter().map(|it| if it.is_voter { 'V' } else { 'L' }).collect(),
            Some(RepairStep::Rebuild(_)) | None => String::new(),
        };
        (step, disks.ignored_learners().map(|learner| learner.id.0).collect())
    }

    #[test]
    fn a_full_replica_is_left_out_only_beside_a_quorum_with_much_more_space() {
        for (replicas, voters_wanted, step, ignored) in [
            ("V8 V8 V1", 3, "", &[][..]),
            ("V8 V8 V0", 3, "VVL", &[]),
            ("V0 V8 V8", 3, "transfer to 1", &[]),
            ("V8 V7 V0", 3, "", &[]),
            ("V8 D8 V0", 3, "", &[]),
            ("V8 S8 V0", 3, "", &[]),
            ("V8 V8 S0", 3, "VVL", &[]),
            ("V0 S8 V8 V8 V8", 5, "transfer to 2", &[]),
            ("V2 V2 L0", 3, "", &[2]),
            ("V2 V1 L0", 3, "", &[]),
            ("V8 V0 L0", 3, "", &[]),
            ("V8 V8 V0 L0", 3, "VVLL", &[3]),
            ("V8 V8 V8 D8 V0", 5, "VVVVL", &[]),
            ("V8 V8 V8 V0 L0", 5, "VVVLL", &[4]),
            ("V8 V8 V0 L0 L0", 5, "", &[3, 4]),
        ] {
            assert_eq!(decide(replicas, voters_wanted), (step.to_owned(), ignored.to_vec()), "{replicas}");
        }
    }
}
