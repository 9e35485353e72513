//! Adaptively chooses between blocking and io_uring durable writes, from their measured latency on
//! this device under this load.
//!
//! Guards: a mode that has become much slower than the other is abandoned within a few hundred
//! writes. It is retried periodically, less often after each loss.
//!
//! The shard thread writes short batches itself. No other thread has to be woken, which saves 13 to
//! 18 us out of about 80. That saving is the same for all lengths, but the time for which the core
//! is blocked grows (64 KiB: 80 us, 1 MiB: 300 us). Blocking time is therefore weighted more for
//! longer batches, and long batches go through io_uring. Measurements can override this: a device
//! may wait for a timer tick in one mode, or a thread may be scheduled late after sleeping.
//!
//! During an io_uring write the thread serves other clients and the next batch grows. Such a write
//! is therefore charged only for the time that the thread was idle. Once several clients wait for
//! the write, blocking time counts three times. Measured puts per second (blocking, io_uring) on
//! one server with two processors, by number of clients that each wait for their own put: 1: 3.6k,
//! 3.0k; 4: 8.0k, 7.8k; 8: 11.0k, 14.0k; 16: 17k, 26k; 50: 41k, 57k.

use std::cell::Cell;
use std::rc::Rc;

use crate::DurableWay;

/// The number of size classes. They are powers of two, starting at one block.
const SIZE_CLASSES: usize = 10;
const SMALLEST_CLASS_BYTES: usize = 4096;
/// At this length, the time of a blocking write counts twice.
const DOUBLE_COST_BYTES: f64 = (256 << 10) as f64;
/// With at least this many waiters, the thread has other work to do during the write, so blocking
/// time is multiplied by `CONTENDED_WEIGHT`.
const CONTENDED_WAITERS: usize = 3;
const CONTENDED_WEIGHT: f64 = 3.0;
/// The assumed ratio of io_uring to blocking latency before any measurement. It accounts for the
/// wake-up.
const INITIAL_RING_RATIO: f64 = 1.25;
/// Moving average weights of a normal sample and of a trial sample. Trials are rare, so they weigh
/// more.
const SAMPLE_WEIGHT: f64 = 1.0 / 16.0;
const TRIAL_WEIGHT: f64 = 0.5;
/// The initial and maximum number of writes between trials of the other mode.
const TRIAL_MIN: u32 = 64;
const TRIAL_MAX: u32 = 4096;

/// The total time for which a shard thread had no foreground work: asleep, or running background
/// tasks.
#[derive(Default)]
pub struct IdleTime(Cell<u64>);

impl IdleTime {
    pub fn add(&self, ns: u64) {
        self.0.set(self.0.get() + ns);
    }
}

/// One shard's choice of durable write mode; see the module header. A shard has one durable write
/// in flight at a time.
pub struct WriteModeChooser {
    /// Statistics for writes with few waiters, and for contended writes.
    classes: [[SizeClassStats; SIZE_CLASSES]; 2],
    idle_time: Rc<IdleTime>,
    /// The idle time when the current write started.
    idle_time_at_start: Cell<u64>,
    /// Whether several clients wait for the current write.
    contended: Cell<bool>,
}

struct SizeClassStats {
    /// Moving average latency in ns. Zero if never measured.
    blocking: Cell<f64>,
    ring: Cell<f64>,
    /// Writes left until the other mode is tried.
    left: Cell<u32>,
    interval: Cell<u32>,
}

impl Default for SizeClassStats {
    fn default() -> SizeClassStats {
        SizeClassStats {
            blocking: Cell::new(0.0),
            ring: Cell::new(0.0),
            left: Cell::new(TRIAL_MIN),
            interval: Cell::new(TRIAL_MIN),
        }
    }
}

fn class_of(len: usize) -> usize {
    let blocks = len.div_ceil(SMALLEST_CLASS_BYTES).max(1);
    (blocks.next_power_of_two().trailing_zeros() as usize).min(SIZE_CLASSES - 1)
}

impl SizeClassStats {
    fn latency(&self, mode: DurableWay) -> &Cell<f64> {
        match mode {
            DurableWay::Blocking => &self.blocking,
            DurableWay::Ring => &self.ring,
        }
    }

    /// Returns the cheaper mode, with blocking time multiplied by `blocking_cost`.
    fn best(&self, blocking_cost: f64) -> DurableWay {
        let (blocking, ring) = match (self.blocking.get(), self.ring.get()) {
            (0.0, 0.0) => (1.0, INITIAL_RING_RATIO),
            (0.0, ring) => (ring / INITIAL_RING_RATIO, ring),
            (blocking, 0.0) => (blocking, blocking * INITIAL_RING_RATIO),
            both => both,
        };
        if blocking * blocking_cost <= ring { DurableWay::Blocking } else { DurableWay::Ring }
    }
}

fn other_mode(mode: DurableWay) -> DurableWay {
    match mode {
        DurableWay::Blocking => DurableWay::Ring,
        DurableWay::Ring => DurableWay::Blocking,
    }
}

impl WriteModeChooser {
    pub fn new(idle_time: Rc<IdleTime>) -> WriteModeChooser {
        WriteModeChooser {
            classes: Default::default(),
            idle_time,
            idle_time_at_start: Cell::new(0),
            contended: Cell::new(false),
        }
    }

    fn class(&self, len: usize) -> &SizeClassStats {
        &self.classes[usize::from(self.contended.get())][class_of(len)]
    }

    fn best(&self, len: usize) -> DurableWay {
        let contention = if self.contended.get() { CONTENDED_WEIGHT } else { 1.0 };
        self.class(len).best(contention * (1.0 + len as f64 / DOUBLE_COST_BYTES))
    }

    /// Chooses the mode for a write of `len` bytes that starts now and has `waiting` waiters.
    pub fn choose(&self, len: usize, waiting: usize) -> DurableWay {
        self.idle_time_at_start.set(self.idle_time.0.get());
        self.contended.set(waiting >= CONTENDED_WAITERS);
        let (class, best) = (self.class(len), self.best(len));
        let left = class.left.get() - 1;
        if left > 0 {
            class.left.set(left);
            return best;
        }
        class.left.set(class.interval.get());
        other_mode(best)
    }

    /// Records that a write of `len` bytes took `ns`.
    pub fn record_latency(&self, mode: DurableWay, len: usize, ns: u64) {
        let ns = match mode {
            DurableWay::Blocking => ns,
            DurableWay::Ring => ns.min(self.idle_time.0.get() - self.idle_time_at_start.get()),
        };
        let (class, before) = (self.class(len), self.best(len));
        let smoothed = class.latency(mode);
        let ns = ns.max(1) as f64;
        // The first sample initialises the average.
        let old = if smoothed.get() == 0.0 { ns } else { smoothed.get() };
        let weight = if mode == before { SAMPLE_WEIGHT } else { TRIAL_WEIGHT };
        smoothed.set(old + (ns - old) * weight);
        let after = self.best(len);
        if after != before {
            class.interval.set(TRIAL_MIN);
            tracing::debug!(
                len,
                crowded = self.contended.get(),
                ?after,
                blocking_ns = class.blocking.get(),
                ring_ns = class.ring.get(),
                "switched the durable write mode"
            );
        } else if mode != after {
            // The trial lost.
            class.interval.set((class.interval.get() * 2).min(TRIAL_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCKING: u64 = 60_000;

    /// Runs `count` writes. Returns the mode that most of the last hundred used, and how many used
    /// the other.
    fn run(chooser: &WriteModeChooser, len: usize, count: u32, ns: impl Fn(DurableWay) -> u64) -> (DurableWay, u32) {
        run_with_waiters(chooser, len, count, (1, 0), ns)
    }

    /// The same with `waiting` waiters, who keep the thread busy for `busy` percent of the time.
    fn run_with_waiters(
        chooser: &WriteModeChooser,
        len: usize,
        count: u32,
        (waiting, busy): (usize, u64),
        ns: impl Fn(DurableWay) -> u64,
    ) -> (DurableWay, u32) {
        let mut last = [0; 2];
        for at in 0..count {
            let mode = chooser.choose(len, waiting);
            chooser.idle_time.add(ns(mode) / 100 * (100 - busy));
            chooser.record_latency(mode, len, ns(mode));
            if at + 100 >= count {
                last[usize::from(mode == DurableWay::Ring)] += 1;
            }
        }
        let [blocking, ring] = last;
        if blocking >= ring { (DurableWay::Blocking, ring) } else { (DurableWay::Ring, blocking) }
    }

    #[test]
    fn before_anything_was_measured_short_ones_block_and_long_ones_do_not() {
        let chooser = WriteModeChooser::new(Rc::default());
        for len in [4096, 16 << 10, 64 << 10] {
            assert_eq!(chooser.choose(len, 1), DurableWay::Blocking, "{len}");
        }
        for len in [128 << 10, 1 << 20, 64 << 20] {
            assert_eq!(chooser.choose(len, 1), DurableWay::Ring, "{len}");
        }
    }

    #[test]
    fn the_slower_mode_is_retried_with_backoff() {
        let chooser = WriteModeChooser::new(Rc::default());
        let usual = |mode| if mode == DurableWay::Blocking { BLOCKING } else { BLOCKING + 15_000 };
        let (mode, others) = run(&chooser, 4096, 20_000, usual);
        assert_eq!((mode, others <= 1), (DurableWay::Blocking, true));
        let tried = (0..10_000).filter(|_| chooser.choose(4096, 1) == DurableWay::Ring).count();
        assert!((1..=3).contains(&tried), "{tried} of 10000");
    }

    #[test]
    fn a_mode_is_abandoned_when_slow_and_chosen_again_when_fast() {
        let chooser = WriteModeChooser::new(Rc::default());
        let usual = |mode| if mode == DurableWay::Blocking { BLOCKING } else { BLOCKING + 15_000 };
        // The thread is not scheduled for 4 ms after sleeping in a system call.
        let slow = |mode| if mode == DurableWay::Blocking { 4_000_000 } else { BLOCKING + 15_000 };
        assert_eq!(run(&chooser, 4096, 5000, usual).0, DurableWay::Blocking);
        assert_eq!(run(&chooser, 4096, 200, slow).0, DurableWay::Ring);
        assert_eq!(run(&chooser, 4096, 50_000, usual).0, DurableWay::Blocking);
    }

    #[test]
    fn a_thread_with_others_to_serve_does_not_block() {
        let chooser = WriteModeChooser::new(Rc::default());
        let closely = |mode| if mode == DurableWay::Blocking { BLOCKING } else { 2 * BLOCKING };
        assert_eq!(run_with_waiters(&chooser, 4096, 1000, (CONTENDED_WAITERS, 0), closely).0, DurableWay::Ring);
        // Contended writes do not affect the choice for a single waiter.
        assert_eq!(run(&chooser, 4096, 1000, closely).0, DurableWay::Blocking);
    }

    #[test]
    fn late_reaping_by_a_busy_thread_is_not_charged_to_the_ring() {
        let chooser = WriteModeChooser::new(Rc::default());
        let late = |mode| if mode == DurableWay::Blocking { BLOCKING } else { 20 * BLOCKING };
        assert_eq!(run_with_waiters(&chooser, 4096, 1000, (50, 90), late).0, DurableWay::Ring);
        assert_eq!(run_with_waiters(&chooser, 4096, 5000, (50, 0), late).0, DurableWay::Blocking);
    }

    #[test]
    fn a_ring_that_waits_for_a_timer_tick_is_not_used_for_long_batches_either() {
        let chooser = WriteModeChooser::new(Rc::default());
        let len = 256 << 10;
        let cliff = |mode| if mode == DurableWay::Blocking { 150_000 } else { 4_000_000 };
        assert_eq!(run(&chooser, len, 300, cliff).0, DurableWay::Blocking);
    }
}
