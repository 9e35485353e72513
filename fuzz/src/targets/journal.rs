//! Fuzzes `engine/format/src/journal.rs`: journal records and their parts.

use corering_engine::format::journal::{JournalPart, RecordWriter, decode};
use corering_engine::runtime::BLOCK;

use crate::{memory, seal};

const SALT: u64 = 0x1234_5678_9abc_def0;
const SALT_AT: usize = 16;
const HEADER_LEN: usize = 40;

pub fn check(input: &[u8]) {
    check_with(input, |parts| parts.to_vec());
}

/// Planted bug: drops the first of several parts.
pub fn planted(input: &[u8]) {
    check_with(input, |parts| if parts.len() > 1 { parts[1..].to_vec() } else { parts.to_vec() });
}

/// The input supplies everything that a writer chooses: the two sequence numbers and the parts.
fn check_with(input: &[u8], keep: for<'a> fn(&[JournalPart<'a>]) -> Vec<JournalPart<'a>>) {
    let mut bytes = vec![0; (HEADER_LEN + input.len()).next_multiple_of(BLOCK)];
    seal::put(&mut bytes, SALT_AT + 8, input);
    let used = HEADER_LEN.max(SALT_AT + 8 + input.len());
    assert_eq!(decode(&bytes, SALT), None, "a record without its magic number");
    seal::put(&mut bytes, 0, b"CRjourn1");
    seal::put(&mut bytes, 12, &(used as u32).to_le_bytes());
    seal::put(&mut bytes, SALT_AT, &SALT.to_le_bytes());
    seal::crc(&mut bytes, 8, 12..used);
    assert_eq!(decode(&bytes, SALT + 1), None, "a record with the salt of another epoch");
    let Some(record) = decode(&bytes, SALT) else { return };
    assert!(record.needed_from <= record.sequence);
    let budget = 4 * bytes.len() + memory::ERROR_TEXT;
    match memory::at_most(budget, "the parts of a record", || record.parts()) {
        Ok(parts) => {
            let mut again = vec![0xff; bytes.len()];
            let mut writer = RecordWriter::new(&mut again);
            keep(&parts).into_iter().for_each(|part| writer.push(part));
            let len = writer.finish(SALT, record.sequence, record.needed_from);
            assert_eq!(len, record.len());
            assert_eq!(again[..len], bytes[..len], "accepted input equals its re-encoding");
        }
        Err(damage) => assert!(damage.at <= used as u64, "{damage:?} of {used} bytes"),
    }
}
