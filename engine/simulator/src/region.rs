//! The memory of simulated shared regions. This is the simulator's only unsafe code.
//!
//! The engine holds the only handle to each slot and writes to it without notice. The simulator
//! reads the pages between polls and records changes as versions of the file's blocks. Each epoch
//! has its own memory, so stores by a crashed engine's destructors have no effect.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::NonNull;
use std::sync::Arc;

use corering_runtime::{BLOCK, SharedRegion};

use super::disk::Ino;
use super::disk::inode::Inode;

pub(super) struct RegionMemory {
    ptr: NonNull<u8>,
    len: usize,
}

// SAFETY: this value owns the memory, which is not tied to a thread.
unsafe impl Send for RegionMemory {}
// SAFETY: `&RegionMemory` only reads, and only in the simulation's thread between polls, where no
// slot is being written.
unsafe impl Sync for RegionMemory {}

fn layout(len: usize) -> Layout {
    Layout::from_size_align(len, BLOCK).expect("a region is smaller than isize::MAX")
}

impl RegionMemory {
    /// Allocates whole blocks, initialised with the file's data from block `first`.
    fn load(inode: &Inode, first: usize, len: usize) -> RegionMemory {
        let len = len.max(1).next_multiple_of(BLOCK);
        // SAFETY: the layout has a size above zero.
        let ptr = unsafe { alloc_zeroed(layout(len)) };
        let Some(ptr) = NonNull::new(ptr) else { handle_alloc_error(layout(len)) };
        let memory = RegionMemory { ptr, len };
        for block in 0..len / BLOCK {
            // SAFETY: the block is inside the allocation, which is not shared yet.
            let page = unsafe { std::slice::from_raw_parts_mut(ptr.as_ptr().add(block * BLOCK), BLOCK) };
            page.copy_from_slice(inode.page(first + block));
        }
        memory
    }

    fn page(&self, block: usize) -> &[u8; BLOCK] {
        assert!(block < self.len / BLOCK);
        // SAFETY: inside the allocation and initialised. There is no concurrent write (see `Sync`).
        unsafe { self.ptr.add(block * BLOCK).cast::<[u8; BLOCK]>().as_ref() }
    }
}

impl Drop for RegionMemory {
    fn drop(&mut self) {
        // SAFETY: allocated in `load` with this layout, and freed only here.
        unsafe { dealloc(self.ptr.as_ptr(), layout(self.len)) };
    }
}

/// A currently mapped region.
pub(super) struct LiveRegion {
    pub ino: Ino,
    /// The file block at which the region starts.
    first: usize,
    memory: Arc<RegionMemory>,
}

impl LiveRegion {
    /// Maps the file. Returns the simulator's view and the engine's region.
    pub fn map(ino: Ino, inode: &Inode, first: usize, len: usize) -> (LiveRegion, Arc<SharedRegion>) {
        let memory = Arc::new(RegionMemory::load(inode, first, len));
        let keep = Box::new(Arc::clone(&memory));
        // SAFETY: the memory is aligned to BLOCK and lives as long as `keep`; the simulation only
        // reads it.
        let region = unsafe { SharedRegion::from_raw(memory.ptr, memory.len, keep) };
        (LiveRegion { ino, first, memory }, Arc::new(region))
    }

    /// The first file block after the region.
    pub fn end(&self) -> usize {
        self.first + self.memory.len / BLOCK
    }

    /// Whether the engine has dropped the region.
    pub fn is_unmapped(&self) -> bool {
        Arc::strong_count(&self.memory) == 1
    }

    /// The blocks that differ from the file's recorded contents.
    pub fn changes<'a>(&'a self, inode: &'a Inode) -> impl Iterator<Item = (usize, &'a [u8; BLOCK])> {
        let blocks = (0..self.memory.len / BLOCK).map(|block| (self.first + block, self.memory.page(block)));
        blocks.filter(|(block, page)| inode.page(*block) != *page)
    }
}
