//! LZF, the compression of RDB strings. It replaces repeated bytes with back references.
//!
//! ```text
//!  000 count - 1: 5 | `count` literal bytes
//!  length - 2: 3, below 7 | distance - 1: 13                   copies 3 to 8 bytes
//!  111 | distance - 1, high: 5 | length - 9: 8 | low: 8        copies 9 to 264 bytes
//! ```

use super::{Damaged, Result};

const DISTANCE_MAX: usize = 1 << 13;
const MATCH_LEN_MIN: usize = 3;
const MATCH_LEN_MAX: usize = 264;
const LITERAL_LEN_MAX: usize = 32;
/// Log2 of the maximum size of the hash table that maps three bytes to their last position.
const TABLE_BITS_MAX: u32 = 14;
/// Redis stores a string uncompressed unless compression saves this many bytes.
const SAVED_MIN: usize = 4;

/// Returns `None` if compression does not save enough.
pub fn compress(text: &[u8]) -> Option<Vec<u8>> {
    let max = text.len().checked_sub(SAVED_MIN)?;
    // Size the table to the input, because a collection has many short strings and each initialises
    // its own table.
    let table_bits = (text.len().ilog2() + 1).min(TABLE_BITS_MAX);
    let mut table = vec![usize::MAX; 1 << table_bits];
    let (mut out, mut position, mut literal_start) = (Vec::with_capacity(max), 0, 0);
    while position + MATCH_LEN_MIN <= text.len() && out.len() <= max {
        let prefix = u32::from_le_bytes([text[position], text[position + 1], text[position + 2], 0]);
        let hash = prefix.wrapping_mul(0x9e37_79b1) >> (u32::BITS - table_bits);
        let candidate = std::mem::replace(&mut table[hash as usize], position);
        let is_near = candidate < position && position - candidate <= DISTANCE_MAX;
        let len_max = if is_near { MATCH_LEN_MAX.min(text.len() - position) } else { 0 };
        let match_len = (0..len_max).take_while(|nth| text[candidate + nth] == text[position + nth]).count();
        if match_len < MATCH_LEN_MIN {
            position += 1;
            continue;
        }
        put_literals(&mut out, &text[literal_start..position]);
        let distance = position - candidate - 1;
        let (high, low) = ((distance >> 8) as u8, distance as u8);
        match match_len - 2 {
            length @ 0..7 => out.extend_from_slice(&[(length as u8) << 5 | high, low]),
            length => out.extend_from_slice(&[7 << 5 | high, (length - 7) as u8, low]),
        }
        position += match_len;
        literal_start = position;
    }
    put_literals(&mut out, &text[literal_start..]);
    (out.len() <= max).then_some(out)
}

fn put_literals(out: &mut Vec<u8>, text: &[u8]) {
    for part in text.chunks(LITERAL_LEN_MAX) {
        out.push(part.len() as u8 - 1);
        out.extend_from_slice(part);
    }
}

/// Decompresses to exactly `len` bytes.
pub fn decompress(mut bytes: &[u8], len: usize) -> Result<Vec<u8>> {
    fn next(bytes: &mut &[u8]) -> Result<usize> {
        let (first, rest) = bytes.split_first().ok_or(Damaged)?;
        *bytes = rest;
        Ok(usize::from(*first))
    }
    // Bound the allocation by the maximum expansion ratio, whatever length the payload declares.
    let mut out = Vec::with_capacity(len.min(bytes.len().saturating_mul(MATCH_LEN_MAX)));
    while !bytes.is_empty() {
        let first = next(&mut bytes)?;
        if first < LITERAL_LEN_MAX {
            let (literal, rest) = bytes.split_at_checked(first + 1).ok_or(Damaged)?;
            out.extend_from_slice(literal);
            bytes = rest;
        } else {
            let length = match first >> 5 {
                7 => 7 + next(&mut bytes)?,
                length => length,
            };
            let distance = ((first & 31) << 8 | next(&mut bytes)?) + 1;
            let start = out.len().checked_sub(distance).ok_or(Damaged)?;
            // The source range may overlap the output, which then repeats.
            let end = out.len() + length + 2;
            while out.len() < end {
                out.extend_from_within(start..out.len().min(start + end - out.len()));
            }
        }
        if out.len() > len {
            return Err(Damaged);
        }
    }
    if out.len() == len { Ok(out) } else { Err(Damaged) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn golden_bytes() {
        assert_eq!(compress(&[b'a'; 30]).unwrap(), [0, b'a', 0xe0, 20, 0]);
        assert_eq!(decompress(&[2, b'a', b'b', b'c', 0x20, 2], 6), Ok(b"abcabc".to_vec()));
        for corrupt in [&[2, b'a'][..], &[0, b'a', 0x20], &[0x20, 0], &[0, b'a', 0x20, 1]] {
            assert_eq!(decompress(corrupt, 4), Err(Damaged));
        }
    }

    proptest! {
        #[test]
        fn compression_round_trips(words in prop::collection::vec(prop::collection::vec(0_u8..4, 1..12), 0..300), times in 1_usize..4) {
            let text = words.concat().repeat(times);
            if let Some(compressed) = compress(&text) {
                prop_assert!(compressed.len() + SAVED_MIN <= text.len());
                prop_assert_eq!(decompress(&compressed, text.len()), Ok(text));
            }
        }

        #[test]
        fn arbitrary_bytes_are_decompressed_or_rejected(bytes: Vec<u8>, len in 0_usize..1000) {
            if let Ok(text) = decompress(&bytes, len) {
                prop_assert_eq!(text.len(), len);
            }
        }
    }
}
