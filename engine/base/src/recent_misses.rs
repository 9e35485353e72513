//! Remembers the latest misses of a cache, so that it can admit only what is read again soon (the 2Q policy).

use std::sync::atomic::{AtomicU16, Ordering};

const SLOTS_MAX: u64 = 1 << 22;

/// Fingerprints of what has missed. Each replaces the one before it in its slot.
pub struct RecentMisses(Box<[AtomicU16]>);

impl RecentMisses {
    /// Remembers about `count` misses, in two bytes each.
    pub fn new(count: u64) -> RecentMisses {
        RecentMisses((0..count.clamp(1, SLOTS_MAX)).map(|_| AtomicU16::new(0)).collect())
    }

    /// Records a miss. Returns whether the same hash has missed recently, too.
    pub fn record(&self, hash: u64) -> bool {
        let fingerprint = ((hash >> 48) as u16).max(1);
        self.0[hash as usize % self.0.len()].swap(fingerprint, Ordering::Relaxed) == fingerprint
    }
}
