//! Open-loop load generator: operations start at a constant rate, and latency is measured from
//! their scheduled start.
//!
//! Guards: a slow reply neither delays nor hides later operations (no coordinated omission). Start
//! delays, which occur when the generator itself gets no processor, are reported separately.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_engine::{Error, Pending};
use hdrhistogram::Histogram;
use parking_lot::{Condvar, Mutex};

use super::measure::{OpenLoopStats, ThreadResult, histogram, record};
use super::pauses::SlowOps;
use super::plan::Plan;

/// When each operation of one thread is due.
#[derive(Clone, Copy)]
pub struct Schedule {
    start: Instant,
    interval_ns: f64,
}

impl Schedule {
    pub fn due(&self, number: u64) -> Instant {
        self.start + Duration::from_nanos((number as f64 * self.interval_ns) as u64)
    }
}

/// Paces one thread through its schedule.
pub struct Pacer {
    schedule: Schedule,
    next: u64,
    start_delays: Histogram<u64>,
}

impl Pacer {
    /// The pacer for a thread's share of the plan's rate; `None` if the plan has no rate.
    pub fn for_thread(plan: &Plan, thread: u32) -> Option<Pacer> {
        let interval_ns = 1e9 * f64::from(plan.threads) / plan.rate?;
        // Stagger the threads, so that they do not all start at the same time.
        let stagger = Duration::from_nanos((interval_ns * f64::from(thread) / f64::from(plan.threads)) as u64);
        Some(Pacer {
            schedule: Schedule { start: Instant::now() + stagger, interval_ns },
            next: 0,
            start_delays: histogram(),
        })
    }

    pub fn schedule(&self) -> Schedule {
        self.schedule
    }

    pub fn next_is_due(&self) -> bool {
        self.schedule.due(self.next) <= Instant::now()
    }

    /// Sleeps until the next operation is due, and returns its scheduled time.
    pub fn wait_for_next(&mut self) -> Instant {
        let due = self.schedule.due(self.next);
        self.next += 1;
        let remaining = due.saturating_duration_since(Instant::now());
        if !remaining.is_zero() {
            // The kernel wakes the thread about 50 us late, but sleeping leaves the processor to
            // the system under test.
            std::thread::sleep(remaining);
        }
        record(&mut self.start_delays, due);
        due
    }
}

/// Collects results that complete on other threads.
#[derive(Clone, Default)]
pub struct Completions {
    shared: Arc<CompletionsInner>,
}

#[derive(Default)]
struct CompletionsInner {
    in_flight: AtomicU64,
    refused: AtomicU64,
    failed: AtomicBool,
    state: Mutex<CompletionState>,
    all_done: Condvar,
}

#[derive(Default)]
struct CompletionState {
    completed: CompletedOps,
    error: Option<Error>,
}

/// Completed operations, with latencies measured from their scheduled start.
pub struct CompletedOps {
    latencies: Histogram<u64>,
    slow: SlowOps,
}

impl Default for CompletedOps {
    fn default() -> CompletedOps {
        CompletedOps { latencies: histogram(), slow: SlowOps::default() }
    }
}

impl CompletedOps {
    pub fn record(&mut self, due: Instant) {
        record(&mut self.latencies, due);
        self.slow.record(due);
    }

    /// Builds the result of the thread that `pace` paced.
    pub fn finish(self, refused: u64, pace: Pacer) -> ThreadResult {
        ThreadResult {
            latencies: self.latencies,
            paced: Some(OpenLoopStats::new(refused, pace.start_delays, self.slow)),
        }
    }
}

impl Completions {
    /// Tracks an operation in flight. Its latency is measured from `due`.
    pub fn track<T: Send + 'static>(&self, pending: Pending<T>, due: Instant) {
        self.shared.in_flight.fetch_add(1, Ordering::Relaxed);
        let shared = Arc::clone(&self.shared);
        pending.on_ready(move |result| shared.complete(result.map(drop), due));
    }

    pub fn record_done(&self, due: Instant) {
        self.shared.state.lock().completed.record(due);
    }

    pub fn has_failed(&self) -> bool {
        self.shared.failed.load(Ordering::Relaxed)
    }

    /// Waits for the operations still in flight.
    pub fn finish(self, pace: Pacer) -> Result<ThreadResult, Error> {
        let mut state = self.shared.state.lock();
        while self.shared.in_flight.load(Ordering::Acquire) > 0 {
            self.shared.all_done.wait(&mut state);
        }
        if let Some(error) = state.error.take() {
            return Err(error);
        }
        let refused = self.shared.refused.load(Ordering::Relaxed);
        Ok(std::mem::take(&mut state.completed).finish(refused, pace))
    }
}

impl CompletionsInner {
    fn complete(&self, result: Result<(), Error>, due: Instant) {
        let mut state = self.state.lock();
        match result {
            Ok(()) => state.completed.record(due),
            Err(Error::Busy { .. }) => {
                self.refused.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => {
                state.error.get_or_insert(error);
                self.failed.store(true, Ordering::Relaxed);
            }
        }
        if self.in_flight.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.all_done.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generator_pause_adds_latency_to_all_operations_due_during_it() {
        let schedule = Schedule { start: Instant::now(), interval_ns: 1e6 };
        let mut pace = Pacer { schedule, next: 0, start_delays: histogram() };
        let completions = Completions::default();
        for operation in 0..30 {
            let due = pace.wait_for_next();
            if operation == 5 {
                std::thread::sleep(Duration::from_millis(20));
            }
            completions.record_done(due);
        }
        let result = completions.finish(pace).expect("nothing failed");
        // The paused operation took 20 ms, the next 19 ms, and so on. About ten exceed 10 ms, or
        // more if the machine paused too.
        let slow = result.latencies.count_between(10_000_000, u64::MAX);
        assert!(slow >= 8, "{slow}");
        assert!(result.paced.is_some_and(|paced| paced.start_delays.max() >= 15_000_000));
    }

    #[test]
    fn rejections_are_counted_and_errors_end_the_run() {
        let schedule = Schedule { start: Instant::now(), interval_ns: 1.0 };
        let pace = || Pacer { schedule, next: 0, start_delays: histogram() };
        let completions = Completions::default();
        completions.track(Pending::<()>::ready(Err(Error::Busy { queue: "a queue", limit: 1 })), Instant::now());
        completions.track(Pending::ready(Ok(())), Instant::now());
        assert!(!completions.has_failed());
        let result = completions.finish(pace()).expect("a full queue is not a failure");
        assert_eq!((result.latencies.len(), result.paced.map(|paced| paced.refused)), (1, Some(1)));
        let completions = Completions::default();
        completions.track(Pending::<()>::ready(Err(Error::Closed)), Instant::now());
        assert!(completions.has_failed() && completions.finish(pace()).is_err());
    }
}
