//! Copies SSTables between directories in small, throttled steps.
//!
//! Guards: a transferred table is identical to its source, and durable once its directory is
//! synced. Every block of the source was verified.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_lsm::file::Table;
use corering_runtime::{AlignedBuf, BLOCK, Clock, Executor, File, Fs, IoBuf, IoOp, OpenMode, UNSYNCED_MAX, off_core};
use xxhash_rust::xxh3::Xxh3;

use crate::shard::pace::{Throttle, URGENT};

/// Bytes per I/O request, and the working time between two pauses. A client's durable write may
/// wait for either, so both are about equally short.
pub(super) const CHUNK_BYTES: usize = 128 << 10;
const WORK_SLICE: Duration = Duration::from_micros(250);

/// How a file was transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferMethod {
    /// Cloned or hard-linked: the file system stores the bytes once.
    Shared,
    Copied,
}

/// Copies and verifies files. It pauses between steps unless it is made urgent.
pub struct TableCopier {
    pub executor: Rc<dyn Executor>,
    pub clock: Arc<dyn Clock>,
    throttle: Throttle,
    urgency: u32,
}

impl TableCopier {
    pub fn new(executor: Rc<dyn Executor>, clock: &Arc<dyn Clock>) -> TableCopier {
        TableCopier {
            executor,
            clock: Arc::clone(clock),
            throttle: Throttle::with_slice(clock.monotonic_ns(), WORK_SLICE),
            urgency: 0,
        }
    }

    /// Creates a copier that never pauses.
    pub fn urgent(executor: Rc<dyn Executor>, clock: &Arc<dyn Clock>) -> TableCopier {
        TableCopier { urgency: URGENT, ..TableCopier::new(executor, clock) }
    }

    /// Shortens the pauses. After [`URGENT`] calls there are none.
    pub fn raise_urgency(&mut self) {
        self.urgency += 1;
    }

    /// Pauses or yields between two steps.
    pub async fn pause(&self) {
        let delay = self.throttle.pause(self.clock.monotonic_ns(), || self.urgency);
        if delay.is_zero() { self.executor.yield_now().await } else { self.executor.sleep(delay).await }
    }

    /// Runs blocking work off the executor's core.
    pub async fn run_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        off_core(&*self.executor, work).await
    }

    /// Reads a whole table from disk and verifies every block.
    pub async fn check(&self, table: &Arc<Table>) -> Result<()> {
        let mut checked = 0;
        for at in (0..table.meta().bytes).step_by(CHUNK_BYTES) {
            let (loaded, end) = (Arc::clone(table), at + CHUNK_BYTES as u64);
            self.run_blocking(move || loaded.load_blocking(at..end)).await?;
            checked = table.check_blocks(checked, end)?;
            self.pause().await;
        }
        Ok(())
    }

    /// Like [`TableCopier::check`], but accepts a gap table. It has no data, and the rest of it was
    /// verified when it was opened.
    pub async fn check_unless_gap(&self, table: &Arc<Table>) -> Result<()> {
        if table.is_gap() { Ok(()) } else { self.check(table).await }
    }

    /// Reads a whole file. A failing disk causes an error here, whereas a mapped read would cause a
    /// signal.
    pub async fn read_through(&self, file: &Arc<dyn File>) -> Result<()> {
        let len = file.size().map_err(|error| Error::io("measure", file.path(), error))?;
        let mut buf = AlignedBuf::zeroed(CHUNK_BYTES);
        for at in (0..len).step_by(CHUNK_BYTES) {
            buf = self.read(file, at, len, buf).await?;
            self.pause().await;
        }
        Ok(())
    }

    /// Creates `path` as a copy of the file `source`. It clones or hard-links the file if the file
    /// system allows.
    pub async fn link_or_copy(
        &self,
        from: &Arc<dyn Fs>,
        source: &Path,
        to: &Arc<dyn Fs>,
        path: &Path,
    ) -> Result<TransferMethod> {
        let full_path = to.root().join(path);
        let file =
            from.open(source, OpenMode::Read).map_err(|error| Error::io("open", from.root().join(source), error))?;
        let linked = {
            let (to, path, file) = (Arc::clone(to), path.to_path_buf(), Arc::clone(&file));
            self.run_blocking(move || to.link_or_clone(&file, &path)).await
        };
        if linked.map_err(|error| Error::io("link", &full_path, error))? {
            return Ok(TransferMethod::Shared);
        }
        let (to, path) = (Arc::clone(to), path.to_path_buf());
        let created = self.run_blocking({
            let (to, path) = (Arc::clone(&to), path.clone());
            move || to.open(&path, OpenMode::CreateNewDirect)
        });
        let copy = created.await.map_err(|error| Error::io("create", &full_path, error))?;
        let copied = self.copy(&file, &copy).await;
        if copied.is_err() {
            // Free the space now, in case the disk is full. If this fails, the next backup removes
            // the file.
            let _ = self.run_blocking(move || to.remove_file(&path)).await;
        }
        copied.map(|()| TransferMethod::Copied)
    }

    /// Copies a table, then reads the copy back from disk and compares checksums.
    async fn copy(&self, file: &Arc<dyn File>, copy: &Arc<dyn File>) -> Result<()> {
        let len = file.size().map_err(|error| Error::io("measure", file.path(), error))?;
        if !len.is_multiple_of(BLOCK as u64) {
            return Err(Error::corrupt(file.path(), len, "the table's length is not a multiple of the block size"));
        }
        let mut written_hash = Xxh3::new();
        let mut buf = AlignedBuf::zeroed(CHUNK_BYTES);
        let mut unsynced = 0;
        for at in (0..len).step_by(CHUNK_BYTES) {
            buf = self.read(file, at, len, buf).await?;
            let chunk_len = chunk_len_at(at, len);
            written_hash.update(&buf[..chunk_len]);
            let done = self.executor.io(copy, IoOp::Write { offset: at, buf: IoBuf::heap(buf, chunk_len) }).await;
            buf = done.written().map_err(|error| Error::io_at("write", copy.path(), at, error))?.into_heap();
            unsynced += chunk_len as u64;
            if unsynced >= UNSYNCED_MAX || at + chunk_len as u64 == len {
                let synced = self.executor.io(copy, IoOp::SyncData).await.result;
                synced.map_err(|error| Error::io("sync", copy.path(), error))?;
                unsynced = 0;
            }
            self.pause().await;
        }
        let mut read_hash = Xxh3::new();
        for at in (0..len).step_by(CHUNK_BYTES) {
            buf = self.read(copy, at, len, buf).await?;
            read_hash.update(&buf[..chunk_len_at(at, len)]);
            self.pause().await;
        }
        if written_hash.digest() != read_hash.digest() {
            return Err(Error::corrupt(copy.path(), 0, "the data read back differs from the data just written"));
        }
        Ok(())
    }

    /// Reads the chunk at offset `at` of a file of `len` bytes.
    pub async fn read(&self, file: &Arc<dyn File>, at: u64, len: u64, buf: AlignedBuf) -> Result<AlignedBuf> {
        let chunk_len = chunk_len_at(at, len);
        let done = self.executor.io(file, IoOp::Read { offset: at, buf: IoBuf::heap(buf, chunk_len) }).await;
        let read_len = done.result.map_err(|error| Error::io_at("read", file.path(), at, error))?;
        if read_len < chunk_len {
            return Err(Error::corrupt(file.path(), at + read_len as u64, "the file became shorter while it was read"));
        }
        Ok(done.buf.expect("a read returns its buffer").into_heap())
    }
}

/// Returns the length of the chunk at offset `at` in a file of `len` bytes.
pub(super) fn chunk_len_at(at: u64, len: u64) -> usize {
    usize::try_from(len - at).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES))
}

#[cfg(test)]
mod tests {
    use corering_simulator::Sim;

    use super::*;

    #[test]
    fn raising_urgency_shortens_the_pauses_until_there_are_none() {
        let sim = Sim::new(0);
        let mut copier = TableCopier::new(sim.executor("carrier"), &sim.host().clock());
        let pauses = sim.block_on(async move {
            let mut pauses = Vec::new();
            for _ in 0..5 {
                copier.executor.sleep(2 * WORK_SLICE).await;
                let began = copier.clock.monotonic_ns();
                copier.pause().await;
                pauses.push((copier.clock.monotonic_ns() - began) / (2 * WORK_SLICE).as_nanos() as u64);
                copier.raise_urgency();
            }
            pauses
        });
        assert_eq!(pauses.unwrap(), [3, 2, 1, 0, 0]);
    }
}
