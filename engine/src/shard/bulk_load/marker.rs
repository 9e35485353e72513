//! The commit marker of a logged bulk load: logging it on a serving database, and applying it on a
//! shard that is not serving (docs/internals/bulk-load.md).
//!
//! Guards: a shard's manifest has the load's run exactly if its last commit is at least the
//! marker's. The marker is in no memtable, so no flush can cover it without the run.

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, ShardId};
use corering_base::options::Durability;
use corering_base::pending::{Helper, Pending, pending};
use corering_format::record::{OpRef, SINGLE_SHARD, encoded_len};
use corering_format::staged_load::{LOAD_COMMITS, LOAD_KEY, LoadId};
use corering_runtime::Executor;
use corering_txn::timestamps::allocate_cross_shard;
use corering_wal::{AppendError, SpaceClass};

use super::pause::{POLL_INTERVAL, Pause};
use crate::shard::commit_queue::SyncTarget;
use crate::shard::core::ShardCore;
use crate::shard::edits::plain_put;
use crate::shard::gate::{Gate, GateEvents};
use crate::shard::handle::ShardHandle;
use crate::shard::jobs::join_all;
use crate::shard::recover::OfflineShard;
use crate::write_batch::Destination;

fn marker(id: &[u8]) -> OpRef<'_> {
    OpRef { keyspace: LOAD_COMMITS, key: LOAD_KEY, change: plain_put(id) }
}

/// A commit marker that is in the logs of all shards. It is not visible before it is published.
pub(crate) struct LoggedMarker {
    gate: Arc<Gate>,
    durable: Vec<Pending<CommitTs>>,
    visible: Pending<CommitTs>,
}

impl LoggedMarker {
    /// Waits until the load is committed, and durable on this node.
    pub async fn wait_durable(&mut self) -> Result<()> {
        join_all(std::mem::take(&mut self.durable)).await.map(drop)
    }

    /// Makes the installed load visible on all shards at once, and resumes them.
    pub fn publish(self, pause: Pause<'_>) -> Pending<CommitTs> {
        if self.gate.arrive() {
            GateEvents { opened: vec![self.gate], failed: Vec::new() }.dispatch();
        }
        drop(pause);
        self.visible
    }

    /// Releases the gate after the shards have stopped with `error`.
    pub fn abandon(self, error: &Error) {
        GateEvents { opened: Vec::new(), failed: vec![(self.gate, error.clone())] }.dispatch();
    }
}

impl Pause<'_> {
    /// Returns the shards that a marker's record names, and the record's length.
    fn marker_record(&self) -> (Vec<ShardId>, usize) {
        let participants = match &self.shards[..] {
            [_] => SINGLE_SHARD.to_vec(),
            several => several.iter().map(|shard| shard.view.id).collect(),
        };
        let len = encoded_len(&participants, std::iter::once(marker(&LoadId(0).encode())));
        (participants, len)
    }

    /// Waits until the logs of the held shards have space for a commit marker.
    pub async fn wait_for_marker_space(&self, executor: &dyn Executor) -> Result<()> {
        let (_, len) = self.marker_record();
        for shard in &self.shards {
            while !shard.with_core(|core| core.has_marker_space(len))? {
                executor.sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Appends the load's commit marker to the logs of all drained shards, as commit `version`.
    pub fn log_marker(&self, id: LoadId, version: CommitTs) -> Result<LoggedMarker> {
        let ((participants, len), id) = (self.marker_record(), id.encode());
        let (completer, visible) = pending(None);
        let gate = Arc::new(Gate::held(version, self.shards.iter().copied().cloned().collect(), completer.into()));
        let durable = ShardHandle::with_cores(&self.shards, |cores| {
            for core in cores.iter_mut() {
                if !core.has_marker_space(len)? {
                    return Err(Error::invalid("a log has no space for the commit marker"));
                }
            }
            let (timestamps, announced) =
                (cores[0].timestamps(), self.shards.iter().map(|shard| &shard.view.in_flight));
            timestamps.raise_to(CommitTs(version.0 - 1));
            let allocated = allocate_cross_shard(timestamps, &announced.collect::<Vec<_>>());
            assert_eq!(allocated, version, "a held shard issues no commit number");
            let mut durable = Vec::new();
            for core in cores.iter_mut() {
                let ops = std::iter::once((marker(&id), Destination::LogOnly));
                let need = core.write_part(version, &participants, ops, Durability::Sync, SpaceClass::Reserve, len);
                core.unsaved_load = Some(version);
                // This comes before the gate, or it would wait until the load is visible.
                let ((completer, logged), end) = (pending(None), core.log.seal_batch());
                core.when_durable(SyncTarget::Log, end, completer.into());
                core.enqueue_at_gate(need, Some(version), Arc::clone(&gate));
                durable.push(logged);
            }
            Ok(durable)
        })?;
        self.shards.iter().for_each(|shard| shard.kick());
        Ok(LoggedMarker { gate, durable, visible })
    }
}

impl ShardCore {
    /// Whether the log can take a record of `len` bytes. If not, it starts making space.
    fn has_marker_space(&mut self, len: usize) -> Result<bool> {
        self.refusal().map_or(Ok(()), Err)?;
        match (self.log.can_append(len, SpaceClass::Reserve), self.log.space_error()) {
            (Ok(()), _) => Ok(true),
            (Err(AppendError::NoSegment), Some(cause)) => Err(self.error_for_writers(cause)),
            (Err(_), _) => {
                (self.outbox.kick_background, self.outbox.kick_flusher) = (true, true);
                Ok(false)
            }
        }
    }
}

impl OfflineShard {
    /// Takes the last commit marker that was replayed, unless the tables have its load.
    pub(in crate::shard) fn take_load_marker(&mut self) -> Result<Option<(LoadId, CommitTs)>> {
        let Some((version, id)) = self.replay.internal_keys.load_marker.take() else { return Ok(None) };
        let id = LoadId::decode(&id).map_err(|damage| self.damaged(damage))?;
        let is_forgotten = self.shard == ShardId(0) && planted(Canary::SkipLoadMarker);
        Ok((version > self.table_manager.max_commit() && !is_forgotten).then_some((id, version)))
    }
}
