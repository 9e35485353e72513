//! A cursor's position: one version, decoded once when the cursor moves there and read many times.
//!
//! Guards: keys are compared by their fences before their bytes are touched. The bytes belong to
//! memory that the cursor keeps alive, and are only borrowed through the position.

#![allow(unsafe_code)]

use std::cmp::Ordering;
use std::ptr::NonNull;

use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::now::Now;
use corering_base::value::ValueRef;
use corering_format::block::{EntryRef, Op};

use super::fence::fence;

/// A slice without a lifetime. Its owner keeps the memory in place and unchanged.
#[derive(Clone, Copy)]
pub struct RawSlice<T = u8>(NonNull<[T]>);

// SAFETY: the bytes are only read, and the creator keeps them alive.
unsafe impl<T: Sync> Send for RawSlice<T> {}
// SAFETY: as above.
unsafe impl<T: Sync> Sync for RawSlice<T> {}

impl<T> RawSlice<T> {
    /// # Safety
    /// The bytes must stay in place and unchanged while this value or any copy of it is used.
    pub unsafe fn new(bytes: &[T]) -> RawSlice<T> {
        RawSlice(NonNull::from(bytes))
    }

    #[inline]
    pub fn get(&self) -> &[T] {
        // SAFETY: the promise given to `new`.
        unsafe { self.0.as_ref() }
    }
}

/// A decoded version. It is not `Clone`, so that it cannot outlive the cursor that created it.
pub struct Position {
    /// If two fences differ, the lower fence has the lower key.
    pub fence: u128,
    key: RawSlice,
    value: RawSlice,
    pub ts: CommitTs,
    pub expiry: Expiry,
    pub keyspace: Keyspace,
    pub kind: Kind,
    pub deleted: bool,
}

impl Position {
    /// # Safety
    /// As for [`RawSlice::new`], with the entry's key and value.
    #[inline]
    pub unsafe fn new(entry: &EntryRef<'_>) -> Position {
        let (kind, expiry, value, deleted) = match entry.op {
            Op::Put { kind, expiry, value } => (kind, expiry, value, false),
            Op::Delete => (Kind(0), Expiry::NEVER, &[][..], true),
        };
        // SAFETY: the caller's promise.
        let (key, value) = unsafe { (RawSlice::new(entry.key), RawSlice::new(value)) };
        let fence = fence(entry.keyspace, entry.key, 0);
        Position { fence, key, value, ts: entry.ts, expiry, keyspace: entry.keyspace, kind, deleted }
    }

    #[inline]
    pub fn key(&self) -> &[u8] {
        self.key.get()
    }

    /// Empty for a tombstone.
    #[inline]
    pub fn value(&self) -> &[u8] {
        self.value.get()
    }

    /// Whether this is neither a tombstone nor expired.
    #[inline]
    pub fn has_value(&self, now: &Now) -> bool {
        !self.deleted && !now.is_past(self.expiry, self.ts)
    }

    pub fn entry(&self) -> EntryRef<'_> {
        let op = match self.deleted {
            true => Op::Delete,
            false => Op::Put { kind: self.kind, expiry: self.expiry, value: self.value() },
        };
        EntryRef { keyspace: self.keyspace, key: self.key(), ts: self.ts, op }
    }

    /// The key and value. Must not be called on a tombstone.
    #[inline]
    pub fn row(&self) -> (&[u8], ValueRef<'_>) {
        debug_assert!(!self.deleted);
        (self.key(), ValueRef { bytes: self.value(), kind: self.kind, expiry: self.expiry, version: self.ts })
    }

    /// Compares the keys.
    #[inline]
    pub fn cmp_key(&self, other: &Position) -> Ordering {
        self.fence.cmp(&other.fence).then_with(|| self.key().cmp(other.key()))
    }

    #[inline]
    pub fn is_same_key(&self, other: &Position) -> bool {
        self.fence == other.fence && self.key() == other.key()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let few = prop::collection::vec(0..2_u8, 0..20);
        let long = (14..18_usize, prop::collection::vec(0..2_u8, 0..3))
            .prop_map(|(len, end)| [&vec![0; len], &end[..]].concat());
        prop_oneof![few, long, prop::collection::vec(any::<u8>(), 0..24)]
    }

    proptest! {
        #[test]
        fn positions_compare_like_their_keys(a in key(), b in key(), keyspaces in (0..2_u16, 0..2_u16)) {
            let entry = |keyspace, key| EntryRef { keyspace: Keyspace(keyspace), key, ts: CommitTs(1), op: Op::Delete };
            let (left, right) = (entry(keyspaces.0, &a), entry(keyspaces.1, &b));
            // SAFETY: both keys outlive their positions.
            let (x, y) = unsafe { (Position::new(&left), Position::new(&right)) };
            prop_assert_eq!(x.cmp_key(&y), (keyspaces.0, &a).cmp(&(keyspaces.1, &b)));
            prop_assert_eq!(x.is_same_key(&y), (keyspaces.0, &a) == (keyspaces.1, &b));
            prop_assert_eq!((x.entry(), y.entry()), (left, right));
        }
    }
}
