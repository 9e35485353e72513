//! A shard on a Raft follower. After recovery it keeps applying committed proposals until this
//! replica becomes the leader.
//!
//! Guards: its state is always the state at the end of some proposal. It can therefore start
//! serving at once, by the same path as after a crash.
//! Crash leaves: SSTables up to a commit that the manifest records. The Raft log has the rest.

use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::placement::is_stored_on;
use corering_format::proposal::ProposalRef;
use corering_format::staged_load::LoadId;
use corering_lsm::KeyOrder;
use corering_lsm::compaction::CompactionLimits;
use corering_lsm::garbage_estimate::estimate_garbage;
use corering_lsm::read_state::ReadState;
use corering_lsm::table_set::TableSet;
use corering_runtime::off_core;
use corering_txn::snapshots::Snapshots;

use super::memtables::flushed_through;
use super::recover::OfflineShard;

const FLUSH_RETRY_NS: u64 = 1_000_000_000;

/// The first table in which a damaged block was found.
pub fn damage_in(tables: &TableSet) -> Option<Error> {
    let table = tables.tables().find(|table| table.damaged_blocks() > 0)?;
    Some(Error::corrupt(table.path(), 0, "a block of this table cannot be read"))
}

/// Whether the error says that a table is damaged or missing, which a snapshot from another replica
/// repairs.
pub fn is_table_damage(error: &Error) -> bool {
    let path = match error {
        Error::Corrupt { path, .. } => path,
        Error::Io { path, source, .. } if source.kind() == std::io::ErrorKind::NotFound => path,
        _ => return false,
    };
    path.extension().is_some_and(|extension| extension == "table")
}

impl OfflineShard {
    /// Applies the next proposals. Returns the timestamp up to which all commits are in SSTables:
    /// at least `overdue`, unless the disk is full.
    pub async fn apply_proposals(&mut self, proposals: &[Vec<u8>], overdue: Option<CommitTs>) -> Result<CommitTs> {
        for proposal in proposals {
            let proposal = ProposalRef::decode(proposal).map_err(|damage| self.damaged(damage))?;
            let (ring, shard, after) = (&self.ring, self.shard, self.table_manager.max_commit());
            let applied =
                self.replay.apply_proposal(&proposal, after, |keyspace, key| is_stored_on(ring, shard, keyspace, key));
            applied.map_err(|damage| self.damaged(damage))?;
            // A marker is the only commit of its proposal.
            if let Some((id, version)) = self.take_load_marker()? {
                self.apply_load(id, version).await?;
            }
        }
        if self.replay.edits.is_due(self.clock.monotonic_ns()) {
            self.redo_buffered_edits().await;
        }
        if self.replay.is_full() || Some(flushed_through(self.replay.memtables())) < overdue {
            self.flush_and_compact().await?;
        }
        Ok(flushed_through(self.replay.memtables()))
    }

    /// Adds a committed bulk load on top of all earlier commits. A full disk is an error, because
    /// no later commit can be applied first.
    async fn apply_load(&mut self, id: LoadId, version: CommitTs) -> Result<()> {
        if self.replay.memtables().any(|memtable| !memtable.is_empty()) {
            self.flush_retry_ns = None;
            self.flush_and_compact().await?;
            if !self.replay.full.is_empty() {
                return Err(self.table_manager.no_space_error());
            }
        }
        self.table_manager.add_logged_load(&self.executor, id, version).await?;
        self.compact(CompactionLimits::default()).await
    }

    /// Compacts all tables if more than `1 / garbage_parts` of their bytes is garbage. Returns the
    /// first known corruption.
    pub(crate) async fn maintain(&mut self, garbage_parts: Option<u64>) -> Result<Option<Error>> {
        if let Some(parts) = garbage_parts
            && self.has_garbage(parts).await
        {
            // Compaction drops collection pages that no SSTable references, so the memtables must
            // be flushed first.
            if self.replay.memtables().any(|memtable| !memtable.is_empty()) {
                self.flush_and_compact().await?;
            }
            if self.replay.full.is_empty() {
                self.compact(CompactionLimits::FULL).await?;
            }
        }
        Ok(damage_in(&self.table_manager.tables()))
    }

    async fn has_garbage(&self, parts: u64) -> bool {
        let (active, sealed) =
            (Arc::clone(self.replay.memory.table()), self.replay.full.iter().rev().cloned().collect());
        let range_tombstones = self.range_tombstones().unwrap_or_default();
        let state = Arc::new(ReadState { active, sealed, tables: self.table_manager.tables(), range_tombstones });
        let now = self.clock.now();
        let estimate = off_core(&*self.executor, move || estimate_garbage(&state, &[], &now)).await;
        estimate.is_ok_and(|estimate| estimate.garbage > estimate.bytes / parts)
    }

    /// Flushes all memtables and compacts. On a full disk the memtables stay, and a later call
    /// retries.
    async fn flush_and_compact(&mut self) -> Result<()> {
        if self.flush_retry_ns.is_some_and(|at| self.clock.monotonic_ns() < at) {
            return Ok(());
        }
        self.redo_buffered_edits().await;
        if !self.replay.memory.table().is_empty() {
            let next = self.replay.memory.next(KeyOrder::Deferred);
            self.replay.full.push(std::mem::replace(&mut self.replay.memory, next).seal());
        }
        let newest_first: Vec<_> = self.replay.full.iter().rev().cloned().collect();
        match self
            .table_manager
            .flush_offline(&self.executor, &newest_first, self.recovered.end, self.clock.now())
            .await
        {
            Err(error) if is_transient(&error) => {
                if self.flush_retry_ns.replace(self.clock.monotonic_ns() + FLUSH_RETRY_NS).is_none() {
                    tracing::warn!(shard = self.shard.0, %error, "a flush failed; will try again until it succeeds");
                }
                return Ok(());
            }
            flushed => flushed?,
        }
        drop(newest_first);
        self.replay.full.clear();
        self.flush_retry_ns = None;
        // The SSTables now contain these keys.
        self.replay.internal_keys = Default::default();
        self.compact(CompactionLimits::default()).await
    }

    /// Compacts once with `limits`, and then until the default limits are met.
    async fn compact(&mut self, mut limits: CompactionLimits) -> Result<()> {
        let (clock, ring) = (Arc::clone(&self.clock), Arc::clone(&self.ring));
        self.table_manager.serve(None, Arc::new(Snapshots::new(Arc::default())), clock, ring, self.ring_version);
        loop {
            let merged =
                self.table_manager.compact_once(&self.executor, std::mem::take(&mut limits), &|_| Duration::ZERO).await;
            let has_merged = merged.map(|tables| tables.is_some());
            // The next compaction may need the space.
            self.table_manager.remove_unreferenced(&self.executor).await;
            match has_merged {
                Ok(true) => {}
                Err(error) if !is_transient(&error) => return Err(error),
                Ok(false) | Err(_) => return Ok(()),
            }
        }
    }
}

/// Whether the error is transient. A full disk is. A failed sync is fatal, whatever its cause.
fn is_transient(error: &Error) -> bool {
    error.is_no_space() && !matches!(error, Error::Io { op: "sync", .. })
}
