//! Routing of stored keys: an internal key that belongs to a user key is on that key's shard,
//! whatever braces the key has.

use corering_base::canary::{Canary, planted};
use corering_base::ids::{Keyspace, ShardId};
use corering_base::ring::Ring;

use super::edits::EDITS;
use super::ephemeral::EPHEMERALS;
use super::hold::{HOLDS, parse_hold_key};
use super::page::{PAGE_KEY_TAIL, PAGES, parse_page_key};
use super::range_tombstone::RANGE_TOMBSTONES;
use super::services::{BARRIERS, QUEUES, SAGAS, SERVICE_DATA};
use super::staged_load::{LOAD_COMMITS, STAGED, STAGED_PREFIX_LEN};

/// Length of the keyspace number that follows an ephemeral key in its entry's key.
pub const KEYSPACE_LEN: usize = 2;

/// The part of a stored key that determines its shard.
#[inline]
pub fn routing_key(keyspace: Keyspace, key: &[u8]) -> &[u8] {
    if keyspace < Keyspace::FIRST_INTERNAL {
        return key;
    }
    let tail = match keyspace {
        EPHEMERALS => KEYSPACE_LEN,
        PAGES | EDITS => PAGE_KEY_TAIL,
        STAGED => return key.get(STAGED_PREFIX_LEN..).unwrap_or(key),
        _ => 0,
    };
    key.get(..key.len().wrapping_sub(tail)).unwrap_or(key)
}

/// Whether a shard stores this key. Every shard has every range tombstone, and the commit marker
/// of every bulk load.
#[inline]
pub fn is_stored_on(ring: &Ring, shard: ShardId, keyspace: Keyspace, key: &[u8]) -> bool {
    matches!(keyspace, RANGE_TOMBSTONES | LOAD_COMMITS)
        || ring.owner_of_key(routing_key(keyspace, key)) == shard && is_in_group(ring, keyspace, key)
}

/// The part of a stored key that determines its group. `None`: a split leaves it in both halves.
pub fn slot_key(keyspace: Keyspace, key: &[u8]) -> Option<&[u8]> {
    match keyspace {
        HOLDS | PAGES if planted(Canary::SplitByStoredKey) => Some(key),
        // The stored key has another hash tag if the name has a closing brace.
        HOLDS => parse_hold_key(key).ok().map(|(name, _)| name),
        PAGES | EDITS => parse_page_key(key).and_then(|(keyspace, key, _)| slot_key(keyspace, key)),
        EPHEMERALS | QUEUES | SAGAS | SERVICE_DATA | BARRIERS => Some(routing_key(keyspace, key)),
        _ => (keyspace < Keyspace::FIRST_INTERNAL && !Keyspace::OF_DAEMON.contains(&keyspace)).then_some(key),
    }
}

/// Whether a stored key belongs to the ring's group. Tables from before a split also hold others.
#[inline]
pub fn is_in_group(ring: &Ring, keyspace: Keyspace, key: &[u8]) -> bool {
    ring.slots().is_none() || slot_key(keyspace, key).is_none_or(|key| ring.has_slot_of(key))
}
