//! Space management of the write-ahead log: checks that an append fits into the segments, and has
//! the next segment preallocated.
//!
//! Guards: every accepted record has space on disk. Writes that free space are still accepted when
//! others are refused.

use corering_base::error::Error;
use corering_base::ids::Lsn;
use corering_format::batch::batch_len;
use corering_format::segment::SEGMENT_HEADER_LEN;

use super::{Log, Refused, Room};
use crate::segments::{Segment, Spare};

/// Half of the last segment is reserved for writes that free space, up to this limit: a thousand
/// deletes, each synced alone.
const KEPT_BYTES_MAX: u64 = 4 << 20;

/// Bytes reserved for writes that free space, in a last segment of this capacity.
fn kept_of(capacity: u64) -> u64 {
    (capacity / 2).min(KEPT_BYTES_MAX)
}

impl Log {
    /// Checks that the segments can hold all unwritten data plus `len` bytes, with worst-case
    /// padding. The end of the last segment is reserved for writes that free space. Other writes
    /// wait until it is known whether another segment can be created.
    pub(super) fn check_room(&mut self, len: usize, room: Room) -> Result<(), Refused> {
        if self.disk_full.is_some() && room == Room::Ordinary && !self.draw_quota(len) {
            return Err(Refused::NoSegment);
        }
        let slot_bytes = self.slot_bytes();
        // The open batch may grow to a full slot, and a large record is a batch of its own.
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
        // All unwritten data may have to go into the preallocated segment.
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

    /// The sequence number and capacity of the segment to preallocate, if there is none or it is
    /// too small.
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

    /// The segment that receives appends until it is full.
    fn last_segment(&self) -> &Segment {
        self.rolling.as_ref().unwrap_or(&self.segments.active)
    }

    /// Notes that the last attempts to preallocate a segment failed. Until one succeeds, writes
    /// that need it are refused.
    pub fn cannot_make_spare(&mut self, why: Error) {
        self.no_spare = Some(why);
    }

    /// Why writes are refused with [`AppendError::NoSegment`].
    pub fn no_spare(&self) -> Option<&Error> {
        self.disk_full.as_ref().or(self.no_spare.as_ref())
    }

    /// With an error, accepts only writes that free space. With `None`, accepts all writes again.
    pub fn refuse_puts(&mut self, why: Option<Error>) {
        self.disk_full = why;
    }

    /// Never true at a replica, where the write quota decides.
    pub fn refuses_puts(&self) -> bool {
        self.disk_full.is_some() && self.entries.is_none()
    }

    /// Bytes of log that may be unflushed to tables before another segment is needed.
    pub fn bytes_to_apply(&self) -> u64 {
        if self.entries.is_some() {
            return self.marks.appended().bytes_since(self.marks.applied());
        }
        let spare = self.segments.spare.as_ref().map_or(0, |spare| spare.capacity);
        self.last_segment().end().bytes_since(self.marks.applied()) + spare
    }

    /// Sets the size of the trimmed files that are kept for recycling.
    pub fn set_kept_bytes(&mut self, bytes: u64) {
        self.kept_bytes = bytes;
    }

    /// Size of all log files: in use, preallocated, and kept for recycling.
    pub fn file_bytes(&self) -> u64 {
        let spare = self.segments.spare.as_ref().map_or(0, |spare| spare.capacity + SEGMENT_HEADER_LEN as u64);
        self.segments.bytes() + spare + self.kept_bytes
    }

    /// Size of the segments in use.
    pub fn used_file_bytes(&self) -> u64 {
        self.segments.bytes()
    }

    /// Whether the active or the preallocated segment is larger than `bytes`.
    pub fn has_larger_than(&self, bytes: u64) -> bool {
        let spare = self.segments.spare.as_ref().map_or(0, |spare| spare.capacity);
        self.segments.active.capacity.max(spare) + SEGMENT_HEADER_LEN as u64 > bytes
    }

    /// Takes the preallocated segment if it is larger than `bytes`, so that a smaller one replaces
    /// it.
    pub fn take_large_spare(&mut self, bytes: u64) -> Option<Spare> {
        self.segments.spare.take_if(|spare| spare.capacity + SEGMENT_HEADER_LEN as u64 > bytes)
    }

    /// Rolls over to the preallocated segment if the active one is larger than `bytes`. The large
    /// file can be trimmed once tables hold its data. Applies only to an idle log. Returns whether
    /// a flush is needed.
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
        // Two segments never share a base LSN, so an empty one gets a batch first.
        let used = self.marks.appended().bytes_since(active.base);
        if used > 0 {
            self.segments.active.capacity = used;
        }
        self.begin_building();
        let end = self.seal_building();
        self.want_logged(end);
        true
    }

    /// Installs a preallocated segment. Returns the previous one, which was too small and must be
    /// removed.
    pub fn set_spare(&mut self, spare: Spare) -> Option<Spare> {
        self.no_spare = None;
        if spare.capacity >= self.spare_bytes_wanted {
            self.spare_bytes_wanted = 0;
        }
        self.segments.spare.replace(spare)
    }

    /// Notes that tables durably hold everything before `applied`, and returns the segments no
    /// longer needed.
    pub fn trim(&mut self, applied: Lsn) -> Vec<Segment> {
        self.marks.set_applied(applied);
        let trimmed = self.segments.take_trimmed(applied, self.dir.history_bytes);
        self.marks.set_trimmed(self.segments.first_lsn().min(applied));
        trimmed
    }
}
