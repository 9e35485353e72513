//! Decides when a caller checks that an operation's keys are in memory before it locks their shards.
//!
//! A check costs a second lookup, so a caller whose data is in memory only takes samples.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Every operation is checked until this many checks in a row have found their keys in memory.
const WARM_CHECKS: u32 = 1024;
/// From then on, one operation in this many is checked.
const SAMPLE_INTERVAL: u32 = 61;

/// Concurrent updates may be lost.
#[derive(Default)]
pub struct Probing {
    warm_checks: AtomicU32,
    to_skip: AtomicU32,
}

impl Probing {
    /// Counts an operation, and returns whether to check it.
    #[inline(always)]
    pub fn is_due(&self) -> bool {
        let left = self.to_skip.load(Relaxed);
        self.to_skip.store(left.saturating_sub(1), Relaxed);
        left == 0
    }

    /// Records the result of a check, or that a read has missed.
    pub fn record(&self, is_cold: bool) {
        let warm_checks = if is_cold { 0 } else { self.warm_checks.load(Relaxed).saturating_add(1) };
        self.warm_checks.store(warm_checks, Relaxed);
        self.to_skip.store(if warm_checks < WARM_CHECKS { 0 } else { SAMPLE_INTERVAL - 1 }, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_one_miss_every_operation_is_checked_again() {
        let probing = Probing::default();
        let checks = |commands| (0..commands).filter(|_| probing.is_due()).map(|_| probing.record(false)).count();
        assert_eq!(checks(WARM_CHECKS + 10 * SAMPLE_INTERVAL), WARM_CHECKS as usize + 10);
        probing.record(true);
        assert_eq!(checks(100), 100);
    }
}
