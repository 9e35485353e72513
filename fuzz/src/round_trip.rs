//! The round-trip check, for decoders that ignore padding or unknown flags and so accept input that
//! the encoder would not write.

use std::fmt::Debug;

use crate::memory;

/// The memory that a decoded value may use per encoded byte, including the slack of growing
/// vectors.
const EXPANSION_MAX: usize = 16;

/// Decodes within bounded memory. An accepted value must survive encoding and decoding again.
pub fn check<T: PartialEq + Debug>(bytes: &[u8], decode: impl Fn(&[u8]) -> Option<T>, encode: impl Fn(&T) -> Vec<u8>) {
    check_with_expansion(EXPANSION_MAX, bytes, decode, encode);
}

/// Like [`check`], for a format that may use `expansion` bytes of memory per encoded byte.
pub fn check_with_expansion<T: PartialEq + Debug>(
    expansion: usize,
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    let bound = expansion * bytes.len() + memory::ERROR_TEXT;
    if let Some(value) = memory::at_most(bound, "a decoder", || decode(bytes)) {
        assert_eq!(decode(&encode(&value)), Some(value), "a value survives a round trip");
    }
}
