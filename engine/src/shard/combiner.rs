//! A combining lock: the thread that finds it free does the pending work for all threads.
//!
//! Guards: a thread that has published its request and finds the lock taken may leave, because the
//! holder checks for requests again after it unlocks. Requests are the users' own flags. They are
//! set before [`Combiner::take`] and read by `is_wanted`.

use std::sync::atomic::Ordering;

use super::sync::{AtomicBool, Mutex, MutexGuard, fence};

pub struct Combiner<T> {
    is_taken: AtomicBool,
    /// Only the holder locks this, so it is never contended.
    data: Mutex<T>,
}

/// Holds the lock until it is dropped. The holder must then check for further requests.
pub struct CombinerGuard<'a, T> {
    combiner: &'a Combiner<T>,
    data: Option<MutexGuard<'a, T>>,
}

impl<T> Combiner<T> {
    pub fn new(data: T) -> Combiner<T> {
        Combiner { is_taken: AtomicBool::new(false), data: Mutex::new(data) }
    }

    /// Takes the lock and starts the pending work. Returns `None` if the lock is taken or there is
    /// no work.
    pub fn take<W>(
        &self,
        mut begin: impl FnMut(&mut T) -> Option<W>,
        is_wanted: impl Fn() -> bool,
    ) -> Option<(CombinerGuard<'_, T>, W)> {
        loop {
            let mut guard = self.try_take()?;
            if let Some(work) = begin(guard.data()) {
                return Some((guard, work));
            }
            drop(guard);
            if !is_wanted() {
                return None;
            }
        }
    }

    pub fn try_take(&self) -> Option<CombinerGuard<'_, T>> {
        fence(Ordering::SeqCst);
        self.is_taken.compare_exchange(false, true, Ordering::AcqRel, Ordering::Relaxed).ok()?;
        Some(CombinerGuard { combiner: self, data: Some(self.data.lock()) })
    }

    /// Whether a thread holds the lock. That thread will check for requests after it unlocks.
    pub fn is_taken(&self) -> bool {
        fence(Ordering::SeqCst);
        self.is_taken.load(Ordering::Acquire)
    }
}

impl<T> CombinerGuard<'_, T> {
    pub fn data(&mut self) -> &mut T {
        self.data.as_mut().expect("present until the guard is dropped")
    }
}

impl<T> Drop for CombinerGuard<'_, T> {
    fn drop(&mut self) {
        self.data = None;
        self.combiner.is_taken.store(false, Ordering::Release);
        fence(Ordering::SeqCst);
    }
}
