//! What is to be written next, and what a write that is done has changed.
//!
//! Guards: one flush at a time; after the first failure none (law 3).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::ids::Lsn;
use corering_runtime::buffer::Backing;
use corering_runtime::{AlignedBuf, File, IoBuf, UNSYNCED_MAX};

use super::{Log, Sealed};
use crate::begun::Note;
use crate::segments::Segment;

/// A short batch that is the first to reach space which was never written is written with zeros behind it, so many bytes together: the
/// next ones find space that was. More at once takes longer each time, and no less in all.
const AHEAD_BYTES: usize = 128 << 10;
/// What a short batch has at most. Longer ones gain less by space that was written than the zeros for it cost.
const SHORT_BATCH: usize = 16 << 10;

/// See [`Log::wants`].
#[derive(Clone, Copy, Debug)]
pub struct Wants {
    /// Somebody waits for what the journal can make durable.
    pub journal: bool,
    /// A flush of the log has something to do, and nobody does it.
    pub log: bool,
    /// What has to be durable in the log itself.
    must_log: Lsn,
    /// The oldest full batch may leave.
    leaves: bool,
}

/// The next step of the log.
#[expect(
    clippy::large_enum_variant,
    reason = "it goes from one call to the next; a box would cost each flush an allocation"
)]
pub enum Next {
    Flush(FlushPlan),
    /// Nothing to do before this time (monotonic ns), or before the log is touched again.
    Idle {
        until_ns: Option<u64>,
    },
    /// A batch waits for a segment that does not exist yet.
    NeedsSpare,
}

/// One flush: perform the steps in the order of the fields, then give the plan back to [`Log::finish`].
pub struct FlushPlan {
    pub roll: Option<Roll>,
    pub write: Option<BatchWrite>,
    /// After the write, sync this file.
    pub sync: Option<Arc<dyn File>>,
}

/// Begin the next segment: sync the old one, then make the new header durable, then the note of it.
pub struct Roll {
    pub sync_old: Option<Arc<dyn File>>,
    pub next: Segment,
    pub header: IoBuf,
    pub note: Note,
}

pub struct BatchWrite {
    pub file: Arc<dyn File>,
    pub offset: u64,
    /// The batch, or a copy of it with zeros behind it.
    pub buf: IoBuf,
    /// Bytes of the batch.
    pub batch_len: usize,
    pub end: Lsn,
    /// This write alone must be durable when it returns (everything before it is already).
    pub durable: bool,
}

impl FlushPlan {
    /// One write of all of `buf`, durable by itself.
    pub fn durable_write(file: Arc<dyn File>, offset: u64, buf: IoBuf) -> FlushPlan {
        let batch_len = buf.len();
        let write = BatchWrite { file, offset, buf, batch_len, end: Lsn::ZERO, durable: true };
        FlushPlan { roll: None, write: Some(write), sync: None }
    }
}

impl Log {
    /// Somebody waits until `end` is durable.
    pub fn want_durable(&mut self, end: Lsn) {
        self.want_durable = self.want_durable.max(end);
    }

    /// Somebody waits until `end` is durable in this log itself.
    pub fn want_logged(&mut self, end: Lsn) {
        if self.entries.is_some() {
            return self.want_kept(end);
        }
        self.want_logged = self.want_logged.max(end);
    }

    /// What there is to do for whoever has time.
    #[inline]
    pub fn wants(&self) -> Wants {
        let (durable, secured) = (self.marks.durable(), self.secured());
        let waits = self.want_durable > secured;
        let journal = waits && self.fits_journal(secured);
        let must_log = if waits && !journal { self.want_logged.max(self.want_durable) } else { self.want_logged };
        // A batch of which the journal is about to take the end waits for that: what has left cannot be copied.
        let leaves = self.sealed.front().is_some_and(|front| !journal || front.header.end() <= secured);
        Wants { journal, log: (leaves || must_log > durable) && !self.in_flight && !self.ended, must_log, leaves }
    }

    /// What was appended must be durable at `at_ns`. Says whether that is earlier than what was set before.
    pub fn sync_by(&mut self, at_ns: u64) -> bool {
        let earlier = self.sync_due_ns.is_none_or(|due| at_ns < due);
        if earlier {
            self.sync_due_ns = Some(at_ns);
        }
        earlier
    }

    /// What was appended must be handed to the kernel at `at_ns`.
    pub fn write_by(&mut self, at_ns: u64) {
        self.write_due_ns = Some(self.write_due_ns.map_or(at_ns, |due| due.min(at_ns)));
    }

    pub fn write_is_due(&self) -> bool {
        self.write_due_ns.is_some()
    }

    pub fn has_deadline(&self) -> bool {
        self.sync_due_ns.is_some() || self.write_due_ns.is_some()
    }

    /// Whether a full batch waits and nobody writes.
    pub fn has_full_batch(&self) -> bool {
        !self.sealed.is_empty() && !self.in_flight && !self.ended
    }

    /// No flush begins from now on. Says whether none is under way.
    pub fn end(&mut self) -> bool {
        self.ended = true;
        !self.in_flight || self.entries.is_some()
    }

    /// The next step. While a flush is out there is none.
    pub fn begin(&mut self, now_ns: u64) -> Next {
        if self.in_flight || self.ended {
            if self.entries.is_some() {
                self.want_all_agreed();
            }
            return Next::Idle { until_ns: None };
        }
        if self.sync_due_ns.is_some_and(|due| due <= now_ns) {
            self.sync_due_ns = None;
            self.want_durable(self.marks.appended());
        }
        let write_due = self.write_due_ns.is_some_and(|due| due <= now_ns);
        if write_due {
            self.write_due_ns = None;
        }
        let Wants { must_log, mut leaves, .. } = self.wants();
        let wanted = must_log > self.marks.durable();
        if self.sealed.is_empty() && (write_due || (wanted && must_log > self.marks.written())) {
            self.seal_building();
            leaves = self.wants().leaves;
        }
        if !wanted && !leaves || self.sealed.is_empty() {
            if wanted && self.marks.written() > self.marks.durable() {
                self.in_flight = true;
                let file = Arc::clone(&self.segments.active.file);
                return Next::Flush(FlushPlan { roll: None, write: None, sync: Some(file) });
            }
            let until_ns = [self.sync_due_ns, self.write_due_ns].into_iter().flatten().min();
            return Next::Idle { until_ns };
        }
        self.plan_write()
    }

    fn plan_write(&mut self) -> Next {
        let front = self.sealed.front().expect("the caller saw one");
        let len = front.header.len() as u64;
        let fits = front.header.end() <= self.segments.active.end();
        let roll = if fits {
            None
        } else {
            match self.segments.spare.take() {
                Some(spare) if spare.capacity >= len => {
                    let next = spare.begin_at(front.header.lsn);
                    let header = self.dir.header(next.sequence, next.base, self.life);
                    let unsynced = self.marks.written() > self.marks.durable();
                    let sync_old = unsynced.then(|| Arc::clone(&self.segments.active.file));
                    self.rolling = Some(next.clone());
                    let note = self.segments.begun.note(&self.dir, &next);
                    Some(Roll { sync_old, next, header, note })
                }
                other => {
                    self.segments.spare = other;
                    self.spare_bytes_wanted = self.spare_bytes_wanted.max(len);
                    return Next::NeedsSpare;
                }
            }
        };
        let Sealed { mut buf, mut header, .. } = self.sealed.pop_front().expect("the caller saw one");
        header.durable = self.marks.durable();
        header.settled = self.settled;
        header.beat = self.beat.load(Ordering::Acquire);
        header.encode(&mut buf);
        let segment = roll.as_ref().map_or(&self.segments.active, |roll| &roll.next);
        let (file, offset) = (Arc::clone(&segment.file), segment.file_offset(header.lsn));
        let room = segment.end().bytes_since(header.lsn);
        let is_first = header.end().bytes_since(segment.base) > segment.written;
        let all_before_durable = roll.is_some() || self.marks.written() == self.marks.durable();
        let unsynced = header.end().bytes_since(self.marks.durable());
        let must_log = self.wants().must_log;
        let wanted = must_log > self.marks.durable() && must_log <= header.end()
            || unsynced >= UNSYNCED_MAX.min(self.dir.segment_bytes / 2);
        let sync = (wanted && !all_before_durable).then(|| Arc::clone(&file));
        let batch_len = buf.len();
        if wanted && is_first && batch_len <= SHORT_BATCH {
            let with_zeros = self.with_zeros(&buf, room);
            self.copied = Some(std::mem::replace(&mut buf, with_zeros));
        }
        let write =
            BatchWrite { file, offset, buf, batch_len, end: header.end(), durable: wanted && all_before_durable };
        self.in_flight = true;
        Next::Flush(FlushPlan { roll, write: Some(write), sync })
    }

    /// A copy of a short batch, with zeros behind it as far as there is room.
    fn with_zeros(&mut self, batch: &[u8], room: u64) -> IoBuf {
        let mut ahead = self.ahead.take().unwrap_or_else(|| AlignedBuf::zeroed(AHEAD_BYTES));
        let (copy, rest) = ahead[..SHORT_BATCH].split_at_mut(batch.len());
        copy.copy_from_slice(batch);
        rest.fill(0);
        IoBuf::heap(ahead, usize::try_from(room).map_or(AHEAD_BYTES, |room| room.min(AHEAD_BYTES)))
    }

    /// All steps of `plan` succeeded.
    pub fn finish(&mut self, plan: FlushPlan) {
        assert!(self.in_flight, "a flush that was begun ends once");
        self.in_flight = false;
        self.rolling = None;
        if let Some(roll) = plan.roll {
            // Its sync covered all that was written before.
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
                    self.ahead = Some(write.buf.into_heap());
                    batch
                }
                None => write.buf,
            };
            match batch.into_backing() {
                Backing::Slot(slot) if slot.len() < self.slot_len => {}
                Backing::Slot(slot) => self.free.push(slot),
                Backing::Heap(_) => self.heap_batches -= 1,
            }
        }
        if synced {
            self.marks.set_durable(self.marks.written());
        }
    }

    /// The flush under way failed: nothing is written any more.
    pub fn failed(&mut self) {
        (self.in_flight, self.ended) = (false, true);
    }
}
