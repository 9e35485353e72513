//! Verifies a new table by reading it back from the disk, through the page cache or past it.

use std::ops::Range;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_format::table_index::BlockHandle;
use corering_runtime::{AlignedBuf, BLOCK, Executor, File, IoBuf, IoOp, short_read_error};

use super::file::Table;

fn end_of(handle: BlockHandle) -> u64 {
    handle.at + u64::from(handle.len)
}

impl Table {
    /// Reads these bytes from disk and blocks until they are in memory.
    pub fn load_blocking(&self, bytes: Range<u64>) -> Result<()> {
        let loaded = self.map.load_blocking(bytes.start as usize..(bytes.end as usize).min(self.map.len()));
        loaded.map_err(|error| self.read_error(bytes.start, error))
    }

    /// Verifies the checksums of the blocks from `first` that end at or before byte `upto`. These
    /// bytes must be in memory. Returns the first block that ends later.
    pub fn check_blocks(&self, first: usize, upto: u64) -> Result<usize> {
        self.load_index()?;
        let mut number = first;
        while let Some(handle) = self.found_handle(number)?.filter(|handle| end_of(*handle) <= upto) {
            self.prefetch_block(number + 1);
            self.check_crc(self.stored_bytes(handle), handle, number)?;
            self.set_checked(number, true);
            number += 1;
        }
        Ok(number)
    }

    /// Verifies the checksums of as many blocks from `first` on as fit into `buf`, with one read of
    /// `file`, which is the table's and is open for direct I/O. Returns the next block, and `buf`.
    pub async fn check_blocks_directly(
        &self,
        executor: &dyn Executor,
        file: &Arc<dyn File>,
        first: usize,
        buf: AlignedBuf,
    ) -> Result<(usize, AlignedBuf)> {
        let handle = self.block_handle(first)?;
        let start = handle.at - handle.at % BLOCK as u64;
        let fits = |handle: &BlockHandle| end_of(*handle) - start <= buf.len() as u64;
        let handles: Vec<_> = (first..).map_while(|number| self.known_handle(number).filter(fits)).collect();
        let Some(last) = handles.last() else {
            return Ok((first + 1, self.check_long_block(executor, file, handle, buf).await?));
        };
        let buf = self.read_directly(executor, file, start..end_of(*last), buf).await?;
        for (number, handle) in (first..).zip(&handles) {
            self.check_crc(&buf[(handle.at - start) as usize..], *handle, number)?;
        }
        Ok((first + handles.len(), buf))
    }

    /// Verifies the checksum of a block that does not fit into `buf`.
    async fn check_long_block(
        &self,
        executor: &dyn Executor,
        file: &Arc<dyn File>,
        handle: BlockHandle,
        mut buf: AlignedBuf,
    ) -> Result<AlignedBuf> {
        const CRC_LEN: u64 = size_of::<u32>() as u64;
        let (mut stored, mut found) = (Vec::new(), crc32fast::Hasher::new());
        for start in (handle.at - handle.at % BLOCK as u64..end_of(handle)).step_by(buf.len()) {
            let end = end_of(handle).min(start + buf.len() as u64);
            buf = self.read_directly(executor, file, start..end, buf).await?;
            let from = |at: u64| at.saturating_sub(start) as usize;
            stored.extend_from_slice(&buf[from(handle.at)..from(handle.at + CRC_LEN)]);
            found.update(&buf[from(handle.at + CRC_LEN)..from(end)]);
        }
        if stored != found.finalize().to_le_bytes() {
            return Err(Error::corrupt(self.path(), handle.at, "the block that was read back has a wrong checksum"));
        }
        Ok(buf)
    }

    async fn read_directly(
        &self,
        executor: &dyn Executor,
        file: &Arc<dyn File>,
        bytes: Range<u64>,
        buf: AlignedBuf,
    ) -> Result<AlignedBuf> {
        let len = ((bytes.end - bytes.start) as usize).next_multiple_of(BLOCK);
        let read = executor.io(file, IoOp::Read { offset: bytes.start, buf: IoBuf::heap(buf, len) }).await;
        let complete = read.result.and_then(|done| if done == len { Ok(()) } else { Err(short_read_error(done, len)) });
        complete.map_err(|error| Error::io_at("read back", self.path(), bytes.start, error))?;
        Ok(read.buf.expect("a read returns its buffer").into_heap())
    }
}
