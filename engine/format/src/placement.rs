//! Where a stored key lies: what the engine keeps beside a key lies on that key's shard, whatever braces the key has.

use corering_base::ids::Keyspace;

use super::edits::EDITS;
use super::ephemeral::EPHEMERALS;
use super::page::{PAGE_KEY_TAIL, PAGES};

/// Bytes that say which keyspace an ephemeral key is of, behind it in its entry's key.
pub const KEYSPACE_LEN: usize = 2;

/// The part of a stored key that says where it lies.
#[inline]
pub fn placed_by(keyspace: Keyspace, key: &[u8]) -> &[u8] {
    if keyspace < Keyspace::FIRST_INTERNAL {
        return key;
    }
    let tail = match keyspace {
        EPHEMERALS => KEYSPACE_LEN,
        PAGES | EDITS => PAGE_KEY_TAIL,
        _ => 0,
    };
    key.get(..key.len().wrapping_sub(tail)).unwrap_or(key)
}
