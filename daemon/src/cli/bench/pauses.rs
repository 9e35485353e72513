//! Detects pauses of the machine, to separate them from the engine's latency. A thread cannot reply
//! while its processor is stalled.
//!
//! Guards: only a late timer counts as a pause. Time in the run queue is caused by other threads
//! and stays in the latency. A pause is measured from the timer's deadline, so it errs on the short
//! side.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corering_engine::runtime::host::{allowed_processors, set_realtime_priority, set_thread_affinity};

/// Sleep interval of a monitor thread.
const SLEEP: Duration = Duration::from_micros(500);
/// A timer that is this late indicates a pause. Kernel timers are normally about 50 us late.
const PAUSE_THRESHOLD: Duration = Duration::from_micros(500);
/// Slower operations are recorded individually.
const SLOW_THRESHOLD: Duration = Duration::from_millis(1);

/// A time interval: start and end.
type Interval = (Instant, Instant);

/// Intervals in which a processor ran nothing although a timer was due. Sorted and disjoint.
#[derive(Default)]
pub struct Pauses {
    intervals: Vec<Interval>,
}

/// The calling thread's total wait in the run queue, as counted by the kernel.
struct RunQueueTime(File);

impl RunQueueTime {
    fn of_this_thread() -> Option<RunQueueTime> {
        File::open("/proc/thread-self/schedstat").ok().map(RunQueueTime)
    }

    /// `None` if this kernel does not count it.
    fn read(&self) -> Option<Duration> {
        let mut text = [0; 64];
        let len = self.0.read_at(&mut text, 0).ok()?;
        let mut numbers = std::str::from_utf8(&text[..len]).ok()?.split_ascii_whitespace().map(str::parse::<u64>);
        let (_ran, waited, timeslices) = (numbers.next()?, numbers.next()?.ok()?, numbers.next()?.ok()?);
        (timeslices > 0).then_some(Duration::from_nanos(waited))
    }
}

impl Pauses {
    /// Monitors every processor that this thread may run on, until `stop` is set. Finds no pauses
    /// if the kernel lacks the statistics.
    pub fn monitor(stop: &AtomicBool) -> Pauses {
        let Ok(processors) = allowed_processors() else { return Pauses::default() };
        let found = std::thread::scope(|scope| {
            let watch = |processor| scope.spawn(move || Pauses::monitor_processor(processor, stop));
            let monitors: Vec<_> = processors.into_iter().map(watch).collect();
            monitors.into_iter().filter_map(|thread| thread.join().ok()?).flatten().collect()
        });
        Pauses::from_overlapping(found)
    }

    /// Monitors one processor from the calling thread, which stays pinned to it.
    fn monitor_processor(processor: usize, stop: &AtomicBool) -> Option<Vec<Interval>> {
        set_thread_affinity(&[processor]).ok()?;
        // Raise the priority if permitted. Otherwise a pause during a wait in the run queue is
        // missed.
        let _ = set_realtime_priority();
        let queued = RunQueueTime::of_this_thread()?;
        let mut before = queued.read()?;
        let mut intervals = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let due = Instant::now() + SLEEP;
            std::thread::sleep(SLEEP);
            let woke = Instant::now();
            let now = queued.read()?;
            let timer = woke - now.saturating_sub(before);
            before = now;
            if timer.saturating_duration_since(due) >= PAUSE_THRESHOLD {
                intervals.push((due, timer));
            }
        }
        Some(intervals)
    }

    fn from_overlapping(mut found: Vec<Interval>) -> Pauses {
        found.sort_unstable();
        let mut intervals: Vec<Interval> = Vec::new();
        for (from, to) in found {
            match intervals.last_mut() {
                Some(last) if from <= last.1 => last.1 = last.1.max(to),
                _ => intervals.push((from, to)),
            }
        }
        Pauses { intervals }
    }

    pub fn count(&self) -> usize {
        self.intervals.len()
    }

    pub fn longest(&self) -> Duration {
        self.intervals.iter().map(|(from, to)| *to - *from).max().unwrap_or_default()
    }

    /// The paused time within an interval.
    fn time_within(&self, (from, to): Interval) -> Duration {
        let first = self.intervals.partition_point(|(_, end)| *end <= from);
        let overlapping = self.intervals[first..].iter().take_while(|(begin, _)| *begin < to);
        overlapping.map(|(begin, end)| (*end).min(to) - (*begin).max(from)).sum()
    }
}

/// Slow operations, each as the interval from its scheduled start to its completion.
#[derive(Default)]
pub struct SlowOps {
    intervals: Vec<Interval>,
}

impl SlowOps {
    pub fn record(&mut self, due: Instant) {
        let now = Instant::now();
        if now.saturating_duration_since(due) > SLOW_THRESHOLD {
            self.intervals.push((due, now));
        }
    }

    pub fn add(&mut self, mut others: SlowOps) {
        self.intervals.append(&mut others.intervals);
    }

    /// The highest latency after subtracting the machine's pauses. `None` if no operation was slow.
    pub fn longest_excluding(&self, pauses: &Pauses) -> Option<Duration> {
        self.intervals.iter().map(|&(due, end)| (end - due) - pauses.time_within((due, end))).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_subtracted_from_overlapping_operations() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let pauses =
            Pauses::from_overlapping(vec![(at(30), at(35)), (at(10), at(18)), (at(12), at(20)), (at(13), at(14))]);
        assert_eq!((pauses.count(), pauses.longest()), (2, Duration::from_millis(10)));
        let excluding_pauses = |from, to| {
            let one = SlowOps { intervals: vec![(at(from), at(to))] };
            one.longest_excluding(&pauses).map(|latency| latency.as_millis())
        };
        assert_eq!(excluding_pauses(0, 10), Some(10));
        assert_eq!(excluding_pauses(12, 18), Some(0));
        assert_eq!(excluding_pauses(15, 32), Some(10));
        assert_eq!(excluding_pauses(0, 50), Some(35));
        assert_eq!(excluding_pauses(40, 43), Some(3));
        assert_eq!(SlowOps::default().longest_excluding(&pauses), None);
    }

    #[test]
    fn only_slow_operations_are_recorded() {
        let mut slow = SlowOps::default();
        slow.record(Instant::now());
        assert!(slow.longest_excluding(&Pauses::default()).is_none_or(|latency| latency > SLOW_THRESHOLD));
        let due = Instant::now();
        std::thread::sleep(2 * SLOW_THRESHOLD);
        slow.record(due);
        assert!(slow.longest_excluding(&Pauses::default()).is_some_and(|latency| latency >= 2 * SLOW_THRESHOLD));
    }

    #[test]
    fn the_monitor_stops() {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let watch = scope.spawn(|| Pauses::monitor(&stop));
            std::thread::sleep(2 * SLEEP);
            stop.store(true, Ordering::Relaxed);
            assert!(watch.join().is_ok());
        });
    }

    /// Processor time taken by other threads is not a pause of the machine.
    #[test]
    fn run_queue_time_is_counted() {
        const ENOUGH: Duration = Duration::from_millis(5);
        let stop = AtomicBool::new(false);
        let started = Instant::now();
        let spin = || {
            set_thread_affinity(&allowed_processors().unwrap()[..1]).unwrap();
            let queued = RunQueueTime::of_this_thread()?;
            let before = queued.read()?;
            while !stop.load(Ordering::Relaxed) && started.elapsed() < Duration::from_secs(30) {
                if queued.read()? - before >= ENOUGH {
                    stop.store(true, Ordering::Relaxed);
                }
            }
            Some(queued.read()? - before)
        };
        let waited = std::thread::scope(|scope| {
            let threads = [scope.spawn(spin), scope.spawn(spin)];
            threads.map(|thread| thread.join().unwrap())
        });
        if waited.contains(&None) {
            eprintln!("this kernel does not count run queue time");
            return;
        }
        assert!(waited.iter().flatten().any(|waited| *waited >= ENOUGH), "{waited:?}");
    }
}
