//! Planted bug: the waker is never stored, so every wake-up is lost.

#[path = "../../../engine/base/src/event.rs"]
pub mod event;
#[path = "../../../engine/base/src/mailbox.rs"]
pub mod mailbox;

mod sync {
    use std::task::Waker;

    pub use loom::sync::atomic::AtomicBool;

    pub use crate::shim::Mutex;

    /// Never wakes a task.
    #[derive(Default)]
    pub struct AtomicWaker;

    impl AtomicWaker {
        pub fn register(&self, _: &Waker) {}

        pub fn wake(&self) {}
    }
}
