//! Preallocated segments of the Raft log: recycled files of compacted segments, or one file that is
//! created in advance.
//!
//! Guards: files are handed out in sequence order, and nothing else writes to a file once it is
//! handed out.
//! Crash leaves: files without a header for their own sequence number. The next open removes them.
//!
//! A short write into space that is only reserved takes twice as long, because the file system must
//! update its metadata. A file that is created in advance is therefore filled with zeros.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::pending::{Pending, pending};
use corering_runtime::{AlignedBuf, BLOCK, Executor, IoBuf, IoOp, TaskClass, off_core};
use corering_wal::segments::{PreallocatedSegment, Segment, SegmentDir};

/// Compaction frees several segments at a time, but they are needed one by one.
const POOL_LEN_MAX: usize = 4;
/// The length of one write of zeros. A log write may have to wait for it.
const ZERO_FILL_LEN: usize = 256 << 10;
/// The pause between writes of zeros, so that a log sync waits for at most one of them.
const ZERO_FILL_PAUSE: Duration = Duration::from_millis(3);

pub struct SegmentPool {
    dir: SegmentDir,
    /// The file being created. Its sequence number is lower than those in `ready`.
    in_progress: Option<Preallocation>,
    ready: VecDeque<PreallocatedSegment>,
    next_sequence: u64,
    /// The first sequence number since the open.
    first_sequence: u64,
}

struct Preallocation {
    created: Pending<PreallocatedSegment>,
    /// Set to stop the zero fill.
    stop_fill: Arc<AtomicBool>,
}

impl SegmentPool {
    /// `next` must be higher than the sequence number of every existing file.
    pub fn new(dir: SegmentDir, next: u64) -> SegmentPool {
        SegmentPool { dir, in_progress: None, ready: VecDeque::new(), next_sequence: next, first_sequence: next }
    }

    /// The directory, with the size of the next segment as its limit. Segments start small after each
    /// open, because a restart leaves one unfilled, which would displace the history of watches.
    fn dir_for_next(&self) -> SegmentDir {
        let segment_bytes = self.dir.bytes_of(self.next_sequence - self.first_sequence + 1);
        SegmentDir { segment_bytes, ..self.dir.clone() }
    }

    /// Starts to create a file, unless one is available.
    pub fn preallocate(&mut self, executor: &Rc<dyn Executor>, with_zeros: bool) {
        if self.in_progress.is_some() || !self.ready.is_empty() {
            return;
        }
        let ((completer, created), stop_fill) = (pending(None), Arc::new(AtomicBool::new(!with_zeros)));
        let (dir, task_executor, sequence, should_stop) =
            (self.dir_for_next(), Rc::clone(executor), self.next_sequence, Arc::clone(&stop_fill));
        let task =
            async move { completer.complete(create_segment(&dir, &task_executor, sequence, &should_stop).await) };
        executor.spawn(TaskClass::Foreground, Box::pin(task));
        self.next_sequence += 1;
        self.in_progress = Some(Preallocation { created, stop_fill });
    }

    /// Stops the zero fill, and waits until no file is being written.
    pub async fn finish_preallocation(&mut self) {
        let Some(Preallocation { created, stop_fill }) = self.in_progress.take() else { return };
        stop_fill.store(true, Ordering::Relaxed);
        // An error is ignored here: it recurs when a file is needed.
        if let Ok(spare) = created.await {
            self.next_sequence = self.next_sequence.max(spare.sequence + 1);
            self.ready.push_front(spare);
        }
    }

    /// Makes sure that the next file exists, with capacity for a batch of `len` bytes. A failure may be retried.
    pub async fn reserve(&mut self, executor: &Rc<dyn Executor>, len: u64) -> Result<()> {
        self.finish_preallocation().await;
        while self.ready.front().is_some_and(|spare| spare.capacity < len) {
            let (dir, spare) = (self.dir.clone(), self.ready.pop_front().expect("the front was checked"));
            off_core(&**executor, move || dir.discard(spare)).await?;
        }
        if self.ready.is_empty() {
            let spare = self.dir_for_next().preallocate(executor, self.next_sequence, len).await?;
            self.next_sequence = spare.sequence + 1;
            self.ready.push_back(spare);
        }
        Ok(())
    }

    /// Returns the next file, with capacity for a batch of `len` bytes.
    pub async fn take(&mut self, executor: &Rc<dyn Executor>, len: u64) -> Result<PreallocatedSegment> {
        self.reserve(executor, len).await?;
        Ok(self.ready.pop_front().expect("a file was reserved"))
    }

    /// Recycles or removes the file of a compacted segment, durably: the next open would treat a
    /// gap between segments as damage.
    pub async fn recycle(&mut self, executor: &Rc<dyn Executor>, segment: Segment) -> Result<()> {
        let dir = self.dir_for_next();
        let next = (self.ready.len() < POOL_LEN_MAX).then(|| (self.next_sequence, dir.bytes_of(self.next_sequence)));
        let recycled = off_core(&**executor, move || {
            let spare = dir.recycle(segment, next)?;
            dir.sync()?;
            Ok::<_, Error>(spare)
        });
        if let Some(spare) = recycled.await? {
            self.next_sequence = spare.sequence + 1;
            self.ready.push_back(spare);
        }
        Ok(())
    }
}

async fn create_segment(
    dir: &SegmentDir,
    executor: &Rc<dyn Executor>,
    sequence: u64,
    should_stop: &AtomicBool,
) -> Result<PreallocatedSegment> {
    let spare = dir.preallocate(executor, sequence, 0).await?;
    let (mut offset, end) = (spare.written, spare.capacity + BLOCK as u64);
    while offset < end && spare.written < spare.capacity && !should_stop.load(Ordering::Relaxed) {
        let len = usize::try_from(end - offset).map_or(ZERO_FILL_LEN, |left| left.min(ZERO_FILL_LEN));
        let buf = IoBuf::heap(AlignedBuf::zeroed(len), len);
        // The file is usable without the zeros.
        if executor.io(&spare.file, IoOp::Write { offset, buf }).await.written().is_err() {
            break;
        }
        offset += len as u64;
        executor.sleep(ZERO_FILL_PAUSE).await;
    }
    Ok(spare)
}
