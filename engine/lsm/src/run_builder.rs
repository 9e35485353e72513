//! Splits a sorted run into SSTables while it is written, and its large values into value tables.
//!
//! Guards: no table is empty.
//! Does not: end a table by itself, because only the caller knows the last version of a key.

use std::rc::Rc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Kind};
use corering_base::value::ValueRef;
use corering_format::block::{EntryRef, Op};
use corering_format::manifest::{TableMeta, TableRole};
use corering_format::value_reference::{self, is_reference, is_separable};
use corering_runtime::OnMiss;

use super::compaction::{RunTarget, TABLE_BYTES};
use super::file::{ReadPurpose, TableIdentity, file_name};
use super::gap::Gap;
use super::value_tables::ValueTables;
use super::writer::{TableWriter, WriteBuffers};

/// Where a run's large values go.
#[derive(Clone, Copy, Default)]
pub enum LargeValues<'a> {
    /// Values stay with their keys, and references stay references.
    #[default]
    Unchanged,
    /// Values move to value tables of about this size.
    Separate { table_bytes: u64 },
    /// References are replaced by their values from these tables, because the run leaves its shard.
    Inline(&'a ValueTables),
}

/// How a run is divided into files, beyond what its [`RunTarget`] says.
#[derive(Clone, Copy, Default)]
pub struct RunLayout<'a> {
    pub large_values: LargeValues<'a>,
    /// No table ends before it has this size on disk, so that a large shard has few enough.
    pub table_bytes_min: u64,
    /// Whether the tables of keys, and the value tables, are read back while they are written.
    pub reads_back_keys: bool,
    pub reads_back_values: bool,
}

/// The tables of a run that is being written.
pub struct RunBuilder<'a> {
    pub(super) target: RunTarget<'a>,
    layout: RunLayout<'a>,
    current: Option<TableWriter>,
    finished: Vec<TableMeta>,
    current_values: Option<TableWriter>,
    finished_values: Vec<TableMeta>,
    /// The current value table has a version of the current key.
    has_value_of_key: bool,
    /// The versions that were left out, because their values could not be inlined.
    pub(super) lost_values: Vec<Gap>,
    /// The numbers of all files that were created.
    ids: Vec<u64>,
}

impl<'a> RunBuilder<'a> {
    pub fn new(target: RunTarget<'a>) -> RunBuilder<'a> {
        RunBuilder::with_layout(target, RunLayout::default())
    }

    pub(super) fn with_layout(target: RunTarget<'a>, layout: RunLayout<'a>) -> RunBuilder<'a> {
        RunBuilder {
            target,
            layout,
            current: None,
            finished: Vec::new(),
            current_values: None,
            finished_values: Vec::new(),
            has_value_of_key: false,
            lost_values: Vec::new(),
            ids: Vec::new(),
        }
    }

    /// Returns the table for the next entry, creating one if needed.
    #[inline]
    pub fn table(&mut self) -> Result<&mut TableWriter> {
        match &mut self.current {
            Some(table) => Ok(table),
            none => Ok(none.insert(create_table(&mut self.target, &mut self.ids, self.layout.reads_back_keys)?)),
        }
    }

    /// Returns the table for the next large value, creating one if needed.
    pub(super) fn value_table(&mut self) -> Result<&mut TableWriter> {
        match &mut self.current_values {
            Some(table) => Ok(table),
            none => {
                let table = create_table(&mut self.target, &mut self.ids, self.layout.reads_back_values)?;
                Ok(none.insert(table.with_role(TableRole::Values)))
            }
        }
    }

    /// The fast path of [`RunBuilder::add`]; see [`TableWriter::try_add`].
    #[inline]
    pub(super) fn try_add(&mut self, entry: &EntryRef<'_>) -> Result<bool> {
        Ok(!matches!(self.layout.large_values, LargeValues::Inline(_)) && self.table()?.try_add(entry))
    }

    /// Appends a version; see [`TableWriter::add`].
    pub(super) async fn add(&mut self, entry: &EntryRef<'_>, is_first: bool) -> Result<()> {
        self.has_value_of_key &= !is_first;
        match (self.layout.large_values, entry.op) {
            (LargeValues::Separate { .. }, Op::Put { expiry, value, .. }) if is_separable(entry) => {
                let is_first_value = !std::mem::replace(&mut self.has_value_of_key, true);
                let op = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value };
                self.value_table()?.add(&EntryRef { op, ..*entry }, is_first_value).await?;
                let op = Op::Put { kind: Kind::REFERENCE, expiry, value: &value_reference::encode(value) };
                self.table()?.add(&EntryRef { op, ..*entry }, is_first).await
            }
            (LargeValues::Inline(values), Op::Put { kind, expiry, value }) if is_reference(&entry.op) => {
                assert!(is_first, "a run that leaves its shard has only the newest versions");
                let stored = ValueRef { bytes: value, kind, expiry, version: entry.ts };
                let loaded = match values.read_in_order(entry.keyspace, entry.key, stored, ReadPurpose::Background) {
                    Err(Error::Corrupt { .. }) => {
                        self.record_lost_value(values, entry);
                        return Ok(());
                    }
                    loaded => loaded?,
                };
                let op = Op::Put { kind: Kind::BYTES, expiry, value: loaded.resolve(stored).bytes };
                self.table()?.add(&EntryRef { op, ..*entry }, is_first).await
            }
            _ => self.table()?.add(entry, is_first).await,
        }
    }

    fn record_lost_value(&mut self, values: &ValueTables, entry: &EntryRef<'_>) {
        let table = values.locate(entry.keyspace, entry.key, entry.ts, OnMiss::Wait).ok().map(|(table, _)| table);
        self.lost_values.push(Gap::from_value(table, (entry.keyspace, entry.key.to_vec()), entry.ts));
    }

    /// Whether the current table or value table has reached its target size.
    #[inline]
    pub fn is_table_full(&self) -> bool {
        let is_large_enough = |table: &TableWriter| table.has_reached(self.layout.table_bytes_min, u64::MAX);
        let is_full = |table: &TableWriter| table.has_reached(self.target.table_bytes, TABLE_BYTES);
        self.current.as_ref().is_some_and(|table| is_full(table) && is_large_enough(table))
            || self.current_values.as_ref().is_some_and(|table| match self.layout.large_values {
                LargeValues::Separate { table_bytes } => table.has_reached(table_bytes, u64::MAX),
                LargeValues::Unchanged | LargeValues::Inline(_) => false,
            })
    }

    /// Ends and syncs the current table and value table, if there are any.
    pub async fn finish_table(&mut self) -> Result<()> {
        if let Some(table) = self.current_values.take() {
            self.finished_values.push(table.finish().await?);
        }
        if let Some(table) = self.current.take() {
            self.finished.push(table.finish().await?);
        }
        Ok(())
    }

    /// Ends the run and returns its tables.
    pub async fn finish(&mut self) -> Result<Vec<TableMeta>> {
        self.finish_table().await?;
        Ok(std::mem::take(&mut self.finished))
    }

    /// Returns the value tables that have ended.
    pub(super) fn take_value_tables(&mut self) -> Vec<TableMeta> {
        std::mem::take(&mut self.finished_values)
    }

    /// Removes the run's files after an error. The next open removes any that remain.
    pub(super) fn discard(self) {
        drop((self.current, self.current_values));
        for id in self.ids {
            let _ = self.target.fs.remove_file(&self.target.dir.join(file_name(id)));
        }
    }
}

fn create_table(target: &mut RunTarget<'_>, ids: &mut Vec<u64>, reads_back: bool) -> Result<TableWriter> {
    let id = (target.next_file)();
    let identity = TableIdentity { db_id: target.db_id, shard: target.shard, id };
    let executor = Rc::clone(&target.executor);
    let buffers = if reads_back { WriteBuffers::reading_back() } else { WriteBuffers::default() };
    let RunTarget { fs, dir, ring_version, compression, .. } = *target;
    let table = TableWriter::with_buffers(executor, fs, dir, identity, ring_version, compression, buffers)?;
    ids.push(id);
    Ok(table)
}
