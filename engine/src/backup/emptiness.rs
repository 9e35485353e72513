//! Whether a replica or a backup has data. The daemon's catalog of users and settings does not
//! count, because every new cluster writes one.

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_format::manifest::TableMeta;
use corering_format::services::{BARRIERS, QUEUES, SAGAS};

use crate::client::{Client, ScanRange};

/// A replica with more entries is no new one, and is not searched for a live key.
const NEW_ENTRIES_MAX: usize = 10_000;

fn is_catalog_key(keyspace: Keyspace, key: &[u8]) -> bool {
    keyspace == Keyspace(0xfe00) && key.starts_with(b"catalog/")
}

pub fn has_only_catalog(table: &TableMeta) -> bool {
    [&table.lower, &table.upper].iter().all(|bound| is_catalog_key(bound.keyspace, bound.prefix()))
}

pub fn is_empty(client: &Client) -> bool {
    client.shards().iter().all(|shard| {
        let (state, _) = shard.view.latest();
        let mut in_memory = state.sealed.iter().chain([&state.active]).flat_map(|table| table.entries_so_far());
        state.tables.tables().all(|table| has_only_catalog(table.meta()))
            && in_memory.all(|entry| is_catalog_key(entry.keyspace, entry.key))
    })
}

/// Also true of a new replica that has only settings, sessions, or keys that are gone again.
pub fn has_no_keys(client: &Client) -> bool {
    let entries = client.shards().iter().map(|shard| {
        let (state, _) = shard.view.latest();
        let in_memory = state.sealed.iter().chain([&state.active]).flat_map(|table| table.entries_so_far());
        let in_tables: u64 = state.tables.tables().map(|table| table.meta().entries).sum();
        in_memory.take(NEW_ENTRIES_MAX).count() + in_tables as usize
    });
    is_empty(client) || entries.sum::<usize>() < NEW_ENTRIES_MAX && matches!(has_live_key(client), Ok(false))
}

fn has_live_key(client: &Client) -> Result<bool> {
    let view = client.view()?;
    for keyspace in client.stored_keyspaces(Keyspace(0))?.into_iter().chain([QUEUES, SAGAS, BARRIERS]) {
        let mut scan = client.scan(&view, ScanRange::all(keyspace))?;
        while let Some((key, _)) = scan.next_key()? {
            if !is_catalog_key(keyspace, key) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
