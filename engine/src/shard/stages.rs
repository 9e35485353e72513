//! Write latency histograms by stage. They are always enabled.
//!
//! Guards: the overhead is negligible. The clock is read for every flush and every inbox hop, which
//! take microseconds, and for one in [`SAMPLED`] executed writes, which is a representative sample.

use hdrhistogram::Histogram;

/// One in this many writes is timed.
pub const SAMPLED: u64 = 32;
/// Longer times are clamped to this.
const MAX_NS: u64 = 100_000_000_000;

/// A stage of a write's latency.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// From the inbox to the shard's core. Only for writes that their caller could not execute.
    Hopped,
    /// Execution: the append to the log batch and the insert into the memtable.
    Appended,
    /// From execution to the start of the flush that makes the write durable. Only for writes that
    /// wait for it.
    Queued,
    /// One log flush: write and sync.
    Durable,
    /// From the end of execution until the write is visible and acknowledged. Only for writes that
    /// wait for the disk.
    Applied,
}

impl Stage {
    pub const ALL: [Stage; 5] = [Stage::Hopped, Stage::Appended, Stage::Queued, Stage::Durable, Stage::Applied];

    pub fn name(self) -> &'static str {
        match self {
            Stage::Hopped => "hopped",
            Stage::Appended => "appended",
            Stage::Queued => "queued",
            Stage::Durable => "durable",
            Stage::Applied => "applied",
        }
    }
}

/// Latency histograms in nanoseconds, one for each stage.
#[derive(Clone, Debug)]
pub struct Stages {
    histograms: [Histogram<u64>; 5],
    /// Start time of the flush in progress, for the log and for the journal.
    began_ns: [u64; 2],
    /// Start time of the flush that finished last.
    last_began_ns: u64,
}

/// The paths by which writes become durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum By {
    Log,
    Journal,
}

impl Default for Stages {
    fn default() -> Stages {
        let new = || Histogram::new_with_bounds(1, MAX_NS, 2).expect("the histogram bounds are valid");
        Stages { histograms: std::array::from_fn(|_| new()), began_ns: [0; 2], last_began_ns: 0 }
    }
}

/// The latency summary of one stage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageTimes {
    pub count: u64,
    pub p50_ns: u64,
    pub p99_ns: u64,
    pub p999_ns: u64,
    pub max_ns: u64,
}

impl Stages {
    pub fn record(&mut self, stage: Stage, ns: u64) {
        self.histograms[stage as usize].saturating_record(ns.max(1));
    }

    pub fn flush_begins(&mut self, by: By, now_ns: u64) {
        self.began_ns[by as usize] = now_ns;
    }

    /// Records the end of a flush. [`Stages::answered`] is called next for the writes that it
    /// served.
    pub fn flush_ends(&mut self, by: By, now_ns: u64) {
        self.last_began_ns = self.began_ns[by as usize];
        self.record(Stage::Durable, now_ns.saturating_sub(self.last_began_ns));
    }

    /// Records the acknowledgement of a write that has been queued since `since_ns`.
    pub fn answered(&mut self, since_ns: u64, now_ns: u64) {
        self.record(Stage::Queued, self.last_began_ns.saturating_sub(since_ns));
        self.record(Stage::Applied, now_ns.saturating_sub(since_ns));
    }

    pub fn add(&mut self, other: &Stages) {
        for (each, other) in self.histograms.iter_mut().zip(&other.histograms) {
            each.add(other).expect("the histograms have the same bounds");
        }
    }

    /// Returns the cumulative count for each of the ascending bounds, the total count, and the sum
    /// in nanoseconds.
    pub fn up_to(&self, stage: Stage, bounds_ns: &[u64]) -> (Vec<u64>, u64, f64) {
        let each = &self.histograms[stage as usize];
        let counts = bounds_ns.iter().map(|bound| each.count_between(0, *bound)).collect();
        (counts, each.len(), each.mean() * each.len() as f64)
    }

    pub fn times(&self, stage: Stage) -> StageTimes {
        let each = &self.histograms[stage as usize];
        let at = |quantile| each.value_at_quantile(quantile);
        StageTimes { count: each.len(), p50_ns: at(0.5), p99_ns: at(0.99), p999_ns: at(0.999), max_ns: each.max() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_a_flush_and_its_waiters() {
        let mut stages = Stages::default();
        stages.flush_begins(By::Journal, 1_000_000);
        stages.flush_begins(By::Log, 1_020_000);
        stages.flush_ends(By::Journal, 1_030_000);
        // One write arrived before the flush started. The other arrived during it, and waits for
        // the next.
        stages.answered(990_000, 1_030_000);
        stages.answered(1_010_000, 1_060_000);
        let near = |stage, ns: u64| {
            let times = stages.times(stage);
            assert!(times.max_ns.abs_diff(ns) <= ns / 100, "{stage:?}: {times:?}");
            times.count
        };
        assert_eq!(near(Stage::Durable, 30_000), 1);
        assert_eq!(near(Stage::Queued, 10_000), 2);
        assert_eq!(near(Stage::Applied, 50_000), 2);
        let (counts, count, sum_ns) = stages.up_to(Stage::Applied, &[1_000, 45_000, 1_000_000]);
        assert_eq!((counts, count), (vec![0, 1, 2], 2));
        assert!((sum_ns - 90_000.0).abs() < 1_000.0, "{sum_ns}");
        let mut both = Stages::default();
        both.add(&stages);
        both.add(&stages);
        assert_eq!(both.times(Stage::Applied).count, 4);
        assert_eq!(both.times(Stage::Hopped), StageTimes::default());
    }
}
