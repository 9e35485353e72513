//! Whether a replica or a backup has data. The daemon's catalog of users and settings does not
//! count, because every new cluster writes one.

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_format::manifest::TableMeta;
use corering_format::services::SERVICE_DATA;
use corering_lsm::source::Source;

use crate::client::Client;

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

/// Also true of a new replica that has only settings, functions, sessions, empty queues, or keys that are gone again.
pub fn has_no_keys(client: &Client) -> bool {
    let entries = client.shards().iter().map(|shard| {
        let (state, _) = shard.view.latest();
        let in_memory = state.sealed.iter().chain([&state.active]).flat_map(|table| table.entries_so_far());
        let in_tables: u64 = state.tables.tables().map(|table| table.meta().entries).sum();
        in_memory.take(NEW_ENTRIES_MAX).count() + in_tables as usize
    });
    is_empty(client) || entries.sum::<usize>() < NEW_ENTRIES_MAX && matches!(has_live_key(client), Ok(false))
}

/// Looks each stored key up. A scan would wait for the memtables to be sorted, and keep them so.
fn has_live_key(client: &Client) -> Result<bool> {
    let is_live = |keyspace: Keyspace, key: &[u8]| {
        let is_of_user = keyspace < Keyspace::FIRST_INTERNAL && !Keyspace::OF_DAEMON.contains(&keyspace);
        (is_of_user || keyspace == SERVICE_DATA) && client.get_with(keyspace, key, |it| it.is_some()).unwrap_or(true)
    };
    for shard in client.shards() {
        let (state, _) = shard.view.latest();
        let mut in_memory = state.sealed.iter().chain([&state.active]).flat_map(|table| table.entries_so_far());
        if in_memory.any(|entry| is_live(entry.keyspace, entry.key)) {
            return Ok(true);
        }
        for run in state.tables.runs() {
            let mut cursor = Source::Run(run.clone()).cursor()?;
            cursor.seek(Keyspace(0), &[])?;
            while let Some((keyspace, key)) = cursor.key() {
                if is_live(keyspace, key) {
                    return Ok(true);
                }
                cursor.next_key()?;
            }
        }
    }
    Ok(false)
}
