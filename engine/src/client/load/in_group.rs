//! A load in one of several groups, each of which commits its part separately.
//!
//! Guards: a part waits for a while for keys and space, because its failure fails the whole load.
//! Each commit over groups holds its keys briefly, and followers free log space after the leader.

use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::pending::Pending;
use corering_runtime::Executor;

use super::staging::durable;
use crate::client::Client;
use crate::prepared::{INTENT_CONFLICT, is_intent_conflict};
use crate::shard::bulk_load::Chunk;
use crate::write_batch::WriteBatch;

const WAIT_MS_MAX: u64 = 5_000;
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(2);
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(20);

/// Repeats an attempt that meets a held key or lacks space. Without groups, there is one attempt.
pub(super) async fn retry_in_group<T>(
    client: &Client,
    executor: &dyn Executor,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let (until_ms, mut interval) = (client.clock().monotonic_ms() + WAIT_MS_MAX, RETRY_INTERVAL_MIN);
    let retries = |error: &Error| {
        (is_intent_conflict(error) || error.is_refused_for_space())
            && client.slots().is_some()
            && client.check_open().is_ok()
            && client.clock().monotonic_ms() < until_ms
    };
    loop {
        match attempt().await {
            Err(error) if retries(&error) => executor.sleep(interval).await,
            outcome => return outcome,
        }
        interval = RETRY_INTERVAL_MAX.min(interval + interval / 8);
    }
}

/// Checks that a small load could commit now, and returns its entries.
pub(super) fn prepare_batch(client: &Client, entries: Chunk) -> Pending<Chunk> {
    let writer = client.clone();
    client.shards()[0].jobs.run(async move |tasks| {
        let check = async || {
            let intents = tasks.handle.view.intents.current();
            let full = writer.shared.proposer.as_ref().filter(|proposer| proposer.quota.refuses_all());
            entries.entries().try_for_each(|(keyspace, key, ..)| match full {
                Some(proposer) => Err(proposer.quota.refusal()),
                None if intents.blocks_write(keyspace, key) => Err(INTENT_CONFLICT),
                None => Ok(()),
            })
        };
        retry_in_group(&writer, &*tasks.executor, check).await.map(|()| entries)
    })
}

/// Commits a small load.
pub(super) fn commit_batch(client: &Client, batch: WriteBatch) -> Pending<CommitTs> {
    if client.slots().is_none() {
        return client.write_batch(batch, durable());
    }
    let writer = client.clone();
    client.shards()[0].jobs.run(async move |tasks| {
        retry_in_group(&writer, &*tasks.executor, async || writer.write_batch(batch.clone(), durable()).await).await
    })
}
