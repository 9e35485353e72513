//! Reads a live write-ahead log: the complete batches that were durable when its ranges were taken.
//!
//! Guards: it returns exactly what was written at each LSN. LSNs and checksums reveal a file that
//! was trimmed and recycled in the meantime.
//! Does not: diagnose corruption. Data that should be there and is not is reported as gone.

use std::collections::VecDeque;
use std::rc::Rc;

use corering_base::error::{Error, Result};
use corering_base::ids::Lsn;
use corering_format::batch::{BATCH_HEADER_LEN, BatchHeader, Frames, HeaderAt, body_is_right, decode_header};
use corering_runtime::{AlignedBuf, BLOCK, Executor, IoBuf, IoOp};

use super::segments::Segment;
use super::stage::LogIdentity;

/// Bytes per read.
const READ_STEP: usize = 256 << 10;

/// A range of the log that holds complete, durable batches.
#[derive(Clone)]
pub struct Stretch {
    pub segment: Segment,
    pub end: Lsn,
}

/// The result of reading the next batch.
pub enum Reread<'a> {
    Batch(Frames<'a>),
    End,
    /// The batch was trimmed during the read.
    Gone,
}

pub struct Rereader {
    executor: Rc<dyn Executor>,
    id: LogIdentity,
    stretches: VecDeque<Stretch>,
    at: Lsn,
    /// Buffered log bytes, starting at `bytes_at`.
    bytes: Vec<u8>,
    bytes_at: Lsn,
}

impl Rereader {
    pub fn new(executor: Rc<dyn Executor>, id: LogIdentity, stretches: VecDeque<Stretch>) -> Rereader {
        let at = stretches.front().map_or(Lsn::ZERO, |first| first.segment.base);
        Rereader { executor, id, stretches, at, bytes: Vec::new(), bytes_at: at }
    }

    /// Starts at `at`: the start of a batch, or a later position that the log covers.
    pub fn starting_at(
        executor: Rc<dyn Executor>,
        id: LogIdentity,
        mut stretches: VecDeque<Stretch>,
        at: Lsn,
    ) -> Rereader {
        while stretches.front().is_some_and(|stretch| stretch.end <= at) {
            stretches.pop_front();
        }
        Rereader { executor, id, stretches, at, bytes: Vec::new(), bytes_at: at }
    }

    /// The LSN of the next batch.
    pub fn at(&self) -> Lsn {
        self.at
    }

    /// Reads the next batch.
    pub async fn next(&mut self) -> Result<Reread<'_>> {
        while self.stretches.front().is_some_and(|stretch| self.at >= stretch.end) {
            self.stretches.pop_front();
            if let Some(next) = self.stretches.front() {
                self.at = next.segment.base;
                self.forget();
            }
        }
        if self.stretches.is_empty() {
            return Ok(Reread::End);
        }
        if !self.have(BATCH_HEADER_LEN).await? {
            return Ok(Reread::Gone);
        }
        let header = match decode_header(self.here()) {
            HeaderAt::Valid(header) if self.belongs(&header) => header,
            HeaderAt::Valid(_) | HeaderAt::NeverWritten | HeaderAt::Unreadable => return Ok(Reread::Gone),
        };
        if !self.have(header.len()).await? || !body_is_right(&header, &self.here()[..header.len()]) {
            return Ok(Reread::Gone);
        }
        let from = self.at.bytes_since(self.bytes_at) as usize;
        self.at = header.end();
        Ok(Reread::Batch(Frames::of_right_batch(&header, &self.bytes[from..from + header.len()])))
    }

    fn belongs(&self, header: &BatchHeader) -> bool {
        let end = self.stretches.front().map_or(Lsn::ZERO, |stretch| stretch.end);
        header.lsn == self.at
            && header.db_id == self.id.db_id
            && header.shard == self.id.shard
            && header.end() <= end
            && !header.is_empty()
    }

    fn here(&self) -> &[u8] {
        &self.bytes[self.at.bytes_since(self.bytes_at) as usize..]
    }

    fn forget(&mut self) {
        self.bytes.clear();
        self.bytes_at = self.at;
    }

    /// Buffers `len` bytes from the current position. Returns false if the file does not have them.
    async fn have(&mut self, len: usize) -> Result<bool> {
        if self.here().len() >= len {
            return Ok(true);
        }
        let Some(stretch) = self.stretches.front() else { return Ok(false) };
        let (file, offset) = (stretch.segment.file.clone(), stretch.segment.file_offset(self.at));
        let left = usize::try_from(stretch.end.bytes_since(self.at)).unwrap_or(usize::MAX);
        let step = len.max(READ_STEP).min(left).next_multiple_of(BLOCK);
        let buf = IoBuf::heap(AlignedBuf::zeroed(step), step);
        let done = self.executor.io(&file, IoOp::Read { offset, buf }).await;
        let n = done.result.map_err(|e| Error::io_at("read", file.path(), offset, e))?;
        self.forget();
        self.bytes.extend_from_slice(&done.buf.expect("a read returns its buffer")[..n]);
        Ok(n >= len)
    }
}
