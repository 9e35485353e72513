//! Cache limits: storing them, putting them in force, and their statistics (`eviction/`).
//!
//! Guards: a limit takes effect only once it is durable.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace, Kind};
use corering_base::options::Durability;
use corering_base::pending::Pending;
use corering_base::value::ValueRef;
use corering_format::cache_limits::{CACHE_LIMITS, LIMITS_KEY, decode_limits, encode_limits};
use corering_runtime::TaskClass;

use super::{Client, WriteOptions};
use crate::eviction::caches::Config;
use crate::eviction::evictor::{self, MEASURE_BATCH_STEPS};
use crate::eviction::{CacheLimit, CacheServer, CacheStats, KeyAccess};
use crate::shard::range_deletes::check_deletable;
use crate::shard::{ShardHandle, Tx};

/// Keys that are measured at once when limits are put in force. The evictor measures the rest.
const MEASURED_AT_ONCE: usize = 64 << 10;
/// On a slow disk, the evictor takes over after this time.
const MEASURE_AT_ONCE_MS_MAX: u64 = 500;
const MEASUREMENT_POLL: Duration = Duration::from_millis(5);

fn decode(value: Option<ValueRef<'_>>) -> Result<BTreeMap<Keyspace, CacheLimit>> {
    decode_limits(value.map_or(&[], |value| value.bytes))
        .map_err(|damage| damage.in_file(std::path::Path::new("the cache limits"), 0))
}

pub(super) fn stored_limits(tx: &Tx<'_>, key: &[u8]) -> Result<BTreeMap<Keyspace, CacheLimit>> {
    decode(tx.get(CACHE_LIMITS, key)?)
}

/// Stores or removes the limit of a keyspace. With `must_write`, it writes even if nothing changes.
pub(super) fn store_limit(
    tx: &mut Tx<'_>,
    keyspace: Keyspace,
    limit: Option<CacheLimit>,
    must_write: bool,
) -> Result<()> {
    let mut limits = stored_limits(tx, LIMITS_KEY)?;
    if limits.remove(&keyspace) == limit && !must_write {
        return Ok(());
    }
    limits.extend(limit.map(|limit| (keyspace, limit)));
    tx.put(CACHE_LIMITS, LIMITS_KEY, &encode_limits(&limits), Kind::BYTES, Expiry::NEVER)
}

impl Client {
    /// Makes a keyspace a cache of bounded size, or with `None` removes its limit. The limit is stored
    /// in the database. The result is ready once it is durable and the keyspace has been measured.
    /// Keys beyond the limit are then evicted in the background.
    ///
    /// A write for which the policy cannot free enough fails; see [`Error::is_cache_full`].
    ///
    /// Fails if the limit is zero, the keyspace is internal or dropped, or the database is read-only.
    pub fn set_cache_limit(&self, keyspace: Keyspace, limit: Option<CacheLimit>) -> Pending<()> {
        let store = match self.limit_change(keyspace, limit, false) {
            Ok(store) => store,
            Err(error) => return Pending::ready(Err(error)),
        };
        let durable = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
        self.enforce_after(self.run(LIMITS_KEY, durable, store), keyspace)
    }

    /// Checks the arguments of [`Client::set_cache_limit`], and returns the operation that stores them.
    pub(crate) fn limit_change(
        &self,
        keyspace: Keyspace,
        limit: Option<CacheLimit>,
        must_write: bool,
    ) -> Result<impl Fn(&mut Tx<'_>) -> Result<()> + Send + Sync + use<>> {
        if limit.is_some_and(|limit| limit.bytes == 0) {
            return Err(Error::invalid("a cache limit must be at least one byte"));
        }
        self.shared.check_writable().and_then(|()| check_deletable(keyspace))?;
        let dropped = Arc::clone(&self.shared.dropped_keyspaces);
        Ok(move |tx: &mut Tx<'_>| dropped.check(keyspace).and_then(|()| store_limit(tx, keyspace, limit, must_write)))
    }

    /// Puts the limits in force that a transaction has stored. The result is ready once `keyspace` has been measured.
    #[doc(hidden)]
    pub fn enforce_cache_limit(&self, keyspace: Keyspace) -> Pending<()> {
        self.enforce_after(Pending::ready(Ok(())), keyspace)
    }

    fn enforce_after(&self, stored: Pending<()>, keyspace: Keyspace) -> Pending<()> {
        let client = self.clone();
        self.shared.shards[0].jobs.run(async move |tasks| {
            stored.await?;
            client.load_cache_limits(None)?;
            while client.cache_stats(keyspace)?.is_measuring {
                client.shard_failure().map_or(Ok(()), Err)?;
                tasks.executor.sleep(MEASUREMENT_POLL).await;
            }
            Ok(())
        })
    }

    /// Returns the keyspaces that have a limit of their own.
    pub fn cache_limits(&self) -> Result<BTreeMap<Keyspace, CacheLimit>> {
        self.get_with(CACHE_LIMITS, LIMITS_KEY, decode)?
    }

    /// Returns the limit, the size and the counters of a keyspace, in constant time.
    pub fn cache_stats(&self, keyspace: Keyspace) -> Result<CacheStats> {
        self.check_open()?;
        let mut stats = CacheStats::default();
        for shard in self.shared.shards.iter().filter(|_| self.may_have_cache_limit(keyspace)) {
            shard.with_drained_core(|core| core.with_meter(|meter, data| meter.add_stats(data, keyspace, &mut stats)));
        }
        Ok(stats)
    }

    /// Returns the number of keys that were evicted from any keyspace since the database was opened.
    pub fn evicted_keys(&self) -> u64 {
        self.shared.caches.evicted_keys.load(Ordering::Relaxed)
    }

    /// Records an access to a key for LRU and LFU. Gets and writes do so themselves. Scans and reads
    /// through a [`Tx`] or a [`Look`](crate::Look) do not.
    #[inline(always)]
    pub fn touch(&self, keyspace: Keyspace, key: &[u8]) {
        if self.may_have_cache_limit(keyspace) {
            self.touch_cached(keyspace, key);
        }
    }

    /// Like [`Client::touch`], after [`Client::may_have_cache_limit`] has returned true.
    #[doc(hidden)]
    #[inline(always)]
    pub fn touch_cached(&self, keyspace: Keyspace, key: &[u8]) {
        self.shared.caches.record_read(keyspace, key);
    }

    /// Returns the recorded accesses of a key in a keyspace that has a limit. Memory for them is
    /// bounded, so a key that was not used recently may have none.
    pub fn key_access(&self, keyspace: Keyspace, key: &[u8]) -> Option<KeyAccess> {
        let caches = &self.shared.caches;
        let access = caches.accesses.get(caches.hash(keyspace, key)).filter(|_| caches.may_limit(keyspace))?;
        let idle = Duration::from_nanos(self.shared.clock.monotonic_ns().saturating_sub(access.time_ns()));
        Some(KeyAccess { idle, count: access.count() as u32 })
    }

    /// Applies a server's cache settings. From the first call on, gets record no accesses and no
    /// write is refused: the server calls [`Client::touch`] and [`Client::check_cache_space`] as its
    /// protocol requires.
    pub fn serve_caches(&self, server: CacheServer) -> Result<()> {
        self.load_cache_limits(Some(server))
    }

    /// Returns the limit in force for a keyspace: its own, or the shared one.
    pub fn cache_limit(&self, keyspace: Keyspace) -> Option<CacheLimit> {
        self.shared.caches.config.load().budgets.get(&keyspace).map(|budget| budget.limit)
    }

    /// A quick test that is false only if the keyspace has no limit.
    #[inline]
    pub fn may_have_cache_limit(&self, keyspace: Keyspace) -> bool {
        self.shared.caches.may_limit(keyspace)
    }

    /// Fails, and counts a refused write, if the keyspace is over its limit and eviction cannot change
    /// that. Must not be called within an atomic operation.
    pub fn check_cache_space(&self, keyspace: Keyspace) -> Result<()> {
        if self.cache_admits(keyspace, 0) {
            return Ok(());
        }
        self.refuse_cache_write(keyspace)
    }

    /// Counts a write that a server refuses for lack of space, and fails with its error. Must not be
    /// called within an atomic operation.
    pub fn refuse_cache_write(&self, keyspace: Keyspace) -> Result<()> {
        self.shared.shards[0].with_core(|core| core.with_meter(|meter, _| meter.refuse(keyspace))).unwrap_or(Ok(()))
    }

    /// Returns whether `bytes` more bytes fit into a keyspace, after all possible evictions.
    pub fn cache_admits(&self, keyspace: Keyspace, bytes: u32) -> bool {
        self.shared.caches.config.load().budgets.get(&keyspace).is_none_or(|budget| budget.admits(bytes.into()))
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.shared.read_only
    }

    /// One of several groups gets its slots' share of each limit. The shares add up to the limit.
    fn own_cache_limits(&self) -> Result<BTreeMap<Keyspace, CacheLimit>> {
        let mut limits = self.cache_limits()?;
        if let Some(slots) = self.slots().filter(|slots| !slots.is_empty()) {
            for limit in limits.values_mut() {
                let up_to =
                    |slot| (u128::from(limit.bytes) * u128::from(slot) / u128::from(crate::slots::SLOTS)) as u64;
                limit.bytes = (up_to(slots.end()) - up_to(slots.start())).max(1);
            }
        }
        Ok(limits)
    }

    /// Puts the stored limits in force, and a server's settings if they are given.
    #[doc(hidden)]
    pub fn load_cache_limits(&self, server: Option<CacheServer>) -> Result<()> {
        let (caches, shards) = (&self.shared.caches, &self.shared.shards);
        // Only the leader evicts.
        if self.shared.follower.is_some() || server.is_none() && self.own_cache_limits()? == caches.config.load().stored
        {
            return Ok(());
        }
        let has_limits = ShardHandle::with_cores(&Vec::from_iter(shards), |cores| {
            let server = server.or_else(|| caches.config.load().server.clone());
            let config = Arc::new(Config::new(self.own_cache_limits()?, server, self.shared.durability));
            cores.iter_mut().for_each(|core| core.configure_caches(caches, &config));
            caches.accesses.advance_clock(self.shared.clock.monotonic_ns());
            caches.set_config(&config);
            self.shared.set_records_reads(config.server.is_none() && !config.budgets.is_empty());
            Ok::<_, Error>(!config.budgets.is_empty())
        })?;
        let deadline_ms = self.shared.clock.monotonic_ms() + MEASURE_AT_ONCE_MS_MAX;
        for shard in shards {
            for _ in (0..MEASURED_AT_ONCE / shards.len()).step_by(MEASURE_BATCH_STEPS) {
                if !shard.with_core(|core| core.measure_caches(MEASURE_BATCH_STEPS))
                    || self.shared.clock.monotonic_ms() > deadline_ms
                {
                    break;
                }
            }
        }
        if has_limits && !caches.has_evictor.swap(true, Ordering::Relaxed) {
            let (client, caches, all) = (self.clone(), Arc::clone(caches), shards.clone());
            drop(shards[0].jobs.run(async move |tasks| {
                let evictor = evictor::run(client, caches, all, Rc::clone(&tasks.executor));
                tasks.executor.spawn(TaskClass::Foreground, Box::pin(evictor));
                Ok(())
            }));
        }
        Ok(())
    }
}
