//! The catalog as keys of the replicated database.
//!
//! Guards: a version is one commit at `sync`, whatever the setting `durability` says.

use corering_engine::{Client, Durability, Error, ScanRange, WriteBatch, WriteOptions};
use corering_exec::METADATA;
use futures_lite::future::block_on;

use super::snapshot::{Entries, LIBRARY, Snapshot, diff};

/// The value is: cluster id: 8 | version: 8 | rights version: 8, each little-endian.
const HEADER: &[u8] = b"catalog/header";

/// Reads all entries. The version is 0 if they are not this cluster's catalog, as in a database that
/// was restored from another cluster's backup.
pub fn load(client: &Client, cluster: u64) -> Result<Snapshot, Error> {
    let mut entries = Entries::new();
    block_on(async {
        let snapshot = client.snapshot_async().await?;
        for prefix in [b"catalog/", LIBRARY] {
            let mut records = client.scan_once(&snapshot, ScanRange::prefix(METADATA, prefix)).await?;
            while let Some((key, value)) = records.next_ref()? {
                entries.insert(key.into(), value.bytes.into());
            }
        }
        Ok::<(), Error>(())
    })?;
    let header = entries.remove(HEADER).unwrap_or_default();
    let [version, rights_version] = match *header.as_chunks().0 {
        [id, version, rights, ..] if id == cluster.to_le_bytes() => [version, rights].map(u64::from_le_bytes),
        _ => [0, 0],
    };
    Ok(Snapshot { version, rights_version, entries })
}

pub fn commit(client: &Client, cluster: u64, stored: &Snapshot, next: &Snapshot) -> Result<(), Error> {
    let mut batch = WriteBatch::new();
    for (key, value) in diff(&stored.entries, &next.entries) {
        match value {
            Some(value) => batch.put(METADATA, &key, &value),
            None => batch.delete(METADATA, &key),
        };
    }
    batch.put(METADATA, HEADER, [cluster, next.version, next.rights_version].map(u64::to_le_bytes).as_flattened());
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    client.write_batch(batch, options).wait().map(drop)
}
