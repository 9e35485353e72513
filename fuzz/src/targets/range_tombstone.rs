//! Fuzzes `engine/format/src/range_tombstone.rs`: the range that a range delete covers.

use corering_engine::format::range_tombstone::RangeTombstone;

use crate::round_trip;

pub fn check(input: &[u8]) {
    round_trip::check(input, |bytes| RangeTombstone::decode(bytes).ok(), RangeTombstone::encode);
}

/// Planted bug: the encoder drops the upper bound.
pub fn planted(input: &[u8]) {
    let encode = |tombstone: &RangeTombstone| RangeTombstone { upper: None, ..tombstone.clone() }.encode();
    round_trip::check(input, |bytes| RangeTombstone::decode(bytes).ok(), encode);
}
