//! Read-only memory mappings of whole files, with explicit prefetching.
//!
//! Guards: a page fault reads only its own page from disk. A fetch is a single request. It includes
//! the surrounding window while memory allows, so a database that fits is soon cached. After an
//! eviction is observed, it covers only the requested range.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use memmap2::{Advice, Mmap};

use super::sys;
use crate::{BLOCK, Mapped};

/// The read-around window: one block per bit of a word. Twice and half this size were both slower
/// where fresh memory is expensive.
const WINDOW_BYTES: usize = u32::BITS as usize * BLOCK;
/// The number of fetches for which memory pressure is assumed after an eviction is observed.
const PRESSURE_FETCHES: u32 = 1 << 16;

/// An estimate of page cache pressure.
#[derive(Default)]
pub struct MemoryPressure {
    /// The number of further fetches that assume memory is short.
    fetches_left: AtomicU32,
    read_misses: AtomicU64,
}

impl MemoryPressure {
    pub fn read_misses(&self) -> u64 {
        self.read_misses.load(Ordering::Relaxed)
    }

    fn record_eviction(&self) {
        self.fetches_left.store(PRESSURE_FETCHES, Ordering::Relaxed);
    }

    fn is_active(&self) -> bool {
        self.fetches_left.load(Ordering::Relaxed) > 0
    }

    /// Concurrent updates may be lost.
    fn record_fetch(&self) {
        let left = self.fetches_left.load(Ordering::Relaxed);
        if left > 0 {
            self.fetches_left.store(left - 1, Ordering::Relaxed);
        }
    }
}

/// The bytes of a file.
pub struct MappedFile {
    /// `None` for an empty file.
    map: Option<Mmap>,
    /// One bit for each block that was fetched.
    fetched: Box<[AtomicU32]>,
    /// Start and end of the last readahead. Only a hint: pages wrongly assumed resident are faulted
    /// in one at a time.
    ahead: [AtomicUsize; 2],
    memory_pressure: Arc<MemoryPressure>,
}

impl Deref for MappedFile {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }
}

impl MappedFile {
    /// Starts reading the range unless it is resident. Returns the mask of blocks in its first
    /// window that will be loaded.
    fn start_read(&self, map: &Mmap, range: &Range<usize>) -> u32 {
        let (window, bit) = window_and_bit(range);
        if sys::is_resident(&map[range.clone()]) {
            return bit;
        }
        self.note_absent(range);
        if self.memory_pressure.is_active() {
            advise_will_need(map, range.clone());
            return bit;
        }
        advise_will_need(map, window * WINDOW_BYTES..range.end.max((window + 1) * WINDOW_BYTES).min(map.len()));
        u32::MAX
    }

    /// Marks `blocks` of the window in which the range starts.
    fn mark_fetched(&self, range: &Range<usize>, blocks: u32) {
        let fetched = &self.fetched[window_and_bit(range).0];
        if fetched.load(Ordering::Relaxed) & blocks != blocks {
            fetched.fetch_or(blocks, Ordering::Relaxed);
        }
    }

    /// The range is not resident. If it was before, memory is short.
    fn note_absent(&self, range: &Range<usize>) {
        let (window, bit) = window_and_bit(range);
        if self.fetched[window].load(Ordering::Relaxed) & bit != 0 {
            self.memory_pressure.record_eviction();
        }
    }

    /// Whether the range is covered by the last readahead. Asking the kernel for each block would
    /// take a quarter of a scan's time.
    fn is_ahead(&self, range: &Range<usize>) -> bool {
        self.ahead[0].load(Ordering::Relaxed) <= range.start && range.end <= self.ahead[1].load(Ordering::Relaxed)
    }

    fn map_containing(&self, range: &Range<usize>) -> Option<&Mmap> {
        self.map.as_ref().filter(|map| !range.is_empty() && range.end <= map.len())
    }
}

/// Returns the window in which the range starts, and the bit of its first block.
fn window_and_bit(range: &Range<usize>) -> (usize, u32) {
    (range.start / WINDOW_BYTES, 1 << (range.start % WINDOW_BYTES / BLOCK))
}

impl Mapped for MappedFile {
    fn fetch(&self, range: Range<usize>) {
        let Some(map) = self.map_containing(&range) else { return };
        self.memory_pressure.record_fetch();
        let is_one_page = range.start / BLOCK == (range.end - 1) / BLOCK;
        let blocks = if is_one_page && self.memory_pressure.is_active() || self.is_ahead(&range) {
            // A page fault loads exactly this block.
            window_and_bit(&range).1
        } else {
            self.start_read(map, &range)
        };
        // Mark the blocks only after the data has arrived, so that a concurrent reader does not
        // mistake them for evicted.
        std::hint::black_box(map[range.start]);
        self.mark_fetched(&range, blocks);
    }

    fn fetch_sampled(&self, range: Range<usize>) {
        let Some(map) = self.map_containing(&range) else { return };
        if sys::is_resident(&map[range.clone()]) {
            return self.mark_fetched(&range, window_and_bit(&range).1);
        }
        self.memory_pressure.read_misses.fetch_add(1, Ordering::Relaxed);
        self.note_absent(&range);
        self.fetch(range);
    }

    fn begin_fetch(&self, range: Range<usize>) {
        if let Some(map) = self.map_containing(&range) {
            self.start_read(map, &range);
        }
    }

    fn fetch_ahead(&self, range: Range<usize>) {
        let Some(map) = self.map_containing(&range) else { return };
        self.ahead[0].store(range.start, Ordering::Relaxed);
        self.ahead[1].store(range.end, Ordering::Relaxed);
        // Sequential reads, in either direction, request ranges in order, so checking both ends
        // suffices.
        let ends = [range.start..range.start + 1, range.end - 1..range.end];
        if !ends.into_iter().all(|end| sys::is_resident(&map[end])) {
            advise_will_need(map, range);
        }
    }

    fn load_blocking(&self, range: Range<usize>) -> io::Result<()> {
        let Some(map) = self.map_containing(&range) else { return Ok(()) };
        // Issue large requests first. The kernel then waits for each page and maps it.
        advise_will_need(map, range.clone());
        match map.advise_range(Advice::PopulateRead, range.start, range.len()) {
            // Linux before 5.14 lacks `MADV_POPULATE_READ`. Touching each page also waits for it.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                map[range.clone()].iter().step_by(BLOCK).for_each(|byte| _ = std::hint::black_box(*byte));
            }
            loaded => loaded?,
        }
        for window in range.start.div_ceil(WINDOW_BYTES)..range.end / WINDOW_BYTES {
            self.fetched[window].store(u32::MAX, Ordering::Relaxed);
        }
        Ok(())
    }

    fn is_short_of_memory(&self) -> bool {
        self.memory_pressure.is_active()
    }
}

/// Starts an asynchronous read. An access waits for the data, even if the kernel rejects this hint.
fn advise_will_need(map: &Mmap, range: Range<usize>) {
    let _ = map.advise_range(Advice::WillNeed, range.start, range.len());
}

pub fn map_file(file: &File, memory_pressure: &Arc<MemoryPressure>) -> io::Result<MappedFile> {
    let len = usize::try_from(file.metadata()?.len()).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
    let fetched = (0..len.div_ceil(WINDOW_BYTES)).map(|_| AtomicU32::new(0)).collect();
    let memory_pressure = Arc::clone(memory_pressure);
    if len == 0 {
        return Ok(MappedFile { map: None, fetched, ahead: Default::default(), memory_pressure });
    }
    // SAFETY: mapped files are written once and never modified while the directory is locked. The
    // table manager truncates one only after its mapping has no readers left. Anyone else who can
    // write to the file can also write to the process's memory by other means.
    let map = unsafe { memmap2::MmapOptions::new().len(len).map(file) }?;
    // These are only performance hints.
    let _ = map.advise(Advice::Random);
    let _ = sys::disable_readahead(file);
    Ok(MappedFile { map: Some(map), fetched, ahead: Default::default(), memory_pressure })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Evicts the file from the page cache. Returns false if that has no effect, as on an in-memory
    /// file system.
    fn evict(mapped: &MappedFile, file: &File) -> bool {
        let map = mapped.map.as_ref().unwrap();
        // SAFETY: the bytes are reloaded from the file on access.
        unsafe { map.unchecked_advise(memmap2::UncheckedAdvice::DontNeed) }.unwrap();
        // SAFETY: takes no pointers.
        assert_eq!(unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) }, 0);
        blocks(map).is_empty()
    }

    /// The resident blocks.
    fn blocks(map: &Mmap) -> Vec<usize> {
        (0..map.len() / BLOCK).filter(|block| sys::is_resident(&map[block * BLOCK..(block + 1) * BLOCK])).collect()
    }

    #[test]
    fn a_fetch_reads_around_until_an_eviction_is_observed() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("f");
        std::fs::write(&path, vec![7; 8 * WINDOW_BYTES]).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        file.sync_all().unwrap();
        let mapped = map_file(&file, &Arc::default()).unwrap();
        if !evict(&mapped, &file) {
            eprintln!("cannot evict pages on this file system: {}", path.display());
            return;
        }
        let map = mapped.map.as_ref().unwrap();
        let at = |block: usize, len: usize| block * BLOCK..(block + len) * BLOCK;

        assert_eq!(map[at(70, 1)][0], 7);
        assert_eq!(blocks(map), [70], "a page fault loads only its own page");
        mapped.fetch(at(130, 2));
        assert_eq!(blocks(map), std::iter::once(70).chain(128..160).collect::<Vec<_>>());
        assert!(!mapped.is_short_of_memory());

        assert!(evict(&mapped, &file));
        mapped.fetch(at(140, 2));
        assert!(mapped.is_short_of_memory(), "block 140 was loaded with 130 and then evicted");
        mapped.fetch(at(10, 3));
        assert_eq!(blocks(map), [10, 11, 12, 140, 141]);
        mapped.fetch_ahead(at(200, 56));
        assert_eq!([199, 200, 254, 255].map(|block| mapped.is_ahead(&at(block, 2))), [false, true, true, false]);
        assert_eq!(map[at(255, 1)][0], 7);
        assert_eq!(blocks(map)[5..], (200..256).collect::<Vec<_>>());

        assert!(evict(&mapped, &file));
        mapped.load_blocking(at(60, 100)).unwrap();
        assert_eq!(blocks(map), (60..160).collect::<Vec<_>>());
        mapped.fetch_sampled(at(100, 1));
        assert_eq!(mapped.memory_pressure.read_misses(), 0);
        mapped.fetch_sampled(at(170, 1));
        assert_eq!(mapped.memory_pressure.read_misses(), 1);
        mapped.load_blocking(at(0, 1000)).unwrap();
        file.set_len(0).unwrap();
        assert!(mapped.load_blocking(at(60, 1)).is_err(), "no signal");
    }
}
