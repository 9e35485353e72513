//! The ranges that a transaction's cursors have found empty because of its deletes. A later cursor that
//! starts at the same place skips them, so that taking the first key again and again takes linear time.
//!
//! Guards: a range is forgotten before anything can bring a key back into it.

use std::ops::Bound;

use corering_base::ids::Keyspace;
use corering_lsm::merge::Direction;
use corering_lsm::range::Range;

/// Each put is compared with all of them.
const RANGES_MAX: usize = 8;

/// Each range starts where a cursor did, and ends with the last deleted key that it has passed.
#[derive(Default)]
pub(super) struct EmptiedRanges(Vec<Range>);

impl EmptiedRanges {
    fn position(&self, keyspace: Keyspace, direction: Direction, from: Bound<&[u8]>) -> Option<usize> {
        self.0.iter().position(|it| (it.keyspace, it.direction, it.start(direction)) == (keyspace, direction, from))
    }

    /// The key up to which a cursor that starts at `from` finds nothing.
    pub fn last_key(&self, keyspace: Keyspace, direction: Direction, from: Bound<&[u8]>) -> Option<&[u8]> {
        match self.0[self.position(keyspace, direction, from)?].start(direction.opposite()) {
            Bound::Included(key) => Some(key),
            Bound::Excluded(_) | Bound::Unbounded => None,
        }
    }

    pub fn record(&mut self, keyspace: Keyspace, direction: Direction, from: Bound<Vec<u8>>, last: Vec<u8>) {
        let replaced = self.position(keyspace, direction, from.as_ref().map(Vec::as_slice));
        if let Some(at) = replaced.or((self.0.len() == RANGES_MAX).then_some(0)) {
            self.0.remove(at);
        }
        let last = Bound::Included(last);
        let (lower, upper) = if direction == Direction::Forward { (from, last) } else { (last, from) };
        self.0.push(Range { keyspace, lower, upper, direction });
    }

    #[inline]
    pub fn note_put(&mut self, keyspace: Keyspace, key: &[u8]) {
        self.0.retain(|range| !range.contains(keyspace, key));
    }
}
