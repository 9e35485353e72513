//! Preallocated segments of the Raft log: recycled files of compacted segments, or one file that is
//! created in advance.
//!
//! Guards: files are handed out in sequence order, and nothing else writes to a file once it is
//! handed out.
//! Crash leaves: files without a header for their own sequence number. The next open removes them.
//!
//! A short write into space that is only reserved takes twice as long, because the file system must
//! update its metadata. A file that is created in advance is therefore filled with zeros.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::pending::{Pending, pending};
use corering_runtime::{AlignedBuf, BLOCK, Executor, IoBuf, IoOp, TaskClass, off_core};
use corering_wal::segments::{Segment, SegmentDir, Spare};

/// Compaction frees several segments at a time, but they are needed one by one.
const SPARES_MAX: usize = 4;
/// The length of one write of zeros. A log write may have to wait for it.
const ZEROS: usize = 256 << 10;
/// The pause between writes of zeros, so that a log sync waits for at most one of them.
const REST: Duration = Duration::from_millis(3);

pub struct Spares {
    dir: SegmentDir,
    /// The file being created. Its sequence number is lower than those in `ready`.
    ahead: Option<Ahead>,
    ready: VecDeque<Spare>,
    next: u64,
}

struct Ahead {
    made: Pending<Spare>,
    /// Set to stop the zero fill.
    is_wanted: Rc<Cell<bool>>,
}

impl Spares {
    /// `next` must be higher than the sequence number of every existing file.
    pub fn new(dir: SegmentDir, next: u64) -> Spares {
        Spares { dir, ahead: None, ready: VecDeque::new(), next }
    }

    /// Starts to create a file, unless one is available.
    pub fn make_ahead(&mut self, executor: &Rc<dyn Executor>, with_zeros: bool) {
        if self.ahead.is_some() || !self.ready.is_empty() {
            return;
        }
        let ((completer, made), is_wanted) = (pending(None), Rc::new(Cell::new(!with_zeros)));
        let (dir, on, sequence, stops) = (self.dir.clone(), Rc::clone(executor), self.next, Rc::clone(&is_wanted));
        let make = async move { completer.complete(make(&dir, &on, sequence, &stops).await) };
        executor.spawn(TaskClass::Foreground, Box::pin(make));
        self.next += 1;
        self.ahead = Some(Ahead { made, is_wanted });
    }

    /// Stops the zero fill, and waits until no file is being written.
    pub async fn settle(&mut self) {
        let Some(Ahead { made, is_wanted }) = self.ahead.take() else { return };
        is_wanted.set(true);
        // An error is ignored here: it recurs when a file is needed.
        if let Ok(spare) = made.await {
            self.next = self.next.max(spare.sequence + 1);
            self.ready.push_front(spare);
        }
    }

    /// Returns the next file, with capacity for a batch of `len` bytes.
    pub async fn take(&mut self, executor: &Rc<dyn Executor>, len: u64) -> Result<Spare> {
        self.settle().await;
        while let Some(spare) = self.ready.pop_front() {
            if spare.capacity >= len {
                return Ok(spare);
            }
            let dir = self.dir.clone();
            off_core(&**executor, move || dir.discard(spare)).await?;
        }
        let spare = self.dir.make_spare(executor, self.next, len).await?;
        self.next = spare.sequence + 1;
        Ok(spare)
    }

    /// Recycles or removes the file of a compacted segment, durably: the next open would treat a
    /// gap between segments as damage.
    pub async fn recycle(&mut self, executor: &Rc<dyn Executor>, segment: Segment) -> Result<()> {
        let dir = self.dir.clone();
        let next = (self.ready.len() < SPARES_MAX).then(|| (self.next, dir.bytes_of(self.next)));
        let recycled = off_core(&**executor, move || {
            let spare = dir.recycle(segment, next)?;
            dir.sync()?;
            Ok::<_, Error>(spare)
        });
        if let Some(spare) = recycled.await? {
            self.next = spare.sequence + 1;
            self.ready.push_back(spare);
        }
        Ok(())
    }
}

async fn make(dir: &SegmentDir, executor: &Rc<dyn Executor>, sequence: u64, stops: &Cell<bool>) -> Result<Spare> {
    let spare = dir.make_spare(executor, sequence, 0).await?;
    let (mut offset, end) = (spare.written, spare.capacity + BLOCK as u64);
    while offset < end && spare.written < spare.capacity && !stops.get() {
        let len = usize::try_from(end - offset).map_or(ZEROS, |left| left.min(ZEROS));
        let buf = IoBuf::heap(AlignedBuf::zeroed(len), len);
        // The file is usable without the zeros.
        if executor.io(&spare.file, IoOp::Write { offset, buf }).await.written().is_err() {
            break;
        }
        offset += len as u64;
        executor.sleep(REST).await;
    }
    Ok(spare)
}
