//! A table's index and bloom filter, and the fence pointers that are built from the index.
//!
//! Guards: both sections are verified before their first use. They are copied into memory while
//! the block cache's budget allows, and otherwise read in place, where the kernel can evict them.

use std::ops::Range;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_format::bloom::BloomRef;
use corering_format::encrypted_record::NOT_AUTHENTIC;
use corering_format::table_index::IndexRef;
use corering_runtime::cipher::Purpose;
use corering_runtime::{Mapping, OnMiss};

use super::block_cache::IndexReservation;
use super::fence::Fences;
use super::file::Table;

pub(super) struct Sections {
    /// The table's mapping, or a copy of both sections.
    bytes: Mapping,
    index: Range<usize>,
    bloom: Range<usize>,
    pub fences: Fences,
    _reservation: Option<IndexReservation>,
}

impl Sections {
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
        let loaded = self.read_sections(self.cache().reserve_for_index(self.index_bytes()));
        let loaded = loaded.map_err(|error| match error {
            // The database may be open already, so that only this starts the repair of a replica.
            Error::Corrupt { .. } if !self.is_gap() => self.record_damage(0, error),
            error => error,
        })?;
        Ok(self.sections.get_or_init(|| loaded))
    }

    /// Reads and verifies both sections, ignoring earlier results. With a reservation they are copied.
    pub(super) fn read_sections(&self, reservation: Option<IndexReservation>) -> Result<Sections> {
        let footer = self.footer();
        let [index, bloom] = [&footer.index, &footer.bloom].map(|range| range.start as usize..range.end as usize);
        self.map.fetch_ahead(index.start..bloom.end);
        let read = |purpose, range: &Range<usize>| {
            let mut stored = vec![0; range.len()];
            self.map.read(range.start, &mut stored).map_err(|error| self.read_error(range.start as u64, error))?;
            let Some(decryptor) = &self.decryptor else { return Ok(stored) };
            let plain = decryptor.decrypt(purpose, &[], &stored);
            plain.ok_or_else(|| Error::corrupt(self.path(), range.start as u64, NOT_AUTHENTIC))
        };
        let (bytes, index, bloom): (Mapping, _, _) = if reservation.is_some() || self.decryptor.is_some() {
            let (index, bloom) = (read(Purpose::Index, &index)?, read(Purpose::Filter, &bloom)?);
            let (middle, end) = (index.len(), index.len() + bloom.len());
            (Arc::new([index, bloom].concat()), 0..middle, middle..end)
        } else {
            self.map.populate(index.start..bloom.end).map_err(|error| self.read_error(footer.index.start, error))?;
            (Arc::clone(&self.map), index, bloom)
        };
        let sections = Sections { bytes, index, bloom, fences: Fences::default(), _reservation: reservation };
        Ok(Sections { fences: self.verify_sections(&sections)?, ..sections })
    }

    fn verify_sections(&self, sections: &Sections) -> Result<Fences> {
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
            let (handle, (keyspace, key, _)) = self.index_entry(&index, i)?;
            fenced.push((handle, (keyspace, key)));
            if handle.at.checked_add(u64::from(handle.len)).is_none_or(|end| end > footer.data_len) {
                let what = format!("block {i} extends past the data section: {handle:?}");
                return Err(Error::corrupt(self.path(), footer.index.start, what));
            }
        }
        Ok(Fences::new((footer.meta.lower.keyspace, footer.meta.lower.prefix()), &fenced))
    }
}
