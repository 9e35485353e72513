//! What this process has seen of each group, and whether it may therefore follow a recovered replica. No I/O.
//!
//! Guards: a short loss of a leader, or a restart, does not count as a lost quorum. A group that has had
//! a leader since the recovery has not lost its quorum.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corering_engine::raft::{Member, ReplicaId, Term};
use corering_engine::replication::TERM_GAP;

/// A replica, as far as recoveries concern it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Lineage {
    pub group: u16,
    /// How often the group's term has jumped.
    pub recoveries: u64,
    /// Their nodes.
    pub voters: Vec<u16>,
    pub is_sole_voter: bool,
}

impl Lineage {
    pub fn new(group: u16, term: Term, own: ReplicaId, members: &[Member]) -> Lineage {
        let voters = members.iter().filter(|member| member.is_voter);
        let is_sole_voter = voters.clone().map(|member| member.id).eq([own]);
        let voters = voters.map(|member| member.node.0).collect();
        Lineage { group, recoveries: term.0 / TERM_GAP, voters, is_sole_voter }
    }

    /// Whether this is the only voter after a recovery of which `other`, recovered as often, knows nothing. The
    /// voters decide, because a node connects to itself while its root replica is listed twice.
    pub fn is_twin_of(&self, other: &Lineage) -> bool {
        self.is_sole_voter
            && (self.group, self.recoveries) == (other.group, other.recoveries)
            && self.voters.iter().all(|voter| !other.voters.contains(voter))
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Follow,
    /// The group may yet elect a leader.
    Wait,
    /// This node has led the group.
    Refuse(u16),
}

struct OwnReplica {
    lineage: Lineage,
    /// Since when this process has had it with that number of recoveries.
    since: Instant,
    /// When it was first seen open with that number. `None`: it is only stored.
    opened_at: Option<Instant>,
}

pub(super) struct LeaderHistory {
    /// Also those that are not open yet, or that have closed and may have left frames to send.
    replicas: BTreeMap<u16, OwnReplica>,
    /// By group and number of recoveries: the last leader, and when it was last known to lead.
    leaders: BTreeMap<(u16, u64), (u16, Instant)>,
}

impl LeaderHistory {
    pub fn new(stored: impl Iterator<Item = Lineage>, now: Instant) -> LeaderHistory {
        let replicas = stored.map(|lineage| (lineage.group, OwnReplica { lineage, since: now, opened_at: None }));
        LeaderHistory { replicas: replicas.collect(), leaders: BTreeMap::new() }
    }

    pub fn note_open(&mut self, lineage: Lineage, now: Instant) {
        let before = self.replicas.get(&lineage.group).filter(|own| own.lineage.recoveries == lineage.recoveries);
        let (since, opened_at) = before.map_or((now, None), |own| (own.since, own.opened_at));
        self.replicas.insert(lineage.group, OwnReplica { lineage, since, opened_at: opened_at.or(Some(now)) });
    }

    pub fn retain_replicas(&mut self, is_kept: impl Fn(u16) -> bool) {
        self.replicas.retain(|group, _| is_kept(*group));
    }

    pub fn note_leader(&mut self, group: u16, term: Term, node: u16, at: Instant) {
        let last = self.leaders.entry((group, term.0 / TERM_GAP)).or_insert((node, at));
        *last = if at >= last.1 { (node, at) } else { *last };
    }

    /// The replicas whose terms have jumped, each with a time by which that had happened.
    pub fn recovered(&self) -> impl Iterator<Item = (&Lineage, Instant)> {
        let recovered = self.replicas.values().filter(|own| own.lineage.recoveries > 0);
        recovered.map(|own| (&own.lineage, own.since))
    }

    /// Whether this node has yet to follow that recovery. Without a replica there is nothing to overwrite, so
    /// only a sole voter counts, which stops when it is refused.
    pub fn is_behind(&self, theirs: &Lineage) -> bool {
        let own = self.replicas.get(&theirs.group);
        own.map_or(theirs.voters.len() == 1, |own| own.lineage.recoveries < theirs.recoveries)
    }

    /// `theirs` was recovered at least `age` ago. A group gets `patience` to find a leader.
    pub fn judge(&self, theirs: &Lineage, age: Duration, patience: Duration, now: Instant) -> Verdict {
        if !self.is_behind(theirs) {
            return Verdict::Follow;
        }
        let own = self.replicas.get(&theirs.group);
        let earlier = self.leaders.range((theirs.group, 0)..(theirs.group, theirs.recoveries));
        let last = earlier.map(|(_, leader)| *leader).max_by_key(|(_, at)| *at);
        if let Some((leader, _)) = last.filter(|(_, at)| now.duration_since(*at) <= age) {
            return Verdict::Refuse(leader);
        }
        let searches_since = last.map(|(_, at)| at).max(own.map(|own| own.opened_at.unwrap_or(own.since)));
        if searches_since.is_some_and(|at| now.duration_since(at) < patience) { Verdict::Wait } else { Verdict::Follow }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Follow, Refuse, Wait};
    use super::*;

    #[test]
    fn a_sole_voter_is_a_twin_only_of_a_group_that_was_recovered_as_often_without_it() {
        let recovered = Lineage { group: 0, recoveries: 1, voters: vec![4], is_sole_voter: true };
        for (recoveries, voters, expected) in
            [(1, &[3][..], true), (1, &[0, 1, 2], true), (1, &[4], false), (1, &[0, 1, 4], false), (2, &[3], false)]
        {
            let other = Lineage { group: 0, recoveries, voters: voters.to_vec(), is_sole_voter: false };
            assert_eq!(recovered.is_twin_of(&other), expected, "{other:?}");
        }
    }

    #[test]
    fn a_stored_recovery_dates_from_the_start_and_a_later_one_from_when_it_was_seen() {
        let lineage = |group, recoveries| Lineage { group, recoveries, voters: vec![2], is_sole_voter: true };
        let [start, later, last] = [0, 30, 60].map(|seconds| Instant::now() + Duration::from_secs(seconds));
        let mut history = LeaderHistory::new([lineage(0, 1), lineage(1, 0), lineage(2, 0)].into_iter(), start);
        for now in [later, last] {
            [lineage(0, 1), lineage(1, 1), lineage(2, 0)].into_iter().for_each(|open| history.note_open(open, now));
        }
        assert_eq!(Vec::from_iter(history.recovered().map(|(it, since)| (it.group, since))), [(0, start), (1, later)]);
    }

    #[test]
    fn a_recovered_replica_is_followed_only_if_the_group_has_long_had_no_leader() {
        let lineage = |recoveries, voters: &[u16]| Lineage {
            group: 0,
            recoveries,
            voters: voters.to_vec(),
            is_sole_voter: false,
        };
        // In seconds since the start: the own replica's recoveries and opening, the last leader, the
        // recovery, and the meeting.
        for (case, own, led_at, voters, recovered_at, now, expected) in [
            ("it works", Some((0, Some(0))), Some(60), &[2][..], 60, 60, Refuse(1)),
            ("a long pause", Some((0, Some(0))), Some(30), &[2], 20, 60, Refuse(1)),
            ("both have a quorum", Some((0, Some(0))), Some(60), &[2, 3, 4], 20, 60, Refuse(1)),
            ("a pause from before the recovery", Some((0, Some(0))), Some(57), &[2], 58, 60, Wait),
            ("it is lost", Some((0, Some(0))), Some(50), &[2], 58, 60, Follow),
            ("it has yet to open", Some((0, None)), None, &[2], 0, 1, Wait),
            ("it has opened slowly", Some((0, Some(58))), None, &[2], 0, 60, Wait),
            ("it cannot open", Some((0, None)), None, &[2], 0, 60, Follow),
            ("it is lost after a restart", Some((0, Some(0))), None, &[2], 0, 5, Follow),
            ("it follows already", Some((1, Some(59))), Some(60), &[2], 20, 60, Follow),
            ("no replica, and it works", None, Some(59), &[2], 20, 60, Refuse(1)),
            ("no replica, and a report is due", None, Some(59), &[2], 60, 60, Wait),
            ("no replica, after a restart", None, None, &[2], 0, 0, Follow),
            ("no replica, and both have a quorum", None, Some(60), &[2, 3, 4], 20, 60, Follow),
        ] {
            let start = Instant::now();
            let at = |seconds| start + Duration::from_secs(seconds);
            let stored = own.map(|(recoveries, _)| lineage(recoveries, &[0, 1, 2]));
            let mut history = LeaderHistory::new(stored.clone().into_iter(), start);
            if let (Some(stored), Some((_, Some(opened_at)))) = (stored, own) {
                [opened_at, now].into_iter().for_each(|time| history.note_open(stored.clone(), at(time)));
            }
            led_at.into_iter().for_each(|time| history.note_leader(0, Term(3), 1, at(time)));
            history.note_leader(0, Term(TERM_GAP + 3), 2, at(now));
            let (age, patience) = (at(now) - at(recovered_at), Duration::from_secs(5));
            assert_eq!(history.judge(&lineage(1, voters), age, patience, at(now)), expected, "{case}");
        }
    }
}
