//! The last log entry that each recovery of a group has kept, and the node on which the last one ran. No I/O.
//!
//! Guards: a replica with a newer entry than that may have acknowledged writes that the recovered one lacks.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use corering_engine::raft::{LogId, LogIndex, Term};
use corering_engine::replication::TERM_GAP;
use corering_groups::recoveries;
use serde_json::{Value, json};

/// The node on which a recovery ran, and a random number: a copy of its directory can be recovered again.
pub(crate) type Origin = (u16, u32);

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct KeptEntries {
    /// By group, and by the number of recoveries before the entry.
    last: BTreeMap<(u16, u64), LogId>,
    /// By group: the number of the one recovery that may overwrite newer entries.
    discarding: BTreeMap<u16, u64>,
    /// By group: the number of its last recovery, and where that ran.
    origins: BTreeMap<u16, (u64, Origin)>,
}

impl KeptEntries {
    /// For a recovery from a log that ends with `last`.
    pub fn keep(&mut self, group: u16, last: LogId) {
        self.last.insert((group, recoveries(last.term)), last);
    }

    /// For earlier recoveries of which the log has no entry: it was lost, or their snapshot had not arrived.
    pub fn keep_nothing_of(&mut self, group: u16, missed: RangeInclusive<u64>) {
        missed.for_each(|number| self.keep(group, LogId { term: Term(number * TERM_GAP), index: LogIndex::ZERO }));
    }

    /// Sets whether the recovery of a replica in `term` may overwrite newer entries.
    pub fn set_discarding(&mut self, group: u16, term: Term, discards: bool) {
        self.discarding.remove(&group);
        self.discarding.extend(discards.then_some((group, recoveries(term) + 1)));
    }

    /// For the recovery of this node's replica in `term`.
    pub fn set_origin(&mut self, group: u16, term: Term, origin: Origin) {
        self.origins.insert(group, (recoveries(term) + 1, origin));
    }

    /// Where the group's recovery with this number ran.
    pub fn origin(&self, group: u16, recovery: u64) -> Option<Origin> {
        self.origins.get(&group).filter(|(number, _)| *number == recovery).map(|(_, origin)| *origin)
    }

    pub fn adopt_origins(&mut self, other: &KeptEntries, is_wanted: impl Fn(u16) -> bool) {
        for (group, origin) in other.origins.iter().filter(|(group, _)| is_wanted(**group)) {
            if self.origins.get(group).is_none_or(|own| own.0 <= origin.0) {
                self.origins.insert(*group, *origin);
            }
        }
    }

    /// Ends the permissions of these groups to overwrite newer entries.
    pub fn end_discarding(&mut self, is_ended: impl Fn(u16) -> bool) {
        self.discarding.retain(|group, _| !is_ended(*group));
    }

    /// Whether a log that ends with `last` must outlast the group's recovery with this number.
    pub fn protects(&self, group: u16, recovery: u64, last: LogId) -> bool {
        self.discarding.get(&group) != Some(&recovery)
            && self.last.get(&(group, recoveries(last.term))).is_some_and(|kept| last > *kept)
    }

    /// Whether the recoveries of `other` have kept entries that must outlast this side's recovery with this number.
    pub fn protects_kept(&self, group: u16, recovery: u64, other: &KeptEntries) -> bool {
        other.last.range((group, 0)..=(group, u64::MAX)).any(|(_, last)| self.protects(group, recovery, *last))
    }

    pub fn merge(&mut self, other: KeptEntries) {
        merge_highest(&mut self.last, other.last);
        merge_highest(&mut self.discarding, other.discarding);
    }

    /// Keeps what concerns the first `count(group)` recoveries.
    pub fn retain_before(&mut self, count: impl Fn(u16) -> u64) {
        self.last.retain(|(group, before), _| *before < count(*group));
        self.discarding.retain(|group, recovery| *recovery <= count(*group));
        self.origins.retain(|group, (recovery, _)| *recovery <= count(*group));
    }

    pub fn to_json(&self, count_max: usize) -> Value {
        let last = self.last.iter().take(count_max).map(|((group, _), last)| (group, last.term.0, last.index.0));
        let (discarding, origins) = (Vec::from_iter(&self.discarding), Vec::from_iter(&self.origins));
        json!({ "last": Vec::from_iter(last), "discarding": discarding, "origins": origins })
    }

    /// Older releases store and send none.
    pub fn from_json(value: &Value) -> KeptEntries {
        let discarding: Vec<(u16, u64)> = serde_json::from_value(value["discarding"].clone()).unwrap_or_default();
        let origins: Vec<(u16, (u64, Origin))> = serde_json::from_value(value["origins"].clone()).unwrap_or_default();
        let (discarding, origins) = (BTreeMap::from_iter(discarding), BTreeMap::from_iter(origins));
        let mut kept = KeptEntries { last: BTreeMap::new(), discarding, origins };
        for (group, term, index) in serde_json::from_value::<Vec<_>>(value["last"].clone()).unwrap_or_default() {
            kept.keep(group, LogId { term: Term(term), index: LogIndex(index) });
        }
        kept
    }
}

fn merge_highest<K: Ord, V: Ord + Copy>(own: &mut BTreeMap<K, V>, other: BTreeMap<K, V>) {
    for (key, value) in other {
        own.entry(key).and_modify(|own| *own = value.max(*own)).or_insert(value);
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
            assert_eq!(kept.protects(group, 2, last), is_newer, "{group}, {last:?}");
        }
    }

    #[test]
    fn the_permission_to_overwrite_spreads_and_ends_with_its_recovery() {
        let (mut recovered, mut follower) = (KeptEntries::default(), KeptEntries::default());
        recovered.keep(7, entry(3, 50));
        recovered.set_discarding(7, Term(3), true);
        follower.merge(KeptEntries::from_json(&recovered.to_json(usize::MAX)));
        assert_eq!([1, 2].map(|recovery| follower.protects(7, recovery, entry(3, 51))), [false, true]);
        // The first command was interrupted.
        recovered.set_discarding(7, Term(3), false);
        assert!(recovered.protects(7, 1, entry(3, 51)));
        follower.retain_before(|_| 0);
        assert_eq!(follower, KeptEntries::default());
    }
}
