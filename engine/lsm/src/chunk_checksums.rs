//! Checksums of the chunks of a mapped range, kept in memory.
//!
//! The kernel may reload a page from a damaged disk at any time. An index or a filter has only one
//! stored checksum, which would cost too much per lookup.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64;

/// The checksums take 0.8 % of the range's size.
const CHUNK_LEN: usize = 512;

pub(super) struct ChunkChecksums {
    covered: Range<usize>,
    checksums: Box<[u32]>,
}

impl ChunkChecksums {
    pub fn new(file: &[u8], covered: Range<usize>) -> ChunkChecksums {
        ChunkChecksums { checksums: checksums_of(file, covered.clone()).collect(), covered }
    }

    /// Whether these bytes of the file, which must be covered, are unchanged.
    pub fn match_at(&self, file: &[u8], bytes: Range<usize>) -> bool {
        let Range { start, end } = self.covered;
        let chunks = (bytes.start - start) / CHUNK_LEN..(bytes.end - start).div_ceil(CHUNK_LEN);
        let found = checksums_of(file, start + chunks.start * CHUNK_LEN..end.min(start + chunks.end * CHUNK_LEN));
        found.eq(self.checksums[chunks].iter().copied())
    }
}

fn checksums_of(file: &[u8], bytes: Range<usize>) -> impl Iterator<Item = u32> {
    file.get(bytes).unwrap_or_default().chunks(CHUNK_LEN).map(|chunk| xxh3_64(chunk) as u32)
}
