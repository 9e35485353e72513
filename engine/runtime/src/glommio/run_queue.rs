//! The run queue of woken tasks, and the eventfd that wakes a sleeping thread.
//!
//! Guards: a pushed task always runs. Either the thread sees it in its last check before sleeping,
//! or the pusher sees that the thread is asleep and signals the eventfd. Waking a task on a thread
//! that is awake costs no system call.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use async_task::Runnable;
use crossbeam_queue::SegQueue;

use super::sleep::SleepFlag;
use crate::TaskClass;
use crate::host::sys;

pub struct RunQueue {
    foreground: SegQueue<Runnable>,
    background: SegQueue<Runnable>,
    sleep: SleepFlag,
    /// The thread's reactor waits for this to be signalled.
    eventfd: Arc<OwnedFd>,
}

impl RunQueue {
    pub fn new() -> io::Result<RunQueue> {
        Ok(RunQueue {
            foreground: SegQueue::new(),
            background: SegQueue::new(),
            sleep: SleepFlag::default(),
            eventfd: Arc::new(sys::create_eventfd()?),
        })
    }

    fn queue(&self, class: TaskClass) -> &SegQueue<Runnable> {
        match class {
            TaskClass::Foreground => &self.foreground,
            TaskClass::Background => &self.background,
        }
    }

    /// May be called from any thread.
    pub fn push(&self, class: TaskClass, task: Runnable) {
        self.queue(class).push(task);
        if self.sleep.must_notify()
            && let Err(e) = sys::signal_eventfd(self.eventfd.as_fd())
        {
            // Each wake resets the counter, so it cannot overflow, and there is no other failure
            // mode.
            tracing::error!(error = %e, "cannot wake a shard's thread");
        }
    }

    pub fn pop(&self, class: TaskClass) -> Option<Runnable> {
        self.queue(class).pop()
    }

    pub fn is_empty(&self, class: TaskClass) -> bool {
        self.queue(class).is_empty()
    }

    /// From now on a push signals the eventfd. Returns false if a task is runnable: the thread must
    /// not sleep.
    pub fn prepare_to_sleep(&self) -> bool {
        self.sleep.prepare_to_sleep(|| !self.foreground.is_empty() || !self.background.is_empty())
    }

    pub fn mark_awake(&self) {
        self.sleep.mark_awake();
    }

    pub fn eventfd(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.eventfd)
    }
}
