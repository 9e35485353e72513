//! How watches see range deletes. Up to a watch's queue, a range tombstone travels as a change of
//! its internal key. The queue replaces it by the part of its range that the watch selects.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use corering_base::ids::Keyspace;
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone};

use super::queue::WatchQueue;
use super::{Change, WatchKeys, What};
use crate::client::ScanRange;

/// The keys of a watch that a commit deleted as a range, whether or not any existed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeletedRange {
    pub keyspace: Keyspace,
    /// Inclusive.
    pub lower: Vec<u8>,
    /// Exclusive; `None` is the end of the keyspace.
    pub upper: Option<Vec<u8>>,
}

impl WatchQueue {
    /// Whether a logged write concerns this watch.
    pub(super) fn selects(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> bool {
        if keyspace == RANGE_TOMBSTONES {
            return self.clip(value).is_some();
        }
        keyspace == self.keyspace && self.keys.matches(key)
    }

    pub(super) fn selects_change(&self, change: &Change) -> bool {
        self.selects(change.keyspace, &change.key, value_of(change))
    }

    /// The selected part of an encoded tombstone.
    fn clip(&self, tombstone: &[u8]) -> Option<DeletedRange> {
        let deleted = RangeTombstone::decode(tombstone).ok().filter(|deleted| deleted.keyspace == self.keyspace)?;
        let end = match &self.keys.keys {
            WatchKeys::One(key) => Bound::Excluded([key, &[0][..]].concat()),
            WatchKeys::Prefix(prefix) => ScanRange::prefix(self.keyspace, prefix).upper,
        };
        let end = if let Bound::Excluded(end) = end { Some(end) } else { None };
        let upper = [deleted.upper, self.keys.upper.clone(), end].into_iter().flatten().min();
        let lower = deleted.lower.max(self.keys.lower.clone());
        upper.as_ref().is_none_or(|upper| lower < *upper).then_some(DeletedRange {
            keyspace: self.keyspace,
            lower,
            upper,
        })
    }

    /// Takes the tombstones out of a commit's changes. A watch on one key gets an ordinary deletion
    /// instead, unless the commit wrote the key.
    pub(super) fn take_deleted_ranges(&self, changes: &mut Vec<Arc<Change>>) -> Vec<DeletedRange> {
        // Every shard reports its own copy.
        let mut seen = BTreeSet::new();
        let tombstones = changes.extract_if(.., |change| change.keyspace == RANGE_TOMBSTONES);
        let ranges: Vec<DeletedRange> = tombstones
            .filter(|change| seen.insert(change.key.clone()))
            .filter_map(|change| self.clip(value_of(&change)))
            .collect();
        let WatchKeys::One(key) = &self.keys.keys else { return ranges };
        if changes.is_empty() {
            changes.push(Arc::new(Change { keyspace: self.keyspace, key: key.clone(), what: What::Deleted }));
        }
        Vec::new()
    }
}

fn value_of(change: &Change) -> &[u8] {
    match &change.what {
        What::Put { value, .. } => value,
        What::Deleted => &[],
    }
}
