//! The entries of a transaction's or a remote iterator, copied from a cursor page by page.
//!
//! Guards: an iterator that only moves forward reads ahead, so it does not see the transaction's
//! later writes within its current page. After a seek or a step back, a page is a single entry.

use std::sync::{Arc, Weak};

use corering_connect::{Cursor, CursorOptions, PageRequest, Position};

use crate::backend::Backend;
use crate::backend::Backend::{Local, Remote};
use crate::engine::{Entry, Transaction, TransactionCursor, ValueRef};
use crate::failure::{Failure, HandleFault};
use crate::iterator::{FILL_BYTES, Place, Step, is_string};
use crate::object::HandleKind;
use crate::status::corering_status::CORERING_ERROR_CORRUPT;
use crate::transaction::Txn;

/// Entries per page. The first page is small, for callers that read only a few entries.
const PAGE_FIRST: usize = 16;
const PAGE_MAX: usize = 256;

pub(crate) struct Pages {
    txn: Option<Weak<Txn>>,
    options: CursorOptions,
    /// A transaction's cursor is opened by the first read.
    cursor: Option<Backend<TransactionCursor, Cursor>>,
    /// Where the next page starts.
    from: Position,
    /// Where it starts if reading ahead has failed, and has moved the cursor past entries that nobody got.
    retry_from: Position,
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
    pub(crate) fn new(txn: &Arc<Txn>, options: CursorOptions) -> Pages {
        Pages { txn: Some(Arc::downgrade(txn)), ..Pages::empty(options) }
    }

    pub(crate) fn of_remote(cursor: Cursor, options: CursorOptions) -> Pages {
        Pages { cursor: Some(Remote(cursor)), ..Pages::empty(options) }
    }

    fn empty(options: CursorOptions) -> Pages {
        Pages {
            txn: None,
            options,
            cursor: None,
            from: Position::Current,
            retry_from: Position::Edge,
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
        self.txn()?.map_or(Ok(()), |txn| txn.check_open())?;
        (self.step, self.read_ahead) = (step, ReadAhead::Off);
        if place == Place::PastEntry || (place == Place::OnEntry && has_read_ahead) {
            self.page.truncate(self.at);
            if let Some(last) = self.page.last() {
                self.from = Position::After { key: last.key.clone() };
            }
        }
        // A snapshot does not change, so it can be read ahead again.
        if self.txn.is_none() && step == Step::Next {
            self.read_ahead = ReadAhead::Entries(PAGE_FIRST);
        }
        Ok(())
    }

    /// Finds the first entry from `key`, or from an end of the range, in the direction of `step`.
    /// Returns whether there is one.
    pub(crate) fn seek(&mut self, step: Step, key: Option<&[u8]>) -> Result<bool, Failure> {
        let from = key.map_or(Position::Edge, |key| Position::At { key: key.to_vec() });
        let (found, _) = self.fetch(from, step, 1)?;
        (self.page, self.at, self.read_ahead) = (found, 0, ReadAhead::Off);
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
        let txn = self.txn()?.expect("only a transaction counts through its iterator");
        let mut tx = match txn.lock()? {
            Local(tx) => tx,
            Remote(tx) => return Ok(tx.count(self.options.clone(), limit)?),
        };
        let (mut cursor, mut count) = (tx.cursor(self.options.range.clone())?.keys_only(), 0);
        while count < limit
            && let Some((_, value)) = cursor.next(&mut tx)?
        {
            count += u64::from(!self.options.strings_only || is_string(value.kind));
        }
        Ok(count)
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
        let (page, is_last) = self.fetch_up_to_damage(len)?;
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

    /// Fails for a damaged block only if no entry precedes it.
    fn fetch_up_to_damage(&mut self, len: usize) -> Result<(Vec<Entry>, bool), Failure> {
        let failure = match self.fetch(self.from.clone(), self.step, len) {
            Err(failure) if len > 1 => failure,
            outcome => return outcome,
        };
        if matches!(self.from, Position::Current) {
            self.from = self.retry_from.clone();
        }
        if failure.status() != CORERING_ERROR_CORRUPT {
            return Err(failure);
        }
        self.read_ahead = ReadAhead::Entries(1);
        self.fetch(self.from.clone(), self.step, 1).or(Err(failure))
    }

    fn txn(&self) -> Result<Option<Arc<Txn>>, Failure> {
        let closed = Failure::Handle(HandleFault::Closed { kind: HandleKind::Tx });
        self.txn.as_ref().map(|txn| txn.upgrade().ok_or(closed)).transpose()
    }

    /// Returns up to `len` entries, and whether the range ends after them.
    fn fetch(&mut self, from: Position, step: Step, len: usize) -> Result<(Vec<Entry>, bool), Failure> {
        let (txn, options) = (self.txn()?, &self.options);
        let mut tx = txn.as_ref().map(|txn| txn.lock()).transpose()?;
        match (&self.cursor, &mut tx) {
            (None, Some(Local(tx))) => {
                let cursor = tx.cursor(options.range.clone())?;
                self.cursor = Some(Local(if options.keys_only { cursor.keys_only() } else { cursor }));
            }
            (None, Some(Remote(tx))) => self.cursor = Some(Remote(tx.cursor(options.clone())?)),
            _ => {}
        }
        let request = PageRequest { from, is_backward: step == Step::Prev, len };
        let page = match (&mut self.cursor, &mut tx) {
            (Some(Local(cursor)), Some(Local(tx))) => read_local(cursor, tx, request, options.strings_only)?,
            (Some(Remote(cursor)), _) => cursor.page(request)?,
            _ => unreachable!("a local cursor belongs to a local transaction"),
        };
        // After an error, the cursor may still be at the end of what it has read ahead.
        self.from = Position::Current;
        self.retry_from = match page.0.last() {
            Some(last) => Position::After { key: last.key.clone() },
            None if step == Step::Prev => Position::Edge,
            None => Position::Current,
        };
        Ok(page)
    }
}

fn read_local(
    cursor: &mut TransactionCursor,
    tx: &mut Transaction,
    PageRequest { mut from, is_backward, len }: PageRequest,
    strings_only: bool,
) -> Result<(Vec<Entry>, bool), Failure> {
    if let Position::After { key } = &from {
        cursor.set_position(key);
    }
    let (mut page, mut bytes) = (Vec::with_capacity(len), 0);
    while page.len() < len && bytes < FILL_BYTES {
        let found = match (std::mem::replace(&mut from, Position::Current), is_backward) {
            (Position::Current | Position::After { .. }, false) => cursor.next(tx)?,
            (Position::Current | Position::After { .. }, true) => cursor.prev(tx)?,
            (Position::Edge, false) => cursor.first(tx)?,
            (Position::Edge, true) => cursor.last(tx)?,
            (Position::At { key }, false) => cursor.seek(tx, &key)?,
            (Position::At { key }, true) => cursor.seek_back(tx, &key)?,
        };
        let Some((key, value)) = found else { return Ok((page, true)) };
        if !strings_only || is_string(value.kind) {
            bytes += key.len() + value.bytes.len();
            page.push(Entry { key: key.to_vec(), value: value.to_value() });
        }
    }
    Ok((page, false))
}
