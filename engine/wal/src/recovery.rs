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
use corering_base::ids::{CommitTs, Epoch, Lsn};
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, Frames};
use corering_format::frame;
use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
use corering_format::segment::SEGMENT_HEADER_LEN;
use corering_runtime::cipher::TRAILER_LEN;
use corering_runtime::{AlignedBuf, BLOCK, Executor, File, IoBuf, IoOp};

use super::encryption::RecordEncryptor;
use super::log_buffer::BufferedBatch;
use super::scan::{Apply, FileExtent, LogReport, LogScan, LogScanner, ReplayBounds, replay};
use super::segment_marker::{MarkerFile, MarkerWrite};
use super::segments::{PreallocatedSegment, Segment, SegmentDir, SegmentSet};

/// A log that can be appended to.
pub struct RecoveredLog {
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
    bounds: ReplayBounds,
    buffered: impl AsyncFnOnce(Lsn) -> Result<Vec<BufferedBatch>>,
    apply: &mut Apply<'_>,
) -> Result<RecoveredLog> {
    let mut held_back: Option<(Lsn, Vec<u8>, CommitTs)> = None;
    let apply: &mut Apply<'_> = &mut |frames: Frames<'_>, bytes_remaining| {
        if !planted(Canary::TruncateOneRecordEarly) {
            return apply(frames, bytes_remaining);
        }
        let (lsn, bytes) = frames.raw();
        let before = held_back.replace((lsn, bytes.to_vec(), frames.settled()));
        before.map_or(Ok(()), |(lsn, bytes, settled)| {
            apply(Frames::from_verified_bytes(lsn, &bytes, settled), bytes_remaining)
        })
    };
    let mut repair = Repair { executor, dir, bounds, report: LogReport::default() };
    let scanner = LogScanner { executor, dir, bounds, is_opening: true };
    let scan = scanner.scan(apply).await?;
    let LogScan {
        trimmed,
        sealed,
        active,
        preallocated: candidates,
        incomplete,
        end,
        exact_end,
        unconfirmed,
        to_clear,
        report,
    } = scan;
    repair.report = report;
    // This may fail, so it runs before anything is changed.
    let buffered = buffered(end).await?;
    // A killed process's directory entries and writes may not be durable yet. From here on both are
    // treated as durable, so sync them.
    dir.fs.sync_dir(&dir.path).map_err(|e| Error::io("sync directory", dir.full_path(&dir.path), e))?;
    repair.rewrite_unconfirmed(&scanner, active.as_ref(), &unconfirmed).await?;
    for segment in sealed.iter().chain(&active) {
        let done = executor.io(&segment.file, IoOp::SyncData).await;
        done.result.map_err(|e| Error::io("sync", segment.file.path(), e))?;
    }
    if !planted(Canary::AcceptEarlierEpoch) {
        repair.zero_blocks(&to_clear).await?;
    }
    for path in incomplete {
        dir.fs.remove_file(&path).map_err(|e| Error::io("remove", dir.full_path(&path), e))?;
    }
    let mut preallocated = repair.choose_preallocated(candidates, active.as_ref().map(|segment| segment.sequence))?;
    let marker_file = match MarkerFile::open(dir) {
        Err(error) if error.is_no_space() && active.is_some() && preallocated.is_some() => {
            // A database from a build without segment markers must open on a full disk too.
            preallocated.take().map_or(Ok(()), |preallocated| dir.discard(preallocated))?;
            MarkerFile::open(dir)?
        }
        opened => opened?,
    };
    let (active, preallocated) = match (active, preallocated) {
        (Some(active), preallocated) => {
            // A crash may have preceded the marker, and older builds wrote none.
            repair.write_marker(&marker_file, &active).await?;
            (active, preallocated)
        }
        (None, Some(preallocated)) => (repair.start_segment(&marker_file, preallocated, Lsn::ZERO).await?, None),
        (None, None) => {
            let preallocated = dir.preallocate(executor, 1, 0).await?;
            (repair.start_segment(&marker_file, preallocated, Lsn::ZERO).await?, None)
        }
    };
    let mut segments = SegmentSet { sealed, active, preallocated, marker_file };
    for old in segments.keep_history(trimmed, dir.history_bytes) {
        dir.recycle(old, None)?;
    }
    let end = repair.append_buffered(&mut segments, end, exact_end, buffered, apply).await?;
    Ok(RecoveredLog { segments, end, report: repair.report })
}

impl RecoveredLog {
    /// Durably appends one record to a recovered log that is not serving yet. `epoch` is later than
    /// every epoch in the log.
    pub async fn append(
        &mut self,
        executor: &Rc<dyn Executor>,
        dir: &SegmentDir,
        epoch: Epoch,
        settled: CommitTs,
        record: &[u8],
    ) -> Result<()> {
        let payload_len = record.len() + dir.fs.cipher().map_or(0, |_| TRAILER_LEN);
        let len = frame_len(payload_len);
        let header = BatchHeader {
            db_id: dir.id.db_id,
            shard: dir.id.shard,
            epoch,
            lsn: self.end,
            durable: self.end,
            payload_len: len as u32,
            frames: 1,
            settled,
            detector_tick: 0,
        };
        let mut bytes = AlignedBuf::zeroed(header.len());
        header.encode(&mut bytes);
        let frame = &mut bytes[BATCH_HEADER_LEN..BATCH_HEADER_LEN + len];
        frame[FRAME_HEADER_LEN..FRAME_HEADER_LEN + record.len()].copy_from_slice(record);
        let lsn = self.end.advance(BATCH_HEADER_LEN as u64);
        if let Some(cipher) = dir.fs.cipher() {
            RecordEncryptor::new(cipher, dir.id).encrypt_in_place(lsn, &mut frame[FRAME_HEADER_LEN..]);
        }
        frame::finish(frame, payload_len, lsn, epoch);
        let bounds = ReplayBounds { from: self.end, durable_floor: self.end, epoch };
        let repair = Repair { executor, dir, bounds, report: LogReport::default() };
        repair.ensure_space(&mut self.segments, &header).await?;
        repair.write_batch(&self.segments, &header, bytes).await?;
        self.end = header.end();
        Ok(())
    }
}

struct Repair<'a> {
    executor: &'a Rc<dyn Executor>,
    dir: &'a SegmentDir,
    bounds: ReplayBounds,
    report: LogReport,
}

impl Repair<'_> {
    /// Makes a preallocated segment the active one.
    async fn start_segment(
        &self,
        marker_file: &MarkerFile,
        preallocated: PreallocatedSegment,
        base: Lsn,
    ) -> Result<Segment> {
        let header = self.dir.header(preallocated.sequence, base, self.bounds.epoch);
        let path = preallocated.file.path().to_path_buf();
        let done = self.executor.io(&preallocated.file, IoOp::WriteDurable { offset: 0, buf: header }).await;
        done.written().map_err(|e| Error::io_at("write", path, 0, e))?;
        let segment = preallocated.start_at(base);
        self.write_marker(marker_file, &segment).await?;
        Ok(segment)
    }

    async fn write_marker(&self, marker_file: &MarkerFile, segment: &Segment) -> Result<()> {
        let MarkerWrite { file, offset, buf } = marker_file.prepare_write(self.dir, segment);
        let done = self.executor.io(&file, IoOp::WriteDurable { offset, buf }).await;
        done.written().map(drop).map_err(|e| Error::io_at("write", file.path(), offset, e))
    }

    /// Keeps the highest-numbered preallocated segment if it is large enough, and removes the
    /// others.
    fn choose_preallocated(
        &self,
        mut candidates: Vec<PreallocatedSegment>,
        active: Option<u64>,
    ) -> Result<Option<PreallocatedSegment>> {
        candidates.sort_by_key(|s| s.sequence);
        let keep = candidates
            .last()
            .filter(|s| active.is_none_or(|active| s.sequence > active))
            .filter(|s| s.capacity + SEGMENT_HEADER_LEN as u64 >= self.dir.bytes_of(s.sequence))
            .map(|s| s.sequence);
        let mut kept = None;
        for preallocated in candidates {
            if Some(preallocated.sequence) == keep {
                kept = Some(preallocated);
            } else {
                let path = self.dir.file_path(preallocated.sequence);
                self.dir.fs.remove_file(&path).map_err(|e| Error::io("remove", self.dir.full_path(&path), e))?;
            }
        }
        Ok(kept)
    }

    /// Rewrites data whose earlier fsync may have failed. A new fsync alone would not cover it, yet
    /// everything replayed is treated as durable from here on. The caller syncs.
    async fn rewrite_unconfirmed(
        &self,
        scanner: &LogScanner<'_>,
        active: Option<&Segment>,
        unconfirmed: &VecDeque<FileExtent>,
    ) -> Result<()> {
        let header = active.map(|segment| (&segment.file, 0, SEGMENT_HEADER_LEN as u64));
        let extents = unconfirmed.iter().map(|extent| (&extent.file, extent.offset, extent.len));
        for (file, offset, len) in header.into_iter().chain(extents) {
            let bytes = scanner.read(file, offset, usize::try_from(len).expect("a batch fits into memory")).await?;
            let mut buf = AlignedBuf::zeroed(bytes.len());
            buf.copy_from_slice(&bytes);
            let total_len = buf.len();
            let done = self.executor.io(file, IoOp::Write { offset, buf: IoBuf::heap(buf, total_len) }).await;
            done.written().map_err(|e| Error::io_at("rewrite", file.path(), offset, e))?;
        }
        Ok(())
    }

    /// Durably overwrites blocks with zeros.
    async fn zero_blocks(&self, blocks: &[(Arc<dyn File>, u64)]) -> Result<()> {
        for (file, offset) in blocks {
            let buf = IoBuf::heap(AlignedBuf::zeroed(BLOCK), BLOCK);
            let done = self.executor.io(file, IoOp::Write { offset: *offset, buf }).await;
            done.written().map_err(|e| Error::io_at("clear", file.path(), *offset, e))?;
        }
        if let Some((file, _)) = blocks.first() {
            self.executor.io(file, IoOp::SyncData).await.result.map_err(|e| Error::io("sync", file.path(), e))?;
        }
        Ok(())
    }

    /// Appends the buffered batches that the log lacks, as they would have been written.
    async fn append_buffered(
        &mut self,
        segments: &mut SegmentSet,
        mut end: Lsn,
        mut exact_end: Option<Lsn>,
        batches: Vec<BufferedBatch>,
        apply: &mut Apply<'_>,
    ) -> Result<Lsn> {
        for buffered in batches {
            if !buffered.follows(end, exact_end) {
                continue;
            }
            exact_end = Some(buffered.exact_end());
            let (header, bytes) = self.rebuild_batch(&buffered, end);
            self.ensure_space(segments, &header).await?;
            replay(self.dir, &segments.active, &header, &bytes, header.end(), &mut self.report, apply)?;
            self.write_batch(segments, &header, bytes).await?;
            self.report.records_added += u64::from(header.frames);
            end = header.end();
        }
        Ok(end)
    }

    /// Rolls over to a new segment if the batch does not fit into the active one.
    async fn ensure_space(&self, segments: &mut SegmentSet, header: &BatchHeader) -> Result<()> {
        let (end, len) = (header.lsn, header.len() as u64);
        if header.end() <= segments.active.end() {
            return Ok(());
        }
        let next = match segments.preallocated.take() {
            Some(preallocated) if preallocated.capacity >= len => preallocated,
            Some(small) => self.dir.preallocate(self.executor, small.sequence + 1, len).await?,
            None => self.dir.preallocate(self.executor, segments.active.sequence + 1, len).await?,
        };
        let next = self.start_segment(&segments.marker_file, next, end).await?;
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

    fn rebuild_batch(&self, buffered: &BufferedBatch, durable: Lsn) -> (BatchHeader, AlignedBuf) {
        let header = BatchHeader {
            db_id: self.dir.id.db_id,
            shard: self.dir.id.shard,
            epoch: buffered.epoch,
            lsn: buffered.lsn,
            durable,
            payload_len: buffered.payload.len() as u32,
            frames: buffered.frames,
            settled: CommitTs::ZERO,
            detector_tick: 0,
        };
        let mut bytes = AlignedBuf::zeroed(header.len());
        header.encode(&mut bytes);
        bytes[BATCH_HEADER_LEN..BATCH_HEADER_LEN + buffered.payload.len()].copy_from_slice(&buffered.payload);
        (header, bytes)
    }
}
