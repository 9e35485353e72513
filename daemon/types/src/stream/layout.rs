//! The key layout of a stream's metadata tree, which holds everything except the entries.
//!
//! Guards: the records that release 2d3b80d knows (marked *) keep their format, and that release
//! ignores the others. It can therefore read and write a stream during a rolling upgrade. Readers
//! of the other records must tolerate missing or stale ones.
//!
//! ```text
//!  key                                       value
//!  | 0 |                                   * last ID, highest deleted ID, entries added    streams.rs
//!  | 0 | 1 |                                 a random number: 8                            identity.rs
//!  | 0 | 2 |                                 entries removed: 8, length of the node: 8     nodes.rs
//!  | 0 | 3 |                                 two settings and two counters: 8 each         idempotency.rs
//!  | 1 | group name |                      * last delivered ID, entries read: 8            groups.rs
//!  | 2 | group | ID |                      * delivery time: 8, deliveries: 8, consumer     groups.rs
//!  | 3 | group | consumer |                * time of the last attempt to read: 8           groups.rs
//!  | 4 | group | consumer |                  time of the last delivery, if earlier: 8      groups.rs
//!  | 5 | group |                             empty: the group has the index below          delivery_order.rs
//!  | 5 | group | delivery time: 8 | ID |     empty                                         delivery_order.rs
//!  | 6 | producer: 16 | message: 16 |        ID                                            idempotency.rs
//!  | 7 | ID |                                producer: 16, message: 16                     idempotency.rs
//!  | 8 | producer: 16 | ID |                 empty                                         idempotency.rs
//! ```
//!
//! `group` is the length of the name in two bytes, and the name. Numbers are big-endian in keys and
//! little-endian in values.

use std::ops::Range;

use corering_engine::{Edit, Error, Tree};

use super::streams::METADATA;

pub const STATE: &[u8] = &[0];
pub const IDENTITY: &[u8] = &[0, 1];
pub const FIRST_NODE: &[u8] = &[0, 2];
pub const IDEMPOTENCY: &[u8] = &[0, 3];
pub const GROUPS: u8 = 1;
pub const PENDING_ENTRIES: u8 = 2;
pub const CONSUMERS: u8 = 3;
pub const ACTIVE_TIMES: u8 = 4;
pub const DELIVERY_ORDER: u8 = 5;
pub const MESSAGES: u8 = 6;
pub const MESSAGES_BY_AGE: u8 = 7;
pub const MESSAGES_BY_PRODUCER: u8 = 8;

/// Returns the common prefix of a group's keys of one kind.
pub fn prefix(kind: u8, group: &[u8]) -> Vec<u8> {
    [&[kind][..], &(group.len() as u16).to_be_bytes(), group].concat()
}

/// Returns the ranks of the keys that start with `prefix`.
pub fn prefix_ranks(metadata: &Tree<'_>, prefix: &[u8]) -> Result<Range<u64>, Error> {
    let end = match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(last) => {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            metadata.rank(&end)?.0
        }
        None => metadata.len(),
    };
    Ok(metadata.rank(prefix)?.0..end)
}

/// Removes the keys that start with `prefix`.
pub fn remove_prefix(stream: &mut Edit<'_>, prefix: &[u8]) -> Result<(), Error> {
    let ranks = prefix_ranks(&stream.tree(METADATA), prefix)?;
    stream.remove_range(METADATA, ranks)
}

/// Decodes a value as `N` integers. Missing ones are 0.
pub fn decode_numbers<const N: usize>(value: &[u8]) -> [u64; N] {
    std::array::from_fn(|nth| value.as_chunks().0.get(nth).map_or(0, |bytes| u64::from_le_bytes(*bytes)))
}

pub fn put_numbers<const N: usize>(stream: &mut Edit<'_>, key: &[u8], numbers: [u64; N]) -> Result<(), Error> {
    stream.put(METADATA, key, numbers.map(u64::to_le_bytes).as_flattened()).map(drop)
}
