//! I/O buffers: aligned for direct I/O, and owned by an operation until it completes.
//!
//! Guards: an [`IoBuf`] is moved into its operation, so it cannot be freed or modified while the
//! kernel uses it.
//! The unsafe code is confined to this file: one allocation, and region slots that each have a
//! single handle.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{BLOCK, File};

/// Zero-initialised heap memory aligned to [`BLOCK`].
pub struct AlignedBuf {
    ptr: NonNull<u8>,
    len: usize,
}

// SAFETY: the buffer exclusively owns its allocation, which is not tied to a thread.
unsafe impl Send for AlignedBuf {}
// SAFETY: `&AlignedBuf` gives only `&[u8]`.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// A buffer of this length asks for one huge page. A disk transfers that as a single segment
    /// instead of 512.
    pub const HUGE_PAGE_LEN: usize = 2 << 20;

    /// `len` zeroed bytes, rounded up to a multiple of [`BLOCK`].
    pub fn zeroed(len: usize) -> AlignedBuf {
        let len = len.max(1).next_multiple_of(BLOCK);
        let layout = AlignedBuf::layout(len);
        // SAFETY: `layout` has a size above zero.
        let ptr = unsafe { alloc(layout) };
        let Some(ptr) = NonNull::new(ptr) else { handle_alloc_error(layout) };
        if len == AlignedBuf::HUGE_PAGE_LEN && !cfg!(miri) {
            // SAFETY: the range is the new allocation. The advice changes no byte, and may fail.
            unsafe { libc::madvise(ptr.as_ptr().cast(), len, libc::MADV_HUGEPAGE) };
        }
        // SAFETY: the allocation has `len` bytes.
        unsafe { ptr.write_bytes(0, len) };
        AlignedBuf { ptr, len }
    }

    fn layout(len: usize) -> Layout {
        let align = if len == AlignedBuf::HUGE_PAGE_LEN { len } else { BLOCK };
        Layout::from_size_align(len, align).expect("a buffer is smaller than isize::MAX")
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        let layout = AlignedBuf::layout(self.len);
        // SAFETY: allocated in `zeroed` with this layout, freed once, here.
        unsafe { dealloc(self.ptr.as_ptr(), layout) };
    }
}

impl std::ops::Deref for AlignedBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `len` initialised bytes (zeroed) owned by self.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.len) }
    }
}

impl std::ops::DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `deref`, and `&mut self` makes it the only access.
        unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.len) }
    }
}

/// Memory that outlives the process, divided into equal slots. Created by `Fs::shared_region`.
pub struct SharedRegion {
    base: NonNull<u8>,
    len: usize,
    /// Nonzero once the slots have been handed out.
    taken: AtomicU64,
    outlives_process: bool,
    /// The file to which process-local memory can be copied, and the region's offset in it.
    backing: Option<(Arc<dyn File>, u64)>,
    /// Keeps the memory mapped (or allocated) as long as the region or one of its slots lives.
    _keep: Box<dyn std::any::Any + Send + Sync>,
}

// SAFETY: the region itself gives no access to its bytes; each slot is handed out once (`taken`).
unsafe impl Send for SharedRegion {}
// SAFETY: as above; `taken` is atomic.
unsafe impl Sync for SharedRegion {}

impl SharedRegion {
    /// # Safety
    /// `base` is aligned to [`BLOCK`] and valid for reads and writes of `len` bytes while `keep`
    /// lives. Nothing else writes to it while slots are in use.
    pub unsafe fn from_raw(base: NonNull<u8>, len: usize, keep: Box<dyn std::any::Any + Send + Sync>) -> SharedRegion {
        assert_eq!(base.as_ptr() as usize % BLOCK, 0, "a region is aligned");
        SharedRegion { base, len, taken: AtomicU64::new(0), outlives_process: true, backing: None, _keep: keep }
    }

    /// Allocates a region in process-private memory.
    pub fn in_memory(len: usize) -> Arc<SharedRegion> {
        let buf = AlignedBuf::zeroed(len);
        let (base, len) = (buf.ptr, buf.len);
        // SAFETY: the buffer is aligned and `len` bytes long. The region owns it exclusively and
        // keeps it alive.
        let region = unsafe { SharedRegion::from_raw(base, len, Box::new(buf)) };
        Arc::new(region.into_process_local())
    }

    /// Marks the region as lost when the process exits.
    pub fn into_process_local(self) -> SharedRegion {
        SharedRegion { outlives_process: false, ..self }
    }

    /// Lets [`SlotBuf::write_through`] copy the region to `file`, from offset `from` on.
    pub fn backed_by(self, file: Arc<dyn File>, from: u64) -> SharedRegion {
        SharedRegion { backing: Some((file, from)), ..self }
    }

    /// Whether stored data survives a process kill. If not, only data written to a file does.
    pub fn outlives_process(&self) -> bool {
        self.outlives_process
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Divides the region into `count` slots and returns them all. Panics if they were already
    /// taken.
    pub fn take_slots(self: &Arc<Self>, count: usize) -> Vec<SlotBuf> {
        let slot_len = self.len / count / BLOCK * BLOCK;
        assert!(count > 0 && slot_len > 0, "a region of {} bytes cannot hold {count} slots", self.len);
        let before = self.taken.swap(1, Ordering::AcqRel);
        assert_eq!(before, 0, "the slots of a region are handed out once");
        (0..count)
            .map(|i| {
                // SAFETY: `i * slot_len < len`, so the pointer stays inside the region.
                let ptr = unsafe { self.base.add(i * slot_len) };
                SlotBuf { ptr, len: slot_len, region: Arc::clone(self) }
            })
            .collect()
    }
}

/// One slot of a [`SharedRegion`]; the only handle to its bytes.
pub struct SlotBuf {
    ptr: NonNull<u8>,
    len: usize,
    region: Arc<SharedRegion>,
}

// SAFETY: slots do not overlap and each exists once, so moving one moves the only access to its
// bytes.
unsafe impl Send for SlotBuf {}
// SAFETY: `&SlotBuf` gives only `&[u8]`.
unsafe impl Sync for SlotBuf {}

impl SlotBuf {
    pub fn region(&self) -> &Arc<SharedRegion> {
        &self.region
    }

    /// Copies these bytes of the slot to the region's file with a buffered write, after which they
    /// survive a process kill. Returns false if the region has no file or the write failed.
    pub fn write_through(&self, range: Range<usize>) -> bool {
        let Some((file, from)) = &self.region.backing else { return false };
        let at = self.ptr.as_ptr().addr() - self.region.base.as_ptr().addr() + range.start;
        file.write_blocking(from + at as u64, &self[range]).is_ok()
    }
}

impl std::ops::Deref for SlotBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: inside the region (see `take_slots`), initialised (file or zeroed memory), and
        // only this handle writes it.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.len) }
    }
}

impl std::ops::DerefMut for SlotBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as for `deref`, and `&mut self` makes it the only access.
        unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.len) }
    }
}

/// Where the bytes of an [`IoBuf`] live.
pub enum Backing {
    Heap(AlignedBuf),
    Slot(SlotBuf),
}

/// A buffer owned by an I/O operation, which transfers `len` bytes of the backing starting at
/// `from`.
pub struct IoBuf {
    backing: Backing,
    from: usize,
    len: usize,
}

impl IoBuf {
    pub fn heap(buf: AlignedBuf, len: usize) -> IoBuf {
        assert!(len <= buf.len());
        IoBuf { backing: Backing::Heap(buf), from: 0, len }
    }

    pub fn slot(buf: SlotBuf, from: usize, len: usize) -> IoBuf {
        assert!(from + len <= buf.len() && from.is_multiple_of(BLOCK));
        IoBuf { backing: Backing::Slot(buf), from, len }
    }

    pub fn into_backing(self) -> Backing {
        self.backing
    }

    /// Returns the heap buffer. Panics for a slot.
    pub fn into_heap(self) -> AlignedBuf {
        match self.backing {
            Backing::Heap(buf) => buf,
            Backing::Slot(_) => panic!("a slot is not heap memory"),
        }
    }
}

impl std::ops::Deref for IoBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match &self.backing {
            Backing::Heap(buf) => &buf[self.from..self.from + self.len],
            Backing::Slot(buf) => &buf[self.from..self.from + self.len],
        }
    }
}

impl std::ops::DerefMut for IoBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.backing {
            Backing::Heap(buf) => &mut buf[self.from..self.from + self.len],
            Backing::Slot(buf) => &mut buf[self.from..self.from + self.len],
        }
    }
}

impl std::fmt::Debug for IoBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "IoBuf({} bytes)", self.len)
    }
}
