//! A shard's table of refill leases: the cache keys that some client is loading.
//!
//! Guards: a token stays valid only while its key has not been invalidated. Forgetting a lease is
//! always safe, so the table is in memory only and is bounded.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Keyspace};

/// The memory of a shard's table. Beyond it, the leases that end first are forgotten.
const BYTES_MAX: usize = 16 << 20;
/// The memory of a lease, without its key.
const LEASE_BYTES: usize = 160;
/// A loader that outlasts its lease can still fill the key for this long.
const GRACE_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct RefillLease {
    pub token: u64,
    /// The monotonic time from which another client may load the key.
    pub until_ms: u64,
    /// The key's last change when the token was issued.
    pub last_change: CommitTs,
    /// The lookups that have waited since this token, or an earlier one, may load too.
    pub shared_since: Option<u64>,
}

/// Counts of refill leases since the database was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct RefillStats {
    /// Leases granted.
    pub granted: u64,
    /// Refills stored.
    pub filled: u64,
    /// Refills refused, because the key was invalidated or filled meanwhile.
    pub refused: u64,
    /// Stale values returned while another client was loading.
    pub stale_hits: u64,
}

type Key = (Keyspace, Arc<[u8]>);

#[derive(Default)]
pub(crate) struct RefillLeases {
    by_key: BTreeMap<Keyspace, BTreeMap<Arc<[u8]>, RefillLease>>,
    /// Keyed by the end of the lease and its token.
    by_end: BTreeMap<(u64, u64), Key>,
    bytes: usize,
    pub stats: RefillStats,
}

impl RefillLeases {
    pub fn is_empty(&self) -> bool {
        self.by_end.is_empty()
    }

    pub fn get(&self, keyspace: Keyspace, key: &[u8]) -> Option<RefillLease> {
        self.by_key.get(&keyspace)?.get(key).copied()
    }

    pub fn set(&mut self, keyspace: Keyspace, key: &Arc<[u8]>, lease: RefillLease, now_ms: u64) {
        self.remove(keyspace, key);
        self.bytes += LEASE_BYTES + key.len();
        while let Some(((until_ms, _), first)) = self.by_end.first_key_value()
            && (self.bytes > BYTES_MAX || until_ms + GRACE_MS < now_ms)
        {
            let (keyspace, key) = first.clone();
            self.remove(keyspace, &key);
        }
        self.by_key.entry(keyspace).or_default().insert(Arc::clone(key), lease);
        self.by_end.insert((lease.until_ms, lease.token), (keyspace, Arc::clone(key)));
    }

    pub fn remove(&mut self, keyspace: Keyspace, key: &[u8]) {
        if let Some(lease) = self.by_key.get_mut(&keyspace).and_then(|leases| leases.remove(key)) {
            self.by_end.remove(&(lease.until_ms, lease.token));
            self.bytes -= LEASE_BYTES + key.len();
        }
    }

    pub fn keys(&self, keyspace: Keyspace) -> impl Iterator<Item = &Arc<[u8]>> {
        self.by_key.get(&keyspace).into_iter().flat_map(BTreeMap::keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoned_leases_take_bounded_memory() {
        let (mut leases, keyspace) = (RefillLeases::default(), Keyspace::DEFAULT);
        let key = |token: u64| Arc::from(token.to_be_bytes().repeat(1000));
        let lease = |token| RefillLease { token, until_ms: token, last_change: CommitTs::ZERO, shared_since: None };
        (0..5000).for_each(|token| leases.set(keyspace, &key(token), lease(token), 0));
        assert_eq!(leases.keys(keyspace).count(), BYTES_MAX / (8000 + LEASE_BYTES));
        assert!(leases.get(keyspace, &key(0)).is_none() && leases.get(keyspace, &key(4999)).is_some());
        leases.set(keyspace, &key(0), lease(2 * GRACE_MS), 2 * GRACE_MS);
        assert_eq!(leases.keys(keyspace).count(), 1);
    }
}
