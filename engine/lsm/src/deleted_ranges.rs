//! Deleted ranges: key ranges without live values, which let scans skip long streaks of tombstones.
//!
//! Guards: a key that has a value at a snapshot is in no range that is valid at that snapshot. A
//! scan that meets many tombstones makes the writer track puts from that key onwards, and then
//! reports where it found the next value. A put in the meantime ends the range early.
//! A put into a range splits the range before the key becomes visible.

use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::fork_safe::Mutex;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::Op;
use corering_format::record::OpRef;

/// Maximum number of deleted ranges per shard.
const RANGES_MAX: usize = 16;

/// Gives a scan access to the deleted ranges of its shards. `part` is a shard's index in the scan.
pub trait DeletedRangeIndex: Send + Sync {
    /// Whether any deleted range may be known.
    fn has_ranges(&self) -> bool;
    /// The end of the deleted range that contains the key, for a reader at snapshot `at`.
    fn range_end(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>>;
    /// Starts tracking puts from this key onwards, and returns a range ID. Returns `None` if there
    /// may be versions newer than the reader's snapshot.
    fn start_range(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64>;
    /// Records that no key from the range's start up to this key had a value.
    fn finish_range(&self, part: usize, range: u64, key: &[u8]);
}

/// The keys from `lower` (inclusive) to `upper` (exclusive).
struct DeletedRange {
    keyspace: Keyspace,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// The range is valid for snapshots at or after this commit.
    since: CommitTs,
}

/// A range whose end the scan has not reached yet.
struct OpenRange {
    number: u64,
    keyspace: Keyspace,
    lower: Vec<u8>,
    /// The lowest key put into the range since it was opened.
    lowest_put: Option<Vec<u8>>,
    since: CommitTs,
}

#[derive(Default)]
struct RangeSet {
    ranges: Vec<DeletedRange>,
    /// The range of the latest scan that opened one.
    open: Option<OpenRange>,
    last_id: u64,
}

/// The deleted ranges of one shard.
#[derive(Default)]
pub struct DeletedRanges {
    is_used: AtomicBool,
    state: Mutex<RangeSet>,
}

impl DeletedRanges {
    /// Whether there are any ranges. The result is exact for the thread that holds the shard.
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Splits the ranges at the keys that these ops put. The shard's holder calls this before the
    /// ops become visible.
    #[cold]
    pub fn record_writes<'a>(&self, ops: impl Iterator<Item = OpRef<'a>>) {
        let RangeSet { ranges, open, .. } = &mut *self.state.lock();
        for OpRef { keyspace, key, .. } in ops.filter(|op| matches!(op.change, Op::Put { .. })) {
            if let Some(open) = open.as_mut().filter(|open| open.keyspace == keyspace && *open.lower <= *key)
                && open.lowest_put.as_ref().is_none_or(|put| *key < **put)
            {
                open.lowest_put = Some(key.to_vec());
            }
            let contains =
                |range: &DeletedRange| range.keyspace == keyspace && *range.lower <= *key && *key < *range.upper;
            if let Some(at) = ranges.iter().position(contains) {
                let since = ranges[at].since;
                let upper = std::mem::replace(&mut ranges[at].upper, key.to_vec());
                let lower = [key, &[0]].concat();
                if ranges[at].lower == ranges[at].upper {
                    ranges.remove(at);
                }
                if lower < upper && ranges.len() < RANGES_MAX {
                    ranges.push(DeletedRange { keyspace, lower, upper, since });
                }
            }
        }
        self.is_used.store(!ranges.is_empty() || open.is_some(), Ordering::Relaxed);
    }

    /// See [`DeletedRangeIndex::range_end`].
    pub fn range_end(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let contains =
            |range: &&DeletedRange| range.keyspace == keyspace && *range.lower <= *key && *key < *range.upper;
        state.ranges.iter().filter(|range| range.since <= at).find(contains).map(|range| range.upper.clone())
    }

    /// See [`DeletedRangeIndex::start_range`]. The caller must hold the shard.
    pub fn start_range(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> u64 {
        let mut state = self.state.lock();
        state.last_id += 1;
        let number = state.last_id;
        state.open = Some(OpenRange { number, keyspace, lower: key.to_vec(), lowest_put: None, since: at });
        self.is_used.store(true, Ordering::Relaxed);
        number
    }

    /// See [`DeletedRangeIndex::finish_range`].
    pub fn finish_range(&self, number: u64, key: &[u8]) {
        let RangeSet { ranges, open, .. } = &mut *self.state.lock();
        let Some(OpenRange { keyspace, mut lower, lowest_put: put, mut since, .. }) =
            open.take_if(|open| open.number == number)
        else {
            return;
        };
        let mut upper = put.filter(|put| **put < *key).unwrap_or_else(|| key.to_vec());
        if lower >= upper {
            return;
        }
        // Absorb all overlapping or adjacent ranges.
        let touches =
            |range: &mut DeletedRange| range.keyspace == keyspace && range.lower <= upper && lower <= range.upper;
        for range in ranges.extract_if(.., touches).collect::<Vec<_>>() {
            lower = lower.min(range.lower);
            upper = upper.max(range.upper);
            since = since.max(range.since);
        }
        if ranges.len() == RANGES_MAX {
            ranges.remove(0);
        }
        ranges.push(DeletedRange { keyspace, lower, upper, since });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU32;

    use corering_base::ids::{Expiry, Kind};

    use super::*;
    use crate::merge::Direction;
    use crate::merged_scan::MergedScan;
    use crate::range::Range;
    use crate::read_state::ReadState;
    use crate::{KeyOrder, MemWriter, NewVersion};

    const KEYSPACE: Keyspace = Keyspace(1);

    fn put(ranges: &DeletedRanges, key: &str) {
        let change = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: b"" };
        ranges.record_writes([OpRef { keyspace: KEYSPACE, key: key.as_bytes(), change }].into_iter());
    }

    fn end(ranges: &DeletedRanges, at: u64, key: &str) -> Option<String> {
        ranges.range_end(CommitTs(at), KEYSPACE, key.as_bytes()).map(|end| String::from_utf8(end).unwrap())
    }

    fn record_range(ranges: &DeletedRanges, at: u64, lower: &str, upper: &str) {
        let number = ranges.start_range(CommitTs(at), KEYSPACE, lower.as_bytes());
        ranges.finish_range(number, upper.as_bytes());
    }

    #[test]
    fn a_put_splits_a_range() {
        let ranges = DeletedRanges::default();
        record_range(&ranges, 7, "b", "k");
        assert_eq!(end(&ranges, 7, "b").as_deref(), Some("k"));
        assert_eq!([end(&ranges, 6, "b"), end(&ranges, 7, "a"), end(&ranges, 7, "k")], [None, None, None]);
        put(&ranges, "e");
        assert_eq!(end(&ranges, 9, "c").as_deref(), Some("e"));
        assert_eq!((end(&ranges, 9, "e"), end(&ranges, 9, "f").as_deref()), (None, Some("k")));
        record_range(&ranges, 9, "e", "e1");
        assert_eq!(
            (end(&ranges, 9, "b").as_deref(), end(&ranges, 8, "b")),
            (Some("k"), None),
            "the ranges are merged again"
        );
    }

    #[test]
    fn a_put_during_a_scan_ends_its_range_early() {
        let ranges = DeletedRanges::default();
        let number = ranges.start_range(CommitTs(1), KEYSPACE, b"b");
        ["a", "g", "e", "f"].iter().for_each(|key| put(&ranges, key));
        ranges.finish_range(number, b"k");
        assert_eq!((end(&ranges, 1, "b").as_deref(), end(&ranges, 1, "f")), (Some("e"), None));
        let given_up = ranges.start_range(CommitTs(2), KEYSPACE, b"m");
        let number = ranges.start_range(CommitTs(2), KEYSPACE, b"x");
        ranges.finish_range(given_up, b"z");
        assert_eq!(end(&ranges, 2, "n"), None, "a later scan replaced the open range");
        ranges.finish_range(number, b"z");
        assert_eq!(end(&ranges, 2, "x").as_deref(), Some("z"));
    }

    /// The ranges of one shard, and a count of skips over them.
    #[derive(Default)]
    struct Counted(DeletedRanges, AtomicU32);

    impl DeletedRangeIndex for Counted {
        fn has_ranges(&self) -> bool {
            self.0.is_used()
        }

        fn range_end(&self, _: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
            self.0.range_end(at, keyspace, key).inspect(|_| _ = self.1.fetch_add(1, Ordering::Relaxed))
        }

        fn start_range(&self, _: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
            Some(self.0.start_range(at, keyspace, key))
        }

        fn finish_range(&self, _: usize, range: u64, key: &[u8]) {
            self.0.finish_range(range, key);
        }
    }

    #[test]
    fn the_head_of_a_queue_is_one_skip_away_regardless_of_its_age() {
        let (mut memory, counted) = (MemWriter::new(KeyOrder::Maintained, 7), Arc::<Counted>::default());
        let state = ReadState {
            active: Arc::clone(memory.table()),
            sealed: Vec::new(),
            tables: Arc::default(),
            range_tombstones: Default::default(),
        };
        let put = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: b"" };
        (0..200u8).for_each(|key| memory.insert(KEYSPACE, &[key], NewVersion { ts: CommitTs(1), op: put }));
        for head in 0..200u8 {
            let at = CommitTs(1 + u64::from(head));
            let scan = MergedScan::single(&state, Range::all(KEYSPACE, Direction::Forward), at).unwrap();
            let mut scan = scan.with_deleted_ranges(Arc::clone(&counted) as Arc<dyn DeletedRangeIndex>);
            assert_eq!(scan.next().unwrap().map(|(key, _)| key[0]), Some(head));
            // A scan that extends the range skips it a second time.
            assert!(counted.1.swap(0, Ordering::Relaxed) <= 2, "turn {head}");
            memory.insert(KEYSPACE, &[head], NewVersion { ts: CommitTs(at.0 + 1), op: Op::Delete });
        }
        assert_eq!(counted.0.state.lock().ranges.len(), 1);
    }
}
