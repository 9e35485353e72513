//! Gets that borrow the value instead of copying it.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;

use crate::db::corering_db;
use crate::fork::reading;
use crate::guard::guarded;
use crate::object::Object;
use crate::options::{self, corering_read_options};
use crate::registry;
use crate::snapshot::Reader;
use crate::status::corering_status::{self, *};
use crate::value::corering_value;

/// Like `corering_get`, but without a copy: `data` points into a memtable, a mapped SSTable or the
/// block cache. Only a value of up to 1 KiB, or one that was modified in place (as by SETRANGE), is
/// copied. The bytes have no alignment and must not be written.
///
/// The bytes stay valid and unchanged until the value is freed, even if the key is overwritten or
/// the database is closed, reopened or destroyed. Until then the value keeps the memtables,
/// SSTables and cached blocks of its shard from being freed, so copy what you keep for long.
///
/// Owns: the caller owns the value and releases it with `corering_value_free`.
/// Writes: `value`, zeroes if there is none.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE;
///   TOO_MANY_HANDLES; BUSY; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_get_pinned(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    value: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(value).required("value")?;
        let db = reading(db)?;
        let key = c.key(key, key_len)?;
        let read = options::read(c, options, &db)?;
        let found = match db.reader(&read.snapshot) {
            Reader::At(client, view) => client.reads(read.on_miss).get_pinned_at(view, read.keyspace, key)?,
            Reader::Latest(client) => client.reads(read.on_miss).get_pinned(read.keyspace, key)?,
            Reader::Remote(remote, at) => {
                let Some(found) = remote.get_at(at, read.keyspace, key)? else { return Ok(CORERING_NOT_FOUND) };
                out.set(corering_value::publish(found)?);
                return Ok(CORERING_OK);
            }
        };
        let Some(pinned) = found else { return Ok(CORERING_NOT_FOUND) };
        let found = pinned.value();
        let (data, len) = (found.bytes.as_ptr(), found.bytes.len());
        let (version, expires_at_ms) = (found.version.0, found.expiry.0);
        let owner = registry::insert(Object::Backing(Box::new(pinned)))?;
        out.set(corering_value { data, len, version, expires_at_ms, owner });
        Ok(CORERING_OK)
    })
}
