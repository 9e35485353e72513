//! Fuzzes `format/member.rs`: a replica's stored vote and membership.

use corering_engine::raft::format::member::MemberRecord;

use crate::round_trip;

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: swaps two fields.
pub fn planted(input: &[u8]) {
    agree(input, |record| MemberRecord { life: record.place, place: record.life, ..record });
}

fn agree(input: &[u8], alter: fn(MemberRecord) -> MemberRecord) {
    round_trip::check(input, |bytes| MemberRecord::decode(bytes).ok().map(alter), MemberRecord::encode);
}
