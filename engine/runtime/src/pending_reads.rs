//! Counts the reads that wait for a disk, so that a monitor can tell when one hangs.
//!
//! Readers take no lock and read no clock. The monitor starts a new generation, and the reads of the
//! older one must then end, as in a grace period of RCU.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

/// See [`Fs::pending_reads`](crate::Fs::pending_reads). It serves one monitor.
#[derive(Default)]
pub struct PendingReads {
    generation: AtomicBool,
    counts: [AtomicU32; 2],
}

/// The read is pending until this is dropped.
pub struct PendingRead {
    reads: Arc<PendingReads>,
    generation: usize,
}

impl PendingReads {
    pub fn begin(self: &Arc<Self>) -> PendingRead {
        let generation = usize::from(self.generation.load(Relaxed));
        self.counts[generation].fetch_add(1, Relaxed);
        PendingRead { reads: Arc::clone(self), generation }
    }

    /// Makes the pending reads the older ones, unless there still are some.
    pub fn start_generation(&self) {
        if !self.has_older() {
            self.generation.fetch_not(Relaxed);
        }
    }

    pub fn has_older(&self) -> bool {
        self.counts[usize::from(!self.generation.load(Relaxed))].load(Relaxed) > 0
    }
}

impl Drop for PendingRead {
    fn drop(&mut self) {
        self.reads.counts[self.generation].fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_read_that_outlasts_its_generation_is_older() {
        let reads = Arc::<PendingReads>::default();
        let hanging = reads.begin();
        assert!(!reads.has_older());
        for _ in 0..3 {
            reads.start_generation();
            drop(reads.begin());
            assert!(reads.has_older());
        }
        let _newer = reads.begin();
        drop(hanging);
        assert!(!reads.has_older());
    }
}
