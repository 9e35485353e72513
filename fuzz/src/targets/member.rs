//! Fuzzes `engine/raft/src/format/member.rs`: a replica's stored vote and membership.

use corering_engine::raft::format::member::MemberRecord;

use crate::round_trip;

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: swaps two fields.
pub fn planted(input: &[u8]) {
    check_with(input, |record| MemberRecord { epoch: record.file_id, file_id: record.epoch, ..record });
}

fn check_with(input: &[u8], alter: fn(MemberRecord) -> MemberRecord) {
    round_trip::check(input, |bytes| MemberRecord::decode(bytes).ok().map(alter), MemberRecord::encode);
}
