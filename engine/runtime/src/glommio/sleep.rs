//! A thread's sleep flag, which lets producers notify the thread only when it is asleep.
//!
//! Guards: no lost wake-ups. Either the thread's last check before sleeping sees the queued work,
//! or the producer is told to notify it.

use std::sync::atomic::Ordering;

use super::sync::{AtomicBool, fence};

#[derive(Default)]
pub struct SleepFlag {
    /// Set by the thread before its last check. The producer that clears it must notify the thread.
    asleep: AtomicBool,
}

impl SleepFlag {
    /// Call after queueing work, from any thread. Returns true if the caller must notify the
    /// thread.
    pub fn must_notify(&self) -> bool {
        // Either the thread's last check before sleeping sees the work, or this sees the flag.
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::AcqRel)
    }

    /// From now on producers notify the thread. Returns false if `has_work` found work: the thread
    /// must not sleep.
    pub fn prepare_to_sleep(&self, has_work: impl FnOnce() -> bool) -> bool {
        self.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let sleeps = !has_work();
        if !sleeps {
            self.mark_awake();
        }
        sleeps
    }

    pub fn mark_awake(&self) {
        self.asleep.store(false, Ordering::Relaxed);
    }
}
