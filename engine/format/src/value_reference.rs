//! A reference: what an SSTable holds in place of a large value that is in a value table.
//!
//! It is a put of [`Kind::REFERENCE`] with the value's expiry, and these bytes:
//!
//! ```text
//!  0           4
//!  | value len |
//! ```
//!
//! The key and the commit number identify the value. A reference names no file, so garbage
//! collection moves values without rewriting the keys.

use corering_base::ids::{Keyspace, Kind};

use super::block::{EntryRef, Op};

/// Plain values of this length or more are stored apart from their keys. A scan pays one disk read
/// for each, which is little beside their transfer.
pub const SEPARATED_LEN_MIN: usize = 16_000;

/// Whether the entry's value belongs in a value table. The engine's own records are short-lived, or
/// are read by cursors, which do not follow references.
#[inline]
pub fn is_separable(entry: &EntryRef<'_>) -> bool {
    matches!(entry.op, Op::Put { kind: Kind::BYTES, value, .. } if value.len() >= SEPARATED_LEN_MIN)
        && entry.keyspace < Keyspace::FIRST_INTERNAL
}

/// The bytes of the reference to a value.
pub fn encode(value: &[u8]) -> [u8; 4] {
    u32::try_from(value.len()).expect("a value is smaller than 4 GiB").to_le_bytes()
}

/// The length of the value that a stored value refers to. `None` if it is not a reference.
#[inline]
pub fn referenced_len(kind: Kind, bytes: &[u8]) -> Option<usize> {
    let bytes = bytes.try_into().ok().filter(|_| kind == Kind::REFERENCE)?;
    Some(u32::from_le_bytes(bytes) as usize)
}

/// Whether the version is a reference.
#[inline]
pub fn is_reference(op: &Op<'_>) -> bool {
    matches!(op, Op::Put { kind, value, .. } if referenced_len(*kind, value).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        assert_eq!((Kind::REFERENCE.0, encode(&[0; 0x01_0203])), (0xfe, [3, 2, 1, 0]));
        assert_eq!(referenced_len(Kind::REFERENCE, &[3, 2, 1, 0]), Some(0x01_0203));
        assert_eq!(referenced_len(Kind::BYTES, &[3, 2, 1, 0]), None);
        assert_eq!(referenced_len(Kind::REFERENCE, &[3, 2, 1]), None);
    }
}
