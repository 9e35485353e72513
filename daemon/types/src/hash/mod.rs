//! Commands on hashes.

pub mod fields;
pub mod hashes;
mod options;
