//! Commands on hashes.

pub mod field_expiry;
pub mod hashes;
mod options;
