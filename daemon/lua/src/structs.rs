//! Redis's Lua library `struct` 0.2: packs values as C structs and unpacks them.

use super::arguments::{Arguments, bad_argument};
use super::numbers;
use super::plain::Plain;

/// Maximum size of an integer in bytes.
const INTEGER_MAX: usize = 32;
/// The alignment that `!` selects without a number.
const ALIGN_MAX: usize = 8;

/// A parser for a format string.
struct Format<'a> {
    /// The calling function's name, for errors.
    name: &'static str,
    rest: &'a [u8],
    little: bool,
    align: usize,
}

/// One format item: its type code and its size in bytes.
struct Item {
    letter: u8,
    size: usize,
}

impl<'a> Format<'a> {
    fn new(name: &'static str, format: &'a [u8]) -> Format<'a> {
        Format { name, rest: format, little: true, align: 1 }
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
    fn next(&mut self) -> Result<Option<Item>, String> {
        while let Some((letter, rest)) = self.rest.split_first() {
            self.rest = rest;
            let size = match letter {
                b'x' | b'b' | b'B' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b's' => 0,
                b'c' => self.number(1)?,
                b'i' | b'I' => {
                    let size = self.number(4)?;
                    if size > INTEGER_MAX {
                        return Err(format!("integral size {size} is larger than limit of {INTEGER_MAX}"));
                    }
                    size
                }
                b' ' => continue,
                b'>' => {
                    self.little = false;
                    continue;
                }
                b'<' => {
                    self.little = true;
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
                other if !other.is_ascii_alphanumeric() => return Err(unknown(self.name, *other)),
                // `pack` and `unpack` reject an unknown code.
                _ => 0,
            };
            return Ok(Some(Item { letter: *letter, size }));
        }
        Ok(None)
    }

    /// Returns the padding that aligns `item` at `offset`. It matches Redis for sizes that are not
    /// a power of two, too.
    fn gap(&self, at: usize, item: &Item) -> usize {
        let size = item.size.min(self.align);
        if size == 0 || item.letter == b'c' { 0 } else { size.wrapping_sub(at & (size - 1)) & (size - 1) }
    }
}

pub fn pack(args: &Arguments) -> Result<Vec<Plain>, String> {
    let text = args.text(0)?;
    let mut format = Format::new(args.name, &text);
    let mut out = Vec::new();
    let mut at = 1;
    while let Some(item) = format.next()? {
        out.resize(out.len() + format.gap(out.len(), &item), 0);
        match item.letter {
            b'x' => {
                out.push(0);
                continue;
            }
            b'f' => put(&mut out, &(args.number(at)? as f32).to_le_bytes(), format.little),
            b'd' => put(&mut out, &args.number(at)?.to_le_bytes(), format.little),
            b's' | b'c' => {
                let value = args.text(at)?;
                let size = if item.size == 0 { value.len() } else { item.size };
                let Some(value) = value.get(..size) else { return args.bad(at + 1, "string too short") };
                out.extend_from_slice(value);
                if item.letter == b's' {
                    out.push(0);
                }
            }
            letter if !is_integer(letter) => return Err(unknown(args.name, letter)),
            _ => {
                let number = args.number(at)?;
                let whole = if number < 0.0 { numbers::to_i64(number) as u64 } else { number as u64 };
                let mut bytes = [0; INTEGER_MAX];
                bytes[..8].copy_from_slice(&whole.to_le_bytes());
                put(&mut out, &bytes[..item.size], format.little);
            }
        }
        at += 1;
    }
    Ok(vec![Plain::Text(out)])
}

fn is_integer(letter: u8) -> bool {
    b"bBhHlLTiI".contains(&letter)
}

fn unknown(name: &str, letter: u8) -> String {
    bad_argument(name, 1, &format!("invalid format option '{}'", char::from(letter)))
}

fn put(out: &mut Vec<u8>, bytes: &[u8], little: bool) {
    let from = out.len();
    out.extend_from_slice(bytes);
    if !little {
        out[from..].reverse();
    }
}

pub fn unpack(args: &Arguments) -> Result<Vec<Plain>, String> {
    let (text, data) = (args.text(0)?, args.text(1)?);
    let mut format = Format::new(args.name, &text);
    let Some(mut at) = usize::try_from(args.integer_or(2, 1)?).ok().and_then(|place| place.checked_sub(1)) else {
        return args.bad(2, "offset must be 1 or greater");
    };
    let mut out: Vec<Plain> = Vec::new();
    let short = || args.bad(1, "data string too short");
    while let Some(mut item) = format.next()? {
        at += format.gap(at, &item);
        let Some(rest) = data.get(at..).filter(|rest| rest.len() >= item.size) else { return short() };
        if item.letter == b'c' && item.size == 0 {
            let Some(Plain::Number(len)) = out.pop() else {
                return Err("format 'c0' needs a previous size".to_owned());
            };
            item.size = len as usize;
            if len < 0.0 || rest.len() < item.size {
                return short();
            }
        }
        let mut bytes = rest[..item.size].to_vec();
        if !format.little && !matches!(item.letter, b'c' | b's') {
            bytes.reverse();
        }
        let value = match item.letter {
            b'x' => None,
            b'f' => bytes.try_into().ok().map(|bytes| Plain::Number(f64::from(f32::from_le_bytes(bytes)))),
            b'd' => bytes.try_into().ok().map(|bytes| Plain::Number(f64::from_le_bytes(bytes))),
            b'c' => Some(Plain::Text(bytes)),
            b's' => {
                let Some(end) = memchr::memchr(0, rest) else { return Err("unfinished string in data".to_owned()) };
                item.size = end + 1;
                Some(Plain::text(&rest[..end]))
            }
            letter if !is_integer(letter) => return Err(unknown(args.name, letter)),
            letter => Some(Plain::Number(integer(&bytes, letter.is_ascii_lowercase()))),
        };
        at += item.size;
        out.extend(value);
    }
    out.push(Plain::Number((at + 1) as f64));
    Ok(out)
}

fn integer(bytes: &[u8], signed: bool) -> f64 {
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

pub fn size(args: &Arguments) -> Result<Vec<Plain>, String> {
    let text = args.text(0)?;
    let mut format = Format::new(args.name, &text);
    let mut at: usize = 0;
    while let Some(item) = format.next()? {
        match (item.letter, item.size) {
            (b's', _) => return args.bad(0, "option 's' has no fixed size"),
            (b'c', 0) => return args.bad(0, "option 'c0' has no fixed size"),
            _ => {}
        }
        at = at.saturating_add(format.gap(at, &item)).saturating_add(item.size);
    }
    Ok(vec![Plain::Number(at as f64)])
}
