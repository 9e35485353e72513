//! A combining lock: the thread that finds it free does the pending work for all threads.
//!
//! Guards: a thread that has published its request and finds the lock taken may leave, because the
//! holder checks for requests again after it unlocks. Requests are the users' own flags. They are
//! set before [`Combiner::take`] and read by `is_wanted`.

use std::sync::atomic::Ordering;

use super::sync::{AtomicBool, Mutex, MutexGuard, fence};

pub struct Turn<T> {
    is_taken: AtomicBool,
    /// Only the holder locks this, so it is never contended.
    tools: Mutex<T>,
}

/// Holds the lock until it is dropped. The holder must then check for further requests.
pub struct Taken<'a, T> {
    turn: &'a Turn<T>,
    tools: Option<MutexGuard<'a, T>>,
}

impl<T> Turn<T> {
    pub fn new(tools: T) -> Turn<T> {
        Turn { is_taken: AtomicBool::new(false), tools: Mutex::new(tools) }
    }

    /// Takes the lock and starts the pending work. Returns `None` if the lock is taken or there is
    /// no work.
    pub fn take<W>(
        &self,
        mut begin: impl FnMut(&mut T) -> Option<W>,
        is_wanted: impl Fn() -> bool,
    ) -> Option<(Taken<'_, T>, W)> {
        loop {
            let mut taken = self.try_take()?;
            if let Some(work) = begin(taken.tools()) {
                return Some((taken, work));
            }
            drop(taken);
            if !is_wanted() {
                return None;
            }
        }
    }

    pub fn try_take(&self) -> Option<Taken<'_, T>> {
        fence(Ordering::SeqCst);
        self.is_taken.compare_exchange(false, true, Ordering::AcqRel, Ordering::Relaxed).ok()?;
        Some(Taken { turn: self, tools: Some(self.tools.lock()) })
    }

    /// Whether a thread holds the lock. That thread will check for requests after it unlocks.
    pub fn is_taken(&self) -> bool {
        fence(Ordering::SeqCst);
        self.is_taken.load(Ordering::Acquire)
    }
}

impl<T> Taken<'_, T> {
    pub fn tools(&mut self) -> &mut T {
        self.tools.as_mut().expect("present until the guard is dropped")
    }
}

impl<T> Drop for Taken<'_, T> {
    fn drop(&mut self) {
        self.tools = None;
        self.turn.is_taken.store(false, Ordering::Release);
        fence(Ordering::SeqCst);
    }
}
