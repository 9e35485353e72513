//! The eviction state that all shards and clients of a database share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};

use arc_swap::ArcSwap;
use corering_base::canary::{Canary, planted};
use corering_base::event::Event;
use corering_base::ids::Keyspace;
use corering_base::options::Durability;

use super::access::{AccessTable, PendingUse};
use super::budget::Budget;
use super::{CacheLimit, CacheServer};

/// The least memory for a shard's candidate lists.
const LIST_BYTES_MIN: u64 = 64 << 10;
/// The access history of fewer keys stays in the processor's cache.
const PREFETCH_KEYS_MIN: u64 = 16 << 10;

/// 2^64 divided by the golden ratio.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// Mixes two words: the halves of their product, combined.
#[inline(always)]
fn fold(a: u64, b: u64) -> u64 {
    let product = u128::from(a) * u128::from(b);
    product as u64 ^ (product >> 64) as u64
}

/// The limits in force. It is replaced while all shards are locked.
pub(crate) struct Config {
    pub stored: BTreeMap<Keyspace, CacheLimit>,
    pub server: Option<CacheServer>,
    pub durability: Durability,
    pub budgets: BTreeMap<Keyspace, Arc<Budget>>,
}

impl Config {
    pub fn new(stored: BTreeMap<Keyspace, CacheLimit>, server: Option<CacheServer>, durability: Durability) -> Config {
        let mut budgets: BTreeMap<_, _> =
            stored.iter().map(|(keyspace, limit)| (*keyspace, Arc::new(Budget::own(*limit, *keyspace)))).collect();
        if let Some(CacheServer { shared_limit: Some(limit), shared_keyspaces, .. }) = &server {
            let is_covered =
                |keyspace: &Keyspace| *keyspace < Keyspace::FIRST_INTERNAL && !stored.contains_key(keyspace);
            let shared =
                Arc::new(Budget::shared(*limit, shared_keyspaces.clone().map(Keyspace).filter(is_covered).collect()));
            budgets.extend(shared.keyspaces.iter().map(|keyspace| (*keyspace, Arc::clone(&shared))));
        }
        let durability = server.as_ref().map_or(durability, |server| server.durability);
        Config { stored, server, durability, budgets }
    }

    /// Iterates over the budgets, each once.
    pub fn distinct_budgets(&self) -> impl Iterator<Item = &Arc<Budget>> {
        self.budgets.iter().filter(|(keyspace, budget)| budget.keyspaces[0] == **keyspace).map(|(_, budget)| budget)
    }
}

pub(crate) struct Caches {
    pub config: ArcSwap<Config>,
    /// Bit `n % 64` is set if keyspace `n` has a limit.
    limited: AtomicU64,
    pub accesses: AccessTable,
    seeds: [u64; 2],
    pub(super) list_bytes_max: usize,
    /// The number of keys in all keyspaces that have a limit.
    pub(super) keys: AtomicI64,
    pub evicted_keys: AtomicU64,
    /// The evictor starts with the first limit.
    pub has_evictor: AtomicBool,
    pub wake: Event,
}

impl Caches {
    /// The memory for eviction is less than one more memtable per shard.
    pub fn new(shards: u16, memtable_bytes: u64, seed: u64) -> Caches {
        Caches {
            config: ArcSwap::from_pointee(Config::new(BTreeMap::new(), None, Durability::Sync)),
            limited: AtomicU64::new(0),
            accesses: AccessTable::new(shards, memtable_bytes / 2),
            seeds: [0, 1].map(|nth| Keyspace(nth).hash(&[], seed)),
            list_bytes_max: (memtable_bytes / 4).max(LIST_BYTES_MIN) as usize,
            keys: AtomicI64::new(0),
            evicted_keys: AtomicU64::new(0),
            has_evictor: AtomicBool::new(false),
            wake: Event::default(),
        }
    }

    pub fn set_config(&self, config: &Arc<Config>) {
        self.config.store(Arc::clone(config));
        self.limited.store(config.budgets.keys().fold(0, |bits, keyspace| bits | 1 << (keyspace.0 % 64)), Relaxed);
        self.wake.set();
    }

    /// False only if the keyspace has no limit.
    #[inline]
    pub fn may_limit(&self, keyspace: Keyspace) -> bool {
        self.limited.load(Relaxed) >> (keyspace.0 % 64) & 1 != 0
    }

    /// Every get computes this, and a collision only affects the choice of a victim. So keys of usual
    /// lengths take a cheaper hash than the memtables'.
    #[inline(always)]
    pub fn hash(&self, keyspace: Keyspace, key: &[u8]) -> u64 {
        let word = |at: usize| key[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let mix = |state: u64, first, second| fold(word(first) ^ state, word(second) ^ self.seeds[1]);
        let state = match key.len() {
            len @ 8..=16 => mix(self.seeds[0], 0, len - 8),
            len @ 17..=32 => mix(mix(self.seeds[0], 0, 8), len - 16, len - 8),
            _ => return self.general_hash(keyspace, key),
        };
        fold(state ^ (key.len() as u64) << 16 ^ u64::from(keyspace.0), GOLDEN_RATIO)
    }

    #[inline(never)]
    fn general_hash(&self, keyspace: Keyspace, key: &[u8]) -> u64 {
        keyspace.hash(key, self.seeds[0])
    }

    pub fn keys(&self) -> u64 {
        self.keys.load(Relaxed).max(0) as u64
    }

    #[inline(always)]
    pub fn begin_read(&self, keyspace: Keyspace, key: &[u8]) -> Option<PendingUse<'_>> {
        let is_recorded = self.may_limit(keyspace) && !planted(Canary::IgnoreCacheReads);
        if is_recorded { self.accesses.begin_use(self.hash(keyspace, key)) } else { None }
    }

    #[inline(always)]
    pub fn record_read(&self, keyspace: Keyspace, key: &[u8]) {
        if !planted(Canary::IgnoreCacheReads) {
            self.accesses.record_use(self.hash(keyspace, key));
        }
    }

    /// Prefetches the access history of keys that are about to be used.
    pub fn prefetch(&self, keyspace: Keyspace, keys: &[&[u8]]) {
        if self.keys() >= PREFETCH_KEYS_MIN {
            for key in keys {
                self.begin_read(keyspace, key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn similar_keys_of_any_length_are_spread_over_the_buckets() {
        let caches = Caches::new(1, 0, 0);
        for (before, after) in (0..36).flat_map(|before| [0, 3, 13, 20].map(|after| (before, after))) {
            let key = |n: u16| format!("{}{:04}{}", "k".repeat(before), n / 2, "k".repeat(after));
            let buckets =
                BTreeSet::from_iter((0..1024).map(|n| caches.hash(Keyspace(n % 2), key(n).as_bytes()) % 1024));
            // Random numbers would give 647, with a standard deviation of 10.
            assert!(buckets.len() > 590, "{} buckets for keys like {}", buckets.len(), key(0));
        }
    }
}
