//! CPU cache prefetch hints, which overlap memory latency with work.
//!
//! Guards: nothing. A prefetch affects only timing.

#![allow(unsafe_code)]

/// Size of a cache line in bytes.
pub const CACHE_LINE: usize = 64;
/// Prefetch distance for sequential writes, in bytes. A store that misses the cache delays all
/// later stores, and any load of those.
const PREFETCH_DISTANCE: usize = 512;

/// Prefetches the cache line at `ptr`, which may be any address.
#[inline]
pub fn prefetch(ptr: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch reads nothing that the program could see, and cannot fault.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(ptr.cast());
    }
    #[cfg(any(not(target_arch = "x86_64"), miri))]
    let _ = ptr;
}

/// Prefetches `lines` cache lines starting at `ptr`.
#[inline]
pub fn prefetch_lines(ptr: *const u8, lines: usize) {
    for line in 0..lines {
        prefetch(ptr.wrapping_add(line * CACHE_LINE));
    }
}

/// Prefetches ahead of a sequential writer that is about to write `len` bytes at `next`.
#[inline]
pub fn prefetch_ahead(next: *const u8, len: usize) {
    let from = next.wrapping_add(PREFETCH_DISTANCE);
    // A long write brings in its own cache lines soon enough.
    for at in (0..len.min(PREFETCH_DISTANCE)).step_by(CACHE_LINE) {
        prefetch(from.wrapping_add(at));
    }
}
