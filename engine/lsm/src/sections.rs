//! A table's index and bloom filter, and the fence pointers that are built from the index.
//!
//! Guards: both sections are verified before their first use. They are copied into memory while
//! the budget allows, and otherwise read in place, where the kernel can evict them. A lookup in place
//! verifies the bytes that its result depends on. As the budget runs out, a table gets sparse fence
//! pointers, and then none.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use corering_base::error::{Error, Result};
use corering_format::bloom::BloomRef;
use corering_format::encrypted_record::NOT_AUTHENTIC;
use corering_format::table_index::{IndexEntry, IndexRef};
use corering_runtime::cipher::Purpose;
use corering_runtime::{Mapping, OnMiss};

use super::block_cache::IndexReservation;
use super::chunk_checksums::ChunkChecksums;
use super::fence::Fences;
use super::file::Table;

pub(super) struct Sections {
    /// The table's mapping, or a copy of both sections.
    bytes: Mapping,
    index: Range<usize>,
    bloom: Range<usize>,
    /// Sparse or empty if the budget allows no more.
    pub fences: Fences,
    /// `None` for a table that no shard serves.
    reservation: Option<IndexReservation>,
    is_rebuilt: bool,
    /// `None` for a copy.
    in_place: Option<Box<InPlace>>,
}

/// What sections need that are read in the table's mapping.
struct InPlace {
    checksums: ChunkChecksums,
    blocks: usize,
    /// Answers the lookups that meet damage.
    rebuilt: OnceLock<Sections>,
}

impl Sections {
    fn in_memory(index: Vec<u8>, bloom: Vec<u8>, reservation: Option<IndexReservation>) -> Sections {
        let (middle, end) = (index.len(), index.len() + bloom.len());
        let (bytes, fences) = (Arc::new([index, bloom].concat()), Fences::default());
        Sections { bytes, index: 0..middle, bloom: middle..end, fences, reservation, is_rebuilt: false, in_place: None }
    }

    #[inline(always)]
    pub fn is_in_place(&self) -> bool {
        self.in_place.is_some()
    }

    fn is_intact(&self, section: &Range<usize>, bytes: Range<usize>) -> bool {
        let bytes = section.start + bytes.start..section.start + bytes.end;
        self.in_place.as_ref().is_none_or(|it| it.checksums.match_at(&self.bytes, bytes))
    }

    pub fn is_filter_intact(&self, bytes: Range<usize>) -> bool {
        self.is_intact(&self.bloom, bytes)
    }

    /// `None` if the entry does not exist or is damaged.
    pub fn entry(&self, number: usize) -> Option<IndexEntry<'_>> {
        let index = IndexRef::reopen(self.index())?;
        let Some(in_place) = &self.in_place else { return index.entry(number) };
        let (entry, ranges) = index.entry_with_ranges(number).filter(|_| index.count() == in_place.blocks)?;
        ranges.into_iter().all(|bytes| self.is_intact(&self.index, bytes)).then_some(entry)
    }

    pub fn rebuilt(&self) -> Option<&Sections> {
        self.in_place.as_ref()?.rebuilt.get()
    }

    #[inline]
    pub fn index(&self) -> &[u8] {
        self.bytes.get(self.index.clone()).unwrap_or_default()
    }

    #[inline]
    pub fn bloom(&self) -> &[u8] {
        self.bytes.get(self.bloom.clone()).unwrap_or_default()
    }
}

impl Table {
    #[inline(always)]
    pub(super) fn sections(&self, on_miss: OnMiss) -> Result<&Sections> {
        match self.sections.get() {
            Some(sections) => Ok(sections),
            None => self.load_sections(on_miss),
        }
    }

    #[cold]
    #[inline(never)]
    fn load_sections(&self, on_miss: OnMiss) -> Result<&Sections> {
        let stored = self.footer().index.start as usize..self.footer().bloom.end as usize;
        if on_miss == OnMiss::Fail && !self.map.is_resident(stored.clone()) {
            return Err(self.miss(stored));
        }
        // Not inside `get_or_init`: a child that is forked meanwhile would wait for it for ever.
        let loaded = match self.read_sections(self.reserve_for_sections()) {
            Err(error @ Error::Corrupt { .. }) if !self.is_gap() => self.rebuild_sections(error),
            loaded => loaded,
        }?;
        self.note_read(self.footer().index.start);
        Ok(self.sections.get_or_init(|| loaded))
    }

    /// Loads and verifies the index and the bloom filter, unless that has been done. Unlike a read,
    /// it fails if they are damaged.
    pub fn load_index(&self) -> Result<()> {
        if self.sections.get().is_none() {
            let loaded = self.read_sections(self.reserve_for_sections())?;
            self.sections.get_or_init(|| loaded);
        }
        Ok(())
    }

    /// Loads the index and the bloom filter as a read does: damaged ones are rebuilt if possible.
    pub fn load_or_rebuild_index(&self) -> Result<()> {
        self.sections(OnMiss::Wait).map(drop)
    }

    /// Whether a block was found damaged, and so was the index or the filter.
    pub fn is_beyond_rebuild(&self) -> bool {
        self.is_beyond_rebuild.load(Relaxed)
    }

    /// Verifies the index and the bloom filter without keeping them.
    pub fn check_index(&self) -> Result<()> {
        self.read_sections(None).map(drop)
    }

    /// Whether the file is damaged outside its blocks, so that a compaction can replace it without a loss.
    pub fn needs_replacement(&self) -> bool {
        self.outlives_file.load(Relaxed)
            || self.sections.get().is_some_and(|it| it.is_rebuilt || it.rebuilt().is_some())
    }

    /// Records that the file is missing, or damaged outside its blocks. It may wait for the disk.
    pub fn record_failed_reopen(&self, error: &Error) {
        // Its blocks may have changed too.
        self.forget_checked_blocks();
        let has_blocks = self.map.read(self.data_len().saturating_sub(1) as usize, &mut [0]).is_ok();
        // A lookup in a truncated mapping would raise SIGBUS.
        let has_whole_file = || self.map.read(self.map.len() - 1, &mut [0]).is_ok();
        // With a damaged index, a compaction would lose blocks that the next open can find.
        let is_intact = |it: &Sections| {
            !it.is_in_place() || self.check_index().is_ok() || (has_whole_file() && self.rebuilt_sections(it).is_ok())
        };
        let is_readable = !self.is_gap() && has_blocks && self.sections(OnMiss::Wait).is_ok_and(is_intact);
        self.outlives_file.store(is_readable, Relaxed);
        let remedy = if is_readable { "; a compaction will replace it" } else { "" };
        self.report_damage(0, error, &format!("an SSTable in use is damaged or missing{remedy}"));
    }

    fn reserve_for_sections(&self) -> Option<IndexReservation> {
        self.cache().reserve_for_index(self.block_count() as u64, self.index_bytes())
    }

    /// A copy for a lookup that has met damage in `sections`. The first call reads the whole table.
    #[cold]
    pub(super) fn rebuilt_sections<'a>(&self, sections: &'a Sections) -> Result<&'a Sections> {
        let damage = || Error::corrupt(self.path(), self.footer().index.start, "the index or the filter is damaged");
        let rebuilt = &sections.in_place.as_ref().filter(|_| !self.is_gap()).ok_or_else(damage)?.rebuilt;
        if let Some(copy) = rebuilt.get() {
            return Ok(copy);
        }
        let copy = self.rebuild_sections(damage()).map_err(|error| self.record_damage(0, error))?;
        Ok(rebuilt.get_or_init(|| copy))
    }

    /// Replaces sections that are damaged. They hold nothing that the blocks lack.
    fn rebuild_sections(&self, damage: Error) -> Result<Sections> {
        let rebuilt = if self.is_beyond_rebuild() { None } else { self.index_from_blocks()? };
        let Some((index, bloom)) = rebuilt else {
            self.is_beyond_rebuild.store(true, Relaxed);
            return Err(self.record_damage(0, damage));
        };
        let effect = "an SSTable's index is damaged and was rebuilt in memory; a compaction will replace the table";
        self.report_damage(0, &damage, effect);
        self.with_fences(Sections { is_rebuilt: true, ..Sections::in_memory(index, bloom, None) })
    }

    /// Reads and verifies both sections, ignoring earlier results.
    pub(super) fn read_sections(&self, reservation: Option<IndexReservation>) -> Result<Sections> {
        let footer = self.footer();
        let [index, bloom] = [&footer.index, &footer.bloom].map(|range| range.start as usize..range.end as usize);
        self.map.fetch_ahead(index.start..bloom.end);
        let read = |purpose, range: &Range<usize>| {
            let mut stored = vec![0; range.len()];
            self.map.read(range.start, &mut stored).map_err(|error| self.read_error(footer.index.start, error))?;
            let Some(decryptor) = &self.decryptor else { return Ok(stored) };
            let plain = decryptor.decrypt(purpose, &[], &stored);
            plain.ok_or_else(|| Error::corrupt(self.path(), range.start as u64, NOT_AUTHENTIC))
        };
        if reservation.as_ref().is_some_and(|reserved| reserved.has_copy) || self.decryptor.is_some() {
            let (index, bloom) = (read(Purpose::Index, &index)?, read(Purpose::Filter, &bloom)?);
            return self.with_fences(Sections::in_memory(index, bloom, reservation));
        }
        self.map.load_blocking(index.start..bloom.end).map_err(|error| self.read_error(footer.index.start, error))?;
        // Before the verification, so that they cannot include damage.
        let checksums = ChunkChecksums::new(&self.map, index.start..bloom.end);
        self.with_fences(Sections {
            bytes: Arc::clone(&self.map),
            index,
            bloom,
            fences: Fences::default(),
            reservation,
            is_rebuilt: false,
            in_place: Some(Box::new(InPlace { checksums, blocks: self.block_count(), rebuilt: OnceLock::new() })),
        })
    }

    /// Verifies the sections, and adds fence pointers if their reservation allows.
    fn with_fences(&self, sections: Sections) -> Result<Sections> {
        let (footer, blocks) = (self.footer(), self.block_count());
        let (db_id, id) = (footer.db_id, footer.meta.id);
        let index = IndexRef::open(sections.index(), db_id, id).map_err(|e| self.damaged(footer.index.start, e))?;
        BloomRef::open(sections.bloom(), db_id, id).map_err(|e| self.damaged(footer.bloom.start, e))?;
        if index.count() != blocks || blocks == 0 {
            let what = format!("the index has {} blocks, the footer {blocks}", index.count());
            return Err(Error::corrupt(self.path(), footer.index.start, what));
        }
        let mut fenced = Vec::with_capacity(blocks);
        for i in 0..blocks {
            let (handle, (keyspace, key, _)) = self.entry_in(&index, i)?;
            fenced.push((handle, (keyspace, key)));
            if handle.at.checked_add(u64::from(handle.len)).is_none_or(|end| end > footer.data_len) {
                let what = format!("block {i} extends past the data section: {handle:?}");
                return Err(Error::corrupt(self.path(), footer.index.start, what));
            }
        }
        let first = (footer.meta.lower.keyspace, footer.meta.lower.prefix());
        let fences = match &sections.reservation {
            Some(reserved) if reserved.has_sparse_fences => Fences::sparse(first, &fenced),
            Some(reserved) if !reserved.has_fences => Fences::default(),
            _ => Fences::new(first, &fenced),
        };
        Ok(Sections { fences, ..sections })
    }
}
