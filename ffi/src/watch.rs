//! Watches: every change of a key, prefix or range, in commit order. Also sequential keys, and the
//! owners of ephemeral keys.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Backend, either, map_either};
use crate::batch::lock;
use crate::db::{Db, corering_db};
use crate::engine::{
    Change, CommitTs, DeletedRange, Error, Previous, Watch, WatchKeys, WatchOptions, WatchSelection, WatchUpdate, What,
};
use crate::failure::Failure;
use crate::fork::{serving, writing};
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object, using};
use crate::op::{Outcome, corering_op_kind};
use crate::options::{self, corering_read_options, corering_write_options};
use crate::queue::{Queue, WaitGuard, corering_queue};
use crate::raw::{Caller, c_struct};
use crate::span;
use crate::status::corering_status::{self, *};

/// Delivers changes of some keys. For one thread at a time.
#[allow(non_camel_case_types)]
pub struct corering_watch(());

/// Flags of `corering_watch_options`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_watch_flags {
    /// Watch all keys that start with `key`; with an empty `key`, the whole keyspace.
    CORERING_WATCH_PREFIX = 1,
    /// Deliver all changes after the commit `from`, instead of starting now.
    CORERING_WATCH_FROM = 2,
    /// Record the value before each change, for `corering_watch_previous`. While the watch exists,
    /// each write to a watched key first reads that key, from disk if necessary. The values count
    /// towards `limit_bytes`.
    CORERING_WATCH_PREVIOUS = 4,
    /// Watch the keys from `key` (inclusive) to `upper` (exclusive). Overrides
    /// CORERING_WATCH_PREFIX.
    CORERING_WATCH_RANGE = 8,
}
use corering_watch_flags::*;

/// Flags of a `corering_change`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_change_flags {
    /// The key was deleted. Without this flag, it was set to the value.
    CORERING_CHANGE_DELETED = 1,
    /// Another change of the same commit follows, and is already available.
    CORERING_CHANGE_MORE = 2,
    /// With CORERING_CHANGE_DELETED: a range delete removed the watched keys from `key` (inclusive) to `value` (exclusive; empty for the
    /// end of the keyspace), if there were any. It precedes the commit's other changes. A watch on one key gets an ordinary deletion.
    CORERING_CHANGE_RANGE = 4,
}
use corering_change_flags::*;

/// What is watched. Unlike other options, a zeroed struct is not the default: it watches only the empty key. The default, all keys, has
/// CORERING_WATCH_PREFIX in `flags`.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_watch_options {
    /// The size of this struct as the program was compiled: sizeof(corering_watch_options).
    pub struct_size: usize,
    /// The namespace of the keys: 0 to 65279.
    pub keyspace: u32,
    /// Any of `corering_watch_flags`.
    pub flags: u32,
    /// The key, or with CORERING_WATCH_PREFIX the prefix. `corering_watch_options_init` sets that
    /// flag, so "user:1" then also matches "user:12": clear the flag to watch one key.
    pub key: *const c_void,
    pub key_len: usize,
    /// With CORERING_WATCH_FROM: a version, or a result of `corering_watch_progress`; 0: from the
    /// first commit.
    pub from: u64,
    /// Bytes of unread changes that may queue before the watch fails with LAGGED; 0: 32 MiB.
    pub limit_bytes: u64,
    /// With CORERING_WATCH_RANGE: the upper bound, which must be above `key`; empty: no bound.
    pub upper: *const c_void,
    pub upper_len: usize,
}

/// A change of a key, in memory owned by the watch.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_change {
    pub key: *const u8,
    pub key_len: usize,
    pub value: *const u8,
    pub value_len: usize,
    /// The commit that made the change.
    pub version: u64,
    /// Expiry time in milliseconds since 1970; 0: never. The expiry is reported as a further
    /// change.
    pub expires_at_ms: u64,
    pub keyspace: u32,
    /// Any of `corering_change_flags`.
    pub flags: u32,
}

c_struct!(growing corering_watch_options, first_len 48);
c_struct!(plain corering_change);

type Feed = Backend<Watch, corering_connect::Watch>;

impl corering_watch_options {
    const NEW: corering_watch_options = corering_watch_options {
        struct_size: size_of::<corering_watch_options>(),
        keyspace: 0,
        flags: CORERING_WATCH_PREFIX as u32,
        key: std::ptr::null(),
        key_len: 0,
        from: 0,
        limit_bytes: 0,
        upper: std::ptr::null(),
        upper_len: 0,
    };

    fn open(&self, caller: &Caller, db: &Db) -> Result<Feed, Failure> {
        let known = [CORERING_WATCH_PREFIX, CORERING_WATCH_FROM, CORERING_WATCH_PREVIOUS, CORERING_WATCH_RANGE];
        options::check_flags("flags", self.flags, known.into_iter().fold(0, |all, flag| all | flag as u32))?;
        let has = |flag: corering_watch_flags| self.flags & flag as u32 != 0;
        let key = caller.key(self.key, self.key_len)?.to_vec();
        let upper = Some(caller.key(self.upper, self.upper_len)?).filter(|upper| !upper.is_empty());
        let keys = if has(CORERING_WATCH_RANGE) {
            WatchSelection::range(&key, upper)?
        } else if upper.is_some() {
            return Err(Failure::argument("upper is set without CORERING_WATCH_RANGE"));
        } else if has(CORERING_WATCH_PREFIX) {
            WatchKeys::Prefix(key).into()
        } else {
            WatchKeys::One(key).into()
        };
        let keys = if has(CORERING_WATCH_PREVIOUS) { keys.with_previous() } else { keys };
        let default = WatchOptions::default();
        if self.from != 0 && !has(CORERING_WATCH_FROM) {
            return Err(Failure::argument("from is set without CORERING_WATCH_FROM"));
        }
        let watch_options = WatchOptions {
            from: has(CORERING_WATCH_FROM).then_some(CommitTs(self.from)),
            limit_bytes: if self.limit_bytes == 0 { default.limit_bytes } else { self.limit_bytes },
        };
        let keyspace = options::live_keyspace(self.keyspace, db)?;
        Ok(map_either!(db.client(), |client| client.watch_selection(keyspace, keys, watch_options)?))
    }
}

/// A watch and the unread rest of its last event.
pub(crate) struct Watcher {
    db: Arc<Db>,
    watch: Feed,
    cursor: Mutex<EventCursor>,
    /// The commit that still has unread changes; 0: none.
    partial_commit: AtomicU64,
    /// The earliest retained version, once the watch has failed with COMPACTED; 0 before.
    oldest: AtomicU64,
}

#[derive(Default)]
struct EventCursor {
    update: Option<WatchUpdate>,
    next: usize,
}

impl Watcher {
    fn new(db: &Arc<Db>, watch: Feed) -> Watcher {
        Watcher {
            db: Arc::clone(db),
            watch,
            cursor: Mutex::default(),
            partial_commit: AtomicU64::new(0),
            oldest: AtomicU64::new(0),
        }
    }

    /// Returns the next change, or `None` on timeout.
    fn next(&self, cursor: &mut EventCursor, wait: Option<Duration>) -> Result<Option<corering_change>, Failure> {
        if cursor
            .update
            .as_ref()
            .is_none_or(|update| cursor.next >= update.deleted_ranges.len() + update.event.changes.len())
        {
            cursor.update = None;
            *cursor = EventCursor { update: self.wait(wait)?, next: 0 };
        }
        let Some(WatchUpdate { event, deleted_ranges, .. }) = &cursor.update else { return Ok(None) };
        let index = cursor.next;
        cursor.next += 1;
        let more = cursor.next < deleted_ranges.len() + event.changes.len();
        self.partial_commit.store(if more { event.at.0 } else { 0 }, Ordering::Release);
        Ok(Some(match index.checked_sub(deleted_ranges.len()) {
            Some(index) => to_c_change(event.at, &event.changes[index], more),
            None => range_to_c_change(event.at, &deleted_ranges[index], more),
        }))
    }

    fn wait(&self, at_most: Option<Duration>) -> Result<Option<WatchUpdate>, Failure> {
        let event = match &self.watch {
            Local(watch) if at_most == Some(Duration::ZERO) => watch.try_next_update(),
            Local(watch) => watch.wait_update(at_most),
            Remote(watch) => return Ok(watch.wait_update(at_most)?),
        };
        event.map_err(|error| {
            if let Error::Compacted { oldest } = &error {
                self.oldest.store(oldest.0, Ordering::Release);
            }
            error.into()
        })
    }

    fn progress(&self) -> u64 {
        let progress = match self.partial_commit.load(Ordering::Acquire) {
            0 => either!(&self.watch, |watch| watch.progress().0),
            at => at - 1,
        };
        progress.max(self.oldest.load(Ordering::Acquire))
    }
}

fn range_to_c_change(at: CommitTs, range: &DeletedRange, more: bool) -> corering_change {
    let upper = range.upper.as_deref().unwrap_or_default();
    let more = if more { CORERING_CHANGE_MORE as u32 } else { 0 };
    corering_change {
        key: range.lower.as_ptr(),
        key_len: range.lower.len(),
        value: upper.as_ptr(),
        value_len: upper.len(),
        version: at.0,
        expires_at_ms: 0,
        keyspace: range.keyspace.0.into(),
        flags: CORERING_CHANGE_DELETED as u32 | CORERING_CHANGE_RANGE as u32 | more,
    }
}

fn to_c_change(at: CommitTs, change: &Change, more: bool) -> corering_change {
    let (value, expires_at_ms, deleted) = match &change.what {
        What::Put { value, expiry, .. } => (value.as_slice(), expiry.0, false),
        What::Deleted => (&[][..], 0, true),
    };
    let flag = |on: bool, flag: corering_change_flags| if on { flag as u32 } else { 0 };
    corering_change {
        key: change.key.as_ptr(),
        key_len: change.key.len(),
        value: value.as_ptr(),
        value_len: value.len(),
        version: at.0,
        expires_at_ms,
        keyspace: change.keyspace.0.into(),
        flags: flag(deleted, CORERING_CHANGE_DELETED) | flag(more, CORERING_CHANGE_MORE),
    }
}

/// Fills `options` with the defaults: all keys of keyspace 0, from now on. That is CORERING_WATCH_PREFIX with an empty `key`, so a `key`
/// that is set afterwards is a prefix until the flag is cleared.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_watch_options_init(
    options: *mut corering_watch_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_watch_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Creates a watch. Each change after the start is delivered once, in commit order, when it becomes
/// visible to readers. `options` may be null for all keys of keyspace 0, starting now.
/// `corering_watch_next` reports if the changes after `from` are no longer retained.
///
/// Owns: the caller owns the watch and releases it with `corering_watch_free`. The keys are copied.
/// Writes: the handle to `watch`, null on failure.
/// Threads: any; does not wait for the disk.
/// Status: OK; INVALID_ARGUMENT, also for a `from` beyond the latest commit; INVALID_HANDLE;
///   CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; POISONED.
/// Safety: `options` is null or begins with its size, and its `key` and `upper` have their
///   lengths; `watch` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_watch_new(
    db: *mut corering_db,
    options: *const corering_watch_options,
    watch: *mut *mut corering_watch,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(watch).required("watch")?;
        let db = serving(db)?;
        let engine_watch = c.options(options, corering_watch_options::NEW)?.open(c, &db)?;
        out.set(object::publish(Object::Watch(Box::new(Watcher::new(&db, engine_watch))))?);
        Ok(CORERING_OK)
    })
}

/// Returns the next change, waiting up to `wait_ms`; 0 does not wait, and CORERING_WAIT_FOREVER has
/// no timeout.
///
/// Owns: the watch owns the bytes; they are valid until the next call of this function on this
///   watch, or until the watch is freed.
/// Writes: `change`, zeroes if there is none.
/// Threads: one at a time per watch.
/// Status: OK; END on timeout; LAGGED if the consumer fell behind, or COMPACTED if the changes are
///   no longer retained: `corering_watch_progress` returns the version to watch from; CLOSED, after
///   the queued changes, also if the database was closed or the watch was freed during the call;
///   INVALID_ARGUMENT; INVALID_HANDLE; FORKED; POISONED; CORRUPT; IO.
/// Safety: `change` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_watch_next(
    watch: *mut corering_watch,
    wait_ms: u64,
    change: *mut corering_change,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(change).required("change")?;
        let watcher = using::<Watcher, _>(watch)?;
        let next = watcher.next(&mut *lock(&watcher.cursor)?, span::timeout(wait_ms)?)?;
        let Some(next) = next else { return Ok(CORERING_END) };
        out.set(next);
        Ok(CORERING_OK)
    })
}

/// Returns the value that the key had before the change that `corering_watch_next` returned last.
/// The watch must have CORERING_WATCH_PREVIOUS. `previous` gets the key, and the value with its own
/// version and expiry. A deletion that reports an expiry has the expired value, unless a flush or
/// compaction has already dropped it.
///
/// A watch that starts now has the previous value of every change. The log does not store previous
/// values, so a watch with CORERING_WATCH_FROM lacks them for the changes that it replays. Those
/// are the commits up to the moment when it has caught up, including some made after its creation.
/// A bulk load that is too large for a batch reads no previous values either.
///
/// Owns: the watch owns the bytes; they are valid as long as those of the change.
/// Writes: `previous`; zeroes unless the status is OK.
/// Threads: the thread that reads the changes.
/// Status: OK; NOT_FOUND if the key did not exist or had expired; UNAVAILABLE, which is positive,
///   if the change was replayed or the old value is in a damaged block; INVALID_ARGUMENT, also
///   without the flag or if the last `corering_watch_next` returned no change; INVALID_HANDLE;
///   CLOSED if the watch was freed; FORKED.
/// Safety: `previous` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_watch_previous(
    watch: *mut corering_watch,
    previous: *mut corering_change,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(previous).required("previous")?;
        let watcher = using::<Watcher, _>(watch)?;
        let cursor = lock(&watcher.cursor)?;
        let update = cursor.update.as_ref().ok_or(Failure::argument("the watch has no current change"))?;
        let Some(index) = (cursor.next - 1).checked_sub(update.deleted_ranges.len()) else {
            return Ok(CORERING_UNAVAILABLE);
        };
        let value = match update.previous.get(index) {
            None => return Err(Failure::argument("the watch was created without CORERING_WATCH_PREVIOUS")),
            Some(Previous::Absent) => return Ok(CORERING_NOT_FOUND),
            Some(Previous::Unavailable) => return Ok(CORERING_UNAVAILABLE),
            Some(Previous::Value(value)) => value,
        };
        out.set(corering_change {
            value: value.bytes.as_ptr(),
            value_len: value.bytes.len(),
            expires_at_ms: value.expiry.0,
            flags: 0,
            ..to_c_change(value.version, &update.event.changes[index], false)
        });
        Ok(CORERING_OK)
    })
}

/// Returns the version up to which all changes were read. It advances even if the watched keys do
/// not change. A new watch from this version misses nothing. After COMPACTED, it is the earliest
/// version that a watch can start from.
///
/// Owns: nothing.
/// Writes: `version`, 0 on failure.
/// Threads: the thread that reads the changes.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED if the watch was freed; FORKED.
/// Safety: `version` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_watch_progress(watch: *mut corering_watch, version: *mut u64) -> corering_status {
    guarded!(|c| {
        let out = c.out(version).required("version")?;
        out.set(using::<Watcher, _>(watch)?.progress());
        Ok(CORERING_OK)
    })
}

/// Requests one completion of kind CORERING_OP_WATCH for when the watch has a change or has ended.
/// After it arrives, call `corering_watch_next` with a `wait_ms` of 0 until END, then request the
/// next. A second request, or freeing the watch, completes a pending request with CLOSED.
///
/// Owns: the caller keeps queue and watch.
/// Writes: nothing.
/// Threads: any; does not wait.
/// Status: OK; BUSY if the queue has too many waits; INVALID_ARGUMENT for a watch of another database; INVALID_HANDLE; CLOSED; FORKED.
/// Safety: no pointers except the handles.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_queue_watch(
    queue: *mut corering_queue,
    watch: *mut corering_watch,
    user_data: u64,
) -> corering_status {
    guarded!(|_c| {
        let queue = using::<Queue, _>(queue)?;
        let watcher = using::<Watcher, _>(watch)?;
        if !watcher.db.is(queue.db()) {
            return Err(Failure::argument("the watch belongs to another database"));
        }
        let slot = queue.begin_wait(user_data, corering_op_kind::CORERING_OP_WATCH as u32)?;
        either!(&watcher.watch, |watch| watch.on_ready(notify_once(slot)));
        Ok(CORERING_OK)
    })
}

fn notify_once(slot: WaitGuard) -> impl Fn() + Send + Sync + 'static {
    let slot = Mutex::new(Some(slot));
    move || {
        let slot = slot.lock().ok().and_then(|mut slot| slot.take());
        if let Some(slot) = slot {
            slot.complete(Outcome::Done);
        }
    }
}

/// Frees a watch. A thread blocked in `corering_watch_next` returns CLOSED.
///
/// Owns: the handle and the bytes of its last change become invalid.
/// Writes: nothing.
/// Threads: any.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_watch_free(watch: *mut corering_watch) -> corering_status {
    guarded!(|_c| {
        if let Ok(watcher) = using::<Watcher, _>(watch) {
            either!(&watcher.watch, |watch| watch.stop());
        }
        if let Some(retired) = object::retire(watch, HandleKind::Watch)? {
            drop(retired.finish());
        }
        Ok(CORERING_OK)
    })
}

/// Stores a value under a new sequential key: `prefix` followed by 20 decimal digits. The number is
/// larger than that of any earlier sequential key, and is never reused, even after deletes and
/// restarts. `options` may be null; with a session, the key is ephemeral. Guards are rejected.
///
/// Owns: the caller keeps prefix and value.
/// Writes: the key to `key`; its length to `key_len`, also if the buffer is too small; the commit
///   version to `version`, if not null.
/// Threads: any; blocks until the write is as durable as requested.
/// Status: OK; BUFFER_TOO_SMALL if `capacity` is less than `prefix_len` + 20: nothing was written; NO_SESSION; WRONG_SECRET;
///   INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY; NO_SPACE; POISONED.
/// Safety: `prefix` has `prefix_len` bytes, `value` has `value_len`; `options` is null or begins
///   with its size; `key` has space for `capacity` bytes; `key_len` is writable; `version` is null
///   or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_put_sequential(
    db: *mut corering_db,
    prefix: *const c_void,
    prefix_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    key: *mut c_void,
    capacity: usize,
    key_len: *mut usize,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (len_out, version_out) = (c.out(key_len), c.out(version));
        let len_out = len_out.required("key_len")?;
        let db = writing(db)?;
        let (prefix, value) = (c.key(prefix, prefix_len)?, c.value(value, value_len)?);
        let key_buffer = c.buffer(key, capacity)?;
        let write = options::write(c, options, &db)?;
        if write.is_guarded() {
            return Err(Failure::argument("a sequential key cannot be guarded"));
        }
        db.check_open()?;
        let needed = prefix.len() + SEQUENCE_DIGITS;
        if capacity < needed {
            len_out.set(needed);
            return Ok(CORERING_BUFFER_TOO_SMALL);
        }
        let created = either!(db.client(), |client| client
            .put_sequential(write.keyspace, prefix, value, write.options)
            .wait()?);
        key_buffer.put(&created.key);
        len_out.set(needed);
        version_out.set(created.version.0);
        Ok(CORERING_OK)
    })
}

const SEQUENCE_DIGITS: usize = 20;

/// Returns the id of the session that owns an ephemeral key. `options` may be null; its keyspace
/// applies.
///
/// Owns: the caller keeps the key.
/// Writes: `session_id`, 0 if no session owns the key.
/// Threads: any; sends a request to the key's shard.
/// Status: OK; NOT_FOUND if the key does not exist or is not ephemeral; INVALID_ARGUMENT;
///   INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; POISONED.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `session_id` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_key_session(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    session_id: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(session_id).required("session_id")?;
        let db = serving(db)?;
        let key = c.key(key, key_len)?;
        let read = options::read(c, options, &db)?;
        if read.snapshot.is_some() {
            return Err(Failure::argument("the session of a key cannot be read from a snapshot"));
        }
        let Some(id) = either!(db.client(), |client| client.ephemeral_owner(read.keyspace, key).wait()?) else {
            return Ok(CORERING_NOT_FOUND);
        };
        out.set(id.0);
        Ok(CORERING_OK)
    })
}
