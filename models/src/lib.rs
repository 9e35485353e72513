//! Model checking of the engine's inter-thread synchronization with loom. The engine's own source
//! files are included (see `sound.rs`). loom explores every interleaving of a small program, and
//! every value that the memory model allows a load to see.
//!
//! Guards: no wake-up is lost, no result is delivered twice, and writes made before a hand-off are
//! visible after it. A request that a shard accepted is executed or rejected exactly once. A
//! cross-shard commit becomes visible on all its shards atomically.
//!
//! `unsound` includes the same files again on deliberately broken locks and atomics. The tests must
//! find those bugs.

#![deny(unsafe_code)]
// Intentional: the same files are compiled against different primitives.
#![allow(clippy::duplicate_mod)]

pub use corering_base::{canary, error, ids};

pub mod sound;
pub mod unsound;

mod shim;
