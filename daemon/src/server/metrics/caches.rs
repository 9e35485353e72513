//! Metrics of the databases that have a size limit.

use corering_engine::Client;
use corering_exec::eviction::{DatabaseCache, database_caches};

use super::{COUNTER, Exposition, GAUGE};

pub fn write(client: &Client, text: &mut Exposition) {
    let Some(caches) = database_caches(client).ok().filter(|caches| !caches.is_empty()) else { return };
    let mut family = |name, kind, help, value_of: fn(&DatabaseCache) -> u64| {
        text.family(name, kind, help);
        caches.iter().for_each(|cache| text.sample(name, &[("db", &cache.database.to_string())], value_of(cache)));
    };
    let help = "Size limit of the database: its own, or the maxmemory that it shares.";
    family("corering_cache_limit_bytes", GAUGE, help, |cache| cache.limit.bytes);
    family("corering_cache_shared", GAUGE, "1 if the limit is maxmemory.", |cache| cache.stats.is_shared.into());
    family("corering_cache_used_bytes", GAUGE, "Size of the live keys and values.", |cache| cache.stats.used_bytes);
    family("corering_cache_keys", GAUGE, "Number of live keys.", |cache| cache.stats.keys);
    family("corering_cache_evicted_keys_total", COUNTER, "Evicted keys.", |cache| cache.stats.evicted_keys);
    family("corering_cache_evicted_bytes_total", COUNTER, "Size of evicted keys.", |cache| cache.stats.evicted_bytes);
    let help = "Commands refused with OOM.";
    family("corering_cache_refused_writes_total", COUNTER, help, |cache| cache.stats.refused_writes);
    let help = "1 while the stored keys are being measured and the limit is not enforced.";
    family("corering_cache_measuring", GAUGE, help, |cache| cache.stats.is_measuring.into());
}
