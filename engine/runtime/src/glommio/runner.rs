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

use super::inbox::Inbox;
use super::tasks::contain;
use crate::TaskClass;
use crate::host::sys::monotonic_ns;
use crate::uring::{Ring, SpareTime, Wait};

/// Tasks run between two reactor turns: few enough to submit I/O promptly, and enough to amortise a
/// system call.
pub const TURN_TASKS: usize = 32;

/// Keeps a persistently failing kernel call from flooding the log.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

pub struct Runner {
    shard: ShardId,
    inbox: Arc<Inbox>,
    ring: Ring,
    is_over: Cell<bool>,
    /// Time during which the foreground was idle.
    spare: Rc<SpareTime>,
}

impl Runner {
    pub fn new(shard: ShardId, inbox: Arc<Inbox>, ring: Ring) -> Runner {
        Runner { shard, inbox, ring, is_over: Cell::new(false), spare: Rc::default() }
    }

    pub fn spare(&self) -> Rc<SpareTime> {
        Rc::clone(&self.spare)
    }

    /// Records that the main task has finished.
    pub fn end(&self) {
        self.is_over.set(true);
    }

    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    pub fn has_tasks(&self, class: TaskClass) -> bool {
        !self.inbox.is_empty(class)
    }

    /// Whether there are runnable foreground tasks, operations to submit or completions to reap.
    pub fn foreground_has_work(&self) -> bool {
        self.ring.has_work() || self.has_tasks(TaskClass::Foreground)
    }

    /// Runs at most `max` tasks and returns how many ran.
    pub fn run_some(&self, class: TaskClass, most: usize) -> usize {
        let mut ran = 0;
        while ran < most
            && let Some(runnable) = self.inbox.pop(class)
        {
            // Tasks catch their own panics. This catches a panic while a task is dropped.
            contain(self.shard, "during cleanup", || runnable.run());
            ran += 1;
        }
        ran
    }

    pub fn in_spare_time<T>(&self, what: impl FnOnce() -> T) -> T {
        let began = monotonic_ns();
        let done = what();
        self.spare.add(monotonic_ns() - began);
        done
    }

    /// Submits operations and reaps completions. With [`Wait::Sleep`], sleeps until an event
    /// arrives.
    pub fn turn(&self, wait: Wait) {
        let wait = match wait {
            Wait::Sleep if !self.inbox.fall_asleep() => Wait::No,
            other => other,
        };
        // Mark the thread awake before its tasks are woken, or they would signal its eventfd.
        let awake = || self.inbox.wake_up();
        let done = match wait {
            Wait::Sleep => self.in_spare_time(|| self.ring.turn(wait, awake)),
            Wait::No => self.ring.turn(wait, awake),
        };
        if let Err(error) = done {
            // Nothing is lost: queued operations stay queued and are retried on the next turn.
            tracing::error!(shard = %self.shard, %error, "cannot submit or wait for I/O on a shard thread");
            std::thread::sleep(PAUSE_AFTER_ERROR);
        }
    }
}
