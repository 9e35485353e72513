//! The segment files of one shard's write-ahead log: sealed segments, the active one, and a
//! preallocated one to follow it.
//!
//! Guards: a segment's header is durable before its first batch is written, and the previous
//! segment is fully synced by then. The log is thus durable up to the base LSN of any durable
//! header.
//! Crash leaves: a partly created file under a temporary name; a preallocated segment under the
//! next number, either without a valid header for that number (never started) or started and empty.
//!
//! A new file only has its space reserved. The first write to such space costs the file system
//! twice as much, so the log writes zeros ahead of itself ([`Segment::written`]) and recycles
//! files.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, Lsn};
use corering_base::layout::{segment_name, unfinished_segment_name};
use corering_format::segment::{SEGMENT_HEADER_LEN, SegmentHeader};
use corering_runtime::{AlignedBuf, Allocation, BLOCK, Executor, File, Fs, IoBuf, OpenMode, off_core};

use super::log_buffer::LogIdentity;
use super::segment_marker::MarkerFile;

/// A shard's first segment is small, to keep small databases small. Each later one doubles in size.
const FIRST_SEGMENT_BYTES: u64 = 128 << 10;
/// A log whose segments have reached this size is in heavy use, and does not return to smaller
/// ones.
const GROWN_SEGMENT_BYTES: u64 = 4 << 20;

/// A log file and the LSN range that it covers.
#[derive(Clone)]
pub struct Segment {
    pub file: Arc<dyn File>,
    pub sequence: u64,
    pub base: Lsn,
    /// Bytes of batches it can hold.
    pub capacity: u64,
    /// Bytes of `capacity` that were written before, in this or an earlier use of the file, and are
    /// cheap to overwrite. Equals `capacity` if the file system cannot reserve space: files are
    /// then zero-filled at creation, because recovery could not wait for in-flight zeros.
    pub written: u64,
}

impl Segment {
    #[inline]
    pub fn end(&self) -> Lsn {
        self.base.advance(self.capacity)
    }

    /// The offset of `lsn` in the file.
    pub fn file_offset(&self, lsn: Lsn) -> u64 {
        SEGMENT_HEADER_LEN as u64 + lsn.bytes_since(self.base)
    }
}

/// A preallocated file that is ready to become the active segment.
#[derive(Clone)]
pub struct PreallocatedSegment {
    pub file: Arc<dyn File>,
    pub sequence: u64,
    pub capacity: u64,
    /// As [`Segment::written`].
    pub written: u64,
}

impl PreallocatedSegment {
    pub fn start_at(self, base: Lsn) -> Segment {
        let PreallocatedSegment { file, sequence, capacity, written } = self;
        Segment { file, sequence, base, capacity, written }
    }
}

/// [`Segment::written`] for a file of which only the kind of its space is known.
pub fn initially_written(space: Allocation, capacity: u64) -> u64 {
    match space {
        Allocation::Reserved => 0,
        Allocation::Written => capacity,
    }
}

/// The segments in use, oldest first. The last one is active.
#[derive(Clone)]
pub struct SegmentSet {
    pub sealed: VecDeque<Segment>,
    pub active: Segment,
    pub preallocated: Option<PreallocatedSegment>,
    /// Names the active segment.
    pub marker_file: MarkerFile,
}

impl SegmentSet {
    /// Removes and returns the sealed segments that end at or before `needed_from`. The newest of
    /// them, up to `history_bytes`, are retained.
    pub fn take_trimmed(&mut self, needed_from: Lsn, history_bytes: u64) -> Vec<Segment> {
        let unneeded = self.sealed.partition_point(|segment| segment.end_of_log() <= needed_from);
        let kept = kept_as_history(self.sealed.range(..unneeded), history_bytes);
        self.sealed.drain(..unneeded - kept).collect()
    }

    /// Takes the segments before the replay start, oldest first, with `capacity` still set from the
    /// file size. Those retained as history join the set, and the others are returned.
    pub fn keep_history(&mut self, mut older: Vec<Segment>, history_bytes: u64) -> Vec<Segment> {
        let mut end = self.first_lsn();
        for segment in older.iter_mut().rev() {
            segment.capacity = segment.capacity.min(end.bytes_since(segment.base));
            end = segment.base;
        }
        let kept = kept_as_history(older.iter(), history_bytes);
        for segment in older.split_off(older.len() - kept).into_iter().rev() {
            self.sealed.push_front(segment);
        }
        older
    }

    pub fn first_lsn(&self) -> Lsn {
        self.sealed.front().unwrap_or(&self.active).base
    }

    pub fn bytes(&self) -> u64 {
        self.sealed.iter().chain([&self.active]).map(|s| s.capacity + SEGMENT_HEADER_LEN as u64).sum()
    }
}

/// The number of newest segments that fit into `history_bytes`.
fn kept_as_history<'a>(segments: impl DoubleEndedIterator<Item = &'a Segment>, history_bytes: u64) -> usize {
    let mut bytes = 0;
    let fits = |segment: &&Segment| {
        bytes += segment.capacity + SEGMENT_HEADER_LEN as u64;
        bytes <= history_bytes
    };
    segments.rev().take_while(fits).count()
}

impl Segment {
    /// A sealed segment's `capacity` is its used size, so it ends at the next segment's base.
    fn end_of_log(&self) -> Lsn {
        self.end()
    }
}

/// A segment file under construction. It is removed on drop, after an error or when a close cancels
/// its creation.
struct UnfinishedFile {
    fs: Arc<dyn Fs>,
    /// Its current path.
    path: PathBuf,
    is_finished: bool,
}

impl Drop for UnfinishedFile {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the next open adopts or removes the file.
            let _ = self.fs.remove_file(&self.path);
        }
    }
}

/// A shard's segment directory and its size limits.
#[derive(Clone)]
pub struct SegmentDir {
    pub fs: Arc<dyn Fs>,
    pub path: PathBuf,
    pub id: LogIdentity,
    pub segment_bytes: u64,
    /// Bytes of log retained beyond what recovery needs.
    pub history_bytes: u64,
}

impl SegmentDir {
    pub fn file_path(&self, sequence: u64) -> PathBuf {
        self.path.join(segment_name(sequence))
    }

    /// Syncs the directory, making its entries durable.
    pub fn sync(&self) -> Result<()> {
        self.fs.sync_dir(&self.path).map_err(|e| Error::io("sync directory", self.full_path(&self.path), e))
    }

    pub fn full_path(&self, path: &Path) -> PathBuf {
        self.fs.root().join(path)
    }

    /// Size of the segment with this number in bytes: whole blocks, including the header.
    pub fn bytes_of(&self, sequence: u64) -> u64 {
        let grown = FIRST_SEGMENT_BYTES.checked_shl(u32::try_from(sequence.saturating_sub(1)).unwrap_or(u32::MAX));
        let grown = grown.filter(|bytes| *bytes >= FIRST_SEGMENT_BYTES).unwrap_or(u64::MAX);
        grown.min(self.segment_bytes) / BLOCK as u64 * BLOCK as u64
    }

    /// [`SegmentDir::bytes_of`], capped at `max_bytes` but large enough for `batch_bytes`.
    pub fn bytes_wanted(&self, sequence: u64, batch_bytes: u64, max_bytes: u64) -> u64 {
        // `batch_bytes` may end inside an open batch, but files hold whole blocks.
        let batch_bytes = batch_bytes.next_multiple_of(BLOCK as u64);
        let max_bytes = max_bytes / BLOCK as u64 * BLOCK as u64;
        self.bytes_of(sequence).min(max_bytes).max(batch_bytes + SEGMENT_HEADER_LEN as u64)
    }

    /// Minimum segment size of a log that has grown, unless a batch needs more.
    pub fn bytes_min(&self) -> u64 {
        GROWN_SEGMENT_BYTES.min(self.segment_bytes) / BLOCK as u64 * BLOCK as u64
    }

    /// Whether a log with this active segment has outgrown its small initial segments.
    pub fn has_grown(&self, active: &Segment) -> bool {
        self.bytes_of(active.sequence).max(active.capacity + SEGMENT_HEADER_LEN as u64) >= self.bytes_min()
    }

    pub fn header(&self, sequence: u64, base: Lsn, epoch: Epoch) -> IoBuf {
        let mut block = AlignedBuf::zeroed(SEGMENT_HEADER_LEN);
        SegmentHeader { db_id: self.id.db_id, shard: self.id.shard, sequence, base_lsn: base, epoch }
            .encode(&mut block);
        IoBuf::heap(block, SEGMENT_HEADER_LEN)
    }

    /// Preallocates a segment under this number with space for at least `batch_bytes`. Its space
    /// and directory entry are durable on return. An error leaves nothing behind.
    ///
    /// The file gets its final name once it is complete. The next open removes an incomplete file
    /// left by a kill.
    pub async fn preallocate(
        &self,
        executor: &Rc<dyn Executor>,
        sequence: u64,
        batch_bytes: u64,
    ) -> Result<PreallocatedSegment> {
        self.preallocate_exact(executor, sequence, self.bytes_wanted(sequence, batch_bytes, u64::MAX)).await
    }

    /// Like [`SegmentDir::preallocate`], for a file of exactly `bytes` bytes.
    pub async fn preallocate_exact(
        &self,
        executor: &Rc<dyn Executor>,
        sequence: u64,
        bytes: u64,
    ) -> Result<PreallocatedSegment> {
        let dir = self.clone();
        off_core(&**executor, move || dir.preallocate_blocking(sequence, bytes)).await
    }

    fn preallocate_blocking(&self, sequence: u64, bytes: u64) -> Result<PreallocatedSegment> {
        let (sequence, unfinished, file) = self.create_file(sequence)?;
        let full_path = self.full_path(&unfinished.path);
        let space = file.allocate(bytes).map_err(|e| Error::io("allocate", &full_path, e))?;
        file.sync_data_blocking().map_err(|e| Error::io("sync", &full_path, e))?;
        let file = self.rename_finished(unfinished, sequence)?;
        let capacity = bytes - SEGMENT_HEADER_LEN as u64;
        Ok(PreallocatedSegment { file, sequence, capacity, written: initially_written(space, capacity) })
    }

    /// Creates a new file under the first free number from `sequence` on. Only a file created here
    /// may be removed again.
    fn create_file(&self, mut sequence: u64) -> Result<(u64, UnfinishedFile, Arc<dyn File>)> {
        loop {
            let (final_path, path) = (self.file_path(sequence), self.path.join(unfinished_segment_name(sequence)));
            let taken =
                self.fs.exists(&final_path).map_err(|e| Error::io("look for", self.full_path(&final_path), e))?;
            if !taken {
                match self.fs.open(&path, OpenMode::CreateNewDirect) {
                    Ok(file) => {
                        let unfinished = UnfinishedFile { fs: Arc::clone(&self.fs), path, is_finished: false };
                        return Ok((sequence, unfinished, file));
                    }
                    Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                    Err(e) => return Err(Error::io("create", self.full_path(&path), e)),
                }
            }
            // Left by a failed attempt whose cleanup failed too. The next open removes it.
            sequence += 1;
        }
    }

    /// Renames a complete file to its final name and reopens it.
    fn rename_finished(&self, mut unfinished: UnfinishedFile, sequence: u64) -> Result<Arc<dyn File>> {
        let to = self.file_path(sequence);
        let full_path = self.full_path(&to);
        self.fs.rename(&unfinished.path, &to).map_err(|e| Error::io("rename", self.full_path(&unfinished.path), e))?;
        unfinished.path.clone_from(&to);
        if !planted(Canary::SkipDirectorySync) {
            self.sync()?;
        }
        // The old handle would show the temporary name in messages.
        let file = self.fs.open(&to, OpenMode::Direct).map_err(|e| Error::io("open", &full_path, e))?;
        unfinished.is_finished = true;
        Ok(file)
    }

    /// Removes a preallocated segment that will not be used.
    pub fn discard(&self, segment: PreallocatedSegment) -> Result<()> {
        let path = self.file_path(segment.sequence);
        self.fs.remove_file(&path).map_err(|e| Error::io("remove", self.full_path(&path), e))
    }

    /// Recycles a trimmed segment's file as `next`, given as sequence number and file size. The
    /// file is removed if `next` is `None` or the file is larger than that size.
    ///
    /// A smaller file is grown: removing it would stall other disk I/O
    /// (benches/results/CHOICES.md), and its written blocks are cheap to overwrite. If it cannot
    /// grow, or its new name needs space that a full XFS lacks, it is removed, which frees space for the next attempt.
    pub fn recycle(&self, segment: Segment, next: Option<(u64, u64)>) -> Result<Option<PreallocatedSegment>> {
        let from = self.file_path(segment.sequence);
        let full_path = self.full_path(&from);
        let grown = next.and_then(|(sequence, bytes)| Some((sequence, bytes, grow(&*segment.file, bytes).ok()??)));
        let remove = || self.fs.remove_file(&from).map(|()| None).map_err(|e| Error::io("remove", &full_path, e));
        let Some((sequence, bytes, space)) = grown else { return remove() };
        let to = self.file_path(sequence);
        match self.fs.rename(&from, &to).map_err(|e| Error::io("rename", &full_path, e)) {
            Err(error) if error.is_no_space() => return remove(),
            renamed => renamed?,
        }
        self.sync()?;
        // The old handle would show the old name in messages, so reopen the file.
        let file = self.fs.open(&to, OpenMode::Direct).map_err(|e| Error::io("open", self.full_path(&to), e))?;
        let capacity = bytes - SEGMENT_HEADER_LEN as u64;
        // A sealed segment's `capacity` is its used size.
        let written = segment.written.max(segment.capacity).max(initially_written(space, capacity));
        Ok(Some(PreallocatedSegment { file, sequence, capacity, written }))
    }
}

/// Durably grows a file to `bytes`. `None` if it is already larger.
fn grow(file: &dyn File, bytes: u64) -> io::Result<Option<Allocation>> {
    match file.size()?.cmp(&bytes) {
        Ordering::Less => {
            let space = file.allocate(bytes)?;
            file.sync_data_blocking()?;
            Ok(Some(space))
        }
        Ordering::Equal => Ok(Some(Allocation::Reserved)),
        Ordering::Greater => Ok(None),
    }
}
