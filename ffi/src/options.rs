//! The option structs. Each begins with its size, so that later versions can append fields. A zero
//! field always means the default.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::{OsStr, c_char, c_void};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use crate::backend::Backend::{Local, Remote};
use crate::db::Db;
use crate::engine::{Compression, Durability, Expiry, Keyspace, OnMiss, Options, WriteOptions};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::lock::{self, corering_guard};
use crate::object;
use crate::raw::{Caller, c_struct};
use crate::session::{self, corering_session};
use crate::snapshot::{Snap, corering_snapshot};
use crate::span;
use crate::status::corering_status::{self, *};
use crate::write::WriteParams;

/// When a write is acknowledged. At every level, killing the process loses no acknowledged write.
/// Only a machine crash can, at the levels `interval` and `none`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_durability {
    /// In a call's options: the level that the database was opened with. In `corering_options`: sync.
    CORERING_DURABILITY_DEFAULT = 0,
    /// Once it is durable on disk.
    CORERING_DURABILITY_SYNC = 1,
    /// At once; durable within `interval_ms`.
    CORERING_DURABILITY_INTERVAL = 2,
    /// At once; durable when a later sync covers it.
    CORERING_DURABILITY_NONE = 3,
}
use corering_durability::*;

/// Flags of `corering_options`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_open_flags {
    /// Refuse a directory that holds no database yet.
    CORERING_OPEN_MUST_EXIST = 1,
    /// Refuse a directory that already holds a database.
    CORERING_OPEN_MUST_NOT_EXIST = 2,
    /// Pin the shards' threads to processors. Meant for processors that no other program uses.
    CORERING_OPEN_PIN_THREADS = 4,
    /// Change nothing in the directory, which may be on a read-only file system. Writes and locks
    /// are rejected. The database must not be open for writing elsewhere.
    ///
    /// The handle stays valid in a child after `fork`, even if other threads were reading. Gets,
    /// multi-gets, key types, new snapshots, new scans and `corering_close` work there; other
    /// calls, and inherited snapshots and iterators, return FORKED. The child has its own block
    /// cache, starts no thread, and need not close the handle. It keeps seeing the data as of the
    /// open, even if the parent closes the database and a writer then opens it.
    CORERING_OPEN_READ_ONLY = 8,
    /// Do not compress new tables. Without this flag or the next, they are compressed with LZ4.
    CORERING_OPEN_COMPRESS_NONE = 16,
    /// Compress new tables with Zstandard: smaller, but slower.
    CORERING_OPEN_COMPRESS_ZSTD = 32,
    /// Share the directory with other processes that pass this flag. One of them runs the engine with
    /// its options and serves the others on a socket in the directory; when it is gone, the next caller
    /// takes over. The handle works like that of `corering_connect`, and has the calls about a directory
    /// too. With READ_ONLY it refuses writes, but may still run the engine. Not with MUST_NOT_EXIST.
    CORERING_OPEN_SHARED = 64,
    /// Let scans, counts and backups omit the keys of a damaged block, instead of returning CORRUPT.
    // Released programs test that 128 is refused.
    CORERING_OPEN_SKIP_DAMAGED_BLOCKS = 256,
    /// Verify uncompressed blocks only once, and then read them in place. That is faster beyond the block
    /// cache, but reads can return later damage.
    CORERING_OPEN_NO_VERIFY_READS = 512,
}
use corering_open_flags::*;

/// Flags of `corering_read_options`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_read_flags {
    /// Fail with CORERING_ERROR_BUSY instead of waiting for the disk; a CORERING_OP_GET on a completion queue then reads
    /// the key without blocking. Transactions and connected databases ignore it.
    CORERING_READ_NO_WAIT = 1,
}

/// Flags of `corering_scan_options`.
#[allow(non_camel_case_types, dead_code)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_scan_flags {
    /// From the last key to the first.
    CORERING_SCAN_REVERSE = 1,
    /// Exclude the key that equals `lower`.
    CORERING_SCAN_LOWER_EXCLUSIVE = 2,
    /// Include the key that equals `upper`.
    CORERING_SCAN_UPPER_INCLUSIVE = 4,
    /// Leave out the collections of Redis clients (see `corering_key_type`); they do not count towards `limit`. Implies
    /// CORERING_SCAN_SHORT_FILLS.
    CORERING_SCAN_STRINGS_ONLY = 8,
    /// Give every entry an empty value. Implies CORERING_SCAN_SHORT_FILLS.
    CORERING_SCAN_KEYS_ONLY = 16,
    /// `corering_iterator_fill` stops once it has read about 1 MiB, which bounds the iterator's
    /// memory. Only END then marks the end of the scan.
    CORERING_SCAN_SHORT_FILLS = 32,
    /// Fail with INVALID_ARGUMENT unless `upper` or a non-empty `prefix` ends the range. Set it for
    /// range deletes: a null pointer, as an empty `std::vector` gives, otherwise means "no bound".
    CORERING_SCAN_BOUNDED = 64,
    /// A range delete may cover the whole keyspace. Without this flag it does so too, but logs a warning.
    CORERING_SCAN_ALL_KEYS = 128,
}

/// How a database is opened.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_options {
    /// The size of this struct as the program was compiled: sizeof(corering_options).
    pub struct_size: usize,
    /// The number of shards, each with its own core and log; 0: as in the existing database, or
    /// else one per processor, at most 4.
    pub shards: u32,
    /// The default `corering_durability` of writes.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    /// Any of `corering_open_flags`.
    pub flags: u32,
    /// The size at which a shard's memtable is flushed to an SSTable. Up to four memtables per
    /// shard wait for their flush when writers are faster. 0: the engine's default.
    pub memtable_bytes: u64,
    /// The maximum size of a log segment; 0: the engine's default.
    pub segment_bytes: u64,
    /// The number of requests that may queue for one shard; 0: the engine's default.
    pub inbox_len: u32,
    /// Zero.
    pub reserved: u32,
    /// Bytes of each shard's log that are retained beyond what recovery needs, for watches that
    /// start in the past.
    pub history_bytes: u64,
    /// The memory budget of all shards, which bounds the memtables not yet flushed. Writers stall
    /// when it is used up. 0: half of what the machine or the process's cgroup grants. A non-zero
    /// `memtable_bytes` takes precedence.
    pub memory_bytes: u64,
    /// The directory of the log archive, which receives every commit, so that `corering_restore`
    /// can roll a backup forward to any second; null: no archive. With an archive, each shard's log
    /// retains 256 MiB of history.
    pub keep_log: *const c_char,
    /// The key for encryption at rest: 32 random bytes, or 64 hexadecimal digits with optional
    /// whitespace around them; null: no encryption. A database that is created with a key opens only
    /// with that key, and otherwise fails with WRONG_KEY. The library copies the key.
    pub encryption_key: *const c_void,
    pub encryption_key_len: usize,
}

/// How a write is done.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_write_options {
    /// The size of this struct as the program was compiled: sizeof(corering_write_options).
    pub struct_size: usize,
    /// The namespace of the key: 0 to 65279.
    pub keyspace: u32,
    /// A `corering_durability`.
    pub durability: u32,
    /// For CORERING_DURABILITY_INTERVAL: 1 to 3600000.
    pub interval_ms: u32,
    /// Zero.
    pub reserved: u32,
    /// Expiry time in milliseconds since 1970; 0: never.
    pub expires_at_ms: u64,
    /// The time to live, in milliseconds from now; 0: no expiry. Cannot be combined with
    /// `expires_at_ms`.
    pub ttl_ms: u64,
    /// The write takes effect only if all these guards hold at that moment. Otherwise it fails with
    /// FENCED and changes nothing.
    pub guards: *const corering_guard,
    /// At most 256.
    pub guards_len: usize,
    /// Makes the keys that are put ephemeral: they are deleted when this session ends. Null: they
    /// persist.
    pub session: *const corering_session,
}

/// How a read is done.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_read_options {
    /// The size of this struct as the program was compiled: sizeof(corering_read_options).
    pub struct_size: usize,
    /// The namespace of the key: 0 to 65279.
    pub keyspace: u32,
    /// Zero.
    pub reserved: u32,
    /// Read as of this snapshot; null: the latest state.
    pub snapshot: *mut corering_snapshot,
    /// `corering_read_flags`, or 0.
    pub flags: u64,
}

c_struct!(growing corering_options, first_len 48);
c_struct!(growing corering_write_options, first_len 40);
c_struct!(growing corering_read_options, first_len 24);

impl corering_options {
    pub(crate) fn new() -> corering_options {
        let engine = Options::default();
        corering_options {
            struct_size: size_of::<corering_options>(),
            shards: 0,
            durability: CORERING_DURABILITY_SYNC as u32,
            interval_ms: 0,
            flags: 0,
            memtable_bytes: engine.memtable_bytes,
            segment_bytes: engine.segment_bytes,
            inbox_len: engine.inbox_len,
            reserved: 0,
            history_bytes: 0,
            memory_bytes: 0,
            keep_log: std::ptr::null(),
            encryption_key: std::ptr::null(),
            encryption_key_len: 0,
        }
    }

    pub(crate) fn to_engine(self, caller: &Caller) -> Result<Options, Failure> {
        let known = CORERING_OPEN_MUST_EXIST as u32
            | CORERING_OPEN_MUST_NOT_EXIST as u32
            | CORERING_OPEN_PIN_THREADS as u32
            | CORERING_OPEN_READ_ONLY as u32
            | CORERING_OPEN_COMPRESS_NONE as u32
            | CORERING_OPEN_COMPRESS_ZSTD as u32
            | CORERING_OPEN_SHARED as u32
            | CORERING_OPEN_SKIP_DAMAGED_BLOCKS as u32
            | CORERING_OPEN_NO_VERIFY_READS as u32;
        check_flags("flags", self.flags, known)?;
        check_zero("reserved", self.reserved)?;
        let default = Options::default();
        let has = |flag: corering_open_flags| self.flags & flag as u32 != 0;
        Ok(Options {
            limits: Default::default(),
            finishes: None,
            shards: match self.shards {
                0 => None,
                n => Some(
                    u16::try_from(n).map_err(|_| Failure::argument(format!("shards is {n}; the maximum is 1024")))?,
                ),
            },
            durability: durability(self.durability, self.interval_ms)?.unwrap_or(Durability::Sync),
            create_if_missing: !has(CORERING_OPEN_MUST_EXIST),
            error_if_exists: has(CORERING_OPEN_MUST_NOT_EXIST),
            read_only: has(CORERING_OPEN_READ_ONLY),
            memtable_bytes: or_default(self.memtable_bytes, default.memtable_bytes),
            segment_bytes: or_default(self.segment_bytes, default.segment_bytes),
            history_bytes: self.history_bytes,
            keep_log: match self.keep_log.is_null() {
                true => None,
                false => Some(OsStr::from_bytes(caller.text("keep_log", self.keep_log)?.to_bytes()).into()),
            },
            memory: (self.memory_bytes > 0).then_some(self.memory_bytes),
            new_shards: None,
            encryption_key: crate::encryption::optional_key(caller, self.encryption_key, self.encryption_key_len)?,
            inbox_len: or_default(self.inbox_len.into(), default.inbox_len.into()) as u32,
            skip_damaged_blocks: has(CORERING_OPEN_SKIP_DAMAGED_BLOCKS),
            verify_reads: !has(CORERING_OPEN_NO_VERIFY_READS),
            pin_threads: has(CORERING_OPEN_PIN_THREADS),
            compression: match (has(CORERING_OPEN_COMPRESS_NONE), has(CORERING_OPEN_COMPRESS_ZSTD)) {
                (false, false) => Compression::Lz4,
                (true, false) => Compression::None,
                (false, true) => Compression::Zstd,
                (true, true) => return Err(Failure::argument("flags has both COMPRESS_NONE and COMPRESS_ZSTD")),
            },
        })
    }
}

impl corering_write_options {
    const NEW: corering_write_options = corering_write_options {
        struct_size: size_of::<corering_write_options>(),
        keyspace: 0,
        durability: CORERING_DURABILITY_DEFAULT as u32,
        interval_ms: 0,
        reserved: 0,
        expires_at_ms: 0,
        ttl_ms: 0,
        guards: std::ptr::null(),
        guards_len: 0,
        session: std::ptr::null(),
    };
}

impl corering_read_options {
    const NEW: corering_read_options = corering_read_options {
        struct_size: size_of::<corering_read_options>(),
        keyspace: 0,
        reserved: 0,
        snapshot: std::ptr::null_mut(),
        flags: 0,
    };
}

/// Converts a call's write options: keyspace, engine options and guards.
#[inline]
pub(crate) fn write(caller: &Caller, raw: *const corering_write_options, db: &Db) -> Result<WriteParams, Failure> {
    if raw.is_null() {
        return Ok(WriteParams::plain());
    }
    let options = caller.options(raw, corering_write_options::NEW)?;
    check_zero("reserved", options.reserved)?;
    let durability = durability(options.durability, options.interval_ms)?;
    let expiry = expiry(options.expires_at_ms, options.ttl_ms, db)?;
    let guards = lock::guards(caller, options.guards, options.guards_len)?;
    let session = if options.session.is_null() { None } else { Some(session::read_key(caller, options.session)?) };
    Ok(WriteParams {
        keyspace: live_keyspace(options.keyspace, db)?,
        options: WriteOptions { durability, expiry, session },
        guards,
    })
}

/// A call's parsed `corering_read_options`.
pub(crate) struct ReadParams {
    pub keyspace: Keyspace,
    pub snapshot: Option<object::HandleGuard<std::sync::Arc<Snap>>>,
    pub on_miss: OnMiss,
}

#[inline]
pub(crate) fn read(caller: &Caller, raw: *const corering_read_options, db: &Db) -> Result<ReadParams, Failure> {
    if raw.is_null() {
        return Ok(ReadParams { keyspace: Keyspace::DEFAULT, snapshot: None, on_miss: OnMiss::Wait });
    }
    let options = caller.options(raw, corering_read_options::NEW)?;
    check_zero("reserved", options.reserved)?;
    const NO_WAIT: u64 = corering_read_flags::CORERING_READ_NO_WAIT as u64;
    let on_miss = match options.flags {
        0 => OnMiss::Wait,
        NO_WAIT => OnMiss::Fail,
        flags => {
            return Err(Failure::argument(format!(
                "flags is {flags:#x}, which has bits that are not corering_read_flags"
            )));
        }
    };
    Ok(ReadParams {
        on_miss,
        keyspace: keyspace_to_read(options.keyspace, options.snapshot, db)?,
        snapshot: snapshot_of(options.snapshot, db)?,
    })
}

/// Looks up the snapshot in the options, if any, and checks that it belongs to this database.
pub(crate) fn snapshot_of(
    handle: *mut corering_snapshot,
    db: &Db,
) -> Result<Option<object::HandleGuard<std::sync::Arc<Snap>>>, Failure> {
    let snapshot = object::using_if_given::<std::sync::Arc<Snap>, _>(handle)?;
    if let Some(snapshot) = &snapshot {
        snapshot.check_db(db)?;
    }
    Ok(snapshot)
}

/// Like [`keyspace`], and refuses the number of a dropped keyspace.
#[inline]
pub(crate) fn live_keyspace(number: u32, db: &Db) -> Result<Keyspace, Failure> {
    let keyspace = keyspace(number)?;
    // A server checks it when the call arrives.
    if let Local(client) = db.client() {
        client.check_keyspace(keyspace)?;
    }
    Ok(keyspace)
}

/// Like [`live_keyspace`], except that a snapshot may be older than the drop.
#[inline]
pub(crate) fn keyspace_to_read(number: u32, snapshot: *mut corering_snapshot, db: &Db) -> Result<Keyspace, Failure> {
    if snapshot.is_null() { live_keyspace(number, db) } else { keyspace(number) }
}

fn keyspace(number: u32) -> Result<Keyspace, Failure> {
    match u16::try_from(number) {
        Ok(n) if Keyspace(n) < Keyspace::FIRST_INTERNAL => Ok(Keyspace(n)),
        _ => {
            Err(Failure::argument(format!("keyspace is {number}; it must be 0 to {}", Keyspace::FIRST_INTERNAL.0 - 1)))
        }
    }
}

pub(crate) fn durability(level: u32, interval_ms: u32) -> Result<Option<Durability>, Failure> {
    const DEFAULT: u32 = CORERING_DURABILITY_DEFAULT as u32;
    const SYNC: u32 = CORERING_DURABILITY_SYNC as u32;
    const INTERVAL: u32 = CORERING_DURABILITY_INTERVAL as u32;
    const NONE: u32 = CORERING_DURABILITY_NONE as u32;
    match (level, interval_ms) {
        (INTERVAL, 1..=3_600_000) => Ok(Some(Durability::Interval(Duration::from_millis(interval_ms.into())))),
        (INTERVAL, _) => Err(Failure::argument(format!("interval_ms is {interval_ms}; it must be 1 to 3600000"))),
        (DEFAULT, 0) => Ok(None),
        (SYNC, 0) => Ok(Some(Durability::Sync)),
        (NONE, 0) => Ok(Some(Durability::None)),
        (DEFAULT | SYNC | NONE, _) => {
            Err(Failure::argument("interval_ms is only valid with CORERING_DURABILITY_INTERVAL"))
        }
        _ => Err(Failure::argument(format!("durability is {level}, which is not a valid corering_durability"))),
    }
}

pub(crate) fn expiry(expires_at_ms: u64, ttl_ms: u64, db: &Db) -> Result<Expiry, Failure> {
    match (expires_at_ms, ttl_ms) {
        (0, 0) => Ok(Expiry::NEVER),
        (at, 0) => Ok(Expiry::at_ms(at)),
        (0, ttl) => {
            let ttl_ms = span::checked("ttl_ms", ttl)?;
            Ok(match db.client() {
                Local(client) => Expiry::at_ms(client.clock().wall_ms().saturating_add(ttl_ms)),
                Remote(_) => corering_connect::expiry_after(ttl_ms),
            })
        }
        _ => Err(Failure::argument("both expires_at_ms and ttl_ms are set")),
    }
}

pub(crate) fn check_flags(what: &'static str, flags: u32, known: u32) -> Result<(), Failure> {
    match flags & !known {
        0 => Ok(()),
        unknown => Err(Failure::argument(format!("{what}: {unknown:#x} is unknown to this version of the library"))),
    }
}

pub(crate) fn check_zero(what: &'static str, value: impl Into<u64>) -> Result<(), Failure> {
    if value.into() == 0 { Ok(()) } else { Err(Failure::argument(format!("{what} is not zero"))) }
}

fn or_default(value: u64, default: u64) -> u64 {
    if value == 0 { default } else { value }
}

/// Fills `options` with the defaults: one shard for each processor, at most 4, durability sync.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_options_init(options: *mut corering_options, struct_size: usize) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_options::new())?;
        Ok(CORERING_OK)
    })
}

/// Fills `options` with the defaults: keyspace 0, the database's durability, no expiry.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_write_options_init(
    options: *mut corering_write_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_write_options::NEW)?;
        Ok(CORERING_OK)
    })
}

/// Fills `options` with the defaults: keyspace 0, the latest state.
///
/// Owns: the caller keeps the struct.
/// Writes: `struct_size` bytes at `options`.
/// Threads: any.
/// Status: OK; INVALID_ARGUMENT for null, or for a size that no version of the struct has.
/// Safety: `options` has space for `struct_size` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_read_options_init(
    options: *mut corering_read_options,
    struct_size: usize,
) -> corering_status {
    guarded!(|c| {
        c.init_options(options, struct_size, &corering_read_options::NEW)?;
        Ok(CORERING_OK)
    })
}
