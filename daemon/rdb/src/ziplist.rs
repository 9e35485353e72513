//! Decodes ziplists, zipmaps and intsets, the encodings of small collections in Redis before 7.0.
//! They are never written.
//!
//! ```text
//!  total bytes: 4 | offset of the last entry: 4 | entry count, or 0xffff: 2 | entry | … | 0xff
//!  entry: length of the previous entry: 1, or 0xfe and 4 | encoding, with a length or an integer | string or integer
//! ```

use super::bytes::{Decode, Reader};
use super::listpack::decode_integer;
use super::{Damaged, Result};

const HEADER_LEN: usize = 10;
const END: u8 = 0xff;
const UNKNOWN_COUNT: u16 = u16::MAX;
const LONG_LEN_MARKER: u8 = 0xfe;

/// Decodes all entries. Integers are returned as text.
pub fn read(bytes: &[u8]) -> Result<Vec<Vec<u8>>> {
    let (header, mut rest) = bytes.split_at_checked(HEADER_LEN).ok_or(Damaged)?;
    let (len, count) = (&header[..4], &header[8..]);
    let count = u16::from_le_bytes(count.try_into().map_err(|_| Damaged)?);
    if len != (bytes.len() as u32).to_le_bytes() {
        return Err(Damaged);
    }
    let mut entries = Vec::new();
    while rest != [END] {
        let prev_len_size = match *rest.first().ok_or(Damaged)? {
            LONG_LEN_MARKER => 5,
            END => return Err(Damaged),
            _ => 1,
        };
        let (entry, len) = read_entry(rest.get(prev_len_size..).ok_or(Damaged)?)?;
        entries.push(entry);
        rest = rest.get(prev_len_size + len..).ok_or(Damaged)?;
    }
    if count == UNKNOWN_COUNT || usize::from(count) == entries.len() { Ok(entries) } else { Err(Damaged) }
}

fn read_entry(bytes: &[u8]) -> Result<(Vec<u8>, usize)> {
    let first = *bytes.first().ok_or(Damaged)?;
    let (header, len): (usize, usize) = match first >> 6 {
        0 => (1, usize::from(first)),
        1 => (2, usize::from(first & 0x3f) << 8 | usize::from(*bytes.get(1).ok_or(Damaged)?)),
        2 => {
            let len = bytes.get(1..5).and_then(|len| len.try_into().ok()).ok_or(Damaged)?;
            (5, u32::from_be_bytes(len) as usize)
        }
        _ => {
            let len = match first {
                0xc0 => 2,
                0xd0 => 4,
                0xe0 => 8,
                0xf0 => 3,
                0xfe => 1,
                0xf1..=0xfd => return Ok(((first - 0xf1).to_string().into_bytes(), 1)),
                _ => return Err(Damaged),
            };
            let number = decode_integer(bytes.get(1..1 + len).ok_or(Damaged)?);
            return Ok((number.to_string().into_bytes(), 1 + len));
        }
    };
    let text = bytes.get(header..header.checked_add(len).ok_or(Damaged)?).ok_or(Damaged)?;
    Ok((text.to_vec(), header + len))
}

/// Decodes an intset: `integer width: 4 | count: 4 | integers, ascending`.
pub fn read_intset(bytes: &[u8]) -> Result<Vec<Vec<u8>>> {
    let (header, integers) = bytes.split_at_checked(8).ok_or(Damaged)?;
    let (width, count) = header.split_first_chunk().ok_or(Damaged)?;
    let width = u32::from_le_bytes(*width) as usize;
    let count = u32::from_le_bytes(count.try_into().map_err(|_| Damaged)?) as usize;
    if ![2, 4, 8].contains(&width) || count.checked_mul(width) != Some(integers.len()) {
        return Err(Damaged);
    }
    Ok(integers.chunks(width).map(|bytes| decode_integer(bytes).to_string().into_bytes()).collect())
}

/// Decodes a zipmap, the fields and values of a hash in Redis before 2.6.
///
/// ```text
///  pair count, or 254: 1 | length | field | length | padding length: 1 | value | padding | … | 0xff
///  length: 1, or 0xfe and 4
/// ```
pub fn read_zipmap(bytes: &[u8]) -> Result<Vec<Vec<u8>>> {
    let mut reader = Reader::new(bytes, bytes.len());
    let count = reader.byte()?;
    let mut entries = Vec::new();
    loop {
        let len = match reader.byte()? {
            END => break,
            LONG_LEN_MARKER => u32::from_le_bytes(reader.array()?) as usize,
            len => usize::from(len),
        };
        let is_value = entries.len() % 2 == 1;
        let unused = if is_value { reader.byte()? } else { 0 };
        entries.push(reader.take(len)?.to_vec());
        reader.take(usize::from(unused))?;
    }
    let count_matches = count >= LONG_LEN_MARKER || 2 * usize::from(count) == entries.len();
    if count_matches && reader.is_at_end() { Ok(entries) } else { Err(Damaged) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        // Redis 6.2's encoding of the hash `a` = 1024, `b` = 5.
        let list = b"\x16\0\0\0\x12\0\0\0\x04\0\0\x01a\x03\xc0\0\x04\x04\x01b\x03\xf6\xff";
        let mut list = list.to_vec();
        list[0] = list.len() as u8;
        assert_eq!(read(&list).unwrap(), [&b"a"[..], b"1024", b"b", b"5"]);
        assert_eq!(read_intset(b"\x02\0\0\0\x02\0\0\0\xff\xff\x05\0").unwrap(), [b"-1", &b"5"[..]]);
        assert_eq!(read_intset(b"\x03\0\0\0\x01\0\0\0\xff\xff\x05"), Err(Damaged));
        assert_eq!(read(&list[..list.len() - 1]), Err(Damaged));
    }
}
