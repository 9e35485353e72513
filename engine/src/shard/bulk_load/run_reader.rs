//! Reads the newest version of each key of several sorted runs, in key order.
//!
//! Guards: a damaged block is an error, unlike in a scan or a compaction.
//! Does not: apply range tombstones or expiries.

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_format::block::Op;
use corering_format::record::OpRef;
use corering_lsm::merge::{Direction, MergePicker};
use corering_lsm::source::{Cursor, Source};
use corering_lsm::table_set::{Run, TableSet};

pub(super) struct RunReader {
    cursors: Vec<Cursor>,
    picker: MergePicker,
}

impl RunReader {
    /// Starts at the first key at or after `key`.
    pub fn seek(newest_first: &[Run], keyspace: Keyspace, key: &[u8]) -> Result<RunReader> {
        let cursors = newest_first.iter().map(|run| Source::Run(run.clone()).cursor());
        let mut cursors = cursors.collect::<Result<Vec<_>>>()?;
        cursors.iter_mut().try_for_each(|cursor| cursor.seek(keyspace, key))?;
        Ok(RunReader { picker: MergePicker::new(Direction::Forward, &cursors), cursors })
    }

    pub fn next(&mut self) -> Result<Option<OpRef<'_>>> {
        self.picker.tied().try_for_each(|tied| self.cursors[tied].next_key())?;
        let entry = self.picker.choose(&self.cursors).map(|position| position.entry());
        Ok(entry.map(|entry| OpRef { keyspace: entry.keyspace, key: entry.key, change: entry.op }))
    }
}

/// Calls `f` with each key that starts with `prefix`, and its value.
pub(super) async fn for_each_value(
    tables: &TableSet,
    keyspace: Keyspace,
    prefix: &[u8],
    mut f: impl AsyncFnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let mut reader = RunReader::seek(tables.runs(), keyspace, prefix)?;
    while let Some(op) = reader.next()?.filter(|op| op.keyspace == keyspace && op.key.starts_with(prefix)) {
        if let Op::Put { value, .. } = op.change {
            f(op.key, value).await?;
        }
    }
    Ok(())
}
