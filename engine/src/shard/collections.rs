//! Collections in a step: read with its own writes, changed by its record.
//!
//! Guards: what a change leaves is written before the next one begins, so that the step's other reads see it. What is kept for the next change of
//! the same collection only saves reading its pages again.

use super::tx::{Tx, check_sizes};
use crate::collection::recent::Opened;
use crate::collection::{Collection, Edit, Held, Pages, PagesOf, View};
use crate::error::{Error, Result};
use crate::format::block::Op;
use crate::format::damage::Damage;
use crate::format::page::{PAGE_KEY_TAIL, PAGES, page_key, set_number};
use crate::format::record::OpRef;
use crate::ids::{CommitTs, Expiry, Keyspace, Kind, ShardId};
use crate::options::KEY_LEN_MAX;
use crate::value::{Value, ValueRef};

/// What a change leaves of a collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum After {
    /// As it was.
    Same,
    Changed,
    /// It has no entry any more, and so is no more.
    Gone,
}

impl View for Tx<'_> {
    fn value(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>> {
        self.stored(keyspace, key)
    }

    fn shard_of(&self, key: &[u8]) -> ShardId {
        Tx::shard_of(self, key)
    }

    fn now_ms(&self) -> u64 {
        Tx::now_ms(self)
    }
}

impl Tx<'_> {
    /// Change a key's collection, which is of this kind, or make one of so many trees. It stays whose it is, and keeps its expiry.
    pub fn edit<T, E: From<Error>>(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        kind: Kind,
        trees: usize,
        f: impl FnOnce(&mut Edit<'_>) -> std::result::Result<T, E>,
    ) -> std::result::Result<(T, After), E> {
        debug_assert!(kind >= Kind::FIRST_COLLECTION);
        let opened = self.open_collection(keyspace, key, kind, trees)?;
        debug_assert!(opened.kind == kind, "the caller has looked");
        self.edit_opened(key, opened, f)
    }

    /// Change a collection, and write it under its key.
    #[inline]
    pub(super) fn edit_opened<T, E: From<Error>>(
        &mut self,
        key: &[u8],
        mut opened: Opened,
        f: impl FnOnce(&mut Edit<'_>) -> std::result::Result<T, E>,
    ) -> std::result::Result<(T, After), E> {
        let keyspace = opened.keyspace;
        let (done, is_changed) = {
            let held = opened.held.begin(self.fresh_generation());
            let pages = PagesOf::of(self, keyspace, key, held.generation());
            let mut edit = Edit::new(held, &pages);
            let done = f(&mut edit)?;
            let is_changed = edit.is_changed();
            opened.held = edit.finish();
            (done, is_changed)
        };
        let after = if is_changed { self.write_held(key, &mut opened)? } else { After::Same };
        if after != After::Gone && opened.version != CommitTs::ZERO && opened.held.is_written() {
            self.opened = Some(opened);
        }
        Ok((done, after))
    }

    /// The collection as the step finds it.
    pub(super) fn open_collection(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        kind: Kind,
        trees: usize,
    ) -> Result<Opened> {
        if let Some(opened) = self.opened.take_if(|opened| opened.is(keyspace, key)) {
            return Ok(opened);
        }
        let Some(value) = self.stored(keyspace, key)? else { return Ok(Opened::new(keyspace, key, kind, trees)) };
        let ValueRef { bytes, kind, expiry, version } = value;
        if let Some(opened) = self.part(key)?.recent.borrow_mut().take(keyspace, key, version) {
            return Ok(Opened { kind, expiry, version, ..opened });
        }
        let damaged = |damage: Damage| PagesOf::new(self, keyspace, key, bytes).damaged(damage.what);
        let held = Held::open(bytes).map_err(damaged)?;
        Ok(Opened { keyspace, key: key.to_vec(), kind, expiry, version, held })
    }

    /// What kind of value a key has.
    pub fn kind(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Kind>> {
        match &self.opened {
            Some(opened) if opened.is(keyspace, key) => Ok(Some(opened.kind)),
            _ => Ok(self.stored(keyspace, key)?.map(|value| value.kind)),
        }
    }

    /// Write what a change has left of a collection, under this key.
    fn write_held(&mut self, key: &[u8], opened: &mut Opened) -> Result<After> {
        let Opened { keyspace, kind, expiry, ref mut held, .. } = *opened;
        let value = held.value();
        self.check_held(keyspace, key, value.as_deref(), held)?;
        let at = self.place(key)?;
        let mut place = Vec::new();
        for (number, page) in held.changed() {
            if place.is_empty() {
                place = page_key(keyspace, key, held.generation(), number);
            }
            set_number(&mut place, number);
            let put = |value| Op::Put { value, kind: Kind::BYTES, expiry: Expiry::NEVER };
            self.write_at(at, OpRef { keyspace: PAGES, key: &place, change: page.map_or(Op::Delete, put) });
        }
        held.written();
        opened.version = CommitTs::MAX;
        match value {
            Some(value) => {
                if self.parts[at].ephemerals.is_empty() && !self.says_owners() && expiry.is_never() {
                    self.write_at(at, OpRef { keyspace, key, change: Op::Put { value: &value, kind, expiry } });
                } else {
                    self.update(keyspace, key, &value, kind, expiry)?;
                }
                Ok(After::Changed)
            }
            None => {
                self.delete(keyspace, key)?;
                Ok(After::Gone)
            }
        }
    }

    /// Whether all of it can be written: a part of it must not be.
    fn check_held(&self, keyspace: Keyspace, key: &[u8], value: Option<&[u8]>, held: &Held) -> Result<()> {
        self.check_writable(keyspace)?;
        let value_len = value.map_or(0, <[u8]>::len);
        check_sizes(key, value_len)?;
        let pages = held.changed().map(|(number, page)| (number, page.map_or(0, <[u8]>::len)));
        let mut bytes = 0;
        for (_, page_len) in pages.clone() {
            if key.len() + PAGE_KEY_TAIL > KEY_LEN_MAX {
                return Err(Error::KeyTooLarge { len: key.len() as u64, max: (KEY_LEN_MAX - PAGE_KEY_TAIL) as u64 });
            }
            check_sizes(key, page_len)?;
            bytes += key.len() + PAGE_KEY_TAIL + page_len;
        }
        if self.has_room(key.len() + value_len + bytes) {
            return Ok(());
        }
        // Some of it replaces what the step wrote before.
        let place = |number| page_key(keyspace, key, held.generation(), number);
        let places: Vec<_> = pages.map(|(number, page_len)| (place(number), page_len)).collect();
        let pages = places.iter().map(|(place, page_len)| (PAGES, &place[..], *page_len));
        self.check_room(std::iter::once((keyspace, key, value_len)).chain(pages))
    }

    /// Give `to` what `from` has, with another expiry if one is given. A collection's pages are copied, too.
    pub fn copy(&mut self, from: (Keyspace, &[u8]), to: (Keyspace, &[u8])) -> Result<bool> {
        let Some(value) = self.stored(from.0, from.1)?.map(ValueRef::to_value) else { return Ok(false) };
        match value.kind {
            Kind::PIECES => self.copy_pieces(from, to, &value)?,
            kind if kind < Kind::FIRST_COLLECTION => self.put(to.0, to.1, &value.bytes, kind, value.expiry)?,
            _ => self.copy_collection(from, to, &value)?,
        }
        Ok(true)
    }

    pub(super) fn copy_collection(
        &mut self,
        from: (Keyspace, &[u8]),
        to: (Keyspace, &[u8]),
        value: &Value,
    ) -> Result<()> {
        let held = {
            let pages = PagesOf::new(self, from.0, from.1, &value.bytes);
            Edit::of(&Collection::open(&value.bytes, &pages)?).copied(self.fresh_generation())?
        };
        self.check_held(to.0, to.1, held.value().as_deref(), &held)?;
        // Whatever was there before and whose it was.
        self.delete(to.0, to.1)?;
        let (kind, expiry, version) = (value.kind, value.expiry, CommitTs::ZERO);
        let mut copy = Opened { keyspace: to.0, key: Vec::new(), kind, expiry, version, held };
        self.write_held(to.1, &mut copy).map(drop)
    }
}
