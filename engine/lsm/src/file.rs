//! An SSTable on disk: its identity, its footer, and the damage found in it.
//!
//! Guards: no byte is used before its checksum is verified. Corruption errors name the file and the
//! byte offset.
//! Does not: load the index and the bloom filter (`sections.rs`), search them (`index_lookup.rs`),
//! or read blocks (`block_reads.rs`).

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use corering_base::error::{Error, Result};
use corering_base::ids::{Keyspace, ShardId};
use corering_format::block::BlockId;
use corering_format::bloom;
use corering_format::damage::Damage;
use corering_format::footer::{FOOTER_LEN, Footer, FooterFault, TABLE_VERSION};
use corering_format::lost_keys::LostKeys;
use corering_format::manifest::TableMeta;
use corering_format::table_index::BlockHandle;
use corering_runtime::cipher::{Cipher, Decryptor, Purpose, TRAILER_LEN};

use super::block_cache::BlockCache;
pub use super::block_reads::ReadPurpose;
use super::sections::Sections;
pub use corering_base::layout::table_name as file_name;
use corering_runtime::{File, LogScope, MappedFile, Mapping};

const READABLE: u64 = u64::MAX;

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
    fingerprint: u64,
    /// Loaded on first use.
    pub(super) sections: OnceLock<Sections>,
    /// The sections are damaged, and so is a block.
    pub(super) is_beyond_rebuild: AtomicBool,
    /// The file no longer opens, but this handle can still read it.
    pub(super) outlives_file: AtomicBool,
    /// See [`Table::verify_reads`].
    pub(super) verifies_reads: AtomicBool,
    /// See [`Table::treat_unreadable_as_damaged`].
    pub(super) is_unreadable_damaged: AtomicBool,
    pub(super) decryptor: Option<Box<Decryptor>>,
    /// One bit per block, set while it is verified and was resident when it was last read.
    pub(super) checked: Box<[AtomicU64]>,
    /// One bit per block, set once it was found damaged. A lock would not be safe after a fork.
    damaged: Box<[AtomicU64]>,
    /// The number of those bits that are set.
    damaged_count: AtomicU64,
    /// The offset of a read that has failed and not succeeded since, or [`READABLE`]. The disk may
    /// recover, so its keys do not count as lost.
    unreadable_at: AtomicU64,
    /// Damage is found and logged on the readers' threads.
    log: LogScope,
    /// Consecutive sampled lookups that passed the bloom filter.
    pub(super) hit_streak: AtomicU8,
}

impl TableFile {
    /// No block is read through the mapping before it has been verified again.
    pub(super) fn forget_checked_blocks(&self) {
        self.checked.iter().for_each(|word| word.store(0, Ordering::Relaxed));
    }
}

impl MappedFile for TableFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn note_failed_read(&self, at: u64, error: &Error) {
        if error.is_failed_read()
            && self.unreadable_at.compare_exchange(READABLE, at, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        {
            // A read through the mapping would raise SIGBUS.
            self.forget_checked_blocks();
            self.log.run(
                || tracing::error!(%error, "an SSTable cannot be read: the disk fails, or the file was cut short"),
            );
        }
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
        let table = Table::open_lazily(file, expected, cipher)?;
        table.load_index()?;
        Ok(table)
    }

    /// Like [`Table::open_with`], but reads only the footer. The first reader loads the rest.
    pub fn open_lazily(file: &dyn File, expected: TableIdentity, cipher: Option<&Cipher>) -> Result<Table> {
        let path = file.path().to_path_buf();
        let map = file.map().map_err(|error| Error::io("map", &path, error))?;
        let Some(at) = map.len().checked_sub(FOOTER_LEN) else {
            return Err(Error::corrupt(path, 0, format!("the table is too short: {} bytes", map.len())));
        };
        let mut bytes = [0; FOOTER_LEN];
        // A miss would load the data around the footer, too.
        map.fetch_ahead(at..map.len());
        map.read(at, &mut bytes).map_err(|error| Error::io_at("read", &path, at as u64, error))?;
        let (footer, decryptor) = decode_footer(&bytes, at as u64, &path, expected, cipher)?;
        let blocks = footer.blocks as usize;
        let bitmap = || (0..blocks.div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        let file = TableFile {
            sections: OnceLock::new(),
            is_beyond_rebuild: AtomicBool::new(false),
            outlives_file: AtomicBool::new(false),
            verifies_reads: AtomicBool::new(false),
            is_unreadable_damaged: AtomicBool::new(false),
            decryptor: decryptor.map(Box::new),
            path,
            map,
            footer,
            fingerprint: footer_fingerprint(&bytes),
            checked: bitmap(),
            damaged: bitmap(),
            damaged_count: AtomicU64::new(0),
            unreadable_at: AtomicU64::new(READABLE),
            log: LogScope::current(),
            hit_streak: AtomicU8::new(0),
        };
        let table = Table { file: Arc::new(file), cache: BlockCache::new(blocks) };
        if table.is_gap() || blocks == 0 {
            table.load_index()?;
        }
        Ok(table)
    }

    /// The bytes that [`Table::load_index`] reads.
    pub fn index_bytes(&self) -> u64 {
        self.footer.bloom.end - self.footer.index.start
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

    /// The error of a read that must not wait for these bytes of the file.
    pub(super) fn miss(&self, bytes: std::ops::Range<usize>) -> Error {
        corering_runtime::ColdRange::error(&self.map, bytes, Arc::clone(&self.file) as _)
    }

    /// The same for a read that copies a block.
    pub(super) fn miss_of_copy(&self, handle: BlockHandle, number: usize) -> Error {
        corering_runtime::ColdRange::error_of_copy(&self.map, byte_range(handle), number, Arc::clone(&self.file) as _)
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
        self.fingerprint
    }

    pub fn block_count(&self) -> usize {
        self.footer.blocks as usize
    }

    /// The bytes of all blocks.
    pub fn data_len(&self) -> u64 {
        self.footer.data_len
    }

    pub(super) fn footer(&self) -> &Footer {
        &self.footer
    }

    /// What a gap table records about its keys.
    pub(super) fn recorded_lost_keys(&self) -> Option<LostKeys> {
        let Some(decryptor) = &self.decryptor else { return LostKeys::decode(&self.map) };
        let envelope = self.map.get(..self.block_handle(0).ok()?.len as usize + TRAILER_LEN)?;
        LostKeys::decode(&decryptor.decrypt(Purpose::LostKeys, &[], envelope)?)
    }

    pub(super) fn damaged(&self, base: u64, damage: Damage) -> Error {
        damage.in_file(&self.path, base)
    }

    pub(super) fn block_id(&self, number: usize) -> BlockId {
        BlockId { db_id: self.footer.db_id, table_id: self.footer.meta.id, number: number as u32 }
    }

    #[cold]
    #[inline(never)]
    pub(super) fn record_damage(&self, number: usize, error: Error) -> Error {
        if self.is_gap() {
            return self.gap_error();
        }
        let effect = "an SSTable block is damaged; reads of its keys fail until they are rewritten or deleted";
        self.report_damage(number, &error, effect);
        error
    }

    /// Counts a block as damaged, and logs that once.
    pub(super) fn report_damage(&self, number: usize, error: &Error, effect: &str) {
        let bit = 1 << (number % 64);
        if self.damaged.get(number / 64).is_some_and(|word| word.fetch_or(bit, Ordering::Relaxed) & bit == 0) {
            self.damaged_count.fetch_add(1, Ordering::Relaxed);
            self.log.run(|| tracing::error!(%error, "{effect}"));
        }
    }

    /// Whether a read has failed, and no later read of the same bytes has succeeded.
    pub fn is_unreadable(&self) -> bool {
        self.unreadable_at.load(Ordering::Relaxed) != READABLE
    }

    pub(super) fn note_read(&self, at: u64) {
        if self.unreadable_at.load(Ordering::Relaxed) == at {
            self.unreadable_at.store(READABLE, Ordering::Relaxed);
        }
    }

    /// From now on, a read that the disk fails returns [`Error::Corrupt`], so that its keys count as
    /// lost. Only for a table that is copied: a compaction must not drop keys that may come back.
    pub fn treat_unreadable_as_damaged(&self) {
        self.is_unreadable_damaged.store(true, Ordering::Relaxed);
    }

    /// Takes over what another handle of the same file has found by reading all of it.
    pub fn adopt_damage(&self, other: &Table) {
        self.unreadable_at.store(other.unreadable_at.load(Ordering::Relaxed), Ordering::Relaxed);
        if self.is_unreadable() {
            self.forget_checked_blocks();
        }
        for ((damaged, checked), found) in self.damaged.iter().zip(&self.checked).zip(&other.damaged) {
            let found = found.load(Ordering::Relaxed);
            let new = found & !damaged.fetch_or(found, Ordering::Relaxed);
            self.damaged_count.fetch_add(new.count_ones().into(), Ordering::Relaxed);
            checked.fetch_and(!found, Ordering::Relaxed);
        }
    }

    /// The number of blocks found damaged in this table, or in the table that this gap table
    /// replaces.
    pub fn damaged_blocks(&self) -> u64 {
        if self.is_gap() { 1 } else { self.damaged_count.load(Ordering::Relaxed) }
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

/// Decodes the footer that starts at offset `at`.
fn decode_footer(
    bytes: &[u8],
    at: u64,
    path: &Path,
    expected: TableIdentity,
    cipher: Option<&Cipher>,
) -> Result<(Footer, Option<Decryptor>)> {
    let file_len = at + FOOTER_LEN as u64;
    let decoded = match cipher {
        Some(cipher) => Footer::decrypt(bytes, file_len, cipher).map(|(footer, decryptor)| (footer, Some(decryptor))),
        None => Footer::decode(bytes, file_len).map(|footer| (footer, None)),
    };
    let (footer, decryptor) = match decoded {
        Ok(decoded) => decoded,
        Err(FooterFault::Damaged(damage)) => return Err(damage.in_file(path, at)),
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
        return Err(Error::corrupt(path, at, what));
    }
    Ok((footer, decryptor))
}
