//! The synchronization primitives of all cross-thread hand-offs: atomics, locks and wakers.
//!
//! Events, mailboxes, queues, pending results, a shard's inbox and the like import them from here.
//! The crate `corering-models` can then compile the same files against loom's primitives.

pub use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, fence};
use std::sync::atomic::{AtomicU32, Ordering};

pub use arc_swap::ArcSwapOption;
pub use atomic_waker::AtomicWaker;
pub use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::thread::futex::{self, Flags};

/// A counter on which threads sleep until it changes.
#[derive(Default)]
pub struct Futex(AtomicU32);

impl Futex {
    /// Returns the counter, to be passed to [`Futex::sleep`].
    pub fn look(&self) -> u32 {
        self.0.load(Ordering::Acquire)
    }

    /// Sleeps until the next wake-up. Returns immediately if the counter is no longer `looked`, and
    /// may return spuriously.
    pub fn sleep(&self, looked: u32) {
        // The caller rechecks its condition, whatever ended the sleep.
        let _ = futex::wait(&self.0, Flags::PRIVATE, looked, None);
    }

    pub fn wake_all(&self) {
        self.0.fetch_add(1, Ordering::Release);
        // This cannot fail for a valid address.
        let _ = futex::wake(&self.0, Flags::PRIVATE, i32::MAX as u32);
    }
}
