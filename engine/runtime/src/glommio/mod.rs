//! The per-shard thread: optionally pinned to a core, run by a glommio executor where possible
//! (otherwise by `threads/`), with its own reactor for I/O.
//!
//! Guards: a wake from any thread is noticed promptly, even on a busy core. A panic terminates only
//! its own task. When the thread exits, every task's future has been dropped on it and the kernel
//! holds none of its memory.
//! Leaves to `uring/`: submissions and completions.
//!
//! glommio 0.9 only divides the core between foreground and background by their shares, because it
//! has these bugs:
//! - It counts task references in 16 bits and queues one entry per cross-thread wake. Tasks
//!   therefore come from `async-task` and wait in two queues, which two glommio tasks run
//!   (`tasks.rs`, `run_queue.rs`, `drivers.rs`).
//! - It can sleep with runnable tasks if its preemption timer fires at the wrong moment, and its
//!   sleep costs six system calls. The thread therefore sleeps in its own reactor and does its own
//!   time slicing (`drivers.rs`).
//! - It frees tasks without dropping their headers, which leaks one eventfd per executor
//!   (`leak.rs`).

mod blocking_threads;
mod check;
mod drivers;
mod executor;
mod leak;
mod run_queue;
mod runner;
mod shared_thread;
mod sleep;
mod tasks;
mod thread;
mod weight;

pub(crate) use check::explain_uring_failure;
pub(crate) use run_queue::RunQueue;
pub(crate) use runner::{Runner, TASKS_PER_TURN};
pub use shared_thread::{BlockingJobs, SharedThread};
pub(crate) use sleep::SleepFlag;
pub(crate) use thread::{ThreadConfig, start_thread};
pub(crate) use weight::BackgroundWeight;

// For `sleep.rs`, which `corering-models` compiles against loom's primitives.
use corering_base::sync;
