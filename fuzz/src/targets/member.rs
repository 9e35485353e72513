//! `format/member.rs`: the ballot and the members that a replica has stored.

use corering_engine::raft::format::member::MemberRecord;

use crate::round_trip;

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Swaps two numbers.
pub fn planted(input: &[u8]) {
    agree(input, |record| MemberRecord { life: record.place, place: record.life, ..record });
}

fn agree(input: &[u8], alter: fn(MemberRecord) -> MemberRecord) {
    round_trip::check(input, |bytes| MemberRecord::decode(bytes).ok().map(alter), MemberRecord::encode);
}
