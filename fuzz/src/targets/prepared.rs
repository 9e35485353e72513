//! Fuzzes `engine/src/prepared/record.rs`: the records of prepared transactions.

use corering_engine::prepared::Record;

fn check_with(input: &[u8], encode: fn(&Record<'_>) -> Vec<u8>) {
    if let Ok(record) = Record::parse(input) {
        assert_eq!(encode(&record), input);
    }
}

pub fn check(input: &[u8]) {
    check_with(input, |record| record.to_bytes());
}

/// Planted bug: the version is left out.
pub fn planted(input: &[u8]) {
    check_with(input, |record| record.to_bytes().split_off(2));
}
