//! Group commit: plans the next flush of the write-ahead log, and applies the result of a completed
//! one.
//!
//! Guards: one flush at a time, and none after the first failure.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::ids::Lsn;
use corering_runtime::buffer::Backing;
use corering_runtime::{AlignedBuf, File, IoBuf, UNSYNCED_MAX};

use super::{Log, SealedBatch};
use crate::segment_marker::MarkerWrite;
use crate::segments::Segment;

/// A short batch that is the first to reach unwritten space is padded with zeros to this size, so
/// that the next batches overwrite written space. A larger size makes each such write slower
/// without saving time overall.
const ZERO_FILL_BYTES: usize = 128 << 10;
/// Maximum size of a short batch. For larger batches the zeros cost more than they save.
const SHORT_BATCH: usize = 16 << 10;

/// See [`Log::pending_work`].
#[derive(Clone, Copy, Debug)]
pub struct PendingWork {
    /// A writer waits for data that the journal can make durable.
    pub journal: bool,
    /// A log flush is needed and none is in flight.
    pub log: bool,
    /// The LSN that must become durable in the log itself.
    must_log: Lsn,
    /// The oldest sealed batch may be written.
    may_write: bool,
}

/// The log's next step.
#[expect(
    clippy::large_enum_variant,
    reason = "it only passes from one call to the next; a box would cost an allocation per flush"
)]
pub enum FlushStep {
    Flush(FlushPlan),
    /// Nothing to do until this time (monotonic ns) or until the log changes.
    Idle {
        until_ns: Option<u64>,
    },
    /// A batch waits for a segment that does not exist yet.
    NeedsSegment,
}

/// One flush. Run the steps in field order, then pass the plan to [`Log::finish_flush`].
pub struct FlushPlan {
    pub roll: Option<Rollover>,
    pub write: Option<BatchWrite>,
    /// After the write, sync this file.
    pub sync: Option<Arc<dyn File>>,
}

/// A rollover to the next segment: sync the old one, durably write the new header, then the segment
/// marker.
pub struct Rollover {
    pub sync_old: Option<Arc<dyn File>>,
    pub next: Segment,
    pub header: IoBuf,
    pub marker: MarkerWrite,
}

pub struct BatchWrite {
    pub file: Arc<dyn File>,
    pub offset: u64,
    /// The batch, or a copy of it padded with zeros.
    pub buf: IoBuf,
    /// Bytes of the batch.
    pub batch_len: usize,
    pub end: Lsn,
    /// This write must be durable when it returns. Everything before it already is.
    pub durable: bool,
}

impl FlushPlan {
    /// A plan for one durable write of all of `buf`.
    pub fn durable_write(file: Arc<dyn File>, offset: u64, buf: IoBuf) -> FlushPlan {
        let batch_len = buf.len();
        let write = BatchWrite { file, offset, buf, batch_len, end: Lsn::ZERO, durable: true };
        FlushPlan { roll: None, write: Some(write), sync: None }
    }
}

impl Log {
    /// Requests that the log become durable up to `end`, in its files or in the journal.
    #[inline]
    pub fn want_durable(&mut self, end: Lsn) {
        self.want_durable = self.want_durable.max(end);
    }

    /// Requests that the log become durable up to `end` in its own files.
    pub fn want_logged(&mut self, end: Lsn) {
        if self.replication.is_some() {
            return self.want_persisted(end);
        }
        self.want_logged = self.want_logged.max(end);
    }

    /// The journal and log writes that are due.
    #[inline(always)]
    pub fn pending_work(&self) -> PendingWork {
        let (durable, secured) = (self.marks.durable(), self.secured());
        let has_waiter = self.want_durable > secured;
        let journal = has_waiter && self.fits_journal(secured);
        let must_log = if has_waiter && !journal { self.want_logged.max(self.want_durable) } else { self.want_logged };
        // A batch whose end the journal is about to take must wait, because it cannot be copied
        // once it is handed to the kernel.
        let may_write = self.sealed.front().is_some_and(|front| !journal || front.header.end() <= secured);
        PendingWork {
            journal,
            log: (may_write || must_log > durable) && !self.in_flight && !self.stopped,
            must_log,
            may_write,
        }
    }

    /// Sets a deadline for syncing the appended data. Returns whether it is earlier than the
    /// previous one.
    pub fn sync_by(&mut self, at_ns: u64) -> bool {
        let earlier = self.sync_due_ns.is_none_or(|due| at_ns < due);
        if earlier {
            self.sync_due_ns = Some(at_ns);
        }
        earlier
    }

    /// Sets a deadline for handing the appended data to the kernel.
    pub fn write_by(&mut self, at_ns: u64) {
        self.write_due_ns = Some(self.write_due_ns.map_or(at_ns, |due| due.min(at_ns)));
    }

    pub fn write_is_due(&self) -> bool {
        self.write_due_ns.is_some()
    }

    pub fn has_deadline(&self) -> bool {
        self.sync_due_ns.is_some() || self.write_due_ns.is_some()
    }

    /// Whether a sealed batch waits and no flush is in flight.
    pub fn has_full_batch(&self) -> bool {
        !self.sealed.is_empty() && !self.in_flight && !self.stopped
    }

    /// Prevents further flushes. Returns whether none is in flight.
    pub fn stop(&mut self) -> bool {
        self.stopped = true;
        !self.in_flight || self.replication.is_some()
    }

    /// Plans the next step. Idle while a flush is in flight.
    pub fn start_flush(&mut self, now_ns: u64) -> FlushStep {
        if self.in_flight || self.stopped {
            if self.replication.is_some() {
                self.want_all_committed();
            }
            return FlushStep::Idle { until_ns: None };
        }
        if self.sync_due_ns.is_some_and(|due| due <= now_ns) {
            self.sync_due_ns = None;
            self.want_durable(self.marks.appended());
        }
        let write_due = self.write_due_ns.is_some_and(|due| due <= now_ns);
        if write_due {
            self.write_due_ns = None;
        }
        let PendingWork { must_log, mut may_write, .. } = self.pending_work();
        let wanted = must_log > self.marks.durable();
        if self.sealed.is_empty() && (write_due || (wanted && must_log > self.marks.written())) {
            self.seal_batch();
            may_write = self.pending_work().may_write;
        }
        if !wanted && !may_write || self.sealed.is_empty() {
            if wanted && self.marks.written() > self.marks.durable() {
                self.in_flight = true;
                let file = Arc::clone(&self.segments.active.file);
                return FlushStep::Flush(FlushPlan { roll: None, write: None, sync: Some(file) });
            }
            let until_ns = [self.sync_due_ns, self.write_due_ns].into_iter().flatten().min();
            return FlushStep::Idle { until_ns };
        }
        self.plan_write()
    }

    fn plan_write(&mut self) -> FlushStep {
        let front = self.sealed.front().expect("the caller checked for a sealed batch");
        let len = front.header.len() as u64;
        let fits = front.header.end() <= self.segments.active.end();
        let roll = if fits {
            None
        } else {
            match self.segments.preallocated.take() {
                Some(preallocated) if preallocated.capacity >= len => {
                    let next = preallocated.start_at(front.header.lsn);
                    let header = self.dir.header(next.sequence, next.base, self.epoch);
                    let unsynced = self.marks.written() > self.marks.durable();
                    let sync_old = unsynced.then(|| Arc::clone(&self.segments.active.file));
                    self.rolling = Some(next.clone());
                    let marker = self.segments.marker_file.prepare_write(&self.dir, &next);
                    Some(Rollover { sync_old, next, header, marker })
                }
                other => {
                    self.segments.preallocated = other;
                    self.min_preallocated_bytes = self.min_preallocated_bytes.max(len);
                    return FlushStep::NeedsSegment;
                }
            }
        };
        let SealedBatch { mut buf, mut header, .. } =
            self.sealed.pop_front().expect("the caller checked for a sealed batch");
        header.durable = self.marks.durable();
        header.settled = self.settled;
        header.detector_tick = self.detector_tick.load(Ordering::Acquire);
        header.encode(&mut buf);
        let segment = roll.as_ref().map_or(&self.segments.active, |roll| &roll.next);
        let (file, offset) = (Arc::clone(&segment.file), segment.file_offset(header.lsn));
        let space_left = segment.end().bytes_since(header.lsn);
        let reaches_unwritten = header.end().bytes_since(segment.base) > segment.written;
        let all_before_durable = roll.is_some() || self.marks.written() == self.marks.durable();
        let unsynced = header.end().bytes_since(self.marks.durable());
        let must_log = self.pending_work().must_log;
        let wanted = must_log > self.marks.durable() && must_log <= header.end()
            || unsynced >= UNSYNCED_MAX.min(self.dir.segment_bytes / 2);
        let sync = (wanted && !all_before_durable).then(|| Arc::clone(&file));
        let batch_len = buf.len();
        if wanted && reaches_unwritten && batch_len <= SHORT_BATCH {
            let with_zeros = self.with_zeros(&buf, space_left);
            self.copied = Some(std::mem::replace(&mut buf, with_zeros));
        }
        let write =
            BatchWrite { file, offset, buf, batch_len, end: header.end(), durable: wanted && all_before_durable };
        self.in_flight = true;
        FlushStep::Flush(FlushPlan { roll, write: Some(write), sync })
    }

    /// Copies a short batch and pads it with zeros, within `space_left`.
    fn with_zeros(&mut self, batch: &[u8], space_left: u64) -> IoBuf {
        let mut buf = self.zero_fill_buf.take().unwrap_or_else(|| AlignedBuf::zeroed(ZERO_FILL_BYTES));
        let (copy, rest) = buf[..SHORT_BATCH].split_at_mut(batch.len());
        copy.copy_from_slice(batch);
        rest.fill(0);
        IoBuf::heap(
            buf,
            usize::try_from(space_left).map_or(ZERO_FILL_BYTES, |space_left| space_left.min(ZERO_FILL_BYTES)),
        )
    }

    /// Notes that all steps of `plan` succeeded.
    pub fn finish_flush(&mut self, plan: FlushPlan) {
        assert!(self.in_flight, "a flush finishes exactly once");
        self.in_flight = false;
        self.rolling = None;
        if let Some(roll) = plan.roll {
            // The rollover's fsync covered all earlier writes.
            self.marks.set_durable(self.marks.written());
            let mut old = std::mem::replace(&mut self.segments.active, roll.next);
            old.capacity = self.segments.active.base.bytes_since(old.base);
            self.segments.sealed.push_back(old);
        }
        let synced = plan.sync.is_some();
        if let Some(write) = plan.write {
            self.marks.set_written(write.end);
            if write.durable {
                self.marks.set_durable(write.end);
            }
            let active = &mut self.segments.active;
            let zeros = (write.buf.len() - write.batch_len) as u64;
            active.written = active.written.max(write.end.bytes_since(active.base) + zeros);
            let batch = match self.copied.take() {
                Some(batch) => {
                    self.zero_fill_buf = Some(write.buf.into_heap());
                    batch
                }
                None => write.buf,
            };
            match batch.into_backing() {
                Backing::Slot(slot) if slot.len() < self.slot_len => {}
                Backing::Slot(slot) => self.free_slots.push(slot),
                Backing::Heap(_) => self.heap_batches -= 1,
            }
        }
        if synced {
            self.marks.set_durable(self.marks.written());
        }
    }

    /// Notes that the flush in flight failed. Nothing is written after that.
    pub fn fail_flush(&mut self) {
        (self.in_flight, self.stopped) = (false, true);
    }
}
