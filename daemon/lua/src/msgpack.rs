//! MessagePack encoding and decoding for Redis's Lua library `cmsgpack` 0.4.

use super::owned_value::OwnedValue;

/// Maximum nesting of encoded tables. Deeper tables are encoded as nil.
pub const NESTING_MAX: usize = 16;
/// Maximum nesting when decoding.
const READ_DEPTH_MAX: usize = super::DEPTH_MAX;

pub const BAD_FORMAT: &str = "Bad data format in input.";
pub const MISSING_BYTES: &str = "Missing bytes in input.";

/// `value` was read with a depth of [`NESTING_MAX`], which bounds the recursion.
pub fn pack(out: &mut Vec<u8>, value: &OwnedValue) {
    match value {
        OwnedValue::Boolean(flag) => out.push(if *flag { 0xc3 } else { 0xc2 }),
        OwnedValue::Number(number) => pack_number(out, *number),
        OwnedValue::Text(text) => pack_text(out, text),
        OwnedValue::Table(pairs) => match sequence(pairs) {
            Some(items) => {
                pack_header(out, items.len(), (0x90, 15), None, 0xdc);
                items.iter().for_each(|item| pack(out, item));
            }
            None => {
                pack_header(out, pairs.len(), (0x80, 15), None, 0xde);
                for (key, value) in pairs {
                    pack(out, key);
                    pack(out, value);
                }
            }
        },
        _ => out.push(0xc0),
    }
}

/// Returns the values of a table whose keys are 1, 2, 3 … without a gap.
fn sequence(pairs: &[(OwnedValue, OwnedValue)]) -> Option<Vec<&OwnedValue>> {
    let mut items = vec![None; pairs.len()];
    for (key, value) in pairs {
        let OwnedValue::Number(index) = key else { return None };
        if index.fract() != 0.0 || *index < 1.0 {
            return None;
        }
        *items.get_mut(*index as usize - 1)? = Some(value);
    }
    items.into_iter().collect()
}

/// Writes a type and a length: in one byte up to `short.1`, in two if the type has an 8-bit marker,
/// otherwise in three or five.
fn pack_header(out: &mut Vec<u8>, len: usize, short: (u8, usize), marker_8: Option<u8>, marker_16: u8) {
    match (len, marker_8) {
        (len, _) if len <= short.1 => out.push(short.0 | len as u8),
        (0..=0xff, Some(marker)) => out.extend_from_slice(&[marker, len as u8]),
        (0..=0xffff, _) => {
            out.push(marker_16);
            out.extend_from_slice(&(len as u16).to_be_bytes());
        }
        _ => {
            out.push(marker_16 + 1);
            out.extend_from_slice(&(len as u32).to_be_bytes());
        }
    }
}

fn pack_text(out: &mut Vec<u8>, text: &[u8]) {
    pack_header(out, text.len(), (0xa0, 31), Some(0xd9), 0xda);
    out.extend_from_slice(text);
}

fn pack_number(out: &mut Vec<u8>, number: f64) {
    let integer = number as i64;
    if integer as f64 != number || number >= 9_223_372_036_854_775_808.0 {
        let narrow = number as f32;
        if f64::from(narrow) == number {
            out.push(0xca);
            out.extend_from_slice(&narrow.to_be_bytes());
        } else {
            out.push(0xcb);
            out.extend_from_slice(&number.to_be_bytes());
        }
        return;
    }
    let bytes = integer.to_be_bytes();
    let (marker, len) = match integer {
        -32..=127 => return out.push(integer as u8),
        128..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -128..=-33 => (0xd0, 1),
        -0x8000..=-129 => (0xd1, 2),
        -0x8000_0000..=-0x8001 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    out.push(marker);
    out.extend_from_slice(&bytes[8 - len..]);
}

/// Decodes the first value and returns it with the remaining bytes.
pub fn unpack(bytes: &[u8]) -> Result<(OwnedValue, &[u8]), &'static str> {
    let mut reader = Reader(bytes);
    let value = reader.value(0)?;
    Ok((value, reader.0))
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], &'static str> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(MISSING_BYTES)?;
        self.0 = rest;
        Ok(taken)
    }

    fn unsigned(&mut self, len: usize) -> Result<u64, &'static str> {
        Ok(self.take(len)?.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }

    fn signed(&mut self, len: usize) -> Result<OwnedValue, &'static str> {
        let unused = 64 - 8 * len as u32;
        Ok(OwnedValue::Number(((self.unsigned(len)? << unused) as i64 >> unused) as f64))
    }

    fn text(&mut self, len: u64) -> Result<OwnedValue, &'static str> {
        Ok(OwnedValue::text(self.take(len as usize)?))
    }

    fn value(&mut self, depth: usize) -> Result<OwnedValue, &'static str> {
        if depth > READ_DEPTH_MAX {
            return Err(BAD_FORMAT);
        }
        let marker = self.take(1)?[0];
        match marker {
            0..=0x7f => Ok(OwnedValue::Number(f64::from(marker))),
            0xe0.. => Ok(OwnedValue::Number(f64::from(marker as i8))),
            0x80..=0x8f => self.map(u64::from(marker & 15), depth),
            0x90..=0x9f => self.array(u64::from(marker & 15), depth),
            0xa0..=0xbf => self.text(u64::from(marker & 31)),
            0xc0 => Ok(OwnedValue::Nil),
            0xc2 | 0xc3 => Ok(OwnedValue::Boolean(marker == 0xc3)),
            0xca => Ok(OwnedValue::Number(f64::from(f32::from_bits(self.unsigned(4)? as u32)))),
            0xcb => Ok(OwnedValue::Number(f64::from_bits(self.unsigned(8)?))),
            0xcc..=0xcf => Ok(OwnedValue::Number(self.unsigned(1 << (marker - 0xcc))? as f64)),
            0xd0..=0xd3 => self.signed(1 << (marker - 0xd0)),
            0xd9..=0xdb => {
                let len = self.unsigned(1 << (marker - 0xd9))?;
                self.text(len)
            }
            0xdc | 0xdd => {
                let len = self.unsigned(2 << (marker - 0xdc))?;
                self.array(len, depth)
            }
            0xde | 0xdf => {
                let len = self.unsigned(2 << (marker - 0xde))?;
                self.map(len, depth)
            }
            _ => Err(BAD_FORMAT),
        }
    }

    fn array(&mut self, len: u64, depth: usize) -> Result<OwnedValue, &'static str> {
        let mut items = Vec::new();
        for index in 1..=len {
            items.push((OwnedValue::Number(index as f64), self.value(depth + 1)?));
        }
        Ok(OwnedValue::Table(items))
    }

    fn map(&mut self, len: u64, depth: usize) -> Result<OwnedValue, &'static str> {
        let mut pairs = Vec::new();
        for _ in 0..len {
            pairs.push((self.value(depth + 1)?, self.value(depth + 1)?));
        }
        Ok(OwnedValue::Table(pairs))
    }
}
