//! Read-only memory mappings of whole files, and reads of their bytes through the page cache.
//!
//! Guards: a page fault reads only its own page from disk. A read that misses is a single request.
//! It includes the surrounding window while memory allows, so a database that fits is soon cached.
//! After an eviction is observed, or if the files exceed the memory, it covers only the requested
//! range. If both hold, a read that suspends its task may bypass the page cache (`direct_reads.rs`).
//! Mappings keep their files open only within a share of the process's descriptors.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use memmap2::{Advice, Mmap};

use super::direct_reads::{DIRECT_LEN_MAX, DirectReads, Extent};
use super::file::HostFile;
use super::fork::ForkDetector;
use super::sys;
use crate::{
    AlignedBuf, BLOCK, DirectRead, DirectVisit, File as _, IoBuf, Mapped, OnMiss, PendingReads, short_read_error,
};

/// The read-around window: one block per bit of a word. Twice and half this size were both slower
/// where fresh memory is expensive.
const WINDOW_BYTES: usize = u32::BITS as usize * BLOCK;
/// The number of fetches for which memory pressure is assumed after an eviction is observed.
const PRESSURE_FETCHES: u32 = 1 << 16;
/// A long range is loaded in steps of this size, so that none looks like a read that hangs.
const POPULATE_STEP: usize = 1 << 20;
/// Mappings leave all but this fraction of the descriptors to the rest of the process.
const DESCRIPTORS_DIVISOR: u64 = 4;
/// Under a limit below the first number, they take at most the second.
pub const DESCRIPTORS_AMPLE: u64 = 1 << 16;
const DESCRIPTORS_FEW: u64 = 256;

/// An estimate of page cache pressure, and the other state that the reads of a tree share.
#[derive(Default)]
pub struct MemoryPressure {
    /// The number of further fetches that assume memory is short.
    fetches_left: AtomicU32,
    read_misses: AtomicU64,
    mapped_bytes: AtomicU64,
    /// The memory of the machine or cgroup. Zero until it is needed.
    memory: AtomicU64,
    mappings_created: AtomicU64,
    direct_reads: OnceLock<DirectReads>,
    opener: ForkDetector,
    pub(super) pending_reads: Arc<PendingReads>,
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

    /// Whether the page cache could hold all mapped files.
    fn files_fit(&self) -> bool {
        if self.memory.load(Ordering::Relaxed) == 0 {
            self.memory.store(super::cgroup::memory().max(1), Ordering::Relaxed);
        }
        self.mapped_bytes.load(Ordering::Relaxed) <= self.memory.load(Ordering::Relaxed)
    }

    /// Whether the page cache is full, and will stay so.
    fn is_lasting(&self) -> bool {
        self.is_active() && !self.files_fit()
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
    /// The same file twice, as a descriptor and for an executor.
    file: Option<(Arc<HostFile>, Arc<dyn crate::File>)>,
    /// The same file for direct I/O, from its first use on, and the alignment of its reads.
    direct_file: OnceLock<Option<(Arc<dyn crate::File>, usize)>>,
    /// Unique within `memory_pressure`.
    number: u64,
    /// One bit for each block that was fetched.
    fetched: Box<[AtomicU32]>,
    /// Start and end of the last readahead. Only a hint: pages wrongly assumed resident are faulted
    /// in one at a time.
    ahead: [AtomicUsize; 2],
    memory_pressure: Arc<MemoryPressure>,
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        self.memory_pressure.mapped_bytes.fetch_sub(self.len() as u64, Ordering::Relaxed);
    }
}

impl Deref for MappedFile {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }
}

impl MappedFile {
    /// A forked child may have closed the descriptor, and have another file under its number.
    fn descriptor(&self) -> Option<&HostFile> {
        self.file.as_ref().filter(|_| self.memory_pressure.opener.is_same_process()).map(|(file, _)| &**file)
    }

    /// Starts reading the window around a range that is not resident, if memory allows. Returns the
    /// mask of the blocks in its first window that will be loaded.
    fn read_around(&self, map: &Mmap, range: &Range<usize>) -> Option<u32> {
        self.note_absent(range);
        if self.memory_pressure.is_active() || self.is_ahead(range) || !self.memory_pressure.files_fit() {
            return None;
        }
        let window = window_and_bit(range).0;
        advise_will_need(map, window * WINDOW_BYTES..range.end.max((window + 1) * WINDOW_BYTES).min(map.len()));
        Some(u32::MAX)
    }

    fn extent(&self, range: &Range<usize>) -> Extent {
        Extent { mapping: self.number, range: range.clone() }
    }

    fn may_bypass_cache(&self, range: &Range<usize>) -> bool {
        range.len() <= DIRECT_LEN_MAX && self.memory_pressure.is_lasting()
    }

    /// Whether the range was fetched into the page cache, and is still there.
    fn is_still_fetched(&self, map: &Mmap, range: &Range<usize>) -> bool {
        self.was_fetched(range) && sys::is_resident(&map[range.clone()])
    }

    fn was_fetched(&self, range: &Range<usize>) -> bool {
        let (window, bit) = window_and_bit(range);
        self.fetched[window].load(Ordering::Relaxed) & bit != 0
    }

    /// Fills `buf` if all of it is in memory.
    fn read_resident(&self, map: &Mmap, range: &Range<usize>, buf: &mut [u8], on_miss: OnMiss) -> io::Result<bool> {
        match self.visit_direct_read(range.clone(), on_miss, &mut |bytes| buf.copy_from_slice(bytes)) {
            DirectVisit::Visited => return Ok(true),
            DirectVisit::Missed => return Ok(false),
            DirectVisit::Undecided => self.memory_pressure.record_fetch(),
        }
        let attempt = self.descriptor().map(|file| sys::read_without_waiting(file, range.start as u64, buf));
        match attempt {
            Some(Ok(len)) if len == buf.len() => {}
            Some(Ok(_)) => return Ok(false),
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            // Some file systems cannot tell whether a read would wait.
            Some(Err(_)) | None if sys::is_resident(&map[range.clone()]) => self.read_waiting(map, range, buf)?,
            Some(Err(_)) | None => return Ok(false),
        }
        self.mark_fetched(range, window_and_bit(range).1);
        Ok(true)
    }

    fn read_waiting(&self, map: &Mmap, range: &Range<usize>, buf: &mut [u8]) -> io::Result<()> {
        if let Some(file) = self.descriptor() {
            return file.read_all_blocking(range.start as u64, buf);
        }
        self.load_blocking(range.clone())?;
        buf.copy_from_slice(&map[range.clone()]);
        Ok(())
    }

    fn populate_in_steps(&self, range: Range<usize>, before: impl Fn(&Mmap, Range<usize>)) -> io::Result<()> {
        let Some(map) = self.map_containing(&range) else { return Ok(()) };
        for step in split(range.clone(), POPULATE_STEP) {
            let _pending = self.memory_pressure.pending_reads.begin();
            before(map, step.clone());
            populate(map, step)?;
        }
        self.mark_fetched(&range, window_and_bit(&range).1);
        let end = if range.end == map.len() { self.fetched.len() } else { range.end / WINDOW_BYTES };
        for window in range.start.div_ceil(WINDOW_BYTES)..end {
            self.fetched[window].store(u32::MAX, Ordering::Relaxed);
        }
        Ok(())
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
        if self.was_fetched(range) {
            self.memory_pressure.record_eviction();
        }
    }

    /// Whether the range is covered by the last readahead.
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
    fn read(&self, at: usize, buf: &mut [u8]) -> io::Result<()> {
        let range = at..at + buf.len();
        let map = self.map_containing(&range).ok_or_else(|| short_read_error(0, buf.len()))?;
        if self.read_resident(map, &range, buf, OnMiss::Wait)? {
            return Ok(());
        }
        let blocks = self.read_around(map, &range);
        self.read_waiting(map, &range, buf)?;
        // Mark the blocks only after the data has arrived, so that a concurrent reader does not
        // mistake them for evicted.
        self.mark_fetched(&range, blocks.unwrap_or(window_and_bit(&range).1));
        Ok(())
    }

    fn try_read(&self, at: usize, buf: &mut [u8]) -> io::Result<bool> {
        let range = at..at + buf.len();
        let map = self.map_containing(&range).ok_or_else(|| short_read_error(0, buf.len()))?;
        let is_read = self.read_resident(map, &range, buf, OnMiss::Fail)?;
        if !is_read {
            self.read_around(map, &range);
        }
        Ok(is_read)
    }

    fn visit_direct_read(&self, range: Range<usize>, on_miss: OnMiss, visit: &mut dyn FnMut(&[u8])) -> DirectVisit {
        let (Some(map), pressure) = (self.map_containing(&range), &self.memory_pressure) else {
            return DirectVisit::Undecided;
        };
        let direct = pressure.direct_reads.get().filter(|_| pressure.is_active());
        if direct.is_some_and(|direct| direct.visit(&self.extent(&range), visit)) {
            pressure.record_fetch();
            return DirectVisit::Visited;
        }
        // Even a read that does not wait would start loading the range into the page cache.
        if on_miss == OnMiss::Fail && self.may_bypass_cache(&range) && !self.is_still_fetched(map, &range) {
            pressure.record_fetch();
            self.note_absent(&range);
            return DirectVisit::Missed;
        }
        DirectVisit::Undecided
    }

    fn is_resident(&self, range: Range<usize>) -> bool {
        self.map_containing(&range).is_none_or(|map| sys::is_resident(&map[range]))
    }

    fn file(&self) -> Option<&Arc<dyn crate::File>> {
        self.file.as_ref().map(|(_, file)| file)
    }

    fn plan_direct_read(&self, range: Range<usize>) -> Option<DirectRead<'_>> {
        let (file, pressure) = (self.descriptor().filter(|_| self.may_bypass_cache(&range))?, &self.memory_pressure);
        let reads = pressure.direct_reads.get_or_init(|| DirectReads::new(pressure.memory.load(Ordering::Relaxed)));
        let open = || Some((Arc::new(file.reopen_direct()?) as _, file.direct_alignment()));
        let (file, alignment) = self.direct_file.get_or_init(open).as_ref()?;
        if reads.record_miss(&self.extent(&range)) {
            return None;
        }
        let at = range.start - range.start % alignment;
        let len = (range.end - at).next_multiple_of(*alignment);
        Some(DirectRead { file, at, buf: IoBuf::heap(reads.buffer_for(&self.extent(&range), len), len) })
    }

    fn note_loaded(&self, range: Range<usize>) {
        self.mark_fetched(&range, window_and_bit(&range).1);
    }

    fn keep_read(&self, range: Range<usize>, at: usize, buf: AlignedBuf) {
        if let Some(reads) = self.memory_pressure.direct_reads.get() {
            reads.keep(self.extent(&range), at, buf);
        }
    }

    fn fetch_sampled(&self, range: Range<usize>) {
        if !self.is_resident(range.clone()) {
            self.memory_pressure.read_misses.fetch_add(1, Ordering::Relaxed);
            self.note_absent(&range);
        }
    }

    fn begin_fetch(&self, range: Range<usize>) {
        if let Some(map) = self.map_containing(&range)
            && !sys::is_resident(&map[range.clone()])
            && self.read_around(map, &range).is_none()
        {
            advise_will_need(map, range);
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
        // Issue large requests first, or each page would be one. The kernel cuts a hint short at the
        // disk's readahead size, which may be as small as a window.
        self.populate_in_steps(range, |map, step| split(step, WINDOW_BYTES).for_each(|it| advise_will_need(map, it)))
    }

    fn populate(&self, range: Range<usize>) -> io::Result<()> {
        self.populate_in_steps(range, |_, _| {})
    }

    fn is_short_of_memory(&self) -> bool {
        self.memory_pressure.is_active()
    }
}

fn split(range: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    range.clone().step_by(len).map(move |start| start..range.end.min(start + len))
}

fn populate(map: &Mmap, range: Range<usize>) -> io::Result<()> {
    match map.advise_range(Advice::PopulateRead, range.start, range.len()) {
        // Linux before 5.14 lacks `MADV_POPULATE_READ`. Touching each page also waits for it.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            map[range].iter().step_by(BLOCK).for_each(|byte| _ = std::hint::black_box(*byte));
            Ok(())
        }
        // The kernel reports what would have been a signal as a bad address.
        Err(error) if error.raw_os_error() == Some(libc::EFAULT) => Err(io::Error::from_raw_os_error(libc::EIO)),
        loaded => loaded,
    }
}

/// Starts an asynchronous read. An access waits for the data, even if the kernel rejects this hint.
fn advise_will_need(map: &Mmap, range: Range<usize>) {
    let _ = map.advise_range(Advice::WillNeed, range.start, range.len());
}

/// How many of the process's `limit` of descriptors mappings may keep open.
pub fn descriptors_for_mappings(limit: u64) -> u64 {
    (limit / DESCRIPTORS_DIVISOR).min(if limit < DESCRIPTORS_AMPLE { DESCRIPTORS_FEW } else { u64::MAX })
}

/// A newly opened file, unless the process has used its share of descriptors for mappings. The kernel
/// returns the lowest free number, which therefore measures the use.
pub fn keep_within_share(opened: io::Result<File>) -> Option<File> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
    opened.ok().filter(|file| u64::from(file.as_raw_fd().unsigned_abs()) < descriptors_for_mappings(limit))
}

/// Maps a file. `kept` is the same file, which then serves the reads that may miss.
pub fn map_file(file: &File, kept: Option<HostFile>, memory_pressure: &Arc<MemoryPressure>) -> io::Result<MappedFile> {
    let len = usize::try_from(file.metadata()?.len()).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
    let mut mapped = MappedFile {
        map: None,
        file: None,
        direct_file: OnceLock::new(),
        number: memory_pressure.mappings_created.fetch_add(1, Ordering::Relaxed),
        fetched: (0..len.div_ceil(WINDOW_BYTES)).map(|_| AtomicU32::new(0)).collect(),
        ahead: Default::default(),
        memory_pressure: Arc::clone(memory_pressure),
    };
    if len == 0 {
        return Ok(mapped);
    }
    // SAFETY: mapped files are written once and never modified while the directory is locked. The
    // table manager truncates one only after its mapping has no readers left. Anyone else who can
    // write to the file can also write to the process's memory by other means.
    let map = unsafe { memmap2::MmapOptions::new().len(len).map(file) }?;
    // These are only performance hints.
    let _ = map.advise(Advice::Random);
    let _ = sys::disable_readahead(file);
    memory_pressure.mapped_bytes.fetch_add(len as u64, Ordering::Relaxed);
    mapped.file = kept.map(Arc::new).map(|file| (Arc::clone(&file), file as Arc<dyn crate::File>));
    mapped.map = Some(map);
    Ok(mapped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::map_lock::MapTag;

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

    struct NoOwner;

    impl crate::MappedFile for NoOwner {
        fn path(&self) -> &std::path::Path {
            "f".as_ref()
        }

        fn note_failed_read(&self, _: u64, error: &corering_base::error::Error) {
            panic!("{error}");
        }
    }

    #[test]
    fn a_read_reads_around_until_an_eviction_is_observed() {
        for keeps_file in [true, false] {
            let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
            let path = dir.path().join("f");
            std::fs::write(&path, vec![7; 8 * WINDOW_BYTES]).unwrap();
            let file = File::options().read(true).write(true).open(&path).unwrap();
            file.sync_all().unwrap();
            let (pressure, tag) = (Arc::default(), MapTag::random().unwrap());
            let kept = HostFile::new(file.try_clone().unwrap(), path.clone(), false, &pressure, tag);
            let mapped = map_file(&file, keeps_file.then_some(kept), &pressure).unwrap();
            if !evict(&mapped, &file) {
                eprintln!("cannot evict pages on this file system: {}", path.display());
                return;
            }
            check_reads(&mapped, &file);
        }
    }

    #[test]
    fn beyond_the_memory_a_block_enters_the_page_cache_at_its_second_miss() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let (path, bytes) =
            (dir.path().join("f"), Vec::from_iter((0..8 * WINDOW_BYTES - 7).map(|at| (at % 251) as u8)));
        std::fs::write(&path, &bytes).unwrap();
        let file = File::open(&path).unwrap();
        file.sync_all().unwrap();
        let pressure = Arc::new(MemoryPressure { memory: AtomicU64::new(1 << 19), ..Default::default() });
        let kept = HostFile::new(file.try_clone().unwrap(), path.clone(), false, &pressure, MapTag::random().unwrap());
        let mapped = Arc::new(map_file(&file, Some(kept), &pressure).unwrap());
        if !evict(&mapped, &file) {
            return eprintln!("cannot evict pages on this file system: {}", path.display());
        }
        pressure.record_eviction();
        let load = |range: &Range<usize>| {
            let miss = crate::ColdRange::error_of_copy(&(mapped.clone() as _), range.clone(), 0, Arc::new(NoOwner));
            let executor = crate::InlineExecutor;
            futures_lite::future::block_on(crate::ColdRange::of(&miss).unwrap().load(&executor)).unwrap();
        };
        let ranges = [4_000..7_000, bytes.len() - 100..bytes.len()];
        for range in &ranges {
            let mut buf = vec![0; range.len()];
            assert!(!mapped.try_read(range.start, &mut buf).unwrap());
            load(range);
            assert!(mapped.try_read(range.start, &mut buf).unwrap() && buf == bytes[range.clone()]);
            assert!(!mapped.is_resident(range.clone()));
            load(range);
            assert!(mapped.is_resident(range.clone()) && mapped.was_fetched(range));
        }
    }

    fn check_reads(mapped: &MappedFile, file: &File) {
        let map = mapped.map.as_ref().unwrap();
        let at = |block: usize, len: usize| block * BLOCK..(block + len) * BLOCK;
        let read = |range: Range<usize>| {
            let mut buf = vec![0; range.len()];
            mapped.read(range.start, &mut buf).map(|()| assert!(buf.iter().all(|byte| *byte == 7)))
        };
        // Readahead is asynchronous.
        let await_blocks = |expected: Vec<usize>| {
            let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
            while blocks(map).len() < expected.len() && std::time::Instant::now() < deadline {
                std::thread::yield_now();
            }
            assert_eq!(blocks(map), expected);
        };

        // The attempt that must not wait starts the read. If that finishes before the attempt does, as when
        // the thread is preempted, there was no miss.
        let misses = |_| {
            mapped.fetched.iter().for_each(|window| window.store(0, Ordering::Relaxed));
            assert!(evict(mapped, file));
            assert_eq!(map[at(70, 1)][0], 7);
            assert_eq!(blocks(map), [70], "a page fault loads only its own page");
            read(at(130, 2)).unwrap();
            mapped.was_fetched(&at(159, 1))
        };
        assert!((0..1000).any(misses), "no read has read around");
        await_blocks(std::iter::once(70).chain(128..160).collect());
        assert!(mapped.try_read(at(131, 1).start, &mut [0; 100]).unwrap() && !mapped.is_short_of_memory());

        assert!(evict(mapped, file));
        mapped.fetch_sampled(at(140, 2));
        assert!(mapped.is_short_of_memory(), "block 140 was loaded with 130 and then evicted");
        read(at(140, 2)).unwrap();
        read(at(10, 3)).unwrap();
        assert_eq!(blocks(map), [10, 11, 12, 140, 141]);
        mapped.fetch_ahead(at(200, 56));
        assert_eq!([199, 200, 254, 255].map(|block| mapped.is_ahead(&at(block, 2))), [false, true, true, false]);
        await_blocks([10, 11, 12, 140, 141].into_iter().chain(200..256).collect());

        assert!(evict(mapped, file));
        mapped.load_blocking(at(60, 100)).unwrap();
        assert_eq!(blocks(map), (60..160).collect::<Vec<_>>());
        mapped.fetch_sampled(at(100, 1));
        assert_eq!(mapped.memory_pressure.read_misses(), 1);
        mapped.fetch_sampled(at(170, 1));
        assert_eq!(mapped.memory_pressure.read_misses(), 2);
        mapped.load_blocking(at(0, 1000)).unwrap();
        file.set_len(0).unwrap();
        assert!(mapped.load_blocking(at(60, 1)).is_err() && read(at(60, 1)).is_err(), "no signal");
    }
}
