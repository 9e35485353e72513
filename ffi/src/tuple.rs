//! Order-preserving tuple keys.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;

use crate::engine::tuple::{self, DEPTH_MAX, Element};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::raw::{Buffer, Caller, c_struct};
use crate::status::corering_status::{self, *};

/// The maximum nesting of tuples inside the outermost one.
pub const CORERING_TUPLE_DEPTH_MAX: usize = 32;

const _: () = assert!(CORERING_TUPLE_DEPTH_MAX == DEPTH_MAX);

/// The type of a `corering_element`. Types sort in this order, except that the three integer types
/// sort together by value.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_element_type {
    CORERING_ELEMENT_NULL = 0,
    /// `len` bytes at `data`.
    CORERING_ELEMENT_BYTES = 1,
    /// `len` bytes of UTF-8 at `data`, not zero-terminated.
    CORERING_ELEMENT_TEXT = 2,
    /// A nested tuple of `len` elements, which follow it in the array. A tuple among them counts as
    /// one, and is followed by its own elements.
    CORERING_ELEMENT_TUPLE = 3,
    /// The number `integer`. Unpacking uses this type for every integer that fits.
    CORERING_ELEMENT_INT = 4,
    /// The number `magnitude`.
    CORERING_ELEMENT_UINT = 5,
    /// The negative of `magnitude`.
    CORERING_ELEMENT_NEGATIVE_UINT = 6,
    /// The number `real`. -0.0 sorts before 0.0, and a NaN beyond the infinity of its sign.
    CORERING_ELEMENT_DOUBLE = 7,
    /// False if `integer` is 0, otherwise true.
    CORERING_ELEMENT_BOOL = 8,
    /// 16 bytes at `data`; `len` is 16.
    CORERING_ELEMENT_UUID = 9,
}
use corering_element_type::*;

const TYPES: [corering_element_type; 10] = [
    CORERING_ELEMENT_NULL,
    CORERING_ELEMENT_BYTES,
    CORERING_ELEMENT_TEXT,
    CORERING_ELEMENT_TUPLE,
    CORERING_ELEMENT_INT,
    CORERING_ELEMENT_UINT,
    CORERING_ELEMENT_NEGATIVE_UINT,
    CORERING_ELEMENT_DOUBLE,
    CORERING_ELEMENT_BOOL,
    CORERING_ELEMENT_UUID,
];

/// An element of a tuple. Fields that its type does not use are ignored, and zero after unpacking.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_element {
    /// A `corering_element_type`.
    pub kind: u32,
    /// Zero.
    pub reserved: u32,
    pub data: *const c_void,
    pub len: usize,
    pub integer: i64,
    pub magnitude: u64,
    pub real: f64,
}

c_struct!(plain corering_element);

/// Converts the next element, with the elements nested in it.
fn from_c(c: &Caller, rest: &mut &[corering_element], depth: usize) -> Result<Element, Failure> {
    let element = rest.split_off_first().ok_or(Failure::argument("a nested tuple has more elements than follow it"))?;
    crate::options::check_zero("reserved", element.reserved)?;
    let Some(kind) = TYPES.iter().find(|kind| **kind as u32 == element.kind) else {
        return Err(Failure::argument(format!("{} is not a corering_element_type", element.kind)));
    };
    let bytes = || c.bytes("an element's data", element.data, element.len);
    Ok(match kind {
        CORERING_ELEMENT_NULL => Element::Null,
        CORERING_ELEMENT_BYTES => bytes()?.into(),
        CORERING_ELEMENT_TEXT => {
            str::from_utf8(bytes()?).map_err(|_| Failure::argument("a text element is not UTF-8"))?.into()
        }
        CORERING_ELEMENT_TUPLE if depth == DEPTH_MAX => {
            return Err(Failure::argument(format!("tuples are nested more than {DEPTH_MAX} deep")));
        }
        CORERING_ELEMENT_TUPLE => {
            let mut nested = Vec::new();
            for _ in 0..element.len {
                nested.push(from_c(c, rest, depth + 1)?);
            }
            Element::Tuple(nested)
        }
        CORERING_ELEMENT_INT => element.integer.into(),
        CORERING_ELEMENT_UINT => element.magnitude.into(),
        CORERING_ELEMENT_NEGATIVE_UINT => Element::Int(-i128::from(element.magnitude)),
        CORERING_ELEMENT_DOUBLE => element.real.into(),
        CORERING_ELEMENT_BOOL => (element.integer != 0).into(),
        CORERING_ELEMENT_UUID => {
            Element::Uuid(bytes()?.try_into().map_err(|_| Failure::argument("a UUID must have 16 bytes"))?)
        }
    })
}

/// Appends the elements in preorder, and copies their bytes to `buffer`.
fn to_c(tuple: &[Element], buffer: &mut Buffer<'_>, out: &mut Vec<corering_element>) -> Result<(), Failure> {
    let of = |kind: corering_element_type| corering_element {
        kind: kind as u32,
        reserved: 0,
        data: std::ptr::null(),
        len: 0,
        integer: 0,
        magnitude: 0,
        real: 0.0,
    };
    for element in tuple {
        let mut copied = |kind, bytes: &[u8]| {
            let data = buffer.append(bytes).expect("the bytes are shorter than the packed tuple");
            corering_element { data, len: bytes.len(), ..of(kind) }
        };
        out.push(match element {
            Element::Null => of(CORERING_ELEMENT_NULL),
            Element::Bytes(bytes) => copied(CORERING_ELEMENT_BYTES, bytes),
            Element::Text(text) => copied(CORERING_ELEMENT_TEXT, text.as_bytes()),
            Element::Uuid(uuid) => copied(CORERING_ELEMENT_UUID, uuid),
            Element::Tuple(nested) => corering_element { len: nested.len(), ..of(CORERING_ELEMENT_TUPLE) },
            Element::Int(int) => match i64::try_from(*int) {
                Ok(integer) => corering_element { integer, ..of(CORERING_ELEMENT_INT) },
                Err(_) => {
                    let kind = if *int < 0 { CORERING_ELEMENT_NEGATIVE_UINT } else { CORERING_ELEMENT_UINT };
                    corering_element { magnitude: int.unsigned_abs() as u64, ..of(kind) }
                }
            },
            Element::Double(real) => corering_element { real: *real, ..of(CORERING_ELEMENT_DOUBLE) },
            Element::Bool(value) => corering_element { integer: (*value).into(), ..of(CORERING_ELEMENT_BOOL) },
            _ => return Err(Failure::argument("the tuple has an element that the C ABI has no type for")),
        });
        if let Element::Tuple(nested) = element {
            to_c(nested, buffer, out)?;
        }
    }
    Ok(())
}

/// Encodes a tuple as a key, in the format of FoundationDB's tuple layer. Packed tuples sort as the
/// tuples do element by element, and a tuple sorts before its extensions. `count` includes the
/// elements of nested tuples.
///
/// To scan the tuples that extend a prefix, pack it. Append the byte 0x00 for the lower bound, and
/// 0xff for the upper bound.
///
/// Owns: the caller keeps the elements and the buffer.
/// Writes: the key to `buffer`, all or none; its length to `len`, also if the buffer is too small.
/// Threads: any.
/// Status: OK; BUFFER_TOO_SMALL; INVALID_ARGUMENT, also for text that is not UTF-8 or nesting
///   beyond CORERING_TUPLE_DEPTH_MAX.
/// Safety: `elements` has `count` elements, each with its bytes; `buffer` has space for `capacity`
///   bytes; `len` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tuple_pack(
    elements: *const corering_element,
    count: usize,
    buffer: *mut c_void,
    capacity: usize,
    len: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let len = c.out(len).required("len")?;
        let (mut rest, buffer) = (c.array("elements", elements, count)?, c.buffer(buffer, capacity)?);
        let mut tuple = Vec::new();
        while !rest.is_empty() {
            tuple.push(from_c(c, &mut rest, 0)?);
        }
        let packed = tuple::pack(&tuple)?;
        len.set(packed.len());
        Ok(if buffer.put(&packed) { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL })
    })
}

/// Decodes a key that `corering_tuple_pack` produced. A tuple has at most `key_len` elements.
///
/// Owns: the caller keeps all memory. The `data` of the elements points into `buffer`.
/// Writes: the elements to `elements`, all or none; their number, including those of nested tuples,
///   to `count`, also if `capacity` is too small; their bytes to `buffer`.
/// Threads: any.
/// Status: OK; BUFFER_TOO_SMALL; INVALID_ARGUMENT, also if the key is not a packed tuple (the
///   message has the byte offset).
/// Safety: `key` has `key_len` bytes; `buffer` has space for `key_len` bytes and does not overlap
///   the key; `elements` has space for `capacity`; `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_tuple_unpack(
    key: *const c_void,
    key_len: usize,
    buffer: *mut c_void,
    elements: *mut corering_element,
    capacity: usize,
    count: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let count = c.out(count);
        let outs = c.outs("elements", elements, capacity)?;
        let count = count.required("count")?;
        let tuple = tuple::unpack(c.bytes("the key", key, key_len)?)?;
        let mut flat = Vec::new();
        to_c(&tuple, &mut c.buffer(buffer, key_len)?, &mut flat)?;
        count.set(flat.len());
        if flat.len() > outs.len() {
            return Ok(CORERING_BUFFER_TOO_SMALL);
        }
        flat.into_iter().enumerate().for_each(|(index, element)| outs.set(index, element));
        Ok(CORERING_OK)
    })
}
