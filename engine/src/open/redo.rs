//! Has the shards make the pages that a crash took, by the edits that the log has (docs/internals/collections.md).
//!
//! Guards: this is done before anybody reads. If it fails for one collection, the opening goes on: reads of that one answer an error, and
//! its next change tries again.

use std::sync::Arc;

use corering_base::mailbox::Mailbox;
use corering_base::options::Durability;
use corering_base::pending::pending;

use crate::client::{Client, WriteOptions};
use crate::shard::edits::Left;
use crate::shard::service::SpawnTask;

/// All shards at once, each on its own thread. `left` has what each has found.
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
        // A shard that has ended tells its clients so.
        let _ = answer.await;
    }
}

async fn redo(client: &Client, left: Left) {
    // Another crash leaves the same edits, so nothing of this needs to be durable.
    let options = WriteOptions { durability: Some(Durability::None), ..WriteOptions::default() };
    let (key, mut rest) = (left.key.clone(), Some(left));
    while let Some(left) = rest {
        rest = client.run(&key, options, move |tx| tx.redo_left(left)).await.unwrap_or_else(|error| {
            tracing::error!(key = %key.escape_ascii(), %error, "the last changes of a collection cannot be done again");
            None
        });
    }
}
