//! Where collections are read: in a step of a shard, or in place.

use std::cell::RefCell;

use corering_base::error::{Error, Result};
use corering_base::ids::{Keyspace, ShardId};
use corering_base::value::ValueRef;
use corering_format::page::{Generation, PAGES, generation_of, page_key, set_number};

use super::Pages;

/// Keys of one shard, or of several, all of one moment.
pub trait View {
    /// As it is stored: see [`Kind::PIECES`](corering_engine::Kind::PIECES).
    fn value(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<ValueRef<'_>>>;
    fn shard_of(&self, key: &[u8]) -> ShardId;
    /// Wall-clock milliseconds since 1970 by which it judges expiries.
    fn now_ms(&self) -> u64;
}

/// The pages of one key's collection.
pub struct PagesOf<'a> {
    view: &'a dyn View,
    keyspace: Keyspace,
    key: &'a [u8],
    generation: Generation,
    /// The key of the page that was asked for last; empty before the first.
    asked: RefCell<Vec<u8>>,
}

impl<'a> PagesOf<'a> {
    /// `value` is that of the key.
    pub fn new(view: &'a dyn View, keyspace: Keyspace, key: &'a [u8], value: &[u8]) -> PagesOf<'a> {
        PagesOf::of(view, keyspace, key, generation_of(value).unwrap_or_default())
    }

    pub fn of(view: &'a dyn View, keyspace: Keyspace, key: &'a [u8], generation: Generation) -> PagesOf<'a> {
        PagesOf { view, keyspace, key, generation, asked: RefCell::default() }
    }
}

impl Pages for PagesOf<'_> {
    fn page(&self, number: u64) -> Result<Option<&[u8]>> {
        let mut key = self.asked.borrow_mut();
        if key.is_empty() {
            *key = page_key(self.keyspace, self.key, self.generation, number);
        } else {
            set_number(&mut key, number);
        }
        Ok(self.view.value(PAGES, &key)?.map(|value| value.bytes))
    }

    fn damaged(&self, what: String) -> Error {
        let place = corering_base::layout::ShardPaths::of(self.view.shard_of(self.key)).dir;
        Error::corrupt(place, 0, format!("the collection under {}: {what}", self.key.escape_ascii()))
    }
}
