//! What of the log is in the journal, which makes short writes of all shards durable together (`wal/journal.rs`).
//!
//! Guards: the journal has a stretch of the log without a hole, up to where somebody waits; what has left for the log's own files is not
//! asked for again.

use corering_base::ids::Lsn;
use corering_format::batch::BATCH_HEADER_LEN;
use corering_format::journal::{Part, RecordWriter, part_len};

use super::{Building, Log, SLOT_BATCH_AT, Sealed};

impl Log {
    /// From now on the journal takes up to `part_max` bytes at a time; zero: it takes nothing any more.
    pub fn use_journal(&mut self, part_max: usize) {
        self.journal_part_max = part_max;
    }

    /// Everything before this is durable, here or in the journal.
    pub fn secured(&self) -> Lsn {
        self.journaled.max(self.marks.durable())
    }

    /// Whether the journal can make durable what is not: it is little, and all of it still in memory.
    pub(super) fn fits_journal(&self, secured: Lsn) -> bool {
        self.journal_part_max > 0
            && self.want_durable > self.want_logged
            && !self.ended
            && secured >= self.in_memory_from()
            && self.marks.appended().bytes_since(secured) <= self.journal_part_max as u64
    }

    /// Where the oldest batch begins that was not given to the kernel.
    fn in_memory_from(&self) -> Lsn {
        match (self.sealed.front(), &self.building) {
            (Some(sealed), _) => sealed.header.lsn,
            (None, Some(building)) => building.lsn,
            (None, None) => self.marks.appended(),
        }
    }

    /// Put what is not durable into a record of the journal, which the log [wants](Log::wants). Says up to where; `None` if it has no room for all.
    pub fn copy_to(&mut self, record: &mut RecordWriter<'_>) -> Option<Lsn> {
        let from = self.secured();
        assert!(from >= self.in_memory_from(), "the journal would lack what went to the log");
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
        // What is written and not synced holds up whoever makes the next record durable: two short waits instead of a long one.
        let is_half_full = self.building.as_ref().is_some_and(|building| building.used > building.slot.len() / 2);
        if is_asked || is_half_full {
            self.journaling = self.seal_building();
        }
        if is_asked {
            self.leaves_at = self.journaling;
        }
        Some(self.journaling)
    }

    /// What waits for the journal is made durable here.
    pub fn log_instead(&mut self) {
        self.want_logged(self.want_durable);
    }

    /// What was copied is durable.
    pub fn journaled(&mut self) {
        self.journaled = self.journaled.max(self.journaling);
        self.want_logged(self.leaves_at);
    }

    /// The journal asks this log to have what it holds of it, soon.
    pub fn leave_journal(&mut self) {
        if self.journaled <= self.marks.durable() {
            return;
        }
        if self.wants().journal {
            // Cut off at the next copy, so that whoever waits for that can go on with a batch of which the journal has all.
            self.leaves_journal = true;
        } else {
            let end = self.seal_building();
            self.want_logged(end);
        }
    }
}
