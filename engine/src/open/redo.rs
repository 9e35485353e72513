//! Rebuilds the collection pages lost in a crash by redoing the edits in the log
//! (docs/internals/collections.md).
//!
//! Guards: this completes before any read. If it fails for one collection, the open continues:
//! reads of that collection return an error, and its next change retries.

use std::sync::Arc;

use corering_base::mailbox::Mailbox;
use corering_base::options::Durability;
use corering_base::pending::pending;

use crate::client::{Client, WriteOptions};
use crate::shard::edits::PendingEdits;
use crate::shard::service::SpawnTask;

/// Runs on all shards in parallel, each on its own thread. `edits` holds what each shard found.
pub async fn redo_all(client: &Client, spawns: &[Arc<Mailbox<SpawnTask>>], edits: Vec<Vec<PendingEdits>>) {
    let mut results = Vec::new();
    for (spawn, edits) in spawns.iter().zip(edits).filter(|(_, edits)| !edits.is_empty()) {
        let (client, (done, result)) = (client.clone(), pending(None));
        spawn.send(Box::new(move |_| {
            Box::pin(async move {
                for edits in edits {
                    redo(&client, edits).await;
                }
                done.complete(Ok(()));
            })
        }));
        results.push(result);
    }
    for result in results {
        // A shard that has stopped reports that to its clients.
        let _ = result.await;
    }
}

async fn redo(client: &Client, edits: PendingEdits) {
    // Another crash would leave the same edits, so none of this needs to be durable.
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    let (key, mut rest) = (edits.key.clone(), Some(edits));
    while let Some(edits) = rest {
        rest = client.run(&key, options, move |tx| tx.redo_pending_edits(edits)).await.unwrap_or_else(|error| {
            tracing::error!(key = %key.escape_ascii(), %error, "cannot redo the last changes of a collection");
            None
        });
    }
}
