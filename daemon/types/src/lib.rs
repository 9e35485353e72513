//! Commands on Redis's data types: strings, hashes, lists, sets, sorted sets and streams, and
//! generic commands on keys of any type.
//!
//! A handler parses its request and returns `Work`: the keys, and the operation to run on them.
//! Does not: see the client's connection, or run anything itself.

#![deny(unsafe_code)]

pub mod args;
pub mod blocking;
pub mod collection;
pub mod hash;
pub mod key;
pub mod list;
pub mod set;
pub mod spec;
pub mod stream;
pub mod string;
pub mod zset;
