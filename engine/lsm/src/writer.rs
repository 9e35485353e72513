//! Writes one SSTable through the shard's executor, without blocking its core.
//!
//! Guards: `finish` returns only after a sync that covers every byte. The caller syncs the
//! directory and adds the table to the manifest; until then, a crash leaves an unreferenced file.
//! Does not: choose entries (`compaction.rs`). They arrive in order, with all versions of a key in
//! one table.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::options::Compression;
use corering_format::block::{BlockBuilder, BlockId, EntryRef, HEADER_LEN, Op, large_block_head, relabel, seal};
use corering_format::bloom;
use corering_format::bloom::BloomBuilder;
use corering_format::compressed::{BlockCompressor, encrypt_block};
use corering_format::footer::{FOOTER_LEN, Footer};
use corering_format::manifest::{KeyBound, TableMeta, TableRole};
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_format::table_index::{BlockHandle, IndexBuilder};
use corering_runtime::cipher::{Cipher, Encryptor, Purpose, TRAILER_LEN};
use corering_runtime::{BLOCK, Executor, Fs, OpenMode, off_core};

use super::block_reads::IN_PLACE_LEN_MIN;
pub use super::buffered_writer::WriteBuffers;
use super::buffered_writer::{BufferedWriter, WRITE_LEN};
use super::file::{TableIdentity, file_name};

/// A block ends before the entry that would make it larger than this…
const BLOCK_LEN: usize = 4 << 10;
/// …unless much of its last page would be left empty; then it may grow to this.
const BLOCK_LEN_MAX: usize = 16 << 10;
/// Values of this size or more get their own block, and bypass the block builder.
const LARGE_VALUE: usize = IN_PLACE_LEN_MIN;
/// From this many bytes per key, a precise bloom filter adds less than 1 % to the table.
const PRECISE_FILTER_ENTRY_LEN: u64 = 256;

/// Keys added to the bloom filter between two yields.
const HASHES_PER_YIELD: usize = 4096;

const _: () = assert!(FOOTER_LEN == BLOCK);

/// Statistics of the entries written so far.
struct Totals {
    entries: u64,
    keys: u64,
    deletes: u64,
    min_ts: CommitTs,
    max_ts: CommitTs,
    lower: Option<KeyBound>,
}

/// Builds one SSTable.
pub struct TableWriter {
    out: BufferedWriter,
    identity: TableIdentity,
    role: TableRole,
    ring_version: u64,
    block: BlockBuilder,
    compressor: BlockCompressor,
    encryptor: Option<Encryptor>,
    /// The buffer in which blocks are encrypted.
    encrypted: Vec<u8>,
    /// The size that the finished blocks would have without compression.
    uncompressed_bytes: u64,
    index: IndexBuilder,
    /// The last key of the last finished block.
    upper: Option<KeyBound>,
    hashes: Vec<u64>,
    totals: Totals,
    /// The last entry was a range tombstone.
    is_in_tombstones: bool,
}

impl TableWriter {
    /// Creates the file, which must not exist.
    pub fn create(
        executor: Rc<dyn Executor>,
        fs: &dyn Fs,
        dir: &Path,
        identity: TableIdentity,
        ring_version: u64,
        compression: Compression,
    ) -> Result<TableWriter> {
        TableWriter::with_buffers(executor, fs, dir, identity, ring_version, compression, WriteBuffers::default())
    }

    /// Like [`TableWriter::create`], with the given buffers.
    pub fn with_buffers(
        executor: Rc<dyn Executor>,
        fs: &dyn Fs,
        dir: &Path,
        identity: TableIdentity,
        ring_version: u64,
        compression: Compression,
        buffers: WriteBuffers,
    ) -> Result<TableWriter> {
        let path: PathBuf = dir.join(file_name(identity.id));
        let file = fs.open(&path, OpenMode::CreateNewDirect).map_err(|error| Error::io("create", &path, error))?;
        Ok(TableWriter {
            out: BufferedWriter::new(executor, file, buffers),
            identity,
            role: TableRole::Keys,
            ring_version,
            block: BlockBuilder::new(),
            compressor: BlockCompressor::new(compression),
            encryptor: fs.cipher().map(Cipher::encryptor),
            encrypted: Vec::new(),
            uncompressed_bytes: 0,
            index: IndexBuilder::default(),
            upper: None,
            hashes: Vec::new(),
            is_in_tombstones: false,
            totals: Totals {
                entries: 0,
                keys: 0,
                deletes: 0,
                min_ts: CommitTs::MAX,
                max_ts: CommitTs::ZERO,
                lower: None,
            },
        })
    }

    /// Sets what the table holds, before the first entry. Only large values belong in a value table.
    #[must_use]
    pub fn with_role(self, role: TableRole) -> TableWriter {
        TableWriter { role, ..self }
    }

    /// Whether data and index have reached `stored` bytes on disk, or `uncompressed` bytes before
    /// compression. The second limit bounds the memory for the bloom filter.
    pub fn has_reached(&self, stored: u64, uncompressed: u64) -> bool {
        let rest = (self.block.len() + self.index.len()) as u64;
        self.out.position() + rest >= stored || self.uncompressed_bytes + rest >= uncompressed
    }

    /// The fast path of [`TableWriter::add`], for the first version of a key that fits the current
    /// block. Returns false if it did nothing.
    #[inline]
    pub fn try_add(&mut self, entry: &EntryRef<'_>) -> bool {
        let fits = self.block.len() + entry.encoded_len() <= BLOCK_LEN
            && self.is_in_tombstones == (entry.keyspace == RANGE_TOMBSTONES);
        if fits {
            self.update_totals(entry, true);
            self.block.push(entry, self.last_hash());
        }
        fits
    }

    /// Appends a version. `is_first` is set for the first version of a key; otherwise the key is
    /// that of the previous entry.
    pub async fn add(&mut self, entry: &EntryRef<'_>, is_first: bool) -> Result<()> {
        // Range tombstones get blocks of their own, so that the index shows whether a damaged block
        // held any.
        let is_tombstone = entry.keyspace == RANGE_TOMBSTONES;
        if std::mem::replace(&mut self.is_in_tombstones, is_tombstone) != is_tombstone || self.block_is_full(entry) {
            self.finish_block().await?;
        }
        match entry.op {
            Op::Put { value, .. } if value.len() >= LARGE_VALUE => {
                self.finish_block().await?;
                self.update_totals(entry, is_first);
                self.add_large(entry, value).await
            }
            Op::Put { .. } | Op::Delete => {
                self.update_totals(entry, is_first);
                self.block.push(entry, self.last_hash());
                Ok(())
            }
        }
    }

    /// Appends a verified, compressed block of another value table without decompressing it. Neither
    /// table is encrypted.
    pub(super) async fn add_compressed(
        &mut self,
        (keyspace, key, ts): (Keyspace, &[u8], CommitTs),
        is_first: bool,
        block: &mut [u8],
    ) -> Result<()> {
        self.finish_block().await?;
        // Neither the totals nor the index depend on the value.
        let op = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &[] };
        let entry = EntryRef { keyspace, key, ts, op };
        self.update_totals(&entry, is_first);
        relabel(block, self.next_block());
        let at = self.out.position();
        self.out.append(block).await?;
        self.upper = Some(Self::index_block(&mut self.index, at, block.len(), &entry));
        Ok(())
    }

    fn block_is_full(&self, entry: &EntryRef<'_>) -> bool {
        if self.block.is_empty() {
            return false;
        }
        let (now, then) = (self.block.len(), self.block.len() + entry.encoded_len());
        let empty = now.next_multiple_of(BLOCK) - now;
        then > BLOCK_LEN && (then > BLOCK_LEN_MAX || empty <= now / 8)
    }

    #[inline(always)]
    fn update_totals(&mut self, entry: &EntryRef<'_>, is_first: bool) {
        let totals = &mut self.totals;
        totals.entries += 1;
        totals.deletes += u64::from(entry.op == Op::Delete);
        totals.min_ts = totals.min_ts.min(entry.ts);
        totals.max_ts = totals.max_ts.max(entry.ts);
        totals.lower.get_or_insert_with(|| KeyBound::new(entry.keyspace, entry.key));
        if is_first {
            totals.keys += 1;
            self.hashes.push(bloom::hash(entry.keyspace, entry.key));
        }
    }

    #[inline]
    fn last_hash(&self) -> u64 {
        *self.hashes.last().expect("an entry was counted")
    }

    fn next_block(&self) -> BlockId {
        let number = self.index.count() as u32;
        BlockId { db_id: self.identity.db_id, table_id: self.identity.id, number }
    }

    /// `last` is the block's last entry.
    fn index_block(index: &mut IndexBuilder, at: u64, len: usize, last: &EntryRef<'_>) -> KeyBound {
        let handle = BlockHandle { at, len: u32::try_from(len).expect("a block is smaller than 4 GiB") };
        index.push(handle, (last.keyspace, last.key, last.ts));
        KeyBound::new(last.keyspace, last.key)
    }

    async fn finish_block(&mut self) -> Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let id = self.next_block();
        let uncompressed = self.block.finish_unsealed(id);
        self.uncompressed_bytes += uncompressed.len().next_multiple_of(BLOCK) as u64;
        let bytes = match (self.compressor.compress_block(uncompressed), &mut self.encryptor) {
            (compressed, Some(encryptor)) => {
                compressed.unwrap_or(uncompressed).clone_into(&mut self.encrypted);
                encrypt_block(&mut self.encrypted, encryptor);
                &self.encrypted[..]
            }
            (Some(compressed), None) => compressed,
            // An uncompressed block is read in place, so align it to span as few pages as possible.
            (None, None) => {
                seal(uncompressed);
                self.out.pad().await?;
                uncompressed
            }
        };
        let (at, len) = (self.out.position(), bytes.len());
        self.out.append(bytes).await?;
        let last = self.block.last().expect("a block has an entry");
        self.upper = Some(Self::index_block(&mut self.index, at, len, &last));
        self.block.clear();
        Ok(())
    }

    async fn add_large_encrypted(&mut self, entry: &EntryRef<'_>, value: &[u8]) -> Result<()> {
        let mut block = large_block_head(self.next_block(), entry, self.last_hash(), |_| ());
        block.reserve_exact(value.len() + TRAILER_LEN);
        for piece in value.chunks(WRITE_LEN) {
            block.extend_from_slice(piece);
            self.out.executor.yield_now().await;
        }
        let mut encryptor = self.encryptor.take().expect("the table is encrypted");
        let encrypt = move || {
            encrypt_block(&mut block, &mut encryptor);
            (block, encryptor)
        };
        let (block, encryptor) = off_core(&*self.out.executor, encrypt).await;
        self.encryptor = Some(encryptor);
        let at = self.out.position();
        self.out.append(&block).await?;
        self.uncompressed_bytes += block.len().next_multiple_of(BLOCK) as u64;
        self.upper = Some(Self::index_block(&mut self.index, at, block.len(), entry));
        Ok(())
    }

    async fn add_large(&mut self, entry: &EntryRef<'_>, value: &[u8]) -> Result<()> {
        if self.encryptor.is_some() {
            return self.add_large_encrypted(entry, value).await;
        }
        // The checksum precedes the value, so compute it first, yielding between pieces.
        let mut crc = crc32fast::Hasher::new();
        for piece in value.chunks(WRITE_LEN) {
            crc.update(piece);
            self.out.executor.yield_now().await;
        }
        let head = large_block_head(self.next_block(), entry, self.last_hash(), |block_crc| block_crc.combine(&crc));
        self.out.pad().await?;
        let at = self.out.position();
        self.out.append(&head).await?;
        self.out.append(value).await?;
        self.uncompressed_bytes += (head.len() + value.len()).next_multiple_of(BLOCK) as u64;
        self.upper = Some(Self::index_block(&mut self.index, at, HEADER_LEN + entry.encoded_len(), entry));
        Ok(())
    }

    /// Writes index, bloom filter and footer, and syncs the file. The table must have at least one
    /// entry.
    pub async fn finish(self) -> Result<TableMeta> {
        Ok(self.finish_for_reuse().await?.0)
    }

    /// Like [`TableWriter::finish`], and returns the buffers for the next table.
    pub async fn finish_for_reuse(mut self) -> Result<(TableMeta, WriteBuffers)> {
        self.finish_block().await?;
        let TableIdentity { db_id, id, .. } = self.identity;
        let index = std::mem::take(&mut self.index);
        let keys = self.hashes.len();
        let has_long_entries = self.uncompressed_bytes >= PRECISE_FILTER_ENTRY_LEN * keys as u64 + BLOCK_LEN as u64;
        let mut bloom = if has_long_entries { BloomBuilder::precise } else { BloomBuilder::new }(keys, db_id, id);
        for hashes in self.hashes.chunks(HASHES_PER_YIELD) {
            bloom.add(hashes);
            self.out.executor.yield_now().await;
        }
        let totals = self.totals;
        let meta = TableMeta {
            id,
            role: self.role,
            bytes: 0,
            entries: totals.entries,
            keys: totals.keys,
            deletes: totals.deletes,
            min_ts: totals.min_ts,
            max_ts: totals.max_ts,
            ring_version: self.ring_version,
            lower: totals.lower.expect("a table has an entry"),
            upper: self.upper.expect("a table has an entry"),
        };
        finish(self.out, self.encryptor, self.identity, index, bloom, meta).await
    }
}

async fn append_section(
    out: &mut BufferedWriter,
    encryptor: &mut Option<Encryptor>,
    purpose: Purpose,
    bytes: &[u8],
) -> Result<()> {
    match encryptor {
        Some(encryptor) => out.append(&encryptor.encrypt(purpose, &[], bytes)).await,
        None => out.append(bytes).await,
    }
}

/// Writes the sections after the data blocks, and syncs the file. `meta` lacks the file's length.
async fn finish(
    mut out: BufferedWriter,
    mut encryptor: Option<Encryptor>,
    identity: TableIdentity,
    index: IndexBuilder,
    bloom: BloomBuilder,
    meta: TableMeta,
) -> Result<(TableMeta, WriteBuffers)> {
    let TableIdentity { db_id, id, shard } = identity;
    out.pad().await?;
    let data_len = out.position();
    let blocks = index.count() as u32;
    if encryptor.is_some() {
        append_section(&mut out, &mut encryptor, Purpose::Index, &index.finish(db_id, id)).await?;
    } else {
        for piece in index.finish_in_pieces(db_id, id) {
            out.append(&piece).await?;
        }
    }
    let bloom_at = out.position();
    append_section(&mut out, &mut encryptor, Purpose::Filter, &bloom.finish()).await?;
    let bloom_end = out.position();
    out.pad().await?;
    let meta = TableMeta { bytes: out.position() + FOOTER_LEN as u64, ..meta };
    let footer = Footer { db_id, shard, blocks, data_len, index: data_len..bloom_at, bloom: bloom_at..bloom_end, meta };
    out.append(&encryptor.as_mut().map_or_else(|| footer.encode(), |encryptor| footer.encrypt(encryptor))).await?;
    Ok((footer.meta, out.finish().await?))
}

/// Writes a table from a prebuilt block, index and bloom filter.
pub(super) async fn write_parts(
    executor: Rc<dyn Executor>,
    fs: &dyn Fs,
    dir: &Path,
    identity: TableIdentity,
    (block, index, bloom): (&[u8], IndexBuilder, BloomBuilder),
    meta: TableMeta,
) -> Result<TableMeta> {
    let path = dir.join(file_name(identity.id));
    let file = fs.open(&path, OpenMode::CreateNewDirect).map_err(|error| Error::io("create", &path, error))?;
    let mut out = BufferedWriter::new(executor, file, WriteBuffers::default());
    let mut encryptor = fs.cipher().map(Cipher::encryptor);
    append_section(&mut out, &mut encryptor, Purpose::LostKeys, block).await?;
    Ok(finish(out, encryptor, identity, index, bloom, meta).await?.0)
}
