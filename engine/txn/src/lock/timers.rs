//! A min-heap of deadlines in milliseconds. Timers are not cancelled, so the caller must check
//! whether a due timer is stale.
//!
//! Guards: stale timers take no more memory than live ones.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Heaps with fewer timers than this are not swept.
const SWEEP_MIN: usize = 1024;

pub struct Timers<T> {
    heap: BinaryHeap<Reverse<(u64, T)>>,
}

impl<T: Ord> Default for Timers<T> {
    fn default() -> Timers<T> {
        Timers { heap: BinaryHeap::new() }
    }
}

impl<T: Ord> Timers<T> {
    pub fn add(&mut self, at_ms: u64, item: T) {
        self.heap.push(Reverse((at_ms, item)));
    }

    /// Drops stale timers if the heap has far more than `live` timers, which is an upper bound on
    /// the live ones.
    pub fn sweep(&mut self, live: usize, is_live: impl Fn(&T) -> bool) {
        if self.heap.len() > 2 * live + SWEEP_MIN {
            self.heap.retain(|Reverse((_, item))| is_live(item));
            self.heap.shrink_to(2 * live + SWEEP_MIN);
        }
    }

    pub fn next_ms(&self) -> Option<u64> {
        self.heap.peek().map(|Reverse((at, _))| *at)
    }

    /// Pops one timer that is due.
    pub fn pop_due(&mut self, now_ms: u64) -> Option<T> {
        if self.next_ms()? > now_ms {
            return None;
        }
        self.heap.pop().map(|Reverse((_, item))| item)
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.heap.len()
    }
}
