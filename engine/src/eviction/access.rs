//! The access table: when and how often keys were used, by their hash, in bounded memory.
//!
//! Guards: readers take no lock. Concurrent updates of one bucket may lose or misattribute an
//! access, which only affects the choice of a victim.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use corering_base::prefetch::prefetch;

use super::growing::GrowingTable;
use super::tags;

/// Entries per bucket, which is one cache line.
const WAYS: usize = 5;
/// A partition grows once there are more keys than this per bucket. About 1 % of the keys then have
/// no entry.
const LOAD_MAX: u64 = 2;
/// Log2 of the least and the most buckets of a partition.
const LEVEL_MIN: usize = 10;
const LEVEL_MAX: usize = 22;
/// Log2 of the growth factor. Readers may still use the smaller tables, which add a third.
const GROWTH: usize = 2;
/// Log2 of the nanoseconds in a tick.
const TICK_LOG2: u32 = 16;
/// Each write gets a tick of its own, until the clock is this many ticks ahead of the time.
const TICKS_AHEAD_MAX: u64 = 1024;
/// Counts are halved whenever this many times as many keys were created as exist.
const TURNOVERS_PER_PERIOD: u64 = 8;

const COUNT_MAX: u64 = (1 << 14) - 1;
const RESIDENT: u64 = 1 << 14;
const PERIOD_SHIFT: u32 = 15;
const PERIODS: u64 = 64;
const TICK_SHIFT: u32 = 21;

/// `| tick: 43 | aging period: 6 | resident: 1 | count: 14 |`. An entry that is not resident belongs to
/// a key that may not exist. It keeps the count of an evicted key until its place is needed.
#[derive(Clone, Copy, Default)]
pub(crate) struct Access(u64);

impl Access {
    pub fn tick(self) -> u64 {
        self.0 >> TICK_SHIFT
    }

    pub fn time_ns(self) -> u64 {
        self.tick() << TICK_LOG2
    }

    pub fn count(self) -> u64 {
        self.0 & COUNT_MAX
    }

    /// The count, halved for each period up to that of `clock`.
    #[inline(always)]
    fn count_at(self, clock: u64) -> u64 {
        self.count() >> ((clock >> PERIOD_SHIFT).wrapping_sub(self.0 >> PERIOD_SHIFT) % PERIODS)
    }
}

#[derive(Default)]
#[repr(C, align(64))]
struct Bucket {
    /// The low half of each key's hash, which also selects the bucket.
    tags: [AtomicU32; WAYS],
    accesses: [AtomicU64; WAYS],
}

impl Bucket {
    #[inline(always)]
    fn find(&self, tag: u32) -> Option<&AtomicU64> {
        let [first @ .., _] = &self.tags;
        let way = tags::position(first, tag);
        (self.tags[way].load(Relaxed) == tag).then(|| &self.accesses[way])
    }

    /// Replaces the oldest entry that is not resident, or else the oldest.
    #[inline(never)]
    fn insert(&self, tag: u32, access: u64) {
        let worth = |way: &usize| {
            let access = self.accesses[*way].load(Relaxed);
            (access & RESIDENT, access)
        };
        let way = (0..WAYS).min_by_key(worth).unwrap_or(0);
        self.tags[way].store(tag, Relaxed);
        self.accesses[way].store(access, Relaxed);
    }
}

/// A read or an overwrite that is about to be recorded.
pub(crate) struct PendingUse<'a> {
    bucket: &'a Bucket,
    tag: u32,
    clock: u64,
}

impl PendingUse<'_> {
    /// The key may not exist, so a new entry is not resident.
    #[inline(always)]
    pub fn record(self) {
        let PendingUse { bucket, tag, clock } = self;
        let Some(entry) = bucket.find(tag) else { return bucket.insert(tag, clock | 1) };
        let old = entry.load(Relaxed);
        // Usually the key is resident, its period is the current one, and its count can grow.
        let state = (old ^ clock) % (1 << TICK_SHIFT);
        if (RESIDENT..RESIDENT | COUNT_MAX).contains(&state) {
            return entry.store(clock + state + 1, Relaxed);
        }
        let new = clock | RESIDENT | (Access(old).count_at(clock) + 1).min(COUNT_MAX);
        // The hottest keys have saturated counts, so their cache lines stay shared between cores.
        if new != old {
            entry.store(new, Relaxed);
        }
    }
}

fn copy_entries(old: &[Bucket], new: &[Bucket]) {
    for (tag, access) in old.iter().flat_map(|bucket| bucket.tags.iter().zip(&bucket.accesses)) {
        if let (tag, access @ 1..) = (tag.load(Relaxed), access.load(Relaxed)) {
            new[tag as usize % new.len()].insert(tag, access);
        }
    }
}

pub(crate) struct AccessTable {
    /// Each grows on its own, which bounds the pause.
    partitions: Box<[GrowingTable<Bucket>]>,
    level_max: usize,
    /// The current tick and aging period, in the layout of an [`Access`]. It spares readers a look
    /// at the system clock.
    clock: AtomicU64,
    /// Keys that were created in the current aging period.
    created: AtomicU64,
}

impl AccessTable {
    /// Creates a table with one bucket per partition, until [`AccessTable::reserve`] is called.
    pub fn new(partitions: u16, partition_bytes_max: u64) -> AccessTable {
        let level_max = (partition_bytes_max / size_of::<Bucket>() as u64).max(1).ilog2() as usize;
        AccessTable {
            partitions: (0..partitions).map(|_| GrowingTable::new()).collect(),
            level_max: level_max.clamp(LEVEL_MIN, LEVEL_MAX),
            clock: AtomicU64::new(1 << TICK_SHIFT),
            created: AtomicU64::new(0),
        }
    }

    /// Grows one partition to its share of `keys`, as far as the memory bound allows.
    pub fn reserve(&self, partition: usize, keys: u64) {
        let wanted = (keys / LOAD_MAX / self.partitions.len() as u64).next_power_of_two().ilog2() as usize;
        let level = self.level_max - (self.level_max - wanted.clamp(LEVEL_MIN, self.level_max)) / GROWTH * GROWTH;
        if 1 << level > self.partitions[partition].len() {
            self.partitions[partition].grow_to(level, copy_entries);
        }
    }

    #[inline(always)]
    fn bucket(&self, hash: u64) -> Option<&Bucket> {
        let partition = (u128::from(hash) * self.partitions.len() as u128) >> 64;
        Some(self.partitions.get(partition as usize)?.slot(hash))
    }

    pub fn advance_clock(&self, now_ns: u64) {
        let now = now_ns >> TICK_LOG2;
        let _ = self.clock.try_update(Relaxed, Relaxed, |clock| {
            let tick = Access(clock).tick();
            (tick < now + TICKS_AHEAD_MAX).then(|| clock + (now.saturating_sub(tick).max(1) << TICK_SHIFT))
        });
    }

    /// Prefetches a key's bucket.
    #[inline(always)]
    pub fn begin_use(&self, hash: u64) -> Option<PendingUse<'_>> {
        let bucket = self.bucket(hash)?;
        prefetch(std::ptr::from_ref(bucket).cast());
        Some(PendingUse { bucket, tag: hash as u32, clock: self.clock.load(Relaxed) })
    }

    #[inline(always)]
    pub fn record_use(&self, hash: u64) {
        if let Some(bucket) = self.bucket(hash) {
            PendingUse { bucket, tag: hash as u32, clock: self.clock.load(Relaxed) }.record();
        }
    }

    /// Records a new key, one of `keys`. It and the miss before it count as one access.
    pub fn record_creation(&self, hash: u64, keys: u64) {
        if self.created.fetch_add(1, Relaxed) > TURNOVERS_PER_PERIOD * keys.max(1 << LEVEL_MIN) {
            self.created.store(0, Relaxed);
            // An overflow adds one tick.
            self.clock.fetch_add(1 << PERIOD_SHIFT, Relaxed);
        }
        let Some(bucket) = self.bucket(hash) else { return };
        let clock = self.clock.load(Relaxed);
        match bucket.find(hash as u32) {
            Some(entry) => entry.store(clock | RESIDENT | Access(entry.load(Relaxed)).count_at(clock).max(1), Relaxed),
            None => bucket.insert(hash as u32, clock | RESIDENT | 1),
        }
    }

    pub fn record_removal(&self, hash: u64) {
        if let Some(entry) = self.bucket(hash).and_then(|bucket| bucket.find(hash as u32)) {
            entry.store(entry.load(Relaxed) & !RESIDENT, Relaxed);
        }
    }

    /// Returns a key's entry with its count as of now.
    pub fn get(&self, hash: u64) -> Option<Access> {
        let access = self.bucket(hash)?.find(hash as u32)?.load(Relaxed);
        Some(Access(access & !COUNT_MAX | Access(access).count_at(self.clock.load(Relaxed))))
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::Keyspace;

    use super::*;

    fn hash(key: u64) -> u64 {
        Keyspace::DEFAULT.hash(&key.to_le_bytes(), 0)
    }

    #[test]
    fn the_table_keeps_a_used_key_and_stays_within_its_memory() {
        let table = AccessTable::new(1, 1 << 20);
        for key in 0..200_000 {
            table.reserve(0, key);
            table.advance_clock(key << TICK_LOG2);
            table.record_creation(hash(key), key);
            if key % 100 == 99 {
                table.record_use(hash(0));
            }
        }
        assert_eq!(table.get(hash(0)).map(Access::count), Some(2001));
        assert!(table.partitions[0].allocated_bytes() <= (4 << 20) / 3);
    }

    #[test]
    fn a_count_survives_eviction_and_is_halved_by_turnover() {
        let table = AccessTable::new(1, 0);
        table.reserve(0, 0);
        (0..8).for_each(|_| table.record_use(hash(0)));
        table.record_removal(hash(0));
        table.record_creation(hash(0), 1);
        assert_eq!(table.get(hash(0)).map(Access::count), Some(8));
        for key in 1..10_000 {
            table.record_creation(hash(key), 2);
            table.record_removal(hash(key));
        }
        assert_eq!(table.get(hash(0)).map(Access::count), Some(4));
    }
}
