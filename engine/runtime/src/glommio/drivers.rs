//! The two glommio tasks that run a shard's tasks, and how the thread sleeps.
//!
//! Guards: whatever was started is handed to the kernel, and what has completed is taken, before the thread sleeps
//! and at least every `TURN_TASKS` tasks; when both classes have work, glommio divides the core by their shares.
//!
//! The thread sleeps in its own ring: to sleep in glommio's costs six system calls more. So glommio must always have
//! one of the two drivers to run: the foreground waits only while the background runs, and the background wakes it
//! before it waits itself.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};

use corering_base::ids::ShardId;

use super::inbox::Inbox;
use super::runner::{Runner, TURN_TASKS};
use crate::TaskClass;
use crate::host::sys;
use crate::uring::{Ring, SpareTime, Wait};

/// How long the foreground runs on when the background has work too; glommio then decides by their shares.
const SLICE_NS: u64 = 250_000;

pub struct Drivers {
    runner: Runner,
    foreground: Signal,
    background: Signal,
}

/// Wakes a driver, which is always done by the other one.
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

    fn is_waited_for(&self) -> bool {
        self.waker.borrow().is_some()
    }
}

impl Drivers {
    pub fn new(shard: ShardId, inbox: Arc<Inbox>, ring: Ring) -> Rc<Drivers> {
        Rc::new(Drivers {
            runner: Runner::new(shard, inbox, ring),
            foreground: Signal::default(),
            background: Signal::default(),
        })
    }

    pub fn spare(&self) -> Rc<SpareTime> {
        self.runner.spare()
    }

    /// The main task has ended: both drivers will.
    pub fn end(&self) {
        self.runner.end();
        self.background.set();
    }

    /// Run foreground tasks and the ring until the main task has ended.
    pub async fn run_foreground(&self) {
        let mut slice_start = sys::monotonic_ns();
        while !self.runner.is_over() {
            let ran = self.runner.run_some(TaskClass::Foreground, TURN_TASKS);
            if self.runner.is_over() {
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

    /// Let the background's driver compete for the core, if it does not yet.
    async fn start_background(&self) {
        if !self.background.is_waited_for() {
            return;
        }
        // glommio has yet to count the time since the foreground last gave way, most of it perhaps asleep, and gives
        // a queue that starts the count of the one that runs. Else the background could claim its share of a sleep.
        glommio::executor().yield_task_queue_now().await;
        self.background.set();
    }

    /// Run background tasks, one at a time, when glommio says so.
    pub async fn run_background(&self) {
        while !self.runner.is_over() {
            if !self.runner.has_tasks(TaskClass::Background) {
                self.foreground.set();
                self.background.wait().await;
                continue;
            }
            if self.runner.foreground_has_work() {
                self.runner.run_some(TaskClass::Background, 1);
            } else {
                self.runner.in_spare_time(|| self.runner.run_some(TaskClass::Background, 1));
            }
            if self.runner.foreground_has_work() {
                // The foreground may have had its share, but what it began must go on: a sync is started when the write before it is done.
                self.runner.turn(Wait::No);
                self.foreground.set();
                glommio::executor().yield_task_queue_now().await;
            }
        }
        self.foreground.set();
    }
}
