//! Space management of the write-ahead log: checks that an append fits into the segments, and has
//! the next segment preallocated.
//!
//! Guards: every accepted record has space on disk. Writes that free space are still accepted when
//! others are refused.

use corering_base::error::Error;
use corering_base::ids::Lsn;
use corering_format::batch::batch_len;
use corering_format::segment::SEGMENT_HEADER_LEN;

use super::{AppendError, Log, SpaceClass};
use crate::segments::{PreallocatedSegment, Segment};

/// Half of the last segment is reserved for writes that free space, up to this limit: a thousand
/// deletes, each synced alone.
const RESERVED_BYTES_MAX: u64 = 4 << 20;

/// Bytes that a write of this class must leave free in a last segment of this capacity.
fn reserved_bytes(capacity: u64, space_class: SpaceClass) -> u64 {
    match space_class {
        SpaceClass::Ordinary => (capacity / 2).min(RESERVED_BYTES_MAX),
        SpaceClass::Reserve => 0,
    }
}

impl Log {
    /// Checks that the segments can hold all unwritten data plus `len` bytes, with worst-case
    /// padding. The end of the last segment is reserved for writes that free space. Other writes
    /// wait until it is known whether another segment can be created.
    #[inline(always)]
    pub(super) fn check_space(&mut self, len: usize, space_class: SpaceClass) -> Result<(), AppendError> {
        if self.disk_full.is_some() && space_class == SpaceClass::Ordinary && !self.draw_quota(len) {
            return Err(AppendError::NoSegment);
        }
        let slot_bytes = self.slot_bytes();
        // The open batch may grow to a full slot, and a large record is a batch of its own.
        let worst_len = batch_len(len).max(slot_bytes) as u64 + slot_bytes as u64;
        let worst_end = self.marks.appended().advance(worst_len);
        let last = self.last_segment();
        let reserved =
            if self.segments.preallocated.is_none() { reserved_bytes(last.capacity, space_class) } else { 0 };
        if worst_end.advance(reserved) <= last.end() {
            return Ok(());
        }
        self.check_next_segment(len, worst_end, space_class)
    }

    /// The rest of [`Log::check_space`], for data up to `worst_end` that may not fit into the last segment.
    #[inline(never)]
    fn check_next_segment(&mut self, len: usize, worst_end: Lsn, space_class: SpaceClass) -> Result<(), AppendError> {
        if self.replication.is_some() {
            return Ok(());
        }
        // All unwritten data may have to go into the preallocated segment.
        let waiting = worst_end.bytes_since(self.marks.written());
        if self.segments.preallocated.as_ref().is_some_and(|preallocated| {
            waiting + reserved_bytes(preallocated.capacity, space_class) <= preallocated.capacity
        }) {
            return Ok(());
        }
        self.min_preallocated_bytes = self.min_preallocated_bytes.max(waiting + waiting.min(RESERVED_BYTES_MAX));
        let tight_end = self.marks.appended().advance(batch_len(len) as u64 + batch_len(0) as u64);
        match (&self.preallocation_error, space_class) {
            (None, _) => Err(AppendError::Full),
            (Some(_), SpaceClass::Reserve) if tight_end <= self.last_segment().end() => Ok(()),
            (Some(_), SpaceClass::Reserve | SpaceClass::Ordinary) => Err(AppendError::NoSegment),
        }
    }

    /// The sequence number and capacity of the segment to preallocate, if there is none or it is
    /// too small.
    pub fn segment_to_preallocate(&self) -> Option<(u64, u64)> {
        if self.replication.is_some() {
            return None;
        }
        let wanted = self.min_preallocated_bytes;
        match &self.segments.preallocated {
            Some(preallocated) if preallocated.capacity >= wanted => None,
            Some(preallocated) => Some((preallocated.sequence + 1, wanted)),
            None => Some((self.last_sequence() + 1, wanted)),
        }
    }

    fn last_sequence(&self) -> u64 {
        let preallocated = self.segments.preallocated.as_ref().map(|preallocated| preallocated.sequence);
        preallocated.unwrap_or(self.last_segment().sequence)
    }

    /// The segment that receives appends until it is full.
    fn last_segment(&self) -> &Segment {
        self.rolling.as_ref().unwrap_or(&self.segments.active)
    }

    /// Notes that the last attempts to preallocate a segment failed. Until one succeeds, writes
    /// that need it are refused.
    pub fn set_preallocation_error(&mut self, error: Error) {
        self.preallocation_error = Some(error);
    }

    /// Why writes are refused with [`AppendError::NoSegment`].
    pub fn space_error(&self) -> Option<&Error> {
        self.disk_full.as_ref().or(self.preallocation_error.as_ref())
    }

    /// With an error, accepts only writes that free space. With `None`, accepts all writes again.
    pub fn refuse_puts(&mut self, error: Option<Error>) {
        self.disk_full = error;
    }

    /// Never true at a replica, where the write quota decides.
    pub fn refuses_puts(&self) -> bool {
        self.disk_full.is_some() && self.replication.is_none()
    }

    /// Bytes of log that may be unflushed to tables before another segment is needed.
    pub fn bytes_to_apply(&self) -> u64 {
        if self.replication.is_some() {
            return self.marks.appended().bytes_since(self.marks.applied());
        }
        let preallocated = self.segments.preallocated.as_ref().map_or(0, |preallocated| preallocated.capacity);
        self.last_segment().end().bytes_since(self.marks.applied()) + preallocated
    }

    /// Sets the size of the trimmed files that are kept for recycling.
    pub fn set_recycled_bytes(&mut self, bytes: u64) {
        self.recycled_bytes = bytes;
    }

    /// Size of all log files: in use, preallocated, and kept for recycling.
    pub fn file_bytes(&self) -> u64 {
        let preallocated = self
            .segments
            .preallocated
            .as_ref()
            .map_or(0, |preallocated| preallocated.capacity + SEGMENT_HEADER_LEN as u64);
        self.segments.bytes() + preallocated + self.recycled_bytes
    }

    /// Size of the segments in use.
    pub fn used_file_bytes(&self) -> u64 {
        self.segments.bytes()
    }

    /// Whether the active or the preallocated segment is larger than `bytes`.
    pub fn has_segment_larger_than(&self, bytes: u64) -> bool {
        let preallocated = self.segments.preallocated.as_ref().map_or(0, |preallocated| preallocated.capacity);
        self.segments.active.capacity.max(preallocated) + SEGMENT_HEADER_LEN as u64 > bytes
    }

    /// Takes the preallocated segment if it is larger than `bytes`, so that a smaller one replaces
    /// it.
    pub fn take_large_preallocated(&mut self, bytes: u64) -> Option<PreallocatedSegment> {
        self.segments.preallocated.take_if(|preallocated| preallocated.capacity + SEGMENT_HEADER_LEN as u64 > bytes)
    }

    /// Rolls over to the preallocated segment if the active one is larger than `bytes`. The large
    /// file can be trimmed once tables hold its data. Applies only to an idle log. Returns whether
    /// a flush is needed.
    pub fn roll_large_segment(&mut self, bytes: u64) -> bool {
        let active = &self.segments.active;
        let is_idle = !self.in_flight && !self.stopped && self.open_batch.is_none() && self.sealed.is_empty();
        if !is_idle
            || active.capacity + SEGMENT_HEADER_LEN as u64 <= bytes
            || self.segments.preallocated.is_none()
            || self.free_slots.is_empty()
        {
            return false;
        }
        // Two segments never share a base LSN, so an empty one gets a batch first.
        let used = self.marks.appended().bytes_since(active.base);
        if used > 0 {
            self.segments.active.capacity = used;
        }
        self.start_batch();
        let end = self.seal_batch();
        self.want_logged(end);
        true
    }

    /// Installs a preallocated segment. Returns the previous one, which was too small and must be
    /// removed.
    pub fn set_preallocated(&mut self, preallocated: PreallocatedSegment) -> Option<PreallocatedSegment> {
        self.preallocation_error = None;
        if preallocated.capacity >= self.min_preallocated_bytes {
            self.min_preallocated_bytes = 0;
        }
        self.segments.preallocated.replace(preallocated)
    }

    /// Notes that tables durably hold everything before `applied`, and returns the segments no
    /// longer needed.
    pub fn trim(&mut self, applied: Lsn) -> Vec<Segment> {
        self.marks.set_applied(applied);
        self.trim_before(applied, self.dir.history_bytes)
    }

    /// Notes that the log archive still needs the log from `next` on. Returns whether it is done
    /// with another segment.
    pub fn set_archived(&mut self, next: Lsn) -> bool {
        let before = std::mem::replace(&mut self.archived, next);
        self.segments.sealed.iter().any(|segment| before < segment.end() && segment.end() <= next)
    }

    /// Returns the segments beyond `history_bytes` that neither recovery nor the archive needs.
    pub fn trim_history(&mut self, history_bytes: u64) -> Vec<Segment> {
        self.trim_before(self.marks.applied().min(self.archived), history_bytes)
    }

    fn trim_before(&mut self, needed_from: Lsn, history_bytes: u64) -> Vec<Segment> {
        let trimmed = self.segments.take_trimmed(needed_from, history_bytes);
        self.marks.set_trimmed(self.segments.first_lsn().min(self.marks.applied()));
        trimmed
    }
}
