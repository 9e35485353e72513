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

use corering_engine::runtime::host::{allowed_processors, keep_this_thread_on, run_this_thread_first};

/// Sleep interval of a monitor thread.
const SLEEP: Duration = Duration::from_micros(500);
/// A timer that is this late indicates a pause. Kernel timers are normally about 50 us late.
const LATE: Duration = Duration::from_micros(500);
/// Slower operations are recorded individually.
const LONG: Duration = Duration::from_millis(1);

/// A time interval: start and end.
type Stretch = (Instant, Instant);

/// Intervals in which a processor ran nothing although a timer was due. Sorted and disjoint.
#[derive(Default)]
pub struct Pauses {
    stretches: Vec<Stretch>,
}

/// The calling thread's total wait in the run queue, as counted by the kernel.
struct QueueTime(File);

impl QueueTime {
    fn of_this_thread() -> Option<QueueTime> {
        File::open("/proc/thread-self/schedstat").ok().map(QueueTime)
    }

    /// `None` if this kernel does not count it.
    fn read(&self) -> Option<Duration> {
        let mut text = [0; 64];
        let len = self.0.read_at(&mut text, 0).ok()?;
        let mut numbers = std::str::from_utf8(&text[..len]).ok()?.split_ascii_whitespace().map(str::parse::<u64>);
        let (_ran, waited, turns) = (numbers.next()?, numbers.next()?.ok()?, numbers.next()?.ok()?);
        (turns > 0).then_some(Duration::from_nanos(waited))
    }
}

impl Pauses {
    /// Monitors every processor that this thread may run on, until `stop` is set. Finds no pauses
    /// if the kernel lacks the statistics.
    pub fn watch(over: &AtomicBool) -> Pauses {
        let Ok(processors) = allowed_processors() else { return Pauses::default() };
        let found = std::thread::scope(|scope| {
            let watch = |processor| scope.spawn(move || Pauses::watch_one(processor, over));
            let watching: Vec<_> = processors.into_iter().map(watch).collect();
            watching.into_iter().filter_map(|thread| thread.join().ok()?).flatten().collect()
        });
        Pauses::joined(found)
    }

    /// Monitors one processor from the calling thread, which stays pinned to it.
    fn watch_one(processor: usize, over: &AtomicBool) -> Option<Vec<Stretch>> {
        keep_this_thread_on(&[processor]).ok()?;
        // Raise the priority if permitted. Otherwise a pause during a wait in the run queue is
        // missed.
        let _ = run_this_thread_first();
        let queued = QueueTime::of_this_thread()?;
        let mut before = queued.read()?;
        let mut stretches = Vec::new();
        while !over.load(Ordering::Relaxed) {
            let due = Instant::now() + SLEEP;
            std::thread::sleep(SLEEP);
            let woke = Instant::now();
            let now = queued.read()?;
            let timer = woke - now.saturating_sub(before);
            before = now;
            if timer.saturating_duration_since(due) >= LATE {
                stretches.push((due, timer));
            }
        }
        Some(stretches)
    }

    fn joined(mut found: Vec<Stretch>) -> Pauses {
        found.sort_unstable();
        let mut stretches: Vec<Stretch> = Vec::new();
        for (from, to) in found {
            match stretches.last_mut() {
                Some(last) if from <= last.1 => last.1 = last.1.max(to),
                _ => stretches.push((from, to)),
            }
        }
        Pauses { stretches }
    }

    pub fn count(&self) -> usize {
        self.stretches.len()
    }

    pub fn longest(&self) -> Duration {
        self.stretches.iter().map(|(from, to)| *to - *from).max().unwrap_or_default()
    }

    /// The paused time within an interval.
    fn within(&self, (from, to): Stretch) -> Duration {
        let first = self.stretches.partition_point(|(_, end)| *end <= from);
        let met = self.stretches[first..].iter().take_while(|(begin, _)| *begin < to);
        met.map(|(begin, end)| (*end).min(to) - (*begin).max(from)).sum()
    }
}

/// Slow operations, each as the interval from its scheduled start to its completion.
#[derive(Default)]
pub struct LongOnes {
    stretches: Vec<Stretch>,
}

impl LongOnes {
    pub fn note(&mut self, due: Instant) {
        let now = Instant::now();
        if now.saturating_duration_since(due) > LONG {
            self.stretches.push((due, now));
        }
    }

    pub fn add(&mut self, mut others: LongOnes) {
        self.stretches.append(&mut others.stretches);
    }

    /// The highest latency after subtracting the machine's pauses. `None` if no operation was slow.
    pub fn longest_but_for(&self, pauses: &Pauses) -> Option<Duration> {
        self.stretches.iter().map(|&(due, end)| (end - due) - pauses.within((due, end))).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_taken_off_those_that_met_it() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let pauses = Pauses::joined(vec![(at(30), at(35)), (at(10), at(18)), (at(12), at(20)), (at(13), at(14))]);
        assert_eq!((pauses.count(), pauses.longest()), (2, Duration::from_millis(10)));
        let but_for = |from, to| {
            let one = LongOnes { stretches: vec![(at(from), at(to))] };
            one.longest_but_for(&pauses).map(|took| took.as_millis())
        };
        assert_eq!(but_for(0, 10), Some(10));
        assert_eq!(but_for(12, 18), Some(0));
        assert_eq!(but_for(15, 32), Some(10));
        assert_eq!(but_for(0, 50), Some(35));
        assert_eq!(but_for(40, 43), Some(3));
        assert_eq!(LongOnes::default().longest_but_for(&pauses), None);
    }

    #[test]
    fn only_long_ones_are_remembered() {
        let mut long = LongOnes::default();
        long.note(Instant::now());
        assert!(long.longest_but_for(&Pauses::default()).is_none_or(|took| took > LONG));
        let due = Instant::now();
        std::thread::sleep(2 * LONG);
        long.note(due);
        assert!(long.longest_but_for(&Pauses::default()).is_some_and(|took| took >= 2 * LONG));
    }

    #[test]
    fn the_watch_ends() {
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let watch = scope.spawn(|| Pauses::watch(&over));
            std::thread::sleep(2 * SLEEP);
            over.store(true, Ordering::Relaxed);
            assert!(watch.join().is_ok());
        });
    }

    /// Processor time taken by other threads is not a pause of the machine.
    #[test]
    fn the_wait_for_others_is_counted() {
        const ENOUGH: Duration = Duration::from_millis(5);
        let over = AtomicBool::new(false);
        let began = Instant::now();
        let spin = || {
            keep_this_thread_on(&allowed_processors().unwrap()[..1]).unwrap();
            let queued = QueueTime::of_this_thread()?;
            let before = queued.read()?;
            while !over.load(Ordering::Relaxed) && began.elapsed() < Duration::from_secs(30) {
                if queued.read()? - before >= ENOUGH {
                    over.store(true, Ordering::Relaxed);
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
