//! Decides when compaction leaves the disk to point reads that miss the page cache.
//!
//! Guards: readers cannot make the backlog grow without bound. Each memtable that is sealed
//! suspends their priority for a while, and that time doubles whenever it proves too short.

/// Readers keep their priority for this long after a sampled miss.
const MISS_NS: u64 = 100_000_000;
/// The first suspension.
const SUSPENSION_NS: u64 = 500_000_000;

/// What a shard observes when it paces a compaction.
#[derive(Clone, Copy, Default)]
pub(super) struct DiskDemand {
    /// See [`corering_runtime::Fs::read_misses`].
    pub read_misses: u64,
    /// Sorted runs and sealed memtables. Only writes increase their sum.
    pub sources: usize,
}

/// The state since compaction last had nothing to do.
#[derive(Default)]
pub(super) struct ReadPriority {
    last: Option<DiskDemand>,
    missing_until_ns: u64,
    suspended_until_ns: u64,
    /// Readers had priority at some time since the last suspension.
    was_granted: bool,
    doublings: u32,
}

impl ReadPriority {
    /// Whether readers have priority now.
    pub fn applies(&mut self, now_ns: u64, demand: DiskDemand) -> bool {
        let last = self.last.replace(demand).unwrap_or(demand);
        if demand.read_misses != last.read_misses {
            self.missing_until_ns = now_ns + MISS_NS;
        }
        if demand.sources > last.sources {
            self.doublings += u32::from(std::mem::take(&mut self.was_granted));
            let suspension_ns = SUSPENSION_NS.saturating_mul(2_u64.saturating_pow(self.doublings));
            self.suspended_until_ns = now_ns.saturating_add(suspension_ns);
        }
        let applies = (self.suspended_until_ns..self.missing_until_ns).contains(&now_ns);
        self.was_granted |= applies;
        applies
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks of 10 ms, within ten minutes, at which readers have priority.
    fn granted(demand: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
        let mut priority = ReadPriority::default();
        let applies = |tick: &u64| {
            let (read_misses, sources) = demand(*tick);
            priority.applies(tick * 10_000_000, DiskDemand { read_misses, sources: sources as usize })
        };
        (0..60_000).filter(applies).collect()
    }

    #[test]
    fn readers_have_priority_only_while_they_miss() {
        assert_eq!(granted(|tick| (tick.clamp(100, 200), 9)), (101..210).collect::<Vec<_>>());
    }

    #[test]
    fn readers_get_priority_soon_after_a_burst_of_writes() {
        assert_eq!(granted(|tick| (tick.max(100), tick.min(1000) / 20)), (1050..60_000).collect::<Vec<_>>());
    }

    #[test]
    fn steady_writes_end_the_priority_after_a_few_memtables() {
        for period in [30, 100, 1000, 6000] {
            let last = *granted(|tick| (tick, tick / period)).last().unwrap();
            assert!(last / period < 8, "{last} with a memtable every {period} ticks");
        }
    }
}
