//! Crash recovery of a shard's write-ahead log: replays it and makes it appendable again (see the
//! table in docs/internals/recovery.md).
//!
//! Guards: durable data is replayed, or recovery fails with the file and byte offset. Of other data
//! a prefix is replayed and the rest truncated. Truncated bytes can never be read again.
//! Crash leaves (during recovery itself): the same state, or one with the same outcome. Every step
//! is idempotent.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Life, Lsn};
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, Frames};
use corering_format::frame;
use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
use corering_format::segment::SEGMENT_HEADER_LEN;
use corering_runtime::{AlignedBuf, BLOCK, Executor, File, IoBuf, IoOp};

use super::begun::{BegunFile, Note};
use super::segments::{Segment, SegmentDir, SegmentSet, Spare};
use super::stage::StagedBatch;
use super::walk::{Apply, Known, LogReport, Piece, Walked, Walker, replay};

/// A log that can be appended to.
pub struct Recovered {
    pub segments: SegmentSet,
    pub end: Lsn,
    pub report: LogReport,
}

/// Replays the log from `bounds.from`, calling `apply` with the records of each batch in order.
/// Then erases what must not be read again, and appends the batches that `buffered` returns for the
/// log's end, in LSN order.
pub async fn recover(
    executor: &Rc<dyn Executor>,
    dir: &SegmentDir,
    known: Known,
    staged: impl AsyncFnOnce(Lsn) -> Result<Vec<StagedBatch>>,
    apply: &mut Apply<'_>,
) -> Result<Recovered> {
    let mut held_back: Option<(Lsn, Vec<u8>, CommitTs)> = None;
    let apply: &mut Apply<'_> = &mut |frames: Frames<'_>, to_come| {
        if !planted(Canary::CutOneRecordEarly) {
            return apply(frames, to_come);
        }
        let (lsn, bytes) = frames.whole();
        let before = held_back.replace((lsn, bytes.to_vec(), frames.settled()));
        before.map_or(Ok(()), |(lsn, bytes, settled)| apply(Frames::of_right_bytes(lsn, &bytes, settled), to_come))
    };
    let mut repair = Repair { executor, dir, known, report: LogReport::default() };
    let walker = Walker { executor, dir, known, is_opening: true };
    let walked = walker.walk(apply).await?;
    let Walked { trimmed, sealed, active, spares, stumps, end, exact_end, unsure, to_clear, report } = walked;
    repair.report = report;
    // This may fail, so it runs before anything is changed.
    let staged = staged(end).await?;
    // A killed process's directory entries and writes may not be durable yet. From here on both are
    // treated as durable, so sync them.
    dir.fs.sync_dir(&dir.path).map_err(|e| Error::io("sync directory", dir.shown(&dir.path), e))?;
    repair.write_again(&walker, active.as_ref(), &unsure).await?;
    for segment in sealed.iter().chain(&active) {
        let done = executor.io(&segment.file, IoOp::SyncData).await;
        done.result.map_err(|e| Error::io("sync", segment.file.path(), e))?;
    }
    if !planted(Canary::AcceptEarlierLife) {
        repair.clear(&to_clear).await?;
    }
    for path in stumps {
        dir.fs.remove_file(&path).map_err(|e| Error::io("remove", dir.shown(&path), e))?;
    }
    let mut spare = repair.choose_spare(spares, active.as_ref().map(|segment| segment.sequence))?;
    let begun = match BegunFile::open(dir) {
        Err(error) if error.is_no_space() && active.is_some() && spare.is_some() => {
            // A database from a build without segment markers must open on a full disk too.
            spare.take().map_or(Ok(()), |spare| dir.discard(spare))?;
            BegunFile::open(dir)?
        }
        opened => opened?,
    };
    let (active, spare) = match (active, spare) {
        (Some(active), spare) => {
            // A crash may have preceded the marker, and older builds wrote none.
            repair.note(&begun, &active).await?;
            (active, spare)
        }
        (None, Some(spare)) => (repair.begin(&begun, spare, Lsn::ZERO).await?, None),
        (None, None) => {
            let spare = dir.make_spare(executor, 1, 0).await?;
            (repair.begin(&begun, spare, Lsn::ZERO).await?, None)
        }
    };
    let mut segments = SegmentSet { sealed, active, spare, begun };
    for old in segments.keep_history(trimmed, dir.history_bytes) {
        dir.recycle(old, None)?;
    }
    let end = repair.extend(&mut segments, end, exact_end, staged, apply).await?;
    Ok(Recovered { segments, end, report: repair.report })
}

impl Recovered {
    /// Durably appends one record to a recovered log that is not serving yet. `epoch` is later than
    /// every epoch in the log.
    pub async fn append(
        &mut self,
        executor: &Rc<dyn Executor>,
        dir: &SegmentDir,
        life: Life,
        settled: CommitTs,
        record: &[u8],
    ) -> Result<()> {
        let len = frame_len(record.len());
        let header = BatchHeader {
            db_id: dir.id.db_id,
            shard: dir.id.shard,
            life,
            lsn: self.end,
            durable: self.end,
            payload_len: len as u32,
            frames: 1,
            settled,
            beat: 0,
        };
        let mut bytes = AlignedBuf::zeroed(header.len());
        header.encode(&mut bytes);
        let frame = &mut bytes[BATCH_HEADER_LEN..BATCH_HEADER_LEN + len];
        frame[FRAME_HEADER_LEN..FRAME_HEADER_LEN + record.len()].copy_from_slice(record);
        frame::finish(frame, record.len(), self.end.advance(BATCH_HEADER_LEN as u64), life);
        let known = Known { from: self.end, durable_floor: self.end, life };
        let repair = Repair { executor, dir, known, report: LogReport::default() };
        repair.make_room(&mut self.segments, &header).await?;
        repair.write_batch(&self.segments, &header, bytes).await?;
        self.end = header.end();
        Ok(())
    }
}

struct Repair<'a> {
    executor: &'a Rc<dyn Executor>,
    dir: &'a SegmentDir,
    known: Known,
    report: LogReport,
}

impl Repair<'_> {
    /// Makes a preallocated segment the active one.
    async fn begin(&self, begun: &BegunFile, spare: Spare, base: Lsn) -> Result<Segment> {
        let header = self.dir.header(spare.sequence, base, self.known.life);
        let path = spare.file.path().to_path_buf();
        let done = self.executor.io(&spare.file, IoOp::WriteDurable { offset: 0, buf: header }).await;
        done.written().map_err(|e| Error::io_at("write", path, 0, e))?;
        let segment = spare.begin_at(base);
        self.note(begun, &segment).await?;
        Ok(segment)
    }

    async fn note(&self, begun: &BegunFile, segment: &Segment) -> Result<()> {
        let Note { file, offset, buf } = begun.note(self.dir, segment);
        let done = self.executor.io(&file, IoOp::WriteDurable { offset, buf }).await;
        done.written().map(drop).map_err(|e| Error::io_at("write", file.path(), offset, e))
    }

    /// Keeps the highest-numbered preallocated segment if it is large enough, and removes the
    /// others.
    fn choose_spare(&self, mut spares: Vec<Spare>, active: Option<u64>) -> Result<Option<Spare>> {
        spares.sort_by_key(|s| s.sequence);
        let keep = spares
            .last()
            .filter(|s| active.is_none_or(|active| s.sequence > active))
            .filter(|s| s.capacity + SEGMENT_HEADER_LEN as u64 >= self.dir.bytes_of(s.sequence))
            .map(|s| s.sequence);
        let mut kept = None;
        for spare in spares {
            if Some(spare.sequence) == keep {
                kept = Some(spare);
            } else {
                let path = self.dir.file_path(spare.sequence);
                self.dir.fs.remove_file(&path).map_err(|e| Error::io("remove", self.dir.shown(&path), e))?;
            }
        }
        Ok(kept)
    }

    /// Rewrites data whose earlier fsync may have failed. A new fsync alone would not cover it, yet
    /// everything replayed is treated as durable from here on. The caller syncs.
    async fn write_again(&self, walker: &Walker<'_>, active: Option<&Segment>, unsure: &VecDeque<Piece>) -> Result<()> {
        let header = active.map(|segment| (&segment.file, 0, SEGMENT_HEADER_LEN as u64));
        let pieces = unsure.iter().map(|piece| (&piece.file, piece.offset, piece.len));
        for (file, offset, len) in header.into_iter().chain(pieces) {
            let bytes = walker.read(file, offset, usize::try_from(len).expect("a batch fits into memory")).await?;
            let mut buf = AlignedBuf::zeroed(bytes.len());
            buf.copy_from_slice(&bytes);
            let whole = buf.len();
            let done = self.executor.io(file, IoOp::Write { offset, buf: IoBuf::heap(buf, whole) }).await;
            done.written().map_err(|e| Error::io_at("rewrite", file.path(), offset, e))?;
        }
        Ok(())
    }

    /// Durably overwrites blocks with zeros.
    async fn clear(&self, places: &[(Arc<dyn File>, u64)]) -> Result<()> {
        for (file, offset) in places {
            let buf = IoBuf::heap(AlignedBuf::zeroed(BLOCK), BLOCK);
            let done = self.executor.io(file, IoOp::Write { offset: *offset, buf }).await;
            done.written().map_err(|e| Error::io_at("clear", file.path(), *offset, e))?;
        }
        if let Some((file, _)) = places.first() {
            self.executor.io(file, IoOp::SyncData).await.result.map_err(|e| Error::io("sync", file.path(), e))?;
        }
        Ok(())
    }

    /// Appends the buffered batches that the log lacks, as they would have been written.
    async fn extend(
        &mut self,
        segments: &mut SegmentSet,
        mut end: Lsn,
        mut exact_end: Option<Lsn>,
        all_staged: Vec<StagedBatch>,
        apply: &mut Apply<'_>,
    ) -> Result<Lsn> {
        for staged in all_staged {
            if !staged.follows(end, exact_end) {
                continue;
            }
            exact_end = Some(staged.exact_end());
            let (header, bytes) = self.rebuild(&staged, end);
            self.make_room(segments, &header).await?;
            replay(self.dir, &segments.active, &header, &bytes, header.end(), &mut self.report, apply)?;
            self.write_batch(segments, &header, bytes).await?;
            self.report.records_added += u64::from(header.frames);
            end = header.end();
        }
        Ok(end)
    }

    /// Rolls over to a new segment if the batch does not fit into the active one.
    async fn make_room(&self, segments: &mut SegmentSet, header: &BatchHeader) -> Result<()> {
        let (end, len) = (header.lsn, header.len() as u64);
        if header.end() <= segments.active.end() {
            return Ok(());
        }
        let next = match segments.spare.take() {
            Some(spare) if spare.capacity >= len => spare,
            Some(small) => self.dir.make_spare(self.executor, small.sequence + 1, len).await?,
            None => self.dir.make_spare(self.executor, segments.active.sequence + 1, len).await?,
        };
        let next = self.begin(&segments.begun, next, end).await?;
        let mut old = std::mem::replace(&mut segments.active, next);
        old.capacity = end.bytes_since(old.base);
        segments.sealed.push_back(old);
        Ok(())
    }

    async fn write_batch(&self, segments: &SegmentSet, header: &BatchHeader, bytes: AlignedBuf) -> Result<()> {
        let (file, offset) = (Arc::clone(&segments.active.file), segments.active.file_offset(header.lsn));
        let buf = IoBuf::heap(bytes, header.len());
        let done = self.executor.io(&file, IoOp::WriteDurable { offset, buf }).await;
        done.written().map(drop).map_err(|e| Error::io_at("write", file.path(), offset, e))
    }

    fn rebuild(&self, staged: &StagedBatch, durable: Lsn) -> (BatchHeader, AlignedBuf) {
        let header = BatchHeader {
            db_id: self.dir.id.db_id,
            shard: self.dir.id.shard,
            life: staged.life,
            lsn: staged.lsn,
            durable,
            payload_len: staged.payload.len() as u32,
            frames: staged.frames,
            settled: CommitTs::ZERO,
            beat: 0,
        };
        let mut bytes = AlignedBuf::zeroed(header.len());
        header.encode(&mut bytes);
        bytes[BATCH_HEADER_LEN..BATCH_HEADER_LEN + staged.payload.len()].copy_from_slice(&staged.payload);
        (header, bytes)
    }
}
