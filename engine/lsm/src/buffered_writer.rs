//! Sequential direct I/O for a new file, through the shard's executor.
//!
//! Guards: `finish` returns only after a sync that covers every byte. If its buffers ask for that, it
//! has also read every byte back.

use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_runtime::{AlignedBuf, BLOCK, Executor, File, IoBuf, IoDone, IoOp, LocalFuture, UNSYNCED_MAX};
use futures_lite::future::poll_once;

use super::write_verifier::WriteVerifier;

/// Bytes per write: large enough for the disk's full rate, small enough not to delay other syncs.
pub(super) const WRITE_LEN: usize = 256 << 10;
/// A bulk load is not paced, and fills a smaller buffer before a sync has returned.
const LOAD_WRITE_LEN_MAX: usize = AlignedBuf::HUGE_PAGE_LEN;

/// The buffers of a table writer. A job that writes many small tables passes them on, because
/// aligned allocations between those of the open tables fragment the heap.
pub struct WriteBuffers {
    first: AlignedBuf,
    /// Allocated once the first is full.
    second: Option<AlignedBuf>,
    /// Receives what is read back.
    third: Option<AlignedBuf>,
}

impl Default for WriteBuffers {
    fn default() -> WriteBuffers {
        WriteBuffers { first: AlignedBuf::zeroed(WRITE_LEN), second: None, third: None }
    }
}

impl WriteBuffers {
    /// With these, the writer reads its file back as it goes, past the page cache.
    pub fn reading_back() -> WriteBuffers {
        WriteBuffers::for_bulk_load(0)
    }

    /// Like [`WriteBuffers::reading_back`], but larger, as far as `budget_bytes` allows.
    pub fn for_bulk_load(budget_bytes: u64) -> WriteBuffers {
        let len = (budget_bytes / 3).clamp(WRITE_LEN as u64, LOAD_WRITE_LEN_MAX as u64) as usize;
        WriteBuffers { first: AlignedBuf::zeroed(len), second: None, third: Some(AlignedBuf::zeroed(len)) }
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
    /// The sync in flight, which makes everything before `sync_offset` durable. Writes go on beside it.
    pending_sync: Option<LocalFuture<'static, IoDone>>,
    sync_offset: u64,
    /// Everything before this offset is durable.
    durable: u64,
    verifier: Option<WriteVerifier>,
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
            durable: 0,
            verifier: buffers.third.map(WriteVerifier::new),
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
        let next = self.wait_for_write().await?.or_else(|| self.spare.take());
        let next = next.unwrap_or_else(|| AlignedBuf::zeroed(self.buf.len()));
        if self.offset - self.sync_offset >= UNSYNCED_MAX {
            self.start_sync().await?;
        } else if let Some(sync) = &mut self.pending_sync
            && let Some(synced) = poll_once(sync).await
        {
            self.on_synced(synced)?;
        }
        if let Some(verifier) = &mut self.verifier {
            verifier.record(&self.buf[..self.filled]);
            if let Err(error) = verifier.step(&*self.executor, &self.file, self.durable).await {
                return self.wait_for_sync().await.and(Err(error));
            }
        }
        let buf = std::mem::replace(&mut self.buf, next);
        let op = IoOp::Write { offset: self.offset, buf: IoBuf::heap(buf, self.filled) };
        self.pending_write = Some((self.offset, self.executor.io(&self.file, op)));
        self.offset += self.filled as u64;
        self.filled = 0;
        Ok(())
    }

    /// Waits for the write in flight, and returns its buffer. If both it and a sync fail, the sync's
    /// error is returned, because it is fatal.
    async fn wait_for_write(&mut self) -> Result<Option<AlignedBuf>> {
        let Some((at, write)) = self.pending_write.take() else { return Ok(None) };
        match write.await.written() {
            Ok(buf) => Ok(Some(buf.into_heap())),
            Err(error) => self.wait_for_sync().await.and(Err(Error::io_at("write", self.file.path(), at, error))),
        }
    }

    async fn wait_for_sync(&mut self) -> Result<()> {
        let Some(sync) = &mut self.pending_sync else { return Ok(()) };
        let synced = sync.await;
        self.on_synced(synced)
    }

    fn on_synced(&mut self, synced: IoDone) -> Result<()> {
        self.pending_sync = None;
        synced.result.map_err(|error| Error::io("sync", self.file.path(), error))?;
        self.durable = self.sync_offset;
        Ok(())
    }

    /// Waits for the previous sync, and starts one of everything written so far.
    async fn start_sync(&mut self) -> Result<()> {
        self.wait_for_sync().await?;
        self.pending_sync = Some(self.executor.io(&self.file, IoOp::SyncData));
        self.sync_offset = self.offset;
        Ok(())
    }

    /// Writes the rest, and makes all of it durable.
    pub async fn finish(mut self) -> Result<WriteBuffers> {
        self.write().await?;
        let second = self.wait_for_write().await?;
        self.start_sync().await?;
        self.wait_for_sync().await?;
        let third = match self.verifier {
            Some(verifier) => Some(verifier.finish(&*self.executor, &self.file).await?),
            None => None,
        };
        Ok(WriteBuffers { first: self.buf, second, third })
    }
}
