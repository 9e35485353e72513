//! Reads a live write-ahead log: the complete batches that were durable when its ranges were taken.
//!
//! Guards: it returns exactly what was written at each LSN. LSNs and checksums reveal a file that
//! was trimmed and recycled in the meantime.
//! Does not: diagnose corruption. Data that should be there and is not is reported as gone.

use std::collections::VecDeque;
use std::rc::Rc;

use corering_base::error::{Error, Result};
use corering_base::ids::Lsn;
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, DecodedHeader, Frames, decode_header, verify_body};
use corering_runtime::cipher::Cipher;
use corering_runtime::{AlignedBuf, BLOCK, Executor, IoBuf, IoOp};

use super::encryption::plain_frames;
use super::log_buffer::LogIdentity;
use super::segments::Segment;

/// Bytes per read.
const READ_STEP: usize = 256 << 10;

/// A range of the log that holds complete, durable batches.
#[derive(Clone)]
pub struct LogRange {
    pub segment: Segment,
    pub end: Lsn,
    pub cipher: Option<Cipher>,
}

/// The result of reading the next batch.
pub enum ReadOutcome<'a> {
    Batch(Frames<'a>),
    End,
    /// The batch was trimmed during the read.
    Gone,
}

pub struct LogReader {
    executor: Rc<dyn Executor>,
    id: LogIdentity,
    ranges: VecDeque<LogRange>,
    at: Lsn,
    /// Buffered log bytes, starting at `bytes_at`.
    bytes: Vec<u8>,
    bytes_at: Lsn,
    /// The last batch of an encrypted log, decrypted.
    plain: Vec<u8>,
}

impl LogReader {
    pub fn new(executor: Rc<dyn Executor>, id: LogIdentity, ranges: VecDeque<LogRange>) -> LogReader {
        let at = ranges.front().map_or(Lsn::ZERO, |first| first.segment.base);
        LogReader { executor, id, ranges, at, bytes: Vec::new(), bytes_at: at, plain: Vec::new() }
    }

    /// Starts at `at`: the start of a batch, or a later position that the log covers.
    pub fn starting_at(
        executor: Rc<dyn Executor>,
        id: LogIdentity,
        mut ranges: VecDeque<LogRange>,
        at: Lsn,
    ) -> LogReader {
        while ranges.front().is_some_and(|range| range.end <= at) {
            ranges.pop_front();
        }
        LogReader { executor, id, ranges, at, bytes: Vec::new(), bytes_at: at, plain: Vec::new() }
    }

    /// The LSN of the next batch.
    pub fn at(&self) -> Lsn {
        self.at
    }

    /// Reads the next batch that has records. A log that leaves a segment early writes an empty one.
    pub async fn next(&mut self) -> Result<ReadOutcome<'_>> {
        let header = loop {
            while self.ranges.front().is_some_and(|range| self.at >= range.end) {
                self.ranges.pop_front();
                if let Some(next) = self.ranges.front() {
                    self.at = next.segment.base;
                    self.clear_buffer();
                }
            }
            if self.ranges.is_empty() {
                return Ok(ReadOutcome::End);
            }
            if !self.fill_buffer(BATCH_HEADER_LEN).await? {
                return Ok(ReadOutcome::Gone);
            }
            match decode_header(self.unread()) {
                DecodedHeader::Valid(header) if self.is_expected(&header) && header.is_empty() => {
                    self.at = header.end();
                    self.clear_buffer();
                }
                DecodedHeader::Valid(header) if self.is_expected(&header) => break header,
                DecodedHeader::Valid(_) | DecodedHeader::NeverWritten | DecodedHeader::Unreadable => {
                    return Ok(ReadOutcome::Gone);
                }
            }
        };
        if !self.fill_buffer(header.len()).await? || !verify_body(&header, &self.unread()[..header.len()]) {
            return Ok(ReadOutcome::Gone);
        }
        let from = self.at.bytes_since(self.bytes_at) as usize;
        self.at = header.end();
        let frames = Frames::from_verified_batch(&header, &self.bytes[from..from + header.len()]);
        let LogRange { segment, cipher, .. } = &self.ranges[0];
        plain_frames(frames, cipher.as_ref(), self.id, &mut self.plain)
            .map(ReadOutcome::Batch)
            .map_err(|(lsn, bad)| Error::corrupt(segment.file.path(), segment.file_offset(lsn), bad.to_string()))
    }

    fn is_expected(&self, header: &BatchHeader) -> bool {
        let end = self.ranges.front().map_or(Lsn::ZERO, |range| range.end);
        header.lsn == self.at && header.db_id == self.id.db_id && header.shard == self.id.shard && header.end() <= end
    }

    fn unread(&self) -> &[u8] {
        &self.bytes[self.at.bytes_since(self.bytes_at) as usize..]
    }

    fn clear_buffer(&mut self) {
        self.bytes.clear();
        self.bytes_at = self.at;
    }

    /// Buffers `len` bytes from the current position. Returns false if the file does not have them.
    async fn fill_buffer(&mut self, len: usize) -> Result<bool> {
        if self.unread().len() >= len {
            return Ok(true);
        }
        let Some(range) = self.ranges.front() else { return Ok(false) };
        let (file, offset) = (range.segment.file.clone(), range.segment.file_offset(self.at));
        let left = usize::try_from(range.end.bytes_since(self.at)).unwrap_or(usize::MAX);
        let step = len.max(READ_STEP).min(left).next_multiple_of(BLOCK);
        let buf = IoBuf::heap(AlignedBuf::zeroed(step), step);
        let done = self.executor.io(&file, IoOp::Read { offset, buf }).await;
        let n = done.result.map_err(|e| Error::io_at("read", file.path(), offset, e))?;
        self.clear_buffer();
        self.bytes.extend_from_slice(&done.buf.expect("a read returns its buffer")[..n]);
        Ok(n >= len)
    }
}
