//! A notification that wakes one task of a shard from any thread.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use atomic_waker::AtomicWaker;

/// Notified from any thread and awaited by one task. A notification without a waiter stays pending.
#[derive(Default)]
pub struct Notifier {
    pending: AtomicBool,
    waker: AtomicWaker,
}

impl Notifier {
    pub fn notify(&self) {
        self.pending.store(true, Ordering::Release);
        self.waker.wake();
    }

    /// Whether a notification is pending.
    #[inline]
    pub fn is_notified(&self) -> bool {
        self.pending.load(Ordering::Relaxed)
    }

    /// Waits for a notification and consumes it.
    pub async fn notified(&self) {
        poll_fn(|context| {
            self.waker.register(context.waker());
            if self.pending.swap(false, Ordering::AcqRel) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn a_notification_crosses_threads_and_is_consumed_once() {
        let notifier = Arc::new(Notifier::default());
        let sender = Arc::clone(&notifier);
        let thread = std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_millis(20));
            sender.notify();
        });
        futures_lite::future::block_on(notifier.notified());
        thread.join().unwrap();
        notifier.notify();
        notifier.notify();
        futures_lite::future::block_on(notifier.notified());
        let again = futures_lite::future::block_on(futures_lite::future::poll_once(notifier.notified()));
        assert!(again.is_none());
    }
}
