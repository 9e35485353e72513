//! Membership policy: which replicas a group has, and which of them are voters.
//!
//! A replica joins as a learner, and is promoted once it has caught up. The number of voters is
//! odd, because with two the loss of either would stop all writes. The group therefore goes from
//! one voter to three in a single change. A voter is only ever replaced, never just removed.

use std::collections::BTreeMap;
use std::time::Duration;

use corering_raft::{Member, Members, RaftStatus, ReplicaId};

/// A voter that has been unreachable for this long, distant, or with a faulty disk, is replaced by a learner.
const LOST_AFTER: Duration = Duration::from_secs(600);

/// See [`AbandonedLearner`].
const ABANDONED_AFTER: Duration = Duration::from_secs(3);

/// How the leader chooses voters.
#[derive(Clone, Copy)]
pub struct VoterPolicy {
    /// The target number of voters.
    pub voters: usize,
    /// Members for which this is false stay learners. Such a voter is demoted as soon as another
    /// replica can replace it.
    pub may_vote: fn(&Member) -> bool,
}

impl Default for VoterPolicy {
    fn default() -> VoterPolicy {
        VoterPolicy { voters: 3, may_vote: |_| true }
    }
}

/// For how long one leader has seen replicas that are distant or have faulty disks.
#[derive(Default)]
pub(super) struct Faults(BTreeMap<ReplicaId, Duration>);

impl Faults {
    /// Makes a fault count as silence in `status`. `elapsed` is the time since the last call.
    pub fn add_to(&mut self, status: &mut RaftStatus, faulty: &[ReplicaId], elapsed: Duration) {
        self.0 = faulty.iter().map(|id| (*id, self.0.get(id).map_or(Duration::ZERO, |time| *time + elapsed))).collect();
        for (id, silence) in &mut status.since_last_contact {
            *silence = self.0.get(id).map_or(*silence, |time| *time.max(silence));
        }
    }
}

/// For how long one leader has seen a silent learner on the node of a voter that responds. It came from
/// a copy of the voter's directory, and the original has returned.
#[derive(Default)]
pub(super) struct AbandonedLearner(Duration);

impl AbandonedLearner {
    /// The membership without it, once that has lasted. A new learner counts as silent since the election,
    /// so one look proves nothing. `elapsed` is the time since the last call.
    pub fn observe(&mut self, status: &RaftStatus, elapsed: Duration) -> Option<Members> {
        let is_silent = |member: &Member| {
            status.since_last_contact.iter().any(|(id, silence)| *id == member.id && *silence >= ABANDONED_AFTER)
        };
        let has_voter = |node| status.members.iter().any(|it| it.is_voter && it.node == node && !is_silent(it));
        let learner = status.members.iter().find(|it| !it.is_voter && is_silent(it) && has_voter(it.node));
        self.0 = learner.map_or(Duration::ZERO, |_| self.0 + elapsed);
        let abandoned = learner.filter(|_| self.0 > 2 * ABANDONED_AFTER)?;
        Some(status.members.iter().filter(|member| member.id != abandoned.id).cloned().collect())
    }
}

/// The membership after `new` has joined as a learner. A learner on the same node that was already
/// in `before`, when this attempt started, is left from a failed attempt and is removed. `None`:
/// another replica has joined on that node since, so this attempt may be the failed one.
pub fn with_learner(members: &Members, before: &Members, new: &Member) -> Option<Members> {
    let is_later = |member: &Member| member.node == new.node && before.iter().all(|known| known.id != member.id);
    let others = || members.iter().filter(|member| member.id != new.id);
    let remaining = others().filter(|member| member.is_voter || member.node != new.node).cloned();
    (!others().any(is_later)).then(|| remaining.chain([Member { is_voter: false, ..new.clone() }]).collect())
}

/// The membership that the leader should propose next. `None`: no change. `is_caught_up` says
/// whether a replica has everything that was committed a moment ago. The `late` replicas are promoted
/// last. They never make the quorum depend on late replies, and as further voters they never cost a spare.
pub fn next_membership(
    status: &RaftStatus,
    voting: VoterPolicy,
    late: &[ReplicaId],
    is_caught_up: impl Fn(ReplicaId) -> bool,
) -> Option<Members> {
    // The voters, and how many of those that reply in time are beyond a quorum.
    let count = |members: &Members| {
        let voters = members.iter().filter(|member| member.is_voter);
        let (all, timely) = (voters.clone().count(), voters.filter(|voter| !late.contains(&voter.id)).count());
        (all, timely.cast_signed() - (all / 2 + 1).cast_signed())
    };
    let next = with_promotions(status, voting, late, is_caught_up)?;
    let ((voters, spare), (next_voters, next_spare)) = (count(&status.members), count(&next));
    (next_spare >= spare || next_spare >= 0 && next_voters == voters).then_some(next)
}

fn with_promotions(
    status: &RaftStatus,
    voting: VoterPolicy,
    late: &[ReplicaId],
    is_caught_up: impl Fn(ReplicaId) -> bool,
) -> Option<Members> {
    let is_lost = |id| {
        status
            .since_last_contact
            .iter()
            .any(|(replica, since_last_contact)| *replica == id && *since_last_contact >= LOST_AFTER)
    };
    let members = &status.members;
    let (voters, learners): (Vec<&Member>, Vec<&Member>) = members.iter().partition(|member| member.is_voter);
    let mut ready: Vec<&Member> =
        learners.into_iter().filter(|member| is_caught_up(member.id) && !is_lost(member.id)).collect();
    // A node has only one replica, so the older one's directory is gone.
    for new in &ready {
        if let Some(old) = voters.iter().find(|old| old.node == new.node) {
            let remaining = members.iter().filter(|member| member.id != old.id).cloned();
            return Some(promote(remaining, |id| id == new.id));
        }
    }
    ready.retain(|member| (voting.may_vote)(member));
    ready.sort_by_key(|member| late.contains(&member.id));
    let lost = voters.iter().find(|voter| is_lost(voter.id));
    let lost = lost.or_else(|| voters.iter().find(|voter| !(voting.may_vote)(voter)));
    if let (Some(lost), Some(new)) = (lost, ready.first()) {
        let mut next = promote(members.iter().cloned(), |id| id == new.id);
        next.iter_mut().filter(|member| member.id == lost.id).for_each(|member| member.is_voter = false);
        return Some(next);
    }
    let target = voting.voters.min(voters.len() + ready.len());
    let missing = target.saturating_sub(usize::from(target.is_multiple_of(2)) + voters.len());
    let new: Vec<ReplicaId> = ready.iter().take(missing).map(|member| member.id).collect();
    (missing > 0).then(|| promote(members.iter().cloned(), |id| new.contains(&id)))
}

fn promote(members: impl Iterator<Item = Member>, should_promote: impl Fn(ReplicaId) -> bool) -> Members {
    members.map(|member| Member { is_voter: member.is_voter || should_promote(member.id), ..member }).collect()
}

#[cfg(test)]
mod tests {
    use corering_raft::{LogIndex, Term};

    use super::*;

    /// Replicas with their nodes. Those in `voters` are voters.
    fn members(replicas: &[(u64, u16)], voters: &[u64]) -> Members {
        let node = corering_runtime::peers::NodeId;
        let member = |(id, at): &(u64, u16)| Member {
            id: ReplicaId(*id),
            node: node(*at),
            is_voter: voters.contains(id),
            metadata: [].into(),
        };
        replicas.iter().map(member).collect()
    }

    fn next_of(members: Members, is_caught_up: &[u64], lost: &[u64]) -> Option<Members> {
        next_by(VoterPolicy::default(), members, is_caught_up, lost)
    }

    fn next_by(voting: VoterPolicy, members: Members, is_caught_up: &[u64], lost: &[u64]) -> Option<Members> {
        let status = status_of(members, lost.iter().map(|id| (ReplicaId(*id), LOST_AFTER)).collect());
        next_membership(&status, voting, &[], |id| is_caught_up.contains(&id.0))
    }

    fn status_of(members: Members, since_last_contact: Vec<(ReplicaId, Duration)>) -> RaftStatus {
        let (id, term, none) = (ReplicaId(1), Term(1), LogIndex::ZERO);
        RaftStatus {
            id,
            term,
            leader: Some(id),
            members,
            log_range: (none, none),
            durable_index: none,
            commit_index: none,
            match_indexes: vec![],
            since_last_contact,
        }
    }

    #[test]
    fn a_voter_is_replaced_once_its_disk_has_hung_for_long_without_a_break() {
        let (replicas, mut faults) = ([(1, 1), (2, 2), (3, 3), (4, 4)], Faults::default());
        let next = [true, true, false, true, true, true].map(|is_faulty| {
            let mut status = status_of(members(&replicas, &[1, 2, 3]), vec![(ReplicaId(3), Duration::ZERO)]);
            faults.add_to(&mut status, is_faulty.then_some(ReplicaId(3)).as_slice(), LOST_AFTER / 2);
            next_membership(&status, VoterPolicy::default(), &[], |_| true)
        });
        assert_eq!(next, [None, None, None, None, None, Some(members(&replicas, &[1, 2, 4]))]);
    }

    #[test]
    fn a_learner_is_dropped_only_if_the_voter_on_its_node_outlives_it() {
        let replicas = [(1, 1), (2, 2), (3, 3), (4, 3), (5, 4)];
        let without = members(&[(1, 1), (2, 2), (3, 3), (5, 4)], &[1, 2, 3]);
        let second = Duration::from_secs(1);
        // The learner is new in an old term, and the voter has either returned or just stopped.
        for (voter_runs, expected) in [(true, Some((6, without))), (false, None)] {
            let mut abandoned = AbandonedLearner::default();
            let dropped = (0..60).find_map(|at| {
                let silences = [(3, if voter_runs { 0 } else { at }), (4, 60 + at), (5, 60 + at)];
                let silences = silences.map(|(id, seconds)| (ReplicaId(id), seconds * second));
                Some((at, abandoned.observe(&status_of(members(&replicas, &[1, 2, 3]), silences.into()), second)?))
            });
            assert_eq!(dropped, expected);
        }
    }

    #[test]
    fn voters_go_from_one_to_three_in_a_single_change() {
        let replicas = [(1, 1), (2, 2), (3, 3), (4, 4)];
        assert_eq!(next_of(members(&replicas[..2], &[1]), &[2], &[]), None);
        assert_eq!(next_of(members(&replicas[..3], &[1]), &[2], &[]), None);
        assert_eq!(next_of(members(&replicas[..3], &[1]), &[2, 3], &[]), Some(members(&replicas[..3], &[1, 2, 3])));
        assert_eq!(next_of(members(&replicas, &[1, 2, 3]), &[4], &[]), None);
    }

    #[test]
    fn no_promotion_makes_the_quorum_depend_on_late_replies() {
        let replicas = [(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)];
        for (target, count, voters, late, expected) in [
            (3, 3, &[1][..], &[2, 3][..], None),
            (3, 3, &[1], &[2], Some(&[1, 2, 3][..])),
            (3, 4, &[1], &[2, 3], Some(&[1, 2, 4])),
            (3, 5, &[1], &[2, 3], Some(&[1, 4, 5])),
            (5, 5, &[1, 2, 3], &[4, 5], None),
            (5, 5, &[1, 2, 3], &[4], Some(&[1, 2, 3, 4, 5])),
            (5, 5, &[1, 2, 3], &[2, 3, 4], Some(&[1, 2, 3, 4, 5])),
        ] {
            let status = status_of(members(&replicas[..count], voters), vec![]);
            let voting = VoterPolicy { voters: target, ..VoterPolicy::default() };
            let next = next_membership(&status, voting, &Vec::from_iter(late.iter().copied().map(ReplicaId)), |_| true);
            assert_eq!(next, expected.map(|voters| members(&replicas[..count], voters)), "{voters:?}, {late:?}");
        }
    }

    #[test]
    fn five_voters_are_reached_via_three() {
        let (replicas, five) =
            ([(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)], VoterPolicy { voters: 5, ..VoterPolicy::default() });
        assert_eq!(next_by(five, members(&replicas, &[1]), &[2, 3, 4], &[]), Some(members(&replicas, &[1, 2, 3])));
        assert_eq!(next_by(five, members(&replicas, &[1, 2, 3]), &[4], &[]), None);
        let all = members(&replicas, &[1, 2, 3, 4, 5]);
        assert_eq!(next_by(five, members(&replicas, &[1, 2, 3]), &[4, 5], &[]), Some(all.clone()));
        assert_eq!(next_of(all, &[], &[]), None, "a voter is never just removed");
    }

    #[test]
    fn a_replica_that_may_not_vote_is_never_promoted_and_is_replaced() {
        let replicas = [(1, 1), (2, 2), (3, 3), (4, 4)];
        let voting = VoterPolicy { may_vote: |member| member.id.0 != 3, ..VoterPolicy::default() };
        assert_eq!(next_by(voting, members(&replicas, &[1]), &[2, 3], &[]), None);
        assert_eq!(next_by(voting, members(&replicas, &[1, 2, 4]), &[3], &[4]), None);
        assert_eq!(next_by(voting, members(&replicas, &[1, 2, 3]), &[], &[]), None);
        assert_eq!(next_by(voting, members(&replicas, &[1, 2, 3]), &[4], &[]), Some(members(&replicas, &[1, 2, 4])));
    }

    #[test]
    fn a_lost_voter_is_replaced_by_a_learner() {
        let replicas = [(1, 1), (2, 2), (3, 3), (4, 4)];
        assert_eq!(next_of(members(&replicas, &[1, 2, 3]), &[4], &[3]), Some(members(&replicas, &[1, 2, 4])));
        assert_eq!(next_of(members(&replicas, &[1, 2, 3]), &[], &[3]), None);
    }

    #[test]
    fn a_rebuilt_replica_replaces_its_predecessor_on_the_same_node() {
        let before = members(&[(1, 1), (2, 2), (3, 3)], &[1, 2, 3]);
        let new = |id| members(&[(id, 3)], &[]).remove(0);
        let with_new = members(&[(1, 1), (2, 2), (3, 3), (8, 3)], &[1, 2, 3]);
        assert_eq!(with_learner(&before, &before, &new(8)).as_ref(), Some(&with_new));
        // An attempt that began earlier comes late.
        assert_eq!(with_learner(&with_new, &before, &new(7)), None);
        // The transfer was interrupted, and starts again.
        assert_eq!(
            with_learner(&with_new, &with_new, &new(9)),
            Some(members(&[(1, 1), (2, 2), (3, 3), (9, 3)], &[1, 2, 3]))
        );
        assert_eq!(next_of(with_new, &[8], &[]), Some(members(&[(1, 1), (2, 2), (8, 3)], &[1, 2, 8])));
    }
}
