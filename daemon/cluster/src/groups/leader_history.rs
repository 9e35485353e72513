//! What this process has seen of each group, and whether it may therefore follow a recovered replica. No I/O.
//!
//! Guards: a short loss of a leader, or a restart, does not count as a lost quorum. Only a leader that
//! outlasts the meeting stops the recovered node, because a machine that was frozen wakes up with
//! beliefs and frames from the past.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use corering_engine::raft::{Member, ReplicaId, Term};
use corering_groups::recoveries;

/// A longer gap between two observations means that the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(1);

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
        Lineage { group, recoveries: recoveries(term), voters, is_sole_voter }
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
    /// The node with this number has led the group well after the meeting.
    Refuse(u16),
}

struct OwnReplica {
    lineage: Lineage,
    /// When it was first seen open with that number. `None`: it is only stored.
    opened_at: Option<Instant>,
}

pub(super) struct LeaderHistory {
    /// How long a group gets to find a leader. Within half of it, a follower has forgotten a dead one.
    pub patience: Duration,
    started_at: Instant,
    observed_at: Instant,
    /// The end of the last pause of this process.
    resumed_at: Option<Instant>,
    /// Also those that are not open yet, or that have closed and may have left frames to send.
    replicas: BTreeMap<u16, OwnReplica>,
    /// By group and number of recoveries: the last leader, and when it was last known to lead.
    leaders: BTreeMap<(u16, u64), (u16, Instant)>,
}

impl LeaderHistory {
    pub fn new(stored: impl Iterator<Item = Lineage>, patience: Duration, now: Instant) -> LeaderHistory {
        let replicas = stored.map(|lineage| (lineage.group, OwnReplica { lineage, opened_at: None }));
        let (replicas, leaders) = (replicas.collect(), BTreeMap::new());
        LeaderHistory { patience, started_at: now, observed_at: now, resumed_at: None, replicas, leaders }
    }

    /// Precedes the other notes of each observation.
    pub fn note_time(&mut self, now: Instant) {
        if now.duration_since(self.observed_at) > PAUSE_MIN {
            self.resumed_at = Some(now);
        }
        self.observed_at = self.observed_at.max(now);
    }

    /// Whether less than `age` has passed since `at`, or since this process was last paused.
    pub fn is_recent(&self, at: Instant, age: Duration) -> bool {
        self.observed_at.duration_since(at.max(self.resumed_at.unwrap_or(at))) < age
    }

    pub fn note_open(&mut self, lineage: Lineage, now: Instant) {
        let before = self.replicas.get(&lineage.group).filter(|own| own.lineage.recoveries == lineage.recoveries);
        let opened_at = before.and_then(|own| own.opened_at).or(Some(now));
        self.replicas.insert(lineage.group, OwnReplica { lineage, opened_at });
    }

    pub fn retain_replicas(&mut self, is_kept: impl Fn(u16) -> bool) {
        self.replicas.retain(|group, _| is_kept(*group));
    }

    pub fn note_leader(&mut self, group: u16, term: Term, node: u16, at: Instant) {
        if self.resumed_at.is_some_and(|resumed_at| at < resumed_at + self.patience / 2) {
            return;
        }
        let last = self.leaders.entry((group, recoveries(term))).or_insert((node, at));
        *last = if at >= last.1 { (node, at) } else { *last };
    }

    /// The replicas whose terms have jumped.
    pub fn recovered(&self) -> impl Iterator<Item = &Lineage> {
        self.replicas.values().map(|own| &own.lineage).filter(|lineage| lineage.recoveries > 0)
    }

    /// `None` if this node has no replica of the group.
    pub fn recoveries(&self, group: u16) -> Option<u64> {
        self.replicas.get(&group).map(|own| own.lineage.recoveries)
    }

    /// Whether this node has yet to follow that recovery. Without a replica there is nothing to overwrite, so
    /// only a sole voter counts, which stops when it is refused.
    pub fn is_behind(&self, theirs: &Lineage) -> bool {
        let own = self.replicas.get(&theirs.group);
        own.map_or(theirs.voters.len() == 1, |own| own.lineage.recoveries < theirs.recoveries)
    }

    /// `met_at`: when the peer first named that replica.
    pub fn judge(&self, theirs: &Lineage, met_at: Instant, now: Instant) -> Verdict {
        if !self.is_behind(theirs) {
            return Verdict::Follow;
        }
        let own = self.replicas.get(&theirs.group);
        let earlier = self.leaders.range((theirs.group, 0)..(theirs.group, theirs.recoveries));
        let last = earlier.map(|(_, leader)| *leader).max_by_key(|(_, at)| *at);
        let opened_at = own.map(|own| own.opened_at.unwrap_or(self.started_at));
        let searches_since = last.map(|(_, at)| at).max(opened_at).max(self.resumed_at);
        match last {
            Some((leader, at)) if at >= met_at + self.patience / 2 => Verdict::Refuse(leader),
            _ if searches_since.is_some_and(|at| now.duration_since(at) < self.patience) => Verdict::Wait,
            _ => Verdict::Follow,
        }
    }
}

#[cfg(test)]
mod tests {
    use corering_engine::replication::TERM_GAP;

    use super::Verdict::{Follow, Refuse, Wait};
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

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
    fn a_recovered_replica_is_followed_only_if_the_group_has_long_had_no_leader() {
        let (sole, three): (&[u16], &[u16]) = (&[2], &[2, 3, 4]);
        // In seconds since the start: the own replica's recoveries and opening, the last belief in a leader, a
        // pause of this process, and the times of the meeting and the verdict.
        for (case, own, led_at, paused, voters, [met_at, now], expected) in [
            ("it works", Some((0, Some(0))), Some(63), 0..0, sole, [60, 63], Refuse(1)),
            ("it has worked", Some((0, Some(0))), Some(63), 0..0, sole, [60, 90], Refuse(1)),
            ("it seems to work", Some((0, Some(0))), Some(62), 0..0, sole, [60, 62], Wait),
            ("both have a quorum", Some((0, Some(0))), Some(63), 0..0, three, [60, 63], Refuse(1)),
            ("a short outage", Some((0, Some(0))), Some(57), 0..0, sole, [60, 60], Wait),
            ("it is lost", Some((0, Some(0))), Some(50), 0..0, sole, [60, 60], Follow),
            ("it has just woken up", Some((0, Some(0))), Some(61), 10..60, sole, [60, 64], Wait),
            ("it was lost during the pause", Some((0, Some(0))), Some(61), 10..60, sole, [60, 65], Follow),
            ("it works after the pause", Some((0, Some(0))), Some(63), 10..60, sole, [60, 63], Refuse(1)),
            ("it has yet to open", Some((0, None)), None, 0..0, sole, [1, 1], Wait),
            ("it has opened slowly", Some((0, Some(58))), None, 0..0, sole, [60, 60], Wait),
            ("it cannot open", Some((0, None)), None, 0..0, sole, [60, 60], Follow),
            ("it is lost after a restart", Some((0, Some(0))), None, 0..0, sole, [0, 5], Follow),
            ("it follows already", Some((1, Some(59))), Some(60), 0..0, sole, [50, 60], Follow),
            ("no replica, and it works", None, Some(63), 0..0, sole, [60, 63], Refuse(1)),
            ("no replica, and a report is due", None, Some(59), 0..0, sole, [60, 60], Wait),
            ("no replica, after a restart", None, None, 0..0, sole, [0, 0], Follow),
            ("no replica, and both have a quorum", None, Some(63), 0..0, three, [60, 63], Follow),
        ] {
            let start = Instant::now();
            let at = |seconds| start + Duration::from_secs(seconds);
            let lineage = |recoveries, voters: &[u16]| Lineage {
                group: 0,
                recoveries,
                voters: voters.to_vec(),
                is_sole_voter: false,
            };
            let stored = own.map(|(recoveries, _)| lineage(recoveries, &[0, 1, 2]));
            let mut history = LeaderHistory::new(stored.clone().into_iter(), PATIENCE, start);
            for time in (0..=now).filter(|time| !paused.contains(time)) {
                history.note_time(at(time));
                if own.is_some_and(|(_, opened_at)| opened_at.is_some_and(|opened_at| opened_at <= time)) {
                    history.note_open(stored.clone().unwrap(), at(time));
                }
                if led_at.is_some_and(|led_at| time <= led_at) {
                    history.note_leader(0, Term(3), 1, at(time));
                }
                history.note_leader(0, Term(TERM_GAP + 3), 2, at(time));
            }
            assert_eq!(history.judge(&lineage(1, voters), at(met_at), at(now)), expected, "{case}");
        }
    }
}
