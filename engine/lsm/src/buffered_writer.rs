//! Sequential direct I/O for a new file, through the shard's executor.
//!
//! Guards: `finish` returns only after a sync that covers every byte. With the buffers of a bulk
//! load, it has also read every byte back.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_runtime::{AlignedBuf, BLOCK, Executor, File, IoBuf, IoDone, IoOp, LocalFuture, UNSYNCED_MAX};

/// Bytes per write: large enough for the disk's full rate, small enough not to delay other syncs.
pub(super) const WRITE_LEN: usize = 256 << 10;
/// A bulk load is not paced, and fills a smaller buffer before a sync has returned.
const LOAD_WRITE_LEN_MAX: usize = AlignedBuf::HUGE_PAGE_LEN;

/// The two buffers of a table writer. A job that writes many small tables passes them on, because
/// aligned allocations between those of the open tables fragment the heap.
pub struct WriteBuffers {
    first: AlignedBuf,
    /// Allocated once the first is full.
    second: Option<AlignedBuf>,
    reads_back: bool,
}

impl Default for WriteBuffers {
    fn default() -> WriteBuffers {
        WriteBuffers { first: AlignedBuf::zeroed(WRITE_LEN), second: None, reads_back: false }
    }
}

impl WriteBuffers {
    /// Buffers that are larger than the default ones, as far as `budget_bytes` allows. The writer
    /// also reads its finished file back into them, which leaves the page cache alone.
    pub fn for_bulk_load(budget_bytes: u64) -> WriteBuffers {
        let len = (budget_bytes / 2).clamp(WRITE_LEN as u64, LOAD_WRITE_LEN_MAX as u64);
        WriteBuffers { first: AlignedBuf::zeroed(len as usize), second: None, reads_back: true }
    }
}

/// A double-buffered sequential file writer: one buffer is filled while the other is written.
pub(super) struct BufferedWriter {
    pub executor: Rc<dyn Executor>,
    file: Arc<dyn File>,
    buf: AlignedBuf,
    /// The other buffer, before the first write.
    spare: Option<AlignedBuf>,
    filled: usize,
    /// Where `buf` will be written.
    offset: u64,
    /// The write in flight, and its offset.
    pending_write: Option<(u64, LocalFuture<'static, IoDone>)>,
    /// The sync in flight, which makes everything before `sync_offset` durable.
    pending_sync: Option<LocalFuture<'static, IoDone>>,
    sync_offset: u64,
    /// The checksum of each write, if the file will be read back.
    checksums: Option<Vec<u32>>,
}

impl BufferedWriter {
    pub fn new(executor: Rc<dyn Executor>, file: Arc<dyn File>, buffers: WriteBuffers) -> BufferedWriter {
        BufferedWriter {
            executor,
            file,
            buf: buffers.first,
            spare: buffers.second,
            filled: 0,
            offset: 0,
            pending_write: None,
            pending_sync: None,
            sync_offset: 0,
            checksums: buffers.reads_back.then(Vec::new),
        }
    }

    pub fn position(&self) -> u64 {
        self.offset + self.filled as u64
    }

    pub async fn append(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            let len = bytes.len().min(self.buf.len() - self.filled);
            let (now, later) = bytes.split_at(len);
            self.buf[self.filled..self.filled + len].copy_from_slice(now);
            self.filled += len;
            bytes = later;
            if self.filled == self.buf.len() {
                self.write().await?;
            }
        }
        Ok(())
    }

    /// Pads with zeros to a multiple of `BLOCK`.
    pub async fn pad(&mut self) -> Result<()> {
        let end = self.filled.next_multiple_of(BLOCK);
        self.buf[self.filled..end].fill(0);
        self.filled = end;
        if self.filled == self.buf.len() {
            self.write().await?;
        }
        Ok(())
    }

    /// Waits for the previous write, then starts writing the buffer, whose length is a multiple of
    /// `BLOCK`.
    async fn write(&mut self) -> Result<()> {
        if self.filled == 0 {
            return Ok(());
        }
        assert!(self.filled.is_multiple_of(BLOCK));
        if let Some(checksums) = &mut self.checksums {
            checksums.push(crc32fast::hash(&self.buf[..self.filled]));
        }
        let next = self.wait_for_io().await?.or_else(|| self.spare.take());
        let next = next.unwrap_or_else(|| AlignedBuf::zeroed(self.buf.len()));
        if self.offset - self.sync_offset >= UNSYNCED_MAX {
            self.start_sync();
        }
        let buf = std::mem::replace(&mut self.buf, next);
        let op = IoOp::Write { offset: self.offset, buf: IoBuf::heap(buf, self.filled) };
        self.pending_write = Some((self.offset, self.executor.io(&self.file, op)));
        self.offset += self.filled as u64;
        self.filled = 0;
        Ok(())
    }

    /// Waits for the I/O in flight, and returns the written buffer. If both write and sync fail,
    /// the sync error is returned, because it is fatal.
    async fn wait_for_io(&mut self) -> Result<Option<AlignedBuf>> {
        let written = match self.pending_write.take() {
            Some((at, written)) => Some((at, written.await.written())),
            None => None,
        };
        if let Some(synced) = self.pending_sync.take() {
            synced.await.result.map_err(|error| Error::io("sync", self.file.path(), error))?;
        }
        let Some((at, buf)) = written else { return Ok(None) };
        let buf = buf.map_err(|error| Error::io_at("write", self.file.path(), at, error))?;
        Ok(Some(buf.into_heap()))
    }

    /// Starts a sync of everything written so far.
    fn start_sync(&mut self) {
        self.pending_sync = Some(self.executor.io(&self.file, IoOp::SyncData));
        self.sync_offset = self.offset;
    }

    /// Writes the rest, and makes all of it durable.
    pub async fn finish(mut self) -> Result<WriteBuffers> {
        self.write().await?;
        let second = self.wait_for_io().await?;
        self.start_sync();
        self.wait_for_io().await?;
        let mut first = self.buf;
        // Every write but the last was a full buffer.
        for (offset, checksum) in (0..self.offset).step_by(first.len()).zip(self.checksums.iter().flatten()) {
            let len = (self.offset - offset).min(first.len() as u64) as usize;
            let read = self.executor.io(&self.file, IoOp::Read { offset, buf: IoBuf::heap(first, len) }).await;
            let read_len = read.result.map_err(|error| Error::io_at("read back", self.file.path(), offset, error))?;
            first = read.buf.expect("a read returns its buffer").into_heap();
            if read_len != len || crc32fast::hash(&first[..len]) != *checksum {
                let what = format!("the {len} bytes that were read back differ from those that were written");
                return Err(Error::corrupt(self.file.path(), offset, what));
            }
        }
        Ok(WriteBuffers { first, second, reads_back: self.checksums.is_some() })
    }
}
