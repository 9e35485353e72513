//! Which replicas a leader can rely on, judged by what they have acknowledged. No I/O.
//!
//! Guards: a replica counts only if it has responded since its node last started, has acknowledged
//! an entry in this term, and lacks no entry that is older than [`UNRESPONSIVE_AFTER`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use corering_engine::raft::{LogIndex, Member, RaftStatus, ReplicaId, Term};
use corering_engine::runtime::peers::NodeId;

pub const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unready {
    Silent,
    /// It responds, but does not store entries in time. That may be the leader itself.
    Behind,
    /// It has a damaged table, and so may be unable to lead.
    Damaged,
    /// Its disk completes no write, although it may lack no entry.
    FaultyDisk,
    /// It stores entries, but its replies take too long to keep a leader in office.
    Distant,
}

/// Times are by the monotonic clock, in nanoseconds.
#[derive(Default)]
pub(crate) struct Acknowledgements {
    term: Term,
    /// Where the leader's log ended at earlier times of that term, oldest first.
    log_ends: VecDeque<(u64, LogIndex)>,
    restarts: BTreeMap<NodeId, u64>,
}

impl Acknowledgements {
    pub fn note_restart(&mut self, node: NodeId, now_ns: u64) {
        self.restarts.insert(node, now_ns);
    }

    /// Must be called regularly. Only a leader finds any.
    pub fn unready(&mut self, status: &RaftStatus, now_ns: u64) -> Vec<(ReplicaId, Unready)> {
        if status.leader != Some(status.id) {
            return Vec::new();
        }
        let overdue = self.overdue_index(status, now_ns);
        let judge = |member: &Member| {
            if member.id == status.id {
                return (status.durable_index < overdue).then_some(Unready::Behind);
            }
            let matched =
                status.match_indexes.iter().find(|(id, _)| *id == member.id).map_or(LogIndex::ZERO, |it| it.1);
            let silence =
                status.since_last_contact.iter().find(|(id, _)| *id == member.id).map_or(Duration::MAX, |it| it.1);
            let uptime = self.restarts.get(&member.node).map_or(Duration::MAX, |at_ns| age(*at_ns, now_ns));
            if matched == LogIndex::ZERO || silence > UNRESPONSIVE_AFTER || silence >= uptime {
                Some(Unready::Silent)
            } else {
                (matched < overdue).then_some(Unready::Behind)
            }
        };
        status.members.iter().filter_map(|member| Some((member.id, judge(member)?))).collect()
    }

    /// The last entry that every replica should have by now.
    fn overdue_index(&mut self, status: &RaftStatus, now_ns: u64) -> LogIndex {
        let (ends, last) = (&mut self.log_ends, status.log_range.1);
        if std::mem::replace(&mut self.term, status.term) != status.term {
            ends.clear();
        }
        if ends.back().is_none_or(|(at_ns, end)| *end < last && age(*at_ns, now_ns) >= SAMPLE_INTERVAL_MIN) {
            ends.push_back((now_ns, last));
        }
        let is_old = |at_ns: u64| age(at_ns, now_ns) > UNRESPONSIVE_AFTER;
        while ends.get(1).is_some_and(|(at_ns, _)| is_old(*at_ns)) {
            ends.pop_front();
        }
        ends.front().filter(|(at_ns, _)| is_old(*at_ns)).map_or(LogIndex::ZERO, |(_, end)| *end)
    }
}

fn age(at_ns: u64, now_ns: u64) -> Duration {
    Duration::from_nanos(now_ns.saturating_sub(at_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_counts_only_by_what_it_has_acknowledged() {
        const MS: u64 = 1_000_000;
        let (leader, follower) = (ReplicaId(0), ReplicaId(1));
        let member =
            |at: u16| Member { id: ReplicaId(at.into()), node: NodeId(at), is_voter: true, metadata: [].into() };
        // The log ends at 5 from the start, and at 9 from 2 s on. It is 3 s now.
        for (durable, matched, silence_ms, restart_ms, expected) in [
            (5, 5, 100, None, None),
            (4, 5, 100, None, Some((leader, Unready::Behind))),
            (9, 4, 100, None, Some((follower, Unready::Behind))),
            (9, 0, 100, None, Some((follower, Unready::Silent))),
            (9, 9, 2100, None, Some((follower, Unready::Silent))),
            (9, 9, 500, Some(2800), Some((follower, Unready::Silent))),
            (9, 9, 100, Some(2800), None),
        ] {
            let status = |last| RaftStatus {
                id: leader,
                term: Term(1),
                leader: Some(leader),
                members: vec![member(0), member(1)],
                log_range: (LogIndex(1), LogIndex(last)),
                durable_index: LogIndex(durable),
                commit_index: LogIndex::ZERO,
                match_indexes: vec![(follower, LogIndex(matched))],
                since_last_contact: vec![(follower, Duration::from_millis(silence_ms))],
            };
            let mut acknowledgements = Acknowledgements::default();
            acknowledgements.unready(&status(5), 0);
            acknowledgements.unready(&status(9), 2000 * MS);
            restart_ms.into_iter().for_each(|ms: u64| acknowledgements.note_restart(NodeId(1), ms * MS));
            assert_eq!(acknowledgements.unready(&status(9), 3000 * MS), Vec::from_iter(expected));
        }
    }
}
