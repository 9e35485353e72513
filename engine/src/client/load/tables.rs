//! A bulk load that writes tables: routes its entries into chunks and hands those to the shards.
//!
//! Guards: each shard writes one chunk of the load at a time, in the order of the input. Dropping
//! the load removes its files and its staged entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace};
use corering_base::pending::{Pending, pending};
use corering_format::staged_load::LoadId;

use super::commit::Finished;
use super::progress::{Counters, LoadPhase};
use super::staging::Staging;
use crate::client::Client;
use crate::shard::ShardHandle;
use crate::shard::background::ShardTasks;
use crate::shard::bulk_load::{Chunk, LoadStatus};
use crate::shard::jobs::join_all;

/// How far a load's commit number is ahead of the last commit when the load starts writing. The
/// numbers in between are lost, and a restore assumes that fewer than 2^40 are lost after a backup.
const VERSION_GAP: u64 = 1 << 26;

pub(super) struct TableLoad {
    pub client: Client,
    pub counters: Arc<Counters>,
    /// The commit number that the tables are written with.
    pub version: CommitTs,
    /// The last commit when `version` was chosen.
    chosen_at: CommitTs,
    /// The keyspaces of all entries.
    pub keyspaces: BTreeSet<Keyspace>,
    last_keyspace: Option<Keyspace>,
    /// The entries so far are known to ascend, so the chunks need no sorting.
    pub is_in_order: bool,
    /// Set if the load goes through the log.
    pub staging: Option<Staging>,
    /// Set from the prepare to the commit.
    pub finished: Option<Finished>,
    chunk_bytes: usize,
    /// For each shard, the chunk being filled and the one that was submitted last.
    filling: Vec<Chunk>,
    writing: Vec<Option<Pending<Chunk>>>,
    /// For each shard, the chunk before that.
    preceding: Vec<Option<Pending<Chunk>>>,
}

impl TableLoad {
    pub fn new(client: Client, counters: Arc<Counters>, chunk_bytes: usize) -> TableLoad {
        let (chosen_at, shards) = (client.last_commit(), 0..client.shard_count());
        let (filling, writing) = shards.clone().map(|_| (Chunk::default(), None)).unzip();
        let version = CommitTs(chosen_at.0 + VERSION_GAP);
        TableLoad {
            client,
            counters,
            version,
            chosen_at,
            keyspaces: BTreeSet::new(),
            last_keyspace: None,
            is_in_order: false,
            staging: None,
            finished: None,
            chunk_bytes,
            filling,
            writing,
            preceding: shards.map(|_| None).collect(),
        }
    }

    pub fn staged_id(&self) -> Option<LoadId> {
        self.staging.as_ref().map(|staging| staging.id)
    }

    /// Buffers an entry. Returns whether its chunk is full.
    #[inline]
    pub fn buffer(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8], expiry: Expiry) -> bool {
        if self.last_keyspace != Some(keyspace) {
            self.is_in_order &= self.last_keyspace < Some(keyspace);
            self.last_keyspace = Some(keyspace);
            self.keyspaces.insert(keyspace);
        }
        let chunk = &mut self.filling[self.client.shard_of(key).index()];
        chunk.push(keyspace, key, value, expiry);
        chunk.memory_bytes() >= self.chunk_bytes
    }

    /// Starts writing the full chunks. An error discards the load.
    pub async fn write_full_chunks(mut self) -> Result<TableLoad> {
        match self.write_chunks(self.chunk_bytes).await {
            Ok(()) => Ok(self),
            Err(error) => Err(self.fail(error).await),
        }
    }

    /// Starts writing the chunks of at least `bytes_min` bytes, each after its predecessor.
    async fn write_chunks(&mut self, bytes_min: usize) -> Result<()> {
        for shard in 0..self.filling.len() {
            if self.filling[shard].memory_bytes() < bytes_min {
                continue;
            }
            if !self.is_in_order {
                self.filling[shard].sort();
            }
            let oldest = if self.staging.is_some() { &mut self.writing } else { &mut self.preceding };
            let empty = match oldest[shard].take() {
                Some(writing) => writing.await?,
                None => Chunk::default(),
            };
            let chunk = std::mem::replace(&mut self.filling[shard], empty);
            match self.staged_id() {
                Some(id) => {
                    self.pace_to_archive(shard, chunk.memory_bytes()).await?;
                    self.writing[shard] = Some(self.stage(id, shard, chunk));
                }
                None => self.queue_chunk(shard, chunk),
            }
        }
        Ok(())
    }

    /// Queues a chunk behind the one being written, so that the shard need not wait for the caller
    /// between the two. It fails if that one fails.
    fn queue_chunk(&mut self, shard: usize, mut chunk: Chunk) {
        let (version, chunk_bytes) = (self.version, self.chunk_bytes);
        let previous = self.writing[shard].take().map(|previous| {
            let (completer, preceding) = pending(None);
            self.preceding[shard] = Some(preceding);
            (previous, completer)
        });
        self.writing[shard] = Some(self.on_shard(shard, async move |tasks, status| {
            if let Some((previous, completer)) = previous {
                let written = previous.await;
                let outcome = written.as_ref().map(drop).map_err(Error::clone);
                completer.complete(written);
                outcome?;
            }
            tasks.write_load_chunk(status, &chunk, version).await?;
            chunk.reset(2 * chunk_bytes);
            Ok(chunk)
        }));
    }

    /// Writes all remaining entries, and frees the chunks.
    pub async fn write_rest(&mut self) -> Result<()> {
        self.write_chunks(1).await?;
        self.filling.clear();
        self.preceding.clear();
        join_all(self.writing.drain(..).flatten()).await.map(drop)
    }

    /// Returns the shard on whose thread the rest of the load runs.
    fn end_input(&mut self) -> Arc<ShardHandle> {
        *self.counters.phase.lock() = LoadPhase::Merging;
        // Sorting must not block a shard's thread.
        self.filling.iter_mut().for_each(Chunk::sort);
        Arc::clone(&self.client.shards()[0])
    }

    /// An error discards the load.
    pub fn prepare(mut self) -> Pending<TableLoad> {
        self.end_input().jobs.run(async move |tasks| match self.run_prepare(&*tasks.executor).await {
            Ok(()) => Ok(self),
            Err(error) => Err(self.fail(error).await),
        })
    }

    /// Starts the commit on a shard's thread, where it runs to its end whatever the caller does.
    pub fn commit(mut self) -> Pending<CommitTs> {
        self.end_input().jobs.run(async move |tasks| match self.run_commit(&*tasks.executor).await {
            Ok(version) => {
                if let Some(staging) = self.staging.take() {
                    let _ = self.unstage(staging.id, Vec::new()).await;
                }
                Ok(version)
            }
            Err(error) => Err(self.fail(error).await),
        })
    }

    /// Chooses a new commit number if other commits have reached the current one. It leaves room
    /// for twice as many commits, so that a load is rewritten only a few times.
    pub fn renew_version(&mut self) {
        let last = self.client.last_commit();
        if last >= self.version {
            self.version = CommitTs(last.0 + 2 * (self.version.0 - self.chosen_at.0));
            self.chosen_at = last;
        }
    }

    /// Runs a step of the load on a shard's thread.
    pub fn on_shard<T: Send + 'static>(
        &self,
        shard: usize,
        step: impl AsyncFnOnce(&ShardTasks, &LoadStatus) -> Result<T> + Send + 'static,
    ) -> Pending<T> {
        let counters = Arc::clone(&self.counters);
        self.client.shards()[shard].jobs.run(async move |tasks| step(tasks, &counters.status).await)
    }

    /// Discards the load, waits until its files are removed, and returns `error`.
    pub async fn fail(mut self, error: Error) -> Error {
        let discarded = self.cancel();
        // A shard that has closed removes the files itself.
        let _ = join_all(self.writing.drain(..).flatten()).await;
        let _ = join_all(discarded).await;
        match &error {
            // A flush or a manifest has met the full disk.
            Error::Io { path, .. } if error.is_no_space() && !error.is_refused_for_space() => {
                Error::NoSpace { path: path.clone() }
            }
            _ => error,
        }
    }

    /// Makes the shards remove the files that they have not been told to keep, and the staged entries.
    fn cancel(&mut self) -> Vec<Pending<()>> {
        if self.counters.status.cancelled.swap(true, Ordering::SeqCst) {
            return Vec::new();
        }
        let unstaged = self.staging.take().map(|staging| {
            let writing = self.writing.drain(..).flatten().collect();
            self.unstage(staging.id, writing)
        });
        let discard = |shard| {
            self.on_shard(shard, async |tasks, status| {
                tasks.discard_load(status).await;
                Ok(())
            })
        };
        (0..self.client.shards().len()).map(discard).chain(unstaged).collect()
    }
}

impl Drop for TableLoad {
    fn drop(&mut self) {
        self.cancel();
    }
}
