//! The shard's log as it becomes durable, in its own files or in the journal: who is answered, and what a failure ends.

use corering_base::ids::{CommitTs, Lsn};
use corering_format::cut::CutWriter;
use corering_format::journal::RecordWriter;
use corering_wal::flush::FlushError;
use corering_wal::{FlushPlan, Next};

use super::ShardCore;
use crate::shard::line::Sleepers;
use crate::shard::stages::By;

impl ShardCore {
    /// The next flush, if there is something to write or sync.
    pub fn begin_flush(&mut self) -> Next {
        if self.view.poisoned().is_some() {
            self.refuse_waiters();
            return Next::Idle { until_ns: None };
        }
        // Without a deadline the time does not matter, and reading it costs.
        let now = if self.log.has_deadline() { self.clock.monotonic_ns() } else { 0 };
        let next = self.log.begin(now);
        self.outbox.kick_journal |= self.wants().journal;
        if matches!(next, Next::Flush(_)) {
            self.sleepers = Sleepers::None;
            self.stages.flush_begins(By::Log, self.clock.monotonic_ns());
        }
        next
    }

    /// A flush ended; answers those it served. Ends the shard for good if it failed.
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

    /// More is durable: answers those who waited for that. A slot or room in a segment may be what others waited for; nobody else would look.
    fn room_appeared(&mut self) {
        self.release();
        self.retry_stalled();
        self.serve_unserved();
        self.tick_missed();
    }

    /// Put what has to be durable into a record of the journal. Says up to where the record has the log then; `None`: it has no room.
    pub fn copy_to_journal(&mut self, record: &mut RecordWriter<'_>) -> Option<Lsn> {
        let room = record.room();
        let copied = self.log.copy_to(record)?;
        self.sleepers = Sleepers::None;
        self.counters.flushed_bytes += (room - record.room()) as u64;
        self.stages.flush_begins(By::Journal, self.clock.monotonic_ns());
        Some(copied)
    }

    /// The journal has no room for what waits: this log makes it durable.
    pub fn log_instead(&mut self) {
        self.log.log_instead();
        self.outbox.kick_flusher = true;
    }

    /// The journal asks this log to have what it holds of it.
    pub fn leave_journal(&mut self) {
        self.log.leave_journal();
        self.outbox.kick_flusher |= self.log.wants().log;
    }

    /// The record is durable: answers those whom it served. One of its shards counts the write.
    pub fn journaled(&mut self, counts: bool) {
        self.counters.flushes += u64::from(counts);
        self.stages.flush_ends(By::Journal, self.clock.monotonic_ns());
        self.log.journaled();
        self.release();
        self.outbox.kick_flusher |= self.log.wants().log;
    }

    /// Put what was committed since the last entry, up to a commit, into the next one. Says up to where the log is in entries then.
    pub fn copy_to_entry(&mut self, up_to: CommitTs, cut: &mut CutWriter) -> Lsn {
        self.sleepers = Sleepers::None;
        self.log.copy_to_entry(up_to, cut)
    }

    /// A majority of copies has everything before this: answers those who waited for that.
    pub fn agreed(&mut self, end: Lsn) {
        self.log.agreed(end);
        self.room_appeared();
    }

    /// This copy has it, too, so that it may go into tables.
    pub fn kept(&mut self, end: Lsn) {
        self.log.kept(end);
        self.room_appeared();
    }

    /// There is no journal any more: the log makes durable what waits for it.
    pub fn without_journal(&mut self) {
        self.log.use_journal(0);
        self.outbox.kick_flusher = true;
    }
}
