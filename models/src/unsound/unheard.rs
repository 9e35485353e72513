//! Planted bug: flags always read as unset.

#[path = "../../../engine/base/src/event.rs"]
pub mod event;
#[path = "../../../engine/src/shard/inbox.rs"]
pub mod inbox;
#[path = "../../../engine/base/src/queue.rs"]
pub mod queue;

mod sync {
    use std::sync::atomic::Ordering;

    pub use loom::sync::atomic::AtomicUsize;

    pub use crate::shim::{AtomicWaker, Mutex};

    #[derive(Default)]
    pub struct AtomicBool;

    impl AtomicBool {
        pub fn new(_: bool) -> AtomicBool {
            AtomicBool
        }

        pub fn load(&self, _: Ordering) -> bool {
            false
        }

        pub fn store(&self, _: bool, _: Ordering) {}

        pub fn swap(&self, _: bool, _: Ordering) -> bool {
            false
        }
    }
}
