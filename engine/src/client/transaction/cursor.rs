//! A transaction's cursor: merges its buffered writes with its snapshot. Scans and counts use it.
//!
//! Guards: every key that the cursor has moved over, with or without a value, is in a range that
//! the commit validates.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

use corering_base::error::{Error, Result};
use corering_base::ids::{Expiry, Keyspace};
use corering_base::value::Value;
use corering_lsm::merge::Direction;
use corering_lsm::range::Range;

use super::{Key, Transaction, TransactionId};
use crate::client::cursor::Row;
use crate::client::{Scan, ScanRange};
use crate::shard::tx::TxWrite;

/// A [`Cursor`](crate::Cursor) over a transaction; see [`Transaction::cursor`].
///
/// Each move takes the transaction, so that it can be written between moves, and sees all its
/// writes so far. The keys that the cursor moves over count as read, as those of a scan do. Each
/// seek starts another range, which counts towards [`Usage::reads`](super::Usage::reads).
///
/// A move fails with [`TxError::Ended`](crate::TxError::Ended) once the transaction has ended, and
/// with [`Error::InvalidArgument`] for another transaction.
pub struct TransactionCursor {
    owner: TransactionId,
    range: Range,
    keys_only: bool,
    /// The next move considers the keys from here.
    from: Bound<Key>,
    /// The direction in which the cursor has left the range.
    ended: Option<Direction>,
    stored: Scan,
    /// The direction in which `stored` continues at `from`; `None` if it needs a seek.
    stored_direction: Option<Direction>,
    /// The current entry, if it is a write of the transaction.
    own: Option<(Vec<u8>, Value)>,
    /// The index in the transaction's `scans` of the range read since the last seek.
    read: Option<usize>,
    /// The changes of the transaction's range deletes that `stored` knows of.
    range_deletes: u64,
}

impl TransactionCursor {
    /// The memtables must be sorted.
    pub(super) fn new(tx: &mut Transaction, range: ScanRange) -> Result<TransactionCursor> {
        let (view, order) = (tx.view(), range.direction());
        Ok(TransactionCursor {
            owner: tx.id,
            stored: tx.client.scan_within(&view, range.clone())?,
            range: range.into(),
            keys_only: false,
            from: Bound::Unbounded,
            ended: Some(order.opposite()),
            stored_direction: Some(order),
            own: None,
            read: None,
            range_deletes: 0,
        })
    }

    /// Makes the cursor return values without their bytes, as [`Scan::next_key`] does.
    #[must_use]
    pub fn keys_only(self) -> TransactionCursor {
        TransactionCursor { keys_only: true, ..self }
    }

    /// Moves to the first entry at or after `key`, which may be outside the range.
    pub fn seek(&mut self, tx: &mut Transaction, key: &[u8]) -> Result<Option<Row<'_>>> {
        self.restart(tx, self.range.direction, Bound::Included(key))
    }

    /// Moves to the last entry at or before `key`, which may be outside the range.
    pub fn seek_back(&mut self, tx: &mut Transaction, key: &[u8]) -> Result<Option<Row<'_>>> {
        self.restart(tx, self.range.direction.opposite(), Bound::Included(key))
    }

    /// Moves to the first entry.
    pub fn first(&mut self, tx: &mut Transaction) -> Result<Option<Row<'_>>> {
        self.restart(tx, self.range.direction, Bound::Unbounded)
    }

    /// Moves to the last entry.
    pub fn last(&mut self, tx: &mut Transaction) -> Result<Option<Row<'_>>> {
        self.restart(tx, self.range.direction.opposite(), Bound::Unbounded)
    }

    /// Moves to the next entry. The current one may have been deleted.
    pub fn next(&mut self, tx: &mut Transaction) -> Result<Option<Row<'_>>> {
        self.check(tx)?;
        self.advance(tx)
    }

    /// Moves to the previous entry. The current one may have been deleted.
    pub fn prev(&mut self, tx: &mut Transaction) -> Result<Option<Row<'_>>> {
        self.check(tx)?;
        self.step(tx, self.range.direction.opposite())
    }

    /// Puts the cursor on `key` without reading anything. The key need not exist; the next step
    /// returns the entry after or before it.
    pub fn set_position(&mut self, key: &[u8]) {
        self.reset(Bound::Excluded(key));
    }

    /// Like [`TransactionCursor::next`], when the transaction was just checked.
    pub(super) fn advance(&mut self, tx: &mut Transaction) -> Result<Option<Row<'_>>> {
        self.step(tx, self.range.direction)
    }

    fn check(&self, tx: &mut Transaction) -> Result<()> {
        if tx.id != self.owner {
            return Err(Error::invalid("the cursor belongs to another transaction"));
        }
        tx.check()
    }

    fn reset(&mut self, from: Bound<&[u8]>) {
        self.from = from.map(|key| (self.range.keyspace, key.to_vec()));
        (self.ended, self.stored_direction, self.read) = (None, None, None);
    }

    fn restart(&mut self, tx: &mut Transaction, direction: Direction, from: Bound<&[u8]>) -> Result<Option<Row<'_>>> {
        self.check(tx)?;
        self.reset(from);
        self.step(tx, direction)
    }

    fn step(&mut self, tx: &mut Transaction, direction: Direction) -> Result<Option<Row<'_>>> {
        if self.ended == Some(direction) {
            return Ok(None);
        }
        if self.range_deletes != tx.deleted_ranges.changes {
            self.stored.hide(tx.deleted_ranges.index.clone().unwrap_or_default());
            (self.range_deletes, self.stored_direction) = (tx.deleted_ranges.changes, None);
        }
        let is_start = self.ended.is_some() || self.stored_direction != Some(direction);
        let origin = if is_start { self.start(tx, direction)? } else { None };
        self.own = self.next_own(tx, direction, origin)?;
        let row = match &self.own {
            Some((key, value)) => Some((&key[..], value.lend())),
            None if self.keys_only => self.stored.next_key()?,
            None => self.stored.next_ref()?,
        };
        if let Some(read) = self.read {
            extend_read(&mut tx.scans[read], &self.range, direction, row.map(|(key, _)| key));
        }
        let Some((key, value)) = row else {
            self.ended = Some(direction);
            return Ok(None);
        };
        if let (None, Some(at)) = (&self.own, value.expiry.unix_ms()) {
            tx.expires = Expiry::at_ms(tx.expires.unix_ms().map_or(at, |first| first.min(at)));
        }
        set_excluded(&mut self.from, self.range.keyspace, key);
        Ok(row)
    }

    /// Prepares the first step after a seek, after a change of direction, or into the range. Returns
    /// where it starts, if the transaction has writes that it may have to skip.
    fn start(&mut self, tx: &mut Transaction, direction: Direction) -> Result<Option<Bound<Vec<u8>>>> {
        let from = if self.ended.is_some() { Bound::Unbounded } else { self.from.as_ref().map(|(_, key)| &key[..]) };
        let from = self.range.clamp(direction, from);
        if self.read.is_none() && !tx.options.read_only {
            tx.check_read_limit()?;
            self.read = Some(tx.scans.len());
            tx.scans.push(empty_range_at(self.range.keyspace, direction, from));
        }
        let (keyspace, origin) = (self.range.keyspace, (!tx.writes.is_empty()).then(|| from.map(<[u8]>::to_vec)));
        let skipped = tx.emptied.last_key(keyspace, direction, from).filter(|key| self.range.contains(keyspace, key));
        let from = skipped.map_or(from, Bound::Excluded);
        if self.stored_direction.take() != Some(direction) || skipped.is_some() {
            self.stored.restart(direction, from)?;
        }
        self.from = from.map(|key| (keyspace, key.to_vec()));
        (self.ended, self.stored_direction) = (None, Some(direction));
        Ok(origin)
    }

    /// Moves to the transaction's next put, unless a stored entry comes first. Skips the stored
    /// entries that its writes replace, and remembers that if the cursor has just started at `origin`.
    fn next_own(
        &mut self,
        tx: &mut Transaction,
        direction: Direction,
        origin: Option<Bound<Vec<u8>>>,
    ) -> Result<Option<(Vec<u8>, Value)>> {
        let (mut found, mut has_skipped) = (None, false);
        loop {
            if !tx.deferred.is_empty() {
                self.preview_next(tx, direction)?;
            }
            let Some((key, write)) = self.next_write(&tx.writes, direction) else { break };
            let order = self.stored.next_key()?.map(|(stored, _)| direction.cmp_keys(stored, key));
            if order != Some(Ordering::Equal) {
                self.stored.unread();
            }
            if order == Some(Ordering::Less) {
                break;
            }
            if let Some(value) = tx.value_of(write) {
                // The step then moves `from` past it.
                found = Some((key.to_vec(), if self.keys_only { Value { bytes: Vec::new(), ..value } } else { value }));
                break;
            }
            set_excluded(&mut self.from, self.range.keyspace, key);
            has_skipped = true;
        }
        if let (Some(origin), Bound::Excluded((keyspace, last)), true) = (origin, &self.from, has_skipped) {
            tx.emptied.record(*keyspace, direction, origin, last.clone());
        }
        Ok(found)
    }

    /// If the next key has blind updates, makes their result visible among the writes.
    fn preview_next(&mut self, tx: &mut Transaction, direction: Direction) -> Result<()> {
        let (keyspace, from) = (self.range.keyspace, self.from.as_ref().map(|(_, key)| &key[..]));
        let updated = tx.deferred.next_key(keyspace, direction, from);
        let Some(key) = updated.filter(|key| self.range.contains(keyspace, key)) else { return Ok(()) };
        if self.next_write(&tx.writes, direction).is_some_and(|(written, _)| direction.cmp_keys(written, key).is_le()) {
            return Ok(());
        }
        let is_next = self.stored.next_key()?.is_none_or(|(stored, _)| direction.cmp_keys(stored, key).is_ge());
        self.stored.unread();
        if !is_next {
            return Ok(());
        }
        let key = key.to_vec();
        tx.preview_key(keyspace, &key, Transaction::get)
    }

    /// The first write from `from` within the range.
    fn next_write<'t>(
        &self,
        writes: &'t BTreeMap<Key, TxWrite>,
        direction: Direction,
    ) -> Option<(&'t [u8], &'t TxWrite)> {
        let keyspace = self.range.keyspace;
        let ((found_in, key), write) = match (direction, self.from.as_ref()) {
            (Direction::Forward, Bound::Unbounded) => writes.range((keyspace, Vec::new())..).next(),
            (Direction::Forward, from) => writes.range((from, Bound::Unbounded)).next(),
            (Direction::Reverse, Bound::Unbounded) => match keyspace.0.checked_add(1) {
                Some(next) => writes.range(..(Keyspace(next), Vec::new())).next_back(),
                None => writes.last_key_value(),
            },
            (Direction::Reverse, from) => writes.range((Bound::Unbounded, from)).next_back(),
        }?;
        self.range.contains(*found_in, key).then_some((key, write))
    }
}

/// Sets a bound, reusing its buffer.
fn set_excluded(bound: &mut Bound<Key>, keyspace: Keyspace, key: &[u8]) {
    match bound {
        Bound::Excluded((_, buffer)) => key.clone_into(buffer),
        Bound::Included(_) | Bound::Unbounded => *bound = Bound::Excluded((keyspace, key.to_vec())),
    }
}

/// An empty range next to `from`, which [`extend_read`] then extends in `direction`.
fn empty_range_at(keyspace: Keyspace, direction: Direction, from: Bound<&[u8]>) -> Range {
    let end = match (from, direction) {
        (Bound::Included(key) | Bound::Excluded(key), _) => Bound::Excluded(key.to_vec()),
        (Bound::Unbounded, Direction::Forward) => Bound::Excluded(Vec::new()),
        // There is no greatest key, so this range is only nearly empty.
        (Bound::Unbounded, Direction::Reverse) => Bound::Excluded(vec![0xff; 64]),
    };
    let from = from.map(<[u8]>::to_vec);
    let (lower, upper) = if direction == Direction::Forward { (from, end) } else { (end, from) };
    Range { keyspace, lower, upper, direction: Direction::Forward }
}

/// Extends `read` in `direction` to the key that was reached, or else to the end of `range`.
fn extend_read(read: &mut Range, range: &Range, direction: Direction, reached: Option<&[u8]>) {
    if reached.is_some_and(|key| read.contains(range.keyspace, key)) {
        return;
    }
    let end = match direction {
        Direction::Forward => &mut read.upper,
        Direction::Reverse => &mut read.lower,
    };
    match (end, reached) {
        (Bound::Included(buffer), Some(key)) => key.clone_into(buffer),
        (end, Some(key)) => *end = Bound::Included(key.to_vec()),
        (end, None) => *end = range.start(direction.opposite()).map(<[u8]>::to_vec),
    }
}
