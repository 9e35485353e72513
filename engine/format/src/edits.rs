//! Edits of a large collection: logical log records that replace the changed pages in the
//! write-ahead log (docs/internals/collections.md).
//!
//! ```text
//!  key (0xff04):  like a page key (page.rs); its number counts the collection's edits from 1
//!  value:         | op ...
//!  an op:         0
//!                 | opcode: 7 bits, tree: the lowest | its fields ...
//!
//!  opcode  1 put           | key | bytes |      a key:    | bytes | shared |, followed by the last `shared` bytes of the previous key
//!          2 remove        | key |              bytes:    | length | data |
//!          3 insert        | rank | bytes |     a number: a varint of seven bits per byte, lowest first; the top bit marks a continuation
//!          4 replace       | rank | bytes |
//!          5 remove range  | rank | count |
//! ```
//!
//! Guards: an operation identifies entries by key or by rank, never by page. Its meaning therefore
//! does not depend on how pages are split.

use std::ops::Range;

use corering_base::ids::Keyspace;

use super::damage::Damage;
use super::le::{split_wide_varint, varint_bytes};
use super::page::TREES_MAX;

pub const EDITS: Keyspace = Keyspace(0xff04);

const PUT: u8 = 1;
const REMOVE: u8 = 2;
const INSERT: u8 = 3;
const REPLACE: u8 = 4;
const REMOVE_RANGE: u8 = 5;
const _: () = assert!(TREES_MAX == 2, "one bit identifies the tree");

/// Buffer capacity retained between edits.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// One operation on one tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EditOp<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    Remove { key: &'a [u8] },
    Insert { rank: u64, value: &'a [u8] },
    Replace { rank: u64, value: &'a [u8] },
    RemoveRange { ranks: Range<u64> },
}

/// Encodes operations. Keys share suffixes, because a sorted set names a member three times for one
/// new score.
#[derive(Default)]
pub struct EditOpWriter {
    bytes: Vec<u8>,
    /// The last key that shared no suffix. All later keys end with it.
    suffix: Vec<u8>,
}

impl EditOpWriter {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Resets for the next edit, and frees the memory of a long one.
    #[inline]
    pub fn clear(&mut self) {
        for bytes in [&mut self.bytes, &mut self.suffix] {
            bytes.clear();
            bytes.shrink_to(RETAINED_BYTES_MAX);
        }
    }

    #[inline]
    pub fn push(&mut self, tree: usize, op: EditOp<'_>) {
        let opcode = match op {
            EditOp::Put { .. } => PUT,
            EditOp::Remove { .. } => REMOVE,
            EditOp::Insert { .. } => INSERT,
            EditOp::Replace { .. } => REPLACE,
            EditOp::RemoveRange { .. } => REMOVE_RANGE,
        };
        self.bytes.push(opcode << 1 | tree as u8);
        match op {
            EditOp::Put { key, value } => {
                self.push_key(key);
                self.push_bytes(value);
            }
            EditOp::Remove { key } => self.push_key(key),
            EditOp::Insert { rank, value } | EditOp::Replace { rank, value } => {
                self.push_number(rank);
                self.push_bytes(value);
            }
            EditOp::RemoveRange { ranks } => {
                self.push_number(ranks.start);
                self.push_number(ranks.end - ranks.start);
            }
        }
    }

    fn push_key(&mut self, key: &[u8]) {
        let shared = if key.ends_with(&self.suffix) { self.suffix.len() } else { 0 };
        self.push_bytes(&key[..key.len() - shared]);
        self.push_number(shared as u64);
        if shared == 0 {
            key.clone_into(&mut self.suffix);
        }
    }

    #[inline]
    fn push_bytes(&mut self, bytes: &[u8]) {
        self.push_number(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    #[inline]
    fn push_number(&mut self, number: u64) {
        varint_bytes(number, |byte| self.bytes.push(byte));
    }
}

/// Decodes the operations of one edit.
pub struct EditOpReader<'a> {
    rest: &'a [u8],
    len: usize,
    key: Vec<u8>,
}

impl<'a> EditOpReader<'a> {
    pub fn new(bytes: &'a [u8]) -> EditOpReader<'a> {
        EditOpReader { rest: bytes, len: bytes.len(), key: Vec::new() }
    }

    /// The next operation and its tree; `None` after the last.
    pub fn read(&mut self) -> Result<Option<(usize, EditOp<'_>)>, Damage> {
        let at = self.len - self.rest.len();
        let Some(first) = self.rest.split_off_first() else { return Ok(None) };
        let op = self.read_op(first >> 1).ok_or_else(|| Damage::new(at, "an edit contains an invalid operation"))?;
        Ok(Some((usize::from(first & 1), op)))
    }

    fn read_op(&mut self, opcode: u8) -> Option<EditOp<'_>> {
        Some(match opcode {
            PUT => {
                self.read_key()?;
                let value = self.bytes()?;
                EditOp::Put { key: &self.key, value }
            }
            REMOVE => {
                self.read_key()?;
                EditOp::Remove { key: &self.key }
            }
            INSERT => EditOp::Insert { rank: self.number()?, value: self.bytes()? },
            REPLACE => EditOp::Replace { rank: self.number()?, value: self.bytes()? },
            REMOVE_RANGE => {
                let start = self.number()?;
                EditOp::RemoveRange { ranks: start..start.checked_add(self.number()?)? }
            }
            _ => return None,
        })
    }

    fn read_key(&mut self) -> Option<()> {
        let front = self.bytes()?;
        let shared = usize::try_from(self.number()?).ok()?;
        let replaced = self.key.len().checked_sub(shared)?;
        self.key.splice(..replaced, front.iter().copied());
        Some(())
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        self.rest.split_off(..len)
    }

    fn number(&mut self) -> Option<u64> {
        let (number, rest) = split_wide_varint(self.rest)?;
        self.rest = rest;
        Some(number)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(all: &[(usize, EditOp<'_>)]) -> Vec<u8> {
        let mut ops = EditOpWriter::default();
        all.iter().for_each(|(tree, op)| ops.push(*tree, op.clone()));
        let mut reader = EditOpReader::new(ops.bytes());
        all.iter().for_each(|op| assert_eq!(reader.read().unwrap().as_ref(), Some(op)));
        assert_eq!(reader.read(), Ok(None));
        ops.bytes
    }

    #[test]
    fn golden_bytes() {
        let bytes = written(&[
            (0, EditOp::Put { key: b"ada", value: b"7" }),
            (1, EditOp::Remove { key: b"5ada" }),
            (0, EditOp::Insert { rank: 300, value: b"x" }),
            (1, EditOp::Replace { rank: 0, value: b"" }),
            (0, EditOp::RemoveRange { ranks: 2..5 }),
        ]);
        let expected: &[u8] = &[
            2, 3, b'a', b'd', b'a', 0, 1, b'7', // put
            5, 1, b'5', 3, // remove
            6, 0xac, 2, 1, b'x', // insert
            9, 0, 0, // replace
            10, 2, 3, // remove range
        ];
        assert_eq!(bytes, expected);
    }

    #[test]
    fn truncated_unknown_and_oversized_ops_are_rejected() {
        let too_large = [&[10][..], &[0xff; 9], &[2, 0]].concat();
        for bytes in [&[2, 3, b'a'][..], &[12], &[0], &[4, 0, 1], &too_large] {
            assert!(EditOpReader::new(bytes).read().is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn ops_round_trip(
            all in prop::collection::vec((0..5, 0..TREES_MAX, prop::collection::vec(0u8..2, 0..6), any::<u64>()), 0..12),
        ) {
            let ops = all.iter().map(|(opcode, tree, bytes, number)| {
                (*tree, match opcode {
                    0 => EditOp::Put { key: bytes, value: bytes },
                    1 => EditOp::Remove { key: bytes },
                    2 => EditOp::Insert { rank: *number, value: bytes },
                    3 => EditOp::Replace { rank: *number, value: bytes },
                    _ => EditOp::RemoveRange { ranks: number / 3..*number },
                })
            });
            written(&ops.collect::<Vec<_>>());
        }

        #[test]
        fn random_bytes_terminate_or_are_rejected(bytes in prop::collection::vec(prop_oneof![0u8..12, any::<u8>()], 0..60)) {
            let (mut reader, mut ops) = (EditOpReader::new(&bytes), 0);
            while let Ok(Some(_)) = reader.read() {
                ops += 1;
                prop_assert!(3 * ops <= bytes.len() && reader.key.len() <= bytes.len());
            }
        }
    }
}
