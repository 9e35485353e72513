//! Partial updates of large values, at a cost proportional to the part that changes.
//!
//! Guards: storing a value in pieces changes no result. If the key or the record would be too long
//! for pieces, the value is written in full.

use std::cell::OnceCell;

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::options::KEY_LEN_MAX;
use corering_base::value::{Value, ValueRef};
use corering_format::page::PAGE_KEY_TAIL;
use corering_lsm::collection::pieces::{PIECE, reassemble};
use corering_lsm::collection::recent::OpenCollection;
use corering_lsm::collection::{Bytes, pieces};
use corering_lsm::range::Range;
use elsa::FrozenBTreeMap;

use super::tx::{Tx, check_sizes};

/// Shorter values are written in full, which costs little more than one piece and its parent pages.
const PIECED_LEN_MIN: usize = 8 * PIECE;
/// Maximum overhead of a piece beyond its data and key, including its share of the parent pages.
const PIECE_OVERHEAD_MAX: usize = 256;
/// Upper bound on the pages from the top page down to a piece, even if each of them splits.
const PAGES_ABOVE_MAX: usize = 16;

/// Values that an operation has assembled from pieces. The map is allocated on first use.
pub(super) type AssembledValues = OnceCell<Box<FrozenBTreeMap<(Keyspace, Vec<u8>), Box<Value>>>>;

impl Tx<'_> {
    /// Overwrites a key's plain bytes with each part at its offset, and returns the new length. A
    /// shorter or missing value is padded with zeros. The key keeps its expiry and its owner.
    pub fn patch(&mut self, keyspace: Keyspace, key: &[u8], parts: &[(usize, &[u8])]) -> Result<usize> {
        let (old, kind, expiry) = match self.stored(keyspace, key)? {
            None => (Bytes::default(), Kind::BYTES, Expiry::NEVER),
            Some(stored @ ValueRef { kind: kind @ (Kind::BYTES | Kind::PIECES), expiry, .. }) => {
                (Bytes::of(self, keyspace, key, stored)?, kind, expiry)
            }
            Some(_) => return Err(Error::invalid("only plain byte values can be updated in part")),
        };
        let len = parts.iter().map(|(at, bytes)| at.saturating_add(bytes.len())).fold(old.len(), usize::max);
        check_sizes(key, len)?;
        let to_split = if kind == Kind::PIECES { 0 } else { old.len() };
        let touched: usize = parts.iter().map(|(_, bytes)| bytes.len() + 2 * PIECE).sum();
        if len < PIECED_LEN_MIN || !self.can_write_pieces(key, len.min(to_split + touched)) {
            let mut full_value = old.to_vec()?;
            parts.iter().for_each(|(at, bytes)| pieces::overwrite(&mut full_value, *at, bytes));
            return self.update(keyspace, key, &full_value, Kind::BYTES, expiry).map(|()| len);
        }
        let full_value = old.read(0..to_split)?.into_owned();
        let opened = match kind {
            Kind::PIECES => self.open_collection(keyspace, key, kind, pieces::TREES)?,
            _ => OpenCollection { expiry, ..OpenCollection::new(keyspace, key, Kind::PIECES, pieces::TREES) },
        };
        self.edit_opened(key, opened, |edit, _| {
            pieces::write(edit, 0, &full_value)?;
            parts.iter().try_for_each(|(at, bytes)| pieces::write(edit, *at, bytes))?;
            pieces::set_len(edit, len)
        })?;
        Ok(len)
    }

    /// Converts a value to the form in which its key's entry should be rewritten. A long value is
    /// split into pieces, so that the entry is small. If watches read the log, it needs the whole
    /// value instead.
    pub(super) fn prepare_metadata_change(&mut self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        let must_convert = self.stored(keyspace, key)?.is_some_and(|stored| match stored.kind {
            Kind::BYTES => stored.bytes.len() >= PIECED_LEN_MIN && self.can_write_pieces(key, stored.bytes.len()),
            Kind::PIECES => self.context.keeps_history,
            _ => false,
        });
        if must_convert {
            self.patch(keyspace, key, &[])?;
        }
        Ok(())
    }

    /// Whether `bytes` bytes can be written as pieces under this key.
    fn can_write_pieces(&self, key: &[u8], bytes: usize) -> bool {
        let pages = bytes / PIECE + PAGES_ABOVE_MAX;
        !self.context.keeps_history
            && key.len() + PAGE_KEY_TAIL <= KEY_LEN_MAX
            && self.has_capacity(pages * (PIECE + PIECE_OVERHEAD_MAX + 2 * key.len()))
    }

    /// Copies a value that is stored in pieces.
    pub(super) fn copy_pieces(&mut self, from: (Keyspace, &[u8]), to: (Keyspace, &[u8]), stored: &Value) -> Result<()> {
        match self.copy_collection(from, to, stored) {
            Err(Error::BatchTooLarge { .. }) => {
                let full_value = reassemble(self, from.0, from.1, stored.lend())?;
                self.put(to.0, to.1, &full_value.bytes, full_value.kind, full_value.expiry)
            }
            copied => copied,
        }
    }

    #[cold]
    pub(super) fn assemble(&self, keyspace: Keyspace, key: &[u8], stored: ValueRef<'_>) -> Result<ValueRef<'_>> {
        let (all, name) = (self.assembled.get_or_init(Box::default), (keyspace, key.to_vec()));
        Ok(match all.get(&name) {
            Some(cached) => cached.lend(),
            None => all.insert(name, Box::new(reassemble(self, keyspace, key, stored)?)).lend(),
        })
    }

    /// Like [`Tx::scan_stored`], but assembles values that are stored in pieces.
    pub fn scan(&self, range: impl Into<Range>, mut f: impl FnMut(&[u8], ValueRef<'_>) -> bool) -> Result<()> {
        let range = range.into();
        let (keyspace, mut outcome) = (range.keyspace, Ok(true));
        self.scan_stored(range, |key, stored| {
            outcome = match stored.kind {
                Kind::PIECES => reassemble(self, keyspace, key, stored).map(|full_value| f(key, full_value.lend())),
                _ => Ok(f(key, stored)),
            };
            matches!(outcome, Ok(true))
        })?;
        outcome.map(drop)
    }
}
