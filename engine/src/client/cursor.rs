//! Cursors: seeks and steps in both directions over a snapshot.

use std::ops::Bound;

use corering_base::error::Result;
use corering_base::value::ValueRef;
use corering_lsm::merge::Direction;
use corering_runtime::ColdRange;

use super::{Client, Scan, ScanRange, Snapshot};

/// A key and its value, borrowed from a cursor until its next move.
pub(super) type Row<'a> = (&'a [u8], ValueRef<'a>);

/// A position in a key range of a snapshot; see [`Client::cursor`]. It holds its own snapshot, so
/// it may outlive the one it was created from.
///
/// A cursor is on an entry, before the first one, or after the last one. Each move returns the
/// entry that it reaches, or `None` if it leaves the range. It can then step back into the range.
/// In a [reverse](ScanRange::reverse) range everything is mirrored: the first entry has the
/// greatest key, and "after" means a smaller key.
///
/// A change of direction costs a seek. After an error, the position is unspecified until a seek
/// succeeds.
pub struct Cursor {
    scan: Scan,
    order: Direction,
    keys_only: bool,
}

impl Client {
    /// Creates a cursor over `range` in a snapshot. It is positioned before the first entry. Blocks
    /// as [`Client::scan`] does.
    pub fn cursor(&self, snapshot: &Snapshot, range: ScanRange) -> Result<Cursor> {
        Ok(Cursor { order: range.direction(), scan: self.scan(snapshot, range)?, keys_only: false })
    }
}

impl Cursor {
    /// Makes the cursor return values without their bytes, as [`Scan::next_key`] does.
    #[must_use]
    pub fn keys_only(self) -> Cursor {
        Cursor { keys_only: true, ..self }
    }

    /// Moves to the first entry at or after `key`, which may be outside the range.
    pub fn seek(&mut self, key: &[u8]) -> Result<Option<Row<'_>>> {
        self.restart(self.order, Bound::Included(key))
    }

    /// Moves to the last entry at or before `key`, which may be outside the range.
    pub fn seek_back(&mut self, key: &[u8]) -> Result<Option<Row<'_>>> {
        self.restart(self.order.opposite(), Bound::Included(key))
    }

    /// Moves to the first entry.
    pub fn first(&mut self) -> Result<Option<Row<'_>>> {
        self.restart(self.order, Bound::Unbounded)
    }

    /// Moves to the last entry.
    pub fn last(&mut self) -> Result<Option<Row<'_>>> {
        self.restart(self.order.opposite(), Bound::Unbounded)
    }

    /// Moves to the next entry.
    #[allow(clippy::should_implement_trait)] // the item borrows from the cursor
    #[inline(always)]
    pub fn next(&mut self) -> Result<Option<Row<'_>>> {
        self.step(self.order)
    }

    /// Moves to the previous entry.
    #[inline(always)]
    pub fn prev(&mut self) -> Result<Option<Row<'_>>> {
        self.step(self.order.opposite())
    }

    fn direction(&self, is_backward: bool) -> Direction {
        if is_backward { self.order.opposite() } else { self.order }
    }

    /// The first half of a seek: the next step in this direction reaches the first entry from `from`.
    #[doc(hidden)]
    pub fn rewind(&mut self, from: Bound<&[u8]>, is_backward: bool) -> Result<()> {
        self.scan.restart(self.direction(is_backward), from)
    }

    /// The ranges of files for which [`Cursor::rewind`] would wait first.
    #[doc(hidden)]
    pub fn cold_ranges_of_rewind(&self, from: Bound<&[u8]>, is_backward: bool) -> Vec<ColdRange> {
        self.scan.merged.cold_ranges_of_restart(self.direction(is_backward), from)
    }

    /// The ranges of files for which the next step, which must follow, would wait first.
    #[doc(hidden)]
    pub fn cold_ranges_of_step(&mut self, is_backward: bool) -> Result<Vec<ColdRange>> {
        self.scan.turn(self.direction(is_backward))?;
        if self.keys_only { Ok(self.scan.cold_ranges_of_key()) } else { self.scan.merged.cold_ranges_of_row() }
    }

    fn restart(&mut self, direction: Direction, from: Bound<&[u8]>) -> Result<Option<Row<'_>>> {
        self.scan.restart(direction, from)?;
        self.step(direction)
    }

    #[inline(always)]
    fn step(&mut self, direction: Direction) -> Result<Option<Row<'_>>> {
        self.scan.turn(direction)?;
        match direction {
            _ if self.keys_only => self.scan.next_key(),
            Direction::Forward => self.scan.next_expecting(Direction::Forward),
            Direction::Reverse => self.scan.next_expecting(Direction::Reverse),
        }
    }
}
