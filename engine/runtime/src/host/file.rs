//! An open file of the machine, and its blocking operations.
//!
//! Guards: a transfer is continued until it is whole; a sync that failed is reported and never made again, because
//! the kernel may have dropped the pages; a file that could not be lengthened has its old length.

use std::any::Any;
use std::fs::File as StdFile;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::StatxFlags;

use super::map::{self, Shortage};
use super::sys;
use crate::{BLOCK, File, Mapping, Space};

/// The most that one call transfers; the kernel's own limit is just below 2 GiB.
pub const PIECE_MAX: usize = 1 << 30;

pub struct HostFile {
    file: StdFile,
    path: PathBuf,
    /// Opened for direct I/O, and got it.
    direct: bool,
    shortage: Arc<Shortage>,
}

impl HostFile {
    pub fn new(file: StdFile, path: PathBuf, direct: bool, shortage: &Arc<Shortage>) -> HostFile {
        HostFile { file, path, direct, shortage: Arc::clone(shortage) }
    }

    pub fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    pub fn is_direct(&self) -> bool {
        self.direct
    }

    /// Its length and the number of its names, without its times. Once somebody has asked for those, as `fstat` does, Linux 6.13 and later
    /// give the next write an exact time: that changes the inode, and can double what a durable write costs.
    fn size_and_names(&self) -> io::Result<(u64, u64)> {
        match sys::facts_of(&self.file, StatxFlags::SIZE | StatxFlags::NLINK) {
            Some(found) => Ok((found.stx_size, found.stx_nlink.into())),
            // Some sandboxes forbid that call.
            None => self.file.metadata().map(|found| (found.len(), found.nlink())),
        }
    }
}

impl AsFd for HostFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// With direct I/O a read that is not a whole number of blocks has met the end of the file, and asking for the rest
/// would be refused as unaligned.
pub fn read_met_end(direct: bool, got: usize) -> bool {
    got == 0 || (direct && !got.is_multiple_of(BLOCK))
}

pub fn wrote_nothing() -> io::Error {
    io::Error::new(io::ErrorKind::WriteZero, "the kernel wrote no bytes and gave no reason")
}

/// As [`File::allocate`]; on failure the file has its old length.
pub fn allocate_or_undo(file: &StdFile, len: u64) -> io::Result<Space> {
    let before = file.metadata()?.len();
    if len == 0 {
        return Ok(Space::Reserved);
    }
    let done = match sys::allocate(file, 0, len) {
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => fill(file, before, len).map(|()| Space::Written),
        Ok(()) if is_zfs(file) => fill(file, before, len).map(|()| Space::Written),
        other => other.map(|()| Space::Reserved),
    };
    if done.is_err() && file.metadata()?.len() != before {
        file.set_len(before)?;
    }
    done
}

/// ZFS says that it has reserved space and has not, nor does it wait for direct writes that are under way.
fn is_zfs(file: &StdFile) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|fs| fs.f_type as u32 == 0x2fc1_2fc1)
}

/// For file systems without `fallocate`: the bytes beyond the old end are written. Buffered, through a second
/// description, because the first may be open for direct I/O.
fn fill(file: &StdFile, from: u64, to: u64) -> io::Result<()> {
    let again = std::fs::OpenOptions::new().write(true).open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let zeros = vec![0_u8; 256 << 10];
    let mut at = from;
    while at < to {
        let part = zeros.len().min(usize::try_from(to - at).unwrap_or(usize::MAX));
        again.write_all_at(&zeros[..part], at)?;
        at += part as u64;
    }
    // Delayed allocation could still find the disk full; reserve means now.
    again.sync_all()
}

impl File for HostFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn size(&self) -> io::Result<u64> {
        self.size_and_names().map(|(size, _)| size)
    }

    fn read_blocking(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let mut got = 0;
        while got < buf.len() {
            match self.file.read_at(&mut buf[got..], offset + got as u64) {
                Ok(n) => {
                    got += n;
                    if read_met_end(self.direct, n) {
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
            let end = buf.len().min(done + PIECE_MAX);
            match sys::write_dsync(&self.file, offset + done as u64, &buf[done..end]) {
                Ok(0) => return Err(wrote_nothing()),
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

    fn allocate(&self, len: u64) -> io::Result<Space> {
        allocate_or_undo(&self.file, len)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn await_late_writes(&self) -> Space {
        // All that there is, once more: that changes nothing, behind all direct writes to the file.
        let reserve = |len| match sys::unshare(&self.file, len) {
            Ok(()) => Ok(Space::Reserved),
            Err(_) => self.allocate(len),
        };
        self.size().and_then(reserve).unwrap_or(Space::Written)
    }

    fn zeros_end(&self, offset: u64) -> io::Result<u64> {
        match sys::next_data(&self.file, offset)? {
            Some(data) => Ok(data),
            None => self.size().map(|len| len.max(offset)),
        }
    }

    fn map(&self) -> io::Result<Mapping> {
        Ok(Arc::new(map::whole(&self.file, &self.shortage)?))
    }

    fn place(&self) -> u64 {
        sys::birth_of(&self.file).map_or(0, |birth| xxhash_rust::xxh3::xxh3_64(&birth).max(1))
    }

    fn names(&self) -> u64 {
        // Where that cannot be told, nobody may shorten it.
        self.size_and_names().map_or(u64::MAX, |(_, names)| names)
    }

    fn is_removed(&self) -> bool {
        self.names() == 0
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}
