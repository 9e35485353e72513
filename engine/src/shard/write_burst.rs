//! Detects sustained heavy writes. During such a burst a shard flushes several memtables at once and
//! compacts later, which halves its write amplification at the cost of more sorted runs.

use std::time::Duration;

/// A burst begins after this many bytes, and lasts while memtables fill at the rate below.
const BURST_BYTES: u64 = 64 << 20;
const BYTES_PER_SECOND_MIN: u64 = 16 << 20;

#[derive(Default)]
pub(super) struct WriteBurst {
    /// The bytes of the memtables that have filled in time, one after the other.
    bytes: u64,
    /// When the next one must be full.
    deadline_ns: u64,
}

impl WriteBurst {
    pub fn record_full_memtable(&mut self, now_ns: u64, bytes: u64) {
        self.bytes = bytes + if now_ns < self.deadline_ns { self.bytes } else { 0 };
        self.deadline_ns =
            now_ns + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN as f64).as_nanos() as u64;
    }

    /// How long the burst lasts unless another memtable fills. `None` if there is none.
    pub fn time_left(&self, now_ns: u64) -> Option<Duration> {
        (self.bytes > BURST_BYTES && now_ns < self.deadline_ns).then(|| Duration::from_nanos(self.deadline_ns - now_ns))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fast_and_sustained_writes_are_a_burst() {
        let bursts = |interval_ms: u64| {
            let mut burst = WriteBurst::default();
            let fill = |at: u64| {
                burst.record_full_memtable(at * interval_ms * 1_000_000, 16 << 20);
                burst.time_left(at * interval_ms * 1_000_000)
            };
            (1..=10).filter_map(fill).collect::<Vec<_>>()
        };
        assert_eq!(bursts(900), [Duration::from_secs(1); 6]);
        assert_eq!(bursts(1_100), []);
    }
}
