//! Fuzzes `engine/raft/src/format/entry.rs`: Raft log entries and membership lists.

use corering_engine::format::le::Reader;
use corering_engine::raft::Term;
use corering_engine::raft::format::entry::{entry_len, put_config, put_entry, read_config, read_entry};

use crate::round_trip;

pub fn check(input: &[u8]) {
    check_with(input, |value| value);
}

/// Planted bug: flips a bit of the term.
pub fn planted(input: &[u8]) {
    check_with(input, |term| Term(term.0 ^ 1));
}

fn check_with(input: &[u8], alter: fn(Term) -> Term) {
    let decode = |bytes: &[u8]| {
        let mut entry = read_entry(&mut Reader::new(bytes)).ok()?;
        entry.term = alter(entry.term);
        Some(entry)
    };
    round_trip::check(input, decode, |entry| {
        let mut bytes = Vec::new();
        put_entry(&mut bytes, entry);
        assert_eq!(bytes.len(), entry_len(entry));
        bytes
    });
    round_trip::check(
        input,
        |bytes| read_config(&mut Reader::new(bytes)).ok(),
        |config| {
            let mut bytes = Vec::new();
            put_config(&mut bytes, config);
            bytes
        },
    );
}
