//! Fuzzes `engine/src/tuple.rs`: tuples that are packed into keys.

use corering_engine::tuple::{pack, unpack};

pub fn check(input: &[u8]) {
    check_with(input, input);
}

/// Planted bug: ignores a trailing byte.
pub fn planted(input: &[u8]) {
    check_with(input, &input[..input.len().saturating_sub(1)]);
}

fn check_with(input: &[u8], unpacked: &[u8]) {
    if let Ok(elements) = unpack(unpacked) {
        assert_eq!(pack(&elements).ok().as_deref(), Some(input), "only canonical bytes are accepted");
    }
}
