//! Fuzzes `engine/format/src/copy_marker.rs`: the record that detects copies of an open database.

use corering_engine::format::copy_marker::{COPY_MARKER_LEN, CopyMarker};

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: inverts the flag.
pub fn planted(input: &[u8]) {
    check_with(input, |marker| CopyMarker { is_in_progress: !marker.is_in_progress, ..marker });
}

fn check_with(input: &[u8], alter: fn(CopyMarker) -> CopyMarker) {
    let bytes = seal::with_magic_and_crc(b"CRpulse1", &input[..input.len().min(COPY_MARKER_LEN)]);
    round_trip::check(&bytes, |bytes| CopyMarker::decode(bytes).map(alter), |marker| marker.encode().to_vec());
}
