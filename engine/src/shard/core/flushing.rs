//! Durability of a shard's log, in its own segments or in the journal: acknowledges waiters and
//! handles failures.

use corering_base::ids::{CommitTs, Lsn};
use corering_format::cut::CutWriter;
use corering_format::journal::RecordWriter;
use corering_wal::flush::FlushError;
use corering_wal::{FlushPlan, Next};

use super::ShardCore;
use crate::shard::line::Sleepers;
use crate::shard::stages::By;

impl ShardCore {
    /// Plans the next log flush, if there is something to write or sync.
    pub fn begin_flush(&mut self) -> Next {
        if self.view.poisoned().is_some() {
            self.refuse_waiters();
            return Next::Idle { until_ns: None };
        }
        // Without a deadline the time is irrelevant, so avoid the cost of reading the clock.
        let now = if self.log.has_deadline() { self.clock.monotonic_ns() } else { 0 };
        let next = self.log.begin(now);
        self.outbox.kick_journal |= self.wants().journal;
        if matches!(next, Next::Flush(_)) {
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
                self.log.finish(plan);
                self.outbox.kick_background |= rolled;
                self.room_appeared();
            }
            Err(error) => {
                self.log.failed();
                self.poison(error.stage, error.to_string());
            }
        }
    }

    /// Acknowledges waiters after the durable position has advanced. Also retries requests that
    /// waited for a buffer slot or segment space, because nothing else would.
    fn room_appeared(&mut self) {
        self.release();
        self.retry_stalled();
        self.serve_unserved();
        self.tick_missed();
    }

    /// Copies the data that must become durable into a journal record. Returns the log position
    /// that the record covers, or `None` if it has no space.
    pub fn copy_to_journal(&mut self, record: &mut RecordWriter<'_>) -> Option<Lsn> {
        let room = record.room();
        let copied = self.log.copy_to(record)?;
        self.sleepers = Sleepers::None;
        self.counters.flushed_bytes += (room - record.room()) as u64;
        self.stages.flush_begins(By::Journal, self.clock.monotonic_ns());
        Some(copied)
    }

    /// Makes the pending data durable through this log, because the journal has no space for it.
    pub fn log_instead(&mut self) {
        self.log.log_instead();
        self.outbox.kick_flusher = true;
    }

    /// Asks this log to persist the data that only the journal holds.
    pub fn leave_journal(&mut self) {
        self.log.leave_journal();
        self.outbox.kick_flusher |= self.log.wants().log;
    }

    /// Acknowledges the waiters of a durable journal record. Only one of its shards counts the
    /// write.
    pub fn journaled(&mut self, counts: bool) {
        self.counters.flushes += u64::from(counts);
        self.stages.flush_ends(By::Journal, self.clock.monotonic_ns());
        self.log.journaled();
        self.release();
        self.outbox.kick_flusher |= self.log.wants().log;
    }

    /// Copies the commits since the previous proposal, up to `up_to`, into the next one. Returns
    /// the log position that it covers.
    pub fn copy_to_entry(&mut self, up_to: CommitTs, cut: &mut CutWriter) -> Lsn {
        self.sleepers = Sleepers::None;
        self.log.copy_to_entry(up_to, cut)
    }

    /// Acknowledges the waiters up to `end`, which a quorum of replicas now has.
    pub fn agreed(&mut self, end: Lsn) {
        self.log.agreed(end);
        self.room_appeared();
    }

    /// Records that this replica has persisted the log up to `end` too, so that it may be flushed
    /// to SSTables.
    pub fn kept(&mut self, end: Lsn) {
        self.log.kept(end);
        self.room_appeared();
    }

    /// Detaches the journal. The log then makes its pending data durable itself.
    pub fn without_journal(&mut self) {
        self.log.use_journal(0);
        self.outbox.kick_flusher = true;
    }
}
