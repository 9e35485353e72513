//! Reads a new file back with direct I/O while it is being written, to detect lost and misdirected writes.
//!
//! Guards: bytes are read back only after a sync has covered them.

use std::collections::VecDeque;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_runtime::{AlignedBuf, Executor, File, IoBuf, IoDone, IoOp, LocalFuture};

pub(super) struct WriteVerifier {
    /// The length and checksum of each write that is not verified yet.
    unverified: VecDeque<(usize, u32)>,
    /// The offset of the first of them.
    offset: u64,
    /// `None` while `pending_read` has it.
    buf: Option<AlignedBuf>,
    pending_read: Option<LocalFuture<'static, IoDone>>,
}

impl WriteVerifier {
    /// No write may be longer than `buf`.
    pub fn new(buf: AlignedBuf) -> WriteVerifier {
        WriteVerifier { unverified: VecDeque::new(), offset: 0, buf: Some(buf), pending_read: None }
    }

    /// Records the file's next bytes.
    pub fn record(&mut self, bytes: &[u8]) {
        self.unverified.push_back((bytes.len(), crc32fast::hash(bytes)));
    }

    /// Verifies the read in flight, and starts the next one if it ends at or before `durable`.
    pub async fn step(&mut self, executor: &dyn Executor, file: &Arc<dyn File>, durable: u64) -> Result<()> {
        if let Some(read) = self.pending_read.take() {
            let (read, offset) = (read.await, self.offset);
            let (len, checksum) = self.unverified.pop_front().expect("a write was being read back");
            let read_len = read.result.map_err(|error| Error::io_at("read back", file.path(), offset, error))?;
            let buf = self.buf.insert(read.buf.expect("a read returns its buffer").into_heap());
            if read_len != len || crc32fast::hash(&buf[..len]) != checksum {
                let what = format!("the {len} bytes that were read back differ from those that were written");
                return Err(Error::corrupt(file.path(), offset, what));
            }
            self.offset += len as u64;
        }
        if let Some(&(len, _)) = self.unverified.front().filter(|(len, _)| self.offset + *len as u64 <= durable) {
            let buf = IoBuf::heap(self.buf.take().expect("no read is in flight"), len);
            self.pending_read = Some(executor.io(file, IoOp::Read { offset: self.offset, buf }));
        }
        Ok(())
    }

    /// Verifies the rest of a file that is durable, and returns the buffer.
    pub async fn finish(mut self, executor: &dyn Executor, file: &Arc<dyn File>) -> Result<AlignedBuf> {
        while !self.unverified.is_empty() {
            self.step(executor, file, u64::MAX).await?;
        }
        Ok(self.buf.expect("no read is in flight"))
    }
}
