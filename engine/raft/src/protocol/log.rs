//! The in-memory Raft log: all entries after the compaction point, durable or not.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Membership;
use crate::{LogId, LogIndex, Term};

/// The content of a log entry.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Payload {
    /// The no-op that a new leader appends. Once it is committed, so are all earlier entries.
    Noop,
    /// Application data.
    Data(Arc<[u8]>),
    /// A membership. Paxos applies it when it is appended, and Raft when it is committed.
    Membership(Membership),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Entry {
    pub term: Term,
    pub payload: Payload,
}

impl Entry {
    /// The approximate size of the entry on the wire.
    fn size(&self) -> u64 {
        32 + match &self.payload {
            Payload::Noop => 0,
            Payload::Data(bytes) => bytes.len() as u64,
            Payload::Membership(config) => 64 * config.members.len() as u64,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Slot {
    entry: Entry,
    /// The total size of all entries up to this one.
    cumulative_size: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RaftLog {
    /// The last compacted entry. Zero if there is none.
    compacted: LogId,
    slots: VecDeque<Slot>,
    /// [`Slot::cumulative_size`] of the last compacted entry.
    compacted_size: u64,
}

impl RaftLog {
    /// An empty log whose next entry follows `compacted`.
    pub fn starting_after(compacted: LogId) -> RaftLog {
        RaftLog { compacted, slots: VecDeque::new(), compacted_size: 0 }
    }

    pub fn compacted(&self) -> LogId {
        self.compacted
    }

    pub fn last(&self) -> LogId {
        match self.slots.back() {
            Some(slot) => LogId { term: slot.entry.term, index: self.last_index() },
            None => self.compacted,
        }
    }

    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.compacted.index.0 + self.slots.len() as u64)
    }

    /// The index of the first entry in memory that has the term of the last one.
    pub(super) fn first_index_of_last_term(&self) -> LogIndex {
        let term = self.last().term;
        LogIndex(self.compacted.index.0 + self.slots.partition_point(|slot| slot.entry.term < term) as u64).next()
    }

    fn slot(&self, index: LogIndex) -> Option<&Slot> {
        let at = index.0.checked_sub(self.compacted.index.0 + 1)?;
        self.slots.get(usize::try_from(at).ok()?)
    }

    pub fn entry(&self, index: LogIndex) -> Option<&Entry> {
        Some(&self.slot(index)?.entry)
    }

    /// The term of the entry with this index, if it is known.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index == self.compacted.index { Some(self.compacted.term) } else { Some(self.entry(index)?.term) }
    }

    /// Whether the log has this entry, or starts right after it.
    pub fn contains(&self, log_id: LogId) -> bool {
        self.term_at(log_id.index) == Some(log_id.term)
    }

    pub fn push(&mut self, entry: Entry) -> LogId {
        let cumulative_size = self.size_through(self.last_index()) + entry.size();
        self.slots.push_back(Slot { entry, cumulative_size });
        self.last()
    }

    /// Replaces all entries after `prev`. Returns false and changes nothing if the log does not
    /// contain `prev`.
    pub fn replace_after(&mut self, prev: LogId, entries: Vec<Entry>) -> bool {
        if !self.contains(prev) {
            return false;
        }
        self.truncate_from(prev.index.next());
        for entry in entries {
            self.push(entry);
        }
        true
    }

    /// Removes this entry and all later ones.
    pub fn truncate_from(&mut self, index: LogIndex) {
        let kept = index.0.saturating_sub(self.compacted.index.0 + 1);
        self.slots.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
    }

    /// Removes the entries up to and including this one.
    pub fn compact(&mut self, through: LogIndex) {
        let through = through.min(self.last_index());
        while self.compacted.index < through {
            let slot = self.slots.pop_front().expect("`through` is at most the last index");
            self.compacted = LogId { term: slot.entry.term, index: self.compacted.index.next() };
            self.compacted_size = slot.cumulative_size;
        }
    }

    fn size_through(&self, index: LogIndex) -> u64 {
        self.slot(index).map_or(self.compacted_size, |slot| slot.cumulative_size)
    }

    /// The total size of the entries after `after`, up to `through`.
    pub fn size_between(&self, after: LogIndex, through: LogIndex) -> u64 {
        self.size_through(through).saturating_sub(self.size_through(after))
    }

    /// The entries after `after`, up to a total size of `size_max`. Returns at least one, if there
    /// is one.
    pub fn entries_after(&self, after: LogIndex, size_max: u64) -> Vec<Entry> {
        let from = usize::try_from(after.0.saturating_sub(self.compacted.index.0)).unwrap_or(usize::MAX);
        let until = self.size_through(after).saturating_add(size_max);
        let slots = self.slots.iter().skip(from).enumerate();
        slots
            .take_while(|(at, slot)| *at == 0 || slot.cumulative_size <= until)
            .map(|(_, slot)| slot.entry.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(compacted: LogId, terms: &[u64]) -> RaftLog {
        let mut log = RaftLog::starting_after(compacted);
        for term in terms {
            log.push(Entry { term: Term(*term), payload: Payload::Data([7; 68].as_slice().into()) });
        }
        log
    }

    fn log_id(term: u64, index: u64) -> LogId {
        LogId { term: Term(term), index: LogIndex(index) }
    }

    #[test]
    fn log_ids_survive_compaction_and_truncation() {
        let mut log = log(LogId::default(), &[1, 1, 2, 2, 4]);
        assert_eq!((log.compacted(), log.last()), (log_id(0, 0), log_id(4, 5)));
        log.compact(LogIndex(2));
        log.truncate_from(LogIndex(5));
        assert_eq!((log.compacted(), log.last()), (log_id(1, 2), log_id(2, 4)));
        let known = (0..7).map(|index| log.term_at(LogIndex(index)).map(|term| term.0));
        assert_eq!(known.collect::<Vec<_>>(), [None, None, Some(1), Some(2), Some(2), None, None]);
        log.truncate_from(LogIndex(3));
        assert_eq!(log.last(), log_id(1, 2));
    }

    #[test]
    fn entries_after_is_limited_by_size_but_returns_at_least_one() {
        let mut log = log(log_id(1, 10), &[2, 2, 2]);
        assert_eq!(
            [0, 100, 199, 200, 999].map(|size_max| log.entries_after(LogIndex(10), size_max).len()),
            [1, 1, 1, 2, 3]
        );
        log.compact(LogIndex(11));
        assert_eq!(log.size_between(LogIndex(11), LogIndex(13)), 200);
        assert_eq!(log.entries_after(LogIndex(12), 100).len(), 1);
        assert!(log.entries_after(LogIndex(13), 100).is_empty());
    }
}
