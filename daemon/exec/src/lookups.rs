//! Keyspace hit and miss counters of one thread's connections.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::counter::Counter;

/// Misses, then hits.
#[derive(Default)]
pub struct Lookups {
    in_place: [Counter; 2],
    in_operations: [AtomicU64; 2],
}

impl Lookups {
    /// Only the connections' own thread may call this.
    #[inline]
    pub fn count(&self, found: bool) {
        self.in_place[usize::from(found)].add(1);
    }

    /// Counts a read inside an atomic operation, which any thread may run.
    pub fn count_in_operation(&self, found: bool) {
        self.in_operations[usize::from(found)].fetch_add(1, Ordering::Relaxed);
    }

    pub fn total(&self, found: bool) -> u64 {
        self.in_place[usize::from(found)].get() + self.in_operations[usize::from(found)].load(Ordering::Relaxed)
    }
}
