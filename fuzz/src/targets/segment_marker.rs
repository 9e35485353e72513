//! Fuzzes `engine/format/src/segment_marker.rs`: the two markers that name the segment a log
//! started last.

use corering_engine::format::segment_marker::{LastSegment, MARKER_LEN, SegmentMarker, decode};

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: flips a bit of the database ID.
pub fn planted(input: &[u8]) {
    check_with(input, |marker| SegmentMarker { db_id: marker.db_id ^ 1, ..marker });
}

fn check_with(input: &[u8], alter: fn(SegmentMarker) -> SegmentMarker) {
    let sealed_marker = |fields: &[u8]| seal::with_magic_and_crc(b"CRbegun1", &seal::sparse(MARKER_LEN, fields, &[]));
    let latest = |bytes: &[u8]| match decode(bytes) {
        LastSegment::Segment(marker) => Some(alter(marker)),
        LastSegment::Nothing | LastSegment::Unreadable => None,
    };
    let encode = |marker: &SegmentMarker| {
        let mut bytes = vec![0; MARKER_LEN];
        marker.encode(&mut bytes);
        bytes
    };
    round_trip::check(input, latest, encode);
    round_trip::check(&input.chunks(40).take(2).flat_map(sealed_marker).collect::<Vec<u8>>(), latest, encode);
}
