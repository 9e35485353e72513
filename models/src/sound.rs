//! The engine's source files on correct loom primitives.

#[path = "../../engine/src/shard/combiner.rs"]
pub mod combiner;
#[path = "../../engine/base/src/event.rs"]
pub mod event;
#[path = "../../engine/src/shard/inbox.rs"]
pub mod inbox;
#[path = "../../engine/base/src/mailbox.rs"]
pub mod mailbox;
#[path = "../../engine/base/src/pending.rs"]
pub mod pending;
#[path = "../../engine/base/src/queue.rs"]
pub mod queue;
#[path = "../../engine/runtime/src/glommio/sleep.rs"]
pub mod sleep;
#[path = "../../engine/base/src/wait_group.rs"]
pub mod wait_group;
#[path = "../../engine/src/shard/watermark.rs"]
pub mod watermark;

mod sync {
    pub use loom::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, fence};

    pub use crate::shim::{ArcSwapOption, AtomicWaker, Condvar, Futex, Guard as MutexGuard, Mutex};
}
