//! A read-only view of a key: its value, of any type, and its collection.

use corering_engine::{Bytes, Collection, Edit, Keyspace, Kind, PagesOf, ValueRef, View};

use super::errors::CommandError;
use super::fields::{self, Budget};

/// A Redis collection type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Type {
    pub kind: Kind,
    pub name: &'static str,
    /// The type's letter in `notify-keyspace-events`.
    pub class: char,
    pub trees: usize,
}

const fn nth(n: u8, name: &'static str, class: char, trees: usize) -> Type {
    Type { kind: Kind(Kind::FIRST_COLLECTION.0 + n), name, class, trees }
}

/// Fields and their values. The type numbers are stored on disk.
pub const HASH: Type = nth(0, "hash", 'h', 1);

/// Elements, without keys.
pub const LIST: Type = nth(1, "list", 'l', 1);

/// Members, without values.
pub const SET: Type = nth(2, "set", 's', 1);

/// Members with their scores, and scores with their members.
pub const SORTED_SET: Type = nth(3, "zset", 'z', 2);

/// Entries, and the stream's metadata.
pub const STREAM: Type = nth(4, "stream", 't', 2);

pub const ALL: [Type; 5] = [HASH, LIST, SET, SORTED_SET, STREAM];

/// A read-only view of a key and its collection.
pub struct Found<'a> {
    /// The value in its stored form. Use [`KeyView::string`] to read a string.
    pub value: Option<ValueRef<'a>>,
    view: &'a dyn View,
    keyspace: Keyspace,
    key: &'a [u8],
}

impl<'a> Found<'a> {
    pub fn of(view: &'a dyn View, keyspace: Keyspace, key: &'a [u8]) -> corering_engine::Result<Found<'a>> {
        Ok(Found { value: view.value(keyspace, key)?, view, keyspace, key })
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
    pub fn with_whole<T>(&self, f: impl FnOnce(Option<ValueRef<'_>>) -> T) -> Result<T, CommandError> {
        Ok(match self.value {
            Some(value) if value.kind == Kind::PIECES => {
                f(Some(ValueRef { bytes: &self.string()?.to_vec()?, kind: Kind::BYTES, ..value }))
            }
            value => f(value),
        })
    }

    /// `None` if the key holds a string or does not exist.
    pub fn collection_type(&self) -> Option<Type> {
        let kind = self.value?.kind;
        ALL.into_iter().find(|of| of.kind == kind)
    }

    /// Whether the key holds a value of another type.
    pub fn is_another(&self, of: Type) -> bool {
        self.value.is_some_and(|value| value.kind != of.kind)
    }

    /// Calls `f` with the collection, which is empty if the key does not exist. For a hash, this
    /// takes time for each expired field that is still stored. Commands on single fields use
    /// [`KeyView::with_fields`] instead.
    pub fn with<T>(
        &self,
        of: Type,
        f: impl FnOnce(&Collection<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        self.with_stored(of, |collection| {
            if of != HASH || !self.has_expired_fields(collection)? {
                return f(collection);
            }
            let mut hash = Edit::of(collection);
            fields::remove_expired(&mut hash, self.now_ms(), Budget::UNLIMITED)?;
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
            fields::remove_if_expired(&mut hash, names, self.now_ms())?;
            hash.look(f)
        })
    }

    /// Calls `f` with the collection as stored. A hash may contain expired fields.
    #[inline]
    pub fn with_stored<T>(
        &self,
        of: Type,
        f: impl FnOnce(&Collection<'_>) -> Result<T, CommandError>,
    ) -> Result<T, CommandError> {
        let Some(value) = self.value else {
            return f(&Collection::empty(&PagesOf::new(self.view, self.keyspace, self.key, &[])));
        };
        if value.kind != of.kind {
            return Err(CommandError::WRONG_TYPE);
        }
        let pages = PagesOf::new(self.view, self.keyspace, self.key, value.bytes);
        f(&Collection::open(value.bytes, &pages)?)
    }

    /// How many fields of the hash have not expired.
    pub fn field_count(&self) -> Result<u64, CommandError> {
        self.with_stored(HASH, |hash| {
            Ok(hash.tree(0)?.len().saturating_sub(fields::expired_count(hash, self.now_ms())?))
        })
    }

    /// The time by which expiry is judged.
    pub fn now_ms(&self) -> u64 {
        self.view.now_ms()
    }

    fn has_expired_fields(&self, hash: &Collection<'_>) -> corering_engine::Result<bool> {
        Ok(fields::first_time(hash)?.is_some_and(|first_ms| first_ms <= self.now_ms()))
    }

    /// The earliest expiry time of a hash's fields. It may be in the past.
    pub fn first_field_time(&self) -> corering_engine::Result<Option<u64>> {
        let Some(value) = self.value.filter(|value| value.kind == HASH.kind) else { return Ok(None) };
        let pages = PagesOf::new(self.view, self.keyspace, self.key, value.bytes);
        fields::first_time(&Collection::open(value.bytes, &pages)?)
    }
}

/// The name that TYPE reports for a kind of value.
pub fn type_name(kind: Kind) -> &'static str {
    match kind {
        Kind::BYTES | Kind::PIECES => "string",
        _ => ALL.iter().find(|of| of.kind == kind).map_or("unknown", |of| of.name),
    }
}
