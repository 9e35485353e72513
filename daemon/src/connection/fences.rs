//! Fences on the threads that serve connections.
//!
//! Guards: once a thread has passed a fence, the writes that it admitted before the fence was requested
//! are visible, or have failed.

use std::sync::atomic::{AtomicU64, Ordering};

use corering_engine::ShardId;

/// The numbers of a thread's last requested fence, and of the last one that it has passed.
#[derive(Default)]
struct ThreadFences {
    requested: AtomicU64,
    passed: AtomicU64,
}

pub struct Fences(Box<[ThreadFences]>);

impl Fences {
    pub fn new(threads: u16) -> Fences {
        Fences((0..threads).map(|_| ThreadFences::default()).collect())
    }

    /// The caller then wakes the thread.
    pub fn request(&self, thread: ShardId) {
        self.0[thread.index()].requested.fetch_add(1, Ordering::SeqCst);
    }

    /// The number of each thread's last requested fence.
    pub fn requested(&self) -> Vec<u64> {
        self.0.iter().map(|thread| thread.requested.load(Ordering::SeqCst)).collect()
    }

    pub fn are_passed(&self, requested: &[u64]) -> bool {
        self.0.iter().zip(requested).all(|(thread, number)| thread.passed.load(Ordering::SeqCst) >= *number)
    }

    /// The number of the thread's last fence, unless it has passed that.
    pub fn pending(&self, thread: ShardId) -> Option<u64> {
        let ThreadFences { requested, passed } = &self.0[thread.index()];
        Some(requested.load(Ordering::SeqCst)).filter(|number| *number > passed.load(Ordering::SeqCst))
    }

    pub fn pass(&self, thread: ShardId, number: u64) {
        self.0[thread.index()].passed.fetch_max(number, Ordering::SeqCst);
    }
}
