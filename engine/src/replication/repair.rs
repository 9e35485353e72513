//! Repair of replicas with damaged tables: decides the leader's next step.
//!
//! Guards: a replica discards its data only after its demotion to learner is committed, and only
//! while the leader knows of no damage of its own. One voter is repaired at a time, and only while
//! all others are up to date. A repair therefore never costs the quorum, nor the failure that the
//! status or a drain has allowed before the damage was known.
//!
//! | state | next step | after a crash or a failover |
//! |---|---|---|
//! | the leader is damaged | it transfers leadership to a healthy voter; without one it keeps serving, and commits a loss only if all voters are damaged | the next read finds the damage again |
//! | a voter is damaged | the leader demotes it | the next leader has the same reports |
//! | a learner is damaged | the leader allows the rebuild | if it restarts first, it still has its data, and is promoted again |
//! | it is being rebuilt | it joins under a new id, and is promoted (`membership.rs`) | `snapshot.rs` |

use std::time::Duration;

use corering_raft::{LogIndex, Member, Members, RaftStatus, ReplicaId};
use corering_runtime::peers::NodeId;

/// A replica that has been silent for longer is not relied on.
const SILENT_MAX: Duration = Duration::from_millis(500);

#[derive(PartialEq, Eq, Debug)]
pub enum RepairStep {
    TransferLeadership(ReplicaId),
    /// Change to this membership, in which one more replica is a learner.
    Demote(Members),
    /// Allow the rebuild from a snapshot, once the current membership is committed.
    Rebuild(ReplicaId),
}

/// Whether a follower responds, and has the log up to `index`.
pub fn is_current(status: &RaftStatus, id: ReplicaId, index: LogIndex) -> bool {
    status.match_indexes.iter().any(|(replica, match_index)| *replica == id && *match_index >= index)
        && status.since_last_contact.iter().any(|(replica, silent)| *replica == id && *silent < SILENT_MAX)
}

/// The other voters that have reported no damage, including those that are down.
pub(super) fn intact_peers(status: &RaftStatus, damaged: &[ReplicaId]) -> impl Iterator<Item = ReplicaId> {
    let voters = status.members.iter().filter(|member| member.is_voter).map(|member| member.id);
    voters.filter(|id| *id != status.id && !damaged.contains(id))
}

/// A healthy voter that has the log up to `recent`.
pub fn transfer_target(status: &RaftStatus, damaged: &[ReplicaId], recent: LogIndex) -> Option<ReplicaId> {
    intact_peers(status, damaged).find(|id| is_current(status, *id, recent))
}

/// Whether a quorum of followers has the log up to `recent`.
pub(super) fn can_spare_leader(status: &RaftStatus, recent: LogIndex) -> bool {
    let voters = || status.members.iter().filter(|member| member.is_voter);
    2 * voters().filter(|it| it.id != status.id && is_current(status, it.id, recent)).count() > voters().count()
}

/// The next repair step. `recent` is the commit index of a moment ago.
pub fn next_step(status: &RaftStatus, damaged: &[ReplicaId], recent: LogIndex) -> Option<RepairStep> {
    if damaged.contains(&status.id) {
        return transfer_target(status, damaged, recent).map(RepairStep::TransferLeadership);
    }
    let is_up = |member: &&Member| member.id == status.id || is_current(status, member.id, recent);
    let (voters, learners): (Vec<&Member>, Vec<&Member>) = status.members.iter().partition(|member| member.is_voter);
    if let Some(learner) = learners.into_iter().filter(is_up).find(|learner| damaged.contains(&learner.id)) {
        return Some(RepairStep::Rebuild(learner.id));
    }
    let voter = voters.iter().find(|voter| damaged.contains(&voter.id))?.id;
    // The number of voters is even only while another replica is left out.
    let can_spare_one = !voters.len().is_multiple_of(2) && voters.iter().all(is_up);
    can_spare_one.then(|| demote(status, voter))
}

/// Whether the voters in `next` will have a quorum without those that an operator may stop. Right after
/// damage is found, an operator may still act on a status from before.
pub(super) fn can_rely_on(next: &Members, stopping: &[NodeId], damage_known_for: Duration) -> bool {
    damage_known_for > SILENT_MAX && is_quorum(next, |voter| !stopping.contains(&voter.node))
}

/// Whether a quorum of the voters in `next`, none of which is stopping, has the log up to `index` on disk.
pub(super) fn has_stored(status: &RaftStatus, next: &Members, stopping: &[NodeId], index: LogIndex) -> bool {
    let has_entry = |id| if id == status.id { status.durable_index >= index } else { is_current(status, id, index) };
    is_quorum(next, |voter| has_entry(voter.id) && !stopping.contains(&voter.node))
}

/// The status as if these replicas had stored nothing. A faulty disk may take entries for a while.
pub(super) fn without_progress_of(mut status: RaftStatus, faulty: &[ReplicaId]) -> RaftStatus {
    status.match_indexes.retain(|(id, _)| !faulty.contains(id));
    if faulty.contains(&status.id) {
        status.durable_index = LogIndex(0);
    }
    status
}

fn is_quorum(members: &Members, counts: impl Fn(&Member) -> bool) -> bool {
    let voters = || members.iter().filter(|member| member.is_voter);
    2 * voters().filter(|voter| counts(voter)).count() > voters().count()
}

pub fn demote(status: &RaftStatus, voter: ReplicaId) -> RepairStep {
    let after = |member: &Member| Member { is_voter: member.is_voter && member.id != voter, ..member.clone() };
    RepairStep::Demote(status.members.iter().map(after).collect())
}

#[cfg(test)]
mod tests {
    use corering_raft::Term;

    use super::*;

    fn members(voters: &[u64]) -> Members {
        let member = |id: u64| Member {
            id: ReplicaId(id),
            node: NodeId(id as u16),
            is_voter: voters.contains(&id),
            metadata: [].into(),
        };
        (1..=3).map(member).collect()
    }

    /// Replica 1 is the leader.
    fn status(voters: &[u64], up: &[u64]) -> RaftStatus {
        let (id, last) = (ReplicaId(1), LogIndex(9));
        let silent = |id| if up.contains(&id) { Duration::ZERO } else { SILENT_MAX };
        RaftStatus {
            id,
            term: Term(1),
            leader: Some(id),
            members: members(voters),
            log_range: (last, last),
            durable_index: last,
            commit_index: last,
            match_indexes: [2, 3].map(|id| (ReplicaId(id), last)).into(),
            since_last_contact: [2, 3].map(|id| (ReplicaId(id), silent(id))).into(),
        }
    }

    fn step(voters: &[u64], up: &[u64], damaged: &[u64]) -> Option<RepairStep> {
        let status = status(voters, up);
        next_step(&status, &damaged.iter().copied().map(ReplicaId).collect::<Vec<_>>(), status.commit_index)
    }

    #[test]
    fn only_remaining_voters_that_store_an_entry_on_a_sound_disk_confirm_a_demotion() {
        let confirms = |up, stopping, faulty, index| {
            let status = without_progress_of(status(&[1, 2, 3], up), faulty);
            has_stored(&status, &members(&[1, 2]), stopping, LogIndex(index))
        };
        assert!(confirms(&[2], &[], &[ReplicaId(3)], 9));
        assert!(!confirms(&[3], &[], &[], 9));
        assert!(!confirms(&[2, 3], &[], &[], 10));
        assert!(!confirms(&[2, 3], &[NodeId(2)], &[], 9));
        assert!(!confirms(&[2, 3], &[], &[ReplicaId(1)], 9) && !confirms(&[2, 3], &[], &[ReplicaId(2)], 9));
    }

    #[test]
    fn a_demotion_relies_on_no_voter_that_may_stop_or_may_just_have_stopped() {
        let (next, long) = (members(&[1, 2]), 2 * SILENT_MAX);
        assert!(can_rely_on(&next, &[NodeId(3)], long));
        assert!(!can_rely_on(&next, &[NodeId(2)], long) && !can_rely_on(&next, &[], SILENT_MAX));
    }

    #[test]
    fn a_damaged_leader_transfers_leadership_to_a_healthy_voter_or_keeps_serving() {
        assert_eq!(step(&[1, 2, 3], &[2, 3], &[1, 2]), Some(RepairStep::TransferLeadership(ReplicaId(3))));
        assert_eq!(step(&[1, 2, 3], &[2], &[1, 2]), None);
        assert_eq!(step(&[1, 2, 3], &[2, 3], &[1, 2, 3]), None);
    }

    #[test]
    fn one_voter_at_a_time_is_demoted_and_then_rebuilt() {
        assert_eq!(step(&[1, 2, 3], &[2, 3], &[]), None);
        assert_eq!(step(&[1, 2, 3], &[2], &[2]), None, "the third voter is down");
        assert_eq!(step(&[1, 2, 3], &[2, 3], &[2, 3]), Some(RepairStep::Demote(members(&[1, 3]))));
        assert_eq!(step(&[1, 3], &[2, 3], &[2, 3]), Some(RepairStep::Rebuild(ReplicaId(2))));
        assert_eq!(step(&[1, 3], &[3], &[2, 3]), None, "replica 2 is being rebuilt");
    }
}
