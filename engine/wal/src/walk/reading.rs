//! Read-ahead of a segment during log replay.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::Lsn;
use corering_format::segment::SEGMENT_HEADER_LEN;
use corering_runtime::{AlignedBuf, File, IoBuf, IoDone, IoOp, LocalFuture, read_only};

use super::Walker;
use crate::segments::Segment;

/// Bytes per read during replay.
pub(super) const READ_STEP: usize = 256 << 10;
/// Reads in flight at once, also while earlier data is replayed. Together they fit into a core's
/// private cache.
const READ_DEPTH: usize = 4;

/// Reads one segment file ahead of the replay position.
pub(super) struct Reading {
    pub(super) segment: Segment,
    /// Data that was read and is still needed.
    bytes: Vec<u8>,
    /// Offset of `bytes` from the file's first batch.
    skipped: usize,
    /// Reads in flight after `bytes`, in order, with their file offsets.
    under_way: VecDeque<(u64, LocalFuture<'static, IoDone>)>,
    /// The offset up to which reads were submitted.
    asked: usize,
    /// Buffers of completed reads, for reuse.
    free: Vec<IoBuf>,
}

impl Reading {
    pub(super) fn new(segment: Segment, from: Lsn) -> Reading {
        let skipped = from.bytes_since(segment.base) as usize;
        Reading { segment, bytes: Vec::new(), skipped, under_way: VecDeque::new(), asked: skipped, free: Vec::new() }
    }

    /// The buffered data from `position` on.
    pub(super) fn from(&self, position: Lsn) -> &[u8] {
        let at = position.bytes_since(self.segment.base) as usize - self.skipped;
        self.bytes.get(at..).unwrap_or(&[])
    }

    pub(super) fn batch(&self, position: Lsn, len: usize) -> &[u8] {
        &self.from(position)[..len]
    }

    /// Continues at `position` and drops everything before it.
    pub(super) fn skip_to(&mut self, position: Lsn) {
        *self = Reading { free: std::mem::take(&mut self.free), ..Reading::new(self.segment.clone(), position) };
    }

    pub(super) fn left(&self, position: Lsn) -> u64 {
        self.segment.capacity.saturating_sub(position.bytes_since(self.segment.base))
    }
}

impl Walker<'_> {
    /// Reads `len` bytes (whole blocks) at `offset`, with several reads in flight. Returns fewer at
    /// the end of the file.
    pub async fn read(&self, file: &Arc<dyn File>, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut out = Vec::with_capacity(len);
        let mut under_way = std::collections::VecDeque::new();
        let mut asked = 0;
        loop {
            while asked < len && under_way.len() < READ_DEPTH {
                let step = READ_STEP.min(len - asked);
                let at = offset + asked as u64;
                let buf = IoBuf::heap(AlignedBuf::zeroed(step), step);
                under_way.push_back((at, self.executor.io(file, IoOp::Read { offset: at, buf })));
                asked += step;
            }
            let Some((at, reading)) = under_way.pop_front() else { return Ok(out) };
            let done = reading.await;
            let problem = |e| Error::io_at("read", file.path(), at, e);
            let n = done.result.map_err(problem)?;
            let buf = done.buf.expect("a read returns its buffer");
            if n < buf.len() && at + (n as u64) < file.size().map_err(problem)? {
                return Err(problem(read_only(n, buf.len())));
            }
            out.extend_from_slice(&buf[..n]);
        }
    }

    /// Buffers at least `len` bytes from `position` on, if the segment has them.
    pub(super) async fn ensure(&self, reading: &mut Reading, position: Lsn, len: usize) -> Result<()> {
        let want = len.min(usize::try_from(reading.left(position)).unwrap_or(usize::MAX));
        if reading.from(position).len() >= want {
            return Ok(());
        }
        // Data before `position` was replayed. Drop it, so that memory holds a window and not the
        // whole segment.
        let done = position.bytes_since(reading.segment.base) as usize - reading.skipped;
        reading.bytes.drain(..done.min(reading.bytes.len()));
        reading.skipped += done;
        let file = &reading.segment.file;
        let capacity = usize::try_from(reading.segment.capacity).unwrap_or(usize::MAX);
        while reading.bytes.len() < want {
            while reading.under_way.len() < READ_DEPTH && reading.asked < capacity {
                let step = READ_STEP.min(capacity - reading.asked);
                let offset = SEGMENT_HEADER_LEN as u64 + reading.asked as u64;
                let fits = |buf: &IoBuf| buf.len() == step;
                let buf = reading.free.pop().filter(fits);
                let buf = buf.unwrap_or_else(|| IoBuf::heap(AlignedBuf::zeroed(step), step));
                reading.under_way.push_back((offset, self.executor.io(file, IoOp::Read { offset, buf })));
                reading.asked += step;
            }
            let Some((offset, read)) = reading.under_way.pop_front() else { break };
            let done = read.await;
            let n = done.result.map_err(|e| Error::io_at("read", file.path(), offset, e))?;
            let buf = done.buf.expect("a read returns its buffer");
            reading.bytes.extend_from_slice(&buf[..n]);
            if n < buf.len() {
                return Err(Error::io_at("read", file.path(), offset + n as u64, read_only(n, buf.len())));
            }
            reading.free.push(buf);
        }
        Ok(())
    }
}
