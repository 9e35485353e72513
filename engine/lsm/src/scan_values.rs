//! The large values of a scan: replaces a cursor's position at a reference with one at the value.
//!
//! Guards: the bytes of a value stay valid until [`ScanValues::release`].

#![allow(unsafe_code)]

use corering_base::error::{Error, Result};
use corering_format::block::{EntryRef, Op};
use corering_format::compressed::DecompressedBlock;
use corering_runtime::OnMiss;

use super::file::ReadPurpose;
use super::position::Position;
use super::value_tables::{LoadedValue, ValueTables, is_reference};

#[derive(Default)]
pub(super) struct ScanValues(Option<Box<Values>>);

#[derive(Default)]
struct Values {
    /// The value tables of the scan's parts that have any.
    tables: Vec<(usize, ValueTables)>,
    /// Values that returned rows still borrow from.
    loaded: Vec<DecompressedBlock>,
    /// Reachable only through the result of [`ScanValues::resolve`].
    position: Option<Position>,
    /// Values since the last seek that may have come from the disk.
    cold_reads: usize,
}

/// A scan reads this many values ahead at first, and one more after each [`READS_PER_STEP`].
const AHEAD_MIN: usize = 2;
const AHEAD_MAX: usize = 16;
const READS_PER_STEP: usize = 8;

fn tables_of(tables: &[(usize, ValueTables)], part: usize) -> &ValueTables {
    static NONE: ValueTables = ValueTables::NONE;
    tables.iter().find(|(other, _)| *other == part).map_or(&NONE, |(_, tables)| tables)
}

fn read<'a>(tables: &'a [(usize, ValueTables)], part: usize, stored: &Position) -> Result<LoadedValue<'a>> {
    tables_of(tables, part).read_in_order(stored.keyspace, stored.key(), stored.row().1, ReadPurpose::Scan)
}

impl ScanValues {
    #[inline]
    pub fn add_part(&mut self, part: usize, tables: &ValueTables) {
        if !tables.is_empty() {
            self.0.get_or_insert_default().tables.push((part, tables.clone()));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn tables(&self) -> &[(usize, ValueTables)] {
        self.0.as_ref().map_or(&[], |values| &values.tables)
    }

    /// Whether `stored` refers to a value that is damaged or missing.
    pub fn is_lost(&self, part: usize, stored: &Position) -> bool {
        is_reference(&stored.row().1) && matches!(read(self.tables(), part, stored), Err(Error::Corrupt { .. }))
    }

    /// Fails with a miss if the value of this reference is not in memory, and starts to read it.
    pub fn check_resident(&self, part: usize, stored: &Position) -> Result<()> {
        tables_of(self.tables(), part).check_resident(stored.keyspace, stored.key(), stored.ts)
    }

    /// Counts the read of this reference's value. Returns how many of the next values to read ahead.
    pub fn count_read(&mut self, part: usize, stored: &Position) -> usize {
        let found = tables_of(self.tables(), part).locate(stored.keyspace, stored.key(), stored.ts, OnMiss::Fail);
        let is_in_memory = found.is_ok_and(|(table, number)| table.is_in_memory(number));
        let Some(values) = self.0.as_mut().filter(|_| !is_in_memory) else { return 0 };
        values.cold_reads += 1;
        AHEAD_MAX.min(AHEAD_MIN + values.cold_reads / READS_PER_STEP)
    }

    #[inline]
    pub fn on_seek(&mut self) {
        self.0.iter_mut().for_each(|values| values.cold_reads = 0);
    }

    /// `stored` with the value that it refers to, or itself if it is no reference.
    pub fn resolve<'a>(&'a mut self, part: usize, stored: &'a Position) -> Result<&'a Position> {
        if !is_reference(&stored.row().1) {
            return Ok(stored);
        }
        let Values { tables, loaded, position, .. } = &mut **self.0.get_or_insert_default();
        let value = read(tables, part, stored)?.resolve_into(stored.row().1, loaded);
        let op = Op::Put { kind: value.kind, expiry: value.expiry, value: value.bytes };
        // SAFETY: the position is used only during `'a`, for which the key and the value are borrowed.
        Ok(position.insert(unsafe { Position::new(&EntryRef { op, ..stored.entry() }) }))
    }

    #[inline]
    pub fn release(&mut self) {
        if let Some(values) = &mut self.0 {
            values.loaded.clear();
        }
    }
}
