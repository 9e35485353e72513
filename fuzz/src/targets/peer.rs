//! Fuzzes `engine/raft/src/format/peer.rs`: frames between replicas.

use corering_engine::raft::format::peer::Frame;

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: swaps sender and receiver.
pub fn planted(input: &[u8]) {
    check_with(input, |frame| Frame { from: frame.to, to: frame.from, ..frame });
}

fn check_with(input: &[u8], alter: fn(Frame) -> Frame) {
    round_trip::check(
        &seal::with_magic_and_crc(b"", input),
        |bytes| Frame::decode(bytes).ok().map(alter),
        Frame::encode,
    );
}
