//! Deleted ranges: key ranges without live values, which let scans skip long streaks of tombstones.
//!
//! Guards: a key that has a value at a snapshot is in no range that is valid at that snapshot. A
//! scan that meets many tombstones makes the writer track puts from that key onwards, and then
//! reports where it found the next value. A put in the meantime ends the range early.
//! A put into a range splits the range before the key becomes visible.

use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::Op;
use corering_format::record::OpRef;
use parking_lot::Mutex;

/// Maximum number of deleted ranges per shard.
const VOIDS_MAX: usize = 16;

/// Gives a scan access to the deleted ranges of its shards. `part` is a shard's index in the scan.
pub trait Barren: Send + Sync {
    /// Whether any deleted range may be known.
    fn has_voids(&self) -> bool;
    /// The end of the deleted range that contains the key, for a reader at snapshot `at`.
    fn end_of_void(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>>;
    /// Starts tracking puts from this key onwards, and returns a range ID. Returns `None` if there
    /// may be versions newer than the reader's snapshot.
    fn begin_void(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64>;
    /// Records that no key from the range's start up to this key had a value.
    fn end_void(&self, part: usize, void: u64, key: &[u8]);
}

/// The keys from `lower` (inclusive) to `upper` (exclusive).
struct Void {
    keyspace: Keyspace,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// The range is valid for snapshots at or after this commit.
    since: CommitTs,
}

/// A range whose end the scan has not reached yet.
struct Open {
    number: u64,
    keyspace: Keyspace,
    lower: Vec<u8>,
    /// The lowest key put into the range since it was opened.
    put: Option<Vec<u8>>,
    since: CommitTs,
}

#[derive(Default)]
struct Known {
    voids: Vec<Void>,
    /// The range of the latest scan that opened one.
    open: Option<Open>,
    last: u64,
}

/// The deleted ranges of one shard.
#[derive(Default)]
pub struct Voids {
    is_used: AtomicBool,
    known: Mutex<Known>,
}

impl Voids {
    /// Whether there are any ranges. The result is exact for the thread that holds the shard.
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Splits the ranges at the keys that these ops put. The shard's holder calls this before the
    /// ops become visible.
    #[cold]
    pub fn note<'a>(&self, ops: impl Iterator<Item = OpRef<'a>>) {
        let Known { voids, open, .. } = &mut *self.known.lock();
        for OpRef { keyspace, key, .. } in ops.filter(|op| matches!(op.change, Op::Put { .. })) {
            if let Some(open) = open.as_mut().filter(|open| open.keyspace == keyspace && *open.lower <= *key)
                && open.put.as_ref().is_none_or(|put| *key < **put)
            {
                open.put = Some(key.to_vec());
            }
            let has = |void: &Void| void.keyspace == keyspace && *void.lower <= *key && *key < *void.upper;
            if let Some(at) = voids.iter().position(has) {
                let since = voids[at].since;
                let upper = std::mem::replace(&mut voids[at].upper, key.to_vec());
                let lower = [key, &[0]].concat();
                if voids[at].lower == voids[at].upper {
                    voids.remove(at);
                }
                if lower < upper && voids.len() < VOIDS_MAX {
                    voids.push(Void { keyspace, lower, upper, since });
                }
            }
        }
        self.is_used.store(!voids.is_empty() || open.is_some(), Ordering::Relaxed);
    }

    /// See [`DeletedRangeIndex::range_end`].
    pub fn end(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
        let known = self.known.lock();
        let has = |void: &&Void| void.keyspace == keyspace && *void.lower <= *key && *key < *void.upper;
        known.voids.iter().filter(|void| void.since <= at).find(has).map(|void| void.upper.clone())
    }

    /// See [`DeletedRangeIndex::start_range`]. The caller must hold the shard.
    pub fn begin(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> u64 {
        let mut known = self.known.lock();
        known.last += 1;
        let number = known.last;
        known.open = Some(Open { number, keyspace, lower: key.to_vec(), put: None, since: at });
        self.is_used.store(true, Ordering::Relaxed);
        number
    }

    /// See [`DeletedRangeIndex::finish_range`].
    pub fn finish(&self, number: u64, key: &[u8]) {
        let Known { voids, open, .. } = &mut *self.known.lock();
        let Some(Open { keyspace, mut lower, put, mut since, .. }) = open.take_if(|open| open.number == number) else {
            return;
        };
        let mut upper = put.filter(|put| **put < *key).unwrap_or_else(|| key.to_vec());
        if lower >= upper {
            return;
        }
        // Absorb all overlapping or adjacent ranges.
        let touches = |void: &mut Void| void.keyspace == keyspace && void.lower <= upper && lower <= void.upper;
        for void in voids.extract_if(.., touches).collect::<Vec<_>>() {
            lower = lower.min(void.lower);
            upper = upper.max(void.upper);
            since = since.max(void.since);
        }
        if voids.len() == VOIDS_MAX {
            voids.remove(0);
        }
        voids.push(Void { keyspace, lower, upper, since });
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
    use crate::{MemWriter, NewVersion, Order};

    const KEYSPACE: Keyspace = Keyspace(1);

    fn put(voids: &Voids, key: &str) {
        let change = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: b"" };
        voids.note([OpRef { keyspace: KEYSPACE, key: key.as_bytes(), change }].into_iter());
    }

    fn end(voids: &Voids, at: u64, key: &str) -> Option<String> {
        voids.end(CommitTs(at), KEYSPACE, key.as_bytes()).map(|end| String::from_utf8(end).unwrap())
    }

    fn found(voids: &Voids, at: u64, lower: &str, upper: &str) {
        let number = voids.begin(CommitTs(at), KEYSPACE, lower.as_bytes());
        voids.finish(number, upper.as_bytes());
    }

    #[test]
    fn what_is_put_cuts_a_stretch() {
        let voids = Voids::default();
        found(&voids, 7, "b", "k");
        assert_eq!(end(&voids, 7, "b").as_deref(), Some("k"));
        assert_eq!([end(&voids, 6, "b"), end(&voids, 7, "a"), end(&voids, 7, "k")], [None, None, None]);
        put(&voids, "e");
        assert_eq!(end(&voids, 9, "c").as_deref(), Some("e"));
        assert_eq!((end(&voids, 9, "e"), end(&voids, 9, "f").as_deref()), (None, Some("k")));
        found(&voids, 9, "e", "e1");
        assert_eq!((end(&voids, 9, "b").as_deref(), end(&voids, 8, "b")), (Some("k"), None), "the ranges are merged again");
    }

    #[test]
    fn what_is_put_while_a_scan_looks_ends_what_it_finds() {
        let voids = Voids::default();
        let number = voids.begin(CommitTs(1), KEYSPACE, b"b");
        ["a", "g", "e", "f"].iter().for_each(|key| put(&voids, key));
        voids.finish(number, b"k");
        assert_eq!((end(&voids, 1, "b").as_deref(), end(&voids, 1, "f")), (Some("e"), None));
        let given_up = voids.begin(CommitTs(2), KEYSPACE, b"m");
        let number = voids.begin(CommitTs(2), KEYSPACE, b"x");
        voids.finish(given_up, b"z");
        assert_eq!(end(&voids, 2, "n"), None, "a later scan replaced the open range");
        voids.finish(number, b"z");
        assert_eq!(end(&voids, 2, "x").as_deref(), Some("z"));
    }

    /// The ranges of one shard, and a count of skips over them.
    #[derive(Default)]
    struct Counted(Voids, AtomicU32);

    impl Barren for Counted {
        fn has_voids(&self) -> bool {
            self.0.is_used()
        }

        fn end_of_void(&self, _: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
            self.0.end(at, keyspace, key).inspect(|_| _ = self.1.fetch_add(1, Ordering::Relaxed))
        }

        fn begin_void(&self, _: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64> {
            Some(self.0.begin(at, keyspace, key))
        }

        fn end_void(&self, _: usize, void: u64, key: &[u8]) {
            self.0.finish(void, key);
        }
    }

    #[test]
    fn the_head_of_a_queue_is_one_leap_away_however_old_it_is() {
        let (mut memory, counted) = (MemWriter::new(Order::Kept, 7), Arc::<Counted>::default());
        let state = ReadState { active: Arc::clone(memory.table()), sealed: Vec::new(), tables: Arc::default() };
        let put = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: b"" };
        (0..200u8).for_each(|key| memory.insert(KEYSPACE, &[key], NewVersion { ts: CommitTs(1), op: put }));
        for head in 0..200u8 {
            let at = CommitTs(1 + u64::from(head));
            let scan = MergedScan::of(&state, Range::all(KEYSPACE, Direction::Forward), at).unwrap();
            let mut scan = scan.leaping(Arc::clone(&counted) as Arc<dyn Barren>);
            assert_eq!(scan.next().unwrap().map(|(key, _)| key[0]), Some(head));
            // A scan that extends the range skips it a second time.
            assert!(counted.1.swap(0, Ordering::Relaxed) <= 2, "turn {head}");
            memory.insert(KEYSPACE, &[head], NewVersion { ts: CommitTs(at.0 + 1), op: Op::Delete });
        }
        assert_eq!(counted.0.known.lock().voids.len(), 1);
    }
}
