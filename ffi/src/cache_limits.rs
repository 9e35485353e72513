//! The cache operations that concern limits and eviction.

use crate::cache_types::corering_cache_stats;
use crate::engine::eviction::{CacheLimit, EvictionPolicy};
use crate::engine::{Client, Error, Keyspace};
use crate::failure::Failure;
use crate::reply::Reply;
use crate::service::Request;

pub(crate) fn set(keyspace: Keyspace, bytes: u64, policy: u32) -> Result<Request, Failure> {
    let unknown = || Failure::argument(format!("{policy} is not a valid corering_eviction_policy"));
    let policy = *EvictionPolicy::ALL.get(policy as usize).ok_or_else(unknown)?;
    let limit = (bytes > 0 || policy != EvictionPolicy::NoEviction).then_some(CacheLimit { bytes, policy });
    Ok(Request::direct(move |db| db.set_cache_limit(keyspace, limit), Reply::done))
}

pub(crate) fn stats(db: &Client, keyspace: Keyspace) -> Result<Reply, Error> {
    let (cache, refills) = (db.cache_stats(keyspace)?, db.refill_stats()?);
    Ok(Reply::CacheStats(corering_cache_stats {
        limit_bytes: cache.limit.map_or(0, |limit| limit.bytes),
        policy: cache.limit.map_or(0, |limit| limit.policy as u32),
        is_measuring: cache.is_measuring,
        used_bytes: cache.used_bytes,
        keys: cache.keys,
        evicted_keys: cache.evicted_keys,
        evicted_bytes: cache.evicted_bytes,
        refused_writes: cache.refused_writes,
        leases_granted: refills.granted,
        refills_stored: refills.filled,
        refills_refused: refills.refused,
        stale_hits: refills.stale_hits,
    }))
}

pub(crate) fn access(db: &Client, keyspace: Keyspace, key: &[u8]) -> Reply {
    let Some(access) = db.key_access(keyspace, key) else { return Reply::NotFound };
    Reply::Access { count: access.count, idle_ms: access.idle.as_millis() as u64 }
}
