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

use crate::shard::pace::{Pace, URGENT};

/// Bytes per I/O request, and the working time between two pauses. A client's durable write may
/// wait for either, so both are about equally short.
pub(super) const STEP: usize = 128 << 10;
const WORK: Duration = Duration::from_micros(250);

/// How a file was transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Brought {
    /// Cloned or hard-linked: the file system stores the bytes once.
    Shared,
    Copied,
}

/// Copies and verifies files. It pauses between steps unless it is made urgent.
pub struct Carrier {
    pub executor: Rc<dyn Executor>,
    pub clock: Arc<dyn Clock>,
    pace: Pace,
    urgency: u32,
}

impl Carrier {
    pub fn new(executor: Rc<dyn Executor>, clock: &Arc<dyn Clock>) -> Carrier {
        Carrier { executor, clock: Arc::clone(clock), pace: Pace::in_stretches(clock.monotonic_ns(), WORK), urgency: 0 }
    }

    /// Creates a copier that never pauses.
    pub fn urgent(executor: Rc<dyn Executor>, clock: &Arc<dyn Clock>) -> Carrier {
        Carrier { urgency: URGENT, ..Carrier::new(executor, clock) }
    }

    /// Shortens the pauses. After [`URGENT`] calls there are none.
    pub fn hurry(&mut self) {
        self.urgency += 1;
    }

    /// Pauses or yields between two steps.
    pub async fn rest(&self) {
        let rest = self.pace.rest(self.clock.monotonic_ns(), || self.urgency);
        if rest.is_zero() { self.executor.yield_now().await } else { self.executor.sleep(rest).await }
    }

    /// Runs blocking work off the executor's core.
    pub async fn aside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        off_core(&*self.executor, work).await
    }

    /// Reads a whole table from disk and verifies every block.
    pub async fn check(&self, table: &Arc<Table>) -> Result<()> {
        let mut checked = 0;
        for at in (0..table.meta().bytes).step_by(STEP) {
            let (loaded, end) = (Arc::clone(table), at + STEP as u64);
            self.aside(move || loaded.load_blocking(at..end)).await?;
            checked = table.check_blocks(checked, end)?;
            self.rest().await;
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
        let mut buf = AlignedBuf::zeroed(STEP);
        for at in (0..len).step_by(STEP) {
            buf = self.read(file, at, len, buf).await?;
            self.rest().await;
        }
        Ok(())
    }

    /// Creates `path` as a copy of the file `source`. It clones or hard-links the file if the file
    /// system allows.
    pub async fn bring(&self, from: &Arc<dyn Fs>, source: &Path, to: &Arc<dyn Fs>, path: &Path) -> Result<Brought> {
        let shown = to.root().join(path);
        let file =
            from.open(source, OpenMode::Read).map_err(|error| Error::io("open", from.root().join(source), error))?;
        let adopted = {
            let (to, path, file) = (Arc::clone(to), path.to_path_buf(), Arc::clone(&file));
            self.aside(move || to.adopt(&file, &path)).await
        };
        if adopted.map_err(|error| Error::io("link", &shown, error))? {
            return Ok(Brought::Shared);
        }
        let (to, path) = (Arc::clone(to), path.to_path_buf());
        let made = self.aside({
            let (to, path) = (Arc::clone(&to), path.clone());
            move || to.open(&path, OpenMode::CreateNewDirect)
        });
        let copy = made.await.map_err(|error| Error::io("create", &shown, error))?;
        let copied = self.copy(&file, &copy).await;
        if copied.is_err() {
            // Free the space now, in case the disk is full. If this fails, the next backup removes
            // the file.
            let _ = self.aside(move || to.remove_file(&path)).await;
        }
        copied.map(|()| Brought::Copied)
    }

    /// Copies a table, then reads the copy back from disk and compares checksums.
    async fn copy(&self, file: &Arc<dyn File>, copy: &Arc<dyn File>) -> Result<()> {
        let len = file.size().map_err(|error| Error::io("measure", file.path(), error))?;
        if !len.is_multiple_of(BLOCK as u64) {
            return Err(Error::corrupt(file.path(), len, "the table's length is not a multiple of the block size"));
        }
        let mut sent = Xxh3::new();
        let mut buf = AlignedBuf::zeroed(STEP);
        let mut unsynced = 0;
        for at in (0..len).step_by(STEP) {
            buf = self.read(file, at, len, buf).await?;
            let part = part_of(at, len);
            sent.update(&buf[..part]);
            let done = self.executor.io(copy, IoOp::Write { offset: at, buf: IoBuf::heap(buf, part) }).await;
            buf = done.written().map_err(|error| Error::io_at("write", copy.path(), at, error))?.into_heap();
            unsynced += part as u64;
            if unsynced >= UNSYNCED_MAX || at + part as u64 == len {
                let synced = self.executor.io(copy, IoOp::SyncData).await.result;
                synced.map_err(|error| Error::io("sync", copy.path(), error))?;
                unsynced = 0;
            }
            self.rest().await;
        }
        let mut found = Xxh3::new();
        for at in (0..len).step_by(STEP) {
            buf = self.read(copy, at, len, buf).await?;
            found.update(&buf[..part_of(at, len)]);
            self.rest().await;
        }
        if sent.digest() != found.digest() {
            return Err(Error::corrupt(copy.path(), 0, "the data read back differs from the data just written"));
        }
        Ok(())
    }

    /// Reads the chunk at offset `at` of a file of `len` bytes.
    pub async fn read(&self, file: &Arc<dyn File>, at: u64, len: u64, buf: AlignedBuf) -> Result<AlignedBuf> {
        let part = part_of(at, len);
        let done = self.executor.io(file, IoOp::Read { offset: at, buf: IoBuf::heap(buf, part) }).await;
        let got = done.result.map_err(|error| Error::io_at("read", file.path(), at, error))?;
        if got < part {
            return Err(Error::corrupt(file.path(), at + got as u64, "the file became shorter while it was read"));
        }
        Ok(done.buf.expect("a read returns its buffer").into_heap())
    }
}

/// Returns the length of the chunk at offset `at` in a file of `len` bytes.
pub(super) fn part_of(at: u64, len: u64) -> usize {
    usize::try_from(len - at).map_or(STEP, |left| left.min(STEP))
}

#[cfg(test)]
mod tests {
    use corering_simulator::Sim;

    use super::*;

    #[test]
    fn each_call_to_hurry_shortens_the_rests_until_there_are_none() {
        let sim = Sim::new(0);
        let mut carrier = Carrier::new(sim.executor("carrier"), &sim.host().clock());
        let rests = sim.block_on(async move {
            let mut rests = Vec::new();
            for _ in 0..5 {
                carrier.executor.sleep(2 * WORK).await;
                let began = carrier.clock.monotonic_ns();
                carrier.rest().await;
                rests.push((carrier.clock.monotonic_ns() - began) / (2 * WORK).as_nanos() as u64);
                carrier.hurry();
            }
            rests
        });
        assert_eq!(rests.unwrap(), [3, 2, 1, 0, 0]);
    }
}
