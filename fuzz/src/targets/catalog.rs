//! Fuzzes `engine/format/src/catalog.rs`: the keys and values of the catalog of named keyspaces.

use corering_engine::format::catalog::{Allocation, number_key, parse_number_key};

use crate::round_trip;

pub fn check(input: &[u8]) {
    round_trip::check(input, parse_number_key, |keyspace| number_key(*keyspace).to_vec());
    round_trip::check(input, |bytes| Allocation::decode(bytes).ok(), |allocation| allocation.encode());
}

/// Planted bug: the encoder swaps the two numbers.
pub fn planted(input: &[u8]) {
    let encode = |allocation: &Allocation| Allocation { last: allocation.lowest, lowest: allocation.last }.encode();
    round_trip::check(input, |bytes| Allocation::decode(bytes).ok(), encode);
}
