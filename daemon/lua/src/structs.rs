//! Redis's Lua library `struct` 0.2: packs values as C structs and unpacks them.

use super::arguments::{Arguments, bad_argument};
use super::numbers;
use super::owned_value::OwnedValue;

/// Maximum size of an integer in bytes.
const INTEGER_SIZE_MAX: usize = 32;
/// The alignment that `!` selects without a number.
const ALIGN_MAX: usize = 8;

/// A parser for a format string.
struct FormatParser<'a> {
    /// The calling function's name, for errors.
    name: &'static str,
    rest: &'a [u8],
    little_endian: bool,
    align: usize,
}

/// One format item: its type code and its size in bytes.
struct FormatItem {
    code: u8,
    size: usize,
}

impl<'a> FormatParser<'a> {
    fn new(name: &'static str, format: &'a [u8]) -> FormatParser<'a> {
        FormatParser { name, rest: format, little_endian: true, align: 1 }
    }

    fn number(&mut self, default: usize) -> Result<usize, String> {
        let len = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if len == 0 {
            return Ok(default);
        }
        let (digits, rest) = self.rest.split_at(len);
        self.rest = rest;
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        number.map(|number| number as usize).ok_or_else(|| "integral size overflow".to_owned())
    }

    /// Returns the next item, after applying any byte order and alignment options before it.
    fn next(&mut self) -> Result<Option<FormatItem>, String> {
        while let Some((code, rest)) = self.rest.split_first() {
            self.rest = rest;
            let size = match code {
                b'x' | b'b' | b'B' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b's' => 0,
                b'c' => self.number(1)?,
                b'i' | b'I' => {
                    let size = self.number(4)?;
                    if size > INTEGER_SIZE_MAX {
                        return Err(format!("integral size {size} is larger than limit of {INTEGER_SIZE_MAX}"));
                    }
                    size
                }
                b' ' => continue,
                b'>' => {
                    self.little_endian = false;
                    continue;
                }
                b'<' => {
                    self.little_endian = true;
                    continue;
                }
                b'!' => {
                    let align = self.number(ALIGN_MAX)?;
                    if !align.is_power_of_two() {
                        return Err(format!("alignment {align} is not a power of 2"));
                    }
                    self.align = align;
                    continue;
                }
                other if !other.is_ascii_alphanumeric() => return Err(invalid_option(self.name, *other)),
                // `pack` and `unpack` reject an unknown code.
                _ => 0,
            };
            return Ok(Some(FormatItem { code: *code, size }));
        }
        Ok(None)
    }

    /// Returns the padding that aligns `item` at `offset`. It matches Redis for sizes that are not
    /// a power of two, too.
    fn padding(&self, offset: usize, item: &FormatItem) -> usize {
        let size = item.size.min(self.align);
        if size == 0 || item.code == b'c' { 0 } else { size.wrapping_sub(offset & (size - 1)) & (size - 1) }
    }
}

pub fn pack(args: &Arguments) -> Result<Vec<OwnedValue>, String> {
    let text = args.text(0)?;
    let mut format = FormatParser::new(args.name, &text);
    let mut out = Vec::new();
    let mut arg_index = 1;
    while let Some(item) = format.next()? {
        out.resize(out.len() + format.padding(out.len(), &item), 0);
        match item.code {
            b'x' => {
                out.push(0);
                continue;
            }
            b'f' => put_in_byte_order(&mut out, &(args.number(arg_index)? as f32).to_le_bytes(), format.little_endian),
            b'd' => put_in_byte_order(&mut out, &args.number(arg_index)?.to_le_bytes(), format.little_endian),
            b's' | b'c' => {
                let value = args.text(arg_index)?;
                let size = if item.size == 0 { value.len() } else { item.size };
                let Some(value) = value.get(..size) else { return args.arg_error(arg_index + 1, "string too short") };
                out.extend_from_slice(value);
                if item.code == b's' {
                    out.push(0);
                }
            }
            code if !is_integer(code) => return Err(invalid_option(args.name, code)),
            _ => {
                let number = args.number(arg_index)?;
                let bits = if number < 0.0 { numbers::to_i64(number) as u64 } else { number as u64 };
                let mut bytes = [0; INTEGER_SIZE_MAX];
                bytes[..8].copy_from_slice(&bits.to_le_bytes());
                put_in_byte_order(&mut out, &bytes[..item.size], format.little_endian);
            }
        }
        arg_index += 1;
    }
    Ok(vec![OwnedValue::Text(out)])
}

fn is_integer(code: u8) -> bool {
    b"bBhHlLTiI".contains(&code)
}

fn invalid_option(name: &str, code: u8) -> String {
    bad_argument(name, 1, &format!("invalid format option '{}'", char::from(code)))
}

fn put_in_byte_order(out: &mut Vec<u8>, bytes: &[u8], little_endian: bool) {
    let from = out.len();
    out.extend_from_slice(bytes);
    if !little_endian {
        out[from..].reverse();
    }
}

pub fn unpack(args: &Arguments) -> Result<Vec<OwnedValue>, String> {
    let (text, data) = (args.text(0)?, args.text(1)?);
    let mut format = FormatParser::new(args.name, &text);
    let Some(mut offset) = usize::try_from(args.integer_or(2, 1)?).ok().and_then(|position| position.checked_sub(1))
    else {
        return args.arg_error(2, "offset must be 1 or greater");
    };
    let mut out: Vec<OwnedValue> = Vec::new();
    let too_short = || args.arg_error(1, "data string too short");
    while let Some(mut item) = format.next()? {
        offset += format.padding(offset, &item);
        let Some(rest) = data.get(offset..).filter(|rest| rest.len() >= item.size) else { return too_short() };
        if item.code == b'c' && item.size == 0 {
            let Some(OwnedValue::Number(len)) = out.pop() else {
                return Err("format 'c0' needs a previous size".to_owned());
            };
            item.size = len as usize;
            if len < 0.0 || rest.len() < item.size {
                return too_short();
            }
        }
        let mut bytes = rest[..item.size].to_vec();
        if !format.little_endian && !matches!(item.code, b'c' | b's') {
            bytes.reverse();
        }
        let value = match item.code {
            b'x' => None,
            b'f' => bytes.try_into().ok().map(|bytes| OwnedValue::Number(f64::from(f32::from_le_bytes(bytes)))),
            b'd' => bytes.try_into().ok().map(|bytes| OwnedValue::Number(f64::from_le_bytes(bytes))),
            b'c' => Some(OwnedValue::Text(bytes)),
            b's' => {
                let Some(end) = memchr::memchr(0, rest) else { return Err("unfinished string in data".to_owned()) };
                item.size = end + 1;
                Some(OwnedValue::text(&rest[..end]))
            }
            code if !is_integer(code) => return Err(invalid_option(args.name, code)),
            code => Some(OwnedValue::Number(decode_integer(&bytes, code.is_ascii_lowercase()))),
        };
        offset += item.size;
        out.extend(value);
    }
    out.push(OwnedValue::Number((offset + 1) as f64));
    Ok(out)
}

fn decode_integer(bytes: &[u8], signed: bool) -> f64 {
    let mut low = [0; 8];
    let len = bytes.len().min(8);
    low[..len].copy_from_slice(&bytes[..len]);
    let value = u64::from_le_bytes(low);
    if !signed {
        return value as f64;
    }
    let unused = 64 - 8 * len as u32;
    ((value.checked_shl(unused).unwrap_or(0) as i64).checked_shr(unused).unwrap_or(0)) as f64
}

pub fn size(args: &Arguments) -> Result<Vec<OwnedValue>, String> {
    let text = args.text(0)?;
    let mut format = FormatParser::new(args.name, &text);
    let mut offset: usize = 0;
    while let Some(item) = format.next()? {
        match (item.code, item.size) {
            (b's', _) => return args.arg_error(0, "option 's' has no fixed size"),
            (b'c', 0) => return args.arg_error(0, "option 'c0' has no fixed size"),
            _ => {}
        }
        offset = offset.saturating_add(format.padding(offset, &item)).saturating_add(item.size);
    }
    Ok(vec![OwnedValue::Number(offset as f64)])
}
