//! A part of a keyspace, read in one direction.

use std::borrow::Cow;
use std::ops::{Bound, RangeBounds};

use corering_base::error::Result;
use corering_base::ids::Keyspace;

use super::fence::{KEPT, fence};
use super::merge::Direction;
use super::source::{Cursor, Expect};

/// What part of a keyspace is read, and in which direction.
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

    /// The key is not behind the end, in the range's direction.
    pub fn is_before_end(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        let within = match self.direction {
            Direction::Forward => (Bound::Unbounded, self.upper.as_ref().map(Vec::as_slice)),
            Direction::Reverse => (self.lower.as_ref().map(Vec::as_slice), Bound::Unbounded),
        };
        keyspace == self.keyspace && within.contains(key)
    }

    /// Whatever comes before a key with this fence on the way is before the range's end.
    pub(super) fn end_fence(&self) -> u128 {
        let (end, last) = match self.direction {
            Direction::Forward => (&self.upper, &[0xff; KEPT][..]),
            Direction::Reverse => (&self.lower, &[][..]),
        };
        let end = match end {
            Bound::Included(end) | Bound::Excluded(end) => end,
            Bound::Unbounded => last,
        };
        fence(self.keyspace, end, 0)
    }

    /// Brings a cursor to the range's first key.
    pub fn start(&self, cursor: &mut Cursor) -> Result<()> {
        self.start_all(std::slice::from_mut(cursor))
    }

    /// The same of several: what memory and the disk have to bring for them comes at the same time.
    pub(super) fn start_all<C: AsMut<Cursor>>(&self, cursors: &mut [C]) -> Result<()> {
        let (keyspace, key) = self.sought();
        for step in [Expect::Begin, Expect::Next] {
            cursors.iter_mut().for_each(|cursor| cursor.as_mut().expect(keyspace, &key, step));
        }
        // Those in memory first, while the others' blocks come.
        for cursor in cursors.iter_mut().map(AsMut::as_mut).filter(|cursor| cursor.is_in_memory()) {
            self.start_at(cursor, keyspace, &key)?;
        }
        for cursor in cursors.iter_mut().map(AsMut::as_mut).filter(|cursor| !cursor.is_in_memory()) {
            cursor.expect(keyspace, &key, Expect::Last);
        }
        for cursor in cursors.iter_mut().map(AsMut::as_mut).filter(|cursor| !cursor.is_in_memory()) {
            self.start_at(cursor, keyspace, &key)?;
        }
        Ok(())
    }

    fn start_at(&self, cursor: &mut Cursor, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        match self.direction {
            Direction::Forward => cursor.seek(keyspace, key)?,
            Direction::Reverse => return cursor.seek_before(keyspace, key),
        }
        if matches!(self.lower, Bound::Excluded(_)) && cursor.key() == Some((keyspace, key)) {
            cursor.next_key()?;
        }
        Ok(())
    }

    /// Where cursors search for the range's first key: there or behind it on the way forward, before it on the way back.
    fn sought(&self) -> (Keyspace, Cow<'_, [u8]>) {
        let key: Cow<'_, [u8]> = match (self.direction, &self.lower, &self.upper) {
            (Direction::Forward, Bound::Unbounded, _) => Cow::default(),
            (Direction::Forward, Bound::Included(lower) | Bound::Excluded(lower), _) => lower.into(),
            (Direction::Reverse, _, Bound::Excluded(upper)) => upper.into(),
            // The first key behind `upper` is `upper` and a zero.
            (Direction::Reverse, _, Bound::Included(upper)) => [upper, &[0][..]].concat().into(),
            (Direction::Reverse, _, Bound::Unbounded) => match self.keyspace.0.checked_add(1) {
                Some(next) => return (Keyspace(next), Cow::default()),
                // No keyspace lies behind the last: no key is longer than this one.
                None => vec![0xff; corering_base::options::KEY_LEN_MAX + 1].into(),
            },
        };
        (self.keyspace, key)
    }
}
