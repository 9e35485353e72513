//! The figures of INFO that belong to one engine, since its last CONFIG RESETSTAT.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use corering_engine::Engine;
use corering_engine::shard::lock_counts::LockCounts;
use parking_lot::Mutex;

#[derive(Default)]
pub struct EngineStats {
    base_locks: Mutex<LockCounts>,
    base_evicted_keys: AtomicU64,
    /// Counted only in a cluster with several groups.
    pub exec_committed: AtomicU64,
    pub exec_watched: AtomicU64,
}

impl EngineStats {
    pub fn lock_counts(&self, all: &LockCounts) -> LockCounts {
        all.since(&self.base_locks.lock())
    }

    pub fn evicted_keys(&self, engine: &Engine) -> u64 {
        engine.client().evicted_keys().saturating_sub(self.base_evicted_keys.load(Relaxed))
    }

    pub fn reset(&self, engine: &Engine) {
        *self.base_locks.lock() = engine.stats().lock_counts();
        self.base_evicted_keys.store(engine.client().evicted_keys(), Relaxed);
        self.exec_committed.store(0, Relaxed);
        self.exec_watched.store(0, Relaxed);
    }
}
