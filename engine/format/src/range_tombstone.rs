//! A range tombstone: deletes all older versions of the keys in a range. Every shard stores it as a
//! key of an internal keyspace (docs/internals/lsm.md).
//!
//! ```text
//!  key (0xff05):  | a unique number: 8, big-endian |
//!  value:         0         1   2          4           8
//!                 | version | 0 | keyspace | lower_len | lower ... | upper ...
//! ```
//!
//! `lower` is inclusive and `upper` exclusive. An empty `upper` means the end of the keyspace.

use std::ops::Bound;

use corering_base::ids::Keyspace;

use super::damage::Damage;
use super::le::Reader;

pub const RANGE_TOMBSTONES: Keyspace = Keyspace(0xff05);

const VERSION: [u8; 2] = [1, 0];

/// A non-empty key range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeTombstone {
    pub keyspace: Keyspace,
    /// Inclusive.
    pub lower: Vec<u8>,
    /// Exclusive; `None` is the end of the keyspace.
    pub upper: Option<Vec<u8>>,
}

impl RangeTombstone {
    /// Returns `None` if no key is between the bounds.
    pub fn new(keyspace: Keyspace, lower: Bound<&Vec<u8>>, upper: Bound<&Vec<u8>>) -> Option<RangeTombstone> {
        let successor = |key: &[u8]| [key, &[0]].concat();
        let lower = match lower {
            Bound::Included(key) => key.clone(),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => Vec::new(),
        };
        let upper = match upper {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(key.clone()),
            Bound::Unbounded => None,
        };
        upper.as_ref().is_none_or(|upper| lower < *upper).then_some(RangeTombstone { keyspace, lower, upper })
    }

    pub fn covers(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        keyspace == self.keyspace && *self.lower <= *key && self.upper.as_deref().is_none_or(|upper| key < upper)
    }

    pub fn encode(&self) -> Vec<u8> {
        let lower_len = u32::try_from(self.lower.len()).expect("a bound is about as long as a key");
        let upper = self.upper.as_deref().unwrap_or_default();
        [&VERSION[..], &self.keyspace.0.to_le_bytes(), &lower_len.to_le_bytes(), &self.lower, upper].concat()
    }

    pub fn decode(bytes: &[u8]) -> Result<RangeTombstone, Damage> {
        const WHAT: &str = "a range tombstone";
        let mut reader = Reader::new(bytes);
        if reader.take(VERSION.len(), WHAT)? != VERSION {
            return Err(Damage::new(0, "a range tombstone has an unknown version"));
        }
        let keyspace = Keyspace(reader.u16(WHAT)?);
        let lower_len = reader.u32(WHAT)? as usize;
        let lower = reader.take(lower_len, WHAT)?.to_vec();
        let upper = Some(reader.take(reader.remaining(), WHAT)?.to_vec()).filter(|upper| !upper.is_empty());
        if !can_delete_range_of(keyspace) || upper.as_ref().is_some_and(|upper| *upper <= lower) {
            return Err(Damage::new(0, "a range tombstone has an invalid range"));
        }
        Ok(RangeTombstone { keyspace, lower, upper })
    }
}

/// Whether a tombstone may cover keys of this keyspace. Its end must be the start of another one.
pub fn can_delete_range_of(keyspace: Keyspace) -> bool {
    keyspace != RANGE_TOMBSTONES && keyspace.0 != u16::MAX
}

#[cfg(test)]
mod tests {
    use std::ops::RangeBounds;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn golden_bytes() {
        let tombstone = RangeTombstone { keyspace: Keyspace(258), lower: b"a".to_vec(), upper: Some(b"bc".to_vec()) };
        assert_eq!(tombstone.encode(), b"\x01\0\x02\x01\x01\0\0\0abc");
        assert_eq!(RangeTombstone { upper: None, ..tombstone }.encode(), b"\x01\0\x02\x01\x01\0\0\0a");
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0u8..2, 0..3)
    }

    proptest! {
        #[test]
        fn a_tombstone_covers_the_keys_between_its_bounds(
            lower in prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)],
            upper in prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)],
            key in key(),
        ) {
            let tombstone = RangeTombstone::new(Keyspace(1), lower.as_ref(), upper.as_ref());
            let decoded = tombstone.as_ref().map(|tombstone| RangeTombstone::decode(&tombstone.encode()).unwrap());
            prop_assert_eq!(&decoded, &tombstone);
            let is_covered = tombstone.is_some_and(|tombstone| tombstone.covers(Keyspace(1), &key));
            prop_assert_eq!(is_covered, (lower, upper).contains(&key));
        }
    }
}
