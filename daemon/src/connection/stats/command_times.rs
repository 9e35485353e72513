//! Per-command call counts, latency histograms and failures, for INFO, SLOWLOG and Prometheus.
//!
//! Guards: only the time in which a command keeps its thread busy is counted, not waits for an
//! element, a lock or the disk. Commands inside EXEC and scripts are counted individually, and
//! again as part of the enclosing command.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use corering_engine::runtime::Clock;
use corering_engine::runtime::host::SystemClock;
use corering_exec::config::Settings;
use corering_exec::counter::Counter;
use futures_lite::future::poll_fn;
use parking_lot::Mutex;

/// A command that runs this long without yielding has stalled the thread's other clients.
pub const STALL_NS: u64 = 100_000_000;

/// The shortest command duration that SLOWLOG, LATENCY or the log may report.
pub fn slow_threshold_ns(settings: &Settings) -> u64 {
    let slow_ns = u64::try_from(settings.slowlog_log_slower_than_us).map_or(u64::MAX, |us| us.saturating_mul(1000));
    let latency_ns = match settings.latency_monitor_threshold_ms {
        0 => u64::MAX,
        ms => ms.saturating_mul(1_000_000),
    };
    STALL_NS.min(slow_ns).min(latency_ns)
}

/// Each power of two is divided into 2^3 equal buckets, so a duration is accurate to an eighth.
const SUB_BUCKET_BITS: u32 = 3;
const SUB_BUCKETS: usize = 1 << SUB_BUCKET_BITS;
/// Up to 2^40 ns, which is 18 minutes.
const BUCKETS: usize = 38 * SUB_BUCKETS;

/// The histogram bucket of a duration.
fn bucket_of(ns: u64) -> usize {
    if ns < SUB_BUCKETS as u64 {
        return ns as usize;
    }
    let power = ns.ilog2();
    let sub_bucket = (ns >> (power - SUB_BUCKET_BITS)) as usize & (SUB_BUCKETS - 1);
    ((power - SUB_BUCKET_BITS + 1) as usize * SUB_BUCKETS + sub_bucket).min(BUCKETS - 1)
}

/// The largest duration in a bucket.
fn bucket_max(bucket: usize) -> u64 {
    if bucket < SUB_BUCKETS {
        return bucket as u64;
    }
    let power = (bucket / SUB_BUCKETS) as u32 - 1;
    ((((SUB_BUCKETS + bucket % SUB_BUCKETS) as u64) + 1) << power) - 1
}

/// The statistics of one command on one thread. Only that thread writes them.
struct CommandCounters {
    calls: Counter,
    ns: Counter,
    rejected: Counter,
    failed: Counter,
    buckets: [AtomicU32; BUCKETS],
}

impl Default for CommandCounters {
    fn default() -> CommandCounters {
        CommandCounters {
            calls: Counter::default(),
            ns: Counter::default(),
            rejected: Counter::default(),
            failed: Counter::default(),
            buckets: std::array::from_fn(|_| AtomicU32::new(0)),
        }
    }
}

/// One thread's command statistics.
///
/// Reading the clock costs a noticeable part of a short command. Pipelined commands run back to
/// back, so the end time of one is reused as the start time of the next, unless another task ran in
/// between.
pub struct CommandTimes {
    /// Indexed like the command table.
    by_command: Vec<OnceLock<Box<CommandCounters>>>,
    /// Number of polls of this thread's connections.
    polls: Counter,
    /// The poll in which the last command ended, and its end time.
    last_poll: AtomicU64,
    last_ns: AtomicU64,
}

impl CommandTimes {
    pub fn new(commands: usize) -> CommandTimes {
        CommandTimes {
            by_command: (0..commands).map(|_| OnceLock::new()).collect(),
            polls: Counter::default(),
            last_poll: AtomicU64::new(u64::MAX),
            last_ns: AtomicU64::new(0),
        }
    }
}

impl CommandTimes {
    /// Runs a connection's future and counts its polls.
    pub async fn count_polls<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            self.polls.add(1);
            future.as_mut().poll(context)
        })
        .await
    }

    /// The start time of the command that is about to run.
    pub fn begin(&self) -> u64 {
        if self.last_poll.load(Ordering::Relaxed) == self.polls.get() {
            self.last_ns.load(Ordering::Relaxed)
        } else {
            SystemClock.monotonic_ns()
        }
    }

    pub fn end(&self, started_ns: u64) -> BusyTime {
        let now_ns = SystemClock.monotonic_ns();
        self.last_poll.store(self.polls.get(), Ordering::Relaxed);
        self.last_ns.store(now_ns, Ordering::Relaxed);
        let total_ns = now_ns.saturating_sub(started_ns);
        BusyTime { total_ns, longest_ns: total_ns }
    }

    /// Prevents reuse of the last end time, because something other than a command runs now.
    pub fn interrupt(&self) {
        self.last_poll.store(u64::MAX, Ordering::Relaxed);
    }

    fn counters(&self, index: u32) -> Option<&CommandCounters> {
        self.by_command.get(index as usize).map(|counters| &**counters.get_or_init(Box::default))
    }

    #[inline(always)]
    pub fn record_call(&self, index: u32, ns: u64, failed: bool) {
        let Some(counters) = self.counters(index) else { return };
        counters.calls.add(1);
        counters.ns.add(ns);
        if failed {
            counters.failed.add(1);
        }
        let bucket = &counters.buckets[bucket_of(ns)];
        bucket.store(bucket.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    /// Counts a command that was refused before it ran, because of its arguments or missing
    /// authentication.
    pub fn record_rejected(&self, index: u32) {
        if let Some(counters) = self.counters(index) {
            counters.rejected.add(1);
        }
    }

    /// Counts the failure of a command whose call was already counted.
    pub fn record_failed(&self, index: u32) {
        if let Some(counters) = self.counters(index) {
            counters.failed.add(1);
        }
    }

    pub fn add_to(&self, sums: &mut BTreeMap<u32, CommandSum>) {
        for (index, counters) in self.by_command.iter().enumerate() {
            let Some(counters) = counters.get() else { continue };
            let sum = sums.entry(index as u32).or_default();
            sum.calls += counters.calls.get();
            sum.ns += counters.ns.get();
            sum.rejected += counters.rejected.get();
            sum.failed += counters.failed.get();
            sum.buckets.resize(BUCKETS, 0);
            for (sum, bucket) in sum.buckets.iter_mut().zip(&counters.buckets) {
                *sum += u64::from(bucket.load(Ordering::Relaxed));
            }
        }
    }
}

/// One command's statistics, summed over all threads.
#[derive(Clone, Default, Debug)]
pub struct CommandSum {
    pub calls: u64,
    pub ns: u64,
    pub rejected: u64,
    pub failed: u64,
    buckets: Vec<u64>,
}

impl CommandSum {
    pub fn merge(mut self, other: &CommandSum) -> CommandSum {
        self.calls += other.calls;
        self.ns += other.ns;
        self.rejected += other.rejected;
        self.failed += other.failed;
        self.buckets.resize(BUCKETS, 0);
        self.buckets.iter_mut().zip(&other.buckets).for_each(|(bucket, other)| *bucket += other);
        self
    }

    pub fn since(mut self, base: &CommandSum) -> CommandSum {
        self.calls = self.calls.saturating_sub(base.calls);
        self.ns = self.ns.saturating_sub(base.ns);
        self.rejected = self.rejected.saturating_sub(base.rejected);
        self.failed = self.failed.saturating_sub(base.failed);
        for (bucket, base) in self.buckets.iter_mut().zip(&base.buckets) {
            *bucket = bucket.saturating_sub(*base);
        }
        self
    }

    /// Cumulative counts of calls that took up to 1, 2, 4 … microseconds. Omits bounds at which the
    /// count does not grow.
    pub fn cumulative_histogram_us(&self) -> Vec<(u64, u64)> {
        let mut points: Vec<(u64, u64)> = Vec::new();
        let mut seen = 0;
        for (bucket, count) in self.buckets.iter().enumerate().filter(|(_, count)| **count > 0) {
            seen += count;
            let us = bucket_max(bucket).div_ceil(1000).next_power_of_two();
            match points.last_mut() {
                Some(last) if last.0 == us => last.1 = seen,
                _ => points.push((us, seen)),
            }
        }
        points
    }

    /// The duration that `percent` percent of the calls did not exceed.
    pub fn percentile_ns(&self, percent: f64) -> u64 {
        let wanted = (self.buckets.iter().sum::<u64>() as f64 * percent / 100.0).ceil() as u64;
        let mut seen = 0;
        let found = self.buckets.iter().position(|count| {
            seen += count;
            seen >= wanted.max(1)
        });
        found.map_or(0, bucket_max)
    }
}

/// The time that a command kept its thread busy.
#[derive(Clone, Copy, Default, Debug)]
pub struct BusyTime {
    pub total_ns: u64,
    /// The longest run without yielding.
    pub longest_ns: u64,
}

impl BusyTime {
    /// Adds the busy time after a yield.
    pub fn plus(self, more: BusyTime) -> BusyTime {
        BusyTime { total_ns: self.total_ns + more.total_ns, longest_ns: self.longest_ns.max(more.longest_ns) }
    }

    /// Measures the busy time of a command that may yield.
    pub async fn measure<F: Future>(future: F) -> (F::Output, BusyTime) {
        let mut busy = BusyTime::default();
        let mut future = pin!(future);
        let output = poll_fn(|context| {
            let started_ns = SystemClock.monotonic_ns();
            let polled = future.as_mut().poll(context);
            let time_ns = SystemClock.monotonic_ns() - started_ns;
            busy.total_ns += time_ns;
            busy.longest_ns = busy.longest_ns.max(time_ns);
            polled
        });
        let output = output.await;
        (output, busy)
    }
}

/// A slow log entry.
#[derive(Clone, Debug)]
pub struct SlowLogEntry {
    pub id: u64,
    pub unix_s: u64,
    pub us: u64,
    pub args: Vec<Vec<u8>>,
    pub address: String,
    pub name: Vec<u8>,
}

/// Maximum number of arguments kept per command, and maximum bytes of each.
pub const SLOW_ARGS_MAX: usize = 32;
pub const SLOW_ARG_BYTES_MAX: usize = 128;

#[derive(Default)]
pub struct SlowLog(Mutex<(u64, VecDeque<SlowLogEntry>)>);

impl SlowLog {
    /// The latest `count` entries, newest first.
    pub fn last(&self, count: usize) -> Vec<SlowLogEntry> {
        self.0.lock().1.iter().take(count).cloned().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn len(&self) -> usize {
        self.0.lock().1.len()
    }

    pub fn clear(&self) {
        self.0.lock().1.clear();
    }

    pub fn push(&self, mut entry: SlowLogEntry, max: usize) {
        let (next, entries) = &mut *self.0.lock();
        entry.id = *next;
        *next += 1;
        entries.push_front(entry);
        entries.truncate(max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        for bucket in 0..BUCKETS - 1 {
            assert_eq!(bucket_of(bucket_max(bucket)), bucket);
            assert_eq!(bucket_of(bucket_max(bucket) + 1), bucket + 1);
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn times_of_all_threads_are_summed() {
        let threads = [CommandTimes::new(4), CommandTimes::new(4)];
        for us in 1..=100 {
            threads[us % 2].record_call(3, us as u64 * 1000, us > 90);
        }
        threads[0].record_rejected(3);
        let mut sums = BTreeMap::new();
        threads.iter().for_each(|thread| thread.add_to(&mut sums));
        let sum = &sums[&3];
        assert_eq!((sums.len(), sum.calls, sum.ns, sum.failed, sum.rejected), (1, 100, 5_050_000, 10, 1));
        for (percent, us) in [(50.0, 50), (99.0, 99), (100.0, 100)] {
            let found = sum.percentile_ns(percent);
            assert!((us * 1000..us * 1125).contains(&found), "{percent}: {found}");
        }
        assert_eq!(sum.cumulative_histogram_us().last(), Some(&(128, 100)));
        assert!(sum.cumulative_histogram_us().is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1));
        let since = sum.clone().since(sum);
        assert_eq!((since.calls, since.percentile_ns(99.0)), (0, 0));
    }
}
