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
pub const HELD_UP_NS: u64 = 100_000_000;

/// The shortest command duration that SLOWLOG, LATENCY or the log may report.
pub fn notable_ns(settings: &Settings) -> u64 {
    let slow_ns = u64::try_from(settings.slowlog_log_slower_than_us).map_or(u64::MAX, |us| us.saturating_mul(1000));
    let late_ns = match settings.latency_monitor_threshold_ms {
        0 => u64::MAX,
        ms => ms.saturating_mul(1_000_000),
    };
    HELD_UP_NS.min(slow_ns).min(late_ns)
}

/// Each power of two is divided into 2^3 equal buckets, so a duration is accurate to an eighth.
const PARTS_BITS: u32 = 3;
const PARTS: usize = 1 << PARTS_BITS;
/// Up to 2^40 ns, which is 18 minutes.
const SPANS: usize = 38 * PARTS;

/// The histogram bucket of a duration.
fn span_of(ns: u64) -> usize {
    if ns < PARTS as u64 {
        return ns as usize;
    }
    let power = ns.ilog2();
    let part = (ns >> (power - PARTS_BITS)) as usize & (PARTS - 1);
    ((power - PARTS_BITS + 1) as usize * PARTS + part).min(SPANS - 1)
}

/// The largest duration in a bucket.
fn end_of(span: usize) -> u64 {
    if span < PARTS {
        return span as u64;
    }
    let power = (span / PARTS) as u32 - 1;
    ((((PARTS + span % PARTS) as u64) + 1) << power) - 1
}

/// The statistics of one command on one thread. Only that thread writes them.
struct Times {
    calls: Counter,
    ns: Counter,
    rejected: Counter,
    failed: Counter,
    spans: [AtomicU32; SPANS],
}

impl Default for Times {
    fn default() -> Times {
        Times {
            calls: Counter::default(),
            ns: Counter::default(),
            rejected: Counter::default(),
            failed: Counter::default(),
            spans: std::array::from_fn(|_| AtomicU32::new(0)),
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
    each: Vec<OnceLock<Box<Times>>>,
    /// Number of polls of this thread's connections.
    turns: Counter,
    /// The poll in which the last command ended, and its end time.
    last_turn: AtomicU64,
    last_ns: AtomicU64,
}

impl CommandTimes {
    pub fn new(commands: usize) -> CommandTimes {
        CommandTimes {
            each: (0..commands).map(|_| OnceLock::new()).collect(),
            turns: Counter::default(),
            last_turn: AtomicU64::new(u64::MAX),
            last_ns: AtomicU64::new(0),
        }
    }
}

impl CommandTimes {
    /// Runs a connection's future and counts its polls.
    pub async fn in_turns<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            self.turns.add(1);
            future.as_mut().poll(context)
        })
        .await
    }

    /// The start time of the command that is about to run.
    pub fn begin(&self) -> u64 {
        if self.last_turn.load(Ordering::Relaxed) == self.turns.get() {
            self.last_ns.load(Ordering::Relaxed)
        } else {
            SystemClock.monotonic_ns()
        }
    }

    pub fn end(&self, began_ns: u64) -> Busy {
        let now_ns = SystemClock.monotonic_ns();
        self.last_turn.store(self.turns.get(), Ordering::Relaxed);
        self.last_ns.store(now_ns, Ordering::Relaxed);
        let all_ns = now_ns.saturating_sub(began_ns);
        Busy { all_ns, longest_ns: all_ns }
    }

    /// Prevents reuse of the last end time, because something other than a command runs now.
    pub fn interrupt(&self) {
        self.last_turn.store(u64::MAX, Ordering::Relaxed);
    }

    fn of(&self, index: u32) -> Option<&Times> {
        self.each.get(index as usize).map(|times| &**times.get_or_init(Box::default))
    }

    #[inline(always)]
    pub fn ran(&self, index: u32, ns: u64, failed: bool) {
        let Some(times) = self.of(index) else { return };
        times.calls.add(1);
        times.ns.add(ns);
        if failed {
            times.failed.add(1);
        }
        let span = &times.spans[span_of(ns)];
        span.store(span.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
    }

    /// Counts a command that was refused before it ran, because of its arguments or missing
    /// authentication.
    pub fn rejected(&self, index: u32) {
        if let Some(times) = self.of(index) {
            times.rejected.add(1);
        }
    }

    /// Counts the failure of a command whose call was already counted.
    pub fn failed(&self, index: u32) {
        if let Some(times) = self.of(index) {
            times.failed.add(1);
        }
    }

    pub fn add_to(&self, sums: &mut BTreeMap<u32, CommandSum>) {
        for (index, times) in self.each.iter().enumerate() {
            let Some(times) = times.get() else { continue };
            let sum = sums.entry(index as u32).or_default();
            sum.calls += times.calls.get();
            sum.ns += times.ns.get();
            sum.rejected += times.rejected.get();
            sum.failed += times.failed.get();
            sum.spans.resize(SPANS, 0);
            for (sum, span) in sum.spans.iter_mut().zip(&times.spans) {
                *sum += u64::from(span.load(Ordering::Relaxed));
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
    spans: Vec<u64>,
}

impl CommandSum {
    pub fn since(mut self, base: &CommandSum) -> CommandSum {
        self.calls = self.calls.saturating_sub(base.calls);
        self.ns = self.ns.saturating_sub(base.ns);
        self.rejected = self.rejected.saturating_sub(base.rejected);
        self.failed = self.failed.saturating_sub(base.failed);
        for (span, base) in self.spans.iter_mut().zip(&base.spans) {
            *span = span.saturating_sub(*base);
        }
        self
    }

    /// Cumulative counts of calls that took up to 1, 2, 4 … microseconds. Omits bounds at which the
    /// count does not grow.
    pub fn up_to_powers_of_two_us(&self) -> Vec<(u64, u64)> {
        let mut steps: Vec<(u64, u64)> = Vec::new();
        let mut seen = 0;
        for (span, count) in self.spans.iter().enumerate().filter(|(_, count)| **count > 0) {
            seen += count;
            let us = end_of(span).div_ceil(1000).next_power_of_two();
            match steps.last_mut() {
                Some(last) if last.0 == us => last.1 = seen,
                _ => steps.push((us, seen)),
            }
        }
        steps
    }

    /// The duration that `percent` percent of the calls did not exceed.
    pub fn percentile_ns(&self, percent: f64) -> u64 {
        let wanted = (self.spans.iter().sum::<u64>() as f64 * percent / 100.0).ceil() as u64;
        let mut seen = 0;
        let found = self.spans.iter().position(|count| {
            seen += count;
            seen >= wanted.max(1)
        });
        found.map_or(0, end_of)
    }
}

/// The time that a command kept its thread busy.
#[derive(Clone, Copy, Default, Debug)]
pub struct Busy {
    pub all_ns: u64,
    /// The longest run without yielding.
    pub longest_ns: u64,
}

impl Busy {
    /// Adds the busy time after a yield.
    pub fn and(self, more: Busy) -> Busy {
        Busy { all_ns: self.all_ns + more.all_ns, longest_ns: self.longest_ns.max(more.longest_ns) }
    }

    /// Measures the busy time of a command that may yield.
    pub async fn of<F: Future>(future: F) -> (F::Output, Busy) {
        let mut busy = Busy::default();
        let mut future = pin!(future);
        let output = poll_fn(|context| {
            let began_ns = SystemClock.monotonic_ns();
            let polled = future.as_mut().poll(context);
            let time_ns = SystemClock.monotonic_ns() - began_ns;
            busy.all_ns += time_ns;
            busy.longest_ns = busy.longest_ns.max(time_ns);
            polled
        });
        let output = output.await;
        (output, busy)
    }
}

/// A slow log entry.
#[derive(Clone, Debug)]
pub struct Slow {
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
pub struct SlowLog(Mutex<(u64, VecDeque<Slow>)>);

impl SlowLog {
    /// The latest `count` entries, newest first.
    pub fn last(&self, count: usize) -> Vec<Slow> {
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

    pub fn push(&self, mut slow: Slow, max: usize) {
        let (next, kept) = &mut *self.0.lock();
        slow.id = *next;
        *next += 1;
        kept.push_front(slow);
        kept.truncate(max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_follow_each_other_without_a_gap() {
        for span in 0..SPANS - 1 {
            assert_eq!(span_of(end_of(span)), span);
            assert_eq!(span_of(end_of(span) + 1), span + 1);
        }
        assert_eq!(span_of(u64::MAX), SPANS - 1);
    }

    #[test]
    fn times_of_all_threads_are_summed() {
        let threads = [CommandTimes::new(4), CommandTimes::new(4)];
        for us in 1..=100 {
            threads[us % 2].ran(3, us as u64 * 1000, us > 90);
        }
        threads[0].rejected(3);
        let mut sums = BTreeMap::new();
        threads.iter().for_each(|thread| thread.add_to(&mut sums));
        let sum = &sums[&3];
        assert_eq!((sums.len(), sum.calls, sum.ns, sum.failed, sum.rejected), (1, 100, 5_050_000, 10, 1));
        for (percent, us) in [(50.0, 50), (99.0, 99), (100.0, 100)] {
            let found = sum.percentile_ns(percent);
            assert!((us * 1000..us * 1125).contains(&found), "{percent}: {found}");
        }
        assert_eq!(sum.up_to_powers_of_two_us().last(), Some(&(128, 100)));
        assert!(sum.up_to_powers_of_two_us().is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1));
        let since = sum.clone().since(sum);
        assert_eq!((since.calls, since.percentile_ns(99.0)), (0, 0));
    }
}
