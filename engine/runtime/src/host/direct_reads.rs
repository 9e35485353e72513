//! Point reads past the page cache, for files that exceed the memory.
//!
//! Adding a page to a full page cache, and evicting another, costs several times a direct read. So
//! only a block that misses twice within a short time enters the page cache, as in the 2Q policy.
//!
//! Guards: nothing here waits for another thread, which might not exist after a fork.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use corering_base::recent_misses::RecentMisses;

use crate::{AlignedBuf, BLOCK};

/// Longer reads cost less per byte, and go through the page cache.
pub const DIRECT_LEN_MAX: usize = 4 * BLOCK;
/// Completed reads that are kept for the repeated lookups. Most are used at once.
const KEPT_READS: usize = 256;
/// Misses are remembered for about the time in which they would replace this fraction of the memory.
const RECENT_MISSES_DIVISOR: u64 = 8;

/// A range of the mapping with this number.
#[derive(Clone, PartialEq, Eq)]
pub struct Extent {
    pub mapping: u64,
    pub range: Range<usize>,
}

impl Extent {
    fn hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.range.start.to_le_bytes(), self.mapping)
    }
}

struct KeptRead {
    extent: Extent,
    /// The position of the buffer's first byte in the file.
    at: usize,
    buf: AlignedBuf,
}

pub struct DirectReads {
    recent_misses: RecentMisses,
    kept: Box<[Mutex<Option<KeptRead>>]>,
}

impl DirectReads {
    pub fn new(memory: u64) -> DirectReads {
        DirectReads {
            recent_misses: RecentMisses::new(memory / BLOCK as u64 / RECENT_MISSES_DIVISOR),
            kept: (0..KEPT_READS).map(|_| Mutex::default()).collect(),
        }
    }

    /// Records a miss. Returns whether the extent has missed recently, too.
    pub fn record_miss(&self, extent: &Extent) -> bool {
        self.recent_misses.record(extent.hash())
    }

    fn slot(&self, extent: &Extent) -> Option<MutexGuard<'_, Option<KeptRead>>> {
        self.kept[extent.hash() as usize % KEPT_READS].try_lock().ok()
    }

    /// A buffer of at least `len` bytes, from the read that this one will replace if possible.
    pub fn buffer_for(&self, extent: &Extent, len: usize) -> AlignedBuf {
        let replaced = self.slot(extent).and_then(|mut slot| slot.take_if(|kept| kept.buf.len() >= len));
        replaced.map_or_else(|| AlignedBuf::zeroed(len), |kept| kept.buf)
    }

    pub fn keep(&self, extent: Extent, at: usize, buf: AlignedBuf) {
        if let Some(mut slot) = self.slot(&extent) {
            *slot = Some(KeptRead { extent, at, buf });
        }
    }

    /// Passes the extent's bytes to `visit` if they are still kept.
    pub fn visit(&self, extent: &Extent, visit: &mut dyn FnMut(&[u8])) -> bool {
        let Some(slot) = self.slot(extent) else { return false };
        let Some(kept) = slot.as_ref().filter(|kept| kept.extent == *extent) else { return false };
        visit(&kept.buf[extent.range.start - kept.at..][..extent.range.len()]);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_miss_counts_as_repeated() {
        let reads = DirectReads::new(100 * BLOCK as u64 * RECENT_MISSES_DIVISOR);
        let miss = |block: usize| reads.record_miss(&Extent { mapping: 1, range: block * BLOCK..block * BLOCK + 1 });
        assert_eq!([miss(0), miss(0)], [false, true]);
        assert_eq!((1..5_000).filter(|block| miss(*block)).count(), 0);
        assert!(!miss(0));
    }
}
