//! The RDB encodings of lengths, strings and numbers.
//!
//! ```text
//!  00 length: 6                       01 length: 14, big-endian
//!  10000000 | length: 4, big-endian   10000001 | length: 8, big-endian
//!  11000000 | integer: 1              11000001 | integer: 2, little-endian      11000010 | integer: 4, little-endian
//!  11000011 | compressed length | length | LZF data
//! ```

use std::borrow::Cow;

use corering_resp::parse_i64;

use super::{DECODED_MAX, Damaged, Result, lzf};

const LEN_4: u8 = 0x80;
const LEN_8: u8 = 0x81;
const INTEGER_1: u8 = 0xc0;
const INTEGER_2: u8 = 0xc1;
const INTEGER_4: u8 = 0xc2;
const COMPRESSED: u8 = 0xc3;
/// Shorter strings are not worth compressing.
const COMPRESSED_LEN_MIN: usize = 21;
/// A longer string cannot be a 32-bit integer.
const INTEGER_LEN_MAX: usize = 11;

pub fn put_len(out: &mut Vec<u8>, len: u64) {
    match len {
        0..0x40 => out.push(len as u8),
        0x40..0x4000 => out.extend_from_slice(&(len as u16 | 0x4000).to_be_bytes()),
        0x4000..=0xffff_ffff => {
            out.push(LEN_4);
            out.extend_from_slice(&(len as u32).to_be_bytes());
        }
        _ => {
            out.push(LEN_8);
            out.extend_from_slice(&len.to_be_bytes());
        }
    }
}

pub fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    let integer = parse_i64(text).filter(|_| text.len() <= INTEGER_LEN_MAX);
    if let Some(integer) = integer.and_then(|integer| i32::try_from(integer).ok()) {
        if let Ok(integer) = i8::try_from(integer) {
            out.extend_from_slice(&[INTEGER_1, integer as u8]);
        } else if let Ok(integer) = i16::try_from(integer) {
            out.push(INTEGER_2);
            out.extend_from_slice(&integer.to_le_bytes());
        } else {
            out.push(INTEGER_4);
            out.extend_from_slice(&integer.to_le_bytes());
        }
        return;
    }
    if text.len() >= COMPRESSED_LEN_MIN
        && let Some(compressed) = lzf::compress(text)
    {
        out.push(COMPRESSED);
        put_len(out, compressed.len() as u64);
        put_len(out, text.len() as u64);
        out.extend_from_slice(&compressed);
        return;
    }
    put_len(out, text.len() as u64);
    out.extend_from_slice(text);
}

/// A cursor over the unread bytes of a payload.
pub struct Reader<'a> {
    bytes: &'a [u8],
    /// Maximum length of a string.
    string_len_max: usize,
    /// Total size of the strings read so far, after decompression.
    decoded: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8], string_len_max: usize) -> Reader<'a> {
        Reader { bytes, string_len_max, decoded: 0 }
    }

    /// Whether reading has failed because of [`DECODED_MAX`].
    pub fn is_too_large(&self) -> bool {
        self.decoded > DECODED_MAX
    }

    pub fn is_at_end(&self) -> bool {
        self.bytes.is_empty()
    }
}

impl Decode for Reader<'_> {
    fn take(&mut self, len: usize) -> Result<&[u8]> {
        let (taken, rest) = self.bytes.split_at_checked(len).ok_or(Damaged)?;
        self.bytes = rest;
        Ok(taken)
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.decoded = self.decoded.saturating_add(bytes);
        if self.is_too_large() { Err(Damaged) } else { Ok(()) }
    }

    fn string_len_max(&self) -> usize {
        self.string_len_max
    }

    fn remaining_max(&self) -> usize {
        self.bytes.len()
    }
}

/// Decodes from a payload or a file.
pub trait Decode: Sized {
    fn take(&mut self, len: usize) -> Result<&[u8]>;

    /// Accounts for bytes that are about to be allocated. Compression and shared field names let a
    /// short input expand greatly.
    fn charge(&mut self, bytes: usize) -> Result<()>;

    fn string_len_max(&self) -> usize;

    /// An upper bound on the number of unread bytes.
    fn remaining_max(&self) -> usize;

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(|_| Damaged)
    }

    fn byte(&mut self) -> Result<u8> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    fn len(&mut self) -> Result<u64> {
        let first = self.byte()?;
        self.decode_len(first)
    }

    fn decode_len(&mut self, first: u8) -> Result<u64> {
        match first {
            0..0x40 => Ok(u64::from(first)),
            0x40..0x80 => Ok(u64::from(first & 0x3f) << 8 | u64::from(self.byte()?)),
            LEN_4 => Ok(u64::from(u32::from_be_bytes(self.array()?))),
            LEN_8 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(Damaged),
        }
    }

    /// Reads a string length and checks it against the limit.
    fn string_len(&mut self) -> Result<usize> {
        let len = self.len()?;
        usize::try_from(len).ok().filter(|len| *len <= self.string_len_max()).ok_or(Damaged)
    }

    fn string(&mut self) -> Result<Vec<u8>> {
        self.with_string(|text| text.into_owned())
    }

    /// Calls `f` with the next string, which is copied only if it is compressed.
    fn with_string<T>(&mut self, f: impl FnOnce(Cow<'_, [u8]>) -> T) -> Result<T> {
        let number = match self.byte()? {
            INTEGER_1 => i32::from(i8::from_le_bytes(self.array()?)),
            INTEGER_2 => i32::from(i16::from_le_bytes(self.array()?)),
            INTEGER_4 => i32::from_le_bytes(self.array()?),
            COMPRESSED => {
                let (compressed, len) = (self.string_len()?, self.string_len()?);
                return Ok(f(lzf::decompress(self.take_charged(compressed, len)?, len)?.into()));
            }
            first => {
                let len = usize::try_from(self.decode_len(first)?).map_err(|_| Damaged)?;
                if len > self.string_len_max() {
                    return Err(Damaged);
                }
                return Ok(f(self.take_charged(len, len)?.into()));
            }
        };
        Ok(f(itoa::Buffer::new().format(number).as_bytes().into()))
    }

    fn take_charged(&mut self, len: usize, decoded_len: usize) -> Result<&[u8]> {
        if len <= self.remaining_max() {
            self.charge(decoded_len)?;
        }
        self.take(len)
    }

    /// Reads a count and then that many items. Each item takes at least one byte.
    fn read_counted<T>(&mut self, mut read_item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let count = usize::try_from(self.len()?).ok().filter(|count| *count <= self.remaining_max()).ok_or(Damaged)?;
        (0..count).map(|_| read_item(self)).collect()
    }

    fn double(&mut self) -> Result<f64> {
        Ok(f64::from_le_bytes(self.array()?))
    }

    /// Reads a double stored as text, as Redis wrote it before 4.0.
    fn text_double(&mut self) -> Result<f64> {
        match self.byte()? {
            253 => Err(Damaged),
            254 => Ok(f64::INFINITY),
            255 => Ok(f64::NEG_INFINITY),
            len => {
                std::str::from_utf8(self.take(usize::from(len))?).ok().and_then(|text| text.parse().ok()).ok_or(Damaged)
            }
        }
    }
}
