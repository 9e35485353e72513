//! Backpressure: limits the in-flight writes of all connections of one thread.
//!
//! Guards: these writes never fill a shard's inbox, so clients do not get an avoidable TRYAGAIN. A
//! connection that finds the budget exhausted waits in FIFO order and reads no further input
//! meanwhile.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::task::{Poll, Waker};

pub struct WriteBudget {
    max: Cell<usize>,
    /// A quarter of an inbox's capacity.
    quarter: usize,
    threads: usize,
    taken: Cell<usize>,
    waiting: RefCell<VecDeque<Waker>>,
}

impl WriteBudget {
    /// The budget for this thread's share of an inbox of `inbox_len`, to which `threads` threads
    /// send. Half of the inbox stays free for the commands that await each of their writes, which
    /// are not counted here.
    pub fn new(inbox_len: u32, threads: u16) -> WriteBudget {
        let threads = usize::from(threads.max(1));
        let budget = WriteBudget {
            max: Cell::new(1),
            quarter: inbox_len as usize / 4,
            threads,
            taken: Cell::new(0),
            waiting: RefCell::default(),
        };
        budget.rebalance(threads, true);
        budget
    }

    /// Recomputes the limit. All threads share one quarter of the inbox, and the `serving` threads
    /// share another. `serves` says whether this thread is one of those.
    pub fn rebalance(&self, serving: usize, serves: bool) {
        let more = if serves { self.quarter / serving.max(1) } else { 0 };
        self.max.set((self.quarter / self.threads + more).max(1));
    }

    pub fn is_full(&self) -> bool {
        self.taken.get() >= self.max.get()
    }

    /// Waits until budget is available, without acquiring it. No other task runs before the caller
    /// acquires it.
    pub async fn available(&self) {
        let mut waited = false;
        poll_fn(|context| {
            if !self.is_full() {
                return Poll::Ready(());
            }
            let mut waiting = self.waiting.borrow_mut();
            // A task that was woken and found the budget exhausted again stays at the front.
            if waited {
                waiting.push_front(context.waker().clone())
            } else {
                waiting.push_back(context.waker().clone())
            }
            waited = true;
            Poll::Pending
        })
        .await;
    }

    pub fn acquire(&self) {
        self.taken.set(self.taken.get() + 1);
    }

    #[inline]
    pub fn release(&self, count: usize) {
        self.taken.set(self.taken.get().saturating_sub(count));
        self.wake_waiters();
    }

    /// Wakes as many waiters as the budget allows. A task that waited calls this too, because it
    /// may not have used its share.
    pub fn wake_waiters(&self) {
        let mut free = self.max.get().saturating_sub(self.taken.get());
        while free > 0 {
            let Some(waker) = self.waiting.borrow_mut().pop_front() else { return };
            waker.wake();
            free -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_lite::future::{block_on, poll_once};
    use std::pin::pin;

    #[test]
    fn an_exhausted_budget_blocks_until_a_release() {
        let budget = WriteBudget::new(8, 2);
        block_on(async {
            for _ in 0..2 {
                budget.available().await;
                budget.acquire();
            }
            let mut waiting = pin!(budget.available());
            assert!(poll_once(waiting.as_mut()).await.is_none());
            budget.release(1);
            assert!(poll_once(waiting.as_mut()).await.is_some());
        });
    }

    #[test]
    fn unused_budget_goes_to_the_next_waiter() {
        let budget = WriteBudget::new(2, 1);
        block_on(async {
            budget.acquire();
            let (mut first, mut second) = (pin!(budget.available()), pin!(budget.available()));
            assert!(poll_once(first.as_mut()).await.is_none());
            assert!(poll_once(second.as_mut()).await.is_none());
            budget.release(1);
            assert!(poll_once(first.as_mut()).await.is_some());
            budget.wake_waiters();
            assert!(budget.waiting.borrow().is_empty(), "the second was woken");
            assert!(poll_once(second.as_mut()).await.is_some());
        });
    }

    #[test]
    fn the_budget_is_at_least_one() {
        assert!(!WriteBudget::new(2, 1000).is_full());
    }
}
