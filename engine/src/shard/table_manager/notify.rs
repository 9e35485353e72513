//! A condition variable for the tasks of one thread.

use std::cell::RefCell;

use corering_base::pending::{Completer, pending};

/// Wakes any number of waiting tasks. Unlike an `Event`, it does not remember a notification.
#[derive(Default)]
pub(super) struct Notify(RefCell<Vec<Completer<()>>>);

impl Notify {
    /// Waits for the next notification.
    pub async fn wait(&self) {
        let (completer, notified) = pending(None);
        self.0.borrow_mut().push(completer);
        let _ = notified.await;
    }

    pub fn notify_all(&self) {
        self.0.take().into_iter().for_each(|waiter| waiter.complete(Ok(())));
    }
}
