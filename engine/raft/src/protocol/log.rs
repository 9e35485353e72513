//! The log of entries in memory: from the first that was not let go to the last, durable or not.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Config;
use crate::{Index, Place, Term};

/// What an entry is.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Payload {
    /// A leader's first entry. Once it is agreed, so is all before it.
    Begin,
    /// A user's bytes.
    Data(Arc<[u8]>),
    /// Who the members are from this entry on, agreed or not.
    Members(Config),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    pub term: Term,
    pub payload: Payload,
}

impl Entry {
    /// About as many bytes as it takes on the way.
    fn weight(&self) -> u64 {
        32 + match &self.payload {
            Payload::Begin => 0,
            Payload::Data(bytes) => bytes.len() as u64,
            Payload::Members(config) => 64 * config.members.len() as u64,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Slot {
    entry: Entry,
    /// The weights of all entries up to this one.
    weights: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Log {
    /// The last entry that is not here any more; zero if all are.
    before: Place,
    slots: VecDeque<Slot>,
    /// [`Slot::weights`] of the last entry that was let go.
    weights_before: u64,
}

impl Log {
    /// A log without entries, whose next one comes behind `before`.
    pub fn behind(before: Place) -> Log {
        Log { before, slots: VecDeque::new(), weights_before: 0 }
    }

    pub fn before(&self) -> Place {
        self.before
    }

    pub fn last(&self) -> Place {
        match self.slots.back() {
            Some(slot) => Place { term: slot.entry.term, index: self.last_index() },
            None => self.before,
        }
    }

    pub fn last_index(&self) -> Index {
        Index(self.before.index.0 + self.slots.len() as u64)
    }

    fn slot(&self, index: Index) -> Option<&Slot> {
        let at = index.0.checked_sub(self.before.index.0 + 1)?;
        self.slots.get(usize::try_from(at).ok()?)
    }

    pub fn entry(&self, index: Index) -> Option<&Entry> {
        Some(&self.slot(index)?.entry)
    }

    /// The term of the entry with this index, if it is known.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.before.index { Some(self.before.term) } else { Some(self.entry(index)?.term) }
    }

    /// Whether the entry of that place is in this log, or the place is where it begins.
    pub fn has(&self, place: Place) -> bool {
        self.term_at(place.index) == Some(place.term)
    }

    pub fn push(&mut self, entry: Entry) -> Place {
        let weights = self.weights_to(self.last_index()) + entry.weight();
        self.slots.push_back(Slot { entry, weights });
        self.last()
    }

    /// Have these entries behind `before`, in place of all that are there. False, and nothing happens, if it does not have that place.
    pub fn replace(&mut self, before: Place, entries: Vec<Entry>) -> bool {
        if !self.has(before) {
            return false;
        }
        self.cut_from(before.index.next());
        for entry in entries {
            self.push(entry);
        }
        true
    }

    /// Forget this entry and all behind it.
    pub fn cut_from(&mut self, index: Index) {
        let kept = index.0.saturating_sub(self.before.index.0 + 1);
        self.slots.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
    }

    /// Forget the entries up to this one, which is there.
    pub fn let_go(&mut self, through: Index) {
        let through = through.min(self.last_index());
        while self.before.index < through {
            let slot = self.slots.pop_front().expect("an entry up to the last one");
            self.before = Place { term: slot.entry.term, index: self.before.index.next() };
            self.weights_before = slot.weights;
        }
    }

    fn weights_to(&self, index: Index) -> u64 {
        self.slot(index).map_or(self.weights_before, |slot| slot.weights)
    }

    /// The weight of all entries behind `after` up to `through`.
    pub fn weight_between(&self, after: Index, through: Index) -> u64 {
        self.weights_to(through).saturating_sub(self.weights_to(after))
    }

    /// The entries behind `after`, until they weigh more than `most`; at least one, if there is one.
    pub fn behind_index(&self, after: Index, most: u64) -> Vec<Entry> {
        let from = usize::try_from(after.0.saturating_sub(self.before.index.0)).unwrap_or(usize::MAX);
        let until = self.weights_to(after).saturating_add(most);
        let behind = self.slots.iter().skip(from).enumerate();
        behind.take_while(|(at, slot)| *at == 0 || slot.weights <= until).map(|(_, slot)| slot.entry.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(before: Place, terms: &[u64]) -> Log {
        let mut log = Log::behind(before);
        for term in terms {
            log.push(Entry { term: Term(*term), payload: Payload::Data([7; 68].as_slice().into()) });
        }
        log
    }

    fn place(term: u64, index: u64) -> Place {
        Place { term: Term(term), index: Index(index) }
    }

    #[test]
    fn a_log_knows_its_places_after_both_ends_were_cut() {
        let mut log = log(Place::default(), &[1, 1, 2, 2, 4]);
        assert_eq!((log.before(), log.last()), (place(0, 0), place(4, 5)));
        log.let_go(Index(2));
        log.cut_from(Index(5));
        assert_eq!((log.before(), log.last()), (place(1, 2), place(2, 4)));
        let known = (0..7).map(|index| log.term_at(Index(index)).map(|term| term.0));
        assert_eq!(known.collect::<Vec<_>>(), [None, None, Some(1), Some(2), Some(2), None, None]);
        log.cut_from(Index(3));
        assert_eq!(log.last(), place(1, 2));
    }

    #[test]
    fn entries_are_taken_by_their_weight_and_never_none() {
        let mut log = log(place(1, 10), &[2, 2, 2]);
        assert_eq!([0, 100, 199, 200, 999].map(|most| log.behind_index(Index(10), most).len()), [1, 1, 1, 2, 3]);
        log.let_go(Index(11));
        assert_eq!(log.weight_between(Index(11), Index(13)), 200);
        assert_eq!(log.behind_index(Index(12), 100).len(), 1);
        assert!(log.behind_index(Index(13), 100).is_empty());
    }
}
