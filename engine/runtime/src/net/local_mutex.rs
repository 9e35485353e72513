//! A single-threaded async mutex that serialises the tasks using one direction of a socket.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::task::{Poll, Waker};

#[derive(Default)]
pub struct LocalMutex {
    locked: Cell<bool>,
    waiting: RefCell<Vec<Waker>>,
}

/// Releases the lock when dropped.
pub struct LocalMutexGuard<'a>(&'a LocalMutex);

impl LocalMutex {
    #[inline]
    pub fn lock(&self) -> impl Future<Output = LocalMutexGuard<'_>> {
        poll_fn(|context| {
            if !self.locked.replace(true) {
                return Poll::Ready(LocalMutexGuard(self));
            }
            self.wait(context.waker());
            Poll::Pending
        })
    }

    #[cold]
    fn wait(&self, waker: &Waker) {
        self.waiting.borrow_mut().push(waker.clone());
    }

    /// Wakes all waiters, because a single one might have been dropped and would not pass the wake
    /// on.
    #[cold]
    fn wake_all(&self) {
        self.waiting.take().into_iter().for_each(Waker::wake);
    }
}

impl Drop for LocalMutexGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.locked.set(false);
        if !self.0.waiting.borrow().is_empty() {
            self.0.wake_all();
        }
    }
}
