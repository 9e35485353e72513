//! The C types of caches.

#![allow(non_camel_case_types)]

use std::ffi::c_void;

use crate::engine::CacheStats;
use crate::engine::services::refill::RefillStats;
use crate::op::corering_bytes;
use crate::raw::c_struct;

/// What a `corering_cache_op` does. Each kind names the fields that it uses besides `keyspace`, and
/// those of its reply. A "write" can also be part of a transaction or batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_cache_kind {
    /// Reads `key`, and takes its lease for `lease_ms` if the value is missing or in the last
    /// `stale_ms` of its life. Waits up to `wait_ms` while the result would be BUSY. Reply: `number`
    /// is a `corering_lookup`; `data` is the value, null if there is none; `token`.
    CORERING_CACHE_LOOKUP = 1,
    /// Write. Stores `value` under `key`: fresh for `ttl_ms`, then stale for `stale_ms`. Reply:
    /// `number` is 1, or 0 if nothing was stored because `token` is no longer valid.
    CORERING_CACHE_FILL = 2,
    /// Write. Ends the lease `token` of `key` after a failed load. Reply: `number` is 1 if it was
    /// valid.
    CORERING_CACHE_ABANDON = 3,
    /// Write. Refuses the refills of `key` that have begun, and keeps its value for at most
    /// `stale_ms`. Reply: `number` is 1 if it existed.
    CORERING_CACHE_INVALIDATE = 4,
    /// Refuses all refills of the keyspace that have begun.
    CORERING_CACHE_REVOKE = 5,
    /// Stores the keyspace's `limit_bytes` and `policy`. A limit of 0, without a policy, removes it.
    CORERING_CACHE_SET_LIMIT = 6,
    /// Reply: `cache_stats`.
    CORERING_CACHE_STATS = 7,
    /// Reply: the `number` of recent accesses of `key`, and `idle_ms` since the last. NOT_FOUND if
    /// none are recorded, as in a keyspace without a limit.
    CORERING_CACHE_ACCESS = 8,
}

/// The result of a lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_lookup {
    CORERING_LOOKUP_HIT = 1,
    /// The caller holds the lease. It must load the value, and then fill or abandon the key.
    CORERING_LOOKUP_LOAD = 2,
    /// Another client is loading the key, and this is the old value.
    CORERING_LOOKUP_STALE = 3,
    /// Another client is loading the key, and there is no value.
    CORERING_LOOKUP_BUSY = 4,
}

/// Which keys are deleted at the limit, as in Redis. A volatile policy evicts only keys with an
/// expiry. A write for which not enough can be evicted fails with CACHE_FULL.
#[allow(dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_eviction_policy {
    CORERING_POLICY_NOEVICTION = 0,
    CORERING_POLICY_ALLKEYS_LRU = 1,
    CORERING_POLICY_ALLKEYS_LFU = 2,
    CORERING_POLICY_ALLKEYS_RANDOM = 3,
    CORERING_POLICY_VOLATILE_LRU = 4,
    CORERING_POLICY_VOLATILE_LFU = 5,
    CORERING_POLICY_VOLATILE_RANDOM = 6,
    CORERING_POLICY_VOLATILE_TTL = 7,
    CORERING_POLICY_ALLKEYS_LRM = 8,
    CORERING_POLICY_VOLATILE_LRM = 9,
}

/// An operation on a cache (docs/cache.md), whose keys are ordinary keys of a keyspace. Fields that
/// its kind does not use must be zero.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_cache_op {
    /// The size of this struct as the program was compiled: sizeof(corering_cache_op).
    pub struct_size: usize,
    /// A `corering_cache_kind`.
    pub kind: u32,
    /// For writes: a `corering_durability`.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    pub keyspace: u32,
    pub key: corering_bytes,
    pub value: corering_bytes,
    pub token: u64,
    /// 0: no expiry.
    pub ttl_ms: u64,
    pub stale_ms: u64,
    /// How long others leave the load to the holder of the lease; 0: 30 s.
    pub lease_ms: u64,
    /// 0 does not wait; CORERING_WAIT_FOREVER has no timeout.
    pub wait_ms: u64,
    /// A `corering_eviction_policy`.
    pub policy: u32,
    /// The maximum size of the live keys and values. It may exceed the machine's memory.
    pub limit_bytes: u64,
}

/// The state of a cache. A keyspace without a limit is not measured. The counters start when the
/// database is opened. Later versions may append fields.
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
pub struct corering_cache_stats {
    /// 0: no limit.
    pub limit_bytes: u64,
    /// A `corering_eviction_policy`.
    pub policy: u32,
    /// The keys are being measured. Until then the sizes are inexact, and the limit is not enforced.
    pub is_measuring: bool,
    pub used_bytes: u64,
    pub keys: u64,
    pub evicted_keys: u64,
    pub evicted_bytes: u64,
    /// Writes that failed with CACHE_FULL.
    pub refused_writes: u64,
    /// This and the following counts cover all keyspaces.
    pub leases_granted: u64,
    pub refills_stored: u64,
    pub refills_refused: u64,
    pub stale_hits: u64,
}

/// The callback of `corering_cache_get_or_load`. It points `value` at the loaded bytes and returns
/// 0 or more, or returns an error status.
pub type corering_cache_loader = Option<extern "C-unwind" fn(context: *mut c_void, value: *mut corering_bytes) -> i32>;

c_struct!(growing corering_cache_op, first_len 112);

impl From<(CacheStats, RefillStats)> for corering_cache_stats {
    fn from((cache, refills): (CacheStats, RefillStats)) -> Self {
        Self {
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
        }
    }
}
