//! An auto-reset event: a flag that one task waits for and any thread sets.

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::Poll;

use super::sync::{AtomicBool, AtomicWaker};

/// An event with many setters and one waiting task. A set before the wait is not lost, and several
/// sets count as one.
#[derive(Default)]
pub struct Event {
    set: AtomicBool,
    waker: AtomicWaker,
}

impl Event {
    pub fn set(&self) {
        if !self.set.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Waits until the event is set, then resets it.
    pub async fn wait(&self) {
        poll_fn(|cx| {
            if self.set.swap(false, Ordering::AcqRel) {
                return Poll::Ready(());
            }
            self.waker.register(cx.waker());
            if self.set.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
