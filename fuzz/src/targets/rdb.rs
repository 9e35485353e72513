//! Fuzzes `corering_rdb`: the payloads of RESTORE and FUNCTION RESTORE.

use corering_rdb as rdb;
use corering_rdb::Value;

use crate::memory;

const BYTES_MAX: usize = 1 << 16;
/// A one-byte element becomes a vector inside a growing vector.
const EXPANSION_MAX: usize = 256;

pub fn check(input: &[u8]) {
    check_with(input, |_| ());
}

/// Planted bug: reverses lists.
pub fn planted(input: &[u8]) {
    check_with(input, |value| {
        if let Value::List(items) = value {
            items.reverse();
        }
    });
}

/// The input is a payload without its checksum.
fn check_with(input: &[u8], alter: fn(&mut Value)) {
    let payload = [input, &rdb::checksum(input).to_le_bytes()].concat();
    let bound = EXPANSION_MAX * (payload.len() + BYTES_MAX);
    if let Ok(libraries) = memory::at_most(bound, "libraries", || rdb::restore_functions(&payload, BYTES_MAX)) {
        let again = rdb::dump_functions(libraries.iter().map(Vec::as_slice));
        assert_eq!(rdb::restore_functions(&again, usize::MAX).ok(), Some(libraries));
    }
    let restore = |payload: &[u8], bytes_max: usize| {
        let mut value = Value::restore(payload, bytes_max).ok()?;
        // A dump lists the members in reverse order.
        if let Value::SortedSet(members) = &mut value {
            members.sort_by(|a, b| a.0.cmp(&b.0));
        }
        alter(&mut value);
        Some(value)
    };
    if let Some(value) = memory::at_most(bound, "a value", || restore(&payload, BYTES_MAX)) {
        let dumped = value.dump();
        assert_eq!(restore(&dumped, usize::MAX).map(|again| again.dump()), Some(dumped), "{value:?}");
    }
}
