//! The fallback scheduler, which runs a shard's tasks where glommio cannot start.
//!
//! Guards: the reactor gets a turn before the thread sleeps and at least every [`TASKS_PER_TURN`]
//! tasks. While both classes have work, the background gets its weighted share: it earns credit for
//! a fraction of elapsed time and spends it as it runs.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::ids::ShardId;

use super::sys::thread_time_ns;
use crate::TaskClass;
use crate::glommio::{BackgroundWeight, RunQueue, Runner, TASKS_PER_TURN};
use crate::host::sys::monotonic_ns;
use crate::uring::{IdleTime, Reactor, Wait};

/// The scheduling weight of the foreground.
const FOREGROUND_WEIGHT: u64 = 1000;
/// The most credit that the background can accumulate and then spend in one burst.
const CREDIT_NS_MAX: i64 = 250_000;

pub struct FallbackScheduler {
    runner: Runner,
    weight: Rc<BackgroundWeight>,
}

impl FallbackScheduler {
    pub fn new(
        shard: ShardId,
        run_queue: Arc<RunQueue>,
        reactor: Reactor,
        weight: Rc<BackgroundWeight>,
    ) -> Rc<FallbackScheduler> {
        Rc::new(FallbackScheduler { runner: Runner::new(shard, run_queue, reactor), weight })
    }

    pub fn idle_time(&self) -> Rc<IdleTime> {
        self.runner.idle_time()
    }

    /// Stops the scheduler after the main task has finished.
    pub fn stop(&self) {
        self.runner.stop();
    }

    /// Runs tasks of both classes until the main task has finished.
    pub fn run(&self) {
        let (mut credit_ns, mut accounted_until) = (0_i64, monotonic_ns());
        while !self.runner.is_stopped() {
            let ran = self.runner.run_tasks(TaskClass::Foreground, TASKS_PER_TURN);
            if self.runner.is_stopped() {
                break;
            }
            let is_idle = ran == 0 && !self.runner.has_tasks(TaskClass::Foreground);
            if !self.runner.has_tasks(TaskClass::Background) {
                self.runner.turn(if is_idle { Wait::Sleep } else { Wait::No });
                continue;
            }
            self.runner.turn(Wait::No);
            if is_idle && !self.runner.has_tasks(TaskClass::Foreground) {
                self.runner.count_as_idle(|| self.runner.run_tasks(TaskClass::Background, 1));
                continue;
            }
            let now = monotonic_ns();
            let earned = (now - accounted_until).saturating_mul(self.weight.get()) / FOREGROUND_WEIGHT;
            credit_ns = credit_ns.saturating_add_unsigned(earned).min(CREDIT_NS_MAX);
            accounted_until = now;
            if credit_ns > 0 {
                // Charge CPU time, not elapsed time: the task is not responsible for preemption by
                // other programs.
                let cpu_before = thread_time_ns();
                self.runner.run_tasks(TaskClass::Background, 1);
                credit_ns = credit_ns.saturating_sub_unsigned(thread_time_ns() - cpu_before);
                accounted_until = monotonic_ns();
            }
        }
    }
}
