//! Listpacks: Redis's contiguous encoding of strings and integers, used for small collections and
//! stream entries.
//!
//! ```text
//!  total bytes: 4 | entry count, or 0xffff: 2 | entry | … | 0xff
//!  entry: encoding, with a length or an integer | string | length of both, 7 bits a byte, read backwards
//! ```
//!
//! The last part of an entry is its back length. Servers disagree about its size for three entry
//! lengths ([`BackLength`]).

use corering_resp::parse_i64;

use super::{Damaged, Result};

const HEADER_LEN: usize = 6;
const END: u8 = 0xff;
const UNKNOWN_COUNT: u16 = u16::MAX;
/// Header length of a string of 4,096 bytes or more.
const LONG_STRING_HEADER_LEN: usize = 5;

/// The form of the back length for entries of 16,383, 2,097,151 and 268,435,455 bytes. No encoding
/// suits both kinds of server, and by default neither checks a stream when it is restored: the
/// first read of the wrong form aborts the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackLength {
    /// With a leading zero byte: Redis before 8.8, Valkey before 9.1.
    Padded,
    Minimal,
}

/// Builds a listpack.
pub struct Writer {
    form: BackLength,
    bytes: Vec<u8>,
    entries: usize,
}

impl Writer {
    pub fn new(form: BackLength) -> Writer {
        Writer { form, bytes: vec![0; HEADER_LEN], entries: 0 }
    }

    pub fn integer(&mut self, number: i64) {
        let start = self.bytes.len();
        let bytes = number.to_le_bytes();
        let fits = |bits: u32| number >> (bits - 1) == 0 || number >> (bits - 1) == -1;
        match number {
            0..128 => self.bytes.push(number as u8),
            _ if fits(13) => self.bytes.extend_from_slice(&(number as u16 & 0x1fff | 0xc000).to_be_bytes()),
            _ => {
                let (kind, len) = match () {
                    () if fits(16) => (0xf1, 2),
                    () if fits(24) => (0xf2, 3),
                    () if fits(32) => (0xf3, 4),
                    () => (0xf4, 8),
                };
                self.bytes.push(kind);
                self.bytes.extend_from_slice(&bytes[..len]);
            }
        }
        self.end_entry(start);
    }

    pub fn string(&mut self, text: &[u8]) {
        if let Some(number) = parse_i64(text) {
            return self.integer(number);
        }
        let start = self.bytes.len();
        match text.len() {
            len @ 0..0x40 => self.bytes.push(len as u8 | 0x80),
            len @ 0x40..0x1000 => self.bytes.extend_from_slice(&(len as u16 | 0xe000).to_be_bytes()),
            len => {
                self.bytes.push(0xf0);
                self.bytes.extend_from_slice(&(len as u32).to_le_bytes());
            }
        }
        self.bytes.extend_from_slice(text);
        self.end_entry(start);
    }

    fn end_entry(&mut self, start: usize) {
        let len = self.bytes.len() - start;
        let extra_bytes = back_len(len, self.form) - 1;
        self.bytes.push((len >> (7 * extra_bytes)) as u8);
        self.bytes.extend((0..extra_bytes).rev().map(|nth| (len >> (7 * nth)) as u8 & 0x7f | 0x80));
        self.entries += 1;
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.bytes.push(END);
        let len = self.bytes.len() as u32;
        self.bytes[..4].copy_from_slice(&len.to_le_bytes());
        let entries = u16::try_from(self.entries).unwrap_or(UNKNOWN_COUNT);
        self.bytes[4..HEADER_LEN].copy_from_slice(&entries.to_le_bytes());
        self.bytes
    }
}

/// Returns the size of the back length of an entry of `len` bytes.
fn back_len(len: usize, form: BackLength) -> usize {
    let is_padded = form == BackLength::Padded && len > 127;
    (len + usize::from(is_padded)).ilog2() as usize / 7 + 1
}

/// Whether a listpack with this string differs between the forms of [`BackLength`].
pub fn depends_on_form(text: &[u8]) -> bool {
    let len = text.len() + LONG_STRING_HEADER_LEN;
    back_len(len, BackLength::Padded) != back_len(len, BackLength::Minimal)
}

/// Decodes all entries. Integers are returned as text.
pub fn read(bytes: &[u8]) -> Result<Vec<Vec<u8>>> {
    let mut entries = Vec::new();
    for_each(bytes, |entry| entries.push(entry.to_vec()))?;
    Ok(entries)
}

/// Like [`read`], without allocations.
pub fn for_each(bytes: &[u8], mut visit: impl FnMut(&[u8])) -> Result<()> {
    let (header, mut rest) = bytes.split_at_checked(HEADER_LEN).ok_or(Damaged)?;
    let (len, count) = header.split_first_chunk().ok_or(Damaged)?;
    let count = u16::from_le_bytes(count.try_into().map_err(|_| Damaged)?);
    if u32::from_le_bytes(*len) as usize != bytes.len() {
        return Err(Damaged);
    }
    let (mut entries, mut digits) = (0, itoa::Buffer::new());
    while rest != [END] {
        let (entry, len) = read_entry(rest, &mut digits)?;
        visit(entry);
        entries += 1;
        let form = if rest.get(len) == Some(&0) { BackLength::Padded } else { BackLength::Minimal };
        rest = rest.get(len + back_len(len, form)..).ok_or(Damaged)?;
    }
    if count == UNKNOWN_COUNT || usize::from(count) == entries { Ok(()) } else { Err(Damaged) }
}

/// Decodes the first entry and returns it with its size, excluding the back length.
fn read_entry<'a>(bytes: &'a [u8], digits: &'a mut itoa::Buffer) -> Result<(&'a [u8], usize)> {
    let first = *bytes.first().ok_or(Damaged)?;
    let string = |header: usize, len: usize| {
        let text = bytes.get(header..header.checked_add(len).ok_or(Damaged)?).ok_or(Damaged)?;
        Ok((text, header + len))
    };
    let second = || bytes.get(1).copied().map(usize::from).ok_or(Damaged);
    match first {
        0..0x80 => Ok((digits.format(first).as_bytes(), 1)),
        0x80..0xc0 => string(1, usize::from(first & 0x3f)),
        0xc0..0xe0 => {
            // A signed 13-bit integer.
            let number = (usize::from(first & 0x1f) << 8 | second()?) as i16;
            Ok((digits.format(number << 3 >> 3).as_bytes(), 2))
        }
        0xe0..0xf0 => string(2, usize::from(first & 0x0f) << 8 | second()?),
        0xf0 => {
            let len = bytes.get(1..5).and_then(|len| len.try_into().ok()).ok_or(Damaged)?;
            string(LONG_STRING_HEADER_LEN, u32::from_le_bytes(len) as usize)
        }
        0xf1..=0xf4 => {
            let len = [2, 3, 4, 8][usize::from(first - 0xf1)];
            Ok((digits.format(decode_integer(bytes.get(1..1 + len).ok_or(Damaged)?)).as_bytes(), 1 + len))
        }
        _ => Err(Damaged),
    }
}

/// Decodes a signed little-endian integer.
pub fn decode_integer(bytes: &[u8]) -> i64 {
    let mut extended = [if bytes.last().is_some_and(|last| last >> 7 == 1) { 0xff } else { 0 }; 8];
    extended[..bytes.len()].copy_from_slice(bytes);
    i64::from_le_bytes(extended)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(strings: &[Vec<u8>]) -> Vec<u8> {
        let mut writer = Writer::new(BackLength::Padded);
        strings.iter().for_each(|string| writer.string(string));
        writer.finish()
    }

    #[test]
    fn golden_bytes() {
        let strings = ["a", "1", "-1", "300"].map(|text| text.as_bytes().to_vec());
        let expected = b"\x12\0\0\0\x04\0\x81a\x02\x01\x01\xdf\xff\x02\xc1\x2c\x02\xff";
        assert_eq!(encode(&strings), expected);
    }

    #[test]
    fn both_forms_of_the_back_length_are_written_and_read() {
        for (len, padded, minimal) in [
            (16_377, &[0x7f, 0xfe][..], &[0x7f, 0xfe][..]),
            (16_378, &[0, 0xff, 0xff], &[0x7f, 0xff]),
            (16_379, &[1, 0x80, 0x80], &[1, 0x80, 0x80]),
            (2_097_146, &[0, 0xff, 0xff, 0xff], &[0x7f, 0xff, 0xff]),
        ] {
            let text = vec![b'x'; len];
            assert_eq!(depends_on_form(&text), padded != minimal);
            for (form, back_length) in [(BackLength::Padded, padded), (BackLength::Minimal, minimal)] {
                let mut writer = Writer::new(form);
                writer.string(&text);
                writer.integer(0);
                let bytes = writer.finish();
                assert_eq!(bytes[HEADER_LEN + LONG_STRING_HEADER_LEN + len..], [back_length, &[0, 1, END]].concat());
                assert_eq!(read(&bytes), Ok(vec![text.clone(), b"0".to_vec()]));
            }
        }
    }

    proptest! {
        #[test]
        fn listpacks_round_trip(
            numbers in prop::collection::vec(any::<i64>(), 0..20), shifts in 0_u32..64, lens in prop::collection::vec(0_usize..20_000, 0..5),
        ) {
            let numbers = numbers.iter().map(|number| (number >> shifts).to_string().into_bytes());
            let strings: Vec<Vec<u8>> = numbers.chain(lens.iter().map(|len| vec![b'x'; *len])).collect();
            prop_assert_eq!(read(&encode(&strings)), Ok(strings));
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 7..60)) {
            let len = bytes.len() as u32;
            bytes[..4].copy_from_slice(&len.to_le_bytes());
            bytes[4..6].copy_from_slice(&[0xff, 0xff]);
            *bytes.last_mut().unwrap() = END;
            let _ = read(&bytes);
        }
    }
}
