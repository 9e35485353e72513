//! Fuzzes `format/entry_log.rs`: segment headers and batches of the Raft log.

use corering_engine::raft::format::entry_log::{Batch, EntrySegment};
use corering_engine::runtime::BLOCK;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    agree(input, |value| value);
}

/// Planted bug: flips a bit of the batch's number.
pub fn planted(input: &[u8]) {
    agree(input, |batch| Batch { number: batch.number ^ 1, ..batch });
}

fn agree(input: &[u8], alter: fn(Batch) -> Batch) {
    const SEGMENT: u64 = 3;
    let header = seal::whole(b"CRentseg", &seal::sparse(BLOCK, &input[..input.len().min(64)], &[]));
    round_trip::check(&header, EntrySegment::decode, |header| header.encode().to_vec());

    let mut bytes = input.to_vec();
    seal::put(&mut bytes, 4, &(input.len() as u32).to_le_bytes());
    seal::put(&mut bytes, 8, &SEGMENT.to_le_bytes());
    let decode = |bytes: &[u8]| Some(alter(Batch::decode(bytes, SEGMENT)?.ok()?.0));
    round_trip::check(input, decode, |batch| batch.encode().to_vec());
    round_trip::check(&seal::whole(b"", &bytes), decode, |batch| batch.encode().to_vec());
}
