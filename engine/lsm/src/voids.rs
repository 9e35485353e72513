//! Stretches of keys none of which has a value, so that scans need not step over all that was deleted there.
//!
//! Guards: a key that has a value at some moment lies in no stretch that counts at that moment. A scan that comes to many deleted keys has
//! the writer note what is put behind there, from then on, and says where it found a value again; what was put meanwhile ends the stretch.
//! Whoever puts a key into a stretch cuts it before anybody can see that key.

use std::sync::atomic::{AtomicBool, Ordering};

use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::Op;
use corering_format::record::OpRef;
use parking_lot::Mutex;

/// Stretches that are known at a time.
const VOIDS_MAX: usize = 16;

/// Knows the stretches of the shards that a scan reads, which it names by their places among its parts.
pub trait Barren: Send + Sync {
    /// Whether any may be known.
    fn has_voids(&self) -> bool;
    /// For a reader at this moment: where the stretch ends that has the key.
    fn end_of_void(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>>;
    /// From now on it is noted what is put from this key on. `None`: there may be newer versions than the reader sees.
    fn begin_void(&self, part: usize, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<u64>;
    /// From there up to this key nothing had a value.
    fn end_void(&self, part: usize, void: u64, key: &[u8]);
}

/// The keys from `lower` on and before `upper`.
struct Void {
    keyspace: Keyspace,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// It counts for readers at this commit or a later one.
    since: CommitTs,
}

/// A stretch of which a scan has not seen the end.
struct Open {
    number: u64,
    keyspace: Keyspace,
    lower: Vec<u8>,
    /// The lowest key that was put there since.
    put: Option<Vec<u8>>,
    since: CommitTs,
}

#[derive(Default)]
struct Known {
    voids: Vec<Void>,
    /// That of the last scan which came to one.
    open: Option<Open>,
    last: u64,
}

/// Those of one shard.
#[derive(Default)]
pub struct Voids {
    is_used: AtomicBool,
    known: Mutex<Known>,
}

impl Voids {
    /// Whether there are any. Who holds the shard is told for sure.
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Called by who holds the shard, before anybody sees these ops.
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

    /// See [`Barren::end_of_void`].
    pub fn end(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> Option<Vec<u8>> {
        let known = self.known.lock();
        let has = |void: &&Void| void.keyspace == keyspace && *void.lower <= *key && *key < *void.upper;
        known.voids.iter().filter(|void| void.since <= at).find(has).map(|void| void.upper.clone())
    }

    /// See [`Barren::begin_void`]. Called by who holds the shard.
    pub fn begin(&self, at: CommitTs, keyspace: Keyspace, key: &[u8]) -> u64 {
        let mut known = self.known.lock();
        known.last += 1;
        let number = known.last;
        known.open = Some(Open { number, keyspace, lower: key.to_vec(), put: None, since: at });
        self.is_used.store(true, Ordering::Relaxed);
        number
    }

    /// See [`Barren::end_void`].
    pub fn finish(&self, number: u64, key: &[u8]) {
        let Known { voids, open, .. } = &mut *self.known.lock();
        let Some(Open { keyspace, mut lower, put, mut since, .. }) = open.take_if(|open| open.number == number) else {
            return;
        };
        let mut upper = put.filter(|put| **put < *key).unwrap_or_else(|| key.to_vec());
        if lower >= upper {
            return;
        }
        // Those that it touches are parts of it from now on.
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
        assert_eq!((end(&voids, 9, "b").as_deref(), end(&voids, 8, "b")), (Some("k"), None), "they are one again");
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
        assert_eq!(end(&voids, 2, "n"), None, "another scan has come since");
        voids.finish(number, b"z");
        assert_eq!(end(&voids, 2, "x").as_deref(), Some("z"));
    }

    /// Of one shard, with the leaps over them.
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
            // The scan that makes the void longer goes over it again.
            assert!(counted.1.swap(0, Ordering::Relaxed) <= 2, "turn {head}");
            memory.insert(KEYSPACE, &[head], NewVersion { ts: CommitTs(at.0 + 1), op: Op::Delete });
        }
        assert_eq!(counted.0.known.lock().voids.len(), 1);
    }
}
