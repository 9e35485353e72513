//! Marks a directory as used by a process that does not hold its lock.
//!
//! The mark is a shared record lock on the directory, which does not interact with the `flock` of the
//! directory's owner. It ends with the process.

use std::fs::File;
use std::io;
use std::path::Path;

use super::map_lock::lock_command;

pub struct InUse(File);

impl InUse {
    pub fn mark(dir: &Path) -> io::Result<InUse> {
        let dir = File::open(dir)?;
        lock_command(&dir, libc::F_OFD_SETLK, libc::F_RDLCK, 0, 1).map(|_| InUse(dir))
    }

    /// False on a file system without such locks.
    pub fn is_marked(dir: &Path) -> bool {
        let found = File::open(dir).and_then(|dir| lock_command(&dir, libc::F_OFD_GETLK, libc::F_WRLCK, 0, 1));
        found.is_ok_and(|kind| kind != libc::F_UNLCK)
    }
}

impl Drop for InUse {
    /// A forked child may still have the descriptor. It marks the directory itself when it uses it.
    fn drop(&mut self) {
        let _ = lock_command(&self.0, libc::F_OFD_SETLK, libc::F_UNLCK, 0, 1);
    }
}
