//! Connects the server to the engine's eviction: `maxmemory`, and `evicted` events.
//!
//! Does not: invalidate tracked or watched keys. An eviction is a delete, which does both.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use corering_engine::eviction::{CacheServer, EvictionListener};
use corering_engine::slots::SLOTS;
use corering_engine::{CacheLimit, CacheStats, Client, Error, Keyspace};

use super::context::CommandContext;
use super::errors::CommandResult;
use super::events::Event;
use super::operation::Notification;
use super::services::KeyspaceServices;
use crate::config::{DATABASES, Settings};

/// A limit that is never reached. Under an LFU policy, OBJECT FREQ works without `maxmemory`.
const UNLIMITED: u64 = u64::MAX;

/// One of several groups gets its slots' share of `maxmemory`.
fn shared_limit(settings: &Settings, client: &Client) -> Option<CacheLimit> {
    let policy = settings.maxmemory_policy;
    match settings.maxmemory {
        0 => policy.is_lfu().then_some(CacheLimit { bytes: UNLIMITED, policy }),
        bytes => {
            let parts = client.slots().and_then(|slots| SLOTS.checked_div(slots.len())).unwrap_or(1);
            Some(CacheLimit { bytes: bytes.div_ceil(parts.into()), policy })
        }
    }
}

/// A database that has a limit: its own, or `maxmemory`.
pub struct DatabaseCache {
    pub database: u16,
    /// The name of a keyspace that a program has created.
    pub name: Option<Vec<u8>>,
    pub limit: CacheLimit,
    pub stats: CacheStats,
}

/// Lists the databases and other keyspaces that have a limit. Those that only share `maxmemory` are
/// omitted while they are unused, except database 0.
pub fn database_caches(client: &Client) -> Result<Vec<DatabaseCache>, Error> {
    let mut caches = Vec::new();
    let others = client.cache_limits()?.split_off(&Keyspace(DATABASES));
    let names = if others.is_empty() { Vec::new() } else { client.keyspaces()? };
    for database in (0..DATABASES).chain(others.keys().map(|keyspace| keyspace.0)) {
        let name = names.iter().find(|(_, keyspace)| keyspace.0 == database).map(|(name, _)| name.clone());
        let stats = client.cache_stats(Keyspace(database))?;
        let is_listed = !stats.is_shared || database == 0 || stats.keys + stats.evicted_keys + stats.refused_writes > 0;
        let limit = stats.limit.filter(|limit| is_listed && limit.bytes != UNLIMITED);
        caches.extend(limit.map(|limit| DatabaseCache { database, name, limit, stats }));
    }
    Ok(caches)
}

fn warn_of_unlimited_keyspaces(client: &Client) {
    let named = client.keyspaces().unwrap_or_default();
    if let Some((name, _)) = named.iter().find(|(_, keyspace)| client.cache_limit(*keyspace).is_none()) {
        let name = name.escape_ascii();
        tracing::warn!("maxmemory does not cover named keyspaces such as \"{name}\"; CACHE.LIMIT takes their names");
    }
}

struct EventPublisher(Weak<KeyspaceServices>);

impl EvictionListener for EventPublisher {
    fn evicting(&self, keys: Vec<(Keyspace, Box<[u8]>)>) -> Box<dyn FnOnce() + Send> {
        let Some(services) = self.0.upgrade() else { return Box::new(|| ()) };
        let slot = services.notifies().then(|| services.reserve_slot());
        Box::new(move || {
            let keys = keys.iter().filter(|(keyspace, _)| keyspace.0 < DATABASES);
            keys.clone().for_each(|(keyspace, key)| services.blocked_clients.wake_consumers(*keyspace, key));
            if let Some(slot) = slot {
                slot.publish(
                    keys.map(|(keyspace, key)| Notification::single_event(*keyspace, key, Event::Evicted)).collect(),
                );
            }
        })
    }
}

impl KeyspaceServices {
    /// Like a Redis replica, a server that follows a source ignores `maxmemory`, or its copy would differ.
    pub fn set_following(self: &Arc<Self>, client: &Client, follows_source: bool) {
        self.follows_source.store(follows_source, Ordering::Release);
        self.configure_eviction(client);
    }

    /// Passes the current settings to the engine, if they have changed.
    pub fn configure_eviction(self: &Arc<Self>, client: &Client) {
        let mut applied = self.eviction_settings.lock();
        let settings = self.settings();
        let shared_limit = shared_limit(&settings, client).filter(|_| !self.follows_source.load(Ordering::Acquire));
        let durability = settings.durability;
        if *applied == Some((shared_limit, durability)) {
            // The coordinator of a new limit may have failed just after its commit. After an error, the next call tries again.
            if client.slots().is_some() {
                let _ = client.load_cache_limits(None);
            }
            return;
        }
        let listener = Arc::new(EventPublisher(Arc::downgrade(self)));
        match client.serve_caches(CacheServer { shared_limit, shared_keyspaces: 0..DATABASES, durability, listener }) {
            Ok(()) => {
                *applied = Some((shared_limit, durability));
                if settings.maxmemory > 0 {
                    warn_of_unlimited_keyspaces(client);
                }
            }
            Err(error) => {
                tracing::warn!(error.message = %error, "cannot read the cache limits; maxmemory is not applied")
            }
        }
    }
}

impl CommandContext {
    /// Refuses to move or copy a key into a full database, unless one limit covers both databases.
    pub fn check_destination(&self, destination: Keyspace) -> CommandResult {
        let is_shared = |keyspace| self.client.cache_stats(keyspace).is_ok_and(|stats| stats.is_shared);
        if destination == self.keyspace
            || self.client.cache_admits(destination, 0)
            || is_shared(destination) && is_shared(self.keyspace)
        {
            return Ok(());
        }
        Ok(self.client.check_cache_space(destination)?)
    }
}
