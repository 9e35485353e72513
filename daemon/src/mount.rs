//! Identifies the mount of a file system. Unsynced writes outlive their process, but not their mount.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, major, minor, statx};

/// `STATX_MNT_ID_UNIQUE`, since Linux 6.8. Older kernels give an id that a later mount may reuse.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// A number that changes when the file system of `dir` is unmounted and mounted again. Zero if it is unknown.
pub fn id(dir: &Path) -> u64 {
    let Ok(device) = fs::metadata(dir).map(|found| found.dev()) else { return 0 };
    // A mount id also changes with the mount namespace, and so at each start of a container or a systemd unit.
    let mount_id = || statx(CWD, dir, AtFlags::empty(), UNIQUE_MOUNT_ID).map_or(0, |found| found.stx_mnt_id);
    sysfs_inode(device).unwrap_or_else(mount_id)
}

/// These drivers create a new directory in sysfs whenever they load a file system.
fn sysfs_inode(device: u64) -> Option<u64> {
    let link = fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
    let name = link.file_name()?;
    let find = |driver| fs::metadata(Path::new("/sys/fs").join(driver).join(name)).ok();
    ["ext4", "xfs", "f2fs"].into_iter().find_map(find).map(|found| found.ino())
}
