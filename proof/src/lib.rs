//! History checkers in the style of Jepsen: could a correct database have produced a recorded
//! client history?
//!
//! [`history`] records invocations and completions with their times. [`register`] is the sequential
//! specification of one key. [`linearizability`] searches for an order of one key's calls that
//! explains every result. [`txn`] checks transactions by searching for dependency cycles.
//! [`read_levels`] checks reads that may be stale.
//! [`workload`] generates client operations, and [`text`] parses a history from another process.
//! [`disk`] creates small disks that fill up and fail, [`bad_sector`] files whose reads fail or hang,
//! and [`files`] copies databases.
//!
//! Guards: a history is rejected only if no order of its calls explains it, and every anomaly in
//! the catalogue in `tests/` is rejected. Only tests depend on this crate.

#![deny(unsafe_code)]

pub mod bad_sector;
pub mod disk;
pub mod files;
pub mod history;
pub mod linearizability;
pub mod read_levels;
pub mod register;
pub mod text;
pub mod txn;
pub mod workload;

pub use history::{Call, CallResult, Client, Clock, Completion, History, Monotonic, Ticks};
pub use linearizability::check;
pub use register::{Condition, Op, Ret};
