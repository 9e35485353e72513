//! The log's side of the journal, which makes short writes of all shards durable together
//! (`engine/wal/src/journal.rs`).
//!
//! Guards: the journal holds a contiguous range of the log, up to the LSN that writers wait for. A
//! batch already handed to the log's own files is never requested for the journal.

use corering_base::ids::Lsn;
use corering_format::batch::BATCH_HEADER_LEN;
use corering_format::journal::{JournalPart, RecordWriter, part_len};

use super::{Log, OpenBatch, SLOT_BATCH_AT, SealedBatch};

impl Log {
    /// Sets the maximum bytes that the journal takes at a time. Zero disables it.
    pub fn use_journal(&mut self, part_max: usize) {
        self.journal_part_max = part_max;
    }

    /// Everything before this LSN is durable, in this log or in the journal.
    #[inline]
    pub fn secured(&self) -> Lsn {
        self.journaled.max(self.marks.durable())
    }

    /// Whether the journal can take the data that is not yet durable: it is small and all still in
    /// memory.
    #[inline]
    pub(super) fn fits_journal(&self, secured: Lsn) -> bool {
        self.journal_part_max > 0
            && self.want_durable > self.want_logged
            && !self.stopped
            && secured >= self.in_memory_from()
            && self.marks.appended().bytes_since(secured) <= self.journal_part_max as u64
    }

    /// The LSN of the oldest batch not yet handed to the kernel.
    fn in_memory_from(&self) -> Lsn {
        match (self.sealed.front(), &self.open_batch) {
            (Some(sealed), _) => sealed.header.lsn,
            (None, Some(open_batch)) => open_batch.lsn,
            (None, None) => self.marks.appended(),
        }
    }

    /// Copies the data that is not yet durable into a journal record, when [`Log::pending_work`]
    /// calls for it. Returns the LSN reached, or `None` if not all of it fits.
    pub fn copy_to_journal(&mut self, record: &mut RecordWriter<'_>) -> Option<Lsn> {
        let from = self.secured();
        assert!(from >= self.in_memory_from(), "the journal would miss data already handed to the log");
        let shard = self.dir.id.shard;
        let sealed = self.sealed.iter().map(|sealed| {
            let SealedBatch { buf, header, previous } = sealed;
            (header.lsn, *previous, &buf[..BATCH_HEADER_LEN + header.payload_len as usize])
        });
        let open_batch = self.open_batch.iter().map(|open_batch| {
            let OpenBatch { slot, lsn, previous, used, .. } = open_batch;
            (*lsn, *previous, &slot[SLOT_BATCH_AT..SLOT_BATCH_AT + used])
        });
        let parts = sealed.chain(open_batch).filter_map(|(lsn, previous, batch)| {
            let at = from.max(lsn.advance(BATCH_HEADER_LEN as u64));
            let frames = batch.get(at.bytes_since(lsn) as usize..).filter(|frames| !frames.is_empty())?;
            Some(JournalPart { shard, lsn, previous, at, frames })
        });
        let len: usize = parts.clone().map(|part| part_len(part.frames.len())).sum();
        if len > record.remaining() {
            return None;
        }
        parts.for_each(|part| record.push(part));
        self.journaling = self.marks.appended();
        let flush_requested = std::mem::take(&mut self.journal_wants_flush);
        // Unsynced data delays the next journal write, so flush at half full: two short waits
        // instead of one long one.
        let is_half_full =
            self.open_batch.as_ref().is_some_and(|open_batch| open_batch.used > open_batch.slot.len() / 2);
        if flush_requested || is_half_full {
            self.journaling = self.seal_batch();
        }
        if flush_requested {
            self.journal_flush_end = self.journaling;
        }
        Some(self.journaling)
    }

    /// Makes the writes that wait for the journal durable in this log instead.
    pub fn bypass_journal(&mut self) {
        self.want_logged(self.want_durable);
    }

    /// Notes that the data copied to the journal is durable.
    pub fn mark_journaled(&mut self) {
        self.journaled = self.journaled.max(self.journaling);
        self.want_logged(self.journal_flush_end);
    }

    /// Requests that this log soon flush the data that the journal holds for it.
    pub fn request_journal_flush(&mut self) {
        if self.journaled <= self.marks.durable() {
            return;
        }
        if self.pending_work().journal {
            // Seal at the next copy, so that the batch is entirely in the journal and its waiters
            // need not wait for the flush.
            self.journal_wants_flush = true;
        } else {
            let end = self.seal_batch();
            self.want_logged(end);
        }
    }
}
