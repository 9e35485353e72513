//! The owning session of an ephemeral key, stored in an internal keyspace (docs/watch.md).
//!
//! ```text
//!  key of an entry (0xff02):    | the ephemeral key ... | its keyspace: 2, big-endian |
//!  value of an entry:           0         1    8         16
//!                               | version | 0  | session |
//! ```
//!
//! Guards: an entry is on the same shard as its key, whatever braces the key has, because the ring
//! routes it by the embedded key ([`routing_key`](super::placement::routing_key)).

use std::ops::Range;

use corering_base::ids::{Keyspace, SessionId};
use corering_base::options::KEY_LEN_MAX;

use super::damage::Damage;
use super::le::{fixed_u64, is_zero};
use super::placement::KEYSPACE_LEN;

pub const EPHEMERALS: Keyspace = Keyspace(0xff02);

/// The entry's key must fit the key length limit too.
pub const EPHEMERAL_KEY_LEN_MAX: usize = KEY_LEN_MAX - KEYSPACE_LEN;

const CURRENT_VERSION: u8 = 1;
const SESSION: Range<usize> = 8..16;
const ENTRY_LEN: usize = SESSION.end;

pub fn entry_key(keyspace: Keyspace, key: &[u8]) -> Vec<u8> {
    let mut entry = Vec::with_capacity(key.len() + KEYSPACE_LEN);
    entry.extend_from_slice(key);
    entry.extend_from_slice(&keyspace.0.to_be_bytes());
    entry
}

/// Splits an entry's key into the keyspace and the ephemeral key.
pub fn parse_entry_key(entry: &[u8]) -> Result<(Keyspace, &[u8]), Damage> {
    match entry.split_last_chunk::<KEYSPACE_LEN>() {
        Some((key, keyspace)) => Ok((Keyspace(u16::from_be_bytes(*keyspace)), key)),
        None => Err(Damage::new(0, format!("invalid key of an ephemeral key's entry ({} bytes)", entry.len()))),
    }
}

pub fn encode_entry(session: SessionId) -> [u8; ENTRY_LEN] {
    let mut out = [0; ENTRY_LEN];
    out[0] = CURRENT_VERSION;
    out[SESSION].copy_from_slice(&session.0.to_le_bytes());
    out
}

pub fn decode_entry(bytes: &[u8]) -> Result<SessionId, Damage> {
    if bytes.len() != ENTRY_LEN || bytes[0] != CURRENT_VERSION || !is_zero(&bytes[1..SESSION.start]) {
        return Err(Damage::new(0, format!("invalid owner entry of an ephemeral key ({} bytes)", bytes.len())));
    }
    Ok(SessionId(fixed_u64(bytes, SESSION)))
}

#[cfg(test)]
mod tests {
    use corering_base::ring::{Ring, VNODES};
    use proptest::prelude::*;

    use super::*;
    use crate::placement::routing_key;

    #[test]
    fn golden_bytes_of_an_entry() {
        assert_eq!(entry_key(Keyspace(258), b"{t}k"), b"{t}k\x01\x02");
        assert_eq!(encode_entry(SessionId(0x0102)), [1, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
    }

    proptest! {
        #[test]
        fn entries_round_trip_and_share_the_shard_of_their_key(
            key in prop::collection::vec(prop::sample::select(b"ab{}\0\x01".to_vec()), 0..12),
            keyspace: u16,
            session: u64,
        ) {
            let entry = entry_key(Keyspace(keyspace), &key);
            prop_assert_eq!(parse_entry_key(&entry).unwrap(), (Keyspace(keyspace), key.as_slice()));
            let ring = Ring::new(7, VNODES);
            prop_assert_eq!(ring.owner_of_key(routing_key(EPHEMERALS, &entry)), ring.owner_of_key(&key));
            prop_assert_eq!(routing_key(Keyspace(keyspace & 0xff), &entry), entry.as_slice());
            prop_assert_eq!(decode_entry(&encode_entry(SessionId(session))).unwrap(), SessionId(session));
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..20)) {
            if let Ok(session) = decode_entry(&bytes) {
                prop_assert_eq!(encode_entry(session).to_vec(), bytes);
            }
        }
    }
}
