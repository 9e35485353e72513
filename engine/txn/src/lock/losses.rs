//! A session's queue of lost-lock notifications.
//!
//! Guards: after the first request, each loss can be taken once, in the order in which the holds
//! ended. A waiter is notified of a loss and of the session's end. The queue is bounded, and after
//! an overflow the consumer is told that notifications were dropped.

use std::collections::VecDeque;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::sync::{Condvar, Mutex};

use super::sessions::LockLost;

/// Maximum number of queued notifications.
const WAITING_MAX: usize = 1 << 16;

type Notify = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub struct LostLockQueue {
    state: Mutex<LostLockState>,
    arrived: Condvar,
}

#[derive(Default)]
struct LostLockState {
    /// A consumer has asked. Losses are queued from then on.
    is_subscribed: bool,
    waiting: VecDeque<LockLost>,
    /// Notifications were dropped because the queue was full.
    overflowed: bool,
    notify: Option<Notify>,
    /// Why no more notifications will come.
    end: Option<Error>,
}

impl LostLockQueue {
    /// Takes the next loss, waiting up to `at_most`. Returns `None` on timeout.
    pub fn take(&self, at_most: Option<Duration>) -> Result<Option<LockLost>> {
        let mut state = self.state.lock();
        state.is_subscribed = true;
        match at_most {
            Some(Duration::ZERO) => {}
            Some(time) => drop(self.arrived.wait_while_for(&mut state, |state| !state.is_ready(), time)),
            None => self.arrived.wait_while(&mut state, |state| !state.is_ready()),
        }
        state.next()
    }

    /// Calls `notify` once when there is something to take, which may be now. It replaces any
    /// earlier callback.
    pub fn on_ready(&self, notify: Notify) {
        let mut state = self.state.lock();
        state.is_subscribed = true;
        let before = state.notify.replace(notify);
        let now = if state.is_ready() { state.notify.take() } else { None };
        // Calling or dropping a callback runs user code, which must not happen under the lock.
        drop(state);
        drop(before);
        now.into_iter().for_each(|notify| notify());
    }

    /// Queues a lost hold.
    pub fn add(&self, lost: &LockLost) {
        let mut state = self.state.lock();
        if !state.is_subscribed || state.end.is_some() {
            return;
        }
        if state.waiting.len() == WAITING_MAX {
            state.waiting.pop_front();
            state.overflowed = true;
        }
        state.waiting.push_back(lost.clone());
        let notify = state.notify.take();
        drop(state);
        self.wake(notify);
    }

    /// Closes the queue: the session has ended on all shards, or the engine is closing.
    pub fn end(&self, cause: Error) {
        let mut state = self.state.lock();
        state.end.get_or_insert(cause);
        let notify = state.notify.take();
        drop(state);
        self.wake(notify);
    }

    fn wake(&self, notify: Option<Notify>) {
        self.arrived.notify_all();
        notify.into_iter().for_each(|notify| notify());
    }
}

impl LostLockState {
    fn is_ready(&self) -> bool {
        !self.waiting.is_empty() || self.end.is_some()
    }

    fn next(&mut self) -> Result<Option<LockLost>> {
        if std::mem::take(&mut self.overflowed) {
            return Err(Error::Busy { queue: "lost-lock notifications of the session", limit: WAITING_MAX as u64 });
        }
        match (self.waiting.pop_front(), &self.end) {
            (Some(lost), _) => Ok(Some(lost)),
            (None, Some(end)) => Err(end.clone()),
            (None, None) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use corering_base::ids::{FencingToken, SessionId};

    use super::*;

    fn lost(token: u64) -> LockLost {
        LockLost { name: b"n".to_vec(), session: SessionId(1), token: FencingToken(token) }
    }

    fn count_notifications(losses: &LostLockQueue) -> Arc<AtomicUsize> {
        let calls = Arc::new(AtomicUsize::new(0));
        let own = Arc::clone(&calls);
        losses.on_ready(Box::new(move || {
            own.fetch_add(1, Ordering::SeqCst);
        }));
        calls
    }

    #[test]
    fn each_loss_is_taken_once_and_waiters_are_notified() {
        let losses = LostLockQueue::default();
        losses.add(&lost(1));
        assert_eq!(losses.take(Some(Duration::ZERO)).unwrap(), None, "lost before the first request");
        let first = count_notifications(&losses);
        losses.add(&lost(2));
        losses.add(&lost(3));
        assert_eq!(first.load(Ordering::SeqCst), 1, "once");
        let second = count_notifications(&losses);
        assert_eq!(second.load(Ordering::SeqCst), 1, "called at once, because the queue is not empty");
        assert_eq!(losses.take(None).unwrap(), Some(lost(2)));
        assert_eq!(losses.take(Some(Duration::from_secs(1))).unwrap(), Some(lost(3)));
        assert_eq!(losses.take(Some(Duration::from_millis(1))).unwrap(), None);
        let third = count_notifications(&losses);
        losses.add(&lost(4));
        losses.end(Error::Closed);
        losses.end(Error::Overflow);
        assert_eq!(third.load(Ordering::SeqCst), 1);
        assert_eq!(losses.take(None).unwrap(), Some(lost(4)));
        assert!(matches!(losses.take(None), Err(Error::Closed)));
        assert_eq!(count_notifications(&losses).load(Ordering::SeqCst), 1, "the end also triggers the callback");
    }

    #[test]
    fn the_queue_is_bounded_and_reports_an_overflow() {
        let losses = LostLockQueue::default();
        assert_eq!(losses.take(Some(Duration::ZERO)).unwrap(), None);
        (0..WAITING_MAX as u64 + 2).for_each(|token| losses.add(&lost(token)));
        assert!(matches!(losses.take(None), Err(Error::Busy { .. })));
        assert_eq!(losses.take(None).unwrap(), Some(lost(2)));
    }

    #[test]
    fn a_thread_that_waits_is_woken() {
        let losses = Arc::new(LostLockQueue::default());
        let waiting = Arc::clone(&losses);
        let thread = std::thread::spawn(move || waiting.take(None).unwrap());
        while !losses.state.lock().is_subscribed {
            std::thread::yield_now();
        }
        losses.add(&lost(7));
        assert_eq!(thread.join().unwrap(), Some(lost(7)));
    }
}
