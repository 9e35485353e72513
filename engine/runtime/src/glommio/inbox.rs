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

use super::sleep::Sleep;
use crate::TaskClass;
use crate::host::sys;

pub struct Inbox {
    foreground: SegQueue<Runnable>,
    background: SegQueue<Runnable>,
    sleep: Sleep,
    /// The thread's reactor waits for this to be signalled.
    bell: Arc<OwnedFd>,
}

impl Inbox {
    pub fn new() -> io::Result<Inbox> {
        Ok(Inbox {
            foreground: SegQueue::new(),
            background: SegQueue::new(),
            sleep: Sleep::default(),
            bell: Arc::new(sys::event_counter()?),
        })
    }

    fn woken(&self, class: TaskClass) -> &SegQueue<Runnable> {
        match class {
            TaskClass::Foreground => &self.foreground,
            TaskClass::Background => &self.background,
        }
    }

    /// May be called from any thread.
    pub fn push(&self, class: TaskClass, task: Runnable) {
        self.woken(class).push(task);
        if self.sleep.must_ring()
            && let Err(e) = sys::add_event(self.bell.as_fd())
        {
            // Each wake resets the counter, so it cannot overflow, and there is no other failure
            // mode.
            tracing::error!(error = %e, "cannot wake a shard's thread");
        }
    }

    pub fn pop(&self, class: TaskClass) -> Option<Runnable> {
        self.woken(class).pop()
    }

    pub fn is_empty(&self, class: TaskClass) -> bool {
        self.woken(class).is_empty()
    }

    /// From now on a push signals the eventfd. Returns false if a task is runnable: the thread must
    /// not sleep.
    pub fn fall_asleep(&self) -> bool {
        self.sleep.fall_asleep(|| !self.foreground.is_empty() || !self.background.is_empty())
    }

    pub fn wake_up(&self) {
        self.sleep.wake_up();
    }

    pub fn bell(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.bell)
    }
}
