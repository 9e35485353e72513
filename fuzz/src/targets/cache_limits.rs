//! Fuzzes `engine/format/src/cache_limits.rs`: the stored cache limits.

use corering_engine::format::cache_limits::{decode_limits, encode_limits};

use crate::round_trip;

pub fn check(input: &[u8]) {
    round_trip::check(input, |bytes| decode_limits(bytes).ok(), encode_limits);
}

/// Planted bug: the encoder omits the first limit.
pub fn planted(input: &[u8]) {
    let decode = |bytes: &[u8]| decode_limits(bytes).ok();
    round_trip::check(input, decode, |limits| encode_limits(&limits.clone().into_iter().skip(1).collect()));
}
