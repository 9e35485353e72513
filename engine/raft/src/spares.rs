//! Files that wait to become segments of the log of entries: those of segments that were let go, or one that is made ahead.
//!
//! Guards: they are handed out in the order of their numbers, and nothing else writes to one that was handed out.
//! Crash leaves: files without a header of their own number, which the next opening removes.
//!
//! A short write into space that was only reserved takes twice as long, since the file system has to note it. So a file that is made
//! ahead is filled with zeros.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::pending::{Pending, pending};
use corering_runtime::{AlignedBuf, BLOCK, Executor, IoBuf, IoOp, TaskClass, off_core};
use corering_wal::segments::{Segment, SegmentDir, Spare};

/// Segments are let go several at a time, and needed one by one.
const SPARES_MAX: usize = 4;
/// So many zeros are written at once: a write of the log may have to wait behind them.
const ZEROS: usize = 256 << 10;
/// Between two of those, so that the log's next sync has no more of them to wait for.
const REST: Duration = Duration::from_millis(3);

pub struct Spares {
    dir: SegmentDir,
    /// It has a smaller number than those that are ready.
    ahead: Option<Ahead>,
    ready: VecDeque<Spare>,
    next: u64,
}

struct Ahead {
    made: Pending<Spare>,
    /// No more zeros are written.
    is_wanted: Rc<Cell<bool>>,
}

impl Spares {
    /// No file has the number `next`, or a later one.
    pub fn new(dir: SegmentDir, next: u64) -> Spares {
        Spares { dir, ahead: None, ready: VecDeque::new(), next }
    }

    /// Begin to make a file, unless there is one.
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

    /// Ready when nothing is written to any of the files.
    pub async fn settle(&mut self) {
        let Some(Ahead { made, is_wanted }) = self.ahead.take() else { return };
        is_wanted.set(true);
        // What went wrong comes again when a file is needed.
        if let Ok(spare) = made.await {
            self.next = self.next.max(spare.sequence + 1);
            self.ready.push_front(spare);
        }
    }

    /// The next file, with room for a batch of `len` bytes.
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

    /// Keep the file of a segment that was let go, or remove it. Either is durable then: an opening takes a gap for damage.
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
        // The file is as good without them.
        if executor.io(&spare.file, IoOp::Write { offset, buf }).await.written().is_err() {
            break;
        }
        offset += len as u64;
        executor.sleep(REST).await;
    }
    Ok(spare)
}
