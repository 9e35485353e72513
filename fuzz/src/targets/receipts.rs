//! Fuzzes `engine/src/receipts.rs`: the stored results of forwarded requests.

use corering_engine::CommitTs;
use corering_engine::receipts::{BatchId, Outcome, read_runs};

fn check_with(input: &[u8], asked: fn(u64) -> u64) {
    let number = input.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let read = |number| {
        let mut outcomes = vec![Outcome::NotApplied; 16];
        read_runs(input, BatchId { lane: 1, number: asked(number) }, CommitTs(9), &mut outcomes);
        outcomes
    };
    for outcome in read(number) {
        if let Outcome::Applied(stored) = outcome {
            assert!(stored.bytes.len() + 16 <= input.len());
            assert_eq!(stored.to_grant().is_some(), stored.bytes.len() >= 12);
        }
    }
    assert!(read(number ^ 1).iter().all(|outcome| *outcome == Outcome::NotApplied), "another batch's receipt counts");
}

pub fn check(input: &[u8]) {
    check_with(input, |number| number);
}

/// Planted bug: the last bit of the batch's number is ignored.
pub fn planted(input: &[u8]) {
    check_with(input, |number| number | 1);
}
