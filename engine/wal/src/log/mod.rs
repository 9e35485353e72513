//! One shard's log in memory: appends frames to the batch that is being built, and says what to write next.
//!
//! Guards: positions are given out in order and without holes; nothing counts as durable before [`Log::finish`] hears that
//! its sync returned; after the first failure nothing is ever written again (law 3).
//! Does not: perform I/O (`flush.rs` does, on a shard's core or in a calling thread), nor know what a record means.
//!
//! A batch leaves when the one before it is durable, with whatever has come (greedy group commit): a lone writer waits
//! for nobody, and many writers share the write that follows the one in flight.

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

/// Large batches built outside the stage that may wait to be written.
const HEAP_BATCHES_MAX: usize = 2;

/// The batch that takes appends.
struct Building {
    slot: SlotBuf,
    lsn: Lsn,
    /// Exact end of the batch before, or `lsn`: there was none in this life.
    previous: Lsn,
    /// Bytes used, batch header included.
    used: usize,
    frames: u32,
}

/// A batch that takes no more appends and waits to be written.
struct Sealed {
    buf: IoBuf,
    header: BatchHeader,
    /// As [`Building::previous`].
    previous: Lsn,
}

/// Why [`Log::append`] did not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    /// Batches wait to be written; try after the next flush.
    Full,
    /// No segment has room, and another cannot be made: [`Log::no_spare`] says why.
    NoSegment,
}

/// What an append asks of the space that is left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// Leave what is kept back for deletes.
    Ordinary,
    /// May use it: a write that makes room in the end.
    Reserve,
}

/// Where an appended record lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    pub end: Lsn,
    /// It is on the stage, which outlives the process; else only a completed write makes it do so.
    pub staged: bool,
}

pub struct Log {
    dir: SegmentDir,
    life: Life,
    marks: Watermarks,
    segments: SegmentSet,
    building: Option<Building>,
    free: Vec<SlotBuf>,
    /// Of the slots in use. Shorter ones are of the first stage, and go when their batches are written.
    slot_len: usize,
    sealed: VecDeque<Sealed>,
    heap_batches: usize,
    /// For batches with zeros behind them; zeros from [`plan::SHORT_BATCH`] on. `None` before the first, and while it is written.
    ahead: Option<AlignedBuf>,
    /// The batch of which such a copy is being written.
    copied: Option<IoBuf>,
    in_flight: bool,
    /// Nothing is written any more.
    ended: bool,
    /// Where the last frame of the last batch ended; `None` before the first of this life.
    exact_end: Option<Lsn>,
    /// The segment that the flush under way begins.
    rolling: Option<Segment>,
    /// Everything before this is durable in the journal, or in this log.
    journaled: Lsn,
    /// Everything before this is in the journal once the record that is being written there is durable.
    journaling: Lsn,
    /// The most that goes into one record of the journal; zero while there is none.
    journal_part_max: usize,
    /// The journal wants this log to have what it holds of it.
    leaves_journal: bool,
    /// Up to where it was asked for that, once all of it was copied.
    leaves_at: Lsn,
    /// Somebody waits until this is durable, here or in the journal.
    want_durable: Lsn,
    /// Somebody waits until this is durable here.
    want_logged: Lsn,
    /// Of a copy of a group; see [`entries`].
    entries: Option<entries::Entries>,
    /// Everything appended must be durable at this time.
    sync_due_ns: Option<u64>,
    /// Everything appended must be written at this time.
    write_due_ns: Option<u64>,
    /// Why there is no further spare, after the last attempts to make one failed.
    no_spare: Option<Error>,
    /// Why puts are refused, though there is room for what makes room.
    disk_full: Option<Error>,
    /// See [`Log::set_kept_bytes`].
    kept_bytes: u64,
    /// A spare must hold at least this many bytes of batches.
    spare_bytes_wanted: u64,
    /// What the owner said last to be settled for good.
    settled: CommitTs,
    /// The pulse's beat, which batches carry.
    beat: Arc<AtomicU32>,
}

impl Log {
    /// A log that continues at the end of what recovery found. `slots` come from the stage.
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

    /// Batches that begin from now on are built in these slots, which are longer than those so far.
    pub fn use_slots(&mut self, slots: Vec<SlotBuf>) {
        self.slot_len = slots.first().map_or(0, |slot| slot.len());
        self.free = slots;
    }

    /// Bytes of all slots in use.
    pub fn stage_bytes(&self) -> usize {
        SLOTS * self.slot_len
    }

    /// The segment that is written.
    pub fn active(&self) -> &Segment {
        &self.segments.active
    }

    /// Batches that leave from now on carry the number that is there then.
    pub fn use_beat(&mut self, beat: Arc<AtomicU32>) {
        self.beat = beat;
    }

    /// The fate of all commits of this log up to `commit` is known: they happened. Batches that leave from now on say so.
    pub fn settle(&mut self, commit: CommitTs) {
        self.settled = commit;
    }

    pub fn identity(&self) -> LogIdentity {
        self.dir.id
    }

    pub fn marks(&self) -> &Watermarks {
        &self.marks
    }

    /// Append a record of `payload_len` bytes, which `fill` writes.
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
        let building = self.building.as_mut().expect("begun above");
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

    /// Whether a record of `payload_len` bytes would be taken now.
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
        let mut slot = self.free.pop().expect("a free slot was seen");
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

    /// Where the next batch begins; only asked while none is being built.
    fn next_batch_lsn(&self) -> Lsn {
        self.marks.appended()
    }

    /// End the batch being built, so that the log continues at a batch's start. Returns that position.
    pub fn seal_building(&mut self) -> Lsn {
        if let Some(Building { mut slot, lsn, previous, used, frames }) = self.building.take() {
            let payload_len = used - BATCH_HEADER_LEN;
            let exact_end = lsn.advance(used as u64);
            self.exact_end = Some(exact_end);
            let whole = batch_len(payload_len);
            // The header is written when the batch leaves; only the padding is cleared here.
            slot[SLOT_BATCH_AT + used..SLOT_BATCH_AT + whole].fill(0);
            let header = self.batch_header(lsn, payload_len, frames);
            self.marks.set_appended(header.end());
            for mark in [&mut self.journaled, &mut self.journaling] {
                // Whoever has all of its frames has all of it.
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

    /// What can be read of the log now, oldest first: whole batches that are durable.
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
