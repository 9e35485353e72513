//! Marks files as mapped, so that no other open of the database truncates them.
//!
//! Guards: a mapping may outlive its database's directory lock, in a pinned value or a forked
//! child. Truncating its file would raise SIGBUS there.
//!
//! The mark is a shared lock on one byte, at an offset that identifies the directory handle. The
//! lock belongs to the open file description, which a mapping keeps alive. It therefore ends with
//! the last copy of the mapping in any process.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::sys;

/// The offset that one directory handle locks. Never zero.
#[derive(Clone, Copy)]
pub struct MapTag(i64);

impl MapTag {
    pub fn random() -> io::Result<MapTag> {
        Ok(MapTag((sys::random_u64()? >> 34) as i64 + 1))
    }

    /// Marks the file. On a file system without locks, [`MapTag::has_other_marks`] is always true.
    pub fn mark(self, file: &File) {
        let _ = lock_command(file, libc::F_OFD_SETLK, libc::F_RDLCK, self.0, 1);
    }

    /// Whether the file may be mapped through another directory handle.
    pub fn has_other_marks(self, file: &File) -> bool {
        // A length of zero extends to the largest offset.
        [(0, self.0), (self.0 + 1, 0)].into_iter().any(|(start, len)| {
            let found = lock_command(file, libc::F_OFD_GETLK, libc::F_WRLCK, start, len);
            !found.is_ok_and(|kind| kind == libc::F_UNLCK)
        })
    }
}

/// Returns the lock type that the kernel left in the request.
pub(super) fn lock_command(file: &File, command: i32, kind: i32, start: i64, len: i64) -> io::Result<i32> {
    let mut lock =
        libc::flock { l_type: kind as i16, l_whence: libc::SEEK_SET as i16, l_start: start, l_len: len, l_pid: 0 };
    // SAFETY: both commands take a pointer to a `flock`, which is valid during the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        0 => Ok(lock.l_type.into()),
        _ => Err(io::Error::last_os_error()),
    }
}
