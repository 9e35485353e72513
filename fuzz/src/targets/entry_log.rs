//! Fuzzes `engine/raft/src/format/entry_log.rs`: segment headers and batches of the Raft log.

use corering_engine::raft::format::entry_log::{LogBatch, LogSegmentHeader};
use corering_engine::runtime::BLOCK;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: flips a bit of the batch's number.
pub fn planted(input: &[u8]) {
    check_with(input, |batch| LogBatch { number: batch.number ^ 1, ..batch });
}

fn check_with(input: &[u8], alter: fn(LogBatch) -> LogBatch) {
    const SEGMENT: u64 = 3;
    let header = seal::with_magic_and_crc(b"CRentseg", &seal::sparse(BLOCK, &input[..input.len().min(64)], &[]));
    round_trip::check(&header, LogSegmentHeader::decode, |header| header.encode().to_vec());

    let mut bytes = input.to_vec();
    seal::put(&mut bytes, 4, &(input.len() as u32).to_le_bytes());
    seal::put(&mut bytes, 8, &SEGMENT.to_le_bytes());
    let decode = |bytes: &[u8]| Some(alter(LogBatch::decode(bytes, SEGMENT)?.ok()?.0));
    round_trip::check(input, decode, |batch| batch.encode().to_vec());
    round_trip::check(&seal::with_magic_and_crc(b"", &bytes), decode, |batch| batch.encode().to_vec());
}
