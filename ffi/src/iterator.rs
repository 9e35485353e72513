//! Iterators: ordered range scans over a consistent view.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::ops::Bound;
use std::sync::{Arc, Mutex};

use corering_connect::CursorOptions;

use crate::batch::lock;
use crate::db::{Db, corering_db};
use crate::engine::{Direction, Kind, Scan, ScanRange, ValueRef};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::key_type::corering_type;
use crate::object::{self, HandleKind, Object, using};
use crate::options::{self, corering_scan_flags::*};
use crate::range::ScanLimits;
use crate::raw::{Caller, c_struct};
use crate::snapshot::Reader;
use crate::snapshot::corering_snapshot;
use crate::status::corering_status::{self, *};
use crate::transaction::Txn;
use crate::transaction_pages::Pages;

/// A transaction's page, and a short fill, end with the entry that reaches this many bytes.
pub(crate) const FILL_BYTES: usize = 1 << 20;
/// The flags that allow a short fill.
const SHORT_FILL_FLAGS: u32 =
    CORERING_SCAN_STRINGS_ONLY as u32 | CORERING_SCAN_KEYS_ONLY as u32 | CORERING_SCAN_SHORT_FILLS as u32;

/// Iterates over keys in order. For one thread at a time.
#[allow(non_camel_case_types)]
pub struct corering_iterator(());

/// The entry that `corering_iterator_seek` finds. "After", "before", "first" and "last" refer to the
/// order of the scan: with CORERING_SCAN_REVERSE, "after" means a smaller key.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_seek_mode {
    /// The first entry at or after the key.
    CORERING_SEEK_AT_OR_AFTER = 0,
    /// The last entry at or before the key.
    CORERING_SEEK_AT_OR_BEFORE = 1,
    /// The first entry of the range. The key is not used.
    CORERING_SEEK_FIRST = 2,
    /// The last entry of the range. The key is not used.
    CORERING_SEEK_LAST = 3,
}
use corering_seek_mode::*;

impl corering_seek_mode {
    fn from_number(mode: u32) -> Result<corering_seek_mode, Failure> {
        let all = [CORERING_SEEK_AT_OR_AFTER, CORERING_SEEK_AT_OR_BEFORE, CORERING_SEEK_FIRST, CORERING_SEEK_LAST];
        let found = all.into_iter().find(|known| *known as u32 == mode);
        found.ok_or_else(|| Failure::argument(format!("mode is {mode}, which is not a corering_seek_mode")))
    }
}

/// The range and options of a scan. A null bound means unbounded.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_scan_options {
    /// The size of this struct as the program was compiled: sizeof(corering_scan_options).
    pub struct_size: usize,
    /// The namespace of the keys: 0 to 65279.
    pub keyspace: u32,
    /// Any of `corering_scan_flags`.
    pub flags: u32,
    /// The lower bound; inclusive unless CORERING_SCAN_LOWER_EXCLUSIVE is set.
    pub lower: *const c_void,
    pub lower_len: usize,
    /// The upper bound; exclusive unless CORERING_SCAN_UPPER_INCLUSIVE is set.
    pub upper: *const c_void,
    pub upper_len: usize,
    /// Restricts the scan to keys with this prefix, in addition to the bounds.
    pub prefix: *const c_void,
    pub prefix_len: usize,
    /// The maximum number of entries; 0: no limit.
    pub limit: u64,
    /// The snapshot to read; null: an implicit snapshot, taken now.
    pub snapshot: *mut corering_snapshot,
}

/// A key and its value, in memory owned by the iterator.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_entry {
    pub key: *const u8,
    pub key_len: usize,
    pub value: *const u8,
    pub value_len: usize,
    /// The commit that wrote it; UINT64_MAX for a transaction's own write.
    pub version: u64,
    /// Expiry time in milliseconds since 1970; 0: never.
    pub expires_at_ms: u64,
}

c_struct!(growing corering_scan_options, first_len 80);
c_struct!(plain corering_entry);

impl corering_entry {
    #[inline]
    fn of((key, value): (&[u8], ValueRef<'_>)) -> corering_entry {
        corering_entry {
            key: key.as_ptr(),
            key_len: key.len(),
            value: value.bytes.as_ptr(),
            value_len: value.bytes.len(),
            version: value.version.0,
            expires_at_ms: value.expiry.0,
        }
    }
}

impl corering_scan_options {
    pub(crate) const NEW: corering_scan_options = corering_scan_options {
        struct_size: size_of::<corering_scan_options>(),
        keyspace: 0,
        flags: 0,
        lower: std::ptr::null(),
        lower_len: 0,
        upper: std::ptr::null(),
        upper_len: 0,
        prefix: std::ptr::null(),
        prefix_len: 0,
        limit: 0,
        snapshot: std::ptr::null_mut(),
    };

    pub(crate) fn has(&self, flag: options::corering_scan_flags) -> bool {
        self.flags & flag as u32 != 0
    }

    pub(crate) fn limit(&self) -> u64 {
        if self.limit == 0 { u64::MAX } else { self.limit }
    }

    pub(crate) fn for_cursor(&self, range: ScanRange) -> CursorOptions {
        CursorOptions {
            range,
            keys_only: self.has(CORERING_SCAN_KEYS_ONLY),
            strings_only: self.has(CORERING_SCAN_STRINGS_ONLY),
        }
    }

    pub(crate) fn range(&self, caller: &Caller, db: &Db) -> Result<ScanRange, Failure> {
        let known = CORERING_SCAN_REVERSE as u32
            | CORERING_SCAN_LOWER_EXCLUSIVE as u32
            | CORERING_SCAN_UPPER_INCLUSIVE as u32
            | CORERING_SCAN_BOUNDED as u32
            | CORERING_SCAN_ALL_KEYS as u32
            | SHORT_FILL_FLAGS;
        options::check_flags("flags", self.flags, known)?;
        if self.has(CORERING_SCAN_BOUNDED) && self.upper.is_null() && self.prefix_len == 0 {
            return Err(Failure::argument("CORERING_SCAN_BOUNDED is set, but upper is null and prefix_len is 0"));
        }
        let has = |flag| self.has(flag);
        let limits = ScanLimits {
            lower: key_if_given(caller, self.lower, self.lower_len)?,
            lower_exclusive: has(CORERING_SCAN_LOWER_EXCLUSIVE),
            upper: key_if_given(caller, self.upper, self.upper_len)?,
            upper_inclusive: has(CORERING_SCAN_UPPER_INCLUSIVE),
            prefix: key_if_given(caller, self.prefix, self.prefix_len)?,
        };
        let (lower, upper) = limits.bounds();
        Ok(ScanRange {
            keyspace: options::keyspace_to_read(self.keyspace, self.snapshot, db)?,
            lower,
            upper,
            reverse: has(CORERING_SCAN_REVERSE),
        })
    }
}

fn key_if_given(caller: &Caller, data: *const c_void, len: usize) -> Result<Option<&[u8]>, Failure> {
    let key = caller.key(data, len)?;
    Ok((!data.is_null()).then_some(key))
}

/// Where an iterator's entries come from.
enum Source {
    Stored(Box<Scan>),
    Paged(Box<Pages>),
}

/// The direction of a step, relative to the order of the scan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Next,
    Prev,
}

impl Step {
    fn direction(self, order: Direction) -> Direction {
        match self {
            Step::Next => order,
            Step::Prev => order.opposite(),
        }
    }
}

/// Where a source is, relative to the entry that the program received last.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    OnEntry,
    /// A fill went on after its last entry, and found the end or entries to leave out.
    PastEntry,
    /// At an end of the range that the program knows of, or at the result of a seek.
    Elsewhere,
}

impl Source {
    /// Releases the entries returned earlier, which the program may no longer use.
    fn release(&mut self) {
        match self {
            Source::Stored(scan) => scan.release(),
            Source::Paged(pages) => pages.release(),
        }
    }

    /// Emits the next entries without copying: at most `capacity`, and at most `limit`. Returns
    /// their number and the reason for stopping.
    fn fill(&mut self, capacity: usize, limit: u64, emit: impl FnMut(usize, corering_entry)) -> (usize, FillEnd) {
        // One loop per source, so that there is no dispatch per row.
        match self {
            Source::Stored(scan) => fill(capacity, limit, emit, |_| Ok(scan.next_kept()?.map(corering_entry::of))),
            Source::Paged(pages) => {
                fill(capacity, limit, emit, |limit| Ok(pages.next_ref(limit)?.map(corering_entry::of)))
            }
        }
    }

    /// Like [`Source::fill`], when any of [`SHORT_FILL_FLAGS`] is set.
    #[inline(never)]
    fn fill_selected(
        &mut self,
        flags: u32,
        capacity: usize,
        limit: u64,
        mut emit: impl FnMut(usize, corering_entry),
    ) -> (usize, FillEnd) {
        let strings_only = flags & CORERING_SCAN_STRINGS_ONLY as u32 != 0;
        let keys_only = flags & CORERING_SCAN_KEYS_ONLY as u32 != 0;
        let (mut filled, mut bytes, mut is_skipped) = (0, 0, false);
        while filled < capacity && bytes < FILL_BYTES {
            if filled as u64 == limit {
                return (filled, FillEnd::Limit);
            }
            let next = match self {
                Source::Stored(scan) if keys_only => scan.next_unread_kept().map_err(Failure::from),
                Source::Stored(scan) => scan.next_kept().map_err(Failure::from),
                Source::Paged(pages) => pages.next_ref(limit - filled as u64),
            };
            let (key, value) = match next {
                Ok(Some(row)) => row,
                Ok(None) => return (filled, FillEnd::Last),
                Err(failure) => return (filled, FillEnd::Failed(failure)),
            };
            // Skipped entries count too: their block stays in memory until the next call.
            bytes += key.len() + value.bytes.len();
            is_skipped = strings_only && !is_string(value.kind);
            if !is_skipped {
                let entry = corering_entry::of((key, value));
                emit(filled, if keys_only { corering_entry { value_len: 0, ..entry } } else { entry });
                filled += 1;
            } else if filled == 0 {
                self.release();
                bytes = 0;
            }
        }
        (filled, if is_skipped { FillEnd::Skipping } else { FillEnd::Full })
    }
}

/// Moves to the next entry that the scan does not leave out. Returns false at the end.
fn skip_entry(scan: &mut Scan, flags: u32) -> Result<bool, Failure> {
    while let Some((_, value)) = scan.next_key()? {
        if flags & CORERING_SCAN_STRINGS_ONLY as u32 == 0 || is_string(value.kind) {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(crate) fn is_string(kind: Kind) -> bool {
    corering_type::of(kind) == corering_type::CORERING_TYPE_STRING
}

/// Why a fill stopped.
enum FillEnd {
    Full,
    /// Full, after entries that were left out.
    Skipping,
    Limit,
    Last,
    Failed(Failure),
}

/// The fill loop. `next` receives the number of entries left within the limit.
#[inline]
fn fill(
    capacity: usize,
    limit: u64,
    mut emit: impl FnMut(usize, corering_entry),
    mut next: impl FnMut(u64) -> Result<Option<corering_entry>, Failure>,
) -> (usize, FillEnd) {
    let mut filled = 0;
    while filled < capacity {
        if filled as u64 == limit {
            return (filled, FillEnd::Limit);
        }
        match next(limit - filled as u64) {
            Ok(Some(entry)) => emit(filled, entry),
            Ok(None) => return (filled, FillEnd::Last),
            Err(failure) => return (filled, FillEnd::Failed(failure)),
        }
        filled += 1;
    }
    (filled, FillEnd::Full)
}

pub(crate) struct Iter {
    db: Arc<Db>,
    scan: Source,
    order: Direction,
    place: Place,
    limit: u64,
    /// The part of `limit` that is left since the last seek.
    left: u64,
    /// The flags of [`SHORT_FILL_FLAGS`] that are set.
    short_fill_flags: u32,
    /// An error that followed some entries. The next call returns it.
    failed: Option<Failure>,
}

impl Iter {
    pub(crate) fn open(db: &Arc<Db>, caller: &Caller, options: &corering_scan_options) -> Result<Iter, Failure> {
        let range = options.range(caller, db)?;
        let scan = match db.reader(&options::snapshot_of(options.snapshot, db)?) {
            Reader::At(client, view) => client.scan(view, range)?,
            Reader::Latest(client) => client.scan(&client.view()?, range)?,
            Reader::Remote(remote, at) => {
                let cursor = options.for_cursor(range);
                let pages = Pages::of_remote(remote.cursor(at, cursor.clone())?, cursor);
                return Ok(Iter::new(db, Source::Paged(Box::new(pages)), options));
            }
        };
        Ok(Iter::new(db, Source::Stored(Box::new(scan)), options))
    }

    pub(crate) fn over_transaction(
        txn: &Arc<Txn>,
        caller: &Caller,
        options: *const corering_scan_options,
    ) -> Result<Iter, Failure> {
        let options = caller.options(options, corering_scan_options::NEW)?;
        if !options.snapshot.is_null() {
            return Err(Failure::argument("a transaction reads from its own view; do not pass a snapshot"));
        }
        let range = options.range(caller, &txn.db)?;
        txn.check_open()?;
        let pages = Box::new(Pages::new(txn, options.for_cursor(range)));
        Ok(Iter::new(&txn.db, Source::Paged(pages), &options))
    }

    fn new(db: &Arc<Db>, scan: Source, options: &corering_scan_options) -> Iter {
        let left = options.limit();
        Iter {
            db: Arc::clone(db),
            scan,
            order: if options.has(CORERING_SCAN_REVERSE) { Direction::Reverse } else { Direction::Forward },
            place: Place::Elsewhere,
            limit: left,
            left,
            short_fill_flags: options.flags & SHORT_FILL_FLAGS,
            failed: None,
        }
    }

    /// Prepares for a call that returns entries.
    #[inline]
    fn begin(&mut self, step: Step) -> Result<(), Failure> {
        self.db.check_open()?;
        self.scan.release();
        self.failed.take().map_or(Ok(()), Err)?;
        match &mut self.scan {
            // At the limit the iterator does not move, so it must not turn either.
            Source::Stored(_) if step == Step::Next && self.left == 0 => {}
            Source::Stored(scan) => {
                scan.turn(step.direction(self.order))?;
                if step == Step::Prev && self.place == Place::PastEntry {
                    skip_entry(scan, self.short_fill_flags)?;
                }
            }
            Source::Paged(pages) => pages.begin(step, self.place)?,
        }
        Ok(())
    }

    /// Returns whether there is such an entry.
    fn seek(&mut self, mode: corering_seek_mode, key: &[u8]) -> Result<bool, Failure> {
        self.db.check_open()?;
        let (step, key) = match mode {
            CORERING_SEEK_AT_OR_AFTER => (Step::Next, Some(key)),
            CORERING_SEEK_AT_OR_BEFORE => (Step::Prev, Some(key)),
            CORERING_SEEK_FIRST => (Step::Next, None),
            CORERING_SEEK_LAST => (Step::Prev, None),
        };
        // The key may be that of an entry of this iterator, whose block the seek can free.
        let key = key.map(<[u8]>::to_vec);
        self.scan.release();
        let restarted = (None, self.limit, Place::Elsewhere);
        match &mut self.scan {
            Source::Stored(scan) => {
                (self.failed, self.left, self.place) = restarted;
                scan.restart(step.direction(self.order), key.as_deref().map_or(Bound::Unbounded, Bound::Included))?;
                let is_found = skip_entry(scan, self.short_fill_flags)?;
                scan.unread();
                Ok(is_found)
            }
            // If this fails, the pages stay where they are.
            Source::Paged(pages) => {
                pages.seek(step, key.as_deref()).inspect(|_| (self.failed, self.left, self.place) = restarted)
            }
        }
    }

    /// Steps back. The limit does not apply.
    fn prev(&mut self) -> Result<Option<corering_entry>, Failure> {
        self.begin(Step::Prev)?;
        let (left, mut found) = (std::mem::replace(&mut self.left, 1), None);
        let filled = self.fill(1, |_, entry| found = Some(entry));
        self.left = left;
        filled.map(|_| found)
    }

    /// Counts the remaining entries, without reading values.
    pub(crate) fn count(mut self) -> Result<u64, Failure> {
        match &mut self.scan {
            Source::Stored(scan) => {
                let mut count = 0;
                while count < self.left && skip_entry(scan, self.short_fill_flags)? {
                    count += 1;
                }
                Ok(count)
            }
            Source::Paged(pages) => pages.count(self.left),
        }
    }

    /// Emits up to `capacity` entries without copying, and returns their number.
    fn fill(&mut self, capacity: usize, emit: impl FnMut(usize, corering_entry)) -> Result<usize, Failure> {
        let (filled, end) = match self.short_fill_flags {
            0 => self.scan.fill(capacity, self.left, emit),
            flags => self.scan.fill_selected(flags, capacity, self.left, emit),
        };
        self.left -= filled as u64;
        match end {
            FillEnd::Limit if filled == 0 => {}
            FillEnd::Last if filled == 0 => self.place = Place::Elsewhere,
            FillEnd::Full | FillEnd::Limit => self.place = Place::OnEntry,
            FillEnd::Skipping | FillEnd::Last => self.place = Place::PastEntry,
            FillEnd::Failed(failure) if filled == 0 => return Err(failure),
            FillEnd::Failed(failure) => self.failed = Some(failure),
        }
        Ok(filled)
    }
}

/// Fills `options` with the defaults: all keys of keyspace 0, forward, as of now.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_scan_options_init(
    options: *mut corering_scan_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_scan_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Creates an iterator over a range of keys, in order across all shards, on a consistent view.
/// `options` may be null for all keys of keyspace 0. The iterator is positioned before the first
/// entry.
///
/// Owns: the caller owns the iterator and releases it with `corering_iterator_free`. The bounds are
///   copied. A snapshot in the options may be freed before the iterator.
/// Writes: the handle to `iterator`, null on failure.
/// Threads: any; makes a snapshot if none is given.
/// Status: OK, also if the range is empty; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE;
///   TOO_MANY_HANDLES; POISONED; CORRUPT; IO.
/// Safety: `options` is null or begins with its size, its bounds have the stated lengths;
///   `iterator` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_scan(
    db: *mut corering_db,
    options: *const corering_scan_options,
    iterator: *mut *mut corering_iterator,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(iterator).required("iterator")?;
        let db = crate::fork::reading(db)?;
        let iter = Iter::open(&db, c, &c.options(options, corering_scan_options::NEW)?)?;
        out.set(object::publish(Object::Iterator(Box::new(Mutex::new(iter))))?);
        Ok(CORERING_OK)
    })
}

/// Returns the next entry in the order of the scan, and moves the iterator to it. After END, the
/// iterator is after the last entry, unless the scan's `limit` was the cause.
///
/// Owns: the iterator owns the bytes; they are valid until the next call with this iterator.
/// Writes: `entry`, zeroes at the end or on failure.
/// Threads: one at a time per iterator.
/// Status: OK; END; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED, also if the database was closed; FORKED; CORRUPT; IO.
/// Safety: `entry` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_iterator_next(
    iterator: *mut corering_iterator,
    entry: *mut corering_entry,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(entry).required("entry")?;
        let iter = using::<Mutex<Iter>, _>(iterator)?;
        let mut iter = lock(&iter)?;
        iter.begin(Step::Next)?;
        Ok(if iter.fill(1, |_, entry| out.set(entry))? == 0 { CORERING_END } else { CORERING_OK })
    })
}

/// Returns up to `capacity` entries in one call, without copying them. The iterator moves as by one
/// `corering_iterator_next` for each, so it is then on the last entry returned.
///
/// Owns: the iterator owns the bytes; they are valid until the next call with this iterator.
/// Writes: `entries`, zeroes after the last; their number to `count`.
/// Threads: one at a time per iterator.
/// Status: OK with at least one entry; END with none; INVALID_ARGUMENT, also for a capacity of 0;
///   INVALID_HANDLE; CLOSED; FORKED; CORRUPT; IO. An error that occurs after some entries is
///   returned by the next call.
/// Safety: `entries` has space for `capacity`; `count` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_iterator_fill(
    iterator: *mut corering_iterator,
    entries: *mut corering_entry,
    capacity: usize,
    count: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let count = c.out(count);
        let outs = c.outs("entries", entries, capacity)?;
        let count = count.required("count")?;
        if capacity == 0 {
            return Err(Failure::argument("capacity is 0"));
        }
        let iter = using::<Mutex<Iter>, _>(iterator)?;
        let mut iter = lock(&iter)?;
        iter.begin(Step::Next)?;
        let filled = iter.fill(capacity, |index, entry| outs.set(index, entry))?;
        count.set(filled);
        Ok(if filled == 0 { CORERING_END } else { CORERING_OK })
    })
}

/// Finds an entry as `mode`, a `corering_seek_mode`, says. The next call of
/// `corering_iterator_next`, `corering_iterator_fill` or `corering_iterator_prev` returns that entry
/// first, whichever it is. Later calls step from there. The iterator keeps its view and its range,
/// and `key` may be outside the range. The scan's `limit` starts again.
///
/// If there is no such entry, the status is END. The iterator is then after the last entry (for
/// AT_OR_AFTER and FIRST) or before the first (for AT_OR_BEFORE and LAST), and can step away from
/// that end.
///
/// A transaction's iterator stops reading ahead at its first seek or `corering_iterator_prev`. From
/// then on each call sees all earlier writes of the transaction, and only the keys that the
/// iterator moves over count as read, from the sought key onwards. The entry that a seek finds is
/// read by the seek. Each seek counts as one range towards the transaction's limit of reads.
///
/// Owns: the caller keeps the key, which may be that of an entry of this iterator. The bytes of
///   earlier entries become invalid.
/// Writes: nothing.
/// Threads: one at a time per iterator.
/// Status: OK; END; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; CORRUPT; IO. For a
///   transaction also CONFLICT, TRANSACTION_ENDED, TRANSACTION_TOO_OLD and TRANSACTION_TOO_LARGE.
///   After CORRUPT or IO from any call, the position is unspecified until a seek succeeds.
/// Safety: `key` has `key_len` bytes; it may be null if that is 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_iterator_seek(
    iterator: *mut corering_iterator,
    key: *const c_void,
    key_len: usize,
    mode: u32,
) -> corering_status {
    guarded!(|c| {
        let iter = using::<Mutex<Iter>, _>(iterator)?;
        let (key, mode) = (c.key(key, key_len)?, corering_seek_mode::from_number(mode)?);
        let is_found = lock(&iter)?.seek(mode, key)?;
        Ok(if is_found { CORERING_OK } else { CORERING_END })
    })
}

/// Returns the entry before the one that the iterator returned last, against the order of the scan,
/// and moves the iterator to it. Directly after a seek, it returns the entry that the seek found.
/// If the iterator is after the last entry, it returns the last entry. A new iterator is before the
/// first entry and gives END; so does a step back from the first entry, after which
/// `corering_iterator_next` returns the first entry.
///
/// It neither obeys nor counts towards the scan's `limit`. A change of direction costs a seek.
/// To step back from an earlier entry of a fill, seek AT_OR_AFTER its key and, if that gives OK,
/// discard the result of one call.
///
/// Owns: the iterator owns the bytes; they are valid until the next call with this iterator.
/// Writes: `entry`, zeroes at the end or on failure.
/// Threads: one at a time per iterator.
/// Status: OK; END; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; CORRUPT; IO. For a transaction also
///   CONFLICT, TRANSACTION_ENDED, TRANSACTION_TOO_OLD and TRANSACTION_TOO_LARGE.
/// Safety: `entry` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_iterator_prev(
    iterator: *mut corering_iterator,
    entry: *mut corering_entry,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(entry).required("entry")?;
        let iter = using::<Mutex<Iter>, _>(iterator)?;
        let Some(found) = lock(&iter)?.prev()? else { return Ok(CORERING_END) };
        out.set(found);
        Ok(CORERING_OK)
    })
}

/// Frees an iterator.
///
/// Owns: the handle and the bytes of its entries become invalid.
/// Writes: nothing.
/// Threads: any.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_iterator_free(iterator: *mut corering_iterator) -> corering_status {
    guarded!(|_c| {
        if let Some(retired) = object::retire(iterator, HandleKind::Iterator)? {
            drop(retired.finish());
        }
        Ok(CORERING_OK)
    })
}
