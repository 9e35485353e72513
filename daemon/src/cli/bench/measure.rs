//! Runs the benchmark threads, counts operations, records latencies and ends the run.

use std::io::IsTerminal;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corering_exec::exit::Failure;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};

use super::pauses::{Pauses, SlowOps};
use super::plan::{Limit, Plan, Workload};

/// The largest recordable latency. Histograms have three significant digits.
const LATENCY_MAX_NS: u64 = 100_000_000_000;
/// Number of operations that a thread claims from the shared limit at a time.
const CLAIM_LEN: u64 = 64;

/// The result of one workload.
pub struct WorkloadResult {
    pub workload: Workload,
    pub operations: u64,
    pub elapsed: Duration,
    /// Nanoseconds.
    pub latencies: Histogram<u64>,
    /// Only for a run with `--rate`: operations rejected by a full queue, and start delays.
    pub paced: Option<OpenLoopStats>,
}

/// What an open-loop run measures besides latencies.
pub struct OpenLoopStats {
    pub refused: u64,
    /// Nanoseconds from each operation's scheduled start to its actual start. This delay is the
    /// generator's own, and is included in the latency.
    pub start_delays: Histogram<u64>,
    pub slow: SlowOps,
    /// Pauses of the machine during the run.
    pub pauses: Pauses,
}

impl OpenLoopStats {
    pub fn new(refused: u64, start_delays: Histogram<u64>, slow: SlowOps) -> OpenLoopStats {
        OpenLoopStats { refused, start_delays, slow, pauses: Pauses::default() }
    }

    fn add(&mut self, other: OpenLoopStats) {
        self.refused += other.refused;
        self.start_delays.add(other.start_delays).expect("the histograms have the same bounds");
        self.slow.add(other.slow);
    }
}

pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_NS, 3).expect("the bounds are valid")
}

pub fn record(latencies: &mut Histogram<u64>, started: Instant) {
    latencies.saturating_record(started.elapsed().as_nanos().max(1) as u64);
}

/// The result of one thread.
pub struct ThreadResult {
    pub latencies: Histogram<u64>,
    pub paced: Option<OpenLoopStats>,
}

impl From<Histogram<u64>> for ThreadResult {
    fn from(latencies: Histogram<u64>) -> ThreadResult {
        ThreadResult { latencies, paced: None }
    }
}

/// State shared by the threads of one run: the stop condition and the progress.
pub struct RunControl {
    limit: Limit,
    /// Operations claimed by threads.
    claimed: AtomicU64,
    done: AtomicU64,
    stopped: AtomicBool,
}

impl RunControl {
    fn new(limit: Limit) -> RunControl {
        RunControl { limit, claimed: AtomicU64::new(0), done: AtomicU64::new(0), stopped: AtomicBool::new(false) }
    }

    /// Claims the calling thread's next operations and returns their number; zero ends the run.
    pub fn claim(&self) -> u64 {
        self.claim_at_most(CLAIM_LEN)
    }

    pub fn claim_at_most(&self, wanted: u64) -> u64 {
        if self.stopped.load(Ordering::Relaxed) {
            return 0;
        }
        match self.limit {
            Limit::Time(_) => wanted,
            Limit::Operations(total) => {
                total.saturating_sub(self.claimed.fetch_add(wanted, Ordering::Relaxed)).min(wanted)
            }
        }
    }

    pub fn count(&self, operations: u64) {
        self.done.fetch_add(operations, Ordering::Relaxed);
    }
}

/// Runs `work` in each of the plan's threads until the limit is reached, and merges the results.
/// Each thread first builds its worker with `make_worker`; none starts until all are ready.
pub fn run_threads<W>(
    plan: &Plan,
    workload: Workload,
    make_worker: impl Fn(u32) -> Result<W, Failure> + Sync,
    work: impl Fn(W, u32, &RunControl) -> Result<ThreadResult, Failure> + Sync,
) -> Result<WorkloadResult, Failure> {
    let run = RunControl::new(plan.limit);
    let bar = progress_bar(workload.name(), plan.limit);
    let ready = Barrier::new(plan.threads as usize + 1);
    let ended = AtomicBool::new(false);
    let (results, elapsed, pauses): (Vec<Result<ThreadResult, Failure>>, _, _) = std::thread::scope(|scope| {
        let pause_monitor = plan.rate.map(|_| scope.spawn(|| Pauses::monitor(&ended)));
        let spawn = |thread| {
            let (run, ready, make_worker, work) = (&run, &ready, &make_worker, &work);
            scope.spawn(move || {
                let worker = make_worker(thread);
                ready.wait();
                let result = worker.and_then(|worker| work(worker, thread, run));
                if result.is_err() {
                    run.stopped.store(true, Ordering::Relaxed);
                }
                result
            })
        };
        let threads: Vec<_> = (0..plan.threads).map(spawn).collect();
        ready.wait();
        let started = Instant::now();
        monitor_progress(&run, &bar, started, || threads.iter().all(std::thread::ScopedJoinHandle::is_finished));
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread
                .join()
                .unwrap_or_else(|_| Err(Failure::new(corering_exec::exit::DISK, "a benchmark thread panicked")))
        };
        let results = threads.into_iter().map(join).collect();
        let elapsed = started.elapsed();
        ended.store(true, Ordering::Relaxed);
        (results, elapsed, pause_monitor.and_then(|pause_monitor| pause_monitor.join().ok()))
    });
    bar.finish_and_clear();
    let mut summary = WorkloadResult {
        workload,
        operations: run.done.load(Ordering::Relaxed),
        elapsed,
        latencies: histogram(),
        paced: None,
    };
    for result in results {
        let thread_result = result?;
        summary.latencies.add(thread_result.latencies).expect("the histograms have the same bounds");
        if let Some(paced) = thread_result.paced {
            match &mut summary.paced {
                Some(all) => all.add(paced),
                none => *none = Some(paced),
            }
        }
    }
    if let (Some(paced), Some(pauses)) = (&mut summary.paced, pauses) {
        paced.pauses = pauses;
    }
    Ok(summary)
}

/// Shows the progress, and stops the threads when the time is up.
fn monitor_progress(run: &RunControl, bar: &ProgressBar, started: Instant, finished: impl Fn() -> bool) {
    while !finished() {
        let elapsed = started.elapsed();
        let mut pause = Duration::from_millis(50);
        let done = run.done.load(Ordering::Relaxed);
        match run.limit {
            Limit::Time(time) => {
                bar.set_position(elapsed.min(time).as_millis() as u64);
                if elapsed >= time {
                    run.stopped.store(true, Ordering::Relaxed);
                }
                pause = pause.min(time.saturating_sub(elapsed)).max(Duration::from_millis(1));
            }
            Limit::Operations(_) => bar.set_position(done),
        }
        bar.set_message(format!("{:.0}/s", done as f64 / elapsed.as_secs_f64().max(1e-3)));
        std::thread::sleep(pause);
    }
}

fn progress_bar(name: &'static str, limit: Limit) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let len = match limit {
        Limit::Time(time) => time.as_millis() as u64,
        Limit::Operations(total) => total,
    };
    let style = ProgressStyle::with_template("{prefix:>6} {wide_bar} {percent:>3}% {msg:>14}");
    let bar = ProgressBar::new(len).with_prefix(name);
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_add_up_to_the_limit() {
        let run = RunControl::new(Limit::Operations(150));
        let claims: Vec<u64> = std::iter::repeat_with(|| run.claim()).take(5).collect();
        assert_eq!(claims, [64, 64, 22, 0, 0]);
    }

    #[test]
    fn an_error_ends_the_other_threads() {
        let run = RunControl::new(Limit::Time(Duration::from_secs(60)));
        assert!(run.claim() > 0);
        run.stopped.store(true, Ordering::Relaxed);
        assert_eq!(run.claim(), 0);
    }
}
