//! Full verification of an SSTable: reads every byte and reports the first corruption.
//!
//! Guards: beyond the checksums that readers verify, keys are in order across blocks; the index,
//! bloom filter and footer counts match the entries; and all padding is zero.

use std::cmp::Ordering;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::{Op, cmp_versions};
use corering_format::bloom;
use corering_format::bloom::BloomRef;
use corering_format::compressed::is_compressed;
use corering_format::damage::Damage;
use corering_format::footer::FOOTER_LEN;
use corering_format::manifest::{KeyBound, TableMeta};
use corering_format::table_index::IndexRef;

use super::file::Table;
use super::merge::Direction;

/// Totals over the entries, for comparison with the footer.
struct EntryTotals {
    entries: u64,
    keys: u64,
    deletes: u64,
    min_ts: CommitTs,
    max_ts: CommitTs,
    first: Option<KeyBound>,
    last: Option<(Keyspace, Vec<u8>, CommitTs)>,
}

impl Table {
    /// Verifies the whole table. `progress` receives byte counts as they are read.
    pub fn verify(&self, progress: &mut dyn FnMut(u64)) -> Result<()> {
        if self.is_gap() {
            return Err(self.lost_keys_error());
        }
        let footer = self.footer();
        let meta = self.meta();
        self.load_index()?;
        let sections = self.read_sections(None)?;
        let index = IndexRef::reopen(sections.index()).expect("the index was verified");
        let bloom = BloomRef::reopen(sections.bloom());
        let mut totals = EntryTotals {
            entries: 0,
            keys: 0,
            deletes: 0,
            min_ts: CommitTs::MAX,
            max_ts: CommitTs::ZERO,
            first: None,
            last: None,
        };
        let mut end = 0;
        for number in 0..index.count() {
            let begin = end;
            self.read_ahead(number, Direction::Forward);
            end = self.verify_block(number, begin, &index, &bloom, &mut totals)?;
            progress(end - begin);
        }
        self.verify_zero(end, footer.data_len)?;
        self.verify_zero(footer.data_len, footer.index.start)?;
        self.verify_zero(footer.index.end, footer.bloom.start)?;
        self.verify_zero(footer.bloom.end, meta.bytes - FOOTER_LEN as u64)?;
        self.verify_totals(totals)?;
        progress(meta.bytes - end);
        Ok(())
    }

    /// Verifies a block and adds it to the totals. Returns its end offset.
    fn verify_block(
        &self,
        number: usize,
        begin: u64,
        index: &IndexRef<'_>,
        bloom: &BloomRef<'_>,
        totals: &mut EntryTotals,
    ) -> Result<u64> {
        let (handle, last) = self.entry_in(index, number)?;
        let opened = self.reread_block(handle, number)?;
        let alignment = if is_compressed(self.stored_bytes(handle)) { 1 } else { corering_runtime::BLOCK as u64 };
        if handle.at != begin.next_multiple_of(alignment) {
            let what = format!("block {number} starts at {}, but the previous block ended at {begin}", handle.at);
            return Err(Error::corrupt(self.path(), handle.at, what));
        }
        self.verify_zero(begin, handle.at)?;
        let block = opened.block();
        let wrong = |what: String| self.damaged(handle.at, Damage::new(0, what));
        block.verify_entries().map_err(|error| self.damaged(handle.at, error))?;
        for i in 0..block.count() {
            let entry = block.entry(i).ok_or_else(|| self.damaged(handle.at, block.entries().entry_damage(i)))?;
            let before = totals.last.as_ref().map(|(keyspace, key, ts)| (*keyspace, &key[..], *ts));
            if before.is_some_and(|b| cmp_versions(b, (entry.keyspace, entry.key, entry.ts)) != Ordering::Less) {
                return Err(wrong(format!("entry {i} of block {number} does not sort after the previous entry")));
            }
            if before.is_none_or(|(keyspace, key, _)| (keyspace, key) != (entry.keyspace, entry.key)) {
                totals.keys += 1;
                if !bloom.may_hold(bloom::hash(entry.keyspace, entry.key)) {
                    return Err(wrong(format!("the bloom filter lacks entry {i} of block {number}")));
                }
            }
            totals.entries += 1;
            totals.deletes += u64::from(entry.op == Op::Delete);
            totals.min_ts = totals.min_ts.min(entry.ts);
            totals.max_ts = totals.max_ts.max(entry.ts);
            totals.first.get_or_insert_with(|| KeyBound::new(entry.keyspace, entry.key));
            let (keyspace, key, ts) = totals.last.get_or_insert_default();
            (*keyspace, *ts) = (entry.keyspace, entry.ts);
            key.clear();
            key.extend_from_slice(entry.key);
        }
        match &totals.last {
            Some((keyspace, key, ts)) if block.count() > 0 && (*keyspace, &key[..], *ts) == last => {}
            _ => return Err(wrong(format!("the last version of block {number} does not match the index"))),
        }
        Ok(handle.at + u64::from(handle.len))
    }

    fn verify_totals(&self, totals: EntryTotals) -> Result<()> {
        let meta = self.meta();
        let found = TableMeta {
            entries: totals.entries,
            keys: totals.keys,
            deletes: totals.deletes,
            min_ts: totals.min_ts,
            max_ts: totals.max_ts,
            lower: totals.first.unwrap_or_else(|| meta.lower.clone()),
            upper: totals.last.map_or_else(|| meta.upper.clone(), |(keyspace, key, _)| KeyBound::new(keyspace, &key)),
            ..meta.clone()
        };
        if found != *meta {
            let what = format!("the footer says {meta:?}, the entries are {found:?}");
            return Err(Error::corrupt(self.path(), meta.bytes - FOOTER_LEN as u64, what));
        }
        Ok(())
    }

    fn verify_zero(&self, from: u64, to: u64) -> Result<()> {
        let bytes = self.map.get(from as usize..to as usize);
        let Some(bytes) = bytes else {
            return Err(Error::corrupt(
                self.path(),
                from,
                format!("a section ends at {from}, but the next starts at {to}"),
            ));
        };
        match bytes.iter().position(|byte| *byte != 0) {
            Some(at) => {
                let what = format!("{:#04x} where padding should be zero", bytes[at]);
                Err(Error::corrupt(self.path(), from + at as u64, what))
            }
            None => Ok(()),
        }
    }
}
