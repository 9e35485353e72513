//! Little-endian integers and varints, read from byte strings that may be truncated.
//!
//! `fixed_*` read fields of a header that is known to be complete, `*_at` read fields that may be
//! missing, and [`Reader`] reads what follows a header. Lengths are mostly short and are stored as
//! varints: seven bits per byte, lowest first, with the top bit set if another byte follows.

use std::ops::Range;

use super::damage::Damage;

/// Reads a field of a header whose length the caller has checked.
#[inline]
pub fn fixed_u16(header: &[u8], at: Range<usize>) -> u16 {
    u16_at(header, at).expect("the header's length was checked")
}

#[inline]
pub fn fixed_u32(header: &[u8], at: Range<usize>) -> u32 {
    u32_at(header, at).expect("the header's length was checked")
}

#[inline]
pub fn fixed_u64(header: &[u8], at: Range<usize>) -> u64 {
    u64_at(header, at).expect("the header's length was checked")
}

#[inline]
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

#[inline]
pub fn u16_at(bytes: &[u8], at: Range<usize>) -> Option<u16> {
    Some(u16::from_le_bytes(bytes.get(at)?.try_into().ok()?))
}

#[inline]
pub fn u32_at(bytes: &[u8], at: Range<usize>) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at)?.try_into().ok()?))
}

#[inline]
pub fn u64_at(bytes: &[u8], at: Range<usize>) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at)?.try_into().ok()?))
}

const MORE: u8 = 1 << 7;

/// Size of `number` as a varint.
#[inline]
pub fn varint_len(number: u32) -> usize {
    match number {
        0..0x80 => 1,
        0x80..0x4000 => 2,
        _ => long_varint_len(number),
    }
}

/// Not inlined, or it would be computed for short numbers too.
#[inline(never)]
fn long_varint_len(number: u32) -> usize {
    (u32::BITS - number.leading_zeros()).div_ceil(7) as usize
}

pub const VARINT_LEN_MAX: usize = 5;
const WIDE_VARINT_LEN_MAX: usize = 10;

/// Writes `number` to the front of `out`. Returns the rest of `out`.
#[inline]
pub fn put_varint(out: &mut [u8], number: u32) -> &mut [u8] {
    let mut len = 0;
    varint_bytes(number.into(), |byte| (out[len], len) = (byte, len + 1));
    &mut out[len..]
}

/// Calls `put` with each byte of a varint.
#[inline(always)]
pub fn varint_bytes(mut number: u64, mut put: impl FnMut(u8)) {
    while number >= u64::from(MORE) {
        put(number as u8 | MORE);
        number >>= 7;
    }
    put(number as u8);
}

/// Decodes a number written by [`put_varint`], and returns it with the remaining bytes. `None` for
/// any other encoding.
#[inline]
pub fn split_varint(bytes: &[u8]) -> Option<(u32, &[u8])> {
    match bytes {
        [first, rest @ ..] if *first < MORE => Some((u32::from(*first), rest)),
        [low, high, rest @ ..] if (1..MORE).contains(high) => {
            Some((u32::from(low & !MORE) | u32::from(*high) << 7, rest))
        }
        _ => split_long_varint(bytes),
    }
}

fn split_long_varint(bytes: &[u8]) -> Option<(u32, &[u8])> {
    split_wide_varint(bytes).and_then(|(number, rest)| Some((number.try_into().ok()?, rest)))
}

/// Like [`split_varint`], for 64-bit numbers.
#[inline]
pub fn split_wide_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut number = 0u64;
    for (at, byte) in bytes.iter().enumerate().take(WIDE_VARINT_LEN_MAX) {
        number |= u64::from(byte & !MORE).checked_mul(1 << (7 * at))?;
        if byte & MORE == 0 {
            // Reject overlong encodings.
            return (at == 0 || *byte != 0).then_some((number, &bytes[at + 1..]));
        }
    }
    None
}

/// Reads fields from the front of a byte string. Each error names the missing field and its offset.
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { bytes, at: 0 }
    }

    pub fn at(&self) -> usize {
        self.at
    }

    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.at
    }

    pub fn take(&mut self, len: usize, what: &str) -> Result<&'a [u8], Damage> {
        let end = self.at.checked_add(len).filter(|end| *end <= self.bytes.len());
        let Some(end) = end else {
            return Err(Damage::new(self.at, format!("{what}: {len} bytes expected, {} left", self.remaining())));
        };
        let taken = &self.bytes[self.at..end];
        self.at = end;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, what: &str) -> Result<[u8; N], Damage> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N, what)?);
        Ok(out)
    }

    pub fn u16(&mut self, what: &str) -> Result<u16, Damage> {
        Ok(u16::from_le_bytes(self.array(what)?))
    }

    pub fn u32(&mut self, what: &str) -> Result<u32, Damage> {
        Ok(u32::from_le_bytes(self.array(what)?))
    }

    pub fn u64(&mut self, what: &str) -> Result<u64, Damage> {
        Ok(u64::from_le_bytes(self.array(what)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_other_encodings_are_rejected() {
        let numbers = (0..32).flat_map(|bit| [(1u32 << bit) - 1, 1 << bit, (1 << bit) + 1]).chain([u32::MAX]);
        for number in numbers {
            let mut out = [0xff; 6];
            let left = put_varint(&mut out, number).len();
            let len = out.len() - left;
            assert_eq!(len, varint_len(number), "{number}");
            assert_eq!(split_varint(&out), Some((number, &out[len..])));
            assert_eq!(split_varint(&out[..len - 1]), None, "{number} without its last byte");
            // An overlong encoding of the same number.
            (out[len - 1], out[len]) = (out[len - 1] | MORE, 0);
            assert_eq!(split_varint(&out), None, "{number}");
        }
        assert_eq!(split_varint(&[0xff, 0xff, 0xff, 0xff, 0x1f]), None, "33 bits");
    }
}
