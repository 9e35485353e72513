//! FLUSHDB and FLUSHALL.
//!
//! Guards: a flush is one commit, unless watches or older replicas need a delete for each of many
//! keys. It then sweeps the keys that existed at its start, which is not isolated, but deletes all
//! or none even if the server crashes midway.
//! Crash leaves: a sweep's intent record, with the databases and the last commit affected. The next
//! start deletes the remaining keys before it serves any client.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;

use corering_engine::prepared::IntentSet;
use corering_engine::{
    Client, CommitTs, Error, Expiry, Keys, Keyspace, ScanRange, Snapshot, Tx, WriteBatch, WriteOptions,
};
use futures_lite::future;

use super::METADATA;
use super::cell::Response;
use super::context::CommandContext;
use super::errors::{CommandError, CommandResult};
use super::operation::{Notification, Operation};
use crate::config::DATABASES;

/// Maximum keys and bytes that one commit deletes one by one.
const BATCH_LEN: usize = 1024;
const BATCH_BYTES: usize = 1 << 20;
/// Number of entries to scan between yields.
const ENTRIES_PER_YIELD: usize = 256;
const INTENT_PREFIX: &[u8] = b"flush";

/// Deletes all keys of one database, or of all. Calls `yield_now` periodically to let other tasks
/// run.
pub async fn run<F: Future<Output = ()>>(
    ctx: &CommandContext,
    keyspace: Option<Keyspace>,
    yield_now: impl Fn() -> F,
) -> CommandResult {
    let options = ctx.write_options(Expiry::NEVER);
    databases(keyspace).try_for_each(|database| ctx.client().revoke_refills(Keyspace(database)))?;
    let client = &ctx.client().failing_at_damaged_blocks();
    let (sweep, has_begun) = (Sweep { client, databases: databases(keyspace), options, yield_now }, Cell::new(false));
    match sweep.run(&has_begun).await {
        // Only a range delete reaches the keys of a damaged block, and is sure to fit on a full disk.
        Err(error) if hides_keys(&error) || matches!(error, Error::NoSpace { .. }) => {
            client.run_over(Keys::All, Vec::new(), options, move |tx| delete_ranges(tx, databases(keyspace))).await?;
        }
        // `TRYAGAIN` would promise that nothing was deleted.
        Err(error) if has_begun.get() && error.is_retryable() => {
            ctx.services.key_counts.clear();
            return Err(CommandError::text(format!("UNKNOWN the flush may have deleted some keys: {error}")));
        }
        swept => swept?,
    }
    ctx.services.key_counts.clear();
    ctx.services.blocked_clients.wake_all_consumers();
    ctx.services.field_expiry.request_pruning();
    if ctx.notifies() {
        ctx.services.expiries.clear(keyspace);
    }
    Ok(())
}

fn hides_keys(error: &Error) -> bool {
    matches!(error, Error::Corrupt { .. }) || error.is_failed_read()
}

fn databases(keyspace: Option<Keyspace>) -> Range<u16> {
    keyspace.map_or(0..DATABASES, |Keyspace(database)| database..database + 1)
}

/// Returns an operation that deletes the keys atomically.
pub fn flush_op(keyspace: Option<Keyspace>) -> Operation {
    Box::new(move |tx| {
        delete_each(tx, databases(keyspace))?;
        Ok((Response::Ok, vec![Notification::Flushed(keyspace)]))
    })
}

fn delete_each(tx: &mut Tx<'_>, databases: Range<u16>) -> Result<(), Error> {
    let mut keys = Vec::new();
    for keyspace in databases.map(Keyspace) {
        tx.revoke_refills(keyspace);
        let scanned = tx.scan_intact(ScanRange::all(keyspace), |key, _| {
            keys.push((keyspace, key.to_vec()));
            true
        });
        match scanned {
            Err(error) if hides_keys(&error) => tx.delete_range(ScanRange::all(keyspace))?,
            scanned => scanned?,
        }
    }
    keys.iter().try_for_each(|(keyspace, key)| tx.delete(*keyspace, key))
}

fn delete_ranges(tx: &mut Tx<'_>, mut databases: Range<u16>) -> Result<(), Error> {
    databases.try_for_each(|database| tx.delete_range(ScanRange::all(Keyspace(database))))
}

/// Completes the flushes that an earlier server run left unfinished.
pub fn finish_interrupted(client: &Client) -> Result<(), Error> {
    future::block_on(async {
        let snapshot = client.ignoring_intents().snapshot_async().await?;
        let mut intents = client.scan_once(&snapshot, ScanRange::prefix(METADATA, INTENT_PREFIX)).await?;
        let mut found = Vec::new();
        while let Some((key, _)) = intents.next_ref()? {
            found.push(key.to_vec());
        }
        for intent in found {
            let Some((databases, upto)) = decode_intent(&intent) else { continue };
            tracing::info!(
                from = databases.start,
                to = databases.end - 1,
                "emptying databases: resuming a FLUSHDB or FLUSHALL that a shutdown or crash interrupted"
            );
            // Keys that are lost to a damaged block must not keep the server from starting.
            let client = &client.skipping_damaged_blocks();
            let sweep = Sweep { client, databases, options: WriteOptions::default(), yield_now: || future::ready(()) };
            // Nobody can resolve a prepared transaction before the server has started, so its keys stay.
            sweep.delete_all(&snapshot, upto, &client.intents()).await?;
            client.delete(METADATA, &intent, sweep.options).await?;
        }
        Ok(())
    })
}

/// The key of an intent record: `flush`, the range of databases, and the last commit affected.
fn encode_intent(databases: &Range<u16>, upto: CommitTs) -> Vec<u8> {
    [INTENT_PREFIX, &databases.start.to_be_bytes(), &databases.end.to_be_bytes(), &upto.0.to_be_bytes()].concat()
}

fn decode_intent(intent: &[u8]) -> Option<(Range<u16>, CommitTs)> {
    let (start, rest) = intent.strip_prefix(INTENT_PREFIX)?.split_first_chunk()?;
    let (end, rest) = rest.split_first_chunk()?;
    let databases = u16::from_be_bytes(*start)..u16::from_be_bytes(*end);
    let upto = CommitTs(u64::from_be_bytes(rest.try_into().ok()?));
    (!databases.is_empty() && databases.end <= DATABASES).then_some((databases, upto))
}

/// The deletion of all keys in a range of databases.
struct Sweep<'a, R> {
    client: &'a Client,
    databases: Range<u16>,
    options: WriteOptions,
    /// Lets other tasks run.
    yield_now: R,
}

impl<R: Fn() -> F, F: Future<Output = ()>> Sweep<'_, R> {
    /// Sets `has_begun` before the first of several commits.
    async fn run(&self, has_begun: &Cell<bool>) -> Result<(), Error> {
        // The snapshot sees every commit up to its version and no later one. So after a crash, the
        // version alone identifies the keys to delete.
        let snapshot = self.client.snapshot_async().await?;
        if self.try_one_commit(&snapshot).await? {
            return Ok(());
        }
        let intent = encode_intent(&self.databases, snapshot.version());
        self.client.put(METADATA, &intent, b"", self.options).await?;
        has_begun.set(true);
        let deleted = self.delete_all(&snapshot, snapshot.version(), &IntentSet::default()).await;
        // Delete the intent record after an error too, so that the remaining keys do not vanish
        // unexpectedly later.
        let cleared = self.client.delete(METADATA, &intent, self.options).await;
        deleted.and(cleared.map(drop))
    }

    /// Deletes few keys one by one, and many by range. Returns false if neither is possible.
    async fn try_one_commit(&self, snapshot: &Snapshot) -> Result<bool, Error> {
        let batch = self.single_batch(snapshot).await?;
        let (client, databases, since) = (self.client.clone(), self.databases.clone(), snapshot.version());
        let delete = move |tx: &mut Tx<'_>| match &batch {
            None if client.has_watches() || tx.logs_each_delete() => Ok(false),
            None => delete_ranges(tx, databases.clone()).map(|()| true),
            Some(batch) => {
                for database in databases.clone() {
                    if tx.has_changed_after(ScanRange::all(Keyspace(database)), since)? {
                        delete_each(tx, database..database + 1)?;
                    }
                }
                tx.write_all(batch, None).map(|()| true)
            }
        };
        self.client.in_order().await?;
        self.client.run_over(Keys::All, Vec::new(), self.options, delete).await
    }

    /// A batch that deletes all keys, if they fit into one.
    async fn single_batch(&self, snapshot: &Snapshot) -> Result<Option<WriteBatch>, Error> {
        let (mut batch, mut bytes) = (WriteBatch::new(), 0);
        for keyspace in self.databases.clone().map(Keyspace) {
            let mut scan = self.client.scan_async(snapshot, ScanRange::all(keyspace)).await?;
            while let Some((key, _)) = scan.next_stored()? {
                bytes += key.len();
                if batch.len() == BATCH_LEN || bytes > BATCH_BYTES {
                    return Ok(None);
                }
                batch.delete(keyspace, key);
            }
        }
        Ok(Some(batch))
    }

    /// Deletes the keys written up to commit `upto`, with several batches in flight.
    async fn delete_all(&self, snapshot: &Snapshot, upto: CommitTs, spared: &IntentSet) -> Result<(), Error> {
        let shards = usize::from(self.client.shard_count());
        let mut batches: Vec<(WriteBatch, usize)> = (0..shards).map(|_| (WriteBatch::new(), 0)).collect();
        let (mut sent, mut seen) = (VecDeque::new(), 0_usize);
        for keyspace in self.databases.clone().map(Keyspace) {
            let mut scan = self.client.scan_async(snapshot, ScanRange::all(keyspace)).await?;
            while let Some((key, value)) = scan.next_stored()? {
                seen += 1;
                if seen.is_multiple_of(ENTRIES_PER_YIELD) {
                    (self.yield_now)().await;
                }
                let Some((batch, bytes)) = batches.get_mut(self.client.shard_of(key).index()) else { continue };
                if value.version > upto || spared.blocks_write(keyspace, key) {
                    continue;
                }
                batch.delete(keyspace, key);
                *bytes += key.len();
                if batch.len() < BATCH_LEN && *bytes < BATCH_BYTES {
                    continue;
                }
                *bytes = 0;
                sent.push_back(self.client.write_batch(std::mem::take(batch), self.options));
                if sent.len() > 2 * shards
                    && let Some(oldest) = sent.pop_front()
                {
                    oldest.await?;
                }
            }
        }
        let rest = batches.into_iter().map(|(batch, _)| batch).filter(|batch| !batch.is_empty());
        sent.extend(rest.map(|batch| self.client.write_batch(batch, self.options)));
        for pending in sent {
            pending.await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_intent_record_holds_the_databases_and_the_last_commit() {
        for databases in [0..DATABASES, 3..4] {
            assert_eq!(
                decode_intent(&encode_intent(&databases, CommitTs(1 << 40))),
                Some((databases, CommitTs(1 << 40)))
            );
        }
        for torn in [&b"flush"[..], b"flush\0\0\0\x10\0", b"other"] {
            assert_eq!(decode_intent(torn), None);
        }
        assert_eq!(decode_intent(&encode_intent(&(3..3), CommitTs(1))), None, "no database");
    }
}
