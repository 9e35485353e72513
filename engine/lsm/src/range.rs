//! Key ranges for scans, and seeking cursors to their start.

use std::borrow::Cow;
use std::ops::{Bound, RangeBounds};

use corering_base::error::Result;
use corering_base::ids::Keyspace;
use corering_runtime::ColdRange;

use super::fence::{FENCE_KEY_LEN, fence};
use super::merge::Direction;
use super::source::{Cursor, PrefetchStage};
use super::table_set::Run;

/// A key range within a keyspace, and the direction in which to read it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Range {
    pub keyspace: Keyspace,
    pub lower: Bound<Vec<u8>>,
    pub upper: Bound<Vec<u8>>,
    pub direction: Direction,
}

impl Range {
    pub fn all(keyspace: Keyspace, direction: Direction) -> Range {
        Range { keyspace, lower: Bound::Unbounded, upper: Bound::Unbounded, direction }
    }

    /// Whether the key is not past the end of the range, in the range's direction.
    pub fn is_before_end(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        let within = match self.direction {
            Direction::Forward => (Bound::Unbounded, self.upper.as_ref().map(Vec::as_slice)),
            Direction::Reverse => (self.lower.as_ref().map(Vec::as_slice), Bound::Unbounded),
        };
        keyspace == self.keyspace && within.contains(key)
    }

    pub fn contains(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        keyspace == self.keyspace && (self.start(Direction::Forward), self.start(Direction::Reverse)).contains(key)
    }

    /// The bound at which a scan in `direction` starts.
    #[inline]
    pub fn start(&self, direction: Direction) -> Bound<&[u8]> {
        match direction {
            Direction::Forward => self.lower.as_ref().map(Vec::as_slice),
            Direction::Reverse => self.upper.as_ref().map(Vec::as_slice),
        }
    }

    /// The later of `from` and the range's start, in `direction`.
    pub fn clamp<'a>(&'a self, direction: Direction, from: Bound<&'a [u8]>) -> Bound<&'a [u8]> {
        let start = self.start(direction);
        match (from, start) {
            (Bound::Unbounded, _) => start,
            (_, Bound::Unbounded) => from,
            (Bound::Included(key) | Bound::Excluded(key), Bound::Included(first)) => {
                if direction.cmp_keys(key, first).is_lt() { start } else { from }
            }
            (Bound::Included(key) | Bound::Excluded(key), Bound::Excluded(before)) => {
                if direction.cmp_keys(key, before).is_le() { start } else { from }
            }
        }
    }

    /// Every key that comes before this fence in the range's direction is before the end of the
    /// range.
    #[inline]
    pub(super) fn end_fence(&self) -> u128 {
        let (end, last) = match self.direction {
            Direction::Forward => (&self.upper, &[0xff; FENCE_KEY_LEN][..]),
            Direction::Reverse => (&self.lower, &[][..]),
        };
        let end = match end {
            Bound::Included(end) | Bound::Excluded(end) => end,
            Bound::Unbounded => last,
        };
        fence(self.keyspace, end, 0)
    }

    /// Seeks a cursor to the range's first key.
    pub fn seek_to_start(&self, cursor: &mut Cursor) -> Result<()> {
        self.seek_all_to_start(std::slice::from_mut(cursor))
    }

    /// Seeks several cursors to the range's first key.
    #[inline]
    pub(super) fn seek_all_to_start<C: AsMut<Cursor>>(&self, cursors: &mut [C]) -> Result<()> {
        self.seek_all(self.start(self.direction), cursors)
    }

    /// Seeks several cursors to the first key from `from` in the range's direction, overlapping
    /// their cache misses and disk reads.
    pub(super) fn seek_all<C: AsMut<Cursor>>(&self, from: Bound<&[u8]>, cursors: &mut [C]) -> Result<()> {
        let (keyspace, key) = self.seek_target(self.direction, from);
        let is_excluded = matches!(from, Bound::Excluded(_));
        for stage in [PrefetchStage::First, PrefetchStage::Second] {
            cursors.iter_mut().for_each(|cursor| cursor.as_mut().prepare_seek(keyspace, &key, stage));
        }
        // Seek the memtable cursors first, while the other cursors' blocks load.
        for cursor in cursors.iter_mut().map(AsMut::as_mut).filter(|cursor| cursor.is_in_memory()) {
            self.seek_cursor(cursor, keyspace, &key, is_excluded)?;
        }
        for cursor in cursors.iter_mut().map(AsMut::as_mut).filter(|cursor| !cursor.is_in_memory()) {
            cursor.prepare_seek(keyspace, &key, PrefetchStage::Third);
        }
        for cursor in cursors.iter_mut().map(AsMut::as_mut).filter(|cursor| !cursor.is_in_memory()) {
            self.seek_cursor(cursor, keyspace, &key, is_excluded)?;
        }
        Ok(())
    }

    /// The ranges of files for which a scan of these runs would wait first.
    pub fn cold_ranges_of_start<'a>(&self, runs: impl Iterator<Item = &'a Run>) -> Vec<ColdRange> {
        self.cold_ranges_of_seek(self.direction, self.start(self.direction), runs)
    }

    pub(super) fn cold_ranges_of_seek<'a>(
        &self,
        direction: Direction,
        from: Bound<&[u8]>,
        runs: impl Iterator<Item = &'a Run>,
    ) -> Vec<ColdRange> {
        let (keyspace, key) = self.seek_target(direction, from);
        runs.filter_map(|run| ColdRange::missed_by(run.check_seek_resident(keyspace, &key))).collect()
    }

    #[inline]
    fn seek_cursor(&self, cursor: &mut Cursor, keyspace: Keyspace, key: &[u8], is_excluded: bool) -> Result<()> {
        match self.direction {
            Direction::Forward => cursor.seek(keyspace, key)?,
            Direction::Reverse => return cursor.seek_before(keyspace, key),
        }
        if is_excluded && cursor.key() == Some((keyspace, key)) {
            cursor.next_key()?;
        }
        Ok(())
    }

    /// The seek target. The first key is at or after it in a forward scan, and before it in a
    /// reverse scan.
    #[inline]
    pub(super) fn seek_target<'a>(&self, direction: Direction, from: Bound<&'a [u8]>) -> (Keyspace, Cow<'a, [u8]>) {
        let key: Cow<'a, [u8]> = match (direction, from) {
            (Direction::Forward, Bound::Unbounded) => Cow::default(),
            (Direction::Forward, Bound::Included(lower) | Bound::Excluded(lower)) => lower.into(),
            (Direction::Reverse, Bound::Excluded(upper)) => upper.into(),
            // The successor of `upper` is `upper` followed by a zero byte.
            (Direction::Reverse, Bound::Included(upper)) => [upper, &[0][..]].concat().into(),
            (Direction::Reverse, Bound::Unbounded) => match self.keyspace.0.checked_add(1) {
                Some(next) => return (Keyspace(next), Cow::default()),
                // The last keyspace has no successor, so use a key longer than any valid key.
                None => vec![0xff; corering_base::options::KEY_LEN_MAX + 1].into(),
            },
        };
        (self.keyspace, key)
    }
}
