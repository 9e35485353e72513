//! Runs woken tasks and the ring of a shard's thread. Who divides the core between the two classes of tasks calls it: `drivers.rs`, or
//! `threads/turns.rs` where glommio cannot start.
//!
//! Guards: at each turn, whatever was started is handed to the kernel and what has completed is taken; the thread sleeps only while no task is
//! woken.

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

/// Tasks run between two looks at the ring: few enough to start I/O promptly, enough to share a system call.
pub const TURN_TASKS: usize = 32;

/// So that a kernel which refuses everything does not fill the log.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

pub struct Runner {
    shard: ShardId,
    inbox: Arc<Inbox>,
    ring: Ring,
    is_over: Cell<bool>,
    /// When the foreground had nothing to do.
    spare: Rc<SpareTime>,
}

impl Runner {
    pub fn new(shard: ShardId, inbox: Arc<Inbox>, ring: Ring) -> Runner {
        Runner { shard, inbox, ring, is_over: Cell::new(false), spare: Rc::default() }
    }

    pub fn spare(&self) -> Rc<SpareTime> {
        Rc::clone(&self.spare)
    }

    /// The main task has ended.
    pub fn end(&self) {
        self.is_over.set(true);
    }

    pub fn is_over(&self) -> bool {
        self.is_over.get()
    }

    pub fn has_tasks(&self, class: TaskClass) -> bool {
        !self.inbox.is_empty(class)
    }

    /// Tasks to run, or transfers to start or to take.
    pub fn foreground_has_work(&self) -> bool {
        self.ring.has_work() || self.has_tasks(TaskClass::Foreground)
    }

    /// Run at most so many tasks; says how many there were.
    pub fn run_some(&self, class: TaskClass, most: usize) -> usize {
        let mut ran = 0;
        while ran < most
            && let Some(runnable) = self.inbox.pop(class)
        {
            // Tasks contain their own panics; this is for a panic while one is dropped.
            contain(self.shard, "at its end", || runnable.run());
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

    /// Hand over what was started, take what was answered, and sleep until there is something if asked to.
    pub fn turn(&self, wait: Wait) {
        let wait = match wait {
            Wait::Sleep if !self.inbox.fall_asleep() => Wait::No,
            other => other,
        };
        // Awake before its own tasks are woken, which would ring its bell.
        let awake = || self.inbox.wake_up();
        let done = match wait {
            Wait::Sleep => self.in_spare_time(|| self.ring.turn(wait, awake)),
            Wait::No => self.ring.turn(wait, awake),
        };
        if let Err(error) = done {
            // Nothing was lost: what was queued stays queued, and is tried again at the next turn.
            tracing::error!(shard = %self.shard, %error, "the kernel does not take what a shard's thread asks for");
            std::thread::sleep(PAUSE_AFTER_ERROR);
        }
    }
}
