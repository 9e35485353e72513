//! Read access to collections, within a shard's operation or directly on the caller's thread.

use std::cell::{RefCell, RefMut};

use corering_base::error::{Error, Result};
use corering_base::ids::{Keyspace, ShardId};
use corering_base::value::ValueRef;
use corering_format::page::{Generation, PAGES, generation_of, page_key, set_number};

use super::Pages;
use crate::Scratch;

/// A consistent snapshot of the keys of one or more shards.
pub trait View {
    /// The value as stored; see [`Kind::PIECES`](crate::Kind::PIECES).
    fn value(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>>;
    /// Like [`View::value`], for an operation that reads many keys: the value takes memory only while
    /// `scratch` lives.
    #[doc(hidden)]
    fn value_in<'a>(&'a self, keyspace: Keyspace, key: &[u8], _scratch: &'a Scratch) -> Result<Option<ValueRef<'a>>> {
        self.value(keyspace, key)
    }
    fn shard_of(&self, key: &[u8]) -> ShardId;
    /// The wall-clock time that decides expiry, in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// Like [`View::now_ms`], but it stands still during an operation of several steps.
    #[doc(hidden)]
    fn issued_ms(&self) -> u64 {
        self.now_ms()
    }

    /// Declares that a part of the key's value, which was found alive, expires at this time.
    #[doc(hidden)]
    fn depend_on_expiry(&self, _key: &[u8], _unix_ms: u64) {}
}

/// The pages of one key's collection.
pub struct PagesOf<'a> {
    view: &'a dyn View,
    keyspace: Keyspace,
    key: &'a [u8],
    generation: Generation,
    /// The key of the last page read; empty before the first read.
    key_buffer: RefCell<Vec<u8>>,
}

impl<'a> PagesOf<'a> {
    /// `value` is the key's value.
    pub fn new(view: &'a dyn View, keyspace: Keyspace, key: &'a [u8], value: &[u8]) -> PagesOf<'a> {
        PagesOf::with_generation(view, keyspace, key, generation_of(value).unwrap_or_default())
    }

    pub fn with_generation(
        view: &'a dyn View,
        keyspace: Keyspace,
        key: &'a [u8],
        generation: Generation,
    ) -> PagesOf<'a> {
        PagesOf { view, keyspace, key, generation, key_buffer: RefCell::default() }
    }

    #[inline]
    fn key_of(&self, number: u64) -> RefMut<'_, Vec<u8>> {
        let mut key = self.key_buffer.borrow_mut();
        if key.is_empty() {
            *key = page_key(self.keyspace, self.key, self.generation, number);
        } else {
            set_number(&mut key, number);
        }
        key
    }
}

impl Pages for PagesOf<'_> {
    fn page(&self, number: u64) -> Result<Option<&[u8]>> {
        Ok(self.view.value(PAGES, &self.key_of(number))?.map(|value| value.bytes))
    }

    fn page_in<'a>(&'a self, number: u64, scratch: &'a Scratch) -> Result<Option<&'a [u8]>> {
        Ok(self.view.value_in(PAGES, &self.key_of(number), scratch)?.map(|value| value.bytes))
    }

    fn damaged(&self, what: String) -> Error {
        let dir = corering_base::layout::ShardPaths::of(self.view.shard_of(self.key)).dir;
        Error::corrupt(dir, 0, format!("the collection under {}: {what}", self.key.escape_ascii()))
    }
}
