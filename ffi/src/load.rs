//! Bulk load: any number of puts as one commit.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;
use std::sync::{Arc, Mutex};

use crate::backend::Backend::{Local, Remote};
use crate::backend::{Backend, either, map_either};
use crate::batch::lock;
use crate::db::{Db, corering_db};
use crate::engine::{CommitTs, Error, Expiry, Keyspace, Load, LoadMonitor, LoadOrder, LoadPhase};
use crate::failure::Failure;
use crate::fork::writing;
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object, using};
use crate::options::{self, check_flags, check_zero, corering_write_options};
use crate::raw::{Caller, c_struct};
use crate::status::corering_status::{self, *};

/// A bulk load: any number of puts that become durable and visible as one commit. For one thread at
/// a time, except for `corering_load_progress`.
#[allow(non_camel_case_types)]
pub struct corering_load(());

/// Flags of `corering_load_options`.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_load_flags {
    /// The keys of each keyspace arrive in strictly ascending order, as by `memcmp` with a prefix
    /// first. Any other key fails the load. Such input is written only once if the keyspaces come
    /// in ascending order too. Without this flag keys may come in any order, and the last put of a
    /// key wins.
    CORERING_LOAD_SORTED = 1,
}

/// What a load is doing.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_load_phase {
    /// It accepts puts.
    CORERING_LOAD_RECEIVING = 0,
    /// The commit is writing the last entries, and merging unsorted input.
    CORERING_LOAD_MERGING = 1,
    /// The commit is making the entries durable and visible.
    CORERING_LOAD_COMMITTING = 2,
    /// All entries are durable and visible.
    CORERING_LOAD_COMMITTED = 3,
    /// A put or the commit has failed the load.
    CORERING_LOAD_FAILED = 4,
}
use corering_load_phase::*;

/// How a bulk load is done.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_load_options {
    /// The size of this struct as the program was compiled: sizeof(corering_load_options).
    pub struct_size: usize,
    /// A combination of `corering_load_flags`.
    pub flags: u32,
    /// Zero.
    pub reserved: u32,
}

/// One entry of `corering_load_put_many`.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_load_entry {
    pub key: *const c_void,
    pub key_len: usize,
    pub value: *const c_void,
    pub value_len: usize,
    /// Expiry time in milliseconds since 1970; 0: the expiry in the call's options, if any.
    pub expires_at_ms: u64,
}

/// The progress of a load. Byte counts are those of keys and values, before compression.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_load_stats {
    /// Set by the program before the call: sizeof(corering_load_stats).
    pub struct_size: usize,
    /// A `corering_load_phase`.
    pub phase: u32,
    /// Zero.
    pub reserved: u32,
    /// The entries that were put, including repeated keys.
    pub entries: u64,
    /// The bytes that were put.
    pub bytes: u64,
    /// The part of `bytes` that has left the load's buffers. It equals `bytes` after the commit.
    pub written_bytes: u64,
    /// The part of `bytes` that the commit has merged. It equals `bytes` after the commit.
    pub merged_bytes: u64,
}

c_struct!(growing corering_load_options, first_len 16);
c_struct!(growing corering_load_stats, first_len 48);
c_struct!(plain corering_load_entry);

impl corering_load_options {
    const NEW: corering_load_options =
        corering_load_options { struct_size: size_of::<corering_load_options>(), flags: 0, reserved: 0 };
}

/// The object behind a load handle.
pub(crate) struct Loader {
    state: Mutex<LoaderState>,
    monitor: Backend<LoadMonitor, corering_connect::LoadMonitor>,
    db: Arc<Db>,
}

type OpenLoad = Backend<Load, corering_connect::Load>;

enum LoaderState {
    Open(Box<OpenLoad>),
    /// The result of the commit.
    Ended(Result<CommitTs, Failure>),
}

impl LoaderState {
    fn open(&mut self) -> Result<&mut OpenLoad, Failure> {
        match self {
            LoaderState::Open(load) => Ok(load),
            LoaderState::Ended(Ok(_)) => Err(Failure::argument("the load is already committed; begin another")),
            LoaderState::Ended(Err(error)) => Err(error.clone()),
        }
    }
}

/// Reads the keyspace and the expiry of a put.
fn put_options(c: &Caller, raw: *const corering_write_options, db: &Db) -> Result<(Keyspace, Expiry), Failure> {
    let write = options::write(c, raw, db)?;
    if write.is_guarded() || write.options.session.is_some() {
        return Err(Failure::argument("a load takes neither guards nor a session; use a batch"));
    }
    Ok((write.keyspace, write.options.expiry))
}

/// Fills `options` with the defaults: unsorted input.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_options_init(
    options: *mut corering_load_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_load_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Begins a bulk load. `options` may be null for unsorted input. A load may have any size and span
/// keyspaces. Its keys replace existing ones, and other keys stay. Nothing is visible before
/// `corering_load_commit`, and the database serves reads and writes meanwhile.
///
/// Each open load buffers up to one memtable per shard. Unsorted input needs twice its size on
/// disk until the commit. With `keep_log`, a load also goes through the log and the archive, and
/// any input needs twice its size until a later compaction.
///
/// Owns: the caller owns the load and releases it with `corering_load_free`, also after a commit.
/// Writes: the handle to `load`, null on failure.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT, also if the database is read-only; INVALID_HANDLE; CLOSED; FORKED;
///   TOO_MANY_HANDLES.
/// Safety: `options` is null or begins with its size; `load` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_begin(
    db: *mut corering_db,
    options: *const corering_load_options,
    load: *mut *mut corering_load,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(load).required("load")?;
        let db = Arc::clone(&*writing(db)?);
        let options = c.options(options, corering_load_options::NEW)?;
        let sorted = corering_load_flags::CORERING_LOAD_SORTED as u32;
        check_flags("flags", options.flags, sorted)?;
        check_zero("reserved", options.reserved)?;
        let order = if options.flags & sorted != 0 { LoadOrder::Sorted } else { LoadOrder::Unsorted };
        let load = map_either!(db.client(), |client| client.load(order)?);
        let loader = Loader {
            monitor: map_either!(&load, |load| load.monitor()),
            state: Mutex::new(LoaderState::Open(Box::new(load))),
            db,
        };
        out.set(object::publish(Object::Load(Box::new(loader)))?);
        Ok(CORERING_OK)
    })
}

/// Adds a put to the load. `options` may be null; its keyspace and expiry apply, and a `ttl_ms`
/// counts from this call. Guards and sessions are rejected. A load is always durable.
///
/// A call with invalid pointers, options or sizes has no effect. Any other failure discards the
/// whole load, and later puts and the commit repeat it.
///
/// Owns: the caller keeps key and value; they are copied.
/// Writes: nothing.
/// Threads: one at a time per load; blocks while the disk is behind.
/// Status: OK; INVALID_ARGUMENT, also if the key violates CORERING_LOAD_SORTED or the load is
///   committed; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; NO_SPACE; IO;
///   CORRUPT, if written data cannot be read back.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_put(
    load: *mut corering_load,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let loader = using::<Loader, _>(load)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let (keyspace, expiry) = put_options(c, options, &loader.db)?;
        loader.db.check_open()?;
        either!(lock(&loader.state)?.open()?, |load| load.put(keyspace, key, value, expiry)?);
        Ok(CORERING_OK)
    })
}

/// Adds `count` puts to the load in order, each as `corering_load_put` does with these `options`.
/// If any entry has an invalid pointer or size, none is added.
///
/// Owns: the caller keeps the entries; their keys and values are copied.
/// Writes: nothing.
/// Threads: one at a time per load; blocks while the disk is behind.
/// Status: those of `corering_load_put`.
/// Safety: `entries` has `count` elements, whose keys and values have their lengths; `options` is
///   null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_put_many(
    load: *mut corering_load,
    entries: *const corering_load_entry,
    count: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let loader = using::<Loader, _>(load)?;
        let entries = c.array("entries", entries, count)?;
        let (keyspace, default_expiry) = put_options(c, options, &loader.db)?;
        let read = |entry: &corering_load_entry| -> Result<_, Failure> {
            Ok((c.key(entry.key, entry.key_len)?, c.value(entry.value, entry.value_len)?))
        };
        entries.iter().try_for_each(|entry| read(entry).map(drop))?;
        let mut state = lock(&loader.state)?;
        let load = state.open()?;
        for entry in entries {
            let (key, value) = read(entry)?;
            let expiry = if entry.expires_at_ms == 0 { default_expiry } else { Expiry::at_ms(entry.expires_at_ms) };
            either!(&mut *load, |load| load.put(keyspace, key, value, expiry)?);
        }
        Ok(CORERING_OK)
    })
}

/// Reports the progress of a load. It works during and after the commit, and after a failure.
///
/// Owns: the caller keeps the struct.
/// Writes: `stats`, up to its `struct_size`.
/// Threads: any, also while another thread puts or commits; never blocks.
/// Status: OK; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED if the load was freed; FORKED.
/// Safety: `stats` begins with its size, and has space for that many bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_progress(
    load: *mut corering_load,
    stats: *mut corering_load_stats,
) -> corering_status {
    guarded!(|c| {
        let progress = match &using::<Loader, _>(load)?.monitor {
            Local(monitor) => monitor.progress(),
            Remote(monitor) => monitor.progress()?,
        };
        let phase = match progress.phase {
            LoadPhase::Receiving => CORERING_LOAD_RECEIVING,
            LoadPhase::Merging => CORERING_LOAD_MERGING,
            LoadPhase::Committing => CORERING_LOAD_COMMITTING,
            LoadPhase::Committed => CORERING_LOAD_COMMITTED,
            LoadPhase::Failed => CORERING_LOAD_FAILED,
        };
        let filled = corering_load_stats {
            struct_size: size_of::<corering_load_stats>(),
            phase: phase as u32,
            reserved: 0,
            entries: progress.entries,
            bytes: progress.bytes,
            written_bytes: progress.written_bytes,
            merged_bytes: progress.merged_bytes,
        };
        c.fill(stats, &filled)?;
        Ok(CORERING_OK)
    })
}

/// Commits the load: all its keys become durable and visible at once, with one version. Other
/// writes wait briefly at the end of the commit. After a failure other than POISONED, the database
/// is unchanged. The load cannot be retried; a second call repeats the result of the first.
/// Over a connection, OUTCOME_UNKNOWN is another exception. Several groups each commit their own
/// keys, so a part of the load may then be stored.
///
/// A load of more than 1 MiB, or a quarter of a memtable, bypasses the log. A watch receives its
/// keys only if they fit the watch's limit, and otherwise ends with COMPACTED. Afterwards no watch
/// of any keyspace can start before the load's version.
///
/// Owns: the caller keeps the handle and frees it.
/// Writes: the commit version to `version`, if not null; 0 for an empty load.
/// Threads: one at a time per load; blocks until the load is durable, which for unsorted input
///   includes rewriting it.
/// Status: OK; the failure of an earlier put; INVALID_ARGUMENT if one of its keyspaces was dropped;
///   INVALID_HANDLE; CLOSED; FORKED; BUSY; NO_SPACE; IO; CORRUPT; POISONED.
/// Safety: `version` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_commit(load: *mut corering_load, version: *mut u64) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        let loader = using::<Loader, _>(load)?;
        let mut state = lock(&loader.state)?;
        loader.db.check_open()?;
        loader.db.follow_queued();
        let result = match std::mem::replace(&mut *state, LoaderState::Ended(Err(Error::Closed.into()))) {
            LoaderState::Open(load) => match *load {
                Local(load) => load.commit().wait().map_err(Failure::from),
                Remote(load) => load.commit().map_err(Failure::from),
            },
            LoaderState::Ended(result) => result,
        };
        *state = LoaderState::Ended(result.clone());
        out.set(result?.0);
        Ok(CORERING_OK)
    })
}

/// Frees a load. If it was not committed, it is discarded, and its files are removed in the
/// background.
///
/// Owns: the handle becomes invalid.
/// Writes: nothing.
/// Threads: any; waits for a put or a commit in another thread.
/// Status: OK, also for null; CLOSED if it was already freed; INVALID_HANDLE; FORKED.
/// Safety: any pointer is allowed; it is not dereferenced.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_load_free(load: *mut corering_load) -> corering_status {
    guarded!(|_c| {
        if let Some(retired) = object::retire(load, HandleKind::Load)? {
            drop(retired.finish());
        }
        Ok(CORERING_OK)
    })
}
