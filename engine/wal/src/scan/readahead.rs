//! Read-ahead of a segment during log replay.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::Lsn;
use corering_format::segment::SEGMENT_HEADER_LEN;
use corering_runtime::{AlignedBuf, File, IoBuf, IoDone, IoOp, LocalFuture, short_read_error};

use super::LogScanner;
use crate::segments::Segment;

/// Bytes per read during replay.
pub(super) const READ_STEP: usize = 256 << 10;
/// Reads in flight at once, also while earlier data is replayed. Together they fit into a core's
/// private cache.
const READ_DEPTH: usize = 4;

/// Reads one segment file ahead of the replay position.
pub(super) struct SegmentReader {
    pub(super) segment: Segment,
    /// Data that was read and is still needed.
    bytes: Vec<u8>,
    /// Offset of `bytes` from the file's first batch.
    skipped: usize,
    /// Reads in flight after `bytes`, in order, with their file offsets.
    in_flight: VecDeque<(u64, LocalFuture<'static, IoDone>)>,
    /// The offset up to which reads were submitted.
    submitted: usize,
    /// Buffers of completed reads, for reuse.
    free: Vec<IoBuf>,
}

impl SegmentReader {
    pub(super) fn new(segment: Segment, from: Lsn) -> SegmentReader {
        let skipped = from.bytes_since(segment.base) as usize;
        SegmentReader {
            segment,
            bytes: Vec::new(),
            skipped,
            in_flight: VecDeque::new(),
            submitted: skipped,
            free: Vec::new(),
        }
    }

    /// The buffered data from `position` on.
    pub(super) fn bytes_from(&self, position: Lsn) -> &[u8] {
        let at = position.bytes_since(self.segment.base) as usize - self.skipped;
        self.bytes.get(at..).unwrap_or(&[])
    }

    pub(super) fn batch(&self, position: Lsn, len: usize) -> &[u8] {
        &self.bytes_from(position)[..len]
    }

    /// Continues at `position` and drops everything before it.
    pub(super) fn skip_to(&mut self, position: Lsn) {
        *self = SegmentReader {
            free: std::mem::take(&mut self.free),
            ..SegmentReader::new(self.segment.clone(), position)
        };
    }

    pub(super) fn remaining(&self, position: Lsn) -> u64 {
        self.segment.capacity.saturating_sub(position.bytes_since(self.segment.base))
    }
}

impl LogScanner<'_> {
    /// Reads `len` bytes (whole blocks) at `offset`, with several reads in flight. Returns fewer at
    /// the end of the file.
    pub async fn read(&self, file: &Arc<dyn File>, offset: u64, len: usize) -> Result<Vec<u8>> {
        let mut out = Vec::with_capacity(len);
        let mut in_flight = std::collections::VecDeque::new();
        let mut submitted = 0;
        loop {
            while submitted < len && in_flight.len() < READ_DEPTH {
                let step = READ_STEP.min(len - submitted);
                let at = offset + submitted as u64;
                let buf = IoBuf::heap(AlignedBuf::zeroed(step), step);
                in_flight.push_back((at, self.executor.io(file, IoOp::Read { offset: at, buf })));
                submitted += step;
            }
            let Some((at, pending_read)) = in_flight.pop_front() else { return Ok(out) };
            let done = pending_read.await;
            let read_error = |e| Error::io_at("read", file.path(), at, e);
            let n = done.result.map_err(read_error)?;
            let buf = done.buf.expect("a read returns its buffer");
            if n < buf.len() && at + (n as u64) < file.size().map_err(read_error)? {
                return Err(read_error(short_read_error(n, buf.len())));
            }
            out.extend_from_slice(&buf[..n]);
        }
    }

    /// Buffers at least `len` bytes from `position` on, if the segment has them.
    pub(super) async fn fill_buffer(&self, reader: &mut SegmentReader, position: Lsn, len: usize) -> Result<()> {
        let want = len.min(usize::try_from(reader.remaining(position)).unwrap_or(usize::MAX));
        if reader.bytes_from(position).len() >= want {
            return Ok(());
        }
        // Data before `position` was replayed. Drop it, so that memory holds a window and not the
        // whole segment.
        let done = position.bytes_since(reader.segment.base) as usize - reader.skipped;
        reader.bytes.drain(..done.min(reader.bytes.len()));
        reader.skipped += done;
        let file = &reader.segment.file;
        let capacity = usize::try_from(reader.segment.capacity).unwrap_or(usize::MAX);
        while reader.bytes.len() < want {
            while reader.in_flight.len() < READ_DEPTH && reader.submitted < capacity {
                let step = READ_STEP.min(capacity - reader.submitted);
                let offset = SEGMENT_HEADER_LEN as u64 + reader.submitted as u64;
                let fits = |buf: &IoBuf| buf.len() == step;
                let buf = reader.free.pop().filter(fits);
                let buf = buf.unwrap_or_else(|| IoBuf::heap(AlignedBuf::zeroed(step), step));
                reader.in_flight.push_back((offset, self.executor.io(file, IoOp::Read { offset, buf })));
                reader.submitted += step;
            }
            let Some((offset, read)) = reader.in_flight.pop_front() else { break };
            let done = read.await;
            let n = done.result.map_err(|e| Error::io_at("read", file.path(), offset, e))?;
            let buf = done.buf.expect("a read returns its buffer");
            reader.bytes.extend_from_slice(&buf[..n]);
            if n < buf.len() {
                return Err(Error::io_at("read", file.path(), offset + n as u64, short_read_error(n, buf.len())));
            }
            reader.free.push(buf);
        }
        Ok(())
    }
}
