//! The keys of a bulk load that goes through the log (docs/internals/bulk-load.md).
//!
//! ```text
//!  a staged entry (0xff07):    key:   | load id: 8, big-endian | keyspace: 2, big-endian | user key ...
//!                              value: | expiry: 8 | user value ...
//!  the staging flag (0xff08):  key:   "load", with an empty value
//!  a commit marker (0xff09):   key:   "load"
//!                              value: | load id: 8, big-endian |
//! ```
//!
//! A staged entry never expires itself, because it must replace the key's older value in any case.
//! A commit marker exists only in logs.

use corering_base::ids::{Expiry, Keyspace, Kind};

use super::block::Op;
use super::damage::Damage;
use super::record::OpRef;

pub const STAGED: Keyspace = Keyspace(0xff07);
pub const STAGING_FLAG: Keyspace = Keyspace(0xff08);
pub const LOAD_COMMITS: Keyspace = Keyspace(0xff09);

/// The only key of [`STAGING_FLAG`] and of [`LOAD_COMMITS`].
pub const LOAD_KEY: &[u8] = b"load";

const ID_LEN: usize = 8;
const EXPIRY_LEN: usize = 8;
/// The bytes before the user key in a staged entry's key.
pub const STAGED_PREFIX_LEN: usize = ID_LEN + 2;
/// The bytes that staging adds to an entry.
pub const STAGED_OVERHEAD: usize = STAGED_PREFIX_LEN + EXPIRY_LEN;

/// The number of the commit that set the staging flag for a load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoadId(pub u64);

impl LoadId {
    /// The prefix of the load's staged keys, and the value of its commit marker.
    pub fn encode(self) -> [u8; ID_LEN] {
        self.0.to_be_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<LoadId, Damage> {
        let bytes = bytes.try_into().map_err(|_| Damage::new(0, "the commit marker of a bulk load is invalid"))?;
        Ok(LoadId(u64::from_be_bytes(bytes)))
    }

    pub fn staged_key(self, keyspace: Keyspace, key: &[u8]) -> Vec<u8> {
        [&self.encode()[..], &keyspace.0.to_be_bytes(), key].concat()
    }
}

pub fn staged_value(value: &[u8], expiry: Expiry) -> Vec<u8> {
    [&expiry.0.to_le_bytes()[..], value].concat()
}

/// Returns the put that a staged entry stands for.
pub fn parse_staged<'a>(key: &'a [u8], value: &'a [u8]) -> Result<OpRef<'a>, Damage> {
    let (Some(([.., high, low], key)), Some((expiry, value))) =
        (key.split_first_chunk::<STAGED_PREFIX_LEN>(), value.split_first_chunk::<EXPIRY_LEN>())
    else {
        return Err(Damage::new(0, "a staged entry of a bulk load is too short"));
    };
    let change = Op::Put { value, kind: Kind::BYTES, expiry: Expiry(u64::from_le_bytes(*expiry)) };
    Ok(OpRef { keyspace: Keyspace(u16::from_be_bytes([*high, *low])), key, change })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let (key, value) = (LoadId(5).staged_key(Keyspace(258), b"k"), staged_value(b"v", Expiry(7)));
        assert_eq!((&key[..], &value[..]), (&b"\0\0\0\0\0\0\0\x05\x01\x02k"[..], &b"\x07\0\0\0\0\0\0\0v"[..]));
        let OpRef { keyspace, key: user_key, change } = parse_staged(&key, &value).unwrap();
        assert_eq!((keyspace, user_key), (Keyspace(258), &b"k"[..]));
        assert_eq!(change, Op::Put { value: b"v", kind: Kind::BYTES, expiry: Expiry(7) });
        assert!(parse_staged(&key[..9], &value).is_err() && parse_staged(&key, &value[..7]).is_err());
    }
}
