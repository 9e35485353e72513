//! Whole files mapped for reading.
//!
//! Guards: a page that is touched and not in memory brings nothing else with it from the disk. What is fetched comes in one request: with
//! all around it while there is memory for that, so that a database which fits is soon in memory; alone once something had to go again.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use memmap2::{Advice, Mmap};

use super::sys;
use crate::{BLOCK, Mapped};

/// What is fetched together while there is memory: as many blocks as a word has bits. Twice and half as much were slower, where new memory is dear.
const AROUND: usize = u32::BITS as usize * BLOCK;
/// So many fetches are taken to be short of memory after one was.
const SHORT_FOR: u32 = 1 << 16;

/// What was learnt of the kernel's memory for files: how many more fetches count as short of it.
#[derive(Default)]
pub struct Shortage(AtomicU32);

impl Shortage {
    fn begins(&self) {
        self.0.store(SHORT_FOR, Ordering::Relaxed);
    }

    fn lasts(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }

    /// One of several that count at once may be lost.
    fn count(&self) {
        let left = self.0.load(Ordering::Relaxed);
        if left > 0 {
            self.0.store(left - 1, Ordering::Relaxed);
        }
    }
}

/// The bytes of a file.
pub struct MappedFile {
    /// An empty one has nothing to map.
    map: Option<Mmap>,
    /// One bit for each block that was fetched.
    fetched: Box<[AtomicU32]>,
    /// Start and end of what was fetched ahead last. A hint: what is wrongly taken to be there comes page by page.
    ahead: [AtomicUsize; 2],
    shortage: Arc<Shortage>,
}

impl Deref for MappedFile {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.map.as_deref().unwrap_or_default()
    }
}

impl MappedFile {
    /// Has the disk begin with these bytes, if they are not in memory. Gives the blocks of the first one's window that will come.
    fn begin(&self, map: &Mmap, range: &Range<usize>) -> u32 {
        let (window, bit) = place_of(range);
        if sys::is_resident(&map[range.clone()]) {
            return bit;
        }
        if self.fetched[window].load(Ordering::Relaxed) & bit != 0 {
            self.shortage.begins();
        }
        if self.shortage.lasts() {
            read(map, range.clone());
            return bit;
        }
        read(map, window * AROUND..range.end.max((window + 1) * AROUND).min(map.len()));
        u32::MAX
    }

    /// Whether these bytes have come, or are on their way. To ask the kernel that for each block is a quarter of a scan's time.
    fn is_ahead(&self, range: &Range<usize>) -> bool {
        self.ahead[0].load(Ordering::Relaxed) <= range.start && range.end <= self.ahead[1].load(Ordering::Relaxed)
    }

    fn part(&self, range: &Range<usize>) -> Option<&Mmap> {
        self.map.as_ref().filter(|map| !range.is_empty() && range.end <= map.len())
    }
}

/// The window in which these bytes begin, and the bit of their first block.
fn place_of(range: &Range<usize>) -> (usize, u32) {
    (range.start / AROUND, 1 << (range.start % AROUND / BLOCK))
}

impl Mapped for MappedFile {
    fn fetch(&self, range: Range<usize>) {
        let Some(map) = self.part(&range) else { return };
        self.shortage.count();
        let is_one_page = range.start / BLOCK == (range.end - 1) / BLOCK;
        let blocks = if is_one_page && self.shortage.lasts() || self.is_ahead(&range) {
            // To touch it brings just this.
            place_of(&range).1
        } else {
            self.begin(map, &range)
        };
        // Noted only now that it has come: who looks for it meanwhile is not to take it for gone again.
        std::hint::black_box(map[range.start]);
        let fetched = &self.fetched[place_of(&range).0];
        if fetched.load(Ordering::Relaxed) & blocks != blocks {
            fetched.fetch_or(blocks, Ordering::Relaxed);
        }
    }

    fn begin_fetch(&self, range: Range<usize>) {
        if let Some(map) = self.part(&range) {
            self.begin(map, &range);
        }
    }

    fn fetch_ahead(&self, range: Range<usize>) {
        let Some(map) = self.part(&range) else { return };
        self.ahead[0].store(range.start, Ordering::Relaxed);
        self.ahead[1].store(range.end, Ordering::Relaxed);
        // What is read in order, either way, is asked for in order.
        let ends = [range.start..range.start + 1, range.end - 1..range.end];
        if !ends.into_iter().all(|end| sys::is_resident(&map[end])) {
            read(map, range);
        }
    }

    fn load_blocking(&self, range: Range<usize>) -> io::Result<()> {
        let Some(map) = self.part(&range) else { return Ok(()) };
        // In large requests; then the kernel waits for each page, and maps it.
        read(map, range.clone());
        match map.advise_range(Advice::PopulateRead, range.start, range.len()) {
            // Linux before 5.14 does not know this: to touch a page waits for it, too.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                map[range].iter().step_by(BLOCK).for_each(|byte| _ = std::hint::black_box(*byte));
                Ok(())
            }
            loaded => loaded,
        }
    }

    fn is_short_of_memory(&self) -> bool {
        self.shortage.lasts()
    }
}

/// Has the disk begin. Who touches the bytes waits for them, also if the kernel will not have this.
fn read(map: &Mmap, range: Range<usize>) {
    let _ = map.advise_range(Advice::WillNeed, range.start, range.len());
}

pub fn whole(file: &File, shortage: &Arc<Shortage>) -> io::Result<MappedFile> {
    let len = usize::try_from(file.metadata()?.len()).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
    let fetched = (0..len.div_ceil(AROUND)).map(|_| AtomicU32::new(0)).collect();
    let shortage = Arc::clone(shortage);
    if len == 0 {
        return Ok(MappedFile { map: None, fetched, ahead: Default::default(), shortage });
    }
    // SAFETY: files that are mapped are written once and never changed while the directory is locked, and shortened only when
    // nobody can look at the mapping any more (`Keeper::remove_unread`); who else writes there can also write into the
    // process's memory by other means.
    let map = unsafe { memmap2::MmapOptions::new().len(len).map(file) }?;
    // Hints; without them it is slower.
    let _ = map.advise(Advice::Random);
    let _ = sys::read_no_further(file);
    Ok(MappedFile { map: Some(map), fetched, ahead: Default::default(), shortage })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    /// Has the kernel forget the file; false where it does not, as on a file system that lives in memory.
    fn forget(mapped: &MappedFile, file: &File) -> bool {
        let map = mapped.map.as_ref().unwrap();
        // SAFETY: the bytes come from the file again when they are touched.
        unsafe { map.unchecked_advise(memmap2::UncheckedAdvice::DontNeed) }.unwrap();
        // SAFETY: takes no pointers.
        assert_eq!(unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) }, 0);
        blocks(map).is_empty()
    }

    /// The blocks that are in memory.
    fn blocks(map: &Mmap) -> Vec<usize> {
        (0..map.len() / BLOCK).filter(|block| sys::is_resident(&map[block * BLOCK..(block + 1) * BLOCK])).collect()
    }

    #[test]
    fn a_fetch_brings_what_is_around_until_something_had_to_go() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let path = dir.path().join("f");
        std::fs::write(&path, vec![7; 8 * AROUND]).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        file.sync_all().unwrap();
        let mapped = whole(&file, &Arc::default()).unwrap();
        if !forget(&mapped, &file) {
            eprintln!("nothing is forgotten here: {}", path.display());
            return;
        }
        let map = mapped.map.as_ref().unwrap();
        let at = |block: usize, len: usize| block * BLOCK..(block + len) * BLOCK;

        assert_eq!(map[at(70, 1)][0], 7);
        assert_eq!(blocks(map), [70], "what is touched comes alone");
        mapped.fetch(at(130, 2));
        assert_eq!(blocks(map), std::iter::once(70).chain(128..160).collect::<Vec<_>>());
        assert!(!mapped.is_short_of_memory());

        assert!(forget(&mapped, &file));
        mapped.fetch(at(140, 2));
        assert!(mapped.is_short_of_memory(), "block 140 came with 130, and was gone");
        mapped.fetch(at(10, 3));
        assert_eq!(blocks(map), [10, 11, 12, 140, 141]);
        mapped.fetch_ahead(at(200, 56));
        assert_eq!([199, 200, 254, 255].map(|block| mapped.is_ahead(&at(block, 2))), [false, true, true, false]);
        assert_eq!(map[at(255, 1)][0], 7);
        assert_eq!(blocks(map)[5..], (200..256).collect::<Vec<_>>());

        assert!(forget(&mapped, &file));
        mapped.load_blocking(at(60, 100)).unwrap();
        assert_eq!(blocks(map), (60..160).collect::<Vec<_>>());
        mapped.load_blocking(at(0, 1000)).unwrap();
        file.set_len(0).unwrap();
        assert!(mapped.load_blocking(at(60, 1)).is_err(), "no signal");
    }
}
