//! The event loop primitives of a shard thread: runs woken tasks and polls the reactor. The
//! scheduler calls them: `drivers.rs`, or `threads/scheduler.rs` where glommio cannot start.
//!
//! Guards: each turn submits the started operations and reaps completions. The thread sleeps only
//! while no task is runnable.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::ids::ShardId;

use super::run_queue::RunQueue;
use super::tasks::catch_panic;
use crate::TaskClass;
use crate::host::sys::monotonic_ns;
use crate::uring::{IdleTime, Reactor, Wait};

/// Tasks run between two reactor turns: few enough to submit I/O promptly, and enough to amortise a
/// system call.
pub const TASKS_PER_TURN: usize = 32;

/// Keeps a persistently failing kernel call from flooding the log.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

pub struct Runner {
    shard: ShardId,
    run_queue: Arc<RunQueue>,
    reactor: Reactor,
    is_stopped: Cell<bool>,
    /// Time during which the foreground was idle.
    idle_time: Rc<IdleTime>,
}

impl Runner {
    pub fn new(shard: ShardId, run_queue: Arc<RunQueue>, reactor: Reactor) -> Runner {
        Runner { shard, run_queue, reactor, is_stopped: Cell::new(false), idle_time: Rc::default() }
    }

    pub fn idle_time(&self) -> Rc<IdleTime> {
        Rc::clone(&self.idle_time)
    }

    /// Records that the main task has finished.
    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    pub fn has_tasks(&self, class: TaskClass) -> bool {
        !self.run_queue.is_empty(class)
    }

    /// Whether there are runnable foreground tasks, operations to submit or completions to reap.
    pub fn foreground_has_work(&self) -> bool {
        self.reactor.has_work() || self.has_tasks(TaskClass::Foreground)
    }

    /// Runs at most `max` tasks and returns how many ran.
    pub fn run_tasks(&self, class: TaskClass, max: usize) -> usize {
        let mut ran = 0;
        while ran < max
            && let Some(runnable) = self.run_queue.pop(class)
        {
            // Tasks catch their own panics. This catches a panic while a task is dropped.
            catch_panic(self.shard, "during cleanup", || runnable.run());
            ran += 1;
        }
        ran
    }

    pub fn count_as_idle<T>(&self, f: impl FnOnce() -> T) -> T {
        let start_ns = monotonic_ns();
        let result = f();
        self.idle_time.add(monotonic_ns() - start_ns);
        result
    }

    /// Submits operations and reaps completions. With [`Wait::Sleep`], sleeps until an event
    /// arrives.
    pub fn turn(&self, wait: Wait) {
        let wait = match wait {
            Wait::Sleep if !self.run_queue.prepare_to_sleep() => Wait::No,
            other => other,
        };
        // Mark the thread awake before its tasks are woken, or they would signal its eventfd.
        let awake = || self.run_queue.mark_awake();
        let result = match wait {
            Wait::Sleep => self.count_as_idle(|| self.reactor.turn(wait, awake)),
            Wait::No => self.reactor.turn(wait, awake),
        };
        if let Err(error) = result {
            // Nothing is lost: queued operations stay queued and are retried on the next turn.
            tracing::error!(shard = %self.shard, %error, "cannot submit or wait for I/O on a shard thread");
            std::thread::sleep(PAUSE_AFTER_ERROR);
        }
    }
}
