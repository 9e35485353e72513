//! Long values stored in fixed-size pieces, so that changing a few bytes rewrites only one piece
//! (docs/internals/collections.md).
//!
//! ```text
//!  tree 0:  | number of the piece: 4, big-endian | -> its bytes, without the zeros at their end
//!  tree 1:  | (no key) |                           -> | length of the value: 8, little-endian |
//! ```
//!
//! Guards: bytes that no piece covers are zero. A sparse bitmap therefore takes space only for its
//! set bits.

use std::borrow::Cow;
use std::ops::Range;

use corering_base::error::Result;
use corering_base::ids::{Keyspace, Kind};
use corering_base::options::VALUE_LEN_MAX;
use corering_base::value::{Value, ValueRef};

use super::{Collection, Edit, Pages, PagesOf, Tree, View};
use crate::merge::Direction;

/// Bytes of the value per piece; part of the format. Two pieces with their keys fill an SSTable
/// block.
pub const PIECE: usize = 1920;
pub const TREES: usize = 2;
const PIECES: usize = 0;
const LENGTH: usize = 1;

fn piece_key(number: usize) -> [u8; 4] {
    (number as u32).to_be_bytes()
}

/// Partial read access to a key's string value, whether it is stored whole or in pieces.
#[derive(Default)]
pub struct Bytes<'a> {
    stored: &'a [u8],
    pieces: Option<PagesOf<'a>>,
    len: usize,
}

impl<'a> Bytes<'a> {
    /// `stored` is the key's value in `view`.
    pub fn of(view: &'a dyn View, keyspace: Keyspace, key: &'a [u8], stored: ValueRef<'a>) -> Result<Bytes<'a>> {
        if stored.kind != Kind::PIECES {
            return Ok(Bytes { stored: stored.bytes, pieces: None, len: stored.bytes.len() });
        }
        let pages = PagesOf::new(view, keyspace, key, stored.bytes);
        let len = Collection::open(stored.bytes, &pages)?.tree(LENGTH)?.get(&[])?;
        let len = len.and_then(|len| usize::try_from(u64::from_le_bytes(len.try_into().ok()?)).ok());
        let len = len.filter(|len| *len <= VALUE_LEN_MAX).ok_or_else(|| pages.damaged("it has no length".into()))?;
        Ok(Bytes { stored: stored.bytes, pieces: Some(pages), len })
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Reads a byte range, clamped to the value's length.
    pub fn read(&self, range: Range<usize>) -> Result<Cow<'a, [u8]>> {
        let end = range.end.min(self.len);
        let range = range.start.min(end)..end;
        match &self.pieces {
            None => Ok(Cow::Borrowed(&self.stored[range])),
            Some(pages) => read_range(&Collection::open(self.stored, pages)?.tree(PIECES)?, range).map(Cow::Owned),
        }
    }

    pub fn to_vec(&self) -> Result<Vec<u8>> {
        self.read(0..self.len).map(Cow::into_owned)
    }
}

fn read_range(pieces: &Tree<'_>, range: Range<usize>) -> Result<Vec<u8>> {
    let mut out = vec![0; range.len()];
    let (first, _) = pieces.rank(&piece_key(range.start / PIECE))?;
    let piece_count = range.end.div_ceil(PIECE) - range.start / PIECE;
    pieces.walk(first..first + piece_count as u64, Direction::Forward, |name, piece| {
        let start = name.try_into().map_or(range.end, |name| u32::from_be_bytes(name) as usize * PIECE);
        let (from, to) = (start.max(range.start), (start + piece.len()).min(range.end));
        if from < to {
            out[from - range.start..to - range.start].copy_from_slice(&piece[from - start..to - start]);
        }
        start < range.end
    })?;
    Ok(out)
}

/// Reassembles a value that is stored in pieces.
#[cold]
pub fn reassemble(view: &dyn View, keyspace: Keyspace, key: &[u8], stored: ValueRef<'_>) -> Result<Value> {
    let bytes = Bytes::of(view, keyspace, key, stored)?.to_vec()?;
    Ok(Value { bytes, kind: Kind::BYTES, expiry: stored.expiry, version: stored.version })
}

/// Overwrites the value with `bytes`, starting at offset `at`.
pub fn write(edit: &mut Edit<'_>, mut at: usize, mut bytes: &[u8]) -> Result<()> {
    let mut piece = Vec::with_capacity(PIECE);
    while !bytes.is_empty() {
        let (name, within) = (piece_key(at / PIECE), at % PIECE);
        let (now, later) = bytes.split_at(bytes.len().min(PIECE - within));
        piece.clear();
        if now.len() < PIECE {
            piece.extend_from_slice(edit.tree(PIECES).get(&name)?.unwrap_or_default());
        }
        overwrite(&mut piece, within, now);
        match piece.iter().rposition(|byte| *byte != 0) {
            Some(last) => edit.put_if(PIECES, &name, &piece[..=last], |_| true)?,
            None => drop(edit.remove(PIECES, &name)?),
        }
        (at, bytes) = (at + now.len(), later);
    }
    Ok(())
}

pub fn set_len(edit: &mut Edit<'_>, len: usize) -> Result<()> {
    edit.put_if(LENGTH, &[], &(len as u64).to_le_bytes(), |_| true)
}

/// Overwrites `whole` with `bytes` at offset `at`, extending it with zeros if it is shorter.
pub fn overwrite(whole: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    whole.resize(whole.len().max(at + bytes.len()), 0);
    whole[at..at + bytes.len()].copy_from_slice(bytes);
}
