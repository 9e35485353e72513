//! The owner of files that root creates in another user's directory.
//!
//! Guards: after root has opened, backed up or restored a database, its owner can still open it.
//! Ownership is changed only through descriptors of newly created files, never by path, so a
//! symlink in the directory cannot redirect the change.

use std::os::fd::AsFd;
use std::os::unix::fs::fchown;

use corering_base::layout::LOCK_FILE;
use rustix::fs::{AtFlags, fstat, statat};
use rustix::process::geteuid;

#[derive(Clone, Copy)]
pub struct Owner {
    uid: u32,
    gid: u32,
}

impl Owner {
    /// The user for whom root acts in `dir`: the directory's owner or, in a directory of root, that
    /// of its lock file. `None` if the process is not root, or both belong to root.
    pub fn for_dir(dir: &impl AsFd) -> Option<Owner> {
        if !geteuid().is_root() {
            return None;
        }
        let candidates = [fstat(dir), statat(dir, LOCK_FILE, AtFlags::SYMLINK_NOFOLLOW)];
        let found = candidates.into_iter().flatten().find(|found| found.st_uid != 0)?;
        Some(Owner { uid: found.st_uid, gid: found.st_gid })
    }

    /// Gives a new file or directory to this user.
    pub fn chown(self, file: &impl AsFd) {
        // Some file systems have no owners, and some map root to another user. The file is usable
        // by this process either way.
        if let Err(error) = fchown(file, Some(self.uid), Some(self.gid)) {
            tracing::warn!(uid = self.uid, %error, "cannot give a new file to the owner of its directory");
        }
    }

    pub fn owns(self, file: &impl AsFd) -> bool {
        fstat(file).is_ok_and(|found| found.st_uid == self.uid)
    }
}
