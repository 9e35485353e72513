//! Fuzzes `format/segment_marker.rs`: the two markers that name the segment a log started last.

use corering_engine::format::begun::{Begun, LastBegun, NOTE_LEN, decode};

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: flips a bit of the database ID.
pub fn planted(input: &[u8]) {
    agree(input, |begun| Begun { db_id: begun.db_id ^ 1, ..begun });
}

fn agree(input: &[u8], alter: fn(Begun) -> Begun) {
    let note = |fields: &[u8]| seal::whole(b"CRbegun1", &seal::sparse(NOTE_LEN, fields, &[]));
    let latest = |bytes: &[u8]| match decode(bytes) {
        LastBegun::Segment(begun) => Some(alter(begun)),
        LastBegun::Nothing | LastBegun::Unreadable => None,
    };
    let encode = |begun: &Begun| {
        let mut bytes = vec![0; NOTE_LEN];
        begun.encode(&mut bytes);
        bytes
    };
    round_trip::check(input, latest, encode);
    round_trip::check(&input.chunks(40).take(2).flat_map(note).collect::<Vec<u8>>(), latest, encode);
}
