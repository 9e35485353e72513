//! The in-memory Raft log: all entries after the compaction point, durable or not.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Config;
use crate::{Index, Place, Term};

/// The content of a log entry.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Payload {
    /// The no-op that a new leader appends. Once it is committed, so are all earlier entries.
    Begin,
    /// Application data.
    Data(Arc<[u8]>),
    /// A membership, effective from this entry on, committed or not.
    Members(Config),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    pub term: Term,
    pub payload: Payload,
}

impl Entry {
    /// The approximate size of the entry on the wire.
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
    /// The total size of all entries up to this one.
    weights: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Log {
    /// The last compacted entry. Zero if there is none.
    before: Place,
    slots: VecDeque<Slot>,
    /// [`Slot::cumulative_size`] of the last compacted entry.
    weights_before: u64,
}

impl Log {
    /// An empty log whose next entry follows `compacted`.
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

    /// Whether the log has this entry, or starts right after it.
    pub fn has(&self, place: Place) -> bool {
        self.term_at(place.index) == Some(place.term)
    }

    pub fn push(&mut self, entry: Entry) -> Place {
        let weights = self.weights_to(self.last_index()) + entry.weight();
        self.slots.push_back(Slot { entry, weights });
        self.last()
    }

    /// Replaces all entries after `prev`. Returns false and changes nothing if the log does not
    /// contain `prev`.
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

    /// Removes this entry and all later ones.
    pub fn cut_from(&mut self, index: Index) {
        let kept = index.0.saturating_sub(self.before.index.0 + 1);
        self.slots.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
    }

    /// Removes the entries up to and including this one.
    pub fn let_go(&mut self, through: Index) {
        let through = through.min(self.last_index());
        while self.before.index < through {
            let slot = self.slots.pop_front().expect("`through` is at most the last index");
            self.before = Place { term: slot.entry.term, index: self.before.index.next() };
            self.weights_before = slot.weights;
        }
    }

    fn weights_to(&self, index: Index) -> u64 {
        self.slot(index).map_or(self.weights_before, |slot| slot.weights)
    }

    /// The total size of the entries after `after`, up to `through`.
    pub fn weight_between(&self, after: Index, through: Index) -> u64 {
        self.weights_to(through).saturating_sub(self.weights_to(after))
    }

    /// The entries after `after`, up to a total size of `size_max`. Returns at least one, if there
    /// is one.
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
