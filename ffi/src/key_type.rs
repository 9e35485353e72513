//! The type of a key: a string, or one of the collections that Redis clients make.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;

use crate::db::corering_db;
use crate::engine::{Kind, Look};
use crate::fork::reading;
use crate::guard::guarded;
use crate::options::{self, corering_read_options};
use crate::snapshot::Reader;
use crate::status::corering_status::{self, *};

/// The type of a key's value. Programs write strings. For any other type, gets, scans and watches
/// return internal bytes, not the collection. Putting those bytes back replaces the collection with
/// a string.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_type {
    CORERING_TYPE_STRING = 1,
    CORERING_TYPE_HASH = 2,
    CORERING_TYPE_LIST = 3,
    CORERING_TYPE_SET = 4,
    CORERING_TYPE_SORTED_SET = 5,
    CORERING_TYPE_STREAM = 6,
    /// A collection that this version has no name for.
    CORERING_TYPE_OTHER = 7,
}
use corering_type::*;

impl corering_type {
    /// The collections' kind numbers are stored on disk. `daemon/exec/src/key_view.rs` assigns them.
    pub(crate) fn of(kind: Kind) -> corering_type {
        match kind.0.checked_sub(Kind::FIRST_COLLECTION.0).filter(|_| kind != Kind::PIECES) {
            None => CORERING_TYPE_STRING,
            Some(0) => CORERING_TYPE_HASH,
            Some(1) => CORERING_TYPE_LIST,
            Some(2) => CORERING_TYPE_SET,
            Some(3) => CORERING_TYPE_SORTED_SET,
            Some(4) => CORERING_TYPE_STREAM,
            Some(_) => CORERING_TYPE_OTHER,
        }
    }
}

/// The type of a key, as a `corering_type`. The value is not copied. `options` may be null.
///
/// Owns: the caller keeps the key.
/// Writes: `key_type`, 0 if there is no such key.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `key_type` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_key_type(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    key_type: *mut u32,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(key_type).required("key_type")?;
        let db = reading(db)?;
        let key = c.key(key, key_len)?;
        let read = options::read(c, options, &db)?;
        let kind = |look: &Look<'_>| look.kind(read.keyspace, key);
        let found = match db.reader(&read.snapshot) {
            Reader::At(client, view) => client.reads(read.on_miss).look_at(view, key, kind)??,
            Reader::Latest(client) => client.reads(read.on_miss).look(key, kind)??,
            Reader::Remote(remote, at) => remote.kind_of(at, read.keyspace, key)?,
        };
        let Some(kind) = found else { return Ok(CORERING_NOT_FOUND) };
        out.set(corering_type::of(kind) as u32);
        Ok(CORERING_OK)
    })
}
