//! Leases for the refills of a cache (docs/cache.md), in the manner of Memcached's leases.
//!
//! Guards: while a lease lasts, one client loads the key, unless two leases in a row have left the
//! waiting lookups without a value. Those then share the next, so that failing loads form no line.
//! A refill is refused if the key was written or deleted after its token was issued. Lookups write
//! nothing to the log.
//! Crash leaves: no leases, so refills that were under way are refused.

use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::pending::Pending;
use corering_base::value::ValueRef;
use parking_lot::Mutex;

use super::limits::{millis, positive_millis};
use super::{Call, Poll, Waiting};
use crate::client::Client;
use crate::shard::Tx;
use crate::shard::call::Readiness;
use crate::shard::refill_leases::RefillLease;
pub use crate::shard::refill_leases::RefillStats;
use crate::shard::tx::check_sizes;

/// The options of a lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LookupOptions {
    /// How long other clients leave the load to the holder of the lease. Default: 30 s.
    pub lease: Duration,
    /// A value is stale during this last part of its time to live. Default: zero.
    pub stale: Duration,
}

impl Default for LookupOptions {
    fn default() -> LookupOptions {
        LookupOptions { lease: Duration::from_secs(30), stale: Duration::ZERO }
    }
}

/// The result of a lookup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    Hit(Vec<u8>),
    /// The caller holds the lease. It must load the value, and then fill or abandon the key.
    Load {
        token: u64,
        stale: Option<Vec<u8>>,
    },
    /// Another client is loading the key, and this is the old value.
    Stale(Vec<u8>),
    /// Another client is loading the key, and there is no value.
    Busy,
}

/// A key of a cache. It is an ordinary key, which all other calls can read, write and delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CacheKey {
    keyspace: Keyspace,
    key: Arc<[u8]>,
}

/// The tokens of the first and the last lease for which one lookup has waited.
type AwaitedTokens = Option<(u64, u64)>;

/// Returns a value's bytes, and whether it is still fresh at `at_ms`.
fn inspect(value: ValueRef<'_>, at_ms: u64) -> Result<(Vec<u8>, bool)> {
    if value.kind != Kind::BYTES {
        return Err(Error::invalid("the key holds a collection, but a cached value is a string"));
    }
    Ok((value.bytes.to_vec(), !value.expiry.is_past(at_ms)))
}

impl CacheKey {
    pub fn new(keyspace: Keyspace, key: &[u8]) -> Result<CacheKey> {
        crate::shard::range_deletes::check_deletable(keyspace)?;
        check_sizes(key, 0).map(|()| CacheKey { keyspace, key: key.into() })
    }

    fn call<T: 'static>(
        &self,
        bytes: usize,
        f: impl Fn(&CacheKey, &mut Tx<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Call<T> {
        let owned = self.clone();
        Call::new((self.keyspace, Arc::clone(&self.key)), bytes, move |tx| f(&owned, tx))
    }

    /// Returns the key's lease, unless the key has changed since. The shard revokes leases as it
    /// applies records, but does not see bulk loads or this operation's own writes that way.
    fn lease(&self, tx: &Tx<'_>) -> Result<Option<RefillLease>> {
        let CacheKey { keyspace, ref key } = *self;
        let lease = tx.service_state(key)?.with_leases(|leases| leases.get(keyspace, key));
        let last_change = if tx.has_written(keyspace, key) { CommitTs::MAX } else { tx.last_change(keyspace, key)? };
        Ok(lease.filter(|lease| last_change <= lease.last_change))
    }

    fn look_up(
        &self,
        tx: &Tx<'_>,
        lease_ms: u64,
        stale_ms: u64,
        awaited: &mut AwaitedTokens,
    ) -> Result<(Lookup, Readiness)> {
        let CacheKey { keyspace, ref key } = *self;
        let stale = match tx.get(keyspace, key)?.map(|value| inspect(value, tx.now_ms() + stale_ms)).transpose()? {
            Some((value, true)) => return Ok((Lookup::Hit(value), Readiness::Ready)),
            found => found.map(|(value, _)| value),
        };
        let (lease, now_ms, last_change) = (self.lease(tx)?, tx.monotonic_ms(), tx.last_change(keyspace, key)?);
        let live = lease.filter(|lease| now_ms < lease.until_ms && !planted(Canary::GrantEveryRefill));
        Ok(tx.service_state(key)?.with_leases(|leases| match (live, stale) {
            (Some(live), None) if awaited.is_some_and(|(first, _)| Some(first) <= live.shared_since) => {
                leases.stats.granted += 1;
                (Lookup::Load { token: live.token, stale: None }, Readiness::Ready)
            }
            (Some(live), None) => {
                awaited.get_or_insert((live.token, live.token)).1 = live.token;
                (Lookup::Busy, Readiness::NotYet { retry_in_ms: Some(live.until_ms - now_ms) })
            }
            (Some(_), Some(value)) => {
                leases.stats.stale_hits += 1;
                (Lookup::Stale(value), Readiness::Ready)
            }
            (None, stale) => {
                // A successor shares the token. Otherwise loads that outlast the lease would
                // invalidate each other for ever.
                let token = lease.map_or_else(|| tx.unique_number(), |lease| lease.token);
                let shared_since =
                    awaited.filter(|(first, last)| first != last && *last != token).map(|(first, _)| first);
                let lease = RefillLease { token, until_ms: now_ms + lease_ms, last_change, shared_since };
                leases.set(keyspace, key, lease, now_ms);
                leases.stats.granted += 1;
                (Lookup::Load { token, stale }, Readiness::Ready)
            }
        }))
    }

    /// Stores a loaded value for `ttl`, which includes its stale time, or else without an expiry.
    /// The result is false, and nothing is stored, if the token is no longer valid.
    pub fn fill(&self, token: u64, value: &[u8], ttl: Option<Duration>) -> Result<Call<bool>> {
        check_sizes(&self.key, value.len())?;
        let (ttl_ms, value) = (ttl.map(|ttl| positive_millis("the time to live", ttl)).transpose()?, value.to_vec());
        Ok(self.call(value.len(), move |cached @ CacheKey { keyspace, key }, tx| {
            let is_valid = cached.lease(tx)?.is_some_and(|lease| lease.token == token);
            if is_valid {
                let expiry = ttl_ms.map_or(Expiry::NEVER, |ms| Expiry::at_ms(tx.now_ms() + ms));
                tx.put(*keyspace, key, &value, Kind::BYTES, expiry)?;
            }
            tx.service_state(key)?.with_leases(|leases| {
                *if is_valid { &mut leases.stats.filled } else { &mut leases.stats.refused } += 1;
            });
            Ok(is_valid)
        }))
    }

    /// Ends a lease after a failed load, so that the next client can load at once. The result says
    /// whether the token was valid.
    pub fn abandon(&self, token: u64) -> Call<bool> {
        self.call(0, move |cached, tx| {
            let is_valid = cached.lease(tx)?.is_some_and(|lease| lease.token == token);
            if is_valid {
                tx.revoke_refill(cached.keyspace, &cached.key);
            }
            Ok(is_valid)
        })
    }

    /// Refuses the refills that have begun, and keeps the value for at most `stale`. With zero it
    /// deletes the key. The result says whether the key existed.
    pub fn invalidate(&self, stale: Duration) -> Result<Call<bool>> {
        let stale_ms = millis("the stale time", stale)?;
        Ok(self.call(0, move |CacheKey { keyspace, key }, tx| {
            let existed = tx.has(*keyspace, key)?;
            if !existed || stale_ms == 0 {
                return tx.delete(*keyspace, key).map(|()| existed);
            }
            let expiry_ms = tx.stored(*keyspace, key)?.and_then(|value| value.expiry.unix_ms());
            tx.expire(*keyspace, key, Expiry::at_ms(expiry_ms.unwrap_or(u64::MAX).min(tx.now_ms() + stale_ms)))
        }))
    }
}

impl Client {
    /// Looks a key up, and takes its lease if the value is missing or stale. It waits up to
    /// `timeout` while the result would be [`Lookup::Busy`]. A hit costs what a get does.
    pub fn cache_lookup(&self, cached: &CacheKey, options: LookupOptions, timeout: Duration) -> Waiting<Lookup> {
        let start = || {
            let lease_ms = positive_millis("the lease", options.lease)?;
            let stale_ms = millis("the stale time", options.stale)?;
            self.check_keyspace(cached.keyspace)?;
            let at_ms = if stale_ms == 0 { 0 } else { self.clock().wall_ms() + stale_ms };
            let found =
                self.get_with(cached.keyspace, &cached.key, |found| found.map(|value| inspect(value, at_ms)))?;
            if let Some((value, true)) = found.transpose()? {
                return Ok(Pending::ready(Ok(Lookup::Hit(value))).into());
            }
            let awaited = Mutex::default();
            let call = cached.call(0, move |cached, tx| cached.look_up(tx, lease_ms, stale_ms, &mut awaited.lock()));
            Ok(self.poll(Poll::new("refill", call), timeout))
        };
        start().unwrap_or_else(|error| Pending::ready(Err(error)).into())
    }

    /// Returns the cached value, or calls `load` and caches its result. Concurrent callers wait for
    /// that load, or get the stale value. The value is fresh for `ttl`, and then stale for
    /// `options.stale`. A value that cannot be stored is still returned. Blocks.
    ///
    /// ```
    /// use corering_engine::prelude::*;
    /// use corering_engine::services::refill::{CacheKey, LookupOptions};
    ///
    /// let dir = tempfile::tempdir()?;
    /// let engine = Engine::open(dir.path(), Options::default())?;
    /// let (db, key) = (engine.client(), CacheKey::new(Keyspace::DEFAULT, b"user:7")?);
    /// for name in ["Ada", "Bob"] {
    ///     let user = db.get_or_load(&key, None, LookupOptions::default(), || Ok::<_, Error>(name.into()))?;
    ///     assert_eq!(user, b"Ada");
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn get_or_load<E: From<Error>>(
        &self,
        cached: &CacheKey,
        ttl: Option<Duration>,
        options: LookupOptions,
        load: impl FnOnce() -> std::result::Result<Vec<u8>, E>,
    ) -> std::result::Result<Vec<u8>, E> {
        let ttl = ttl.map(|ttl| ttl.saturating_add(options.stale));
        ttl.map(|ttl| positive_millis("the time to live", ttl)).transpose()?;
        let token = loop {
            match self.cache_lookup(cached, options, Duration::MAX).wait()? {
                Lookup::Hit(value) | Lookup::Stale(value) => return Ok(value),
                Lookup::Load { token, .. } => break token,
                Lookup::Busy => {}
            }
        };
        let loaded = load();
        let fill = |value: &Vec<u8>| cached.fill(token, value, ttl).and_then(|fill| self.call(fill).wait());
        if !loaded.as_ref().is_ok_and(|value| fill(value).is_ok()) {
            // If this fails too, the lease ends by itself.
            let _ = self.call(cached.abandon(token)).wait();
        }
        loaded
    }

    /// Refuses the refills of a keyspace that have begun. Call it when deleting all its keys one by
    /// one; a range delete does it by itself.
    pub fn revoke_refills(&self, keyspace: Keyspace) -> Result<()> {
        self.service_states().map(|states| states.for_each(|state| state.revoke_leases(keyspace)))
    }

    /// Returns the counts of refill leases, over all keyspaces.
    pub fn refill_stats(&self) -> Result<RefillStats> {
        let all = self.service_states()?.map(|state| state.with_leases(|leases| leases.stats));
        Ok(all.fold(RefillStats::default(), |sum, shard| RefillStats {
            granted: sum.granted + shard.granted,
            filled: sum.filled + shard.filled,
            refused: sum.refused + shard.refused,
            stale_hits: sum.stale_hits + shard.stale_hits,
        }))
    }
}
