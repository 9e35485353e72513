//! Runs a workload's steps in threads for a fixed time and measures throughput and latency.
//!
//! Guards: nothing is counted during the warm-up or after the measurement phase. The rate is the
//! operations of all threads, divided by the time from the start of that phase to the end of the
//! last counted step, so starved threads do not inflate it. The latency of every counted step is
//! recorded.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::data::{Key, Values};
use crate::figures::Figure;
use crate::store::{AsyncRun, Outcome, Store};

const WARM: u8 = 0;
const COUNT: u8 = 1;
const OVER: u8 = 2;

#[derive(Clone, Copy, Debug)]
pub struct PhaseDurations {
    pub warm: Duration,
    pub count: Duration,
}

/// The result of one run of one workload.
pub struct Measurement {
    pub per_second: f64,
    pub operations: u64,
    /// Latency of each step, in nanoseconds.
    pub latencies: Histogram<u64>,
    /// CPU time per operation. `None` if it is unknown because another process does the work.
    pub cpu_us: Option<f64>,
    pub figures: Vec<(Figure, f64)>,
}

impl Measurement {
    pub fn with(mut self, figure: Figure, value: f64) -> Measurement {
        self.figures.push((figure, value));
        self
    }

    pub fn to_json(&self) -> Value {
        let at = |quantile| self.latencies.value_at_quantile(quantile);
        let mut json = json!({
            "per_second": self.per_second,
            "operations": self.operations,
            "p50_ns": at(0.5),
            "p99_ns": at(0.99),
            "p999_ns": at(0.999),
            "max_ns": self.latencies.max(),
        });
        if let Some(cpu) = self.cpu_us {
            json["cpu_us"] = json!(cpu);
        }
        for (figure, value) in &self.figures {
            json[figure.name()] = json!(value);
        }
        json
    }
}

pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 100_000_000_000, 3).expect("the bounds are in order")
}

/// One thread's work. Each step performs some operations and returns their number.
pub trait Worker {
    fn step(&mut self) -> Outcome<u64>;
}

impl<F: FnMut() -> Outcome<u64>> Worker for F {
    fn step(&mut self) -> Outcome<u64> {
        self()
    }
}

/// What one thread counted.
struct ThreadCounts {
    operations: u64,
    /// When the last counted step ended.
    ended: Instant,
    latencies: Histogram<u64>,
}

/// Runs `threads` workers for the durations in `times`. Each thread calls `start` to create its
/// worker.
pub fn run<W: Worker>(
    threads: u64,
    times: PhaseDurations,
    start: impl Fn(u64) -> Outcome<W> + Sync,
) -> Outcome<Measurement> {
    let phase = AtomicU8::new(WARM);
    let ready = Barrier::new(threads as usize + 1);
    std::thread::scope(|scope| {
        let spawn = |thread| {
            let (phase, ready, start) = (&phase, &ready, &start);
            scope.spawn(move || {
                let worker = start(thread);
                ready.wait();
                steps(worker?, phase)
            })
        };
        let running: Vec<_> = (0..threads).map(spawn).collect();
        ready.wait();
        let (began, cpu) = advance_phases(&phase, times);
        let counted: Outcome<Vec<ThreadCounts>> = running
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err("a thread panicked".to_owned())))
            .collect();
        sum(counted?, began, cpu)
    })
}

/// Measures with `threads` threads, and compares the rate with that of one thread just before.
pub fn run_scaling(threads: u64, measure: impl Fn(u64) -> Outcome<Measurement>) -> Outcome<Measurement> {
    let (one, many) = (measure(1)?, measure(threads)?);
    let speedup = many.per_second / one.per_second;
    Ok(many.with(Figure::Speedup, speedup))
}

/// Times `steps` steps that perform `operations` operations in total, without a warm-up.
pub fn timed(steps: u64, operations: u64, mut step: impl FnMut() -> Outcome<()>) -> Outcome<Measurement> {
    let (cpu, began, mut latencies) = (cpu_time(), Instant::now(), histogram());
    for _ in 0..steps {
        let step_began = Instant::now();
        step()?;
        latencies.saturating_record(step_began.elapsed().as_nanos() as u64);
    }
    let per_second = operations as f64 / began.elapsed().as_secs_f64();
    let cpu_us = Some((cpu_time() - cpu).as_secs_f64() * 1e6 / operations as f64);
    Ok(Measurement { per_second, operations, latencies, cpu_us, figures: Vec::new() })
}

/// Advances through the phases. Returns the start and the CPU time of the measurement phase.
fn advance_phases(phase: &AtomicU8, times: PhaseDurations) -> (Instant, Duration) {
    std::thread::sleep(times.warm);
    let (began, before) = (Instant::now(), cpu_time());
    phase.store(COUNT, Ordering::Relaxed);
    std::thread::sleep(times.count);
    phase.store(OVER, Ordering::Relaxed);
    (began, cpu_time() - before)
}

fn steps(mut worker: impl Worker, phase: &AtomicU8) -> Outcome<ThreadCounts> {
    let mut began = Instant::now();
    let mut counted = ThreadCounts { operations: 0, ended: began, latencies: histogram() };
    loop {
        let seen = phase.load(Ordering::Relaxed);
        // A single step may outlast the measurement phase. It still counts.
        if seen == OVER && counted.operations > 0 {
            return Ok(counted);
        }
        let operations = worker.step()?;
        let ended = Instant::now();
        if seen != WARM {
            counted.operations += operations;
            counted.ended = ended;
            counted.latencies.saturating_record((ended - began).as_nanos() as u64);
        }
        began = ended;
    }
}

fn sum(counted: Vec<ThreadCounts>, began: Instant, cpu: Duration) -> Outcome<Measurement> {
    let mut last = began;
    let mut measured =
        Measurement { per_second: 0.0, operations: 0, latencies: histogram(), cpu_us: None, figures: Vec::new() };
    for one in counted {
        measured.operations += one.operations;
        last = last.max(one.ended);
        measured.latencies.add(one.latencies).map_err(|error| error.to_string())?;
    }
    if measured.operations == 0 {
        return Err("no operation completed in the measurement phase".to_owned());
    }
    measured.per_second = measured.operations as f64 / (last - began).as_secs_f64().max(1e-9);
    measured.cpu_us = Some(cpu.as_secs_f64() * 1e6 / measured.operations as f64);
    Ok(measured)
}

/// Measures puts from one thread with `depth` in flight. Returns `None` if the system has no
/// asynchronous put.
pub fn run_async(
    store: &dyn Store,
    depth: usize,
    times: PhaseDurations,
    values: &mut Values,
    key: impl FnMut() -> Key + Send,
) -> Option<Outcome<Measurement>> {
    let phase = AtomicU8::new(WARM);
    let counted = ThreadCounts { operations: 0, ended: Instant::now(), latencies: histogram() };
    let mut run = Async { depth, phase: &phase, key, counted };
    let watched = std::thread::scope(|scope| {
        let watching = scope.spawn(|| advance_phases(&phase, times));
        let done = store.put_async(&mut run, values);
        // A system without an asynchronous put returns at once.
        let watched = watching.join().map_err(|_| "a thread panicked".to_owned());
        done.map(|done| done.and(watched))
    })?;
    Some(watched.and_then(|(began, cpu)| sum(vec![run.counted], began, cpu)))
}

struct Async<'a, F> {
    depth: usize,
    phase: &'a AtomicU8,
    key: F,
    counted: ThreadCounts,
}

impl<F: FnMut() -> Key> AsyncRun for Async<'_, F> {
    fn depth(&self) -> usize {
        self.depth
    }

    fn next(&mut self) -> Option<Key> {
        (self.phase.load(Ordering::Relaxed) != OVER).then(|| (self.key)())
    }

    fn done(&mut self, began: Instant) {
        if self.phase.load(Ordering::Relaxed) == WARM {
            return;
        }
        let now = Instant::now();
        (self.counted.operations, self.counted.ended) = (self.counted.operations + 1, now);
        self.counted.latencies.saturating_record((now - began).as_nanos() as u64);
    }
}

/// CPU time of this process so far: all threads, user and system.
pub fn cpu_time() -> Duration {
    cpu_time_of("self").unwrap_or_default()
}

/// CPU time of a process so far, from /proc (in hundredths of a second).
pub fn cpu_time_of(pid: &str) -> Option<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Skip the process name, which may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some(Duration::from_millis(ticks * 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_counted_only_in_the_measurement_phase() {
        let times = PhaseDurations { warm: Duration::from_millis(30), count: Duration::from_millis(60) };
        let measured = run(2, times, |_| {
            Ok(|| {
                std::thread::sleep(Duration::from_millis(1));
                Ok(3)
            })
        })
        .expect("no step fails");
        // At most 60 steps of each thread, of three operations.
        assert!(measured.operations > 0 && measured.operations <= 2 * 3 * 62, "{}", measured.operations);
        assert!(measured.per_second > 100.0 && measured.per_second < 6100.0, "{}", measured.per_second);
        assert!(measured.latencies.value_at_quantile(0.5) >= 1_000_000);
    }

    /// One thread monopolises a shared lock. The others run only after the measurement phase.
    #[test]
    fn starved_threads_do_not_inflate_the_rate() {
        let times = PhaseDurations { warm: Duration::from_millis(20), count: Duration::from_millis(100) };
        let (turn, lucky) = (std::sync::Mutex::new(()), AtomicU8::new(0));
        let measured = run(20, times, |_| {
            let first = lucky.fetch_add(1, Ordering::Relaxed) == 0;
            let (turn, lucky) = (&turn, &lucky);
            Ok(move || {
                if !first && lucky.load(Ordering::Relaxed) < 100 {
                    std::thread::sleep(Duration::from_millis(150));
                    lucky.store(100, Ordering::Relaxed);
                }
                let _turn = turn.lock();
                std::thread::sleep(Duration::from_millis(1));
                Ok(1)
            })
        });
        let rate = measured.map(|measured| measured.per_second).unwrap_or_default();
        assert!(rate > 0.0 && rate < 1000.0, "{rate} steps per second, although each holds the lock for a millisecond");
    }

    #[test]
    fn a_step_longer_than_the_time_counts_and_an_error_ends_it() {
        let times = PhaseDurations { warm: Duration::from_millis(1), count: Duration::from_millis(1) };
        let slow = run(1, times, |_| {
            Ok(|| {
                std::thread::sleep(Duration::from_millis(20));
                Ok(1)
            })
        });
        assert!(slow.is_ok_and(|measured| measured.operations >= 1));
        assert!(run(1, times, |_| Ok(|| Err::<u64, _>("no".to_owned()))).is_err());
    }
}
