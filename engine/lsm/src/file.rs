//! An SSTable on disk, read through a memory mapping.
//!
//! Guards: no byte is used before its checksum is verified: footer, index and bloom filter on open,
//! and each data block on first use. Corruption errors name the file and the byte offset.
//! Does not: detect bit rot under the mapping after that first use, until a compaction or `verify`
//! rereads the block.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_format::block::{BlockId, BlockRef, Entries};
use corering_format::bloom;
use corering_format::bloom::BloomRef;
use corering_format::compressed::{CompressedBlock, DecompressedBlock, VerifiedBlock, is_compressed};
use corering_format::damage::Damage;
use corering_format::encrypted_record::NOT_AUTHENTIC;
use corering_format::footer::{FOOTER_LEN, Footer, FooterFault, TABLE_VERSION};
use corering_format::lost_keys::LostKeys;
use corering_format::manifest::TableMeta;
use corering_format::table_index::{BlockHandle, IndexEntry, IndexRef};
use corering_runtime::cipher::{Cipher, Decryptor, Purpose, TRAILER_LEN};

use super::block_cache::BlockCache;
use super::fence::Fences;
use super::merge::Direction;
pub use corering_base::layout::table_name as file_name;
use corering_base::prefetch::{CACHE_LINE, prefetch, prefetch_lines};
use corering_runtime::{BLOCK, File, LogScope, Mapping};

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

/// The identity that a table is expected to have when it is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableIdentity {
    pub db_id: u64,
    pub shard: ShardId,
    pub id: u64,
}

/// An open SSTable, shared by all readers. Its file may be removed while they read.
pub struct Table {
    file: Arc<TableFile>,
    cache: BlockCache,
}

impl std::ops::Deref for Table {
    type Target = TableFile;

    #[inline(always)]
    fn deref(&self) -> &TableFile {
        &self.file
    }
}

/// The part of a table that is shared when its block cache is replaced.
pub struct TableFile {
    path: PathBuf,
    pub(super) map: Mapping,
    footer: Footer,
    sections: Sections,
    decryptor: Option<Box<Decryptor>>,
    pub(super) fences: Fences,
    /// One bit per block, set once its checksum is verified.
    checked: Box<[AtomicU64]>,
    /// One bit per block, set once it was found damaged. A lock would not be safe after a fork.
    damaged: Box<[AtomicU64]>,
    /// Damage is found and logged on the readers' threads.
    log: LogScope,
    /// Consecutive sampled lookups that passed the bloom filter.
    pub(super) hit_streak: AtomicU8,
}

/// A table's index and bloom filter: in its mapping, or decrypted in memory.
pub(super) struct Sections {
    bytes: Mapping,
    index: Range<u64>,
    bloom: Range<u64>,
}

impl Sections {
    fn read(map: &Mapping, path: &Path, footer: &Footer, decryptor: Option<&Decryptor>) -> Result<Sections> {
        let stored = Sections { bytes: Arc::clone(map), index: footer.index.clone(), bloom: footer.bloom.clone() };
        let Some(decryptor) = decryptor else { return Ok(stored) };
        let decrypt = |purpose, range: &Range<u64>| {
            let plain = decryptor.decrypt(purpose, &[], stored.get(range));
            plain.ok_or_else(|| Error::corrupt(path, range.start, NOT_AUTHENTIC))
        };
        let (index, bloom) = (decrypt(Purpose::Index, &stored.index)?, decrypt(Purpose::Filter, &stored.bloom)?);
        let (middle, end) = (index.len() as u64, (index.len() + bloom.len()) as u64);
        Ok(Sections { bytes: Arc::new([index, bloom].concat()), index: 0..middle, bloom: middle..end })
    }

    /// Empty if the mapping has become shorter.
    #[inline]
    fn get(&self, range: &Range<u64>) -> &[u8] {
        self.bytes.get(range.start as usize..range.end as usize).unwrap_or_default()
    }

    #[inline]
    pub fn index(&self) -> &[u8] {
        self.get(&self.index)
    }

    #[inline]
    pub fn bloom(&self) -> &[u8] {
        self.get(&self.bloom)
    }
}

impl Table {
    /// Maps the table and verifies everything except its data blocks. Reads the index and bloom
    /// filter, about 2% of the file.
    pub fn open(file: &dyn File, expected: TableIdentity) -> Result<Table> {
        Table::open_with(file, expected, None)
    }

    /// Like [`Table::open`], with the cipher of the table's directory.
    pub fn open_with(file: &dyn File, expected: TableIdentity, cipher: Option<&Cipher>) -> Result<Table> {
        let path = file.path().to_path_buf();
        let map = file.map().map_err(|error| Error::io("map", &path, error))?;
        map.fetch(map.len().saturating_sub(FOOTER_LEN)..map.len());
        let (footer, decryptor) = read_footer(&map, &path, expected, cipher)?;
        map.fetch_ahead(footer.index.start.min(footer.bloom.start) as usize..map.len());
        let blocks = footer.blocks as usize;
        let bitmap = || (0..blocks.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        let file = TableFile {
            sections: Sections::read(&map, &path, &footer, decryptor.as_ref())?,
            decryptor: decryptor.map(Box::new),
            path,
            map,
            footer,
            fences: Fences::default(),
            checked: bitmap(),
            damaged: bitmap(),
            log: LogScope::current(),
            hit_streak: AtomicU8::new(0),
        };
        let mut table = Table { file: Arc::new(file), cache: BlockCache::new(0) };
        let TableIdentity { db_id, id, .. } = expected;
        let footer_ref = &table.footer;
        let index =
            IndexRef::open(table.sections.index(), db_id, id).map_err(|e| table.damaged(footer_ref.index.start, e))?;
        BloomRef::open(table.sections.bloom(), db_id, id).map_err(|e| table.damaged(footer_ref.bloom.start, e))?;
        if index.count() != blocks || blocks == 0 {
            let what = format!("the index has {} blocks, the footer {blocks}", index.count());
            return Err(Error::corrupt(&table.path, footer_ref.index.start, what));
        }
        let mut fenced = Vec::with_capacity(blocks);
        for i in 0..blocks {
            let (handle, (keyspace, key, _)) = table.index_entry(&index, i)?;
            fenced.push((handle, (keyspace, key)));
            if handle.at.checked_add(u64::from(handle.len)).is_none_or(|end| end > footer_ref.data_len) {
                let what = format!("block {i} extends past the data section: {handle:?}");
                return Err(Error::corrupt(&table.path, footer_ref.index.start, what));
            }
        }
        let lower = (footer_ref.meta.lower.keyspace, footer_ref.meta.lower.prefix());
        let fences = Fences::new(lower, &fenced);
        Arc::get_mut(&mut table.file).expect("the table is not shared yet").fences = fences;
        table.cache = BlockCache::new(blocks);
        Ok(table)
    }

    pub fn cache(&self) -> &BlockCache {
        &self.cache
    }

    /// The same table with another block cache.
    pub fn with_cache(&self, cache: BlockCache) -> Arc<Table> {
        Arc::new(Table { file: Arc::clone(&self.file), cache })
    }

    /// Whether both refer to the same file, regardless of their block caches.
    pub(super) fn is_same_file(&self, other: &Table) -> bool {
        Arc::ptr_eq(&self.file, &other.file)
    }

    /// Whether no other `Table` shares the file.
    pub(super) fn is_unshared(&mut self) -> bool {
        Arc::get_mut(&mut self.file).is_some()
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn meta(&self) -> &TableMeta {
        &self.footer.meta
    }

    pub fn identity(&self) -> TableIdentity {
        TableIdentity { db_id: self.footer.db_id, shard: self.footer.shard, id: self.footer.meta.id }
    }

    /// A fingerprint that distinguishes this table from all others, including a replacement with
    /// the same identity.
    pub fn fingerprint(&self) -> u64 {
        footer_fingerprint(&self.map[self.map.len() - FOOTER_LEN..])
    }

    pub fn block_count(&self) -> usize {
        self.footer.blocks as usize
    }

    pub(super) fn footer(&self) -> &Footer {
        &self.footer
    }

    pub(super) fn map(&self) -> &[u8] {
        &self.map
    }

    pub(super) fn reread_sections(&self) -> Result<Sections> {
        Sections::read(&self.map, &self.path, &self.footer, self.decryptor.as_deref())
    }

    /// What a gap table records about its keys.
    pub(super) fn recorded_lost_keys(&self) -> Option<LostKeys> {
        let Some(decryptor) = &self.decryptor else { return LostKeys::decode(&self.map) };
        let envelope = self.map.get(..self.fences.block_handle(0)?.len as usize + TRAILER_LEN)?;
        LostKeys::decode(&decryptor.decrypt(Purpose::LostKeys, &[], envelope)?)
    }

    pub(super) fn damaged(&self, base: u64, damage: Damage) -> Error {
        damage.in_file(&self.path, base)
    }

    pub(super) fn index(&self) -> Result<IndexRef<'_>> {
        let section = self.sections.index();
        IndexRef::reopen(section)
            .ok_or_else(|| self.damaged(self.footer.index.start, Damage::new(0, "the index is missing")))
    }

    pub(super) fn index_entry<'a>(&self, index: &IndexRef<'a>, i: usize) -> Result<IndexEntry<'a>> {
        index.entry(i).ok_or_else(|| self.damaged(self.footer.index.start, index.entry_damage(i)))
    }

    /// The offset and length of block `number`.
    pub(super) fn block_handle(&self, number: usize) -> Result<BlockHandle> {
        let outside = || Damage::new(0, format!("block {number} of {}", self.footer.blocks));
        self.fences.block_handle(number).ok_or_else(|| self.damaged(self.footer.index.start, outside()))
    }

    /// Returns false only if the last key of block `number` is not this key of the table.
    pub(super) fn may_end_with(&self, number: usize, keyspace: Keyspace, key: &[u8]) -> bool {
        let last = || self.index().ok()?.entry(number).map(|(_, (keyspace, last, _))| (keyspace, last));
        self.fences.may_end_with(number, keyspace, key) && last().is_none_or(|last| last == (keyspace, key))
    }

    fn block_id(&self, number: usize) -> BlockId {
        BlockId { db_id: self.footer.db_id, table_id: self.footer.meta.id, number: number as u32 }
    }

    /// Returns a verified block for a point lookup. Its bytes stay valid while the table lives.
    #[inline(always)]
    pub(super) fn block_at(&self, handle: BlockHandle, number: usize) -> Result<BlockRef<'_>> {
        match self.cache.get(number) {
            Some(decompressed) => Ok(decompressed.block()),
            None if self.fetch(handle, number) => Ok(self.cache.put(number, self.decompress(handle, number)?).block()),
            None => self.uncompressed_block(handle, number),
        }
    }

    /// Returns a block for a sequential reader. A decompressed block may bypass the block cache.
    #[inline]
    pub(super) fn block_for_iteration(
        &self,
        handle: BlockHandle,
        number: usize,
        purpose: ReadPurpose,
    ) -> Result<VerifiedBlock<'_>> {
        let cached = if purpose == ReadPurpose::Scan { self.cache.get(number) } else { self.cache.peek(number) };
        if let Some(decompressed) = cached {
            return Ok(VerifiedBlock::InPlace(decompressed.block()));
        }
        if !self.fetch(handle, number) {
            return self.uncompressed_block(handle, number).map(VerifiedBlock::InPlace);
        }
        let decompressed = self.decompress(handle, number)?;
        if purpose == ReadPurpose::Scan && self.cache.admits_from_scan(number) {
            return Ok(VerifiedBlock::InPlace(self.cache.put(number, decompressed).block()));
        }
        Ok(VerifiedBlock::Owned(decompressed))
    }

    /// Rereads and verifies a block from the file, ignoring earlier results.
    pub(super) fn reread_block(&self, handle: BlockHandle, number: usize) -> Result<VerifiedBlock<'_>> {
        self.fetch(handle, number);
        let opened = VerifiedBlock::open_with(
            self.stored_bytes(handle),
            handle.len,
            self.block_id(number),
            self.decryptor.as_deref(),
        );
        opened.map_err(|damage| self.record_damage(number, self.damaged(handle.at, damage)))
    }

    /// The file's bytes from the start of a block.
    #[inline(always)]
    pub(super) fn stored_bytes(&self, handle: BlockHandle) -> &[u8] {
        self.map.get(handle.at as usize..).unwrap_or_default()
    }

    #[cold]
    #[inline(never)]
    fn record_damage(&self, number: usize, error: Error) -> Error {
        if self.is_gap() {
            return self.gap_error();
        }
        let bit = 1 << (number % 64);
        if self.damaged.get(number / 64).is_some_and(|word| word.fetch_or(bit, Ordering::Relaxed) & bit == 0) {
            self.log.run(|| tracing::error!(%error, "an SSTable block is damaged; reads of its keys fail until they are rewritten or deleted"));
        }
        error
    }

    /// The number of blocks found damaged in this table, or in the table that this gap table
    /// replaces.
    pub fn damaged_blocks(&self) -> u64 {
        let count = |word: &AtomicU64| u64::from(word.load(Ordering::Relaxed).count_ones());
        if self.is_gap() { 1 } else { self.damaged.iter().map(count).sum() }
    }

    /// Loads a block's bytes into memory. Returns whether it must be decompressed or decrypted.
    #[inline(always)]
    fn fetch(&self, handle: BlockHandle, number: usize) -> bool {
        if !self.is_checked(number) || self.map.is_short_of_memory() {
            self.map.fetch(byte_range(handle));
        }
        is_compressed(self.stored_bytes(handle)) || self.decryptor.is_some()
    }

    #[inline(always)]
    fn uncompressed_block(&self, handle: BlockHandle, number: usize) -> Result<BlockRef<'_>> {
        if !self.is_checked(number) {
            self.check_crc(handle, number).map_err(|error| self.record_damage(number, error))?;
        }
        let block = BlockRef::open(self.stored_bytes(handle), handle.len, self.block_id(number));
        block.map_err(|damage| self.record_damage(number, self.damaged(handle.at, damage)))
    }

    #[inline(never)]
    fn decompress(&self, handle: BlockHandle, number: usize) -> Result<DecompressedBlock> {
        let decompressed = CompressedBlock::open(self.stored_bytes(handle), handle.len, self.block_id(number))
            .and_then(|block| block.decode(self.decryptor.as_deref()));
        let decompressed =
            decompressed.map_err(|damage| self.record_damage(number, self.damaged(handle.at, damage)))?;
        self.set_checked(number);
        Ok(decompressed)
    }

    #[inline(never)]
    fn check_crc(&self, handle: BlockHandle, number: usize) -> Result<()> {
        let (bytes, id) = (self.stored_bytes(handle), self.block_id(number));
        let checked = match is_compressed(bytes) {
            true => CompressedBlock::open(bytes, handle.len, id).map(drop),
            false => BlockRef::open(bytes, handle.len, id).and_then(|block| block.verify_crc()),
        };
        checked.map(|()| self.set_checked(number)).map_err(|damage| self.damaged(handle.at, damage))
    }

    fn set_checked(&self, number: usize) {
        if let Some(word) = self.checked.get(number / 64) {
            word.fetch_or(1 << (number % 64), Ordering::Relaxed);
        }
    }

    /// Verifies a block again if it was used in place. Decompression verifies its input each time.
    #[inline(never)]
    pub(super) fn recheck(&self, handle: BlockHandle, number: usize) -> Result<()> {
        if !self.is_checked(number) || self.cache.peek(number).is_some() || self.fetch(handle, number) {
            return Ok(());
        }
        self.check_crc(handle, number).map_err(|error| {
            self.checked[number / 64].fetch_and(!(1 << (number % 64)), Ordering::Relaxed);
            self.record_damage(number, error)
        })
    }

    pub(super) fn is_checked(&self, number: usize) -> bool {
        self.checked.get(number / 64).is_some_and(|word| word.load(Ordering::Relaxed) & (1 << (number % 64)) != 0)
    }

    /// Starts readahead in the given direction when a sequential reader reaches this block.
    pub(super) fn read_ahead(&self, number: usize, direction: Direction) {
        let Some(BlockHandle { at, .. }) = self.fences.block_handle(number) else { return };
        // Include the padding after the block: few blocks end exactly at a page boundary.
        let end = self.fences.block_handle(number + 1).map_or(self.footer.data_len, |next| next.at);
        if at / READAHEAD_STEP == end / READAHEAD_STEP && at > 0 && end < self.footer.data_len {
            return;
        }
        let range = match direction {
            Direction::Forward => at..(end + READAHEAD_BYTES).min(self.footer.data_len),
            Direction::Reverse => at.saturating_sub(READAHEAD_BYTES)..end,
        };
        self.map.fetch_ahead(range.start as usize..range.end as usize);
    }

    /// Prefetches the start of a block, if it exists.
    pub(super) fn prefetch_block(&self, number: usize) {
        let cached = self.cache.peek(number).map(DecompressedBlock::bytes);
        if let Some(bytes) = cached.or_else(|| Some(self.stored_bytes(self.fences.block_handle(number)?))) {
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
        let address = |number| Some(self.cache.peek(number)?.bytes().as_ptr().addr());
        address(number).and_then(|here| Some(address(next)?.wrapping_sub(here))).unwrap_or(in_file)
    }

    /// The second prefetch stage: the entries of the block.
    pub(super) fn prefetch_entries(&self, number: usize) {
        if self.is_checked(number)
            && !self.map.is_short_of_memory()
            && let Some(block) = self.verified_block(number)
        {
            prefetch_entries(block.entries());
        }
    }

    /// Reads these bytes from disk and blocks until they are in memory.
    pub fn load_blocking(&self, bytes: Range<u64>) -> Result<()> {
        let loaded = self.map.load_blocking(bytes.start as usize..(bytes.end as usize).min(self.map.len()));
        loaded.map_err(|error| Error::io_at("read back", &self.path, bytes.start, error))
    }

    /// Verifies the checksums of the blocks from `first` that end at or before byte `upto`. These
    /// bytes must be in memory. Returns the first block that ends later.
    pub fn check_blocks(&self, first: usize, upto: u64) -> Result<usize> {
        let mut number = first;
        while let Some(handle) =
            self.fences.block_handle(number).filter(|handle| handle.at + u64::from(handle.len) <= upto)
        {
            self.prefetch_block(number + 1);
            self.check_crc(handle, number)?;
            number += 1;
        }
        Ok(number)
    }

    /// Returns the block with the first version at or after the given one, or the block count if
    /// there is none. The key must be within the table's bounds.
    pub(super) fn search(&self, keyspace: Keyspace, key: &[u8], ts: CommitTs) -> Result<usize> {
        let candidates = self.fences.narrow(keyspace, key);
        if candidates.is_empty() {
            return Ok(candidates.start);
        }
        let found = self.index()?.lower_bound(candidates, keyspace, key, ts);
        found.map_err(|e| self.damaged(self.footer.index.start, e))
    }

    /// The block with the first version at or after the given one; `None` past the last block.
    pub(super) fn block_for(&self, keyspace: Keyspace, key: &[u8], ts: CommitTs) -> Result<Option<usize>> {
        if self.footer.meta.upper.cmp_key(keyspace, key).is_lt() {
            return Ok(None);
        }
        if self.footer.meta.lower.cmp_key(keyspace, key).is_gt() {
            return Ok(Some(0));
        }
        Ok(Some(self.search(keyspace, key, ts)?).filter(|number| *number < self.block_count()))
    }

    /// Prefetches the bloom filter bits and the row index bucket that a get will read.
    pub(super) fn prefetch_filter(&self, hash: u64) {
        self.cache.row_index().inspect(|index| index.prefetch(hash));
        if let Some(group) = self.filter().group(hash) {
            prefetch(group.as_ptr());
        }
    }

    pub(super) fn filter(&self) -> BloomRef<'_> {
        BloomRef::reopen(self.sections.bloom())
    }

    pub(super) fn may_hold(&self, hash: u64) -> bool {
        self.filter().may_hold(hash)
    }

    /// The block that would contain a key within the table's bounds.
    pub(super) fn block_of(&self, keyspace: Keyspace, key: &[u8]) -> Option<usize> {
        // `get` reports any error.
        self.search(keyspace, key, CommitTs::MAX).ok()
    }

    /// Prepares to read a block. Returns the bytes to pass to [`prefetch_block_header`], or `None`
    /// if a disk read was started instead.
    pub(super) fn prepare_block(&self, number: usize) -> Option<&[u8]> {
        if let Some(decompressed) = self.cache.peek(number) {
            return Some(decompressed.bytes());
        }
        let handle = self.fences.block_handle(number)?;
        if self.is_checked(number) && !self.map.is_short_of_memory() {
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
        if let Some(decompressed) = self.cache.peek(number) {
            return Some(decompressed.block());
        }
        BlockRef::reopen_from_header(
            self.map.get(byte_range(self.fences.block_handle(number)?)).filter(|bytes| !is_compressed(bytes))?,
        )
    }

    /// [`bloom::hash`], for `get`.
    pub fn hash(keyspace: Keyspace, key: &[u8]) -> u64 {
        bloom::hash(keyspace, key)
    }
}

/// The [`Table::fingerprint`] of the table with this footer.
pub fn footer_fingerprint(footer: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(footer)
}

pub(super) fn byte_range(handle: BlockHandle) -> Range<usize> {
    handle.at as usize..handle.at as usize + handle.len as usize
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

/// Why blocks are read sequentially. Decides whether they enter the block cache.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadPurpose {
    /// A user's scan; similar scans may follow.
    Scan,
    /// Compaction or sampling, which does not indicate what readers need.
    Background,
}

fn read_footer(
    map: &[u8],
    path: &Path,
    expected: TableIdentity,
    cipher: Option<&Cipher>,
) -> Result<(Footer, Option<Decryptor>)> {
    let Some(at) = map.len().checked_sub(FOOTER_LEN) else {
        return Err(Error::corrupt(path, 0, format!("the table is too short: {} bytes", map.len())));
    };
    let (bytes, file_len) = (&map[at..], map.len() as u64);
    let decoded = match cipher {
        Some(cipher) => Footer::decrypt(bytes, file_len, cipher).map(|(footer, decryptor)| (footer, Some(decryptor))),
        None => Footer::decode(bytes, file_len).map(|footer| (footer, None)),
    };
    let (footer, decryptor) = match decoded {
        Ok(decoded) => decoded,
        Err(FooterFault::Damaged(damage)) => return Err(damage.in_file(path, at as u64)),
        Err(FooterFault::Version(version)) => {
            let what = format!("the table has format version {version}; this program reads {TABLE_VERSION}");
            return Err(Error::Incompatible { path: path.to_path_buf(), what });
        }
    };
    let found = TableIdentity { db_id: footer.db_id, shard: footer.shard, id: footer.meta.id };
    if found != expected {
        let what = format!(
            "found table {} of shard {} of database {:016x}, expected table {} of shard {} of {:016x}",
            found.id, found.shard, found.db_id, expected.id, expected.shard, expected.db_id
        );
        return Err(Error::corrupt(path, at as u64, what));
    }
    Ok((footer, decryptor))
}
