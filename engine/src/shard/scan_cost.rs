//! Read-triggered compaction: weighs the time that scans lose to several sorted runs against the
//! cost of compacting them.
//!
//! Guards: scans trigger a compaction only once they have lost as much time as it takes. The total
//! cost is then at most twice the offline optimum, for any workload (the ski rental problem: Karlin
//! et al., Competitive Snoopy Caching, 1988).

use std::sync::atomic::{AtomicU64, Ordering};

/// Cost of a scan's initial seek in each extra run.
const SEEK_NS: u64 = 1000;
/// Cost per row of each extra run, including skipping its overwritten versions.
const ROW_NS: u64 = 15;
/// Cost per byte of a compaction: read, merge and write.
const COMPACTION_NS_PER_BYTE: u64 = 3;

pub struct ScanCost {
    lost_ns: AtomicU64,
    /// Estimated cost of the next compaction, or `u64::MAX` if there is nothing to compact.
    compaction_ns: AtomicU64,
}

impl Default for ScanCost {
    fn default() -> ScanCost {
        ScanCost { lost_ns: AtomicU64::new(0), compaction_ns: AtomicU64::new(u64::MAX) }
    }
}

impl ScanCost {
    /// Records a scan of `rows` rows over `runs` runs. Returns `true` if this scan makes the
    /// compaction due.
    pub fn record_scan(&self, rows: u64, runs: usize) -> bool {
        let more = runs.saturating_sub(1) as u64;
        if more == 0 {
            return false;
        }
        let lost = more.saturating_mul(SEEK_NS + rows.saturating_mul(ROW_NS));
        let before = self.lost_ns.fetch_add(lost, Ordering::Relaxed);
        let threshold = self.compaction_ns.load(Ordering::Relaxed);
        before < threshold && before.saturating_add(lost) >= threshold
    }

    /// Sets the cost from the size of the next compaction. Returns `true` if it is already due.
    pub fn set_compaction_bytes(&self, bytes: Option<u64>) -> bool {
        let threshold = bytes.map_or(u64::MAX, |bytes| bytes.saturating_mul(COMPACTION_NS_PER_BYTE));
        self.compaction_ns.store(threshold, Ordering::Relaxed);
        self.lost_ns.load(Ordering::Relaxed) >= threshold
    }

    /// Returns the urgency of the next compaction, from zero up to `max`, which it reaches when it
    /// is due.
    pub fn urgency(&self, max: u32) -> u32 {
        let (lost, threshold) = (self.lost_ns.load(Ordering::Relaxed), self.compaction_ns.load(Ordering::Relaxed));
        let parts = u128::from(lost) * u128::from(max) / u128::from(threshold.max(1));
        u32::try_from(parts).map_or(max, |parts| parts.min(max))
    }

    /// Resets the lost time after a compaction, whatever triggered it.
    pub fn reset(&self) {
        self.lost_ns.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_is_due_when_scans_have_lost_its_cost() {
        let cost = ScanCost::default();
        assert!(!cost.set_compaction_bytes(None) && !cost.record_scan(1 << 20, 4), "there is nothing to compact");
        cost.reset();
        // The compaction costs 12 us. A scan of a hundred rows loses 2.5 us for each run after the
        // first.
        assert!(!cost.set_compaction_bytes(Some(4000)));
        assert!(!cost.record_scan(1 << 20, 1), "one run costs nothing");
        let lost = [3, 3, 3, 3].map(|runs| (cost.record_scan(100, runs), cost.urgency(3)));
        assert_eq!(lost, [(false, 1), (false, 2), (true, 3), (false, 3)]);
        assert!(cost.set_compaction_bytes(Some(4000)) && !cost.set_compaction_bytes(Some(1 << 20)));
        cost.reset();
        assert!(!cost.set_compaction_bytes(Some(4000)));
    }
}
