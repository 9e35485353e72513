//! The cache limits of all keyspaces, stored as one value of an internal keyspace
//! (docs/internals/eviction.md).
//!
//! ```text
//!  key (0xff11)   value: an entry for each keyspace that has a limit, in ascending order
//!  | "limits" |   | keyspace: 2 | policy: 1 | bytes: 8 | ...
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use corering_base::error::Error;
use corering_base::ids::Keyspace;

use super::damage::Damage;

pub const CACHE_LIMITS: Keyspace = Keyspace(0xff11);
pub const LIMITS_KEY: &[u8] = b"limits";
/// Holds the limits, out of force, from a forced recovery of a group until the other groups confirm them.
pub const SUSPENDED_KEY: &[u8] = b"suspended";

const ENTRY_LEN: usize = 11;

/// Which keys are deleted when a cache reaches its limit. A volatile policy evicts only keys that
/// have an expiry. [`fmt::Display`] and [`FromStr`] use Redis's names, such as `allkeys-lru`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum EvictionPolicy {
    /// Evicts nothing, and refuses the writes that would exceed the limit.
    #[default]
    NoEviction = 0,
    /// Evicts the least recently used keys.
    AllKeysLru = 1,
    /// Evicts the least frequently used keys.
    AllKeysLfu = 2,
    /// Evicts random keys.
    AllKeysRandom = 3,
    /// Evicts the least recently used keys that have an expiry.
    VolatileLru = 4,
    /// Evicts the least frequently used keys that have an expiry.
    VolatileLfu = 5,
    /// Evicts random keys that have an expiry.
    VolatileRandom = 6,
    /// Evicts the keys that expire first.
    VolatileTtl = 7,
    /// Evicts the least recently modified keys.
    AllKeysLrm = 8,
    /// Evicts the least recently modified keys that have an expiry.
    VolatileLrm = 9,
}

impl EvictionPolicy {
    /// All policies, in the order of their stored numbers.
    pub const ALL: &[EvictionPolicy] = &[
        Self::NoEviction,
        Self::AllKeysLru,
        Self::AllKeysLfu,
        Self::AllKeysRandom,
        Self::VolatileLru,
        Self::VolatileLfu,
        Self::VolatileRandom,
        Self::VolatileTtl,
        Self::AllKeysLrm,
        Self::VolatileLrm,
    ];

    /// Returns the policy's name in Redis.
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoEviction => "noeviction",
            Self::AllKeysLru => "allkeys-lru",
            Self::AllKeysLfu => "allkeys-lfu",
            Self::AllKeysRandom => "allkeys-random",
            Self::VolatileLru => "volatile-lru",
            Self::VolatileLfu => "volatile-lfu",
            Self::VolatileRandom => "volatile-random",
            Self::VolatileTtl => "volatile-ttl",
            Self::AllKeysLrm => "allkeys-lrm",
            Self::VolatileLrm => "volatile-lrm",
        }
    }

    /// Returns whether the policy evicts only keys that have an expiry.
    pub const fn is_volatile(self) -> bool {
        matches!(
            self,
            Self::VolatileLru | Self::VolatileLfu | Self::VolatileRandom | Self::VolatileTtl | Self::VolatileLrm
        )
    }

    /// Returns whether the policy evicts the least frequently used keys.
    pub const fn is_lfu(self) -> bool {
        matches!(self, Self::AllKeysLfu | Self::VolatileLfu)
    }
}

impl fmt::Display for EvictionPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for EvictionPolicy {
    type Err = Error;

    fn from_str(name: &str) -> Result<EvictionPolicy, Error> {
        Self::ALL.iter().copied().find(|policy| policy.name().eq_ignore_ascii_case(name)).ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(|policy| policy.name()).collect();
            Error::invalid(format!("{name:?} is not an eviction policy; use one of {}", names.join(", ")))
        })
    }
}

/// A bound on the stored size of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheLimit {
    /// The maximum size of the live keys and values, including collections, before compression. It
    /// must be positive, and may exceed the machine's memory.
    pub bytes: u64,
    /// What happens at the limit.
    pub policy: EvictionPolicy,
}

pub fn encode_limits(limits: &BTreeMap<Keyspace, CacheLimit>) -> Vec<u8> {
    let mut out = Vec::with_capacity(limits.len() * ENTRY_LEN);
    for (keyspace, limit) in limits {
        out.extend(keyspace.0.to_le_bytes());
        out.push(limit.policy as u8);
        out.extend(limit.bytes.to_le_bytes());
    }
    out
}

pub fn decode_limits(bytes: &[u8]) -> Result<BTreeMap<Keyspace, CacheLimit>, Damage> {
    let invalid = || Damage::new(0, "a cache limit is invalid");
    let (entries, []) = bytes.as_chunks::<ENTRY_LEN>() else { return Err(invalid()) };
    let mut limits = BTreeMap::new();
    for [low, high, policy, bytes @ ..] in entries {
        let (keyspace, bytes) = (Keyspace(u16::from_le_bytes([*low, *high])), u64::from_le_bytes(*bytes));
        let policy = *EvictionPolicy::ALL.get(usize::from(*policy)).ok_or_else(invalid)?;
        if bytes == 0 || keyspace >= Keyspace::FIRST_INTERNAL || limits.keys().next_back() >= Some(&keyspace) {
            return Err(invalid());
        }
        limits.insert(keyspace, CacheLimit { bytes, policy });
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let limits = [(Keyspace(0x0102), CacheLimit { bytes: 0x0304, policy: EvictionPolicy::VolatileTtl })].into();
        assert_eq!(encode_limits(&limits), b"\x02\x01\x07\x04\x03\0\0\0\0\0\0");
        assert_eq!(decode_limits(&encode_limits(&limits)), Ok(limits));
    }

    #[test]
    fn a_policy_is_found_by_its_number_and_its_name() {
        for (number, policy) in EvictionPolicy::ALL.iter().enumerate() {
            assert_eq!((*policy as usize, policy.to_string().parse().ok()), (number, Some(*policy)));
        }
    }
}
