//! A background scan of all keys in all databases.

use std::rc::Rc;

use corering_engine::runtime::Executor;
use corering_engine::{Client, Error, Keyspace, ScanRange, ValueRef};

use super::services::KeyspaceServices;
use crate::config::DATABASES;

/// Number of keys to visit between yields.
const KEYS_PER_YIELD: usize = 128;

/// Calls `visit` for each key of one snapshot. Returns early if the server is stopping.
pub async fn scan_all_keys(
    services: &KeyspaceServices,
    client: &Client,
    executor: &Rc<dyn Executor>,
    mut visit: impl FnMut(Keyspace, &[u8], ValueRef<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let client = client.ignoring_intents().skipping_damaged_blocks();
    let snapshot = client.snapshot_async().await?;
    for keyspace in (0..DATABASES).map(Keyspace) {
        let mut scan = client.scan_async(&snapshot, ScanRange::all(keyspace)).await?;
        loop {
            let mut visited = 0;
            while visited < KEYS_PER_YIELD
                && let Some((key, value)) = scan.next_stored()?
            {
                visited += 1;
                visit(keyspace, key, value)?;
            }
            if services.is_stopping() {
                return Ok(());
            }
            if visited < KEYS_PER_YIELD {
                break;
            }
            executor.yield_now().await;
        }
    }
    Ok(())
}
