//! The arena of one memtable: a bump allocator over chunks that are all freed with the memtable.
//!
//! Guards: an allocation never moves while the arena lives. A reader on any thread that keeps the
//! arena alive needs no other protection for its pointers.
//! Does not: know what is stored in it (`node.rs`, `hash_index.rs`).
//!
//! Large chunks of dropped memtables are reused by the shard's next memtables ([`ChunkPool`]). The
//! kernel zeroes fresh memory, which took a third of a writer's time, and in a virtual machine it
//! may first have to get the memory from the host.

#![allow(unsafe_code)]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use corering_base::event::Event;
use corering_base::prefetch::prefetch_ahead;

/// Alignment of every allocation.
pub const ALIGN: usize = 8;
/// Chunk sizes double from `CHUNK_LEN_MIN` to `CHUNK_LEN_SMALL`, then jump to `CHUNK_LEN_MAX`.
/// Small memtables (tests, many shards) therefore stay small.
const CHUNK_LEN_MIN: usize = 16 << 10;
const CHUNK_LEN_SMALL: usize = 1 << 20;
const CHUNK_LEN_MAX: usize = 4 << 20;
/// Larger chunks request huge pages, on which a dependent cache miss costs half as much.
const HUGE_PAGE: usize = 2 << 20;
const PAGE: usize = 4096;
/// Regular chunks of this size or more are mapped. The heap of the thread that happened to allocate
/// one would keep its memory after the flush.
const MAPPED_LEN_MIN: usize = 128 << 10;
/// Number of largest-size chunks preallocated while memtables fill. Every other size that is not
/// small gets one.
const PREALLOCATED_CHUNKS: usize = 2;
/// Pointers carry a tag above these bits (`hash_index.rs`).
pub const ADDRESS_BITS: u32 = 48;

const _: () = assert!(usize::BITS == 64);

/// One allocation, aligned to a cache line at least.
pub(super) struct Chunk {
    ptr: NonNull<u8>,
    layout: Layout,
    mapped: bool,
    /// The memory has not been written yet.
    zeroed: bool,
}

// SAFETY: a chunk owns its memory; it is only freed through it.
unsafe impl Send for Chunk {}

impl Chunk {
    #[inline(always)]
    pub fn ptr(&self) -> NonNull<u8> {
        self.ptr
    }

    pub fn zeroed(len: usize) -> Chunk {
        let mapped = len >= MAPPED_LEN_MIN && (len >= HUGE_PAGE || len.is_power_of_two()) && !cfg!(miri);
        let (len, align) = if mapped && len >= HUGE_PAGE { (len.next_multiple_of(PAGE), HUGE_PAGE) } else { (len, 64) };
        let layout = Layout::from_size_align(len, align).expect("an arena's chunk is smaller than isize::MAX");
        let ptr = if mapped {
            map_aligned(layout)
        } else {
            // SAFETY: chunks are never empty.
            unsafe { alloc_zeroed(layout) }
        };
        let Some(ptr) = NonNull::new(ptr) else { handle_alloc_error(layout) };
        assert!((ptr.as_ptr().addr() + len) >> ADDRESS_BITS == 0, "addresses have {ADDRESS_BITS} bits");
        Chunk { ptr, layout, mapped, zeroed: true }
    }

    /// Faults in every page of a fresh chunk.
    fn prefault(&self) {
        for at in (0..self.layout.size()).step_by(PAGE) {
            // SAFETY: the address is inside the chunk, which is not shared yet; the byte is already
            // zero.
            unsafe { self.ptr.as_ptr().add(at).write_volatile(0) };
        }
    }
}

/// Maps zeroed memory with this layout. Returns null when out of memory.
fn map_aligned(layout: Layout) -> *mut u8 {
    let is_huge = layout.align() == HUGE_PAGE;
    let mapped_len = layout.size() + if is_huge { HUGE_PAGE } else { 0 };
    // SAFETY: a new private mapping, which aliases nothing.
    let base = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            mapped_len,
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
            -1,
            0,
        )
    };
    if base == libc::MAP_FAILED {
        return std::ptr::null_mut();
    }
    if !is_huge {
        return base.cast();
    }
    let front = base.addr().next_multiple_of(layout.align()) - base.addr();
    let ptr = base.wrapping_byte_add(front);
    let back = mapped_len - front - layout.size();
    // SAFETY: both ends are inside the mapping made above and outside the returned range; they and
    // `ptr` are page-aligned. `madvise` changes no content. If a call fails, memory is wasted but
    // stays valid.
    unsafe {
        if front > 0 {
            libc::munmap(base, front);
        }
        if back > 0 {
            libc::munmap(ptr.wrapping_byte_add(layout.size()), back);
        }
        libc::madvise(ptr, layout.size(), libc::MADV_HUGEPAGE);
    }
    ptr.cast()
}

impl Drop for Chunk {
    fn drop(&mut self) {
        if self.mapped {
            // SAFETY: mapped with this length in `map_aligned`, unmapped once, here.
            unsafe { libc::munmap(self.ptr.as_ptr().cast(), self.layout.size()) };
        } else {
            // SAFETY: allocated with this layout in `zeroed`, freed once, here.
            unsafe { dealloc(self.ptr.as_ptr(), self.layout) };
        }
    }
}

/// A pool of large chunks for reuse, limited to `bytes_max` bytes.
#[derive(Default)]
pub struct ChunkPool {
    state: Mutex<PoolState>,
    bytes_max: usize,
    /// Set when a chunk should be preallocated.
    refill_needed: Event,
}

#[derive(Default)]
struct PoolState {
    chunks: Vec<Chunk>,
    /// A large chunk was requested or announced since the last `release_one`. An idle pool keeps no
    /// chunks.
    busy: bool,
    /// The lengths of those chunks, except dedicated chunks of large values.
    lens: Vec<usize>,
}

impl PoolState {
    fn bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.layout.size()).sum()
    }
}

impl ChunkPool {
    pub fn new(bytes_max: u64) -> ChunkPool {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        ChunkPool { state: Mutex::default(), bytes_max, refill_needed: Event::default() }
    }

    /// Takes a pooled chunk of this length, if there is one.
    fn take(&self, len: usize) -> Option<Chunk> {
        let mut state = lock(&self.state);
        let at = state.chunks.iter().rposition(|chunk| chunk.layout.size() == len);
        let chunk = at.map(|at| state.chunks.swap_remove(at));
        self.record_demand(&mut state, len);
        chunk
    }

    /// The length of a memtable's chunks once they stop doubling. A memtable leaves part of its
    /// last chunk unused, so a chunk is at most a quarter of a small memtable. The pool holds four
    /// memtables' worth.
    fn chunk_len_max(&self) -> usize {
        match self.bytes_max / 16 {
            0 => CHUNK_LEN_MAX,
            quarter => (1 << quarter.ilog2()).clamp(CHUNK_LEN_SMALL, CHUNK_LEN_MAX),
        }
    }

    /// Announces that a chunk of this length will be requested soon.
    pub fn announce(&self, len: usize) {
        self.record_demand(&mut lock(&self.state), len);
    }

    /// Records demand for chunks of this length. Large values get dedicated chunks of arbitrary
    /// length, which are not preallocated.
    fn record_demand(&self, state: &mut PoolState, len: usize) {
        if len < CHUNK_LEN_SMALL {
            return;
        }
        state.busy = true;
        if len.is_power_of_two() && !state.lens.contains(&len) {
            state.lens.push(len);
        }
        if self.missing_len(state).is_some() {
            self.refill_needed.set();
        }
    }

    /// Waits until filling memtables will soon need new memory; see [`ChunkPool::preallocate`].
    pub async fn wait_for_demand(&self) {
        self.refill_needed.wait().await;
    }

    /// Allocates and prefaults the next chunk, so that no write waits for the kernel or the
    /// hypervisor to supply memory. Takes milliseconds. Returns false if no chunk was needed.
    pub fn preallocate(&self) -> bool {
        let missing = self.missing_len(&lock(&self.state));
        let Some(len) = missing else { return false };
        let chunk = Chunk::zeroed(len);
        chunk.prefault();
        let mut state = lock(&self.state);
        // The pool may have become idle in the meantime.
        if state.busy {
            state.chunks.push(chunk);
        }
        true
    }

    /// The length of a chunk that memtables will soon need and the pool lacks. Lengths that would
    /// exceed the pool's limit are skipped.
    fn missing_len(&self, state: &PoolState) -> Option<usize> {
        let budget = self.bytes_max.saturating_sub(state.bytes());
        state.lens.iter().copied().find(|&len| {
            let ready = state.chunks.iter().filter(|chunk| chunk.layout.size() == len).count();
            let wanted = if len == CHUNK_LEN_MAX { PREALLOCATED_CHUNKS } else { 1 };
            ready < wanted && len <= budget
        })
    }

    /// Whether the pool may hold or accept chunks.
    pub fn is_busy(&self) -> bool {
        lock(&self.state).busy
    }

    /// Makes the pool idle until the next request, and frees one chunk, which is slow. Returns
    /// whether there was a chunk to free.
    pub fn release_one(&self) -> bool {
        let mut state = lock(&self.state);
        state.busy = false;
        state.lens.clear();
        let chunk = state.chunks.pop();
        drop(state);
        chunk.is_some()
    }

    fn recycle(&self, mut chunk: Chunk) {
        let mut state = lock(&self.state);
        let (len, bytes) = (chunk.layout.size(), state.bytes());
        // The length of a large value's chunk may never be requested again.
        let bytes_max = if len.is_power_of_two() { self.bytes_max } else { self.bytes_max / 4 * 3 };
        if len >= CHUNK_LEN_SMALL && state.busy && bytes + len <= bytes_max {
            chunk.zeroed = false;
            state.chunks.push(chunk);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Owns the chunks. Shared by the writer, which adds to them, and readers, which keep them alive.
#[derive(Default)]
pub struct Arena {
    chunks: Mutex<Vec<Chunk>>,
    used: AtomicU64,
    pool: Arc<ChunkPool>,
}

impl Arena {
    pub fn new(pool: Arc<ChunkPool>) -> Arena {
        Arena { chunks: Mutex::default(), used: AtomicU64::new(0), pool }
    }

    pub fn pool(&self) -> &Arc<ChunkPool> {
        &self.pool
    }

    /// Bytes allocated.
    #[inline]
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Adds a chunk. Returns its address and whether it is zeroed.
    fn add_chunk(&self, len: usize) -> (NonNull<u8>, bool) {
        let chunk = self.pool.take(len).unwrap_or_else(|| Chunk::zeroed(len));
        let (ptr, zeroed) = (chunk.ptr, chunk.zeroed);
        lock(&self.chunks).push(chunk);
        (ptr, zeroed)
    }

    fn add_used(&self, len: usize) {
        // There is one writer, so the update need not be atomic.
        self.used.store(self.used.load(Ordering::Relaxed) + len as u64, Ordering::Relaxed);
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        for chunk in self.chunks.get_mut().unwrap_or_else(|poisoned| poisoned.into_inner()).drain(..) {
            self.pool.recycle(chunk);
        }
    }
}

/// The writer's bump pointer into the arena's newest chunk.
pub struct Bump {
    next: *mut u8,
    left: usize,
    chunk_len: usize,
}

// SAFETY: `next` points into a chunk that only this writer allocates from; it is not bound to a
// thread.
unsafe impl Send for Bump {}

impl Default for Bump {
    fn default() -> Bump {
        Bump { next: std::ptr::null_mut(), left: 0, chunk_len: CHUNK_LEN_MIN / 2 }
    }
}

impl Bump {
    /// Allocates `len` uninitialised bytes, aligned to [`ALIGN`] and valid while `arena` lives.
    /// Every call must pass the same arena.
    #[inline(always)]
    pub fn alloc(&mut self, arena: &Arena, len: usize) -> NonNull<u8> {
        let len = len.max(1).next_multiple_of(ALIGN);
        if len > self.left {
            let chunk_len_max = arena.pool.chunk_len_max();
            let chunk_len = if self.chunk_len < CHUNK_LEN_SMALL { self.chunk_len * 2 } else { chunk_len_max };
            if len > chunk_len / 8 {
                arena.add_used(len);
                return arena.add_chunk(len).0;
            }
            self.chunk_len = chunk_len;
            self.next = arena.add_chunk(chunk_len).0.as_ptr();
            self.left = chunk_len;
            if chunk_len == CHUNK_LEN_SMALL {
                arena.pool.announce(chunk_len_max);
            }
        }
        arena.add_used(len);
        let ptr = NonNull::new(self.next).expect("the current chunk has free space");
        // SAFETY: `len <= left`, so the new pointer is inside the chunk or at its end.
        self.next = unsafe { self.next.add(len) };
        self.left -= len;
        prefetch_ahead(ptr.as_ptr(), len);
        ptr
    }

    /// Allocates zeroed bytes in a dedicated chunk, aligned to 64.
    pub fn alloc_zeroed_chunk(&mut self, arena: &Arena, len: usize) -> NonNull<u8> {
        assert!(len > 0);
        arena.add_used(len);
        let (ptr, zeroed) = arena.add_chunk(len);
        if !zeroed {
            // SAFETY: the chunk has at least `len` bytes and is not shared yet.
            unsafe { ptr.as_ptr().write_bytes(0, len) };
        }
        ptr
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes_at<'a>(ptr: NonNull<u8>, len: usize) -> &'a mut [u8] {
        // SAFETY: the `len` bytes were just allocated, and their arena outlives their use in the
        // test.
        unsafe { std::slice::from_raw_parts_mut(ptr.as_ptr(), len) }
    }

    #[test]
    fn allocations_are_aligned_and_do_not_overlap() {
        let arena = Arena::default();
        let mut bump = Bump::default();
        let mut pieces: Vec<(usize, usize)> = Vec::new();
        let mut sum = 0;
        for i in 0..4000_usize {
            let len = match i % 500 {
                0 => 3 << 20,
                1 => 70_000,
                _ => i % 97 + 1,
            };
            let ptr = bump.alloc(&arena, len);
            bytes_at(ptr, len).fill(0xaa);
            assert_eq!(ptr.as_ptr().addr() % ALIGN, 0);
            pieces.push((ptr.as_ptr().addr(), len));
            sum += len.next_multiple_of(ALIGN) as u64;
        }
        assert_eq!(arena.used(), sum);
        pieces.sort();
        assert!(pieces.windows(2).all(|two| two[0].0 + two[0].1 <= two[1].0));
    }

    #[test]
    #[cfg_attr(miri, ignore = "large chunks are mapped, which miri does not do")]
    fn chunks_are_reused_up_to_the_limit_and_slot_tables_are_zeroed() {
        const LEN: usize = CHUNK_LEN_MAX;
        let pool = Arc::new(ChunkPool::new(2 * LEN as u64));
        let fill = || {
            let (arena, mut bump) = (Arena::new(Arc::clone(&pool)), Bump::default());
            let chunks: Vec<NonNull<u8>> = (0..3).map(|_| bump.alloc_zeroed_chunk(&arena, LEN)).collect();
            for chunk in &chunks {
                let bytes = bytes_at(*chunk, LEN);
                assert!(bytes.iter().all(|byte| *byte == 0));
                bytes.fill(0xaa);
            }
            let small = bump.alloc_zeroed_chunk(&arena, 100);
            bytes_at(small, 100).fill(0xaa);
            chunks.into_iter().map(|chunk| chunk.as_ptr().addr()).collect::<Vec<_>>()
        };
        let pooled = |pool: &ChunkPool| {
            lock(&pool.state).chunks.iter().map(|chunk| chunk.ptr.as_ptr().addr()).collect::<Vec<_>>()
        };
        let first = fill();
        assert_eq!(pooled(&pool), first[..2]);
        let second = fill();
        assert!(first[..2].iter().all(|chunk| second.contains(chunk)));
        assert_eq!(pooled(&pool).len(), 2);
        assert!(pool.take(LEN + PAGE).is_none());
        assert!(pool.is_busy() && pool.release_one());
        assert_eq!((pool.is_busy(), pooled(&pool).len()), (false, 1));
        assert!(pool.release_one() && !pool.release_one());
        // An idle pool neither preallocates nor keeps chunks.
        assert!(!pool.preallocate());
        assert_eq!(pooled(&pool).len(), 0);
        let arena = Arena::new(Arc::clone(&pool));
        Bump::default().alloc_zeroed_chunk(&arena, LEN);
        // This chunk would exceed the pool's limit.
        pool.announce(CHUNK_LEN_SMALL);
        assert!(pool.is_busy());
        while pool.preallocate() {}
        assert_eq!(pooled(&pool).len(), PREALLOCATED_CHUNKS);
        assert!(pool.take(LEN).is_some_and(|chunk| chunk.zeroed));
        while pool.release_one() {}
        drop(arena);
        assert_eq!(pooled(&pool).len(), 0);
        // A large value's chunk is pooled, but no others of its length are preallocated.
        Bump::default().alloc(&Arena::new(Arc::clone(&pool)), LEN - PAGE);
        assert_eq!((pooled(&pool).len(), pool.preallocate()), (1, false));
    }

    #[test]
    #[cfg_attr(miri, ignore = "large chunks are mapped, which miri does not do")]
    fn the_first_largest_chunk_is_preallocated() {
        let pool = Arc::new(ChunkPool::new(16 * CHUNK_LEN_MAX as u64));
        let (arena, mut bump) = (Arena::new(Arc::clone(&pool)), Bump::default());
        while bump.chunk_len < CHUNK_LEN_SMALL {
            assert!(!pool.preallocate(), "small memtables stay small");
            bump.alloc(&arena, 100);
        }
        while pool.preallocate() {}
        assert!(pool.take(CHUNK_LEN_MAX).is_some_and(|chunk| chunk.zeroed));
    }
}
