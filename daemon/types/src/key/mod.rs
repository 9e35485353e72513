//! Commands on keys of any type, and on all keys.

pub mod databases;
pub mod dump;
pub mod expiry;
pub mod keys;
pub mod object;
pub mod portable;
pub mod random_key;
pub mod scan;
pub mod sort;
