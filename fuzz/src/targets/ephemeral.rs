//! Fuzzes `engine/format/src/ephemeral.rs`: the owner entry of an ephemeral key, and the key that
//! it is stored under.

use corering_engine::SessionId;
use corering_engine::format::damage::Damage;
use corering_engine::format::ephemeral::{EPHEMERALS, decode_entry, encode_entry, entry_key, parse_entry_key};
use corering_engine::format::placement::routing_key;

use crate::{memory, seal};

const LEN: usize = 16;
const SESSION_AT: usize = 8;

type Decode = fn(&[u8]) -> Result<SessionId, Damage>;

pub fn check(input: &[u8]) {
    check_with(input, decode_entry);
}

/// Planted bug: ignores reserved bytes, which a newer version may use.
pub fn planted(input: &[u8]) {
    check_with(input, |bytes| {
        let mut bytes = bytes.to_vec();
        bytes.iter_mut().take(SESSION_AT).skip(1).for_each(|byte| *byte = 0);
        decode_entry(&bytes)
    });
}

fn check_with(input: &[u8], decode: Decode) {
    key(input);
    value(input, decode);
    let mut bytes = input.to_vec();
    bytes.resize(LEN, 0);
    seal::put(&mut bytes, 0, &[1]);
    value(&bytes, decode);
    seal::put(&mut bytes, 1, &[0; SESSION_AT - 1]);
    value(&bytes, decode);
    assert!(decode(&bytes).is_ok(), "every session ID is valid");
}

fn value(bytes: &[u8], decode: Decode) {
    match memory::at_most(bytes.len() + memory::ERROR_TEXT, "an entry", || decode(bytes)) {
        Ok(session) => assert_eq!(encode_entry(session).as_slice(), bytes, "accepted input equals its re-encoding"),
        Err(damage) => assert!(damage.at <= bytes.len() as u64),
    }
}

fn key(bytes: &[u8]) {
    match memory::at_most(memory::ERROR_TEXT, "an entry's key", || parse_entry_key(bytes)) {
        Ok((keyspace, key)) => {
            assert_eq!(entry_key(keyspace, key), bytes);
            assert_eq!(routing_key(EPHEMERALS, bytes), key, "an entry is placed on the shard of its key");
        }
        Err(_) => assert!(bytes.len() < 2, "every keyspace has entries"),
    }
    assert_eq!(routing_key(corering_engine::Keyspace(0), bytes), bytes);
}
