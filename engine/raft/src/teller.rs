//! Derives the next [`RaftEvent`] from the Raft state and from what was already delivered. There is
//! no event queue.

use std::collections::BTreeSet;

use super::{CopyId, Event, Index, Place, Term};
use crate::protocol::{Entry, Lead, Payload, Raft};

#[derive(Default)]
pub struct Teller {
    /// The term for which `BecameLeader` was delivered, until `LostLeadership` is.
    leads: Option<Term>,
    leader: Option<(Term, CopyId)>,
    /// The commit index last delivered on the leader.
    agreed: Index,
    /// The last entry proposed. After its term ends, its outcome is unknown until an entry of a
    /// later term is committed.
    proposed: Place,
    to_fill: BTreeSet<CopyId>,
}

impl Teller {
    pub fn proposed(&mut self, place: Place) {
        self.proposed = place;
    }

    /// The next event for a caller that has applied everything up to `applied`. `BecameLeader` is
    /// withheld until `has_group_time`.
    pub fn next(&mut self, raft: &Raft, applied: Index, knows_time: bool) -> Option<Event> {
        if let Some(term) = self.leads.filter(|term| raft.leads() != Some(*term)) {
            self.leads = None;
            return Some(Event::LeadsNoMore { term });
        }
        let leader = raft.leader().filter(|leader| *leader != raft.id()).map(|leader| (raft.term(), leader));
        if leader != self.leader && raft.leads().is_none() {
            self.leader = leader;
            return Some(Event::Follows { term: raft.term(), leader: leader.map(|(_, leader)| leader) });
        }
        self.next_to_fill(raft)
            .or_else(|| self.next_agreed(raft))
            .or_else(|| self.next_entry(raft, applied))
            .or_else(|| knows_time.then(|| self.next_lead(raft))?)
    }

    fn next_to_fill(&mut self, raft: &Raft) -> Option<Event> {
        let own = raft.is_left_behind().then(|| raft.id());
        let now: BTreeSet<CopyId> = raft.lead().into_iter().flat_map(Lead::to_fill).chain(own).collect();
        let copy = now.difference(&self.to_fill).next().copied();
        self.to_fill = now.into_iter().filter(|id| self.to_fill.contains(id) || Some(*id) == copy).collect();
        copy.map(|copy| Event::NeedsFilling { copy })
    }

    fn next_agreed(&mut self, raft: &Raft) -> Option<Event> {
        self.leads.filter(|_| raft.agreed() > self.agreed)?;
        self.agreed = raft.agreed();
        Some(Event::Agreed { through: self.agreed })
    }

    fn next_entry(&mut self, raft: &Raft, applied: Index) -> Option<Event> {
        let until = raft.agreed().min(raft.durable());
        // Compacted entries are in tables. There may be more of them than when the replica was
        // opened, if others needed the log until now.
        let mut index = applied.max(raft.log().before().index).next();
        while index <= until {
            let Entry { term, payload } = raft.log().entry(index)?;
            let place = Place { term: *term, index };
            if *term > self.proposed.term && index <= self.proposed.index {
                let term = std::mem::take(&mut self.proposed).term;
                return Some(Event::Fell { term, from: index });
            }
            match payload {
                Payload::Data(bytes) => return Some(Event::Entry { place, bytes: bytes.clone() }),
                Payload::Members(config) if config.before.is_none() => {
                    return Some(Event::Members { place, members: config.members.clone() });
                }
                Payload::Members(_) | Payload::Begin => index = index.next(),
            }
        }
        None
    }

    fn next_lead(&mut self, raft: &Raft) -> Option<Event> {
        let term = raft.leads().filter(|term| self.leads != Some(*term))?;
        let begun = raft.lead()?.begun();
        if begun > raft.agreed().min(raft.durable()) {
            return None;
        }
        (self.leads, self.leader, self.agreed) = (Some(term), None, raft.agreed());
        Some(Event::Leads { term })
    }
}
