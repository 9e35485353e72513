//! Memory that outlives the process: a shared mapping of a file whose blocks are all allocated on
//! disk.
//!
//! Guards: a store into the region cannot raise SIGBUS, because it needs no file system work that
//! can fail. This holds where the blocks, written at creation, are overwritten in place. Other file
//! systems allocate new blocks on overwrite (btrfs, ZFS, XFS after a reflink copy), reject stores
//! after a shutdown (XFS), or lack shared mappings (some FUSE file systems, 9p). There the region
//! is ordinary memory, as [`SharedRegion::outlives_process`] reports, and its owner copies it to the
//! file with buffered writes.
//! Crash leaves: every store after a process crash; the old or new version of each page after a
//! machine crash.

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

/// File systems that overwrite blocks in place: ext2 to ext4, and tmpfs.
const IN_PLACE: [u32; 2] = [0xef53, 0x0102_1994];

/// Whether stores into a mapped file cannot fail on this directory's file system.
pub fn stores_always_succeed(dir: &impl AsFd) -> bool {
    rustix::fs::fstatfs(dir).is_ok_and(|fs| IN_PLACE.contains(&(fs.f_type as u32)))
}

fn check_len(len: usize) -> io::Result<()> {
    if len == 0 || !len.is_multiple_of(BLOCK) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the length of a shared region must be a multiple of 4096 bytes",
        ));
    }
    Ok(())
}

/// A region of ordinary memory that can be written through to `file`, unless that lacks the space.
pub fn in_memory(from: u64, len: usize, file: io::Result<Arc<dyn crate::File>>) -> io::Result<Arc<SharedRegion>> {
    check_len(len)?;
    let region = region_from_map(MmapOptions::new().len(len).map_anon()?)?.into_process_local();
    let prepare = |file: Arc<dyn crate::File>| {
        // The odd length marks a file that lacks what was not written through.
        file.set_len(file.size()?.max(from + len as u64) | 1)?;
        file.allocate(from + len as u64).map(|_| file)
    };
    Ok(Arc::new(match file.and_then(prepare) {
        Ok(file) => region.backed_by(file, from),
        Err(_) => region,
    }))
}

fn region_from_map(mut map: MmapMut) -> io::Result<SharedRegion> {
    let base = NonNull::new(map.as_mut_ptr()).ok_or_else(|| io::Error::other("a mapping at address zero"))?;
    let len = map.len();
    // SAFETY: a mapping is page-aligned and lives as long as `map`, which the region keeps. Only
    // slots write to it.
    Ok(unsafe { SharedRegion::from_raw(base, len, Box::new(map)) })
}

pub fn open(from: u64, len: usize, open_file: impl FnOnce() -> io::Result<File>) -> io::Result<Arc<SharedRegion>> {
    check_len(len)?;
    let file = open_file()?;
    let before = file.metadata()?.len();
    // Allocate even if the file is long enough: a copy made by a tool may have holes.
    allocate_or_undo(&file, from + len as u64)?;
    write_zeros(&file, before, from + len as u64)?;
    // SAFETY: the file belongs exclusively to this database (its directory is locked) and is never
    // truncated.
    let map: MmapMut = unsafe { MmapOptions::new().offset(from).len(len).map_mut(&file) }?;
    Ok(Arc::new(region_from_map(map)?))
}

/// Reserved blocks still need a metadata update at their first writeback. Writing zeros once leaves
/// nothing that can fail later.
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
