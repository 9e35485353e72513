//! An order-preserving encoding of tuples, in the format of FoundationDB's tuple layer.
//!
//! Packed tuples sort bytewise as the tuples do element by element, and a tuple sorts before its
//! extensions. Elements of different types sort in the order of this table.
//!
//! | element | encoding |
//! |---|---|
//! | null | `00`; inside a nested tuple `00 ff` |
//! | bytes, text | `01` or `02`, the bytes with each `00` as `00 ff`, then `00` |
//! | tuple | `05`, the elements, then `00` |
//! | integer | `14` plus the length of the magnitude, then the magnitude, big-endian. If negative: `14` minus the length, then the inverted magnitude |
//! | double | `21`, then the big-endian bits with the sign bit inverted; if negative, all bits |
//! | boolean | `26` for false, `27` for true |
//! | UUID | `30`, then its 16 bytes |
//!
//! ```
//! use corering_engine::tuple::{self, Element};
//!
//! let key = tuple::pack(&["user".into(), 42.into()])?;
//! assert!(key < tuple::pack(&["user".into(), 100.into()])?);
//! assert!(tuple::range(&["user".into()])?.contains(&key));
//! assert_eq!(tuple::unpack(&key)?[1], Element::Int(42));
//! # Ok::<(), corering_engine::Error>(())
//! ```

use std::ops::Range;

use corering_base::error::{Error, Result};

/// The maximum nesting of tuples inside the outermost one.
pub const DEPTH_MAX: usize = 32;

const NULL: u8 = 0x00;
const BYTES: u8 = 0x01;
const TEXT: u8 = 0x02;
const TUPLE: u8 = 0x05;
const INT_MIN: u8 = INT_ZERO - 8;
const INT_ZERO: u8 = 0x14;
const INT_MAX: u8 = INT_ZERO + 8;
const DOUBLE: u8 = 0x21;
const FALSE: u8 = 0x26;
const TRUE: u8 = 0x27;
const UUID: u8 = 0x30;
/// Follows a zero byte that does not end a string or a nested tuple.
const ESCAPE: u8 = 0xff;
const SIGN_BIT: u64 = 1 << 63;

/// An element of a tuple.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub enum Element {
    Null,
    Bytes(Vec<u8>),
    Text(String),
    Tuple(Vec<Element>),
    /// An integer whose magnitude fits in 64 bits.
    Int(i128),
    /// Doubles sort as by [`f64::total_cmp`], so -0.0 and 0.0 are different keys.
    Double(f64),
    Bool(bool),
    Uuid([u8; 16]),
}

macro_rules! element_from {
    ($($type:ty => $variant:ident),*) => {$(
        impl From<$type> for Element {
            fn from(value: $type) -> Element {
                Element::$variant(value.into())
            }
        }
    )*};
}

element_from!(&[u8] => Bytes, Vec<u8> => Bytes, &str => Text, String => Text, Vec<Element> => Tuple);
element_from!(i32 => Int, u32 => Int, i64 => Int, u64 => Int, f64 => Double, bool => Bool);

/// Encodes a tuple. Fails if an integer is out of range or the nesting exceeds [`DEPTH_MAX`].
pub fn pack(tuple: &[Element]) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    pack_into(&mut out, tuple, 0)?;
    Ok(out)
}

/// Returns the range of all packed tuples that begin with the elements of `prefix` and have at
/// least one more.
///
/// Use it instead of a scan of the packed prefix, which for `("a",)` also matches `("a\0b",)`.
pub fn range(prefix: &[Element]) -> Result<Range<Vec<u8>>> {
    let packed = pack(prefix)?;
    Ok([&packed[..], &[0x00]].concat()..[&packed[..], &[0xff]].concat())
}

/// Decodes a tuple. Accepts exactly what [`pack`] produces; the error names the byte offset.
pub fn unpack(packed: &[u8]) -> Result<Vec<Element>> {
    let mut decoder = Decoder { rest: packed };
    decoder.tuple(0).map_err(|what| {
        Error::invalid(format!("not a packed tuple: {what} at byte {}", packed.len() - decoder.rest.len()))
    })
}

fn pack_into(out: &mut Vec<u8>, tuple: &[Element], depth: usize) -> Result<()> {
    for element in tuple {
        match element {
            Element::Null if depth == 0 => out.push(NULL),
            Element::Null => out.extend([NULL, ESCAPE]),
            Element::Bytes(bytes) => pack_string(out, BYTES, bytes),
            Element::Text(text) => pack_string(out, TEXT, text.as_bytes()),
            Element::Tuple(_) if depth == DEPTH_MAX => {
                return Err(Error::invalid(format!("tuples are nested more than {DEPTH_MAX} deep")));
            }
            Element::Tuple(nested) => {
                out.push(TUPLE);
                pack_into(out, nested, depth + 1)?;
                out.push(NULL);
            }
            Element::Int(int) => {
                let magnitude = u64::try_from(int.unsigned_abs())
                    .map_err(|_| Error::invalid(format!("the integer {int} in a tuple needs more than 64 bits")))?;
                let len = 8 - (magnitude.leading_zeros() / 8) as u8;
                let (code, bits) = if *int < 0 { (INT_ZERO - len, !magnitude) } else { (INT_ZERO + len, magnitude) };
                out.push(code);
                out.extend(&bits.to_be_bytes()[usize::from(8 - len)..]);
            }
            Element::Double(double) => {
                let bits = double.to_bits();
                out.push(DOUBLE);
                out.extend((if bits & SIGN_BIT == 0 { bits ^ SIGN_BIT } else { !bits }).to_be_bytes());
            }
            Element::Bool(value) => out.push(if *value { TRUE } else { FALSE }),
            Element::Uuid(uuid) => {
                out.push(UUID);
                out.extend(uuid);
            }
        }
    }
    Ok(())
}

fn pack_string(out: &mut Vec<u8>, code: u8, bytes: &[u8]) {
    out.push(code);
    for &byte in bytes {
        out.push(byte);
        if byte == NULL {
            out.push(ESCAPE);
        }
    }
    out.push(NULL);
}

/// After an error, `rest` starts at the element that caused it.
struct Decoder<'a> {
    rest: &'a [u8],
}

type Decoded<T> = std::result::Result<T, &'static str>;

const TRUNCATED: &str = "a truncated element";

impl Decoder<'_> {
    fn tuple(&mut self, depth: usize) -> Decoded<Vec<Element>> {
        let mut tuple = Vec::new();
        loop {
            match self.rest {
                [] if depth == 0 => return Ok(tuple),
                [] => return Err("a nested tuple without an end"),
                [NULL, ESCAPE, rest @ ..] if depth > 0 => {
                    self.rest = rest;
                    tuple.push(Element::Null);
                }
                [NULL, rest @ ..] if depth > 0 => {
                    self.rest = rest;
                    return Ok(tuple);
                }
                [TUPLE, ..] if depth == DEPTH_MAX => return Err("tuples nested too deeply"),
                [TUPLE, rest @ ..] => {
                    self.rest = rest;
                    tuple.push(Element::Tuple(self.tuple(depth + 1)?));
                }
                [code, body @ ..] => {
                    let (element, len) = unpack_scalar(*code, body)?;
                    self.rest = &body[len..];
                    tuple.push(element);
                }
            }
        }
    }
}

/// Returns the element and the number of bytes of `body` that it occupies.
fn unpack_scalar(code: u8, body: &[u8]) -> Decoded<(Element, usize)> {
    Ok(match code {
        NULL => (Element::Null, 0),
        BYTES => unpack_string(body).map(|(bytes, len)| (Element::Bytes(bytes), len))?,
        TEXT => {
            let (bytes, len) = unpack_string(body)?;
            (Element::Text(String::from_utf8(bytes).map_err(|_| "text that is not UTF-8")?), len)
        }
        INT_MIN..=INT_MAX => {
            let digits = body.get(..usize::from(code.abs_diff(INT_ZERO))).ok_or(TRUNCATED)?;
            let (sign, mask) = if code < INT_ZERO { (-1, 0xff) } else { (1, 0x00) };
            if digits.first() == Some(&mask) {
                return Err("an integer with a leading zero");
            }
            let magnitude = digits.iter().fold(0, |sum, digit| sum << 8 | i128::from(digit ^ mask));
            (Element::Int(sign * magnitude), digits.len())
        }
        DOUBLE => {
            let bits = u64::from_be_bytes(*body.first_chunk().ok_or(TRUNCATED)?);
            (Element::Double(f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT })), 8)
        }
        FALSE | TRUE => (Element::Bool(code == TRUE), 0),
        UUID => (Element::Uuid(*body.first_chunk().ok_or(TRUNCATED)?), 16),
        _ => return Err("an unsupported type code"),
    })
}

fn unpack_string(body: &[u8]) -> Decoded<(Vec<u8>, usize)> {
    let (mut bytes, mut rest) = (Vec::new(), body);
    loop {
        rest = match rest {
            [] => return Err(TRUNCATED),
            [NULL, ESCAPE, rest @ ..] => {
                bytes.push(NULL);
                rest
            }
            [NULL, rest @ ..] => return Ok((bytes, body.len() - rest.len())),
            [byte, rest @ ..] => {
                bytes.push(*byte);
                rest
            }
        };
    }
}
