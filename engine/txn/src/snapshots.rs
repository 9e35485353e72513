//! The registry of open snapshots, so that flushes and compactions keep the versions that they
//! need.
//!
//! Guards: a version that a registered snapshot can read exists as long as the snapshot is
//! registered, even after it expires. A snapshot evaluates expiry at the time of its registration.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use corering_base::fork_safe::Mutex;
use corering_base::ids::{CommitTs, ShardId};
use corering_base::now::Now;
use corering_runtime::Clock;

use super::expiry_delay::ExpiryDelay;
use super::timestamps::Timestamps;

/// The commit up to which a snapshot sees each shard.
#[derive(Clone, Debug)]
enum ReadTimestamps {
    /// The same timestamp on all shards.
    Global(CommitTs),
    /// The watermark of each shard at one instant.
    PerShard(Arc<[CommitTs]>),
}

impl ReadTimestamps {
    #[inline]
    fn at(&self, shard: ShardId) -> CommitTs {
        match self {
            ReadTimestamps::Global(at) => *at,
            ReadTimestamps::PerShard(read_ts) => read_ts[shard.index()],
        }
    }

    fn delays<'a>(&self, delays: impl IntoIterator<Item = &'a ExpiryDelay>, now_ms: u64) -> Vec<(ShardId, u64)> {
        let times = delays
            .into_iter()
            .zip((0..).map(ShardId))
            .map(|(delay, shard)| (shard, delay.time_at(self.at(shard), now_ms)));
        times.filter(|(_, unix_ms)| *unix_ms < now_ms).collect()
    }
}

#[derive(Default)]
struct OpenSnapshots {
    /// Snapshots with one timestamp for all shards.
    global: BTreeMap<CommitTs, SameCommit>,
    /// Snapshots with per-shard timestamps, each with its time in milliseconds since 1970.
    per_shard: HashMap<u64, (Arc<[CommitTs]>, u64)>,
    next: u64,
}

struct SameCommit {
    snapshots: u64,
    /// No later than the time of any of these snapshots.
    earliest_ms: u64,
}

/// All snapshots of one engine.
pub struct Snapshots {
    timestamps: Arc<Timestamps>,
    open: Mutex<OpenSnapshots>,
}

/// A registered snapshot. Dropping it allows old versions to be discarded.
pub struct RegisteredSnapshot {
    read_ts: ReadTimestamps,
    /// Its key among the snapshots with per-shard timestamps.
    id: u64,
    /// The time at which the snapshot evaluates expiry.
    now: Now,
    delays: Vec<(ShardId, u64)>,
    registry: Arc<Snapshots>,
}

impl Snapshots {
    pub fn new(timestamps: Arc<Timestamps>) -> Snapshots {
        Snapshots { timestamps, open: Mutex::new(OpenSnapshots::default()) }
    }

    /// Registers a snapshot of all commits so far. `delays` are those of the shards, in order.
    pub fn register<'a>(
        self: &Arc<Self>,
        clock: &dyn Clock,
        delays: impl IntoIterator<Item = &'a ExpiryDelay>,
    ) -> RegisteredSnapshot {
        let mut open = self.open.lock();
        // Read under the lock: a later listing includes this snapshot, and an earlier one preserved
        // everything up to this timestamp and time.
        let (read_ts, now) = (ReadTimestamps::Global(self.timestamps.last()), clock.now());
        let delays = read_ts.delays(delays, now.unix_ms);
        self.insert(&mut open, read_ts, now, delays)
    }

    /// Registers a snapshot of the currently visible data. `read_ts` returns the watermarks of all
    /// shards at one instant, if it can.
    pub fn register_visible<'a>(
        self: &Arc<Self>,
        clock: &dyn Clock,
        delays: impl IntoIterator<Item = &'a ExpiryDelay>,
        read_ts: impl FnOnce() -> Option<Arc<[CommitTs]>>,
    ) -> Option<RegisteredSnapshot> {
        let mut open = self.open.lock();
        // Read under the lock, for the same reason.
        let (read_ts, now) = (ReadTimestamps::PerShard(read_ts()?), clock.now());
        let delays = read_ts.delays(delays, now.unix_ms);
        Some(self.insert(&mut open, read_ts, now, delays))
    }

    /// Registers another snapshot at the same timestamps as `existing`.
    pub fn register_at(self: &Arc<Self>, existing: &RegisteredSnapshot) -> RegisteredSnapshot {
        self.insert(&mut self.open.lock(), existing.read_ts.clone(), existing.now, existing.delays.clone())
    }

    fn insert(
        self: &Arc<Self>,
        open: &mut OpenSnapshots,
        read_ts: ReadTimestamps,
        now: Now,
        delays: Vec<(ShardId, u64)>,
    ) -> RegisteredSnapshot {
        let earliest_ms = delays.iter().fold(now.unix_ms, |earliest, (_, ms)| earliest.min(*ms));
        let id = open.next;
        match &read_ts {
            ReadTimestamps::Global(at) => {
                let same = open.global.entry(*at).or_insert(SameCommit { snapshots: 0, earliest_ms });
                same.snapshots += 1;
                same.earliest_ms = same.earliest_ms.min(earliest_ms);
            }
            ReadTimestamps::PerShard(each) => {
                open.next += 1;
                open.per_shard.insert(id, (Arc::clone(each), earliest_ms));
            }
        }
        RegisteredSnapshot { read_ts, id, now, delays, registry: Arc::clone(self) }
    }

    /// Returns the timestamps of the open snapshots on a shard, in ascending order. A snapshot
    /// registered after this call is at or above every commit that is visible there now.
    pub fn list(&self, shard: ShardId) -> Vec<CommitTs> {
        let open = self.open.lock();
        let mut all: Vec<CommitTs> = open.global.keys().copied().collect();
        all.extend(open.per_shard.values().map(|(read_ts, _)| read_ts[shard.index()]));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The time by which compaction may drop expired values: what has expired by then has expired
    /// for every snapshot. `now` was read before this call, so it is no later than the time of a
    /// snapshot that is registered afterwards.
    pub fn expiry_horizon(&self, now: Now) -> Now {
        let open = self.open.lock();
        let times = open.global.values().map(|same| same.earliest_ms).chain(open.per_shard.values().map(|(_, ms)| *ms));
        // Ignore backward clock jumps: a snapshot that is older than a jump does not know of it.
        times.min().map_or(now, |earliest_ms| Now::at_ms(earliest_ms.min(now.unix_ms)))
    }

    pub fn count(&self) -> u64 {
        let open = self.open.lock();
        open.global.values().map(|same| same.snapshots).sum::<u64>() + open.per_shard.len() as u64
    }
}

impl RegisteredSnapshot {
    /// The time at which the snapshot evaluates expiry.
    pub fn now(&self) -> Now {
        self.now
    }

    /// The commit up to which the snapshot sees `shard`.
    pub fn at(&self, shard: ShardId) -> CommitTs {
        self.read_ts.at(shard)
    }

    /// The shards on which it evaluates expiry at an earlier time, with that time.
    #[inline]
    pub fn delays(&self) -> &[(ShardId, u64)] {
        &self.delays
    }

    /// The time at which it evaluates expiry on `shard`.
    pub fn now_in(&self, shard: ShardId) -> Now {
        let delay = self.delays.iter().find(|(delayed, _)| *delayed == shard);
        delay.map_or(self.now, |(_, unix_ms)| Now { unix_ms: *unix_ms, ..self.now })
    }

    /// The newest commit that it may see.
    #[inline]
    pub fn newest(&self) -> CommitTs {
        match &self.read_ts {
            ReadTimestamps::Global(at) => *at,
            ReadTimestamps::PerShard(read_ts) => read_ts.iter().copied().max().unwrap_or_default(),
        }
    }
}

impl Drop for RegisteredSnapshot {
    fn drop(&mut self) {
        let mut open = self.registry.open.lock();
        match &self.read_ts {
            ReadTimestamps::Global(at) => {
                if let Entry::Occupied(mut same) = open.global.entry(*at) {
                    same.get_mut().snapshots -= 1;
                    if same.get().snapshots == 0 {
                        same.remove();
                    }
                }
            }
            ReadTimestamps::PerShard(_) => {
                open.per_shard.remove(&self.id);
            }
        }
    }
}
