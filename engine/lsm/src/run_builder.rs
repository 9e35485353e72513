//! Splits a sorted run into SSTables while it is written.
//!
//! Guards: no table is empty.
//! Does not: end a table by itself, because only the caller knows the last version of a key.

use std::rc::Rc;

use corering_base::error::Result;
use corering_format::manifest::TableMeta;

use super::compaction::{RunTarget, TABLE_BYTES};
use super::file::{TableIdentity, file_name};
use super::writer::TableWriter;

/// The tables of a run that is being written.
pub struct RunBuilder<'a> {
    pub(super) target: RunTarget<'a>,
    current: Option<TableWriter>,
    finished: Vec<TableMeta>,
    /// The numbers of all files that were created.
    ids: Vec<u64>,
}

impl<'a> RunBuilder<'a> {
    pub fn new(target: RunTarget<'a>) -> RunBuilder<'a> {
        RunBuilder { target, current: None, finished: Vec::new(), ids: Vec::new() }
    }

    /// Returns the table for the next entry, creating one if needed.
    #[inline]
    pub fn table(&mut self) -> Result<&mut TableWriter> {
        match &mut self.current {
            Some(table) => Ok(table),
            none => Ok(none.insert(create_table(&mut self.target, &mut self.ids)?)),
        }
    }

    /// Whether the current table has reached its target size.
    #[inline]
    pub fn is_table_full(&self) -> bool {
        self.current.as_ref().is_some_and(|table| table.has_reached(self.target.table_bytes, TABLE_BYTES))
    }

    /// Ends and syncs the current table, if there is one.
    pub async fn finish_table(&mut self) -> Result<()> {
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

    /// Removes the run's files after an error. The next open removes any that remain.
    pub(super) fn discard(self) {
        drop(self.current);
        for id in self.ids {
            let _ = self.target.fs.remove_file(&self.target.dir.join(file_name(id)));
        }
    }
}

fn create_table(target: &mut RunTarget<'_>, ids: &mut Vec<u64>) -> Result<TableWriter> {
    let id = (target.next_file)();
    let identity = TableIdentity { db_id: target.db_id, shard: target.shard, id };
    let executor = Rc::clone(&target.executor);
    let table =
        TableWriter::create(executor, target.fs, target.dir, identity, target.ring_version, target.compression)?;
    ids.push(id);
    Ok(table)
}
