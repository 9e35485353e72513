//! The last log entry that each recovery of a group has kept. No I/O.
//!
//! Guards: a replica with a newer entry than that may have acknowledged writes that the recovered one lacks.

use std::collections::BTreeMap;

use corering_engine::raft::{LogId, LogIndex, Term};
use corering_engine::replication::TERM_GAP;
use serde_json::{Value, json};

/// How often a group was recovered before this term.
pub(super) fn recoveries(term: Term) -> u64 {
    term.0 / TERM_GAP
}

/// By group, and by the number of recoveries before the entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct KeptEntries(BTreeMap<(u16, u64), LogId>);

impl KeptEntries {
    /// For a recovery from a log that ends with `last`.
    pub fn keep(&mut self, group: u16, last: LogId) {
        self.0.insert((group, recoveries(last.term)), last);
    }

    /// For a recovery in `term` that may overwrite any replica.
    pub fn keep_all(&mut self, group: u16, term: Term) {
        for count in 1..=recoveries(term) + 1 {
            self.keep(group, LogId { term: Term(count * TERM_GAP - 1), index: LogIndex(u64::MAX) });
        }
    }

    /// Whether a log that ends with `last` has entries that a recovery has left out.
    pub fn lacks(&self, group: u16, last: LogId) -> bool {
        self.0.get(&(group, recoveries(last.term))).is_some_and(|kept| last > *kept)
    }

    pub fn merge(&mut self, other: KeptEntries) {
        for (key, last) in other.0 {
            self.0.entry(key).and_modify(|own| *own = last.max(*own)).or_insert(last);
        }
    }

    /// Drops the entries from after `count(group)` recoveries or more.
    pub fn retain_before(&mut self, count: impl Fn(u16) -> u64) {
        self.0.retain(|(group, before), _| *before < count(*group));
    }

    pub fn to_json(&self, count_max: usize) -> Value {
        self.0.iter().take(count_max).map(|((group, _), last)| json!([group, last.term.0, last.index.0])).collect()
    }

    /// Older releases store and send none.
    pub fn from_json(value: &Value) -> KeptEntries {
        let mut kept = KeptEntries::default();
        for (group, term, index) in serde_json::from_value::<Vec<_>>(value.clone()).unwrap_or_default() {
            kept.keep(group, LogId { term: Term(term), index: LogIndex(index) });
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> LogId {
        LogId { term: Term(term), index: LogIndex(index) }
    }

    #[test]
    fn a_log_is_compared_with_the_first_recovery_that_it_has_missed() {
        let mut kept = KeptEntries::default();
        kept.keep(7, entry(3, 50));
        kept.keep(7, entry(TERM_GAP + 3, 900));
        let kept = KeptEntries::from_json(&kept.to_json(usize::MAX));
        for (group, last, is_newer) in [
            (7, entry(3, 50), false),
            (7, entry(2, 80), false),
            (7, entry(3, 51), true),
            (7, entry(4, 20), true),
            (7, entry(TERM_GAP + 3, 900), false),
            (7, entry(TERM_GAP + 4, 901), true),
            (7, entry(2 * TERM_GAP + 4, 9000), false),
            (8, entry(4, 51), false),
        ] {
            assert_eq!(kept.lacks(group, last), is_newer, "{group}, {last:?}");
        }
    }

    #[test]
    fn the_permission_to_overwrite_spreads_and_ends_with_its_recovery() {
        let (mut cautious, mut permitted) = (KeptEntries::default(), KeptEntries::default());
        cautious.keep(7, entry(3, 50));
        permitted.keep_all(7, Term(TERM_GAP + 3));
        let earlier = cautious.clone();
        cautious.merge(permitted.clone());
        permitted.merge(earlier);
        assert_eq!(cautious, permitted);
        assert!(!permitted.lacks(7, entry(9, 99)) && !permitted.lacks(7, entry(TERM_GAP + 9, 99)));
        permitted.retain_before(|_| 0);
        assert_eq!(permitted, KeptEntries::default());
    }
}
