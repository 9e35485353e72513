//! The simulator's configuration, and the parameters that each seed draws for it.
//!
//! Fixed parameters would leave most schedules unreachable: if every operation is equally slow, a
//! background task never overtakes a sync. So each seed draws the disk latency, the scheduling
//! policy and the task run times.

use corering_runtime::DurableWay;

use super::points::OpKind;
use super::rng::Rng;

/// The latency of disk operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Latency {
    /// Shortest and longest time of a transfer.
    pub transfer_ns: (u64, u64),
    pub sync_ns: (u64, u64),
    pub name_ns: (u64, u64),
    /// One in this many operations takes up to 100 times longer.
    pub tail_one_in: u64,
}

impl Latency {
    pub(super) fn draw(&self, rng: &mut Rng, op: OpKind, len: usize) -> u64 {
        let range = match op {
            OpKind::Read | OpKind::Write | OpKind::Map => self.transfer_ns,
            OpKind::WriteDurable | OpKind::Sync | OpKind::SyncDir => self.sync_ns,
            _ => self.name_ns,
        };
        let base = rng.between(range.0, range.1) + len as u64 / 2;
        if rng.one_in(self.tail_one_in) { base * rng.between(2, 100) } else { base }
    }
}

/// How the next task is chosen among the runnable ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SchedulePolicy {
    /// Uniformly at random.
    Uniform,
    /// The one that has waited longest.
    Oldest,
    /// By random per-task priorities that are occasionally redrawn, so one task may starve for a
    /// long time (Burckhardt et al., "A Randomized Scheduler with Probabilistic Guarantees of
    /// Finding Bugs", 2010).
    Priorities,
}

/// How long a task's step takes on its core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepTiming {
    /// Most steps take no time, so many tasks can run at the same instant.
    Instant,
    /// Up to a microsecond.
    Steady,
    /// Like `Steady`, but a core occasionally stalls for milliseconds.
    Stalls,
}

impl StepTiming {
    pub(super) fn draw(self, rng: &mut Rng) -> u64 {
        match self {
            StepTiming::Instant => {
                if rng.one_in(4) {
                    rng.between(1, 500)
                } else {
                    0
                }
            }
            StepTiming::Steady => rng.between(50, 1_000),
            StepTiming::Stalls if rng.one_in(200) => rng.between(100_000, 20_000_000),
            StepTiming::Stalls => rng.between(50, 1_000),
        }
    }
}

#[derive(Clone, Debug)]
pub struct SimConfig {
    /// Processors that the host reports.
    pub processors: usize,
    pub latency: Latency,
    pub policy: SchedulePolicy,
    pub pace: StepTiming,
    /// While a foreground task is runnable, a background task is chosen one time in this many.
    pub background_one_in: u64,
    /// The durable write mode that executors recommend. `None` picks one at random each time.
    pub durable_way: Option<DurableWay>,
    /// Disk capacity in bytes. `None` means unlimited.
    pub capacity: Option<u64>,
    /// Check shared regions after every poll, which adds a crash point between a store and the next
    /// operation.
    pub region_points: bool,
    /// The number of polls in one run after which it counts as a livelock.
    pub step_budget: u64,
    /// The virtual time in one run after which it counts as a livelock.
    pub time_budget_ns: u64,
    /// Print every traced event to stderr.
    pub log: bool,
}

impl SimConfig {
    /// The configuration that `seed` draws, for a machine with two processors.
    pub fn of_seed(seed: u64) -> SimConfig {
        let mut rng = Rng::stream(seed, "config");
        let speeds = [(20_000, 60_000), (1_000, 2_000_000), (0, 1_000), (5_000, 5_000)];
        let transfer = *rng.pick(&speeds);
        let sync = *rng.pick(&speeds);
        SimConfig {
            processors: 2,
            latency: Latency {
                transfer_ns: transfer,
                sync_ns: (sync.0 + 10_000, sync.1 + 10_000),
                name_ns: (1_000, 30_000),
                tail_one_in: *rng.pick(&[20, 200, 5_000]),
            },
            policy: *rng.pick(&[
                SchedulePolicy::Uniform,
                SchedulePolicy::Uniform,
                SchedulePolicy::Oldest,
                SchedulePolicy::Priorities,
            ]),
            pace: *rng.pick(&[StepTiming::Instant, StepTiming::Steady, StepTiming::Stalls]),
            background_one_in: *rng.pick(&[2, 8, 64]),
            durable_way: *rng.pick(&[None, Some(DurableWay::Blocking), Some(DurableWay::Ring)]),
            capacity: None,
            region_points: true,
            step_budget: 2_000_000,
            time_budget_ns: 3_600_000_000_000,
            log: false,
        }
    }
}
