//! Fuzzes `engine/format/src/lost_keys.rs`: the summary of the keys of a damaged block.

use corering_engine::format::lost_keys::LostKeys;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: flips a bit of the count.
pub fn planted(input: &[u8]) {
    check_with(input, |lost| LostKeys { count: lost.count ^ 1, ..lost });
}

fn check_with(input: &[u8], alter: fn(LostKeys) -> LostKeys) {
    // The input goes after the block's leading text.
    let block = seal::with_magic_and_crc(&[0; 64], &[&[0; 64], input].concat());
    round_trip::check(&block, |block| LostKeys::decode(block).map(alter), |lost| LostKeys::encode(Some(lost)));
}
