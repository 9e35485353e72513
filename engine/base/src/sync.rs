//! What the hand-over between threads is built of (`crowd.rs`, `event.rs`, `mailbox.rs`, `pending.rs`, `queue.rs`, `shard/inbox.rs`, `shard/mark.rs`,
//! `shard/turn.rs`, `runtime/glommio/sleep.rs`): the atomics, locks and wakers that threads share. They take them from
//! `super::sync`, so that the crate `corering-models` can put the same files on loom's.

pub use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, fence};
use std::sync::atomic::{AtomicU32, Ordering};

pub use arc_swap::ArcSwapOption;
pub use atomic_waker::AtomicWaker;
pub use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::thread::futex::{self, Flags};

/// A number that threads sleep on until it changes.
#[derive(Default)]
pub struct Futex(AtomicU32);

impl Futex {
    pub fn look(&self) -> u32 {
        self.0.load(Ordering::Acquire)
    }

    /// Until it is woken, at once if it was since it `looked` so; or sooner.
    pub fn sleep(&self, looked: u32) {
        // Whoever sleeps looks again for what it waits for, whatever ended its sleep.
        let _ = futex::wait(&self.0, Flags::PRIVATE, looked, None);
    }

    pub fn wake_all(&self) {
        self.0.fetch_add(1, Ordering::Release);
        // Fails for no address that is there.
        let _ = futex::wake(&self.0, Flags::PRIVATE, i32::MAX as u32);
    }
}
