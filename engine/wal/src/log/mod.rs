//! The in-memory state of one shard's write-ahead log: appends frames to the open batch and plans
//! the next write.
//!
//! Guards: LSNs are assigned in order and without gaps. Nothing counts as durable until
//! [`Log::finish_flush`] learns that its fsync returned. After the first failure nothing is ever
//! written again.
//! Does not: perform I/O (`flush.rs` does, on a shard's core or in a calling thread), or interpret
//! records.
//!
//! Group commit is greedy: a batch is written as soon as the previous one is durable, with whatever
//! has arrived. A single writer never waits for others, and many writers share the write after the
//! one in flight.

mod entries;
mod journaled;
mod plan;
mod room;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

pub use plan::{BatchWrite, FlushPlan, Next, Roll, Wants};

use corering_base::error::Error;
use corering_base::ids::{CommitTs, Life, Lsn};
use corering_base::prefetch::prefetch_ahead;
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, batch_len};
use corering_format::frame;
use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
use corering_runtime::{AlignedBuf, IoBuf, SlotBuf};

use super::marks::Watermarks;
use super::reread::Stretch;
use super::segments::{Segment, SegmentDir, SegmentSet};
use super::stage::{LogIdentity, SLOT_BATCH_AT, SLOTS, begin_slot};

/// Maximum number of large batches, built outside the log buffer, that may wait to be written.
const HEAP_BATCHES_MAX: usize = 2;

/// The batch that accepts appends.
struct Building {
    slot: SlotBuf,
    lsn: Lsn,
    /// Exact end of the previous batch, or `lsn` for the first batch of the epoch.
    previous: Lsn,
    /// Bytes used, batch header included.
    used: usize,
    frames: u32,
}

/// A batch that accepts no more appends and waits to be written.
struct Sealed {
    buf: IoBuf,
    header: BatchHeader,
    /// See [`OpenBatch::previous`].
    previous: Lsn,
}

/// Why [`Log::append`] refused a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// Batches are waiting to be written. Retry after the next flush.
    Full,
    /// No segment has space and none can be created. [`Log::space_error`] gives the cause.
    NoSegment,
}

/// Which part of the remaining log space an append may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// Must leave the space reserved for deletes.
    Ordinary,
    /// May use the reserve, because the write eventually frees space.
    Reserve,
}

/// The position of an appended record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    pub end: Lsn,
    /// The record is in a log buffer that outlives the process. Otherwise it survives a kill only
    /// once it is written.
    pub staged: bool,
}

pub struct Log {
    dir: SegmentDir,
    life: Life,
    marks: Watermarks,
    segments: SegmentSet,
    building: Option<Building>,
    free: Vec<SlotBuf>,
    /// Length of the current slots. Shorter ones belong to the initial log buffer and are dropped
    /// once their batches are written.
    slot_len: usize,
    sealed: VecDeque<Sealed>,
    heap_batches: usize,
    /// Buffer for batches followed by zeros; all zeros from [`plan::SHORT_BATCH`] on. `None` before
    /// its first use and while it is being written.
    ahead: Option<AlignedBuf>,
    /// The original batch, while its copy in `zero_fill_buf` is being written.
    copied: Option<IoBuf>,
    in_flight: bool,
    /// No further write may start.
    ended: bool,
    /// Exact end of the last batch's last frame; `None` before the first batch of this epoch.
    exact_end: Option<Lsn>,
    /// The segment that the flush in flight starts.
    rolling: Option<Segment>,
    /// Everything before this LSN is durable in the journal or in this log.
    journaled: Lsn,
    /// The value of `journaled` once the journal record in flight is durable.
    journaling: Lsn,
    /// Maximum bytes per journal record; zero while there is no journal.
    journal_part_max: usize,
    /// The journal asked this log to flush the data that the journal holds for it.
    leaves_journal: bool,
    /// The LSN up to which to flush for that request, once all of it is copied to the journal.
    leaves_at: Lsn,
    /// The highest LSN that a waiter needs durable, in this log or in the journal.
    want_durable: Lsn,
    /// The highest LSN that a waiter needs durable in this log itself.
    want_logged: Lsn,
    /// Set at a replica; see [`replicated`].
    entries: Option<entries::Entries>,
    /// Deadline for syncing everything appended.
    sync_due_ns: Option<u64>,
    /// Deadline for writing everything appended.
    write_due_ns: Option<u64>,
    /// Why no further segment exists, after the last attempts to preallocate one failed.
    no_spare: Option<Error>,
    /// Why puts are refused, although space remains for writes that free space.
    disk_full: Option<Error>,
    /// See [`Log::set_recycled_bytes`].
    kept_bytes: u64,
    /// Minimum capacity of the next preallocated segment.
    spare_bytes_wanted: u64,
    /// The commit up to which the owner last reported all commits as settled.
    settled: CommitTs,
    /// The copy detector's tick, which each batch carries.
    beat: Arc<AtomicU32>,
}

impl Log {
    /// A log that continues at the end that recovery found. `slots` come from the log buffer.
    pub fn new(dir: SegmentDir, life: Life, slots: Vec<SlotBuf>, segments: SegmentSet, end: Lsn, applied: Lsn) -> Log {
        let trimmed = segments.first_lsn().min(applied);
        Log {
            dir,
            life,
            marks: Watermarks::recovered(end, applied, trimmed),
            segments,
            building: None,
            slot_len: slots.first().map_or(0, |slot| slot.len()),
            free: slots,
            sealed: VecDeque::new(),
            heap_batches: 0,
            ahead: None,
            copied: None,
            in_flight: false,
            ended: false,
            exact_end: None,
            rolling: None,
            journaled: end,
            journaling: end,
            journal_part_max: 0,
            leaves_journal: false,
            leaves_at: Lsn::ZERO,
            want_durable: Lsn::ZERO,
            want_logged: Lsn::ZERO,
            entries: None,
            sync_due_ns: None,
            write_due_ns: None,
            no_spare: None,
            disk_full: None,
            kept_bytes: 0,
            spare_bytes_wanted: 0,
            settled: CommitTs::ZERO,
            beat: Arc::default(),
        }
    }

    /// Builds new batches in these slots, which are larger than the previous ones.
    pub fn use_slots(&mut self, slots: Vec<SlotBuf>) {
        self.slot_len = slots.first().map_or(0, |slot| slot.len());
        self.free = slots;
    }

    /// Total size of the slots in use.
    pub fn stage_bytes(&self) -> usize {
        SLOTS * self.slot_len
    }

    /// The segment being written.
    pub fn active(&self) -> &Segment {
        &self.segments.active
    }

    /// Stamps each batch with this counter's value at the time of its write.
    pub fn use_beat(&mut self, beat: Arc<AtomicU32>) {
        self.beat = beat;
    }

    /// Notes that all commits of this log up to `commit` are known to have committed. Batches
    /// written from now on record this.
    pub fn settle(&mut self, commit: CommitTs) {
        self.settled = commit;
    }

    pub fn identity(&self) -> LogIdentity {
        self.dir.id
    }

    pub fn marks(&self) -> &Watermarks {
        &self.marks
    }

    /// Appends a record of `payload_len` bytes, which `fill` writes.
    pub fn append(
        &mut self,
        payload_len: usize,
        room: Room,
        fill: impl FnOnce(&mut [u8]),
    ) -> Result<Appended, Refused> {
        let len = frame_len(payload_len);
        self.check_room(len, room)?;
        if let Some(building) = &self.building
            && building.used + len > building.slot.len() - SLOT_BATCH_AT
        {
            self.seal_building();
        }
        if self.building.is_none() {
            let fits = self.free.last().map(|slot| BATCH_HEADER_LEN + len <= slot.len() - SLOT_BATCH_AT);
            match fits {
                Some(true) => self.begin_building(),
                Some(false) => return self.append_on_heap(payload_len, fill),
                None => return Err(Refused::Full),
            }
        }
        let building = self.building.as_mut().expect("a batch was opened above");
        let at = SLOT_BATCH_AT + building.used;
        let frame = &mut building.slot[at..at + len];
        prefetch_ahead(frame.as_ptr(), len);
        fill(&mut frame[FRAME_HEADER_LEN..]);
        frame::finish(frame, payload_len, building.lsn.advance(building.used as u64), self.life);
        building.used += len;
        building.frames += 1;
        let end = building.lsn.advance(building.used as u64);
        self.marks.set_appended(end);
        Ok(Appended { end, staged: building.slot.region().outlives_process() })
    }

    /// Whether a record of `payload_len` bytes would be accepted now.
    pub fn can_append(&mut self, payload_len: usize, room: Room) -> Result<(), Refused> {
        let len = frame_len(payload_len);
        self.check_room(len, room)?;
        if self.building.as_ref().is_some_and(|b| b.used + len <= b.slot.len() - SLOT_BATCH_AT) {
            return Ok(());
        }
        let taken = self.free.last().is_some_and(|slot| {
            BATCH_HEADER_LEN + len <= slot.len() - SLOT_BATCH_AT || self.heap_batches < HEAP_BATCHES_MAX
        });
        if taken { Ok(()) } else { Err(Refused::Full) }
    }

    fn begin_building(&mut self) {
        let mut slot = self.free.pop().expect("the caller checked for a free slot");
        let lsn = self.next_batch_lsn();
        let previous = self.exact_end.unwrap_or(lsn);
        begin_slot(&mut slot, self.dir.id, self.life, lsn, previous);
        self.building = Some(Building { slot, lsn, previous, used: BATCH_HEADER_LEN, frames: 0 });
    }

    fn append_on_heap(&mut self, payload_len: usize, fill: impl FnOnce(&mut [u8])) -> Result<Appended, Refused> {
        if self.heap_batches >= HEAP_BATCHES_MAX {
            return Err(Refused::Full);
        }
        let lsn = self.next_batch_lsn();
        let len = frame_len(payload_len);
        let mut buf = AlignedBuf::zeroed(batch_len(len));
        let frame = &mut buf[BATCH_HEADER_LEN..BATCH_HEADER_LEN + len];
        fill(&mut frame[FRAME_HEADER_LEN..]);
        frame::finish(frame, payload_len, lsn.advance(BATCH_HEADER_LEN as u64), self.life);
        let header = self.batch_header(lsn, len, 1);
        let previous = self.exact_end.unwrap_or(lsn);
        self.exact_end = Some(header.exact_end());
        self.marks.set_appended(header.end());
        let whole = buf.len();
        self.sealed.push_back(Sealed { buf: IoBuf::heap(buf, whole), header, previous });
        self.heap_batches += 1;
        Ok(Appended { end: header.end(), staged: false })
    }

    fn batch_header(&self, lsn: Lsn, payload_len: usize, frames: u32) -> BatchHeader {
        BatchHeader {
            db_id: self.dir.id.db_id,
            shard: self.dir.id.shard,
            life: self.life,
            lsn,
            durable: self.marks.durable(),
            payload_len: u32::try_from(payload_len).expect("a record is far smaller than 4 GiB"),
            frames,
            settled: self.settled,
            beat: 0,
        }
    }

    /// The LSN of the next batch. Only called while no batch is open.
    fn next_batch_lsn(&self) -> Lsn {
        self.marks.appended()
    }

    /// Seals the open batch, so that the log ends at a batch boundary. Returns that LSN.
    pub fn seal_building(&mut self) -> Lsn {
        if let Some(Building { mut slot, lsn, previous, used, frames }) = self.building.take() {
            let payload_len = used - BATCH_HEADER_LEN;
            let exact_end = lsn.advance(used as u64);
            self.exact_end = Some(exact_end);
            let whole = batch_len(payload_len);
            // The header is encoded when the batch is written. Only the padding is cleared here.
            slot[SLOT_BATCH_AT + used..SLOT_BATCH_AT + whole].fill(0);
            let header = self.batch_header(lsn, payload_len, frames);
            self.marks.set_appended(header.end());
            for mark in [&mut self.journaled, &mut self.journaling] {
                // A mark that covers all frames of a batch covers the whole batch.
                if *mark == exact_end {
                    *mark = header.end();
                }
            }
            self.sealed.push_back(Sealed { buf: IoBuf::slot(slot, SLOT_BATCH_AT, whole), header, previous });
        }
        self.marks.appended()
    }

    fn slot_bytes(&self) -> usize {
        let slot = self.free.last().map(|slot| slot.len()).or(self.building.as_ref().map(|b| b.slot.len()));
        slot.map_or(0, |len| len - SLOT_BATCH_AT)
    }

    pub fn dir(&self) -> &SegmentDir {
        &self.dir
    }

    /// The readable ranges of the log, oldest first: complete, durable batches.
    pub fn stretches(&self) -> Vec<Stretch> {
        let sealed =
            self.segments.sealed.iter().map(|segment| Stretch { segment: segment.clone(), end: segment.end() });
        let active = Stretch { segment: self.segments.active.clone(), end: self.marks.durable() };
        sealed.chain([active]).collect()
    }

    pub fn life(&self) -> Life {
        self.life
    }
}
