//! A budget: one limit, and what all shards have charged to it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

use corering_base::ids::Keyspace;

use super::CacheLimit;

/// Writers evict once the usage exceeds the limit by this fraction of it.
const OVERRUN_DIVISOR: i64 = 50;
/// The evictor frees this fraction of the limit in addition, so that not every write wakes it.
const HEADROOM_DIVISOR: i64 = 400;
const HEADROOM_BYTES_MAX: i64 = 1 << 20;

/// What one shard has charged for one keyspace.
#[derive(Clone, Copy, Default)]
pub(super) struct Charge {
    pub bytes: i64,
    /// The bytes that the policy does not evict.
    pub pinned_bytes: i64,
    /// The keys that it may evict.
    pub candidates: i64,
    /// Unfinished measurements.
    pub measurements: i64,
}

pub(crate) struct Budget {
    pub limit: CacheLimit,
    pub keyspaces: Vec<Keyspace>,
    pub is_shared: bool,
    /// The evictor has found nothing more to evict.
    pub is_exhausted: AtomicBool,
    bytes: AtomicI64,
    pinned_bytes: AtomicI64,
    candidates: AtomicI64,
    measurements: AtomicI64,
}

impl Budget {
    pub fn own(limit: CacheLimit, keyspace: Keyspace) -> Budget {
        Budget { is_shared: false, ..Budget::shared(limit, vec![keyspace]) }
    }

    pub fn shared(limit: CacheLimit, keyspaces: Vec<Keyspace>) -> Budget {
        let (is_exhausted, bytes, pinned_bytes, candidates, measurements) = Default::default();
        Budget { limit, keyspaces, is_shared: true, is_exhausted, bytes, pinned_bytes, candidates, measurements }
    }

    pub(super) fn replace_charge(&self, old: Charge, new: Charge) {
        for (total, change) in [
            (&self.bytes, new.bytes - old.bytes),
            (&self.pinned_bytes, new.pinned_bytes - old.pinned_bytes),
            (&self.candidates, new.candidates - old.candidates),
            (&self.measurements, new.measurements - old.measurements),
        ] {
            if change != 0 {
                total.fetch_add(change, Relaxed);
            }
        }
    }

    fn limit_bytes(&self) -> i64 {
        self.limit.bytes.min(1 << 62) as i64
    }

    pub fn is_measuring(&self) -> bool {
        self.measurements.load(Relaxed) > 0
    }

    pub fn candidates(&self) -> i64 {
        self.candidates.load(Relaxed)
    }

    pub fn evictable_bytes(&self) -> i64 {
        self.bytes.load(Relaxed) - self.pinned_bytes.load(Relaxed)
    }

    fn excess(&self) -> i64 {
        self.bytes.load(Relaxed) - self.limit_bytes()
    }

    /// Whether the evictor has work.
    pub fn is_exceeded(&self) -> bool {
        self.excess() > 0 && self.bytes_to_evict() > 0
    }

    /// Whether the evictor has fallen behind.
    pub fn is_overrun(&self) -> bool {
        self.excess() > self.limit_bytes() / OVERRUN_DIVISOR
    }

    /// The bytes that an eviction in progress should still free, if positive.
    pub fn bytes_to_evict(&self) -> i64 {
        let headroom = (self.limit_bytes() / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX);
        if self.is_measuring() { 0 } else { (self.excess() + headroom).min(self.evictable_bytes()) }
    }

    /// Whether `growth` more bytes fit, after all possible evictions.
    pub fn admits(&self, growth: i64) -> bool {
        let kept = if self.is_exhausted.load(Relaxed) { &self.bytes } else { &self.pinned_bytes };
        kept.load(Relaxed) + growth <= self.limit_bytes() || self.is_measuring()
    }
}
