//! What a scan will read from the disk next, so that those reads can overlap, or suspend a task.
//!
//! Guards: nothing; these are hints. A scan that needs anything else waits for it.

use std::ops::Bound;

use corering_base::error::Result;
use corering_base::ids::Kind;
use corering_runtime::ColdRange;

use super::{MergedScan, ShardCursor};
use crate::merge::{Direction, Positioned};
use crate::position::Position;
use crate::source::Cursor;
use crate::table_cursor::RunCursor;

impl ShardCursor<'_> {
    fn in_run(&self) -> Option<&RunCursor> {
        if let Cursor::Run(cursor) = &self.cursor { Some(cursor) } else { None }
    }
}

impl MergedScan<'_> {
    /// The ranges of files for which [`MergedScan::restart`] would wait first.
    pub fn cold_ranges_of_restart(&self, direction: Direction, from: Bound<&[u8]>) -> Vec<ColdRange> {
        let runs = self.cursors.iter().filter_map(ShardCursor::in_run).map(RunCursor::run);
        self.range.cold_ranges_of_seek(direction, self.range.clamp(direction, from), runs)
    }

    /// The ranges of files for which the step to the next key would wait first.
    #[inline]
    pub fn cold_ranges_of_step(&self) -> Vec<ColdRange> {
        let moving = self.picker.tied().filter_map(|at| self.cursors[at].in_run());
        moving.filter_map(|cursor| ColdRange::missed_by(cursor.check_step_resident(self.range.direction))).collect()
    }

    /// The same for the next key with its value. After an error the scan must be restarted.
    pub fn cold_ranges_of_row(&mut self) -> Result<Vec<ColdRange>> {
        let ranges = self.cold_ranges_of_step();
        if !ranges.is_empty() || self.values.is_empty() {
            return Ok(ranges);
        }
        let Some(next) = self.advance()? else { return Ok(ranges) };
        self.unread();
        let source = &self.cursors[next];
        let reference = source.position().filter(|stored| stored.kind == Kind::REFERENCE);
        Ok(Vec::from_iter(reference.and_then(|it| ColdRange::missed_by(self.values.check_resident(source.part, it)))))
    }

    /// Starts to read the value at this cursor and those of the next rows, if it may be on the disk.
    pub(super) fn read_values_ahead(&mut self, cursor: usize) {
        let source = &self.cursors[cursor];
        let Some(current) = source.position().filter(|stored| stored.kind == Kind::REFERENCE) else { return };
        let (ahead, direction) = (self.values.count_read(source.part, current), self.range.direction);
        if ahead == 0 {
            return;
        }
        let mut rows: Vec<(usize, &Position)> = Vec::new();
        for source in &self.cursors {
            let decoded = source.in_run().map_or(&[][..], |cursor| cursor.decoded_ahead(direction));
            let skipped = if direction == Direction::Reverse { decoded.len().saturating_sub(ahead + 1) } else { 0 };
            let nearest = decoded.iter().skip(skipped).take(ahead + 1);
            rows.extend(nearest.filter(|row| row.ts <= source.at).map(|row| (source.part, row)));
        }
        rows.retain(|(_, row)| {
            row.keyspace == self.range.keyspace && self.range.is_before_end(row.keyspace, row.key())
        });
        rows.sort_by(|(_, one), (_, other)| direction.cmp_keys(one.key(), other.key()).then(other.ts.cmp(&one.ts)));
        rows.dedup_by(|(_, older), (_, newer)| older.is_same_key(newer));
        for (part, row) in rows.into_iter().take(ahead + 1).filter(|(_, row)| row.kind == Kind::REFERENCE) {
            let _ = self.values.check_resident(part, row);
        }
    }
}
