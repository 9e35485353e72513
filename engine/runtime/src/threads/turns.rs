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
use crate::glommio::{Inbox, Runner, TURN_TASKS, Weight};
use crate::host::sys::monotonic_ns;
use crate::uring::{Ring, SpareTime, Wait};

/// The scheduling weight of the foreground.
const FOREGROUND: u64 = 1000;
/// The most credit that the background can accumulate and then spend in one burst.
const CREDIT_NS_MAX: i64 = 250_000;

pub struct Turns {
    runner: Runner,
    weight: Rc<Weight>,
}

impl Turns {
    pub fn new(shard: ShardId, inbox: Arc<Inbox>, ring: Ring, weight: Rc<Weight>) -> Rc<Turns> {
        Rc::new(Turns { runner: Runner::new(shard, inbox, ring), weight })
    }

    pub fn spare(&self) -> Rc<SpareTime> {
        self.runner.spare()
    }

    /// Stops the scheduler after the main task has finished.
    pub fn end(&self) {
        self.runner.end();
    }

    /// Runs tasks of both classes until the main task has finished.
    pub fn run(&self) {
        let (mut credit_ns, mut counted_to) = (0_i64, monotonic_ns());
        while !self.runner.is_over() {
            let ran = self.runner.run_some(TaskClass::Foreground, TURN_TASKS);
            if self.runner.is_over() {
                break;
            }
            let is_idle = ran == 0 && !self.runner.has_tasks(TaskClass::Foreground);
            if !self.runner.has_tasks(TaskClass::Background) {
                self.runner.turn(if is_idle { Wait::Sleep } else { Wait::No });
                continue;
            }
            self.runner.turn(Wait::No);
            if is_idle && !self.runner.has_tasks(TaskClass::Foreground) {
                self.runner.in_spare_time(|| self.runner.run_some(TaskClass::Background, 1));
                continue;
            }
            let now = monotonic_ns();
            let earned = (now - counted_to).saturating_mul(self.weight.now()) / FOREGROUND;
            credit_ns = credit_ns.saturating_add_unsigned(earned).min(CREDIT_NS_MAX);
            counted_to = now;
            if credit_ns > 0 {
                // Charge CPU time, not elapsed time: the task is not responsible for preemption by
                // other programs.
                let used = thread_time_ns();
                self.runner.run_some(TaskClass::Background, 1);
                credit_ns = credit_ns.saturating_sub_unsigned(thread_time_ns() - used);
                counted_to = monotonic_ns();
            }
        }
    }
}
