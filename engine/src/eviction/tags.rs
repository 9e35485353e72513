//! Finds a tag in a bucket of the access table. It takes no branch for each way, because one would
//! be mispredicted for every other key.

#![allow(unsafe_code)]

use std::sync::atomic::AtomicU32;

/// Returns the index of the first of the tags that equals `tag`, or 4.
#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline(always)]
pub(super) fn position(tags: &[AtomicU32; 4], tag: u32) -> usize {
    use std::arch::x86_64::{_mm_castsi128_ps, _mm_cmpeq_epi32, _mm_movemask_ps, _mm_set1_epi32};
    // SAFETY: every x86-64 has SSE2. The instruction reads only `tags`, like four relaxed loads.
    let equal = unsafe {
        let loaded;
        std::arch::asm!("movdqu {}, [{}]", out(xmm_reg) loaded, in(reg) tags, options(readonly, nostack, preserves_flags));
        _mm_movemask_ps(_mm_castsi128_ps(_mm_cmpeq_epi32(loaded, _mm_set1_epi32(tag as i32))))
    };
    (equal | 1 << 4).trailing_zeros() as usize
}

#[cfg(not(all(target_arch = "x86_64", not(miri))))]
#[inline(always)]
pub(super) fn position(tags: &[AtomicU32; 4], tag: u32) -> usize {
    let is_equal = |way: usize| tags[way].load(std::sync::atomic::Ordering::Relaxed) == tag;
    (0..4).rfold(4, |found, way| std::hint::select_unpredictable(is_equal(way), way, found))
}
