//! The leader's side of a snapshot transfer: the SSTables of a running database, sent to a new
//! replica.
//!
//! Guards: nothing is written for the snapshot, and the tables stay on disk while the
//! [`SnapshotSource`] lives.
//! Does not: include memtables. The new replica gets those writes from the Raft log
//! (`replication/snapshot.rs`).

use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, ShardId};
use corering_base::layout::ShardPaths;
use corering_format::backup::BackupRoot;
use corering_format::superblock::Superblock;
use corering_lsm::table_set::TableSet;
use corering_runtime::chunks::ChunkStream;
use corering_runtime::{AlignedBuf, Clock, Fs, OpenMode};
use xxhash_rust::xxh3::Xxh3;

use super::copier::{CHUNK_BYTES, TableCopier, chunk_len_at};
use super::create::describe_shard;
use crate::client::Client;

/// A pinned set of tables to send to a new replica.
pub struct SnapshotSource {
    /// Each shard's manifest has the last commit that its tables cover. It differs between shards.
    pub backup: BackupRoot,
    source: Arc<dyn Fs>,
    /// Keeps the files on disk.
    _tables: Vec<Arc<TableSet>>,
}

impl SnapshotSource {
    /// Pins the current tables.
    pub fn capture(client: &Client) -> Result<SnapshotSource> {
        let Some(first) = client.shards().first() else { return Err(Error::Closed) };
        let source = first.with_core(|core| Arc::clone(&core.log().dir().fs));
        let (root, clock) = (client.root(), client.root().clock());
        let (latest_ms, set_backs) = clock.persistent_state(CommitTs::MAX);
        let mut superblock = Superblock { latest_ms, set_backs, journal_salt: 0, file_identity: 0, ..root.record() };
        if clock.monotonic_ms() >= root.grace_until_ms() {
            // In a Raft group, no lock is held only in memory.
            superblock.unsynced_lease_ms = 0;
        }
        let (mut shards, mut tables) = (Vec::new(), Vec::new());
        for handle in client.shards() {
            // Later commits of this shard have higher numbers, because numbers are issued only
            // while the shard is held.
            let (set, at) =
                handle.with_core(|core| (Arc::clone(core.tables()), core.flushed_through().min(client.last_commit())));
            // The tables may have the run of a bulk load before the saved manifest does.
            let at = at.max(set.max_ts());
            let runs: Vec<_> = set.all_runs().map(|run| run.tables().to_vec()).collect();
            shards.push(describe_shard((superblock.db_id, superblock.ring_version), handle.view.id, at, &runs));
            tables.push(set);
        }
        // The receiver may run a build without the raised format. It raises the format itself.
        let superblock = Superblock { needs_0_2: false, ..superblock };
        let backup = BackupRoot { at: client.last_commit(), wall_ms: latest_ms, superblock, cluster: 0, shards };
        Ok(SnapshotSource { backup, source, _tables: tables })
    }

    /// Reads a table from its file and checks every block.
    pub async fn verify(&self, copier: &TableCopier, table: &corering_format::backup::BackupTable<'_>) -> Result<()> {
        let path = ShardPaths::of(table.shard).table(table.meta.id);
        copier.check(&super::restore::open_backup_table(&self.source, table, &path)?).await
    }

    /// Sends a table, followed by its checksum.
    pub async fn send(
        &self,
        copier: &TableCopier,
        shard: ShardId,
        id: u64,
        chunks: &mut dyn ChunkStream,
    ) -> Result<()> {
        let table = self.backup.tables().find(|table| (table.shard, table.meta.id) == (shard, id));
        let Some(table) = table else {
            return Err(Error::invalid(format!(
                "the new replica requested table {id} of shard {shard}, which is not in the snapshot"
            )));
        };
        let (len, path, source) = (table.meta.bytes, ShardPaths::of(shard).table(id), Arc::clone(&self.source));
        let full_path = source.root().join(&path);
        let opened = copier.run_blocking(move || source.open(&path, OpenMode::Read)).await;
        let file = opened.map_err(|error| Error::io("open", &full_path, error))?;
        let failed = |error| Error::io("send to a new replica", &full_path, error);
        let mut checksum = Xxh3::new();
        let mut buf = AlignedBuf::zeroed(CHUNK_BYTES);
        for at in (0..len).step_by(CHUNK_BYTES) {
            buf = copier.read(&file, at, len, buf).await?;
            let chunk = &buf[..chunk_len_at(at, len)];
            checksum.update(chunk);
            chunks.send(chunk.to_vec()).await.map_err(failed)?;
            copier.pause().await;
        }
        chunks.send(checksum.digest().to_le_bytes().to_vec()).await.map_err(failed)
    }
}
