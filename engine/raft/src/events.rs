//! Derives the next [`RaftEvent`] from the Raft state and from what was already delivered. There is
//! no event queue.

use std::collections::BTreeSet;

use super::{LogId, LogIndex, RaftEvent, ReplicaId, Term};
use crate::protocol::{Consensus, Entry, LeaderState, Payload};

#[derive(Default)]
pub struct EventCursor {
    /// The term for which `BecameLeader` was delivered, until `LostLeadership` is.
    leader_term: Option<Term>,
    leader: Option<(Term, ReplicaId)>,
    /// The commit index last delivered on the leader.
    commit_index: LogIndex,
    /// The last entry proposed. After its term ends, its outcome is unknown until an entry of a
    /// later term is committed.
    last_proposed: LogId,
    needing_snapshot: BTreeSet<ReplicaId>,
}

impl EventCursor {
    pub fn record_proposal(&mut self, log_id: LogId) {
        self.last_proposed = log_id;
    }

    /// The next event for a caller that has applied everything up to `applied`. `BecameLeader` is
    /// withheld until `has_group_time`.
    pub fn next_event(&mut self, raft: &Consensus, applied: LogIndex, has_group_time: bool) -> Option<RaftEvent> {
        if let Some(term) = self.leader_term.filter(|term| raft.leader_term() != Some(*term)) {
            self.leader_term = None;
            return Some(RaftEvent::LostLeadership { term });
        }
        let leader = raft.leader().filter(|leader| *leader != raft.id()).map(|leader| (raft.term(), leader));
        if leader != self.leader && raft.leader_term().is_none() {
            self.leader = leader;
            return Some(RaftEvent::LeaderChanged { term: raft.term(), leader: leader.map(|(_, leader)| leader) });
        }
        self.next_needs_snapshot(raft)
            .or_else(|| self.next_committed(raft))
            .or_else(|| self.next_entry(raft, applied))
            .or_else(|| has_group_time.then(|| self.next_became_leader(raft))?)
    }

    fn next_needs_snapshot(&mut self, raft: &Consensus) -> Option<RaftEvent> {
        let own = raft.needs_snapshot().then(|| raft.id());
        let current: BTreeSet<ReplicaId> =
            raft.leader_state().into_iter().flat_map(LeaderState::needing_snapshot).chain(own).collect();
        let replica = current.difference(&self.needing_snapshot).next().copied();
        self.needing_snapshot =
            current.into_iter().filter(|id| self.needing_snapshot.contains(id) || Some(*id) == replica).collect();
        replica.map(|replica| RaftEvent::NeedsSnapshot { replica })
    }

    fn next_committed(&mut self, raft: &Consensus) -> Option<RaftEvent> {
        self.leader_term.filter(|_| raft.commit_index() > self.commit_index)?;
        self.commit_index = raft.commit_index();
        Some(RaftEvent::Committed { through: self.commit_index })
    }

    fn next_entry(&mut self, raft: &Consensus, applied: LogIndex) -> Option<RaftEvent> {
        let until = raft.commit_index().min(raft.durable_index());
        // Compacted entries are in tables. There may be more of them than when the replica was
        // opened, if others needed the log until now.
        let mut index = applied.max(raft.log().compacted().index).next();
        while index <= until {
            let Entry { term, payload } = raft.log().entry(index)?;
            let log_id = LogId { term: *term, index };
            if *term > self.last_proposed.term && index <= self.last_proposed.index {
                let term = std::mem::take(&mut self.last_proposed).term;
                return Some(RaftEvent::Overwritten { term, from: index });
            }
            match payload {
                Payload::Data(bytes) => return Some(RaftEvent::Entry { log_id, bytes: bytes.clone() }),
                Payload::Membership(config) if config.outgoing.is_none() => {
                    return Some(RaftEvent::MembersChanged { log_id, members: config.members.clone() });
                }
                Payload::Membership(_) | Payload::Noop => index = index.next(),
            }
        }
        None
    }

    fn next_became_leader(&mut self, raft: &Consensus) -> Option<RaftEvent> {
        let term = raft.leader_term().filter(|term| self.leader_term != Some(*term))?;
        let first_index = raft.leader_state()?.first_index();
        if first_index > raft.commit_index().min(raft.durable_index()) {
            return None;
        }
        (self.leader_term, self.leader, self.commit_index) = (Some(term), None, raft.commit_index());
        Some(RaftEvent::BecameLeader { term })
    }
}
