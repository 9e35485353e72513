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
use crate::shard::edits::Left;
use crate::shard::service::SpawnTask;

/// Runs on all shards in parallel, each on its own thread. `edits` holds what each shard found.
pub async fn redo_all(client: &Client, spawns: &[Arc<Mailbox<SpawnTask>>], left: Vec<Vec<Left>>) {
    let mut answers = Vec::new();
    for (spawn, left) in spawns.iter().zip(left).filter(|(_, left)| !left.is_empty()) {
        let (client, (done, answer)) = (client.clone(), pending(None));
        spawn.send(Box::new(move |_| {
            Box::pin(async move {
                for left in left {
                    redo(&client, left).await;
                }
                done.complete(Ok(()));
            })
        }));
        answers.push(answer);
    }
    for answer in answers {
        // A shard that has stopped reports that to its clients.
        let _ = answer.await;
    }
}

async fn redo(client: &Client, left: Left) {
    // Another crash would leave the same edits, so none of this needs to be durable.
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    let (key, mut rest) = (left.key.clone(), Some(left));
    while let Some(left) = rest {
        rest = client.run(&key, options, move |tx| tx.redo_left(left)).await.unwrap_or_else(|error| {
            tracing::error!(key = %key.escape_ascii(), %error, "cannot redo the last changes of a collection");
            None
        });
    }
}
