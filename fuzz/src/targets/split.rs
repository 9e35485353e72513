//! Fuzzes `engine/src/replication/format/split.rs`: the log entries of a split.

use corering_engine::replication::format::split::{Split, SplitEntry};

use crate::round_trip;

pub fn check(input: &[u8]) {
    check_with(input, |entry| entry);
}

/// Planted bug: exchanges the halves.
pub fn planted(input: &[u8]) {
    check_with(input, |entry| match entry {
        SplitEntry::Split(split) => SplitEntry::Split(Split { kept: split.given, given: split.kept, ..split }),
        SplitEntry::Flush => entry,
    });
}

fn check_with(input: &[u8], alter: fn(SplitEntry) -> SplitEntry) {
    round_trip::check(input, |bytes| SplitEntry::from_entry(bytes).map(alter), |entry| entry.to_entry().to_vec());
}
