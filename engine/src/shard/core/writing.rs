//! The write path: append to the write-ahead log, insert into the memtable, and wait in the commit
//! queue.

use corering_base::error::Error;
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::options::Durability;
use corering_format::block::Op;
use corering_format::catalog::CATALOG;
use corering_format::ephemeral::EPHEMERALS;
use corering_format::page::PAGES;
use corering_format::record;
use corering_format::record::{OpRef, SINGLE_SHARD};
use corering_lsm::{NewVersion, insert_all};
use corering_wal::{AppendError, Appended, SpaceClass};

use super::{IDLE_WRITE_NS, ShardCore, WriteRefusal, space_class_of};
use crate::prepared::record::PREPARED;
use crate::receipts::RECEIPTS;
use crate::shard::commit_queue::LogWait;
use crate::shard::evicting::check_cache_limits;
use crate::shard::read_view::Look;
use crate::shard::request::Reply;
use crate::shard::stages::{self, SAMPLED};
use crate::write_batch::{Destination, RoutedOps};

/// A record that was appended to the log.
struct LoggedRecord {
    commit: CommitTs,
    len: usize,
    appended: Appended,
}

impl ShardCore {
    /// Writes borrowed ops at once. The caller holds the shard and has checked
    /// [`ShardCore::accepts`]. Returns the commit timestamp if no wait is needed, and otherwise
    /// passes it to the reply later. `Err` returns no ops, because they were only borrowed.
    pub fn write_now<'a>(
        &mut self,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        level: Durability,
        reply: impl FnOnce() -> Reply,
    ) -> std::result::Result<Option<CommitTs>, Option<Error>> {
        if self.has_ended() {
            return Err(self.refusal());
        }
        match self.write(ops, level) {
            // The commit queue is empty, and the write needs no I/O.
            Ok((commit, LogWait::Nothing)) if self.waiters.is_empty() => {
                self.make_visible_now(commit);
                Ok(Some(commit))
            }
            Ok((commit, need)) => {
                self.enqueue_waiter(need, Some(commit), reply());
                Ok(None)
            }
            Err(WriteRefusal::Retry(_)) => {
                self.outbox.kick_background = true;
                self.outbox.kick_flusher = true;
                Err(None)
            }
            Err(WriteRefusal::Failed(error)) => {
                self.outbox.kick_background = true;
                Err(Some(error))
            }
        }
    }

    /// Appends one record to the log and applies it to the memtable. The record also removes the
    /// owner entries of the ephemeral keys that it overwrites.
    pub(in crate::shard) fn write<'a>(
        &mut self,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
        level: Durability,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        self.write_routed(ops.map(|op| (op, Destination::LogAndMemory)), level)
    }

    /// Like [`ShardCore::write`], for writes of which some go only to the log or only to the
    /// memtable.
    #[inline(always)]
    pub(in crate::shard) fn write_routed<'a>(
        &mut self,
        ops: impl RoutedOps<'a>,
        level: Durability,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        if self.ephemerals.is_empty() {
            return self.write_record(ops, level);
        }
        let released = self.ephemerals.released_by(ops.clone().logged());
        let entries = released.iter().map(|entry| OpRef { keyspace: EPHEMERALS, key: entry, change: Op::Delete });
        self.write_record(ops.map(shorten_lifetime).chain(entries.map(|op| (op, Destination::LogAndMemory))), level)
    }

    fn write_record<'a>(
        &mut self,
        ops: impl RoutedOps<'a>,
        level: Durability,
    ) -> std::result::Result<(CommitTs, LogWait), WriteRefusal> {
        if self.checks_cache_limits() {
            check_cache_limits(&mut [self], std::iter::once((0, ops.clone().in_memory())))
                .map_err(WriteRefusal::Failed)?;
        }
        let began_ns = self.counters.writes.is_multiple_of(SAMPLED).then(|| self.clock.monotonic_ns());
        let LoggedRecord { commit, len, appended } = self.append(ops.clone().logged())?;
        self.apply(commit, len, ops.in_memory());
        let need = self.log_wait_for(appended, level);
        if let Some(began_ns) = began_ns {
            self.stages.record(stages::Stage::Appended, self.clock.monotonic_ns().saturating_sub(began_ns));
        }
        Ok((commit, need))
    }

    /// Writes this shard's part of a commit. Capacity has been checked.
    pub(in crate::shard) fn write_part<'a>(
        &mut self,
        commit: CommitTs,
        shards: &[ShardId],
        ops: impl RoutedOps<'a>,
        level: Durability,
        space: SpaceClass,
        len: usize,
    ) -> LogWait {
        let appended = self.log.append(len, space, |out| record::encode(out, commit, shards, ops.clone().logged()));
        let appended = appended.expect("capacity was checked under the same lock");
        // The part may insert no version, but the memtable's flush still trims the log past it.
        self.memory.advance_max_ts(commit);
        self.apply(commit, len, ops.in_memory());
        self.log_wait_for(appended, level)
    }

    /// Appends a record with the next commit timestamp. It is invisible until it is applied, which
    /// happens before any other write.
    #[inline(always)]
    fn append<'a>(
        &mut self,
        ops: impl Iterator<Item = OpRef<'a>> + Clone,
    ) -> std::result::Result<LoggedRecord, WriteRefusal> {
        self.dropped_keyspaces.check_writes(ops.clone()).map_err(WriteRefusal::Failed)?;
        if self.view.intents.any() {
            self.view.intents.check_writes(ops.clone()).map_err(WriteRefusal::Failed)?;
        }
        let space = space_class_of(ops.clone());
        self.check_memory(space)?;
        // Prefetch the memory for the insert while the record is appended.
        if let Some(first) = ops.clone().next() {
            self.memory.prefetch_key(first.keyspace, first.key);
        }
        let len = record::encoded_len(SINGLE_SHARD, ops.clone());
        let (timestamps, in_flight) = (&self.timestamps, &self.view.in_flight);
        let mut commit = CommitTs::ZERO;
        let appended = self.log.append(len, space, |out| {
            commit = timestamps.allocate(in_flight);
            record::encode(out, commit, SINGLE_SHARD, ops.clone());
        });
        let appended = appended.map_err(|refused| self.to_write_refusal(refused))?;
        Ok(LoggedRecord { commit, len, appended })
    }

    /// Applies a log record of `len` bytes to the memtable and the change feed. Records are applied
    /// in log order.
    fn apply<'a>(&mut self, commit: CommitTs, len: usize, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        if let Some(feed) = &mut self.feed {
            feed.record_commit(commit, ops.clone());
            feed.record_previous(commit, &self.view, &*self.clock);
        }
        let is_indexed =
            |op: OpRef<'_>| op.keyspace >= Keyspace::FIRST_INTERNAL && !matches!(op.keyspace, PAGES | RECEIPTS);
        if ops.clone().any(is_indexed) || self.view.services.has_leases() {
            self.apply_internal(commit, ops.clone());
        }
        if self.view.deleted_ranges.is_used() {
            self.view.deleted_ranges.record_writes(ops.clone());
        }
        if self.meter.is_some() {
            self.meter_record(commit, ops.clone());
        }
        if self.tally.is_none() {
            insert_all(&mut self.memory, ops.map(|op| (op.keyspace, op.key, NewVersion { ts: commit, op: op.change })));
        } else {
            self.insert_counted(commit, ops);
        }
        if let Some(feed) = self.feed.as_mut().filter(|feed| feed.has_pieces(commit)) {
            let (state, _) = self.view.latest();
            feed.assemble_pieces(&Look::new(self.view.id, &state, commit, &*self.clock));
        }
        self.counters.writes += 1;
        self.counters.write_bytes += len as u64;
    }

    /// Updates the indexes of internal keyspaces, and revokes refill leases.
    #[inline(never)]
    fn apply_internal<'a>(&mut self, commit: CommitTs, ops: impl Iterator<Item = OpRef<'a>> + Clone) {
        self.ephemerals.apply(ops.clone());
        self.view.services.record(ops.clone());
        self.apply_range_deletes(commit, ops.clone());
        for op in ops.clone().filter(|op| op.keyspace == PREPARED) {
            self.view.intents.apply(op.key, op.change, commit).expect("only a prepare writes to this keyspace");
        }
        ops.filter(|op| op.keyspace == CATALOG).for_each(|op| self.dropped_keyspaces.record(op.key, op.change.value()));
    }

    /// What an operation that writes nothing here waits for. A crash must not bring back a key that
    /// a durable delete has found absent.
    #[inline]
    pub(in crate::shard) fn log_wait_without_writes(&mut self, skipped_delete: bool, level: Durability) -> LogWait {
        if !skipped_delete || level != Durability::Sync || self.log.secured() >= self.log.marks().appended() {
            return LogWait::Nothing;
        }
        let end = self.log.marks().appended();
        self.log.want_durable(end);
        self.outbox.kick_flusher = true;
        LogWait::Durable(end)
    }

    #[inline(always)]
    fn log_wait_for(&mut self, appended: Appended, level: Durability) -> LogWait {
        let need = match level {
            Durability::Sync => {
                self.log.want_durable(appended.end);
                return LogWait::Durable(appended.end);
            }
            Durability::Interval(time) => {
                let due = self.clock.monotonic_ns() + u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2);
                self.outbox.kick_flusher |= self.log.sync_by(due);
                LogWait::Nothing
            }
            Durability::None => {
                // The clock is read only when no write is due yet.
                if !self.log.write_is_due() {
                    self.log.write_by(self.clock.monotonic_ns() + IDLE_WRITE_NS);
                    self.outbox.kick_flusher = true;
                }
                LogWait::Nothing
            }
        };
        // Flush a full batch at once, even without waiters. Otherwise the log buffer would fill
        // after a few batches.
        self.outbox.kick_flusher |= self.log.has_full_batch();
        if appended.survives_kill || self.log.write_through() {
            return need;
        }
        // Outside the log buffer, only a completed write survives the process. A leader
        // acknowledges at once and replicates in the background.
        self.log.write_by(0);
        self.outbox.kick_flusher = true;
        if self.log.is_replicated() { need } else { LogWait::Written(appended.end) }
    }

    fn to_write_refusal(&self, refused: AppendError) -> WriteRefusal {
        match (refused, self.log.space_error()) {
            (AppendError::NoSegment, Some(cause)) => WriteRefusal::Failed(self.error_for_writers(cause)),
            (AppendError::NoSegment, None) | (AppendError::Full, _) => WriteRefusal::Retry(self.view.id),
        }
    }

    /// Checks that a record of `len` bytes could be written now.
    pub(in crate::shard) fn check_capacity(
        &mut self,
        len: usize,
        space: SpaceClass,
    ) -> std::result::Result<(), WriteRefusal> {
        if self.is_held() {
            return Err(WriteRefusal::Retry(self.view.id));
        }
        self.check_memory(space)?;
        self.log.can_append(len, space).map_err(|refused| self.to_write_refusal(refused))
    }
}

/// Shortens an op's lifetime, so that it can be chained with shorter-lived ops.
fn shorten_lifetime<'b, 'a: 'b>(op: (OpRef<'a>, Destination)) -> (OpRef<'b>, Destination) {
    op
}
