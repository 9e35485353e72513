//! Whether a replica or a backup has data. The daemon's catalog of users and settings does not
//! count, because every new cluster writes one.

use corering_base::ids::Keyspace;
use corering_format::manifest::TableMeta;

use crate::client::Client;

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
