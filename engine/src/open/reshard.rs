//! Resharding: changes the shard count, moving only the keys whose owner changed
//! (docs/internals/resharding.md).
//!
//! Guards: the old ring is intact and in effect until the superblock names the new one. Tables
//! copied for a ring that never took effect are recognised by their ring version and dropped at the
//! next open.
//! Crash leaves: copied tables that no manifest lists, or that are listed under a ring version
//! above the superblock's; directories of shards outside the ring. Each is recognised without any
//! record that a move was in progress.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{Epoch, ShardId};
use corering_base::ring::Ring;
use corering_format::manifest::TableMeta;
use corering_runtime::Host;
use corering_wal::journal_file::JournalContents;

use super::threads::{OpenCommand, ShardWorker, broadcast, start_shards, stop_shards};
use crate::root::Root;
use crate::shard::recover::{ShardEnv, create_shard, remove_shard};

/// File numbers reserved for one source shard in each destination.
const FILES_PER_SOURCE: u64 = 1 << 20;

/// Tells a shard to copy the keys that the ring `to` assigns to other shards.
#[derive(Clone)]
pub struct MoveOrder {
    pub to: Arc<Ring>,
    pub ring_version: u64,
    /// For each shard of `to`, the first file number that this source may use there.
    pub first_file: Vec<u64>,
}

/// The tables that one source shard copied.
#[derive(Default)]
pub struct Moved {
    /// The tables for each destination that received any.
    pub tables: Vec<(ShardId, Vec<TableMeta>)>,
    pub keys: u64,
    pub bytes: u64,
}

/// The result of a resharding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resharded {
    pub from: u16,
    pub to: u16,
    pub keys_moved: u64,
    pub keys_total: u64,
    pub bytes_moved: u64,
}

/// Changes the shard count of a database whose shards are recovered and not serving.
pub(crate) async fn run(
    host: &Arc<dyn Host>,
    home: &ShardEnv,
    root: &Root,
    workers: &mut Vec<ShardWorker>,
    to: u16,
) -> Result<Resharded> {
    let superblock = root.record();
    let from = superblock.shards;
    let ring_version = superblock.ring_version + 1;
    let ring = Arc::new(Ring::new(to, superblock.vnodes));
    tracing::info!(from, to, "changing the number of shards: writing everything as tables");
    let mut settled = broadcast(workers, |_, reply| OpenCommand::PrepareReshard(reply)).await?;
    for shard in from..to {
        create_shard(home, ShardId(shard))?;
    }
    // The new shards have never been written to, whatever the epoch of the others.
    let new = ShardEnv { epoch: Epoch(1), copied: None, ..home.clone() };
    workers.extend(start_shards(host, &new, from..to, || Ok(JournalContents::default())).await?);
    settled.extend(workers[usize::from(from)..].iter().map(|s| Settled { next_file: s.opened.next_file, keys: 0 }));
    tracing::info!(from, to, "changing the number of shards: copying keys to their new owners");
    let moved = broadcast(&workers[..usize::from(from)], |source, reply| {
        let first_file_of = |settled: &Settled| settled.next_file + u64::from(source.shard.0) * FILES_PER_SOURCE;
        let first_file = settled[..usize::from(to)].iter().map(first_file_of).collect();
        OpenCommand::ExportKeys(MoveOrder { to: Arc::clone(&ring), ring_version, first_file }, reply)
    });
    let moved = moved.await?;
    let mut done =
        Resharded { from, to, keys_moved: 0, keys_total: settled.iter().map(|s| s.keys).sum(), bytes_moved: 0 };
    let mut incoming: Vec<Vec<Vec<TableMeta>>> = vec![Vec::new(); usize::from(to)];
    for source in moved {
        done.keys_moved += source.keys;
        done.bytes_moved += source.bytes;
        for (shard, tables) in source.tables {
            incoming[shard.index()].push(tables);
        }
    }
    // Removed shards take their commit numbers with them. The remaining shards must neither reuse
    // those numbers nor hide data that carries them.
    let newest = workers.iter().map(|shard| shard.opened.max_commit).max().unwrap_or_default();
    let mut incoming = incoming.into_iter();
    let take_in =
        |_: &ShardWorker, reply| OpenCommand::ImportTables(incoming.next().unwrap_or_default(), newest, reply);
    broadcast(&workers[..usize::from(to)], take_in).await?;
    workers.iter_mut().for_each(|shard| shard.opened.max_commit = newest);
    // The commit point: the new ring takes effect here.
    root.change(|record| {
        record.shards = to;
        record.ring_version = ring_version;
        // The journal's contents are in tables, and its shard numbers may no longer apply.
        record.journal_salt = 0;
        record.history_after = record.history_after.max(newest);
    })?;
    if to < from {
        stop_shards(workers.split_off(usize::from(to))).await;
        for shard in to..from {
            remove_shard(&home.fs, ShardId(shard))?;
        }
    }
    tracing::info!(
        from,
        to,
        keys_moved = done.keys_moved,
        keys_total = done.keys_total,
        "changed the number of shards"
    );
    Ok(done)
}

/// A shard whose records are all in tables that hold only its own keys.
pub struct Settled {
    pub next_file: u64,
    pub keys: u64,
}
