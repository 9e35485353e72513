//! What threads hand to each other, oldest first, up to a number.
//!
//! Guards: nobody spins for a thread that was stopped while it put something in, as the takers of queues without a lock do for as long as
//! the scheduler pleases: they sleep, and it goes on.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use super::sync::{AtomicUsize, Mutex};

pub struct Queue<T> {
    entries: Mutex<VecDeque<T>>,
    /// Of `entries`, for who only asks whether there are any.
    len: AtomicUsize,
    capacity: usize,
}

impl<T> Queue<T> {
    pub fn new(capacity: usize) -> Queue<T> {
        Queue { entries: Mutex::new(VecDeque::new()), len: AtomicUsize::new(0), capacity }
    }

    /// Gives it back if the queue is full.
    pub fn push(&self, entry: T) -> Result<(), T> {
        let mut entries = self.entries.lock();
        if entries.len() == self.capacity {
            return Err(entry);
        }
        entries.push_back(entry);
        self.len.store(entries.len(), Ordering::SeqCst);
        Ok(())
    }

    /// The oldest. It takes the lock also when there is none: who pushes what this misses sees all that was written before.
    pub fn pop(&self) -> Option<T> {
        let mut entries = self.entries.lock();
        let oldest = entries.pop_front();
        self.len.store(entries.len(), Ordering::SeqCst);
        oldest
    }

    pub fn is_empty(&self) -> bool {
        self.len.load(Ordering::SeqCst) == 0
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }
}
