//! The check of decoders that ignore padding or unknown flags, so that their input is not what the encoder writes.

use std::fmt::Debug;

use crate::memory;

/// What decoded values may take for each byte of their encoding, with the slack of growing vectors.
const EXPANSION_MAX: usize = 16;

/// Decodes within bounded memory. A value that is accepted must be decoded again from its encoding.
pub fn check<T: PartialEq + Debug>(bytes: &[u8], decode: impl Fn(&[u8]) -> Option<T>, encode: impl Fn(&T) -> Vec<u8>) {
    let bound = EXPANSION_MAX * bytes.len() + memory::TEXT;
    if let Some(value) = memory::at_most(bound, "a decoder", || decode(bytes)) {
        assert_eq!(decode(&encode(&value)), Some(value), "a value is decoded as it was encoded");
    }
}
