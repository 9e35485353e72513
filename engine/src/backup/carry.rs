//! Brings whole tables from one directory to another, in steps between which others run.
//!
//! Guards: a table that was brought is durable under its name, but for the directory's sync, and holds what its source holds; each block of that
//! was checked.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_lsm::file::Table;
use corering_runtime::{AlignedBuf, BLOCK, Clock, Executor, File, Fs, IoBuf, IoOp, OpenMode, UNSYNCED_MAX, off_core};
use xxhash_rust::xxh3::Xxh3;

use crate::shard::pace::{Pace, URGENT};

/// Bytes of one transfer, and how long it works between two rests. A client's durable write may wait for either, so they are about as short.
pub(super) const STEP: usize = 128 << 10;
const WORK: Duration = Duration::from_micros(250);

/// How the bytes of a file came.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Brought {
    /// The file system has them once, for both.
    Shared,
    Copied,
}

/// Carries files, and rests between its steps until it is told to hurry.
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

    /// One that never rests.
    pub fn urgent(executor: Rc<dyn Executor>, clock: &Arc<dyn Clock>) -> Carrier {
        Carrier { urgency: URGENT, ..Carrier::new(executor, clock) }
    }

    /// Rest less from now on; after [`URGENT`] calls not at all.
    pub fn hurry(&mut self) {
        self.urgency += 1;
    }

    /// Between two steps.
    pub async fn rest(&self) {
        let rest = self.pace.rest(self.clock.monotonic_ns(), || self.urgency);
        if rest.is_zero() { self.executor.yield_now().await } else { self.executor.sleep(rest).await }
    }

    /// Do what may block beside the executor's core.
    pub async fn aside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        off_core(&*self.executor, work).await
    }

    /// Reads all of a table from its disk and checks every block.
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

    /// As [`Carrier::check`], but accepts a gap table: it has no data, and the rest of it was checked when it was opened.
    pub async fn check_unless_gap(&self, table: &Arc<Table>) -> Result<()> {
        if table.is_gap() { Ok(()) } else { self.check(table).await }
    }

    /// Reads a whole file. A failing disk gives an error here, where a mapping would give a signal.
    pub async fn read_through(&self, file: &Arc<dyn File>) -> Result<()> {
        let len = file.size().map_err(|error| Error::io("measure", file.path(), error))?;
        let mut buf = AlignedBuf::zeroed(STEP);
        for at in (0..len).step_by(STEP) {
            buf = self.read(file, at, len, buf).await?;
            self.rest().await;
        }
        Ok(())
    }

    /// Have the file `source` as `path`, which does not exist: without a copy of its bytes if the file system can.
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
            // A full disk has room for others again at once; what cannot be removed the next backup removes.
            let _ = self.aside(move || to.remove_file(&path)).await;
        }
        copied.map(|()| Brought::Copied)
    }

    /// Copy a table, and read back what the disk has of the copy.
    async fn copy(&self, file: &Arc<dyn File>, copy: &Arc<dyn File>) -> Result<()> {
        let len = file.size().map_err(|error| Error::io("measure", file.path(), error))?;
        if !len.is_multiple_of(BLOCK as u64) {
            return Err(Error::corrupt(file.path(), len, "a table of whole blocks ends here in the middle of one"));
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
            return Err(Error::corrupt(copy.path(), 0, "the disk gives back something else than was just written"));
        }
        Ok(())
    }

    /// The next step of a file that has so many bytes.
    pub async fn read(&self, file: &Arc<dyn File>, at: u64, len: u64, buf: AlignedBuf) -> Result<AlignedBuf> {
        let part = part_of(at, len);
        let done = self.executor.io(file, IoOp::Read { offset: at, buf: IoBuf::heap(buf, part) }).await;
        let got = done.result.map_err(|error| Error::io_at("read", file.path(), at, error))?;
        if got < part {
            return Err(Error::corrupt(file.path(), at + got as u64, "the file became shorter while it was read"));
        }
        Ok(done.buf.expect("a read gives its buffer back").into_heap())
    }
}

/// Bytes of the step that begins here, in a file of so many.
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
