//! Asks memory for what is needed soon, so that waiting for it and working go on side by side.
//!
//! Guards: nothing; it changes only when something is there.

#![allow(unsafe_code)]

/// Bytes that memory brings together.
pub const CACHE_LINE: usize = 64;
/// Where something is written piece after piece, memory is asked for what lies so far ahead. What is stored to a place that memory has not brought
/// holds up all later stores, and whoever reads one of these.
const AHEAD: usize = 512;

/// Starts a read of the cache line at `ptr`, wherever that is.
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

/// As [`prefetch`], for so many lines from `ptr` on.
#[inline]
pub fn prefetch_lines(ptr: *const u8, lines: usize) {
    for line in 0..lines {
        prefetch(ptr.wrapping_add(line * CACHE_LINE));
    }
}

/// The next `len` bytes from `next` on are about to be written, as were those before: asks for as many further on.
#[inline]
pub fn prefetch_ahead(next: *const u8, len: usize) {
    let from = next.wrapping_add(AHEAD);
    // A long piece brings its own lines soon enough.
    for at in (0..len.min(AHEAD)).step_by(CACHE_LINE) {
        prefetch(from.wrapping_add(at));
    }
}
