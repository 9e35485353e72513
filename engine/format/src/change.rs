//! The encoding of one put or delete, shared by log records and table blocks.
//!
//! ```text
//!  | flags | kind (1) | keyspace (2) | expiry (8) | key len (varint) | value len (varint) | key | value
//! ```
//!
//! The enclosing format decides where `flags` is stored. The flags say which fields are present:
//! kind, keyspace and expiry only if they are not zero, and no kind, expiry or value for a delete.
//! Most changes thus need two or three bytes besides key and value.

use corering_base::ids::{Expiry, Keyspace, Kind};

use super::block::Op;
use super::le::{VARINT_LEN_MAX, put_varint, split_varint, varint_len};

/// The change is a delete. Otherwise it is a put.
const DELETE: u8 = 1;
const HAS_KIND: u8 = 2;
const HAS_KEYSPACE: u8 = 4;
const HAS_EXPIRY: u8 = 8;
const FIELDS: u8 = HAS_KIND | HAS_KEYSPACE | HAS_EXPIRY;
const KNOWN_FLAGS: u8 = DELETE | FIELDS;

/// A length below this takes one byte.
const SHORT: u32 = 1 << 7;

/// Maximum bytes between the flags and the key.
pub const HEAD_LEN_MAX: usize = 1 + 2 + 8 + 2 * VARINT_LEN_MAX;

/// The header that precedes key and value.
#[derive(Clone, Copy)]
pub struct ChangeHeader {
    pub flags: u8,
    kind: u8,
    keyspace: u16,
    expiry: u64,
    key_len: u32,
    value_len: u32,
}

impl ChangeHeader {
    #[inline(always)]
    pub fn new(keyspace: Keyspace, key: &[u8], op: &Op<'_>) -> ChangeHeader {
        let (delete, kind, expiry) = match op {
            Op::Put { kind, expiry, .. } => (0, kind.0, expiry.0),
            Op::Delete => (DELETE, 0, 0),
        };
        let flag = |is_present, flag| if is_present { flag } else { 0 };
        let fields = flag(kind != 0, HAS_KIND) | flag(keyspace.0 != 0, HAS_KEYSPACE) | flag(expiry != 0, HAS_EXPIRY);
        let (key_len, value_len) = (key.len() as u32, op.value_len() as u32);
        ChangeHeader { flags: delete | fields, kind, keyspace: keyspace.0, expiry, key_len, value_len }
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Bytes between the flags and the key.
    #[inline(always)]
    pub fn encoded_len(&self) -> usize {
        let value_len = if self.has(DELETE) { 0 } else { varint_len(self.value_len) };
        let lens = varint_len(self.key_len) + value_len;
        if !self.has(FIELDS) {
            return lens;
        }
        usize::from(self.has(HAS_KIND))
            + 2 * usize::from(self.has(HAS_KEYSPACE))
            + 8 * usize::from(self.has(HAS_EXPIRY))
            + lens
    }

    /// Encodes the header, without its flags, at the front of `out`. Returns the rest of `out`.
    #[inline]
    pub fn put(self, out: &mut [u8]) -> &mut [u8] {
        if self.flags == 0 && (self.key_len | self.value_len) < SHORT {
            // The common case.
            return put(out, &[self.key_len as u8, self.value_len as u8]);
        }
        self.put_any(out)
    }

    #[inline(never)]
    fn put_any(self, out: &mut [u8]) -> &mut [u8] {
        let out = put_varint(self.put_fields(out), self.key_len);
        if self.has(DELETE) { out } else { put_varint(out, self.value_len) }
    }

    fn put_fields(self, mut out: &mut [u8]) -> &mut [u8] {
        if self.has(HAS_KIND) {
            out = put(out, &[self.kind]);
        }
        if self.has(HAS_KEYSPACE) {
            out = put(out, &self.keyspace.to_le_bytes());
        }
        if self.has(HAS_EXPIRY) {
            out = put(out, &self.expiry.to_le_bytes());
        }
        out
    }
}

/// Writes `bytes` to the front of `out`. Returns the rest of `out`.
#[inline]
pub fn put<'o>(out: &'o mut [u8], bytes: &[u8]) -> &'o mut [u8] {
    let (front, rest) = out.split_at_mut(bytes.len());
    front.copy_from_slice(bytes);
    rest
}

/// A decoded change and the remaining bytes.
type Split<'a> = (Keyspace, &'a [u8], Op<'a>, &'a [u8]);

/// Decodes the change with these flags from the front of `bytes`. `None` if it is truncated.
#[inline]
pub fn split(flags: u8, bytes: &[u8]) -> Option<Split<'_>> {
    if flags == 0
        && let Some(([key_len, value_len], rest)) = bytes.split_first_chunk()
        && u32::from(key_len | value_len) < SHORT
    {
        // The common case.
        let (key, rest) = rest.split_at_checked(usize::from(*key_len))?;
        let (value, rest) = rest.split_at_checked(usize::from(*value_len))?;
        return Some((Keyspace(0), key, Op::Put { kind: Kind(0), expiry: Expiry(0), value }, rest));
    }
    split_any(flags, bytes)
}

#[inline(never)]
fn split_any(flags: u8, bytes: &[u8]) -> Option<Split<'_>> {
    let (kind, keyspace, expiry, bytes) = split_fields(flags, bytes)?;
    let (key_len, bytes) = split_varint(bytes)?;
    if flags & DELETE != 0 {
        let (key, rest) = bytes.split_at_checked(key_len as usize)?;
        return Some((keyspace, key, Op::Delete, rest));
    }
    let (value_len, bytes) = split_varint(bytes)?;
    let (key, bytes) = bytes.split_at_checked(key_len as usize)?;
    let (value, rest) = bytes.split_at_checked(value_len as usize)?;
    Some((keyspace, key, Op::Put { kind, expiry, value }, rest))
}

fn split_fields(flags: u8, mut bytes: &[u8]) -> Option<(Kind, Keyspace, Expiry, &[u8])> {
    let (mut kind, mut keyspace, mut expiry) = ([0], [0; 2], [0; 8]);
    if flags & HAS_KIND != 0 {
        let (field, rest) = bytes.split_first_chunk()?;
        (kind, bytes) = (*field, rest);
    }
    if flags & HAS_KEYSPACE != 0 {
        let (field, rest) = bytes.split_first_chunk()?;
        (keyspace, bytes) = (*field, rest);
    }
    if flags & HAS_EXPIRY != 0 {
        let (field, rest) = bytes.split_first_chunk()?;
        (expiry, bytes) = (*field, rest);
    }
    let (keyspace, expiry) = (u16::from_le_bytes(keyspace), u64::from_le_bytes(expiry));
    are_flags_known(flags).then_some((Kind(kind[0]), Keyspace(keyspace), Expiry(expiry), bytes))
}

/// Whether this version knows all of these flags.
pub fn are_flags_known(flags: u8) -> bool {
    flags & !KNOWN_FLAGS == 0
}
