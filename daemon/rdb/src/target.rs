//! The server that a payload is written for.
//!
//! Most values have one payload that all servers read. There are two exceptions: hashes with
//! expiring fields, for which Redis and Valkey have different types, and streams with a string
//! whose [`BackLength`] has two forms.

use super::listpack::BackLength;

/// The server properties that decide how such a value is encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Target {
    pub(super) is_valkey: bool,
    pub(super) back_length: BackLength,
}

impl Target {
    /// An unknown server. Servers that need the padded form reject this payload by its version, so
    /// none misreads it.
    pub const UNKNOWN: Target = Target { is_valkey: false, back_length: BackLength::Minimal };

    /// Identifies a server from its reply to `INFO server`.
    pub fn from_info(info: &[u8]) -> Target {
        let info = String::from_utf8_lossy(info);
        let version = |field: &str| -> Option<(u32, u32)> {
            let mut numbers = info.lines().find_map(|line| line.strip_prefix(field))?.split('.');
            Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
        };
        // Valkey reports a `redis_version`, too.
        let (is_valkey, is_minimal) = match (version("valkey_version:"), version("redis_version:")) {
            (Some(valkey), _) => (true, valkey >= (9, 1)),
            (None, Some(redis)) => (false, redis >= (8, 8)),
            (None, None) => return Target::UNKNOWN,
        };
        Target { is_valkey, back_length: if is_minimal { BackLength::Minimal } else { BackLength::Padded } }
    }
}
