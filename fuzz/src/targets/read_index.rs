//! Fuzzes `engine/src/replication/format/read_index.rs`: read index requests and commit notices.

use corering_engine::replication::format::read_index::{ReadFrame, ReadIndexRequest};

use crate::{round_trip, seal};

pub fn check(input: &[u8]) {
    check_with(input, |frame| frame);
}

/// Planted bug: inverts a flag.
pub fn planted(input: &[u8]) {
    check_with(input, |frame| match frame {
        ReadFrame::Request(request) => {
            ReadFrame::Request(ReadIndexRequest { subscribe: !request.subscribe, ..request })
        }
        ReadFrame::Notice(_) => frame,
    });
}

fn check_with(input: &[u8], alter: fn(ReadFrame) -> ReadFrame) {
    let decode = |bytes: &[u8]| ReadFrame::decode(bytes).map(alter);
    round_trip::check(&seal::with_magic_and_crc(b"", input), decode, ReadFrame::encode);
}
