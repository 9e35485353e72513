//! Fixes up magic numbers, lengths and checksums, which random input never gets right, so that the
//! fuzzer reaches the code behind those checks. Offsets follow the layouts in `corering_format`. A
//! wrong offset would show as a corpus that reaches nothing.

use std::ops::Range;

pub fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    if let Some(field) = bytes.get_mut(at..at + value.len()) {
        field.copy_from_slice(value);
    }
}

/// Writes the checksum of `covered` at `at`. Does nothing if the bytes are too short for either.
pub fn crc(bytes: &mut [u8], at: usize, covered: Range<usize>) {
    if let Some(covered) = bytes.get(covered) {
        let crc = crc32fast::hash(covered);
        put(bytes, at, &crc.to_le_bytes());
    }
}

/// Returns `len` zero bytes that begin with `start`. `rest` then sets single bytes, three bytes for
/// each: a two-byte offset and a value.
pub fn sparse(len: usize, start: &[u8], rest: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let start = &start[..start.len().min(len)];
    bytes[..start.len()].copy_from_slice(start);
    for set in rest.as_chunks::<3>().0 {
        let at = usize::from(u16::from_le_bytes([set[0], set[1]]));
        put(&mut bytes, at, &set[2..]);
    }
    bytes
}

/// Returns `input` with `magic` at its start, followed by the checksum of all remaining bytes.
pub fn with_magic_and_crc(magic: &[u8], input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    put(&mut bytes, 0, magic);
    crc(&mut bytes, magic.len(), magic.len() + 4..input.len());
    bytes
}
