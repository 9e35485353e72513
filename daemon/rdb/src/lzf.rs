//! LZF, the compression of RDB strings. It replaces repeated bytes with back references.
//!
//! ```text
//!  000 count - 1: 5 | `count` literal bytes
//!  length - 2: 3, below 7 | distance - 1: 13                   copies 3 to 8 bytes
//!  111 | distance - 1, high: 5 | length - 9: 8 | low: 8        copies 9 to 264 bytes
//! ```

use super::{Damaged, Result};

const DISTANCE_MAX: usize = 1 << 13;
const COPIED_MIN: usize = 3;
const COPIED_MAX: usize = 264;
const PLAIN_MAX: usize = 32;
/// Log2 of the maximum size of the hash table that maps three bytes to their last position.
const PLACES_BITS_MAX: u32 = 14;
/// Redis stores a string uncompressed unless compression saves this many bytes.
const SAVED_MIN: usize = 4;

/// Returns `None` if compression does not save enough.
pub fn compress(text: &[u8]) -> Option<Vec<u8>> {
    let max = text.len().checked_sub(SAVED_MIN)?;
    // Size the table to the input, because a collection has many short strings and each initialises
    // its own table.
    let places_bits = (text.len().ilog2() + 1).min(PLACES_BITS_MAX);
    let mut places = vec![usize::MAX; 1 << places_bits];
    let (mut out, mut at, mut plain) = (Vec::with_capacity(max), 0, 0);
    while at + COPIED_MIN <= text.len() && out.len() <= max {
        let begin = u32::from_le_bytes([text[at], text[at + 1], text[at + 2], 0]);
        let hash = begin.wrapping_mul(0x9e37_79b1) >> (u32::BITS - places_bits);
        let before = std::mem::replace(&mut places[hash as usize], at);
        let is_near = before < at && at - before <= DISTANCE_MAX;
        let most = if is_near { COPIED_MAX.min(text.len() - at) } else { 0 };
        let same = (0..most).take_while(|nth| text[before + nth] == text[at + nth]).count();
        if same < COPIED_MIN {
            at += 1;
            continue;
        }
        put_plain(&mut out, &text[plain..at]);
        let distance = at - before - 1;
        let (high, low) = ((distance >> 8) as u8, distance as u8);
        match same - 2 {
            length @ 0..7 => out.extend_from_slice(&[(length as u8) << 5 | high, low]),
            length => out.extend_from_slice(&[7 << 5 | high, (length - 7) as u8, low]),
        }
        at += same;
        plain = at;
    }
    put_plain(&mut out, &text[plain..]);
    (out.len() <= max).then_some(out)
}

fn put_plain(out: &mut Vec<u8>, text: &[u8]) {
    for part in text.chunks(PLAIN_MAX) {
        out.push(part.len() as u8 - 1);
        out.extend_from_slice(part);
    }
}

/// Decompresses to exactly `len` bytes.
pub fn expand(mut bytes: &[u8], len: usize) -> Result<Vec<u8>> {
    fn next(bytes: &mut &[u8]) -> Result<usize> {
        let (first, rest) = bytes.split_first().ok_or(Damaged)?;
        *bytes = rest;
        Ok(usize::from(*first))
    }
    // Bound the allocation by the maximum expansion ratio, whatever length the payload declares.
    let mut out = Vec::with_capacity(len.min(bytes.len().saturating_mul(COPIED_MAX)));
    while !bytes.is_empty() {
        let first = next(&mut bytes)?;
        if first < PLAIN_MAX {
            let (plain, rest) = bytes.split_at_checked(first + 1).ok_or(Damaged)?;
            out.extend_from_slice(plain);
            bytes = rest;
        } else {
            let length = match first >> 5 {
                7 => 7 + next(&mut bytes)?,
                length => length,
            };
            let distance = ((first & 31) << 8 | next(&mut bytes)?) + 1;
            let start = out.len().checked_sub(distance).ok_or(Damaged)?;
            // The source range may overlap the output.
            (start..start + length + 2).for_each(|at| out.push(out[at]));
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
        assert_eq!(expand(&[2, b'a', b'b', b'c', 0x20, 2], 6), Ok(b"abcabc".to_vec()));
        for torn in [&[2, b'a'][..], &[0, b'a', 0x20], &[0x20, 0], &[0, b'a', 0x20, 1]] {
            assert_eq!(expand(torn, 4), Err(Damaged));
        }
    }

    proptest! {
        #[test]
        fn what_is_compressed_comes_back(words in prop::collection::vec(prop::collection::vec(0_u8..4, 1..12), 0..300), times in 1_usize..4) {
            let text = words.concat().repeat(times);
            if let Some(compressed) = compress(&text) {
                prop_assert!(compressed.len() + SAVED_MIN <= text.len());
                prop_assert_eq!(expand(&compressed, text.len()), Ok(text));
            }
        }

        #[test]
        fn any_bytes_are_expanded_or_refused(bytes: Vec<u8>, len in 0_usize..1000) {
            if let Ok(text) = expand(&bytes, len) {
                prop_assert_eq!(text.len(), len);
            }
        }
    }
}
