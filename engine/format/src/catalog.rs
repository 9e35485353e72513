//! The catalog of named keyspaces, stored in an internal keyspace (docs/internals/lsm.md).
//!
//! ```text
//!  key (0xff06)                    value
//!  | 'n' | name ...                | its number: 2 |
//!  | '#' | number: 2, big-endian | | its name ...       empty once it is dropped
//!  | '.' |                         | the last number assigned: 2 | the lowest ever assigned: 2 |
//! ```

use corering_base::ids::Keyspace;

use super::damage::Damage;

pub const CATALOG: Keyspace = Keyspace(0xff06);
/// The key of the [`Allocation`].
pub const ALLOCATION_KEY: &[u8] = b".";

pub fn name_key(name: &[u8]) -> Vec<u8> {
    [b"n", name].concat()
}

/// Returns `None` for the other keys of the catalog.
pub fn parse_name_key(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(b"n")
}

pub fn number_key(keyspace: Keyspace) -> [u8; 3] {
    let [high, low] = keyspace.0.to_be_bytes();
    [b'#', high, low]
}

/// Returns `None` for the other keys of the catalog.
pub fn parse_number_key(key: &[u8]) -> Option<Keyspace> {
    match *key {
        [b'#', high, low] => Some(Keyspace(u16::from_be_bytes([high, low]))),
        _ => None,
    }
}

pub fn encode_number(keyspace: Keyspace) -> [u8; 2] {
    keyspace.0.to_le_bytes()
}

pub fn decode_number(bytes: &[u8]) -> Result<Keyspace, Damage> {
    let number = bytes.try_into().ok().map(|bytes| Keyspace(u16::from_le_bytes(bytes)));
    let number = number.filter(|number| (Keyspace::FIRST_NAMED..Keyspace::FIRST_INTERNAL).contains(number));
    number.ok_or_else(|| Damage::new(0, "the catalog has an invalid keyspace number"))
}

/// The state of the assignment of numbers, which counts down and wraps around.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Allocation {
    pub last: Keyspace,
    pub lowest: Keyspace,
}

impl Allocation {
    pub fn encode(self) -> Vec<u8> {
        [encode_number(self.last), encode_number(self.lowest)].concat()
    }

    pub fn decode(bytes: &[u8]) -> Result<Allocation, Damage> {
        let (last, lowest) = bytes.split_at(bytes.len() / 2);
        Ok(Allocation { last: decode_number(last)?, lowest: decode_number(lowest)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        assert_eq!(name_key(b"users"), b"nusers");
        assert_eq!(&number_key(Keyspace(0xfe01)), b"#\xfe\x01");
        assert_eq!(parse_number_key(b"#\xfe\x01"), Some(Keyspace(0xfe01)));
        let allocation = Allocation { last: Keyspace(0xfe01), lowest: Keyspace(0x8002) };
        assert_eq!(allocation.encode(), b"\x01\xfe\x02\x80");
        assert_eq!(Allocation::decode(&allocation.encode()), Ok(allocation));
    }
}
