//! Memory that outlives the process: a shared mapping of a file whose every block is on disk already.
//!
//! Guards: a store into the region cannot end the process by SIGBUS, because the file system has nothing left to do for it that may fail.
//! That is so where a file's blocks, written when it was made, are written again in place. Other file systems take new blocks for what
//! is written again (btrfs, ZFS; XFS after a copy that shares them), refuse the store once they have shut down (XFS), or have no shared
//! mappings (some of FUSE, 9p). There it is ordinary memory, which says so ([`SharedRegion::outlives_process`]).
//! Crash of the process leaves every store; crash of the machine leaves any of its pages, old or new.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::ptr::NonNull;
use std::sync::Arc;

use memmap2::{MmapMut, MmapOptions};

use super::file::allocate_or_undo;
use crate::{BLOCK, SharedRegion};

/// File systems that write blocks again in place: ext2 to ext4, and memory.
const IN_PLACE: [u32; 2] = [0xef53, 0x0102_1994];

/// Whether stores into a mapped file of the file system with this directory cannot fail.
pub fn stores_always_succeed(dir: &impl AsFd) -> bool {
    rustix::fs::fstatfs(dir).is_ok_and(|fs| IN_PLACE.contains(&(fs.f_type as u32)))
}

fn check_len(len: usize) -> io::Result<()> {
    if len == 0 || !len.is_multiple_of(BLOCK) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a shared region is a multiple of 4096 bytes long"));
    }
    Ok(())
}

/// A region of ordinary memory.
pub fn in_memory(len: usize) -> io::Result<Arc<SharedRegion>> {
    check_len(len)?;
    Ok(Arc::new(of_map(MmapOptions::new().len(len).map_anon()?)?.of_this_process()))
}

fn of_map(mut map: MmapMut) -> io::Result<SharedRegion> {
    let base = NonNull::new(map.as_mut_ptr()).ok_or_else(|| io::Error::other("a mapping at address zero"))?;
    let len = map.len();
    // SAFETY: a mapping starts on a page and lives as long as `map`, which is kept; only slots write there.
    Ok(unsafe { SharedRegion::from_raw(base, len, Box::new(map)) })
}

pub fn open(from: u64, len: usize, open_file: impl FnOnce() -> io::Result<File>) -> io::Result<Arc<SharedRegion>> {
    check_len(len)?;
    let file = open_file()?;
    let before = file.metadata()?.len();
    // Also for a file that is long enough: a copy made by a tool may have holes.
    allocate_or_undo(&file, from + len as u64)?;
    write_zeros(&file, before, from + len as u64)?;
    // SAFETY: the file belongs to this database alone (its directory is locked), and nobody shortens it.
    let map: MmapMut = unsafe { MmapOptions::new().offset(from).len(len).map_mut(&file) }?;
    Ok(Arc::new(of_map(map)?))
}

/// Blocks that were only reserved still cost the file system metadata at their first writeback; zeros written once
/// leave nothing to be found out later.
fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0_u8; 256 << 10];
    let mut at = from;
    while at < to {
        let part = zeros.len().min(usize::try_from(to - at).unwrap_or(usize::MAX));
        file.write_all_at(&zeros[..part], at)?;
        at += part as u64;
    }
    if from < to { file.sync_all() } else { Ok(()) }
}
