//! On-disk and wire formats: encoders, and decoders that do not trust their input.
//!
//! Guards: no decoder panics, indexes unchecked or allocates by an unchecked length. Each layout
//! lives in one file, with its ruler, constants, compile-time checks, encoder, decoder and golden
//! bytes.
//! Does not: use files, tasks or time.

#![deny(unsafe_code)]

pub mod backup;
pub mod batch;
pub mod block;
pub mod bloom;
pub mod cache_limits;
pub mod catalog;
pub mod change;
pub mod commit_outcome;
pub mod compressed;
pub mod copy_marker;
pub mod damage;
pub mod edits;
pub mod encrypted_record;
pub mod ephemeral;
pub mod footer;
pub mod frame;
pub mod hold;
pub mod journal;
pub mod keyring;
pub mod le;
pub mod log_archive;
pub mod lost_keys;
pub mod manifest;
pub mod mirror;
pub mod mirror_file;
pub mod page;
mod pending_load;
pub mod placement;
pub mod proposal;
pub mod range_tombstone;
pub mod record;
pub mod segment;
pub mod segment_marker;
pub mod services;
mod set_backs;
pub mod staged_load;
pub mod superblock;
pub mod table_index;
pub mod value_reference;
