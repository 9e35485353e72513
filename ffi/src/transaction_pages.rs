//! The entries of a transaction's iterator, copied from a cursor page by page.
//!
//! Guards: an iterator that only moves forward reads ahead, so it does not see the transaction's
//! later writes within its current page. After a seek or a step back, a page is a single entry.

use std::sync::{Arc, Weak};

use crate::engine::{Entry, ScanRange, Transaction, TransactionCursor, ValueRef};
use crate::failure::{Failure, HandleFault};
use crate::iterator::{FILL_BYTES, Place, Step, corering_scan_options, is_string};
use crate::object::HandleKind;
use crate::options::corering_scan_flags::*;
use crate::transaction::Txn;

/// Entries per page. The first page is small, for callers that read only a few entries.
const PAGE_FIRST: usize = 16;
const PAGE_MAX: usize = 256;

pub(crate) struct Pages {
    txn: Weak<Txn>,
    range: ScanRange,
    keys_only: bool,
    strings_only: bool,
    /// Created at the first read, which takes the transaction's snapshot.
    cursor: Option<TransactionCursor>,
    step: Step,
    /// The entries before `at` were returned. The page is kept until there is another entry.
    page: Vec<Entry>,
    at: usize,
    /// Earlier pages, to which the program may still hold pointers.
    retained: Vec<Vec<Entry>>,
    read_ahead: ReadAhead,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadAhead {
    /// The length of the next page.
    Entries(usize),
    /// The current page ends the range.
    LastPage,
    /// That page is used up too. The iterator no longer needs its transaction to say so.
    Finished,
    Off,
}

impl Pages {
    pub(crate) fn new(txn: &Arc<Txn>, range: ScanRange, options: &corering_scan_options) -> Pages {
        Pages {
            txn: Arc::downgrade(txn),
            range,
            keys_only: options.has(CORERING_SCAN_KEYS_ONLY),
            strings_only: options.has(CORERING_SCAN_STRINGS_ONLY),
            cursor: None,
            step: Step::Next,
            page: Vec::new(),
            at: 0,
            retained: Vec::new(),
            read_ahead: ReadAhead::Entries(PAGE_FIRST),
        }
    }

    /// Frees the earlier pages.
    pub(crate) fn release(&mut self) {
        self.retained.clear();
    }

    /// Prepares for a call that returns entries.
    pub(crate) fn begin(&mut self, step: Step, place: Place) -> Result<(), Failure> {
        let has_read_ahead = self.read_ahead != ReadAhead::Off;
        if has_read_ahead && step == Step::Next {
            return Ok(());
        }
        self.txn()?.lock()?.check_open()?;
        (self.step, self.read_ahead) = (step, ReadAhead::Off);
        if place == Place::PastEntry || (place == Place::OnEntry && has_read_ahead) {
            self.page.truncate(self.at);
            if let (Some(cursor), Some(last)) = (&mut self.cursor, self.page.last()) {
                cursor.set_position(&last.key);
            }
        }
        Ok(())
    }

    /// Finds the first entry from `key`, or from an end of the range, in the direction of `step`.
    /// Returns whether there is one.
    pub(crate) fn seek(&mut self, step: Step, key: Option<&[u8]>) -> Result<bool, Failure> {
        let strings_only = self.strings_only;
        let found = self.with_cursor(|cursor, tx| {
            let found = match (step, key) {
                (Step::Next, Some(key)) => cursor.seek(tx, key)?,
                (Step::Prev, Some(key)) => cursor.seek_back(tx, key)?,
                (Step::Next, None) => cursor.first(tx)?,
                (Step::Prev, None) => cursor.last(tx)?,
            };
            match found.map(to_entry) {
                Some(entry) if strings_only && !is_string(entry.value.kind) => read_entry(cursor, tx, step, true),
                found => Ok(found),
            }
        })?;
        (self.page, self.at, self.read_ahead) = (Vec::from_iter(found), 0, ReadAhead::Off);
        Ok(!self.page.is_empty())
    }

    /// Returns the next entry in the direction of the current call. No more than `limit` entries
    /// are read.
    pub(crate) fn next_ref(&mut self, limit: u64) -> Result<Option<(&[u8], ValueRef<'_>)>, Failure> {
        if self.at == self.page.len() && !self.read_page(limit)? {
            return Ok(None);
        }
        let Entry { key, value } = &self.page[self.at];
        self.at += 1;
        Ok(Some((key, value.lend())))
    }

    /// Counts up to `limit` entries of an iterator that has not been read.
    pub(crate) fn count(&mut self, limit: u64) -> Result<u64, Failure> {
        self.keys_only = true;
        let strings_only = self.strings_only;
        self.with_cursor(|cursor, tx| {
            let mut count = 0;
            while count < limit
                && let Some((_, value)) = cursor.next(tx)?
            {
                count += u64::from(!strings_only || is_string(value.kind));
            }
            Ok(count)
        })
    }

    /// Returns false at the end of the range.
    fn read_page(&mut self, limit: u64) -> Result<bool, Failure> {
        let len = match self.read_ahead {
            ReadAhead::Entries(len) => len.min(usize::try_from(limit).unwrap_or(usize::MAX)),
            ReadAhead::Off => 1,
            ReadAhead::LastPage => {
                self.txn()?;
                self.read_ahead = ReadAhead::Finished;
                return Ok(false);
            }
            ReadAhead::Finished => return Ok(false),
        };
        let (step, strings_only) = (self.step, self.strings_only);
        let (page, is_last) = self.with_cursor(|cursor, tx| {
            let (mut page, mut bytes) = (Vec::with_capacity(len), 0);
            while page.len() < len && bytes < FILL_BYTES {
                let Some(entry) = read_entry(cursor, tx, step, strings_only)? else { return Ok((page, true)) };
                bytes += entry.key.len() + entry.value.bytes.len();
                page.push(entry);
            }
            Ok((page, false))
        })?;
        if let ReadAhead::Entries(len) = self.read_ahead {
            self.read_ahead = match is_last {
                true if page.is_empty() => ReadAhead::Finished,
                true => ReadAhead::LastPage,
                false => ReadAhead::Entries(PAGE_MAX.min(2 * len)),
            };
        }
        if page.is_empty() {
            return Ok(false);
        }
        self.retained.push(std::mem::replace(&mut self.page, page));
        self.at = 0;
        Ok(true)
    }

    fn txn(&self) -> Result<Arc<Txn>, Failure> {
        self.txn.upgrade().ok_or(Failure::Handle(HandleFault::Closed { kind: HandleKind::Tx }))
    }

    fn with_cursor<T>(
        &mut self,
        f: impl FnOnce(&mut TransactionCursor, &mut Transaction) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let txn = self.txn()?;
        let mut tx = txn.lock()?;
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            unset => {
                let cursor = tx.cursor(self.range.clone())?;
                unset.insert(if self.keys_only { cursor.keys_only() } else { cursor })
            }
        };
        f(cursor, &mut tx)
    }
}

fn to_entry((key, value): (&[u8], ValueRef<'_>)) -> Entry {
    Entry { key: key.to_vec(), value: value.to_value() }
}

/// Moves to the next entry that the scan does not leave out, and copies it.
fn read_entry(
    cursor: &mut TransactionCursor,
    tx: &mut Transaction,
    step: Step,
    strings_only: bool,
) -> Result<Option<Entry>, Failure> {
    loop {
        let found = match step {
            Step::Next => cursor.next(tx)?,
            Step::Prev => cursor.prev(tx)?,
        };
        if found.is_none_or(|(_, value)| !strings_only || is_string(value.kind)) {
            return Ok(found.map(to_entry));
        }
    }
}
