//! Lookups in a table's index and bloom filter.
//!
//! Guards: no result depends on damaged bytes. A lookup that meets some is repeated in sections that
//! are rebuilt from the blocks. If that is impossible, the index fails and the filter admits the key.

use std::ops::Range;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::prefetch::prefetch;
use corering_format::bloom::BloomRef;
use corering_format::table_index::{BlockHandle, IndexEntry, IndexRef};
use corering_runtime::OnMiss;

use super::file::Table;
use super::sections::Sections;

impl Table {
    /// `lookup` returns `None` if it meets damage.
    #[inline(always)]
    fn look_up_intact<'a, T>(&self, sections: &'a Sections, lookup: impl Fn(&'a Sections) -> Option<T>) -> Result<T> {
        let mut current = sections;
        // Rebuilt sections are not rebuilt again.
        loop {
            match lookup(current) {
                Some(found) => return Ok(found),
                None => current = self.rebuilt_sections(current)?,
            }
        }
    }

    /// An entry of an index that has just been verified.
    pub(super) fn entry_in<'a>(&self, index: &IndexRef<'a>, i: usize) -> Result<IndexEntry<'a>> {
        index.entry(i).ok_or_else(|| self.damaged(self.footer().index.start, index.entry_damage(i)))
    }

    #[inline(never)]
    pub(super) fn index_entry(&self, number: usize) -> Result<IndexEntry<'_>> {
        if number >= self.block_count() {
            let what = format!("block {number} of {}", self.block_count());
            return Err(Error::corrupt(self.path(), self.footer().index.start, what));
        }
        self.look_up_intact(self.sections(OnMiss::Wait)?, |sections| sections.entry(number))
    }

    /// The offset and length of block `number`.
    pub(super) fn block_handle(&self, number: usize) -> Result<BlockHandle> {
        match self.sections(OnMiss::Wait)?.fences.block_handle(number) {
            Some(handle) => Ok(handle),
            None => Ok(self.index_entry(number)?.0),
        }
    }

    /// Like [`Table::block_handle`], for the result of a search: `None` past the last block.
    #[inline(always)]
    pub(super) fn found_handle(&self, number: usize) -> Result<Option<BlockHandle>> {
        match self.known_handle(number) {
            None if number < self.block_count() => Ok(Some(self.index_entry(number)?.0)),
            handle => Ok(handle),
        }
    }

    /// Like [`Table::block_handle`], for a hint: `None` also if the index is not loaded, or damaged.
    #[inline]
    pub(super) fn known_handle(&self, number: usize) -> Option<BlockHandle> {
        let sections = self.sections.get()?;
        sections.fences.block_handle(number).or_else(|| handle_in_index(sections, number))
    }

    /// Returns false only if the last key of block `number` is not this key of the table.
    pub(super) fn may_end_with(&self, number: usize, keyspace: Keyspace, key: &[u8]) -> bool {
        let last = || self.index_entry(number).ok().map(|(_, (keyspace, last, _))| (keyspace, last));
        self.sections.get().is_none_or(|sections| sections.fences.may_end_with(number, keyspace, key))
            && last().is_none_or(|last| last == (keyspace, key))
    }

    /// Returns the block with the first version at or after the given one, or the block count if
    /// there is none. The key must be within the table's bounds.
    pub(super) fn search(&self, keyspace: Keyspace, key: &[u8], ts: CommitTs) -> Result<usize> {
        let sections @ Sections { fences, .. } = self.sections(OnMiss::Wait)?;
        let candidates = match fences.is_dense() {
            true => fences.narrow(keyspace, key),
            false => fences.narrow_sparse(keyspace, key, self.block_count()),
        };
        if candidates.is_empty() {
            return Ok(candidates.start);
        }
        self.look_up_intact(sections, |sections| {
            let found = IndexRef::reopen(sections.index())?.lower_bound(candidates.clone(), keyspace, key, ts).ok()?;
            (!sections.is_in_place() || has_intact_neighbours(sections, candidates.clone(), found)).then_some(found)
        })
    }

    /// The block with the first version at or after the given one; `None` past the last block.
    pub(super) fn block_for(&self, keyspace: Keyspace, key: &[u8], ts: CommitTs) -> Result<Option<usize>> {
        if self.meta().upper.cmp_key(keyspace, key).is_lt() {
            return Ok(None);
        }
        if self.meta().lower.cmp_key(keyspace, key).is_gt() {
            return Ok(Some(0));
        }
        Ok(Some(self.search(keyspace, key, ts)?).filter(|number| *number < self.block_count()))
    }

    /// Prefetches the bloom filter bits and the row index bucket that a get will read.
    pub(super) fn prefetch_filter(&self, hash: u64) {
        self.cache().row_index().inspect(|index| index.prefetch(hash));
        if let Some(group) = self.filter().group(hash) {
            prefetch(group.as_ptr());
        }
    }

    /// The bloom filter, which may be damaged. Until it is loaded, it excludes no key.
    #[inline]
    pub(super) fn filter(&self) -> BloomRef<'_> {
        BloomRef::reopen(self.sections.get().map_or(&[], Sections::bloom))
    }

    /// The bloom filter, for a caller that depends on all of it.
    pub(super) fn intact_filter(&self) -> Result<BloomRef<'_>> {
        self.look_up_intact(self.sections(OnMiss::Wait)?, |sections| {
            sections.is_filter_intact(0..sections.bloom().len()).then(|| BloomRef::reopen(sections.bloom()))
        })
    }

    /// Returns false only if the key is not in the table.
    pub(super) fn may_hold(&self, hash: u64) -> bool {
        self.sections.get().is_none_or(|sections| self.admits(sections, hash))
    }

    /// Like [`Table::may_hold`], but loads the filter if needed.
    #[inline(always)]
    pub(super) fn filter_admits(&self, hash: u64, on_miss: OnMiss) -> Result<bool> {
        Ok(self.admits(self.sections(on_miss)?, hash))
    }

    #[inline(always)]
    fn admits(&self, sections: &Sections, hash: u64) -> bool {
        BloomRef::reopen(sections.bloom()).may_hold(hash)
            || (sections.is_in_place() && self.admits_after_verifying(sections, hash))
    }

    #[cold]
    #[inline(never)]
    fn admits_after_verifying(&self, sections: &Sections, hash: u64) -> bool {
        let is_admitted = self.look_up_intact(sections, |sections| {
            let filter = BloomRef::reopen(sections.bloom());
            sections.is_filter_intact(filter.group_range(hash)).then(|| filter.may_hold(hash))
        });
        is_admitted.unwrap_or(true)
    }

    /// The block that would contain a key within the table's bounds.
    pub(super) fn block_of(&self, keyspace: Keyspace, key: &[u8]) -> Option<usize> {
        // `get` loads the index, and reports any error.
        self.sections.get().and_then(|_| self.search(keyspace, key, CommitTs::MAX).ok())
    }
}

#[cold]
#[inline(never)]
fn handle_in_index(sections: &Sections, number: usize) -> Option<BlockHandle> {
    Some(sections.rebuilt().unwrap_or(sections).entry(number)?.0)
}

/// A binary search has compared the candidates on both sides of its result. If those are intact, the
/// result is right, whatever else it has read.
#[cold]
fn has_intact_neighbours(sections: &Sections, candidates: Range<usize>, found: usize) -> bool {
    let mut neighbours = (found.saturating_sub(1)..=found).filter(|number| candidates.contains(number));
    neighbours.all(|number| sections.entry(number).is_some())
}
