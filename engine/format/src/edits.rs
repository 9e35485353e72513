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
const CUT: u8 = 5;
const _: () = assert!(TREES_MAX == 2, "one bit identifies the tree");

/// Buffer capacity retained between edits.
const KEPT_MAX: usize = 64 << 10;

/// One operation on one tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Act<'a> {
    Put { key: &'a [u8], value: &'a [u8] },
    Remove { key: &'a [u8] },
    Insert { place: u64, value: &'a [u8] },
    Replace { place: u64, value: &'a [u8] },
    Cut { places: Range<u64> },
}

/// Encodes operations. Keys share suffixes, because a sorted set names a member three times for one
/// new score.
#[derive(Default)]
pub struct Acts {
    bytes: Vec<u8>,
    /// The last key that shared no suffix. All later keys end with it.
    stem: Vec<u8>,
}

impl Acts {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Resets for the next edit, and frees the memory of a long one.
    pub fn clear(&mut self) {
        for bytes in [&mut self.bytes, &mut self.stem] {
            bytes.clear();
            bytes.shrink_to(KEPT_MAX);
        }
    }

    #[inline]
    pub fn push(&mut self, tree: usize, act: Act<'_>) {
        let what = match act {
            Act::Put { .. } => PUT,
            Act::Remove { .. } => REMOVE,
            Act::Insert { .. } => INSERT,
            Act::Replace { .. } => REPLACE,
            Act::Cut { .. } => CUT,
        };
        self.bytes.push(what << 1 | tree as u8);
        match act {
            Act::Put { key, value } => {
                self.push_key(key);
                self.push_bytes(value);
            }
            Act::Remove { key } => self.push_key(key),
            Act::Insert { place, value } | Act::Replace { place, value } => {
                self.push_number(place);
                self.push_bytes(value);
            }
            Act::Cut { places } => {
                self.push_number(places.start);
                self.push_number(places.end - places.start);
            }
        }
    }

    fn push_key(&mut self, key: &[u8]) {
        let shared = if key.ends_with(&self.stem) { self.stem.len() } else { 0 };
        self.push_bytes(&key[..key.len() - shared]);
        self.push_number(shared as u64);
        if shared == 0 {
            key.clone_into(&mut self.stem);
        }
    }

    fn push_bytes(&mut self, bytes: &[u8]) {
        self.push_number(bytes.len() as u64);
        self.bytes.extend_from_slice(bytes);
    }

    fn push_number(&mut self, number: u64) {
        varint_bytes(number, |byte| self.bytes.push(byte));
    }
}

/// Decodes the operations of one edit.
pub struct ActReader<'a> {
    rest: &'a [u8],
    len: usize,
    key: Vec<u8>,
}

impl<'a> ActReader<'a> {
    pub fn new(bytes: &'a [u8]) -> ActReader<'a> {
        ActReader { rest: bytes, len: bytes.len(), key: Vec::new() }
    }

    /// The next operation and its tree; `None` after the last.
    pub fn read(&mut self) -> Result<Option<(usize, Act<'_>)>, Damage> {
        let at = self.len - self.rest.len();
        let Some(first) = self.rest.split_off_first() else { return Ok(None) };
        let act = self.act(first >> 1).ok_or_else(|| Damage::new(at, "an edit contains an invalid operation"))?;
        Ok(Some((usize::from(first & 1), act)))
    }

    fn act(&mut self, what: u8) -> Option<Act<'_>> {
        Some(match what {
            PUT => {
                self.read_key()?;
                let value = self.bytes()?;
                Act::Put { key: &self.key, value }
            }
            REMOVE => {
                self.read_key()?;
                Act::Remove { key: &self.key }
            }
            INSERT => Act::Insert { place: self.number()?, value: self.bytes()? },
            REPLACE => Act::Replace { place: self.number()?, value: self.bytes()? },
            CUT => {
                let start = self.number()?;
                Act::Cut { places: start..start.checked_add(self.number()?)? }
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

    fn written(all: &[(usize, Act<'_>)]) -> Vec<u8> {
        let mut acts = Acts::default();
        all.iter().for_each(|(tree, act)| acts.push(*tree, act.clone()));
        let mut reader = ActReader::new(acts.bytes());
        all.iter().for_each(|act| assert_eq!(reader.read().unwrap().as_ref(), Some(act)));
        assert_eq!(reader.read(), Ok(None));
        acts.bytes
    }

    #[test]
    fn golden_bytes() {
        let bytes = written(&[
            (0, Act::Put { key: b"ada", value: b"7" }),
            (1, Act::Remove { key: b"5ada" }),
            (0, Act::Insert { place: 300, value: b"x" }),
            (1, Act::Replace { place: 0, value: b"" }),
            (0, Act::Cut { places: 2..5 }),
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
    fn what_is_cut_short_unknown_or_too_large_is_refused() {
        let too_large = [&[10][..], &[0xff; 9], &[2, 0]].concat();
        for bytes in [&[2, 3, b'a'][..], &[12], &[0], &[4, 0, 1], &too_large] {
            assert!(ActReader::new(bytes).read().is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn acts_are_read_as_written(
            all in prop::collection::vec((0..5, 0..TREES_MAX, prop::collection::vec(0u8..2, 0..6), any::<u64>()), 0..12),
        ) {
            let acts = all.iter().map(|(what, tree, bytes, number)| {
                (*tree, match what {
                    0 => Act::Put { key: bytes, value: bytes },
                    1 => Act::Remove { key: bytes },
                    2 => Act::Insert { place: *number, value: bytes },
                    3 => Act::Replace { place: *number, value: bytes },
                    _ => Act::Cut { places: number / 3..*number },
                })
            });
            written(&acts.collect::<Vec<_>>());
        }

        #[test]
        fn any_bytes_end_or_are_refused(bytes in prop::collection::vec(prop_oneof![0u8..12, any::<u8>()], 0..60)) {
            let (mut reader, mut acts) = (ActReader::new(&bytes), 0);
            while let Ok(Some(_)) = reader.read() {
                acts += 1;
                prop_assert!(3 * acts <= bytes.len() && reader.key.len() <= bytes.len());
            }
        }
    }
}
