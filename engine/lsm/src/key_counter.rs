//! Key counts per keyspace, maintained by the shard's writer while they are in demand.
//!
//! Guards: the count equals what a full scan would count at that time. An expired key may be
//! counted a little longer, until all keys of its bucket have expired.
//! Does not: wait for the disk. If a key may have an older value that is not in memory, the counter
//! is discarded and the next query recounts.

use std::collections::BTreeMap;

use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_base::now::Now;
use corering_format::block::Op;

use super::Lookup;
use super::memtable::MemWriter;
use super::node::NewVersion;
use super::read_state::ReadState;
use super::table_set::TableSet;

/// Versions per insert batch, whose cache misses overlap.
const PREFETCH_BATCH: usize = 16;
/// Maximum expiry buckets per keyspace. Beyond it, adjacent buckets are merged.
const BUCKETS_MAX: usize = if cfg!(test) { 8 } else { 64 << 10 };

/// Key counts of one keyspace.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct KeyCount {
    pub keys: u64,
    /// Keys that have an expiry.
    pub expiring: u64,
    /// The sum of their remaining times to live, in milliseconds.
    pub ttl_ms: u64,
}

/// Keys that expire at about the same time. The count may be negative until the pre-existing keys
/// have been counted.
#[derive(Clone, Copy, Default)]
struct ExpiryBucket {
    keys: i64,
    /// The sum of their expiries, in milliseconds since 1970.
    sum_ms: i128,
}

impl ExpiryBucket {
    fn add(&mut self, other: ExpiryBucket) {
        self.keys += other.keys;
        self.sum_ms += other.sum_ms;
    }

    fn negative(self) -> ExpiryBucket {
        ExpiryBucket { keys: -self.keys, sum_ms: -self.sum_ms }
    }
}

#[derive(Clone, Default)]
struct KeyspaceCounts {
    /// Keys that never expire.
    persistent: i64,
    /// Expiring keys, by expiry in units of the bucket width.
    buckets: BTreeMap<u64, ExpiryBucket>,
    /// The sum of all buckets.
    expiring: ExpiryBucket,
}

impl KeyspaceCounts {
    fn add(&mut self, at: u64, bucket: ExpiryBucket) {
        self.buckets.entry(at).or_default().add(bucket);
        self.expiring.add(bucket);
    }

    /// Merges adjacent buckets in pairs.
    fn coarsen(&mut self) {
        for (at, bucket) in std::mem::take(&mut self.buckets) {
            self.buckets.entry(at / 2).or_default().add(bucket);
        }
    }
}

/// The key counts of one shard.
#[derive(Clone)]
pub struct KeyCounter {
    /// Indexed by keyspace. Higher keyspaces are not counted.
    spaces: Vec<KeyspaceCounts>,
    /// Keys that had expired by this time are not counted. It lies on a bucket boundary.
    horizon: Now,
    /// Log2 of the bucket width in milliseconds.
    grain_log2: u32,
    /// The commit after which counting started.
    since: CommitTs,
    /// The counts include the pre-existing keys.
    is_complete: bool,
    /// Keys that have expired since the last [`KeyCounter::take_expired`].
    expired: u64,
    /// The shard's damaged blocks when its existing keys had been counted.
    damaged_blocks: u64,
}

impl KeyCounter {
    /// Creates an empty counter. Keys that have expired by `now` will not be counted.
    pub fn new(keyspaces: u16, now: Now, since: CommitTs) -> KeyCounter {
        let spaces = vec![KeyspaceCounts::default(); usize::from(keyspaces)];
        KeyCounter { spaces, horizon: now, grain_log2: 0, since, is_complete: false, expired: 0, damaged_blocks: 0 }
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Counts a key with this expiry. It must not have expired when counting started.
    pub fn add(&mut self, keyspace: Keyspace, expiry: Expiry) {
        self.change(keyspace, expiry, 1);
    }

    fn change(&mut self, keyspace: Keyspace, expiry: Expiry, keys: i64) {
        let grain_log2 = self.grain_log2;
        let Some(space) = self.spaces.get_mut(usize::from(keyspace.0)) else { return };
        let Some(ms) = expiry.unix_ms() else {
            space.persistent += keys;
            return;
        };
        space.add(ms >> grain_log2, ExpiryBucket { keys, sum_ms: i128::from(ms) * i128::from(keys) });
        if space.buckets.len() > BUCKETS_MAX {
            self.coarsen();
        }
    }

    fn coarsen(&mut self) {
        self.grain_log2 += 1;
        self.spaces.iter_mut().for_each(KeyspaceCounts::coarsen);
    }

    /// Updates the counts for a key whose state changes from `before` to `version`.
    fn record_write(
        &mut self,
        keyspace: Keyspace,
        before: Lookup<'_>,
        version: &NewVersion<'_>,
        now: &impl Fn() -> Now,
    ) {
        if let Lookup::Found(value) = before
            && !self.horizon.is_past(value.expiry, value.version)
        {
            self.change(keyspace, value.expiry, -1);
            self.expired += u64::from(!value.expiry.is_never() && now().is_past(value.expiry, value.version));
        }
        if let Op::Put { expiry, .. } = version.op
            && !self.horizon.is_past(expiry, version.ts)
        {
            self.change(keyspace, expiry, 1);
        }
    }

    /// Inserts versions like [`super::insert_all`], and updates the counts. The memtable of
    /// `writer` must be the active one of `state`. Returns false if the counter has become invalid.
    pub fn insert_all<'a>(
        &mut self,
        state: &ReadState,
        writer: &mut MemWriter,
        mut versions: impl Iterator<Item = (Keyspace, &'a [u8], NewVersion<'a>)> + Clone,
        now: impl Fn() -> Now,
    ) -> bool {
        let mut is_known = true;
        loop {
            let mut hashes = [0; PREFETCH_BATCH];
            let mut count = 0;
            for (hash, (keyspace, key, _)) in hashes.iter_mut().zip(versions.clone()) {
                *hash = writer.prefetch_slot(keyspace, key);
                count += 1;
            }
            if count > 1 {
                hashes[..count].iter().for_each(|hash| writer.prefetch_node(*hash));
            }
            // Zip with the hashes first: otherwise a version would be consumed without a hash and
            // lost.
            for (hash, (keyspace, key, version)) in hashes[..count].iter().zip(versions.by_ref()) {
                if is_known && usize::from(keyspace.0) < self.spaces.len() {
                    match state.peek(keyspace, key, *hash) {
                        Some(before) => self.record_write(keyspace, before, &version, &now),
                        None => is_known = false,
                    }
                }
                writer.insert_hashed(*hash, keyspace, key, &version);
            }
            if count < PREFETCH_BATCH {
                return is_known;
            }
        }
    }

    /// Adds the pre-existing keys, counted by `before`. Returns false if `before` does not belong
    /// to this counter or they were already added.
    pub fn complete(&mut self, mut before: KeyCounter) -> bool {
        if self.is_complete || before.since != self.since {
            return false;
        }
        while self.grain_log2 < before.grain_log2 {
            self.coarsen();
        }
        while before.grain_log2 < self.grain_log2 {
            before.coarsen();
        }
        for (space, before) in self.spaces.iter_mut().zip(before.spaces) {
            space.persistent += before.persistent;
            before.buckets.into_iter().for_each(|(at, bucket)| space.add(at, bucket));
        }
        self.is_complete = true;
        true
    }

    /// Records the damage that the count of the pre-existing keys has seen.
    pub fn note_damage(&mut self, tables: &TableSet) {
        self.damaged_blocks = tables.damaged_blocks();
    }

    /// Whether it may count keys that a damaged block has lost since.
    pub fn may_count_lost_keys(&self, tables: &TableSet) -> bool {
        self.is_complete && tables.damaged_blocks() != self.damaged_blocks
    }

    /// Drops expired buckets. Returns false if the clock was set back, which invalidates the
    /// counts.
    pub fn advance(&mut self, now: &Now) -> bool {
        if now.set_backs != self.horizon.set_backs {
            return false;
        }
        let upto = (now.unix_ms + 1) >> self.grain_log2;
        let reached = (upto << self.grain_log2).saturating_sub(1);
        if reached > self.horizon.unix_ms {
            self.horizon.unix_ms = reached;
            for space in &mut self.spaces {
                let left = space.buckets.split_off(&upto);
                for gone in std::mem::replace(&mut space.buckets, left).into_values() {
                    space.expiring.add(gone.negative());
                    self.expired = self.expired.saturating_add_signed(gone.keys);
                }
            }
        }
        true
    }

    /// The counts of a keyspace, if they are known.
    pub fn count(&self, keyspace: Keyspace, now: &Now) -> Option<KeyCount> {
        let is_known = self.is_complete && now.set_backs == self.horizon.set_backs;
        let space = self.spaces.get(usize::from(keyspace.0)).filter(|_| is_known)?;
        let mut expiring = space.expiring;
        // Subtract the keys that have expired since the last `advance`.
        let gone = space.buckets.range(..(now.unix_ms + 1) >> self.grain_log2);
        gone.for_each(|(_, bucket)| expiring.add(bucket.negative()));
        let unsigned = |number: i64| u64::try_from(number).unwrap_or(0);
        let ttl_ms = expiring.sum_ms - i128::from(now.unix_ms) * i128::from(expiring.keys);
        Some(KeyCount {
            keys: unsigned(space.persistent + expiring.keys),
            expiring: unsigned(expiring.keys),
            ttl_ms: u64::try_from(ttl_ms).unwrap_or(0),
        })
    }

    /// The number of keys that expired since the last call.
    pub fn take_expired(&mut self) -> u64 {
        std::mem::take(&mut self.expired)
    }

    pub fn keyspaces(&self) -> u16 {
        self.spaces.len() as u16
    }
}

impl std::ops::AddAssign for KeyCount {
    fn add_assign(&mut self, other: KeyCount) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.ttl_ms = self.ttl_ms.saturating_add(other.ttl_ms);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use corering_base::ids::Kind;
    use proptest::prelude::*;

    use super::*;
    use crate::KeyOrder;
    use crate::table_set::TableSet;

    const SPACES: u16 = 2;

    /// A key, its keyspace (one keyspace is not counted), and its expiry: zero for never, `None`
    /// for a delete.
    type Write = (u8, u16, Option<u64>);

    /// Counts the keys that are live at `now_ms`, those of them with an expiry, and their total
    /// time to live.
    fn counted(model: &BTreeMap<(u16, u8), u64>, keyspace: u16, now_ms: u64) -> (u64, u64, u64) {
        let live = model.iter().filter(|((own, _), expiry)| *own == keyspace && (**expiry == 0 || **expiry > now_ms));
        let expiring: Vec<u64> = live.clone().map(|(_, expiry)| *expiry).filter(|expiry| *expiry > 0).collect();
        (live.count() as u64, expiring.len() as u64, expiring.iter().map(|expiry| expiry - now_ms).sum())
    }

    proptest! {
        /// Uses few keys, so that a batch writes some twice. The memtable is sealed half-way, and
        /// pre-existing keys are counted late.
        #[test]
        fn counts_match_a_full_scan(
            batches in prop::collection::vec(
                prop::collection::vec((0_u8..12, 0..=SPACES, prop::option::of(0_u64..7)), 1..20),
                2..12,
            ),
            begins in 0_usize..4,
            is_coarse: bool,
        ) {
            // The expiries either spread over more than the maximum number of buckets, or fit
            // within it.
            let scale = if is_coarse { 37 } else { 1 };
            let mut writer = MemWriter::new(KeyOrder::Deferred, 7);
            let mut state = ReadState {
                active: Arc::clone(writer.table()),
                sealed: Vec::new(),
                tables: Arc::new(TableSet::default()),
                range_tombstones: Default::default(),
            };
            let mut model = BTreeMap::new();
            let mut tally = None;
            let mut before = None;
            let half = batches.len() / 2;
            for (at, batch) in batches.iter().enumerate() {
                let ts = CommitTs(1 + at as u64);
                if at == half {
                    let next = writer.next(KeyOrder::Deferred);
                    state.sealed.insert(0, std::mem::replace(&mut writer, next).seal());
                    state.active = Arc::clone(writer.table());
                }
                if at == begins.min(batches.len() - 1) {
                    let mut found = KeyCounter::new(SPACES, Now::default(), ts);
                    model.iter().for_each(|((keyspace, _), expiry)| found.add(Keyspace(*keyspace), Expiry(*expiry)));
                    (tally, before) = (Some(KeyCounter::new(SPACES, Now::default(), ts)), Some(found));
                }
                let op = |(_, _, expiry): &Write| match expiry {
                    Some(expiry) => Op::Put { kind: Kind::BYTES, expiry: Expiry(expiry * scale), value: b"" },
                    None => Op::Delete,
                };
                let versions = batch.iter().map(|write| {
                    (Keyspace(write.1), std::slice::from_ref(&write.0), NewVersion { ts, op: op(write) })
                });
                match &mut tally {
                    Some(tally) => prop_assert!(tally.insert_all(&state, &mut writer, versions, Now::default)),
                    None => crate::insert_all(&mut writer, versions),
                }
                for (key, keyspace, expiry) in batch {
                    match expiry {
                        Some(expiry) => model.insert((*keyspace, *key), expiry * scale),
                        None => model.remove(&(*keyspace, *key)),
                    };
                }
            }
            let mut tally = tally.expect("counting has started");
            prop_assert_eq!(tally.count(Keyspace(0), &Now::default()), None);
            prop_assert!(tally.complete(before.clone().expect("counted")));
            prop_assert!(!tally.complete(before.expect("counted")), "once is enough");
            let grain = 1 << tally.grain_log2;
            for now_ms in (0..6 * scale).filter(|ms| (ms + 1).is_multiple_of(grain)) {
                let now = Now::at_ms(now_ms);
                prop_assert!(now_ms % 2 == 0 || tally.advance(&now));
                for keyspace in 0..SPACES {
                    let KeyCount { keys, expiring, ttl_ms } = tally.count(Keyspace(keyspace), &now).expect("the counts are complete");
                    prop_assert_eq!((keys, expiring, ttl_ms), counted(&model, keyspace, now_ms));
                }
            }
            prop_assert_eq!(tally.count(Keyspace(SPACES), &Now::default()), None);
        }
    }
}
