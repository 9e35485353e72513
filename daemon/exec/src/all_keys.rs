//! A background scan of all keys in all databases.

use std::rc::Rc;

use corering_engine::runtime::Executor;
use corering_engine::{Client, Error, Keyspace, ScanRange, ValueRef};

use super::hub::Hub;
use crate::config::DATABASES;

/// Number of keys to visit between yields.
const LOOK_MAX: usize = 128;

/// Calls `visit` for each key of one snapshot. Returns early if the server is stopping.
pub async fn look_at_all(
    hub: &Hub,
    client: &Client,
    executor: &Rc<dyn Executor>,
    mut look: impl FnMut(Keyspace, &[u8], ValueRef<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let snapshot = client.snapshot_async().await?;
    for keyspace in (0..DATABASES).map(Keyspace) {
        let mut scan = client.scan_async(&snapshot, ScanRange::all(keyspace)).await?;
        loop {
            let mut looked = 0;
            while looked < LOOK_MAX
                && let Some((key, value)) = scan.next_stored()?
            {
                looked += 1;
                look(keyspace, key, value)?;
            }
            if hub.is_stopping() {
                return Ok(());
            }
            if looked < LOOK_MAX {
                break;
            }
            executor.yield_now().await;
        }
    }
    Ok(())
}
