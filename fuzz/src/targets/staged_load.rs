//! Fuzzes `engine/format/src/staged_load.rs`: a staged entry of a bulk load, and its commit marker.

use corering_engine::Expiry;
use corering_engine::format::block::Op;
use corering_engine::format::staged_load::{LoadId, parse_staged, staged_value};

/// The first byte is the length of the key. The value follows the key.
fn check_with(input: &[u8], encode_value: impl Fn(&[u8], Expiry) -> Vec<u8>) {
    if let Ok(id) = LoadId::decode(input) {
        assert_eq!(id.encode(), input);
    }
    let Some((key, value)) = input.split_first().and_then(|(len, rest)| rest.split_at_checked(usize::from(*len)))
    else {
        return;
    };
    let Ok(op) = parse_staged(key, value) else { return };
    let Op::Put { value: user_value, expiry, .. } = op.change else { panic!("a staged entry is a put") };
    let id = LoadId::decode(&key[..size_of::<LoadId>()]).expect("a staged key starts with its load's id");
    assert_eq!(id.staged_key(op.keyspace, op.key), key);
    assert_eq!(encode_value(user_value, expiry), value);
}

pub fn check(input: &[u8]) {
    check_with(input, staged_value);
}

/// Planted bug: the encoder drops the expiry.
pub fn planted(input: &[u8]) {
    check_with(input, |value, _| staged_value(value, Expiry::NEVER));
}
