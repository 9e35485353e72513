//! The large values of a scan: replaces a cursor's position at a reference with one at the value.
//!
//! Guards: the bytes of a value stay valid until [`ScanValues::release`].

#![allow(unsafe_code)]

use corering_base::error::{Error, Result};
use corering_format::block::{EntryRef, Op};
use corering_format::compressed::DecompressedBlock;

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
}

fn read<'a>(tables: &'a [(usize, ValueTables)], part: usize, stored: &Position) -> Result<LoadedValue<'a>> {
    static NONE: ValueTables = ValueTables::NONE;
    let tables = tables.iter().find(|(other, _)| *other == part).map_or(&NONE, |(_, tables)| tables);
    tables.read_in_order(stored.keyspace, stored.key(), stored.row().1, ReadPurpose::Scan)
}

impl ScanValues {
    #[inline]
    pub fn add_part(&mut self, part: usize, tables: &ValueTables) {
        if !tables.is_empty() {
            self.0.get_or_insert_default().tables.push((part, tables.clone()));
        }
    }

    /// Whether `stored` refers to a value that is damaged or missing.
    pub fn is_lost(&self, part: usize, stored: &Position) -> bool {
        let tables = self.0.as_ref().map_or(&[][..], |values| &values.tables);
        is_reference(&stored.row().1) && matches!(read(tables, part, stored), Err(Error::Corrupt { .. }))
    }

    /// `stored` with the value that it refers to, or itself if it is no reference.
    pub fn resolve<'a>(&'a mut self, part: usize, stored: &'a Position) -> Result<&'a Position> {
        if !is_reference(&stored.row().1) {
            return Ok(stored);
        }
        let Values { tables, loaded, position } = &mut **self.0.get_or_insert_default();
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
