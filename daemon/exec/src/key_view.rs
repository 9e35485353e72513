//! A read-only view of a key: its value, of any type, and its collection.

use corering_engine::{Bytes, Collection, Edit, Keyspace, Kind, PagesOf, Scratch, ValueRef, View};

use super::errors::CommandError;
use super::fields::{self, Budget};

/// A Redis collection type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CollectionType {
    pub kind: Kind,
    pub name: &'static str,
    /// The type's letter in `notify-keyspace-events`.
    pub class: char,
    pub trees: usize,
}

const fn collection_type_at(n: u8, name: &'static str, class: char, trees: usize) -> CollectionType {
    CollectionType { kind: Kind(Kind::FIRST_COLLECTION.0 + n), name, class, trees }
}

/// Fields and their values. The type numbers are stored on disk.
pub const HASH: CollectionType = collection_type_at(0, "hash", 'h', 1);

/// Elements, without keys.
pub const LIST: CollectionType = collection_type_at(1, "list", 'l', 1);

/// Members, without values.
pub const SET: CollectionType = collection_type_at(2, "set", 's', 1);

/// Members with their scores, and scores with their members.
pub const SORTED_SET: CollectionType = collection_type_at(3, "zset", 'z', 2);

/// Entries, and the stream's metadata.
pub const STREAM: CollectionType = collection_type_at(4, "stream", 't', 2);

pub const COLLECTION_TYPES: [CollectionType; 5] = [HASH, LIST, SET, SORTED_SET, STREAM];

/// A read-only view of a key and its collection.
pub struct KeyView<'a> {
    /// The value in its stored form. Use [`KeyView::string`] to read a string.
    pub value: Option<ValueRef<'a>>,
    view: &'a dyn View,
    keyspace: Keyspace,
    key: &'a [u8],
}

impl<'a> KeyView<'a> {
    pub fn new(view: &'a dyn View, keyspace: Keyspace, key: &'a [u8]) -> corering_engine::Result<KeyView<'a>> {
        Ok(KeyView { value: view.value(keyspace, key)?, view, keyspace, key })
    }

    /// Like [`KeyView::new`], within an operation that may read many keys.
    pub fn new_in(
        view: &'a dyn View,
        keyspace: Keyspace,
        key: &'a [u8],
        scratch: &'a Scratch,
    ) -> corering_engine::Result<KeyView<'a>> {
        Ok(KeyView { value: view.value_in(keyspace, key, scratch)?, view, keyspace, key })
    }

    /// The string. Empty if the key does not exist.
    pub fn string(&self) -> Result<Bytes<'a>, CommandError> {
        match self.value {
            None => Ok(Bytes::default()),
            Some(value @ ValueRef { kind: Kind::BYTES | Kind::PIECES, .. }) => {
                Ok(Bytes::of(self.view, self.keyspace, self.key, value)?)
            }
            Some(_) => Err(CommandError::WRONG_TYPE),
        }
    }

    /// Calls `f` with the value, including the complete bytes of a string.
    pub fn with_full_value<T>(&self, f: impl FnOnce(Option<ValueRef<'_>>) -> T) -> Result<T, CommandError> {
        Ok(match self.value {
            Some(value) if value.kind == Kind::PIECES => {
                f(Some(ValueRef { bytes: &self.string()?.to_vec()?, kind: Kind::BYTES, ..value }))
            }
            value => f(value),
        })
    }

    /// `None` if the key holds a string or does not exist.
    pub fn collection_type(&self) -> Option<CollectionType> {
        let kind = self.value?.kind;
        COLLECTION_TYPES.into_iter().find(|value_type| value_type.kind == kind)
    }

    /// Whether the key holds a value of another type.
    pub fn has_other_type(&self, value_type: CollectionType) -> bool {
        self.value.is_some_and(|value| value.kind != value_type.kind)
    }

    /// Calls `f` with the collection, which is empty if the key does not exist. For a hash, this
    /// takes time for each expired field that is still stored. Commands on single fields use
    /// [`KeyView::with_fields`] instead.
    pub fn with_collection<T>(
        &self,
        value_type: CollectionType,
        f: impl FnOnce(&Collection<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        self.with_stored(value_type, |collection| {
            if value_type != HASH || !self.has_expired_fields(collection)? {
                return f(collection);
            }
            let mut hash = Edit::of(collection);
            fields::remove_expired(&mut hash, self.view.issued_ms(), Budget::UNLIMITED)?;
            hash.look(f)
        })
    }

    /// Calls `f` with the hash, after hiding those named fields that have expired. `f` must read no
    /// other field.
    pub fn with_fields<'f, T>(
        &self,
        names: impl IntoIterator<Item = &'f [u8]>,
        f: impl FnOnce(&Collection<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        self.with_stored(HASH, |stored| {
            if !self.has_expired_fields(stored)? {
                return f(stored);
            }
            let mut hash = Edit::of(stored);
            fields::remove_if_expired(&mut hash, names, self.view.issued_ms())?;
            hash.look(f)
        })
    }

    /// Calls `f` with the collection as stored. A hash may contain expired fields.
    #[inline]
    pub fn with_stored<T>(
        &self,
        value_type: CollectionType,
        f: impl FnOnce(&Collection<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let Some(value) = self.value else {
            return f(&Collection::empty(&PagesOf::new(self.view, self.keyspace, self.key, &[])));
        };
        if value.kind != value_type.kind {
            return Err(CommandError::WRONG_TYPE);
        }
        let pages = PagesOf::new(self.view, self.keyspace, self.key, value.bytes);
        f(&Collection::open(value.bytes, &pages)?)
    }

    /// How many fields of the hash have not expired.
    pub fn field_count(&self) -> Result<u64, CommandError> {
        self.with_stored(HASH, |hash| {
            if let Some(first_ms) = fields::first_expiry(hash)?.filter(|ms| *ms > self.view.issued_ms()) {
                self.view.depend_on_expiry(self.key, first_ms);
            }
            Ok(hash.tree(0)?.len().saturating_sub(fields::expired_count(hash, self.view.issued_ms())?))
        })
    }

    pub fn now_ms(&self) -> u64 {
        self.view.now_ms()
    }

    fn has_expired_fields(&self, hash: &Collection<'_>) -> corering_engine::Result<bool> {
        let Some(first_ms) = fields::first_expiry(hash)? else { return Ok(false) };
        self.view.depend_on_expiry(self.key, first_ms);
        Ok(first_ms <= self.view.issued_ms())
    }

    /// The earliest expiry time of a hash's fields. It may be in the past.
    pub fn first_field_expiry(&self) -> corering_engine::Result<Option<u64>> {
        let Some(value) = self.value.filter(|value| value.kind == HASH.kind) else { return Ok(None) };
        let pages = PagesOf::new(self.view, self.keyspace, self.key, value.bytes);
        fields::first_expiry(&Collection::open(value.bytes, &pages)?)
    }
}

/// The name that TYPE reports for a kind of value.
pub fn type_name(kind: Kind) -> &'static str {
    match kind {
        Kind::BYTES | Kind::PIECES => "string",
        _ => COLLECTION_TYPES
            .iter()
            .find(|value_type| value_type.kind == kind)
            .map_or("unknown", |value_type| value_type.name),
    }
}
