//! A bounded FIFO queue between threads.
//!
//! Guards: no thread spins on a producer that was preempted during a push. Consumers of a lock-free
//! queue do that until the scheduler resumes the producer. Here they sleep, which lets it run.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use super::sync::{AtomicUsize, Mutex};

pub struct Queue<T> {
    entries: Mutex<VecDeque<T>>,
    /// The length of `entries`, so that `is_empty` needs no lock.
    len: AtomicUsize,
    capacity: usize,
}

impl<T> Queue<T> {
    pub fn new(capacity: usize) -> Queue<T> {
        Queue { entries: Mutex::new(VecDeque::new()), len: AtomicUsize::new(0), capacity }
    }

    /// Appends an entry, or returns it if the queue is full.
    pub fn push(&self, entry: T) -> Result<(), T> {
        let mut entries = self.entries.lock();
        if entries.len() == self.capacity {
            return Err(entry);
        }
        entries.push_back(entry);
        self.len.store(entries.len(), Ordering::SeqCst);
        Ok(())
    }

    /// Removes the oldest entry. It locks even if the queue is empty, so that a producer whose
    /// entry it misses sees all of the consumer's earlier writes.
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
