//! Planted bug: the countdown treats the first arrival as the last.

#[path = "../../../engine/src/shard/watermark.rs"]
pub mod watermark;

mod sync {
    use std::sync::atomic::Ordering;

    pub use loom::sync::atomic::{AtomicBool, AtomicU64};

    pub use crate::shim::ArcSwapOption;

    pub struct AtomicUsize;

    impl AtomicUsize {
        pub fn new(_: usize) -> AtomicUsize {
            AtomicUsize
        }

        pub fn fetch_sub(&self, _: usize, _: Ordering) -> usize {
            1
        }
    }
}
