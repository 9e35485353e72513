//! Read-triggered compaction: weighs the time that scans lose to several sorted runs against the
//! cost of compacting them.
//!
//! Guards: scans trigger a compaction only once they have lost as much time as it takes. The total
//! cost is then at most twice the offline optimum, for any workload (the ski rental problem: Karlin
//! et al., Competitive Snoopy Caching, 1988).

use std::sync::atomic::{AtomicU64, Ordering};

/// Cost of a scan's initial seek in each extra run.
const LOOK_NS: u64 = 1000;
/// Cost per row of each extra run, including skipping its overwritten versions.
const ROW_NS: u64 = 15;
/// Cost per byte of a compaction: read, merge and write.
const MERGE_NS_PER_BYTE: u64 = 3;

pub struct Toll {
    paid_ns: AtomicU64,
    /// Estimated cost of the next compaction, or `u64::MAX` if there is nothing to compact.
    price_ns: AtomicU64,
}

impl Default for Toll {
    fn default() -> Toll {
        Toll { paid_ns: AtomicU64::new(0), price_ns: AtomicU64::new(u64::MAX) }
    }
}

impl Toll {
    /// Records a scan of `rows` rows over `runs` runs. Returns `true` if this scan makes the
    /// compaction due.
    pub fn pay(&self, rows: u64, runs: usize) -> bool {
        let more = runs.saturating_sub(1) as u64;
        if more == 0 {
            return false;
        }
        let lost = more.saturating_mul(LOOK_NS + rows.saturating_mul(ROW_NS));
        let before = self.paid_ns.fetch_add(lost, Ordering::Relaxed);
        let price = self.price_ns.load(Ordering::Relaxed);
        before < price && before.saturating_add(lost) >= price
    }

    /// Sets the cost from the size of the next compaction. Returns `true` if it is already due.
    pub fn ask(&self, bytes: Option<u64>) -> bool {
        let price = bytes.map_or(u64::MAX, |bytes| bytes.saturating_mul(MERGE_NS_PER_BYTE));
        self.price_ns.store(price, Ordering::Relaxed);
        self.paid_ns.load(Ordering::Relaxed) >= price
    }

    /// Returns the urgency of the next compaction, from zero up to `max`, which it reaches when it
    /// is due.
    pub fn urgency(&self, most: u32) -> u32 {
        let (paid, price) = (self.paid_ns.load(Ordering::Relaxed), self.price_ns.load(Ordering::Relaxed));
        let parts = u128::from(paid) * u128::from(most) / u128::from(price.max(1));
        u32::try_from(parts).map_or(most, |parts| parts.min(most))
    }

    /// Resets the lost time after a compaction, whatever triggered it.
    pub fn spend(&self) {
        self.paid_ns.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_is_due_when_scans_have_lost_what_it_costs() {
        let toll = Toll::default();
        assert!(!toll.ask(None) && !toll.pay(1 << 20, 4), "there is nothing to compact");
        toll.spend();
        // The compaction costs 12 us. A scan of a hundred rows loses 2.5 us for each run after the
        // first.
        assert!(!toll.ask(Some(4000)));
        assert!(!toll.pay(1 << 20, 1), "one run costs nothing");
        let paid = [3, 3, 3, 3].map(|runs| (toll.pay(100, runs), toll.urgency(3)));
        assert_eq!(paid, [(false, 1), (false, 2), (true, 3), (false, 3)]);
        assert!(toll.ask(Some(4000)) && !toll.ask(Some(1 << 20)));
        toll.spend();
        assert!(!toll.ask(Some(4000)));
    }
}
