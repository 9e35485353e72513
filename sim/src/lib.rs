//! Deterministic simulation tests of the engine: swarm testing, exhaustive crash testing and bit
//! rot. The `corering-sim` program runs ranges of seeds; the tests of this crate run a few hundred
//! (docs/internals/testing.md).

#![deny(unsafe_code)]

pub mod crashes;
pub mod fence;
pub mod rot;
pub mod scenario;
pub mod stats;
mod support;
pub mod swarm;

pub use support::Storage;
