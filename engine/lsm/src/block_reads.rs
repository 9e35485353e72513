//! Reads and prefetches the data blocks of an SSTable.
//!
//! Guards: a block is read through the mapping only while it is believed resident: it was verified,
//! and no eviction has been observed since. Every other read is a copy, which is verified each
//! time, reports a failing disk as an error, and can fail instead of waiting ([`OnMiss`]). The
//! exception is a block of [`IN_PLACE_LEN_MIN`] or more, which is loaded and then read in place.
//! Does not: notice that the kernel reloads a verified block from a disk that is damaged, fails or
//! hangs, unless [`Table::verify_reads`] was called.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corering_base::error::{Error, Result};
use corering_base::prefetch::{CACHE_LINE, prefetch, prefetch_lines};
use corering_format::block::{BlockRef, Entries};
use corering_format::compressed::{CompressedBlock, DecompressedBlock, VerifiedBlock, is_compressed};
use corering_format::table_index::BlockHandle;
use corering_runtime::{BLOCK, DirectVisit, MappedFile as _, OnMiss};

use super::file::{Table, byte_range};
use super::merge::Direction;
use super::scratch::MissPolicy;

/// A block of this length holds one value and is not compressed. A copy would double its memory.
pub(super) const IN_PLACE_LEN_MIN: usize = 256 << 10;
/// Cache lines prefetched per entry before a block search: the fixed part and a short key.
const TOUCHED_LINES: usize = 2;
/// Sequential reads start readahead once per this many bytes.
const READAHEAD_STEP: u64 = 256 << 10;
/// Readahead distance, large enough to keep several requests in flight.
const READAHEAD_BYTES: u64 = 8 * READAHEAD_STEP;
/// Maximum cache lines prefetched before an entry is read. The hardware prefetcher covers longer
/// entries.
const ENTRY_LINES_MAX: usize = 8;
/// Cache lines prefetched before a block is read: the header, then the tags and offsets if they are
/// short.
const BLOCK_LINES: usize = 3;

/// Why blocks are read sequentially. Decides whether they enter the block cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadPurpose {
    /// A user's scan; similar scans may follow.
    Scan,
    /// Compaction or sampling, which does not indicate what readers need.
    Background,
}

impl Table {
    /// Returns a verified block for a point lookup.
    #[inline(always)]
    pub(super) fn block_at<'a>(
        &'a self,
        handle: BlockHandle,
        number: usize,
        miss: impl Into<MissPolicy<'a>>,
    ) -> Result<BlockRef<'a>> {
        match self.cache().get(number) {
            Some(decompressed) => Ok(decompressed.block()),
            None if self.is_in_place(handle, number) => self.block_in_place(handle, number),
            None => Ok(self.load_and_keep(handle, number, miss.into(), |_| true)?.expect("the block is needed")),
        }
    }

    /// Reads a block that is not cached, and keeps it in the block cache or the scratch space. The
    /// latter takes only a block that `is_needed`; otherwise the result is `None`.
    #[inline(never)]
    pub(super) fn load_and_keep<'a>(
        &'a self,
        handle: BlockHandle,
        number: usize,
        miss: MissPolicy<'a>,
        is_needed: impl FnOnce(BlockRef<'_>) -> bool,
    ) -> Result<Option<BlockRef<'a>>> {
        let block = match self.load_block(handle, number, miss.on_miss)? {
            VerifiedBlock::InPlace(block) => return Ok(Some(self.cache_if_reread(number, block))),
            VerifiedBlock::Owned(block) => block,
        };
        let cache = |block| self.cache().put(number, block).block();
        Ok(match miss.scratch.filter(|_| !self.cache().admits_from_get(self.meta().id, number)) {
            Some(scratch) => is_needed(block.block()).then(|| scratch.keep(block).unwrap_or_else(cache)),
            None => Some(cache(block)),
        })
    }

    /// Returns a block for a sequential reader. A decompressed block may bypass the block cache.
    #[inline]
    pub(super) fn block_for_iteration(
        &self,
        handle: BlockHandle,
        number: usize,
        purpose: ReadPurpose,
    ) -> Result<VerifiedBlock<'_>> {
        let cached = if purpose == ReadPurpose::Scan { self.cache().get(number) } else { self.cache().peek(number) };
        if let Some(decompressed) = cached {
            return Ok(VerifiedBlock::InPlace(decompressed.block()));
        }
        if self.is_in_place(handle, number) {
            return self.block_in_place(handle, number).map(VerifiedBlock::InPlace);
        }
        Ok(match self.load_block(handle, number, OnMiss::Wait)? {
            VerifiedBlock::Owned(block) if purpose == ReadPurpose::Scan && self.cache().admits_from_scan(number) => {
                VerifiedBlock::InPlace(self.cache().put(number, block).block())
            }
            block => block,
        })
    }

    /// Returns the block of a large value. It enters the block cache only at its second read.
    pub(super) fn block_of_value(&self, number: usize, on_miss: OnMiss) -> Result<VerifiedBlock<'_>> {
        Ok(match self.block_uncached(self.block_handle(number)?, number, on_miss)? {
            VerifiedBlock::Owned(block) if !self.cache().is_overfull() && self.cache().record_uncached_read(number) => {
                VerifiedBlock::InPlace(self.cache().put(number, block).block())
            }
            VerifiedBlock::InPlace(block) => VerifiedBlock::InPlace(self.cache_if_reread(number, block)),
            block => block,
        })
    }

    /// Returns a verified block without adding it to the block cache.
    pub(super) fn block_uncached(
        &self,
        handle: BlockHandle,
        number: usize,
        on_miss: OnMiss,
    ) -> Result<VerifiedBlock<'_>> {
        if let Some(decompressed) = self.cache().get(number) {
            return Ok(VerifiedBlock::InPlace(decompressed.block()));
        }
        if self.is_in_place(handle, number) {
            return self.block_in_place(handle, number).map(VerifiedBlock::InPlace);
        }
        self.load_block(handle, number, on_miss)
    }

    /// Fails with a miss if a read of the block would wait for the disk.
    pub(super) fn check_resident(&self, number: usize) -> Result<()> {
        self.sections(OnMiss::Fail)?;
        let Some(handle) = self.known_handle(number) else { return Ok(()) };
        if self.cache().peek(number).is_some()
            || self.is_read_through_mapping(number)
            || self.map.is_resident(byte_range(handle))
        {
            return Ok(());
        }
        self.map.begin_fetch(byte_range(handle));
        Err(self.miss(byte_range(handle)))
    }

    /// Whether the block is cached or believed resident.
    pub(super) fn is_in_memory(&self, number: usize) -> bool {
        self.cache().peek(number).is_some() || self.is_mapped(number)
    }

    /// Whether the block is verified and believed resident.
    #[inline(always)]
    pub(super) fn is_mapped(&self, number: usize) -> bool {
        self.is_checked(number) && !self.map.is_short_of_memory()
    }

    #[inline(always)]
    fn is_read_through_mapping(&self, number: usize) -> bool {
        !self.verifies_reads() && self.is_mapped(number)
    }

    /// Whether the block can be searched in the mapping.
    #[inline(always)]
    pub(super) fn is_in_place(&self, handle: BlockHandle, number: usize) -> bool {
        self.is_read_through_mapping(number) && !is_compressed(self.stored_bytes(handle))
    }

    /// From now on, no block is believed resident: each is copied by a read call and verified. A block
    /// that is too large for that is loaded and verified at each read.
    pub fn verify_reads(&self) {
        self.verifies_reads.store(true, Ordering::Relaxed);
    }

    #[inline(always)]
    fn verifies_reads(&self) -> bool {
        self.verifies_reads.load(Ordering::Relaxed)
    }

    /// Caches a copy of a large block at its second read, if each read would otherwise verify all of it.
    #[inline(never)]
    fn cache_if_reread<'a>(&'a self, number: usize, block: BlockRef<'a>) -> BlockRef<'a> {
        let cache = self.cache();
        let is_uncached = self.verifies_reads() && cache.peek(number).is_none();
        if is_uncached && cache.admits_large(block.bytes().len()) && cache.record_uncached_read(number) {
            return cache.put(number, DecompressedBlock::copy_of(block)).block();
        }
        block
    }

    #[inline(always)]
    pub(super) fn block_in_place(&self, handle: BlockHandle, number: usize) -> Result<BlockRef<'_>> {
        let block = BlockRef::open(self.stored_bytes(handle), handle.len, self.block_id(number));
        block.map_err(|damage| self.record_damage(number, self.damaged(handle.at, damage)))
    }

    /// Reads a block that is neither cached nor searchable in place.
    #[inline(never)]
    fn load_block(&self, handle: BlockHandle, number: usize, on_miss: OnMiss) -> Result<VerifiedBlock<'_>> {
        if self.is_read_through_mapping(number) {
            return self.verify_stored(self.stored_bytes(handle), handle, number);
        }
        let was_short = self.map.is_short_of_memory();
        let block = self.read_block(handle, number, on_miss);
        self.set_checked(number, block.is_ok() && !was_short && !self.map.is_short_of_memory());
        block
    }

    /// Rereads and verifies a block from the file, ignoring earlier results.
    pub(super) fn reread_block(&self, handle: BlockHandle, number: usize) -> Result<VerifiedBlock<'_>> {
        self.read_block(handle, number, OnMiss::Wait)
    }

    pub(super) fn read_block(&self, handle: BlockHandle, number: usize, on_miss: OnMiss) -> Result<VerifiedBlock<'_>> {
        if is_large(handle) {
            let loaded = match (self.map.is_resident(byte_range(handle)), on_miss) {
                (true, _) => self.map.populate(byte_range(handle)),
                (false, OnMiss::Wait) => self.map.load_blocking(byte_range(handle)),
                (false, OnMiss::Fail) => return Err(self.miss(byte_range(handle))),
            };
            loaded.map_err(|error| self.read_error(handle.at, error))?;
            self.note_read(handle.at);
            return self.verify_stored(self.stored_bytes(handle), handle, number);
        }
        // While memory is short, the copy may not come from the page cache.
        let was_short = self.map.is_short_of_memory();
        if was_short && let Some(block) = self.read_direct_block(handle, number, on_miss) {
            return block.map(VerifiedBlock::Owned);
        }
        let stored = self.copy_block(handle, number, on_miss)?;
        Ok(match self.verify_stored(&stored, handle, number)? {
            VerifiedBlock::Owned(block) => VerifiedBlock::Owned(block),
            VerifiedBlock::InPlace(_) if was_short || self.verifies_reads() || self.map.is_short_of_memory() => {
                VerifiedBlock::Owned(DecompressedBlock::from_verified(stored))
            }
            VerifiedBlock::InPlace(_) => VerifiedBlock::InPlace(self.block_in_place(handle, number)?),
        })
    }

    /// Decodes a block from the buffer of its direct read, or fails for that read. `None`: the page cache may have it.
    fn read_direct_block(
        &self,
        handle: BlockHandle,
        number: usize,
        on_miss: OnMiss,
    ) -> Option<Result<DecompressedBlock>> {
        let mut decoded = None;
        let mut decode = |stored: &[u8]| {
            self.note_read(handle.at);
            decoded = Some(self.verify_stored(stored, handle, number).map(|block| match block {
                VerifiedBlock::Owned(block) => block,
                VerifiedBlock::InPlace(block) => DecompressedBlock::copy_of(block),
            }));
        };
        match self.map.visit_direct_read(byte_range(handle), on_miss, &mut decode) {
            DirectVisit::Missed => Some(Err(self.miss_of_copy(handle, number))),
            DirectVisit::Visited | DirectVisit::Undecided => decoded,
        }
    }

    /// A copy of the block as it is stored, unverified.
    pub(super) fn copy_block(&self, handle: BlockHandle, number: usize, on_miss: OnMiss) -> Result<Arc<[u8]>> {
        let mut stored: Arc<[u8]> = std::iter::repeat_n(0, handle.len as usize).collect();
        let (at, buffer) = (handle.at as usize, Arc::get_mut(&mut stored).expect("the buffer is not shared yet"));
        let is_read = match on_miss {
            OnMiss::Wait => self.map.read(at, buffer).map(|()| true),
            OnMiss::Fail => self.map.try_read(at, buffer),
        };
        if !is_read.map_err(|error| self.read_error(handle.at, error))? {
            return Err(self.miss_of_copy(handle, number));
        }
        self.note_read(handle.at);
        Ok(stored)
    }

    /// Verifies the bytes of a block, and decrypts and decompresses them if needed.
    pub(super) fn verify_stored<'a>(
        &self,
        stored: &'a [u8],
        handle: BlockHandle,
        number: usize,
    ) -> Result<VerifiedBlock<'a>> {
        let opened = VerifiedBlock::open_with(stored, handle.len, self.block_id(number), self.decryptor.as_deref());
        opened.map_err(|damage| self.record_damage(number, self.damaged(handle.at, damage)))
    }

    /// Verifies only the frame and the checksum.
    pub(super) fn check_crc(&self, stored: &[u8], handle: BlockHandle, number: usize) -> Result<()> {
        let id = self.block_id(number);
        let checked = match is_compressed(stored) {
            true => CompressedBlock::open(stored, handle.len, id).map(drop),
            false => BlockRef::open(stored, handle.len, id).and_then(|block| block.verify_crc()),
        };
        checked.map_err(|damage| self.damaged(handle.at, damage))
    }

    #[cold]
    pub(super) fn read_error(&self, at: u64, error: io::Error) -> Error {
        let error = Error::io_at("read", self.path(), at, error);
        self.note_failed_read(at, &error);
        match &error {
            Error::Io { source, .. }
                if error.is_failed_read() && self.is_unreadable_damaged.load(Ordering::Relaxed) =>
            {
                Error::corrupt(self.path(), at, format!("the disk cannot read it: {source}"))
            }
            _ => error,
        }
    }

    /// The file's bytes from the start of a block.
    #[inline(always)]
    pub(super) fn stored_bytes(&self, handle: BlockHandle) -> &[u8] {
        self.map.get(handle.at as usize..).unwrap_or_default()
    }

    pub(super) fn set_checked(&self, number: usize, is_checked: bool) {
        let Some(word) = self.checked.get(number / 64).filter(|_| self.is_checked(number) != is_checked) else {
            return;
        };
        match is_checked {
            true => word.fetch_or(1 << (number % 64), Ordering::Relaxed),
            false => word.fetch_and(!(1 << (number % 64)), Ordering::Relaxed),
        };
    }

    #[inline(always)]
    fn is_checked(&self, number: usize) -> bool {
        self.checked.get(number / 64).is_some_and(|word| word.load(Ordering::Relaxed) & (1 << (number % 64)) != 0)
    }

    /// Verifies a block again if it would be used in place. Every other read verifies it anyway.
    #[inline(never)]
    pub(super) fn recheck(&self, handle: BlockHandle, number: usize) -> Result<()> {
        if self.cache().peek(number).is_some() || !self.is_in_place(handle, number) {
            return Ok(());
        }
        self.check_crc(self.stored_bytes(handle), handle, number).map_err(|error| {
            self.set_checked(number, false);
            self.record_damage(number, error)
        })
    }

    /// Starts readahead in the given direction when a sequential reader reaches this block.
    pub(super) fn read_ahead(&self, number: usize, direction: Direction) {
        let (Some(BlockHandle { at, .. }), data_len) = (self.known_handle(number), self.footer().data_len) else {
            return;
        };
        // Include the padding after the block: few blocks end exactly at a page boundary.
        let end = self.known_handle(number + 1).map_or(data_len, |next| next.at);
        if at / READAHEAD_STEP == end / READAHEAD_STEP && at > 0 && end < data_len {
            return;
        }
        let range: Range<u64> = match direction {
            Direction::Forward => at..(end + READAHEAD_BYTES).min(data_len),
            Direction::Reverse => at.saturating_sub(READAHEAD_BYTES)..end,
        };
        self.map.fetch_ahead(range.start as usize..range.end as usize);
    }

    /// Prefetches the start of a block, if it exists.
    pub(super) fn prefetch_block(&self, number: usize) {
        let cached = self.cache().peek(number).map(DecompressedBlock::bytes);
        let stored = || Some(self.stored_bytes(self.sections.get()?.fences.block_handle(number)?));
        if let Some(bytes) = cached.or_else(stored) {
            prefetch_block_header(bytes);
        }
    }

    /// The likely address offset from this block to the next in the given direction. A negative
    /// offset wraps.
    pub(super) fn offset_to_next_block(&self, number: usize, handle: BlockHandle, direction: Direction) -> usize {
        let len = (handle.len as usize).next_multiple_of(BLOCK);
        let (next, in_file) = match direction {
            Direction::Forward => (number + 1, len),
            Direction::Reverse => (number.wrapping_sub(1), len.wrapping_neg()),
        };
        let address = |number| Some(self.cache().peek(number)?.bytes().as_ptr().addr());
        address(number).and_then(|here| Some(address(next)?.wrapping_sub(here))).unwrap_or(in_file)
    }

    /// The second prefetch stage: the entries of the block.
    pub(super) fn prefetch_entries(&self, number: usize) {
        if self.is_mapped(number)
            && let Some(block) = self.verified_block(number)
        {
            prefetch_entries(block.entries());
        }
    }

    /// Prepares to read a block. Returns the bytes to pass to [`prefetch_block_header`], or `None`
    /// if a disk read was started instead.
    pub(super) fn prepare_block(&self, number: usize) -> Option<&[u8]> {
        if let Some(decompressed) = self.cache().peek(number) {
            return Some(decompressed.bytes());
        }
        let handle = self.known_handle(number)?;
        if self.is_mapped(number) {
            return self.map.get(handle.at as usize..);
        }
        self.map.begin_fetch(byte_range(handle));
        None
    }

    /// Prefetches the offset of a key's entry, and returns the entry's index for
    /// [`Table::prefetch_entry`].
    pub(super) fn prefetch_offset(&self, number: usize, hash: u64) -> Option<usize> {
        let (entry, offset) = self.verified_block(number)?.offset_of(hash)?;
        prefetch(offset.as_ptr());
        Some(entry)
    }

    /// Prefetches an entry, assuming the block's average entry length.
    pub(super) fn prefetch_entry(&self, number: usize, entry: usize) {
        let entry = self
            .verified_block(number)
            .and_then(|block| Some((block.entries().bytes_from(entry)?, block.bytes().len() / block.count())));
        if let Some((bytes, len)) = entry {
            prefetch_lines(bytes.as_ptr(), (len / CACHE_LINE + 2).min(ENTRY_LINES_MAX));
        }
    }

    /// Returns an already verified block, unless it would have to be decompressed.
    fn verified_block(&self, number: usize) -> Option<BlockRef<'_>> {
        if let Some(decompressed) = self.cache().peek(number) {
            return Some(decompressed.block());
        }
        let stored = self.map.get(byte_range(self.known_handle(number)?)).filter(|_| !self.verifies_reads())?;
        BlockRef::reopen_from_header(Some(stored).filter(|bytes| !is_compressed(bytes))?)
    }
}

fn is_large(handle: BlockHandle) -> bool {
    handle.len as usize >= IN_PLACE_LEN_MIN
}

/// Prefetches the header of the block that starts at these bytes.
#[inline]
pub(super) fn prefetch_block_header(block: &[u8]) {
    prefetch_lines(block.as_ptr(), BLOCK_LINES);
}

/// Prefetches the entries that a binary search in a block may touch, so that it does not stall at
/// each step.
pub(super) fn prefetch_entries(entries: Entries<'_>) {
    let (count, lines) = (entries.offsets.len(), entries.bytes.len().div_ceil(CACHE_LINE));
    if count <= lines {
        let starts = (0..count).filter_map(|entry| entries.bytes_from(entry));
        starts.for_each(|entry| prefetch_lines(entry.as_ptr(), TOUCHED_LINES));
    } else {
        prefetch_lines(entries.bytes.as_ptr(), lines);
    }
}
