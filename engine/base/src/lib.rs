//! The types that all of Corering's crates share: identifiers, errors, options, values, the hash
//! ring, the directory layout, and the primitives with which threads wake each other.
//!
//! Does not: perform I/O, read a clock, or know any on-disk format.

#![deny(unsafe_code)]

pub mod canary;
pub mod encryption_key;
pub mod error;
pub mod event;
pub mod fork_safe;
pub mod ids;
pub mod layout;
pub mod lock_error;
pub mod lock_mode;
pub mod mailbox;
pub mod now;
pub mod options;
pub mod pending;
pub mod prefetch;
pub mod queue;
pub mod recent_misses;
pub mod refusal;
pub mod ring;
pub mod slots;
pub mod sync;
pub mod tx_error;
pub mod value;
pub mod wait_group;
