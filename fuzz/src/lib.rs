//! Fuzz targets for every decoder of bytes from a disk or a peer.
//!
//! Guards: on any input, a decoder neither panics nor allocates more than the input's size
//! justifies. It accepts only what its encoder writes. Input that arrives in pieces decodes the
//! same as in one piece.
//!
//! `make fuzz` runs the targets with coverage guidance (`bin/fuzz.rs`). `tests/corpus.rs` runs the
//! corpus and mutations of it without. Each target has a canary: the same checks on a decoder with
//! a planted bug, which both runners must find.

#![deny(unsafe_code)]

mod input;
pub mod memory;
pub mod mutate;
mod round_trip;
mod seal;
mod targets;

pub use targets::TARGETS;

/// One decoder and its checks. A failed check panics.
pub struct Target {
    pub name: &'static str,
    /// Runs the checks on the real decoder.
    pub check: fn(&[u8]),
    /// Runs the same checks on a decoder with a planted bug.
    pub planted: fn(&[u8]),
}

/// Finds a target by name. The prefix `planted_` selects its canary.
pub fn by_name(name: &str) -> Option<fn(&[u8])> {
    match name.strip_prefix("planted_") {
        Some(name) => TARGETS.iter().find(|target| target.name == name).map(|target| target.planted),
        None => TARGETS.iter().find(|target| target.name == name).map(|target| target.check),
    }
}
