//! An open file on the host, and its blocking operations.
//!
//! Guards: a short transfer is continued until complete. A failed sync is reported and never
//! retried, because the kernel may have dropped the dirty pages. A file that could not be extended
//! keeps its old length.

use std::any::Any;
use std::fs::File as StdFile;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::StatxFlags;

use super::map::{self, MemoryPressure};
use super::map_lock::MapTag;
use super::sys;
use crate::{Allocation, BLOCK, File, Mapping, PendingRead};

/// The maximum size of one transfer. The kernel's own limit is just below 2 GiB.
pub const TRANSFER_BYTES_MAX: usize = 1 << 30;

pub struct HostFile {
    file: StdFile,
    path: PathBuf,
    /// Whether direct I/O was requested and granted.
    direct: bool,
    memory_pressure: Arc<MemoryPressure>,
    map_tag: MapTag,
    /// The file is a temporary copy that stands for the one at `path`.
    is_stand_in: bool,
}

impl HostFile {
    pub fn new(
        file: StdFile,
        path: PathBuf,
        direct: bool,
        memory_pressure: &Arc<MemoryPressure>,
        map_tag: MapTag,
    ) -> HostFile {
        HostFile { file, path, direct, memory_pressure: Arc::clone(memory_pressure), map_tag, is_stand_in: false }
    }

    /// Makes the file report the identity of the original at its path.
    pub fn standing_in(self, is_stand_in: bool) -> HostFile {
        HostFile { is_stand_in, ..self }
    }

    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    pub fn is_direct(&self) -> bool {
        self.direct
    }

    pub fn begin_read(&self) -> PendingRead {
        self.memory_pressure.pending_reads.begin()
    }

    /// The same file, even if it was removed, for a mapping's direct reads.
    pub(super) fn reopen_direct(&self) -> Option<HostFile> {
        let path = format!("/proc/self/fd/{}", self.fd());
        let file = map::keep_within_share(StdFile::options().read(true).custom_flags(libc::O_DIRECT).open(path))?;
        Some(HostFile::new(file, self.path.clone(), true, &self.memory_pressure, self.map_tag))
    }

    /// The unit of direct reads. Before Linux 6.1 only [`BLOCK`] is known to work.
    pub(super) fn direct_alignment(&self) -> usize {
        let found =
            sys::statx_fields(&self.file, StatxFlags::DIOALIGN).map(|found| found.stx_dio_offset_align as usize);
        found.filter(|alignment| (1..BLOCK).contains(alignment)).unwrap_or(BLOCK)
    }

    /// Returns the length and link count without querying timestamps. After a timestamp query such
    /// as `fstat`, Linux 6.13 and later give the next write a fine-grained timestamp. That dirties
    /// the inode and can double the cost of a durable write.
    fn size_and_link_count(&self) -> io::Result<(u64, u64)> {
        match sys::statx_fields(&self.file, StatxFlags::SIZE | StatxFlags::NLINK) {
            Some(found) => Ok((found.stx_size, found.stx_nlink.into())),
            // Some sandboxes forbid `statx`.
            None => self.file.metadata().map(|found| (found.len(), found.nlink())),
        }
    }
}

impl AsFd for HostFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// With direct I/O, a read of a partial block has reached end of file. A further read would be
/// rejected as unaligned.
pub fn read_hit_eof(direct: bool, got: usize) -> bool {
    got == 0 || (direct && !got.is_multiple_of(BLOCK))
}

pub fn zero_write_error() -> io::Error {
    io::Error::new(io::ErrorKind::WriteZero, "the write transferred no bytes and reported no error")
}

/// Like [`File::allocate`]. On failure the file keeps its old length.
pub fn allocate_or_undo(file: &StdFile, len: u64) -> io::Result<Allocation> {
    let before = file.metadata()?.len();
    if len == 0 {
        return Ok(Allocation::Reserved);
    }
    let done = match sys::allocate(file, 0, len) {
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            write_zeros(file, before, len).map(|()| Allocation::Written)
        }
        Ok(()) if is_zfs(file) => write_zeros(file, before, len).map(|()| Allocation::Written),
        other => other.map(|()| Allocation::Reserved),
    };
    if done.is_err() && file.metadata()?.len() != before {
        file.set_len(before)?;
    }
    done
}

/// ZFS reports success without reserving space, and does not wait for in-flight direct writes.
fn is_zfs(file: &StdFile) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|fs| fs.f_type as u32 == 0x2fc1_2fc1)
}

/// Writes zeros past the old end, for file systems without `fallocate`. Uses buffered I/O through a
/// second open file description, because the first may be open for direct I/O.
fn write_zeros(file: &StdFile, from: u64, to: u64) -> io::Result<()> {
    let buffered = std::fs::OpenOptions::new().write(true).open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let zeros = vec![0_u8; 256 << 10];
    let mut at = from;
    while at < to {
        let part = zeros.len().min(usize::try_from(to - at).unwrap_or(usize::MAX));
        buffered.write_all_at(&zeros[..part], at)?;
        at += part as u64;
    }
    // Sync now, or delayed allocation could still hit a full disk later.
    buffered.sync_all()
}

impl File for HostFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn size(&self) -> io::Result<u64> {
        self.size_and_link_count().map(|(size, _)| size)
    }

    fn read_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let (mut got, _pending) = (0, self.begin_read());
        while got < buf.len() {
            match self.file.read_at(&mut buf[got..], offset + got as u64) {
                Ok(n) => {
                    got += n;
                    if read_hit_eof(self.direct, n) {
                        break;
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(got)
    }

    fn write_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        self.file.write_all_at(buf, offset)
    }

    fn write_durable_blocking(&self, offset: u64, buf: &[u8]) -> io::Result<()> {
        let mut done = 0;
        while done < buf.len() {
            let end = buf.len().min(done + TRANSFER_BYTES_MAX);
            match sys::write_dsync(&self.file, offset + done as u64, &buf[done..end]) {
                Ok(0) => return Err(zero_write_error()),
                Ok(n) => done += n,
                // Interrupted before anything was written.
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    self.file.write_all_at(&buf[done..], offset + done as u64)?;
                    return sys::sync_data_once(&self.file);
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    fn sync_data_blocking(&self) -> io::Result<()> {
        sys::sync_data_once(&self.file)
    }

    fn allocate(&self, len: u64) -> io::Result<Allocation> {
        allocate_or_undo(&self.file, len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn await_late_writes(&self) -> Allocation {
        // Reallocating the whole file changes nothing, but waits for all direct writes to it.
        let reserve = |len| match sys::unshare(&self.file, len) {
            Ok(()) => Ok(Allocation::Reserved),
            Err(_) => self.allocate(len),
        };
        self.size().and_then(reserve).unwrap_or(Allocation::Written)
    }

    fn zeros_end(&self, offset: u64) -> io::Result<u64> {
        match sys::next_data(&self.file, offset)? {
            Some(data) => Ok(data),
            None => self.size().map(|len| len.max(offset)),
        }
    }

    fn map(&self) -> io::Result<Mapping> {
        self.map_tag.mark(&self.file);
        let kept = map::keep_within_share(self.file.try_clone()).filter(|_| !self.direct);
        let kept = kept.map(|file| HostFile::new(file, self.path.clone(), false, &self.memory_pressure, self.map_tag));
        Ok(Arc::new(map::map_file(&self.file, kept, &self.memory_pressure)?))
    }

    fn is_mapped_elsewhere(&self) -> bool {
        self.map_tag.has_other_marks(&self.file)
    }

    fn identity(&self) -> u64 {
        let original = self.is_stand_in.then(|| StdFile::open(&self.path).ok()).flatten();
        sys::birth_time(original.as_ref().unwrap_or(&self.file))
            .map_or(0, |birth| xxhash_rust::xxh3::xxh3_64(&birth).max(1))
    }

    fn link_count(&self) -> u64 {
        // If the count is unknown, report the file as shared so that it is never truncated.
        self.size_and_link_count().map_or(u64::MAX, |(_, links)| links)
    }

    fn is_removed(&self) -> bool {
        self.link_count() == 0
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
