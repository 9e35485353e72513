//! Identifies a file and its mount. Unsynced writes outlive their process, but neither of these.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use rustix::fs::{AtFlags, CWD, StatxFlags, major, minor, statx};

/// `STATX_MNT_ID_UNIQUE`, since Linux 6.8. Older kernels give an id that a later mount may reuse.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// A number that changes when `file` is replaced, or its file system is mounted anew. Zero if it is unknown.
pub fn id(file: &Path) -> u64 {
    let Ok(found) = fs::metadata(file) else { return 0 };
    let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    // A mount id also changes with the mount namespace, and so at each start of a container or a systemd unit.
    let mount_id = || statx(CWD, file, AtFlags::empty(), UNIQUE_MOUNT_ID).map_or(0, |found| found.stx_mnt_id);
    sysfs_inode(found.dev()).unwrap_or_else(mount_id) ^ found.ino().rotate_left(32) ^ created.as_nanos() as u64
}

/// These drivers create a new directory in sysfs whenever they load a file system.
fn sysfs_inode(device: u64) -> Option<u64> {
    let link = fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
    let name = link.file_name()?;
    let find = |driver| fs::metadata(Path::new("/sys/fs").join(driver).join(name)).ok();
    ["ext4", "xfs", "f2fs"].into_iter().find_map(find).map(|found| found.ino())
}
