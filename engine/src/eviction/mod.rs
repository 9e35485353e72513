//! Cache limits and eviction (docs/cache.md, docs/internals/eviction.md). Start with
//! [`Client::set_cache_limit`](crate::Client::set_cache_limit).
//!
//! Guards: only keys of keyspaces with a limit are evicted, and no ephemeral key. An eviction is an
//! ordinary delete. Reads change only memory.
//! Crash leaves: the limits. Sizes are measured again, and the access history starts empty.
//! Does not: write to a shard (`shard/evicting.rs`).

mod access;
pub(crate) mod budget;
pub(crate) mod caches;
pub(crate) mod candidates;
pub(crate) mod evictor;
mod growing;
mod ledger;
mod measure;
pub(crate) mod meter;
mod pages;
mod tags;
mod usage;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use corering_base::ids::Keyspace;
use corering_base::options::Durability;
pub use corering_format::cache_limits::{CacheLimit, EvictionPolicy};

/// The state of one keyspace's cache. A keyspace without a limit is not measured, and reports zeros.
/// The counters start when the database is opened or the keyspace gets a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct CacheStats {
    /// The limit in force.
    pub limit: Option<CacheLimit>,
    /// The limit is [`CacheServer::shared_limit`], not the keyspace's own.
    pub is_shared: bool,
    /// The size of the live keys and values, including collections.
    pub used_bytes: u64,
    /// The number of live keys.
    pub keys: u64,
    /// The number of evicted keys.
    pub evicted_keys: u64,
    /// Their size.
    pub evicted_bytes: u64,
    /// The number of writes that were refused at the limit.
    pub refused_writes: u64,
    /// The stored keys are being measured, after an open, a bulk load or a range delete. Until then
    /// `used_bytes` and `keys` are inexact, and the limit is not enforced.
    pub is_measuring: bool,
}

/// The recorded accesses of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyAccess {
    /// The time since the last access, to about 100 ms.
    pub idle: Duration,
    /// The number of accesses. It saturates, and is halved as the cache's keys are replaced.
    pub count: u32,
}

/// Is told of evictions.
pub trait EvictionListener: Send + Sync {
    /// Called with the keys of one eviction while their shard is locked, so it must not use the
    /// database. The result is called once the eviction is durable and visible.
    fn evicting(&self, keys: Vec<(Keyspace, Box<[u8]>)>) -> Box<dyn FnOnce() + Send>;
}

/// The settings of a server that decides itself what counts as an access and which writes to refuse;
/// see [`Client::serve_caches`](crate::Client::serve_caches). They are not stored.
#[derive(Clone)]
pub struct CacheServer {
    /// One limit on the total size of the `shared_keyspaces` that have no limit of their own.
    pub shared_limit: Option<CacheLimit>,
    /// The numbers of the keyspaces that share that limit.
    pub shared_keyspaces: Range<u16>,
    /// The durability level of evictions.
    pub durability: Durability,
    /// Is told of every eviction.
    pub listener: Arc<dyn EvictionListener>,
}
