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

mod journaled;
mod plan;
mod replicated;
mod space;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

pub use plan::{BatchWrite, FlushPlan, FlushStep, PendingWork, Rollover};

use corering_base::error::Error;
use corering_base::ids::{CommitTs, Epoch, Lsn};
use corering_base::prefetch::prefetch_ahead;
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, batch_len};
use corering_format::frame;
use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
use corering_runtime::cipher::TRAILER_LEN;
use corering_runtime::{AlignedBuf, IoBuf, SlotBuf};

use super::encryption::RecordEncryptor;
use super::log_buffer::{LogIdentity, SLOT_BATCH_AT, SLOTS, start_slot};
use super::reader::LogRange;
use super::segments::{Segment, SegmentDir, SegmentSet};
use super::watermarks::Watermarks;

/// Maximum number of large batches, built outside the log buffer, that may wait to be written.
const HEAP_BATCHES_MAX: usize = 2;

/// The batch that accepts appends.
struct OpenBatch {
    slot: SlotBuf,
    lsn: Lsn,
    /// Exact end of the previous batch, or `lsn` for the first batch of the epoch.
    previous: Lsn,
    /// Bytes used, batch header included.
    used: usize,
    frames: u32,
    /// Bytes of the slot that were [written through](Log::write_through).
    written_through: usize,
}

impl OpenBatch {
    /// Copies the rest of the batch to the log buffer's file. Returns whether that succeeded.
    fn write_through(&mut self) -> bool {
        let (from, end) = (self.written_through, SLOT_BATCH_AT + self.used);
        let is_written = from == end || self.slot.write_through(from..end);
        self.written_through = if is_written { end } else { from };
        is_written
    }
}

/// A batch that accepts no more appends and waits to be written.
struct SealedBatch {
    buf: IoBuf,
    header: BatchHeader,
    /// See [`OpenBatch::previous`].
    previous: Lsn,
}

/// Why [`Log::append`] refused a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendError {
    /// Batches are waiting to be written. Retry after the next flush.
    Full,
    /// No segment has space and none can be created. [`Log::space_error`] gives the cause.
    NoSegment,
}

/// Which part of the remaining log space an append may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceClass {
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
    pub survives_kill: bool,
}

pub struct Log {
    dir: SegmentDir,
    epoch: Epoch,
    marks: Watermarks,
    segments: SegmentSet,
    open_batch: Option<OpenBatch>,
    free_slots: Vec<SlotBuf>,
    /// Length of the current slots. Shorter ones belong to the initial log buffer and are dropped
    /// once their batches are written.
    slot_len: usize,
    sealed: VecDeque<SealedBatch>,
    heap_batches: usize,
    /// Buffer for batches followed by zeros; all zeros from [`plan::SHORT_BATCH`] on. `None` before
    /// its first use and while it is being written.
    zero_fill_buf: Option<AlignedBuf>,
    /// The original batch, while its copy in `zero_fill_buf` is being written.
    copied: Option<IoBuf>,
    in_flight: bool,
    /// See [`Log::write_through`].
    writes_through: bool,
    /// No further write may start.
    stopped: bool,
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
    journal_wants_flush: bool,
    /// The LSN up to which to flush for that request, once all of it is copied to the journal.
    journal_flush_end: Lsn,
    /// The highest LSN that a waiter needs durable, in this log or in the journal.
    want_durable: Lsn,
    /// The highest LSN that a waiter needs durable in this log itself.
    want_logged: Lsn,
    /// Set at a replica; see [`replicated`].
    replication: Option<replicated::ReplicationState>,
    /// Deadline for syncing everything appended.
    sync_due_ns: Option<u64>,
    /// Deadline for writing everything appended.
    write_due_ns: Option<u64>,
    /// Why no further segment exists, after the last attempts to preallocate one failed.
    preallocation_error: Option<Error>,
    /// Why puts are refused, although space remains for writes that free space.
    disk_full: Option<Error>,
    /// See [`Log::set_recycled_bytes`].
    recycled_bytes: u64,
    /// See [`Log::set_archived`].
    archived: Lsn,
    /// Minimum capacity of the next preallocated segment.
    min_preallocated_bytes: u64,
    /// The commit up to which the owner last reported all commits as settled.
    settled: CommitTs,
    /// The copy detector's tick, which each batch carries.
    detector_tick: Arc<AtomicU32>,
    encryptor: Option<Box<RecordEncryptor>>,
    /// The bytes that `encryptor` adds to a record.
    trailer_len: usize,
}

impl Log {
    /// A log that continues at the end that recovery found. `slots` come from the log buffer.
    pub fn new(
        dir: SegmentDir,
        epoch: Epoch,
        slots: Vec<SlotBuf>,
        segments: SegmentSet,
        end: Lsn,
        applied: Lsn,
    ) -> Log {
        let trimmed = segments.first_lsn().min(applied);
        Log {
            encryptor: dir.fs.cipher().map(|cipher| Box::new(RecordEncryptor::new(cipher, dir.id))),
            trailer_len: dir.fs.cipher().map_or(0, |_| TRAILER_LEN),
            dir,
            epoch,
            marks: Watermarks::recovered(end, applied, trimmed),
            segments,
            open_batch: None,
            slot_len: slots.first().map_or(0, |slot| slot.len()),
            free_slots: slots,
            sealed: VecDeque::new(),
            heap_batches: 0,
            zero_fill_buf: None,
            copied: None,
            in_flight: false,
            writes_through: false,
            stopped: false,
            exact_end: None,
            rolling: None,
            journaled: end,
            journaling: end,
            journal_part_max: 0,
            journal_wants_flush: false,
            journal_flush_end: Lsn::ZERO,
            want_durable: Lsn::ZERO,
            want_logged: Lsn::ZERO,
            replication: None,
            sync_due_ns: None,
            write_due_ns: None,
            preallocation_error: None,
            disk_full: None,
            recycled_bytes: 0,
            archived: Lsn(u64::MAX),
            min_preallocated_bytes: 0,
            settled: CommitTs::ZERO,
            detector_tick: Arc::default(),
        }
    }

    /// Builds new batches in these slots, which are larger than the previous ones.
    pub fn use_slots(&mut self, slots: Vec<SlotBuf>) {
        self.slot_len = slots.first().map_or(0, |slot| slot.len());
        self.free_slots = slots;
    }

    /// Total size of the slots in use.
    pub fn buffer_bytes(&self) -> usize {
        SLOTS * self.slot_len
    }

    /// The segment being written.
    pub fn active(&self) -> &Segment {
        &self.segments.active
    }

    /// Stamps each batch with this counter's value at the time of its write.
    pub fn set_detector_tick(&mut self, detector_tick: Arc<AtomicU32>) {
        self.detector_tick = detector_tick;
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
        space_class: SpaceClass,
        fill: impl FnOnce(&mut [u8]),
    ) -> Result<Appended, AppendError> {
        let payload_len = payload_len + self.trailer_len;
        let len = frame_len(payload_len);
        self.check_space(len, space_class)?;
        if let Some(open_batch) = &self.open_batch
            && open_batch.used + len > open_batch.slot.len() - SLOT_BATCH_AT
        {
            self.seal_batch();
        }
        if self.open_batch.is_none() {
            let fits = self.free_slots.last().map(|slot| BATCH_HEADER_LEN + len <= slot.len() - SLOT_BATCH_AT);
            match fits {
                Some(true) => self.start_batch(),
                Some(false) => return self.append_on_heap(payload_len, fill),
                None => return Err(AppendError::Full),
            }
        }
        let open_batch = self.open_batch.as_mut().expect("a batch was opened above");
        let at = SLOT_BATCH_AT + open_batch.used;
        let frame = &mut open_batch.slot[at..at + len];
        prefetch_ahead(frame.as_ptr(), len);
        fill(match &mut self.encryptor {
            None => &mut frame[FRAME_HEADER_LEN..],
            Some(encryptor) => encryptor.scratch(payload_len),
        });
        let lsn = open_batch.lsn.advance(open_batch.used as u64);
        if let Some(encryptor) = &mut self.encryptor {
            encryptor.encrypt_scratch(lsn, &mut frame[FRAME_HEADER_LEN..]);
        }
        frame::finish(frame, payload_len, lsn, self.epoch);
        open_batch.used += len;
        open_batch.frames += 1;
        let end = open_batch.lsn.advance(open_batch.used as u64);
        self.marks.set_appended(end);
        Ok(Appended { end, survives_kill: open_batch.slot.region().outlives_process() })
    }

    /// Makes the last record survive a kill although the log buffer is process-local, with a
    /// buffered write to the buffer's file. After `false`, the record and all later ones must wait
    /// until the log has it.
    ///
    /// The first call returns false, and so does the next one after a failure: earlier batches are
    /// not in the file. A log with only durable writes therefore never pays for the copies.
    pub fn write_through(&mut self) -> bool {
        if !std::mem::replace(&mut self.writes_through, true) {
            return false;
        }
        let Some(open_batch) = &mut self.open_batch else { return false };
        self.writes_through = open_batch.write_through();
        self.writes_through
    }

    /// Whether a record of `payload_len` bytes would be accepted now.
    #[inline]
    pub fn can_append(&mut self, payload_len: usize, space_class: SpaceClass) -> Result<(), AppendError> {
        let len = frame_len(payload_len + self.trailer_len);
        self.check_space(len, space_class)?;
        if self.open_batch.as_ref().is_some_and(|b| b.used + len <= b.slot.len() - SLOT_BATCH_AT) {
            return Ok(());
        }
        let accepted = self.free_slots.last().is_some_and(|slot| {
            BATCH_HEADER_LEN + len <= slot.len() - SLOT_BATCH_AT || self.heap_batches < HEAP_BATCHES_MAX
        });
        if accepted { Ok(()) } else { Err(AppendError::Full) }
    }

    fn start_batch(&mut self) {
        let mut slot = self.free_slots.pop().expect("the caller checked for a free slot");
        let lsn = self.next_batch_lsn();
        let previous = self.exact_end.unwrap_or(lsn);
        start_slot(&mut slot, self.dir.id, self.epoch, lsn, previous);
        self.open_batch =
            Some(OpenBatch { slot, lsn, previous, used: BATCH_HEADER_LEN, frames: 0, written_through: 0 });
    }

    fn append_on_heap(&mut self, payload_len: usize, fill: impl FnOnce(&mut [u8])) -> Result<Appended, AppendError> {
        if self.heap_batches >= HEAP_BATCHES_MAX {
            return Err(AppendError::Full);
        }
        let lsn = self.next_batch_lsn();
        let len = frame_len(payload_len);
        let mut buf = AlignedBuf::zeroed(batch_len(len));
        let frame = &mut buf[BATCH_HEADER_LEN..BATCH_HEADER_LEN + len];
        fill(&mut frame[FRAME_HEADER_LEN..len - self.trailer_len]);
        if let Some(encryptor) = &mut self.encryptor {
            encryptor.encrypt_in_place(lsn.advance(BATCH_HEADER_LEN as u64), &mut frame[FRAME_HEADER_LEN..]);
        }
        frame::finish(frame, payload_len, lsn.advance(BATCH_HEADER_LEN as u64), self.epoch);
        let header = self.batch_header(lsn, len, 1);
        let previous = self.exact_end.unwrap_or(lsn);
        self.exact_end = Some(header.exact_end());
        self.marks.set_appended(header.end());
        let padded_len = buf.len();
        self.sealed.push_back(SealedBatch { buf: IoBuf::heap(buf, padded_len), header, previous });
        self.heap_batches += 1;
        Ok(Appended { end: header.end(), survives_kill: false })
    }

    fn batch_header(&self, lsn: Lsn, payload_len: usize, frames: u32) -> BatchHeader {
        BatchHeader {
            db_id: self.dir.id.db_id,
            shard: self.dir.id.shard,
            epoch: self.epoch,
            lsn,
            durable: self.marks.durable(),
            payload_len: u32::try_from(payload_len).expect("a record is far smaller than 4 GiB"),
            frames,
            settled: self.settled,
            detector_tick: 0,
        }
    }

    /// The LSN of the next batch. Only called while no batch is open.
    fn next_batch_lsn(&self) -> Lsn {
        self.marks.appended()
    }

    /// Seals the open batch, so that the log ends at a batch boundary. Returns that LSN.
    pub fn seal_batch(&mut self) -> Lsn {
        if self.writes_through {
            // Recovery accepts a later batch only if this one is complete.
            self.writes_through = self.open_batch.as_mut().is_none_or(OpenBatch::write_through);
        }
        if let Some(OpenBatch { mut slot, lsn, previous, used, frames, .. }) = self.open_batch.take() {
            let payload_len = used - BATCH_HEADER_LEN;
            let exact_end = lsn.advance(used as u64);
            self.exact_end = Some(exact_end);
            let padded_len = batch_len(payload_len);
            // The header is encoded when the batch is written. Only the padding is cleared here.
            slot[SLOT_BATCH_AT + used..SLOT_BATCH_AT + padded_len].fill(0);
            let header = self.batch_header(lsn, payload_len, frames);
            self.marks.set_appended(header.end());
            for mark in [&mut self.journaled, &mut self.journaling] {
                // A mark that covers all frames of a batch covers the whole batch.
                if *mark == exact_end {
                    *mark = header.end();
                }
            }
            self.sealed.push_back(SealedBatch { buf: IoBuf::slot(slot, SLOT_BATCH_AT, padded_len), header, previous });
        }
        self.marks.appended()
    }

    #[inline]
    fn slot_bytes(&self) -> usize {
        let slot = self.free_slots.last().map(|slot| slot.len()).or(self.open_batch.as_ref().map(|b| b.slot.len()));
        slot.map_or(0, |len| len - SLOT_BATCH_AT)
    }

    pub fn dir(&self) -> &SegmentDir {
        &self.dir
    }

    /// The readable ranges of the log, oldest first: complete, durable batches.
    pub fn durable_ranges(&self) -> Vec<LogRange> {
        let range =
            |segment: &Segment, end| LogRange { segment: segment.clone(), end, cipher: self.dir.fs.cipher().cloned() };
        let sealed = self.segments.sealed.iter().map(|segment| range(segment, segment.end()));
        let active = range(&self.segments.active, self.marks.durable());
        sealed.chain([active]).collect()
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }
}
