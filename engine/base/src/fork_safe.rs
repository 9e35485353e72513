//! A mutex for code that also runs in a forked child.
//!
//! `parking_lot` queues waiters in a process-wide table. A fork can leave that table locked, so
//! that even a mutex created in the child blocks forever under contention. This one uses a futex.

use std::sync::{MutexGuard, PoisonError};

/// A mutex without poisoning that shares no state with other mutexes.
#[derive(Default)]
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub fn new(value: T) -> Mutex<T> {
        Mutex(std::sync::Mutex::new(value))
    }

    #[inline]
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
