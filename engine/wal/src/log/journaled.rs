//! The log's side of the journal, which makes short writes of all shards durable together
//! (`wal/journal.rs`).
//!
//! Guards: the journal holds a contiguous range of the log, up to the LSN that writers wait for. A
//! batch already handed to the log's own files is never requested for the journal.

use corering_base::ids::Lsn;
use corering_format::batch::BATCH_HEADER_LEN;
use corering_format::journal::{Part, RecordWriter, part_len};

use super::{Building, Log, SLOT_BATCH_AT, Sealed};

impl Log {
    /// Sets the maximum bytes that the journal takes at a time. Zero disables it.
    pub fn use_journal(&mut self, part_max: usize) {
        self.journal_part_max = part_max;
    }

    /// Everything before this LSN is durable, in this log or in the journal.
    pub fn secured(&self) -> Lsn {
        self.journaled.max(self.marks.durable())
    }

    /// Whether the journal can take the data that is not yet durable: it is small and all still in
    /// memory.
    pub(super) fn fits_journal(&self, secured: Lsn) -> bool {
        self.journal_part_max > 0
            && self.want_durable > self.want_logged
            && !self.ended
            && secured >= self.in_memory_from()
            && self.marks.appended().bytes_since(secured) <= self.journal_part_max as u64
    }

    /// The LSN of the oldest batch not yet handed to the kernel.
    fn in_memory_from(&self) -> Lsn {
        match (self.sealed.front(), &self.building) {
            (Some(sealed), _) => sealed.header.lsn,
            (None, Some(building)) => building.lsn,
            (None, None) => self.marks.appended(),
        }
    }

    /// Copies the data that is not yet durable into a journal record, when [`Log::pending_work`]
    /// calls for it. Returns the LSN reached, or `None` if not all of it fits.
    pub fn copy_to(&mut self, record: &mut RecordWriter<'_>) -> Option<Lsn> {
        let from = self.secured();
        assert!(from >= self.in_memory_from(), "the journal would miss data already handed to the log");
        let shard = self.dir.id.shard;
        let sealed = self.sealed.iter().map(|sealed| {
            let Sealed { buf, header, previous } = sealed;
            (header.lsn, *previous, &buf[..BATCH_HEADER_LEN + header.payload_len as usize])
        });
        let building = self.building.iter().map(|building| {
            let Building { slot, lsn, previous, used, .. } = building;
            (*lsn, *previous, &slot[SLOT_BATCH_AT..SLOT_BATCH_AT + used])
        });
        let parts = sealed.chain(building).filter_map(|(lsn, previous, batch)| {
            let at = from.max(lsn.advance(BATCH_HEADER_LEN as u64));
            let frames = batch.get(at.bytes_since(lsn) as usize..).filter(|frames| !frames.is_empty())?;
            Some(Part { shard, lsn, previous, at, frames })
        });
        let len: usize = parts.clone().map(|part| part_len(part.frames.len())).sum();
        if len > record.room() {
            return None;
        }
        parts.for_each(|part| record.push(part));
        self.journaling = self.marks.appended();
        let is_asked = std::mem::take(&mut self.leaves_journal);
        // Unsynced data delays the next journal write, so flush at half full: two short waits
        // instead of one long one.
        let is_half_full = self.building.as_ref().is_some_and(|building| building.used > building.slot.len() / 2);
        if is_asked || is_half_full {
            self.journaling = self.seal_building();
        }
        if is_asked {
            self.leaves_at = self.journaling;
        }
        Some(self.journaling)
    }

    /// Makes the writes that wait for the journal durable in this log instead.
    pub fn log_instead(&mut self) {
        self.want_logged(self.want_durable);
    }

    /// Notes that the data copied to the journal is durable.
    pub fn journaled(&mut self) {
        self.journaled = self.journaled.max(self.journaling);
        self.want_logged(self.leaves_at);
    }

    /// Requests that this log soon flush the data that the journal holds for it.
    pub fn leave_journal(&mut self) {
        if self.journaled <= self.marks.durable() {
            return;
        }
        if self.wants().journal {
            // Seal at the next copy, so that the batch is entirely in the journal and its waiters
            // need not wait for the flush.
            self.leaves_journal = true;
        } else {
            let end = self.seal_building();
            self.want_logged(end);
        }
    }
}
