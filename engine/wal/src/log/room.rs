//! Whether the log's files have room for what is appended, and the next file, which is made before it is needed.
//!
//! Guards: what was taken has a place on the disk, and writes that make room still find some when others are refused.

use corering_base::error::Error;
use corering_base::ids::Lsn;
use corering_format::batch::batch_len;
use corering_format::segment::SEGMENT_HEADER_LEN;

use super::{Log, Refused, Room};
use crate::segments::{Segment, Spare};

/// Half of the last segment is kept for writes that make room, at most so much: a thousand deletes, each synced alone.
const KEPT_BYTES_MAX: u64 = 4 << 20;

/// What of the last segment, if it has room for so many bytes, is kept for writes that make room.
fn kept_of(capacity: u64) -> u64 {
    (capacity / 2).min(KEPT_BYTES_MAX)
}

impl Log {
    /// Whether segments have room for everything that waits and `len` more bytes, at their worst padding. The end of the last
    /// segment there is is left to those that make room: others wait until it is known whether there will be one.
    pub(super) fn check_room(&mut self, len: usize, room: Room) -> Result<(), Refused> {
        if self.disk_full.is_some() && room == Room::Ordinary && !self.draw_quota(len) {
            return Err(Refused::NoSegment);
        }
        let slot_bytes = self.slot_bytes();
        // The batch being built may grow to a whole slot; a large record is a batch of its own.
        let reach = batch_len(len).max(slot_bytes) as u64 + slot_bytes as u64;
        let worst_end = self.marks.appended().advance(reach);
        let kept = |capacity: u64| match room {
            Room::Ordinary => kept_of(capacity),
            Room::Reserve => 0,
        };
        let last = self.last_segment();
        let last_end = last.end();
        let kept_here = if self.segments.spare.is_none() { kept(last.capacity) } else { 0 };
        if worst_end.advance(kept_here) <= last_end {
            return Ok(());
        }
        if self.entries.is_some() {
            return Ok(());
        }
        // All that waits may have to go into the spare.
        let waiting = worst_end.bytes_since(self.marks.written());
        if self.segments.spare.as_ref().is_some_and(|spare| waiting + kept(spare.capacity) <= spare.capacity) {
            return Ok(());
        }
        self.spare_bytes_wanted = self.spare_bytes_wanted.max(waiting + waiting.min(KEPT_BYTES_MAX));
        let tight_end = self.marks.appended().advance(batch_len(len) as u64 + batch_len(0) as u64);
        match (&self.no_spare, room) {
            (None, _) => Err(Refused::Full),
            (Some(_), Room::Reserve) if tight_end <= last_end => Ok(()),
            (Some(_), Room::Reserve | Room::Ordinary) => Err(Refused::NoSegment),
        }
    }

    /// The number and size that the next spare should have, if one is missing or too small.
    pub fn spare_wanted(&self) -> Option<(u64, u64)> {
        if self.entries.is_some() {
            return None;
        }
        let wanted = self.spare_bytes_wanted;
        match &self.segments.spare {
            Some(spare) if spare.capacity >= wanted => None,
            Some(spare) => Some((spare.sequence + 1, wanted)),
            None => Some((self.last_sequence() + 1, wanted)),
        }
    }

    fn last_sequence(&self) -> u64 {
        let spare = self.segments.spare.as_ref().map(|spare| spare.sequence);
        spare.unwrap_or(self.last_segment().sequence)
    }

    /// Where what is appended goes, as long as it has room.
    fn last_segment(&self) -> &Segment {
        self.rolling.as_ref().unwrap_or(&self.segments.active)
    }

    /// The last attempts to make a spare failed; until one succeeds, writes are refused where they would need it.
    pub fn cannot_make_spare(&mut self, why: Error) {
        self.no_spare = Some(why);
    }

    /// Why writes are refused with [`Refused::NoSegment`].
    pub fn no_spare(&self) -> Option<&Error> {
        self.disk_full.as_ref().or(self.no_spare.as_ref())
    }

    /// From now on only writes that make room are taken; with `None`, all are again.
    pub fn refuse_puts(&mut self, why: Option<Error>) {
        self.disk_full = why;
    }

    /// Never true at a replica, where the write quota decides.
    pub fn refuses_puts(&self) -> bool {
        self.disk_full.is_some() && self.entries.is_none()
    }

    /// So much of the log may be in memory alone before another segment is needed.
    pub fn bytes_to_apply(&self) -> u64 {
        if self.entries.is_some() {
            return self.marks.appended().bytes_since(self.marks.applied());
        }
        let spare = self.segments.spare.as_ref().map_or(0, |spare| spare.capacity);
        self.last_segment().end().bytes_since(self.marks.applied()) + spare
    }

    /// Bytes of trimmed files that are kept for later use.
    pub fn set_kept_bytes(&mut self, bytes: u64) {
        self.kept_bytes = bytes;
    }

    /// Bytes of all files: those in use, the spare, and those kept for later use.
    pub fn file_bytes(&self) -> u64 {
        let spare = self.segments.spare.as_ref().map_or(0, |spare| spare.capacity + SEGMENT_HEADER_LEN as u64);
        self.segments.bytes() + spare + self.kept_bytes
    }

    /// Of the segments that hold something.
    pub fn used_file_bytes(&self) -> u64 {
        self.segments.bytes()
    }

    /// Whether the active segment or the spare has more bytes than that.
    pub fn has_larger_than(&self, bytes: u64) -> bool {
        let spare = self.segments.spare.as_ref().map_or(0, |spare| spare.capacity);
        self.segments.active.capacity.max(spare) + SEGMENT_HEADER_LEN as u64 > bytes
    }

    /// A spare of more bytes than that, which is taken out: a smaller one is wanted then.
    pub fn take_large_spare(&mut self, bytes: u64) -> Option<Spare> {
        self.segments.spare.take_if(|spare| spare.capacity + SEGMENT_HEADER_LEN as u64 > bytes)
    }

    /// Goes on in the spare if the active segment has more bytes than that. Its file can be trimmed then, once tables have what it holds.
    /// Only of a log that nobody writes to; says whether there is something to flush.
    pub fn leave_large_segment(&mut self, bytes: u64) -> bool {
        let active = &self.segments.active;
        let is_still = !self.in_flight && !self.ended && self.building.is_none() && self.sealed.is_empty();
        if !is_still
            || active.capacity + SEGMENT_HEADER_LEN as u64 <= bytes
            || self.segments.spare.is_none()
            || self.free.is_empty()
        {
            return false;
        }
        // Two segments never begin at one place: one that is empty gets a batch first.
        let used = self.marks.appended().bytes_since(active.base);
        if used > 0 {
            self.segments.active.capacity = used;
        }
        self.begin_building();
        let end = self.seal_building();
        self.want_logged(end);
        true
    }

    /// Put a spare in place; gives back the one that was too small, to be removed.
    pub fn set_spare(&mut self, spare: Spare) -> Option<Spare> {
        self.no_spare = None;
        if spare.capacity >= self.spare_bytes_wanted {
            self.spare_bytes_wanted = 0;
        }
        self.segments.spare.replace(spare)
    }

    /// Tables hold everything before `applied`, durably: segments that are no longer needed are handed out.
    pub fn trim(&mut self, applied: Lsn) -> Vec<Segment> {
        self.marks.set_applied(applied);
        let trimmed = self.segments.take_trimmed(applied, self.dir.history_bytes);
        self.marks.set_trimmed(self.segments.first_lsn().min(applied));
        trimmed
    }
}
