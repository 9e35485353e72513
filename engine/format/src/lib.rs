//! Bytes only: what is on disk and how to read it back without believing it.
//!
//! Guards: no decoder here panics, indexes unchecked or allocates by a length it has not checked. Every layout has one
//! home: ruler, constants, compile-time checks, encode, decode and golden bytes in one file.
//! Does not: know files, tasks or time.

#![deny(unsafe_code)]

pub mod batch;
pub mod begun;
pub mod block;
pub mod bloom;
pub mod change;
pub mod cut;
pub mod damage;
pub mod edits;
pub mod ephemeral;
pub mod fate;
pub mod footer;
pub mod frame;
pub mod hold;
pub mod image;
pub mod journal;
pub mod kept;
pub mod le;
pub mod lost_keys;
pub mod manifest;
pub mod mirror;
pub mod mirror_file;
pub mod packed;
pub mod page;
pub mod placement;
pub mod pulse;
pub mod record;
pub mod segment;
mod set_backs;
pub mod superblock;
pub mod table_index;
