//! Durability of a shard's log, in its own segments or in the journal: acknowledges waiters and
//! handles failures.

use corering_base::ids::{CommitTs, Lsn};
use corering_format::journal::RecordWriter;
use corering_format::proposal::ProposalWriter;
use corering_wal::flush::FlushError;
use corering_wal::{FlushPlan, FlushStep};

use super::ShardCore;
use crate::shard::commit_queue::Sleepers;
use crate::shard::stages::By;

impl ShardCore {
    /// Plans the next log flush, if there is something to write or sync.
    pub fn begin_flush(&mut self) -> FlushStep {
        if self.view.poisoned().is_some() {
            self.refuse_waiters();
            return FlushStep::Idle { until_ns: None };
        }
        // Without a deadline the time is irrelevant, so avoid the cost of reading the clock.
        let now = if self.log.has_deadline() { self.clock.monotonic_ns() } else { 0 };
        let next = self.log.start_flush(now);
        self.outbox.kick_journal |= self.pending_io().journal;
        if matches!(next, FlushStep::Flush(_)) {
            self.sleepers = Sleepers::None;
            self.stages.flush_begins(By::Log, self.clock.monotonic_ns());
        }
        next
    }

    /// Completes a log flush and acknowledges its waiters. A failure stops the shard permanently.
    pub fn finish_flush(&mut self, outcome: std::result::Result<FlushPlan, FlushError>) {
        match outcome {
            Ok(plan) => {
                self.counters.flushes += 1;
                self.stages.flush_ends(By::Log, self.clock.monotonic_ns());
                self.counters.flushed_bytes += plan.write.as_ref().map_or(0, |write| write.batch_len as u64);
                let rolled = plan.roll.is_some();
                self.log.finish_flush(plan);
                self.outbox.kick_background |= rolled;
                self.on_durable_advanced();
            }
            Err(error) => {
                self.log.fail_flush();
                self.poison(error.stage, error.to_string());
            }
        }
    }

    /// Acknowledges waiters after the durable position has advanced. Also retries requests that
    /// waited for a buffer slot or segment space, because nothing else would.
    fn on_durable_advanced(&mut self) {
        self.release_waiters();
        self.retry_stalled();
        self.resume_deferred_locks();
        self.retry_missed_tick();
    }

    /// Copies the data that must become durable into a journal record. Returns the log position
    /// that the record covers, or `None` if it has no space.
    pub fn copy_to_journal(&mut self, record: &mut RecordWriter<'_>) -> Option<Lsn> {
        let free_before = record.remaining();
        let copied = self.log.copy_to_journal(record)?;
        self.sleepers = Sleepers::None;
        self.counters.flushed_bytes += (free_before - record.remaining()) as u64;
        self.stages.flush_begins(By::Journal, self.clock.monotonic_ns());
        Some(copied)
    }

    /// Makes the pending data durable through this log, because the journal has no space for it.
    pub fn fall_back_to_log(&mut self) {
        self.log.bypass_journal();
        self.outbox.kick_flusher = true;
    }

    /// Asks this log to persist the data that only the journal holds.
    pub fn release_journal_space(&mut self) {
        self.log.request_journal_flush();
        self.outbox.kick_flusher |= self.log.pending_work().log;
    }

    /// Acknowledges the waiters of a durable journal record. Only one of its shards counts the
    /// write.
    pub fn on_journaled(&mut self, counts: bool) {
        self.counters.flushes += u64::from(counts);
        self.stages.flush_ends(By::Journal, self.clock.monotonic_ns());
        self.log.mark_journaled();
        self.release_waiters();
        self.outbox.kick_flusher |= self.log.pending_work().log;
    }

    /// Copies the commits since the previous proposal, up to `up_to`, into the next one. Returns
    /// the log position that it covers.
    pub fn copy_to_proposal(&mut self, up_to: CommitTs, proposal: &mut ProposalWriter) -> Lsn {
        self.sleepers = Sleepers::None;
        self.log.copy_to_entry(up_to, proposal)
    }

    /// Acknowledges the waiters up to `end`, which a quorum of replicas now has.
    pub fn on_committed(&mut self, end: Lsn) {
        self.log.mark_committed(end);
        self.on_durable_advanced();
    }

    /// Records that this replica has persisted the log up to `end` too, so that it may be flushed
    /// to SSTables.
    pub fn on_persisted(&mut self, end: Lsn) {
        self.log.mark_persisted(end);
        self.on_durable_advanced();
    }

    /// Detaches the journal. The log then makes its pending data durable itself.
    pub fn detach_journal(&mut self) {
        self.log.use_journal(0);
        self.outbox.kick_flusher = true;
    }
}
