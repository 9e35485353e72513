//! The two glommio tasks that drive a shard's tasks, and the thread's sleep logic.
//!
//! Guards: operations are submitted and completions are reaped before the thread sleeps, and at
//! least every `TASKS_PER_TURN` tasks. When both classes have work, glommio divides the core by
//! their shares.
//!
//! The thread sleeps in its own reactor, because sleeping in glommio's costs six more system calls.
//! glommio must therefore always have a runnable driver: the foreground waits only while the
//! background runs, and the background wakes the foreground before it waits itself.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use corering_base::ids::ShardId;

use super::run_queue::RunQueue;
use super::runner::{Runner, TASKS_PER_TURN};
use crate::TaskClass;
use crate::host::sys;
use crate::uring::{IdleTime, Reactor, Wait};

/// The foreground's time slice when the background also has work. After it, glommio schedules by
/// shares.
const SLICE_NS: u64 = 250_000;

pub struct Drivers {
    runner: Runner,
    foreground: Signal,
    background: Signal,
}

/// Wakes a driver. Only the other driver sets it.
#[derive(Default)]
struct Signal {
    set: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Signal {
    fn set(&self) {
        self.set.set(true);
        let waker = self.waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    async fn wait(&self) {
        poll_fn(|context| {
            if self.set.take() {
                return Poll::Ready(());
            }
            *self.waker.borrow_mut() = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn has_waiter(&self) -> bool {
        self.waker.borrow().is_some()
    }
}

impl Drivers {
    pub fn new(shard: ShardId, run_queue: Arc<RunQueue>, reactor: Reactor) -> Rc<Drivers> {
        Rc::new(Drivers {
            runner: Runner::new(shard, run_queue, reactor),
            foreground: Signal::default(),
            background: Signal::default(),
        })
    }

    pub fn idle_time(&self) -> Rc<IdleTime> {
        self.runner.idle_time()
    }

    /// Stops both drivers after the main task has finished.
    pub fn stop(&self) {
        self.runner.stop();
        self.background.set();
    }

    /// Runs foreground tasks and the reactor until the main task has finished.
    pub async fn run_foreground(&self) {
        let mut slice_start = sys::monotonic_ns();
        while !self.runner.is_stopped() {
            let ran = self.runner.run_tasks(TaskClass::Foreground, TASKS_PER_TURN);
            if self.runner.is_stopped() {
                break;
            }
            let idle = ran == 0 && !self.runner.has_tasks(TaskClass::Foreground);
            if !self.runner.has_tasks(TaskClass::Background) {
                self.runner.turn(if idle { Wait::Sleep } else { Wait::No });
                continue;
            }
            self.runner.turn(Wait::No);
            let now = sys::monotonic_ns();
            if idle && !self.runner.foreground_has_work() {
                self.start_background().await;
                self.foreground.wait().await;
            } else if now - slice_start > SLICE_NS {
                self.start_background().await;
                glommio::executor().yield_task_queue_now().await;
            } else {
                continue;
            }
            slice_start = sys::monotonic_ns();
        }
    }

    /// Makes the background driver runnable, if it is not already.
    async fn start_background(&self) {
        if !self.background.has_waiter() {
            return;
        }
        // glommio has not yet accounted the time since the foreground last yielded, which may be
        // mostly sleep, and a newly active queue inherits the running queue's account. Yield first,
        // or the background could claim a share of the sleep.
        glommio::executor().yield_task_queue_now().await;
        self.background.set();
    }

    /// Runs background tasks, one at a time, when glommio schedules this driver.
    pub async fn run_background(&self) {
        while !self.runner.is_stopped() {
            if !self.runner.has_tasks(TaskClass::Background) {
                self.foreground.set();
                self.background.wait().await;
                continue;
            }
            if self.runner.foreground_has_work() {
                self.runner.run_tasks(TaskClass::Background, 1);
            } else {
                self.runner.count_as_idle(|| self.runner.run_tasks(TaskClass::Background, 1));
            }
            if self.runner.foreground_has_work() {
                // The foreground may have used up its share, but its I/O must progress: a sync is
                // submitted when the preceding write completes.
                self.runner.turn(Wait::No);
                self.foreground.set();
                glommio::executor().yield_task_queue_now().await;
            }
        }
        self.foreground.set();
    }
}
