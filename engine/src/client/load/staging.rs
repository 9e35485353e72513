//! Staging: a logged bulk load writes its chunks as ordinary commits of internal keys
//! (docs/internals/bulk-load.md).
//!
//! Guards: the staging flag is durable before the first staged entry, so the next open finds what
//! a load has left. A load does not outrun the log archive.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Kind, ShardId};
use corering_base::options::Durability;
use corering_base::pending::{Helper, Pending};
use corering_format::staged_load::{LOAD_KEY, LoadId, STAGING_FLAG};
use corering_lsm::Lookup;

use super::tables::TableLoad;
use crate::client::{Client, Keys, WriteOptions};
use crate::shard::Tx;
use crate::shard::bulk_load::Chunk;
use crate::shard::jobs::join_all;

/// A load is at most twice this many bytes per shard ahead of the archiver. That is half of what a
/// log retains for it.
const ARCHIVE_WINDOW_BYTES: usize = 64 << 20;
const ARCHIVE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state of a logged load that has set the staging flag.
pub(super) struct Staging {
    pub id: LoadId,
    /// The last commit before the current window, and the bytes that each shard has staged since.
    window_start: CommitTs,
    window_bytes: Vec<usize>,
}

pub(super) fn durable() -> WriteOptions {
    WriteOptions { durability: Some(Durability::Sync), ..WriteOptions::default() }
}

impl TableLoad {
    /// Makes this a logged load.
    pub async fn begin_staging(&mut self) -> Result<()> {
        let set_flag = |tx: &mut Tx<'_>| tx.put(STAGING_FLAG, LOAD_KEY, &[], Kind::BYTES, Expiry::NEVER);
        let commit = self.client.run_over_commit(Keys::Of(&[LOAD_KEY]), Vec::new(), durable(), set_flag, |(), at| at);
        let window_start = commit.await?;
        let window_bytes = vec![0; self.client.shards().len()];
        self.staging = Some(Staging { id: LoadId(window_start.0), window_start, window_bytes });
        Ok(())
    }

    /// Starts to stage a chunk. The result is an empty chunk.
    pub fn stage(&self, id: LoadId, shard: usize, chunk: Chunk) -> Pending<Chunk> {
        let (counters, bytes) = (Arc::clone(&self.counters), chunk.input_bytes());
        let write = move |tx: &mut Tx<'_>| {
            tx.stage(id, &chunk);
            Ok(())
        };
        let count = move |(), _| {
            counters.status.written_bytes.fetch_add(bytes, Ordering::Relaxed);
            Chunk::default()
        };
        let staged =
            self.client.run_over_commit(Keys::On(&[ShardId(shard as u16)]), Vec::new(), durable(), write, count);
        // The caller fills the next chunk before it waits for this one.
        self.client.shards()[shard].kick();
        staged
    }

    /// Accounts for `bytes` that a shard is about to stage, and waits if the archiver is too far
    /// behind.
    pub async fn pace_to_archive(&mut self, shard: usize, bytes: usize) -> Result<()> {
        let Some(staging) = self.staging.as_mut().filter(|_| self.client.shared.loads.has_log_archive) else {
            return Ok(());
        };
        staging.window_bytes[shard] += bytes;
        if staging.window_bytes[shard] < ARCHIVE_WINDOW_BYTES {
            return Ok(());
        }
        staging.window_bytes.fill(0);
        let needed = std::mem::replace(&mut staging.window_start, self.client.last_commit());
        let client = self.client.clone();
        let archived = self.on_shard(shard, async move |tasks, _| {
            while client.shared.loads.archived.load(Ordering::Relaxed) < needed.0 {
                if tasks.handle.jobs.is_closed() {
                    return Err(Error::Closed);
                }
                tasks.executor.sleep(ARCHIVE_POLL_INTERVAL).await;
            }
            Ok(())
        });
        archived.await
    }

    /// Deletes the staged entries once `writing` has ended. If that fails, the next open does it.
    pub fn unstage(&self, id: LoadId, writing: Vec<Pending<Chunk>>) -> Pending<()> {
        let client = self.client.clone();
        self.on_shard(0, async move |_, _| {
            let _ = join_all(writing).await;
            client.run_over(Keys::All, Vec::new(), durable(), move |tx| tx.delete_staged(id, id)).await
        })
    }
}

impl Client {
    /// Reports that the archiver has copied the commits up to `upto`, or has failed to.
    pub(crate) fn note_archived(&self, upto: CommitTs) {
        self.shared.loads.archived.store(upto.0, Ordering::Relaxed);
    }

    /// Deletes what the loads of earlier epochs have staged. This epoch's commits follow `start`.
    pub(crate) async fn delete_abandoned_loads(&self, start: CommitTs) {
        let (state, _) = self.shards()[self.shard_of(LOAD_KEY).index()].view.latest();
        let has_flag = matches!(state.get(STAGING_FLAG, LOAD_KEY, CommitTs::MAX), Ok(Lookup::Found(_)));
        drop(state);
        if !has_flag || self.shared.read_only {
            return;
        }
        let deleted = self.run_over(Keys::All, Vec::new(), durable(), move |tx| tx.delete_abandoned_loads(start));
        if let Err(error) = deleted.await {
            tracing::warn!(%error, "cannot delete the staged entries of earlier bulk loads; the next open will try again");
        }
    }
}
