//! Fuzzes `format/lost_keys.rs`: the summary of the keys of a damaged block.

use corering_engine::format::lost_keys::LostKeys;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: flips a bit of the count.
pub fn planted(input: &[u8]) {
    agree(input, |lost| LostKeys { count: lost.count ^ 1, ..lost });
}

fn agree(input: &[u8], alter: fn(LostKeys) -> LostKeys) {
    // The input goes after the block's leading text.
    let block = seal::whole(&[0; 64], &[&[0; 64], input].concat());
    round_trip::check(&block, |block| LostKeys::decode(block).map(alter), |lost| LostKeys::encode(Some(lost)));
}
