//! Membership policy: which replicas a group has, and which of them are voters.
//!
//! A replica joins as a learner, and is promoted once it has caught up. The number of voters is
//! odd, because with two the loss of either would stop all writes. The group therefore goes from
//! one voter to three in a single change. A voter is only ever replaced, never just removed.

use std::time::Duration;

use corering_raft::{CopyId, Member, Members, Status};

/// A voter that has been unreachable for this long is replaced by a learner.
const LOST: Duration = Duration::from_secs(600);

/// How the leader chooses voters.
#[derive(Clone, Copy)]
pub struct Voting {
    /// The target number of voters.
    pub votes: usize,
    /// Members for which this is false stay learners. Such a voter is demoted as soon as another
    /// replica can replace it.
    pub may_vote: fn(&Member) -> bool,
}

impl Default for Voting {
    fn default() -> Voting {
        Voting { votes: 3, may_vote: |_| true }
    }
}

/// The membership after `new` has joined as a learner. A learner on the same node that was already
/// in `before`, when this attempt started, is left from a failed attempt and is removed. `None`:
/// another replica has joined on that node since, so this attempt may be the failed one.
pub fn joined(members: &Members, before: &Members, new: &Member) -> Option<Members> {
    let is_later = |member: &Member| member.node == new.node && before.iter().all(|known| known.id != member.id);
    let others = || members.iter().filter(|member| member.id != new.id);
    let stay = others().filter(|member| member.votes || member.node != new.node).cloned();
    (!others().any(is_later)).then(|| stay.chain([Member { votes: false, ..new.clone() }]).collect())
}

/// The membership that the leader should propose next. `None`: no change. `is_caught_up` says
/// whether a replica has everything that was committed a moment ago.
pub fn next(status: &Status, voting: Voting, near: impl Fn(CopyId) -> bool) -> Option<Members> {
    let is_lost = |id| status.silent.iter().any(|(copy, silent)| *copy == id && *silent >= LOST);
    let members = &status.members;
    let (voters, others): (Vec<&Member>, Vec<&Member>) = members.iter().partition(|member| member.votes);
    let mut ready: Vec<&Member> = others.into_iter().filter(|member| near(member.id) && !is_lost(member.id)).collect();
    // A node has only one replica, so the older one's directory is gone.
    for new in &ready {
        if let Some(old) = voters.iter().find(|old| old.node == new.node) {
            let stay = members.iter().filter(|member| member.id != old.id).cloned();
            return Some(with_votes(stay, |id| id == new.id));
        }
    }
    ready.retain(|member| (voting.may_vote)(member));
    let lost = voters.iter().find(|voter| is_lost(voter.id));
    let lost = lost.or_else(|| voters.iter().find(|voter| !(voting.may_vote)(voter)));
    if let (Some(lost), Some(new)) = (lost, ready.first()) {
        let mut next = with_votes(members.iter().cloned(), |id| id == new.id);
        next.iter_mut().filter(|member| member.id == lost.id).for_each(|member| member.votes = false);
        return Some(next);
    }
    let most = voting.votes.min(voters.len() + ready.len());
    let missing = most.saturating_sub(usize::from(most.is_multiple_of(2)) + voters.len());
    let new: Vec<CopyId> = ready.iter().take(missing).map(|member| member.id).collect();
    (missing > 0).then(|| with_votes(members.iter().cloned(), |id| new.contains(&id)))
}

fn with_votes(members: impl Iterator<Item = Member>, votes: impl Fn(CopyId) -> bool) -> Members {
    members.map(|member| Member { votes: member.votes || votes(member.id), ..member }).collect()
}

#[cfg(test)]
mod tests {
    use corering_raft::{Index, Term};

    use super::*;

    /// Replicas with their nodes. Those in `voters` are voters.
    fn members(copies: &[(u64, u16)], voters: &[u64]) -> Members {
        let node = corering_runtime::peers::NodeId;
        let member = |(id, at): &(u64, u16)| Member {
            id: CopyId(*id),
            node: node(*at),
            votes: voters.contains(id),
            about: [].into(),
        };
        copies.iter().map(member).collect()
    }

    fn next_of(members: Members, near: &[u64], lost: &[u64]) -> Option<Members> {
        next_by(Voting::default(), members, near, lost)
    }

    fn next_by(voting: Voting, members: Members, near: &[u64], lost: &[u64]) -> Option<Members> {
        let silent = lost.iter().map(|id| (CopyId(*id), LOST)).collect();
        let (term, none) = (Term(1), Index::ZERO);
        let id = CopyId(1);
        let status = Status {
            id,
            term,
            leader: Some(id),
            members,
            log: (none, none),
            durable: none,
            agreed: none,
            behind: vec![],
            silent,
        };
        next(&status, voting, |id| near.contains(&id.0))
    }

    #[test]
    fn votes_go_from_one_to_three_in_a_single_change() {
        let copies = [(1, 1), (2, 2), (3, 3), (4, 4)];
        assert_eq!(next_of(members(&copies[..2], &[1]), &[2], &[]), None);
        assert_eq!(next_of(members(&copies[..3], &[1]), &[2], &[]), None);
        assert_eq!(next_of(members(&copies[..3], &[1]), &[2, 3], &[]), Some(members(&copies[..3], &[1, 2, 3])));
        assert_eq!(next_of(members(&copies, &[1, 2, 3]), &[4], &[]), None);
    }

    #[test]
    fn five_votes_come_by_way_of_three() {
        let (copies, five) = ([(1, 1), (2, 2), (3, 3), (4, 4), (5, 5)], Voting { votes: 5, ..Voting::default() });
        assert_eq!(next_by(five, members(&copies, &[1]), &[2, 3, 4], &[]), Some(members(&copies, &[1, 2, 3])));
        assert_eq!(next_by(five, members(&copies, &[1, 2, 3]), &[4], &[]), None);
        let all = members(&copies, &[1, 2, 3, 4, 5]);
        assert_eq!(next_by(five, members(&copies, &[1, 2, 3]), &[4, 5], &[]), Some(all.clone()));
        assert_eq!(next_of(all, &[], &[]), None, "a voter is never just removed");
    }

    #[test]
    fn a_copy_that_may_not_vote_gets_no_vote_and_gives_its_own_away() {
        let copies = [(1, 1), (2, 2), (3, 3), (4, 4)];
        let voting = Voting { may_vote: |member| member.id.0 != 3, ..Voting::default() };
        assert_eq!(next_by(voting, members(&copies, &[1]), &[2, 3], &[]), None);
        assert_eq!(next_by(voting, members(&copies, &[1, 2, 4]), &[3], &[4]), None);
        assert_eq!(next_by(voting, members(&copies, &[1, 2, 3]), &[], &[]), None);
        assert_eq!(next_by(voting, members(&copies, &[1, 2, 3]), &[4], &[]), Some(members(&copies, &[1, 2, 4])));
    }

    #[test]
    fn a_vote_goes_to_another_copy_when_its_own_is_lost() {
        let copies = [(1, 1), (2, 2), (3, 3), (4, 4)];
        assert_eq!(next_of(members(&copies, &[1, 2, 3]), &[4], &[3]), Some(members(&copies, &[1, 2, 4])));
        assert_eq!(next_of(members(&copies, &[1, 2, 3]), &[], &[3]), None);
    }

    #[test]
    fn a_copy_that_was_filled_anew_takes_the_place_of_the_one_before_on_its_node() {
        let before = members(&[(1, 1), (2, 2), (3, 3)], &[1, 2, 3]);
        let new = |id| members(&[(id, 3)], &[]).remove(0);
        let with_new = members(&[(1, 1), (2, 2), (3, 3), (8, 3)], &[1, 2, 3]);
        assert_eq!(joined(&before, &before, &new(8)).as_ref(), Some(&with_new));
        // An attempt that began earlier comes late.
        assert_eq!(joined(&with_new, &before, &new(7)), None);
        // The transfer was interrupted, and starts again.
        assert_eq!(joined(&with_new, &with_new, &new(9)), Some(members(&[(1, 1), (2, 2), (3, 3), (9, 3)], &[1, 2, 3])));
        assert_eq!(next_of(with_new, &[8], &[]), Some(members(&[(1, 1), (2, 2), (8, 3)], &[1, 2, 8])));
    }
}
