//! A load that meets the intents of prepared transactions.
//!
//! Guards: no load replaces a held key. In one of several groups, it waits for a while, because each
//! commit over groups holds its keys, and the other groups commit their parts of the load meanwhile.

use std::time::Duration;

use corering_base::error::Result;
use corering_base::ids::CommitTs;
use corering_base::options::Durability;
use corering_base::pending::Pending;
use corering_runtime::Executor;

use crate::client::{Client, WriteOptions};
use crate::prepared::is_intent_conflict;
use crate::write_batch::WriteBatch;

const WAIT_MS_MAX: u64 = 5_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The time that one commit has left to wait.
#[derive(Default)]
pub(super) struct HeldKeyWait {
    until_ms: Option<u64>,
}

impl HeldKeyWait {
    /// Returns whether the attempt with this outcome should be repeated, after a pause.
    pub async fn retries<T>(&mut self, outcome: &Result<T>, client: &Client, executor: &dyn Executor) -> bool {
        let now_ms = client.clock().monotonic_ms();
        let retries = outcome.as_ref().is_err_and(is_intent_conflict)
            && client.slots().is_some()
            && client.check_open().is_ok()
            && now_ms < *self.until_ms.get_or_insert(now_ms + WAIT_MS_MAX);
        if retries {
            executor.sleep(RETRY_INTERVAL).await;
        }
        retries
    }
}

/// Commits a small load.
pub(super) fn commit_batch(client: &Client, batch: WriteBatch) -> Pending<CommitTs> {
    let options = WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() };
    if client.slots().is_none() {
        return client.write_batch(batch, options);
    }
    let (writer, mut wait) = (client.clone(), HeldKeyWait::default());
    client.shards()[0].jobs.run(async move |tasks| {
        loop {
            let outcome = writer.write_batch(batch.clone(), options).await;
            if !wait.retries(&outcome, &writer, &*tasks.executor).await {
                return outcome;
            }
        }
    })
}
