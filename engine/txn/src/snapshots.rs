//! The registry of open snapshots, so that flushes and compactions keep the versions that they
//! need.
//!
//! Guards: a version that a registered snapshot can read exists as long as the snapshot is
//! registered, even after it expires. A snapshot evaluates expiry at the time of its registration.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use corering_base::ids::{CommitTs, ShardId};
use corering_base::now::Now;
use corering_runtime::Clock;
use parking_lot::Mutex;

use super::timestamps::Timestamps;

/// The commit up to which a snapshot sees each shard.
#[derive(Clone, Debug)]
enum Marks {
    /// The same timestamp on all shards.
    One(CommitTs),
    /// The watermark of each shard at one instant.
    Each(Arc<[CommitTs]>),
}

#[derive(Default)]
struct InUse {
    /// Snapshots with one timestamp for all shards.
    one: BTreeMap<CommitTs, SameCommit>,
    /// Snapshots with per-shard timestamps, each with its time in milliseconds since 1970.
    each: HashMap<u64, (Arc<[CommitTs]>, u64)>,
    next: u64,
}

struct SameCommit {
    views: u64,
    /// No later than the time of any of these snapshots.
    earliest_ms: u64,
}

/// All snapshots of one engine.
pub struct Snapshots {
    timestamps: Arc<Timestamps>,
    in_use: Mutex<InUse>,
}

/// A registered snapshot. Dropping it allows old versions to be discarded.
pub struct Registered {
    marks: Marks,
    /// Its key among the snapshots with per-shard timestamps.
    place: u64,
    /// The time at which the snapshot evaluates expiry.
    now: Now,
    registry: Arc<Snapshots>,
}

impl Snapshots {
    pub fn new(timestamps: Arc<Timestamps>) -> Snapshots {
        Snapshots { timestamps, in_use: Mutex::new(InUse::default()) }
    }

    /// Registers a snapshot of all commits so far.
    pub fn register(self: &Arc<Self>, clock: &dyn Clock) -> Registered {
        let mut in_use = self.in_use.lock();
        // Read under the lock: a later listing includes this snapshot, and an earlier one preserved
        // everything up to this timestamp and time.
        let at = self.timestamps.last();
        self.insert(&mut in_use, Marks::One(at), clock.now())
    }

    /// Registers a snapshot of the currently visible data. `read_ts` returns the watermarks of all
    /// shards at one instant, if it can.
    pub fn register_visible(
        self: &Arc<Self>,
        clock: &dyn Clock,
        marks: impl FnOnce() -> Option<Arc<[CommitTs]>>,
    ) -> Option<Registered> {
        let mut in_use = self.in_use.lock();
        // Read under the lock, for the same reason.
        let marks = marks()?;
        Some(self.insert(&mut in_use, Marks::Each(marks), clock.now()))
    }

    /// Registers another snapshot at the same timestamps as `existing`.
    pub fn register_at(self: &Arc<Self>, held: &Registered) -> Registered {
        self.insert(&mut self.in_use.lock(), held.marks.clone(), held.now)
    }

    fn insert(self: &Arc<Self>, in_use: &mut InUse, marks: Marks, now: Now) -> Registered {
        let place = in_use.next;
        match &marks {
            Marks::One(at) => {
                let same = in_use.one.entry(*at).or_insert(SameCommit { views: 0, earliest_ms: now.unix_ms });
                same.views += 1;
                same.earliest_ms = same.earliest_ms.min(now.unix_ms);
            }
            Marks::Each(each) => {
                in_use.next += 1;
                in_use.each.insert(place, (Arc::clone(each), now.unix_ms));
            }
        }
        Registered { marks, place, now, registry: Arc::clone(self) }
    }

    /// Returns the timestamps of the open snapshots on a shard, in ascending order. A snapshot
    /// registered after this call is at or above every commit that is visible there now.
    pub fn list(&self, shard: ShardId) -> Vec<CommitTs> {
        let in_use = self.in_use.lock();
        let mut all: Vec<CommitTs> = in_use.one.keys().copied().collect();
        all.extend(in_use.each.values().map(|(marks, _)| marks[shard.index()]));
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The time by which compaction may drop expired values: what has expired by then has expired
    /// for every snapshot. `now` was read before this call, so it is no later than the time of a
    /// snapshot that is registered afterwards.
    pub fn expiry_horizon(&self, now: Now) -> Now {
        let in_use = self.in_use.lock();
        let times = in_use.one.values().map(|same| same.earliest_ms).chain(in_use.each.values().map(|(_, ms)| *ms));
        // Ignore backward clock jumps: a snapshot that is older than a jump does not know of it.
        times.min().map_or(now, |earliest_ms| Now::at_ms(earliest_ms.min(now.unix_ms)))
    }

    pub fn count(&self) -> u64 {
        let in_use = self.in_use.lock();
        in_use.one.values().map(|same| same.views).sum::<u64>() + in_use.each.len() as u64
    }
}

impl Registered {
    /// The time at which the snapshot evaluates expiry.
    pub fn now(&self) -> Now {
        self.now
    }

    /// The commit up to which the snapshot sees `shard`.
    pub fn at(&self, shard: ShardId) -> CommitTs {
        match &self.marks {
            Marks::One(at) => *at,
            Marks::Each(marks) => marks[shard.index()],
        }
    }

    /// The newest commit that it may see.
    pub fn newest(&self) -> CommitTs {
        match &self.marks {
            Marks::One(at) => *at,
            Marks::Each(marks) => marks.iter().copied().max().unwrap_or_default(),
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut in_use = self.registry.in_use.lock();
        match &self.marks {
            Marks::One(at) => {
                if let Some(same) = in_use.one.get_mut(at) {
                    same.views -= 1;
                    if same.views == 0 {
                        in_use.one.remove(at);
                    }
                }
            }
            Marks::Each(_) => {
                in_use.each.remove(&self.place);
            }
        }
    }
}
