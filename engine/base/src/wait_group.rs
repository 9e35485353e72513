//! Batched wake-ups: waiters are woken together after the last result of a batch is delivered.
//!
//! Threads that are woken one by one would preempt the waking thread, and the last waiter would
//! wait until that thread runs again. A completion queue would also be polled once per result.
//!
//! Guards: a thread that is about to sleep when its wait group is woken does not sleep.

use std::sync::Arc;

use super::sync::Futex;

/// A waiter for several results, or for any one of them.
pub trait Awaited: Send + Sync {
    /// Wakes the waiter. Called once per [`Wakes`] to which it was added.
    fn wake(&self);
}

/// The futex shared by all threads that wait for the same write.
pub type WaitGroup = Futex;

impl Awaited for WaitGroup {
    fn wake(&self) {
        self.wake_all();
    }
}

/// A set of waiters whose results are ready. Dropping the set wakes them.
#[derive(Default)]
pub struct Wakes {
    /// Most sets have one waiter, and allocate nothing.
    first: Option<Arc<dyn Awaited>>,
    others: Vec<Arc<dyn Awaited>>,
}

impl Wakes {
    /// Adds a waiter, unless it is already in the set.
    pub fn add<T: Awaited + 'static>(&mut self, awaited: &Arc<T>) {
        let is_same = |added: &Arc<dyn Awaited>| std::ptr::addr_eq(Arc::as_ptr(added), Arc::as_ptr(awaited));
        let first = self.first.get_or_insert_with(|| Arc::clone(awaited) as Arc<dyn Awaited>);
        if !is_same(first) && !self.others.iter().any(is_same) {
            self.others.push(Arc::clone(awaited) as Arc<dyn Awaited>);
        }
    }
}

impl Drop for Wakes {
    #[inline]
    fn drop(&mut self) {
        self.first.iter().chain(&self.others).for_each(|awaited| awaited.wake());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicU32);

    impl Awaited for WakeCounter {
        fn wake(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn each_waiter_is_woken_once_when_the_set_is_dropped() {
        let counters = [Arc::new(WakeCounter::default()), Arc::new(WakeCounter::default())];
        let wake_counts = || counters.each_ref().map(|counter| counter.0.load(Ordering::Relaxed));
        let mut wakes = Wakes::default();
        for at in [0, 1, 0, 0] {
            wakes.add(&counters[at]);
        }
        assert_eq!(wake_counts(), [0, 0]);
        drop(wakes);
        assert_eq!(wake_counts(), [1, 1]);
    }
}
