//! One shard's steps in resharding (docs/internals/resharding.md), which run before anything is
//! served.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, ShardId};
use corering_format::manifest::TableMeta;
use corering_lsm::KeyOrder;

use super::reshard::{MoveOrder, Moved, Settled};
use crate::shard::recover::OfflineShard;

impl OfflineShard {
    /// Flushes everything into tables that hold only this shard's own keys.
    pub async fn prepare_reshard(&mut self) -> Result<Settled> {
        let empty = self.replay.memory.next(KeyOrder::Deferred);
        let last = std::mem::replace(&mut self.replay.memory, empty);
        let now = self.clock.now();
        let mut memtables = std::mem::take(&mut self.replay.full);
        if !last.table().is_empty() {
            memtables.push(last.seal());
        }
        memtables.reverse();
        if memtables.is_empty() {
            self.table_manager.skip_aborted_log(&self.executor, self.recovered.end).await?;
        } else {
            self.table_manager.flush_offline(&self.executor, &memtables, self.recovered.end, now).await?;
        }
        self.table_manager.drop_moved_keys(&self.executor, &self.ring, now).await?;
        Ok(Settled { next_file: self.table_manager.next_file(), keys: self.table_manager.keys() })
    }

    /// Copies the keys that the new ring assigns to other shards into their directories.
    pub async fn export_keys(&mut self, order: &MoveOrder) -> Result<Moved> {
        let mut moved = Moved::default();
        let now = self.clock.now();
        for (destination, first_file) in order.first_file.iter().enumerate() {
            let destination = ShardId(destination as u16);
            if destination == self.shard {
                continue;
            }
            let [tables, gaps] = self
                .table_manager
                .copy_to(&self.executor, destination, &order.to, order.ring_version, *first_file, now)
                .await?;
            if tables.is_empty() && gaps.is_empty() {
                continue;
            }
            moved.keys += tables.iter().map(|table| table.keys).sum::<u64>();
            moved.bytes += tables.iter().map(|table| table.bytes).sum::<u64>();
            tracing::info!(
                from = self.shard.0,
                to = destination.0,
                keys = moved.keys,
                "copied keys to their new owner"
            );
            let runs = [tables, gaps].into_iter().filter(|run| !run.is_empty());
            moved.tables.extend(runs.map(|run| (destination, run)));
        }
        Ok(moved)
    }

    /// Adds the tables that other shards copied here to the manifest. `newest` is the last commit
    /// of all shards.
    pub async fn import_tables(&mut self, runs: Vec<Vec<TableMeta>>, newest: CommitTs) -> Result<()> {
        self.table_manager.ingest_runs(&self.executor, runs, newest).await?;
        let max_commit = &mut self.replay.in_doubt.max_commit;
        *max_commit = newest.max(*max_commit);
        Ok(())
    }

    /// The ring under which this shard was recovered.
    pub fn ring(&self) -> &Arc<corering_base::ring::Ring> {
        &self.ring
    }
}
