//! Single keys: get, put, delete, conditional put, increment; and many gets at once.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;

use crate::backend::either;
use crate::db::corering_db;
use crate::engine::PutIf;
use crate::fork::writing;
use crate::guard::guarded;
use crate::op::{Action, Outcome};
use crate::op::{corering_bytes, corering_condition};
use crate::options::{self, corering_read_options, corering_write_options};
use crate::raw::{Buffer, Out, Outs};
use crate::snapshot::Reader;
use crate::status::corering_status::{self, *};
use crate::value::corering_value;

/// The longest key, in bytes.
pub const CORERING_KEY_LEN_MAX: usize = 65536;
/// The longest value, in bytes.
pub const CORERING_VALUE_LEN_MAX: usize = 536870912;

const _: () = assert!(CORERING_KEY_LEN_MAX == crate::engine::KEY_LEN_MAX);
const _: () = assert!(CORERING_VALUE_LEN_MAX == crate::engine::VALUE_LEN_MAX);

/// Gets the value of a key, in memory allocated by the library. `options` may be null.
///
/// Owns: the caller owns the value and releases it with `corering_value_free`.
/// Writes: `value`, zeroes if there is none.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK; NOT_FOUND; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; TOO_MANY_HANDLES; BUSY; CORRUPT;
///   IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `value` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_get(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    value: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(value).required("value")?;
        let db = crate::fork::reading(db)?;
        let key = c.key(key, key_len)?;
        let read = options::read(c, options, &db)?;
        let found = match db.reader(&read.snapshot) {
            Reader::At(client, view) => client.reads(read.on_miss).get_at(view, read.keyspace, key)?,
            Reader::Latest(client) => client.reads(read.on_miss).get(read.keyspace, key)?,
            Reader::Remote(remote, at) => remote.get_at(at, read.keyspace, key)?,
        };
        let Some(found) = found else { return Ok(CORERING_NOT_FOUND) };
        out.set(corering_value::publish(found)?);
        Ok(CORERING_OK)
    })
}

/// Gets the value of a key into the caller's buffer, which is faster than `corering_get`. `options`
/// may be null.
///
/// Owns: the caller keeps the buffer.
/// Writes: the bytes to `buffer`, all or none; the value's length to `value_len`, also if the
///   buffer is too small; its version to `version`, if not null. A `capacity` of 0 asks for the
///   length alone.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK; NOT_FOUND; BUFFER_TOO_SMALL; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY; CORRUPT;
///   IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `buffer` has space
///   for `capacity` bytes and does not overlap the key; `value_len` is writable; `version` is null
///   or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_get_into(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_read_options,
    buffer: *mut c_void,
    capacity: usize,
    value_len: *mut usize,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (len, version) = (c.out(value_len), c.out(version));
        let len = len.required("value_len")?;
        let db = crate::fork::reading(db)?;
        let key = c.key(key, key_len)?;
        let buffer = c.buffer(buffer, capacity)?;
        let read = options::read(c, options, &db)?;
        let deliver = |bytes: &[u8], written: u64| {
            len.set(bytes.len());
            version.set(written);
            if buffer.put(bytes) { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL }
        };
        Ok(match db.reader(&read.snapshot) {
            Reader::At(client, view) => match client.reads(read.on_miss).get_at(view, read.keyspace, key)? {
                Some(found) => deliver(&found.bytes, found.version.0),
                None => CORERING_NOT_FOUND,
            },
            Reader::Latest(client) => client.reads(read.on_miss).get_with(read.keyspace, key, |found| match found {
                Some(found) => deliver(found.bytes, found.version.0),
                None => CORERING_NOT_FOUND,
            })?,
            Reader::Remote(remote, at) => remote
                .get_at(at, read.keyspace, key)?
                .map_or(CORERING_NOT_FOUND, |found| deliver(&found.bytes, found.version.0)),
        })
    })
}

/// Gets the values of many keys, all from one keyspace and snapshot. `options` may be null.
///
/// Owns: the caller owns the values and releases each with `corering_value_free`.
/// Writes: `count` values in the order of the keys; zeroes for a missing key; all zeroes on
///   failure.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK, also if none of the keys exists; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; TOO_MANY_HANDLES; BUSY; CORRUPT; IO.
/// Safety: `keys` has `count` keys, each with its bytes; `options` is null or begins with its size;
///   `values` has space for `count`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_multi_get(
    db: *mut corering_db,
    keys: *const corering_bytes,
    count: usize,
    options: *const corering_read_options,
    values: *mut corering_value,
) -> corering_status {
    guarded!(|c| {
        let outs = c.outs("values", values, count)?;
        let db = crate::fork::reading(db)?;
        let keys = c.array("keys", keys, count)?;
        let keys = keys.iter().map(|key| c.key(key.data, key.len)).collect::<Result<Vec<_>, _>>()?;
        let read = options::read(c, options, &db)?;
        let found = match db.reader(&read.snapshot) {
            Reader::At(client, view) => keys
                .iter()
                .map(|key| client.reads(read.on_miss).get_at(view, read.keyspace, key))
                .collect::<Result<_, _>>()?,
            Reader::Latest(client) => client.reads(read.on_miss).multi_get(read.keyspace, &keys)?,
            Reader::Remote(remote, at) => remote.multi_get(at, read.keyspace, &keys)?,
        };
        publish_all(found, &outs)?;
        Ok(CORERING_OK)
    })
}

/// Gets the values of many keys into the caller's buffer, which is faster than
/// `corering_multi_get`. All come from one keyspace and snapshot. `options` may be null.
///
/// Owns: the caller keeps the buffer.
/// Writes: the values back to back to `buffer`, and their locations to `values`, in the order of
///   the keys; `data` is null for a missing key. The total length goes to `values_len`, also if the
///   buffer is too small; `values` is then zeroed.
/// Threads: any; runs in the calling thread, without waiting for a write.
/// Status: OK, also if none of the keys exists; BUFFER_TOO_SMALL; INVALID_ARGUMENT; INVALID_HANDLE;
///   CLOSED; FORKED; KEY_TOO_LARGE; BUSY; CORRUPT; IO.
/// Safety: `keys` has `count` keys, each with its bytes; `options` is null or begins with its size;
///   `buffer` has space for `capacity` bytes and overlaps none of the keys; `values` has space for
///   `count`; `values_len` is writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_multi_get_into(
    db: *mut corering_db,
    keys: *const corering_bytes,
    count: usize,
    options: *const corering_read_options,
    buffer: *mut c_void,
    capacity: usize,
    values: *mut corering_bytes,
    values_len: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let len = c.out(values_len);
        let outs = c.outs("values", values, count)?;
        let len = len.required("values_len")?;
        let db = crate::fork::reading(db)?;
        let keys = c.array("keys", keys, count)?;
        let buffer = c.buffer(buffer, capacity)?;
        let read = options::read(c, options, &db)?;
        let keys = keys.iter().map(|key| c.key(key.data, key.len)).collect::<Result<Vec<_>, _>>()?;
        let mut copier = ValueCopier { buffer, outs: &outs, count: 0, len: 0, all_fit: true };
        let done = match db.reader(&read.snapshot) {
            Reader::At(client, view) => keys.iter().try_for_each(|key| {
                let found = client.reads(read.on_miss).get_at(view, read.keyspace, key)?;
                copier.add(found.as_ref().map(|found| &found.bytes[..]));
                Ok(())
            }),
            Reader::Latest(client) => client
                .reads(read.on_miss)
                .multi_get_with(read.keyspace, &keys, |found| copier.add(found.map(|found| found.bytes))),
            Reader::Remote(remote, at) => {
                for found in remote.multi_get(at, read.keyspace, &keys)? {
                    copier.add(found.as_ref().map(|found| &found.bytes[..]));
                }
                Ok(())
            }
        };
        let ValueCopier { len: needed, all_fit, .. } = copier;
        if done.is_err() || !all_fit {
            outs.clear();
        }
        done?;
        len.set(needed);
        Ok(if all_fit { CORERING_OK } else { CORERING_BUFFER_TOO_SMALL })
    })
}

/// Copies values back to back into the caller's buffer.
struct ValueCopier<'o, 'c> {
    buffer: Buffer<'c>,
    /// Receives the location of each value.
    outs: &'o Outs<'c, corering_bytes>,
    count: usize,
    len: usize,
    all_fit: bool,
}

impl ValueCopier<'_, '_> {
    /// Copies the next value, if it exists. After one does not fit, only the lengths are summed.
    fn add(&mut self, found: Option<&[u8]>) {
        if let Some(bytes) = found {
            self.len += bytes.len();
            let address = if self.all_fit { self.buffer.append(bytes) } else { None };
            match address {
                Some(data) => self.outs.set(self.count, corering_bytes { data, len: bytes.len() }),
                None => self.all_fit = false,
            }
        }
        self.count += 1;
    }
}

/// Publishes all values to the caller, or none.
fn publish_all(
    found: Vec<Option<crate::engine::Value>>,
    outs: &Outs<'_, corering_value>,
) -> Result<(), crate::failure::Failure> {
    let mut published = Vec::with_capacity(found.len());
    for value in found {
        match value.map_or(Ok(corering_value::NONE), corering_value::publish) {
            Ok(value) => published.push(value),
            Err(failure) => {
                published.into_iter().for_each(|value| drop(value.free()));
                return Err(failure);
            }
        }
    }
    published.into_iter().enumerate().for_each(|(index, value)| outs.set(index, value));
    Ok(())
}

/// Stores a value under a key, overwriting any previous value. `options` may be null.
///
/// Owns: the caller keeps key and value.
/// Writes: the commit version to `version`, if not null.
/// Threads: any; blocks until the write is as durable as requested.
/// Status: OK; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY; NO_SPACE;
///   POISONED.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its size; `version`
///   is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_put(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(version);
        let db = writing(db)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let write = options::write(c, options, &db)?;
        if write.is_guarded() {
            let action = Action::Put { value: value.to_vec(), expiry: write.options.expiry };
            if let Outcome::Written { version } = write.guarded(&db, key, action)? {
                out.set(version);
            }
            return Ok(CORERING_OK);
        }
        out.set(either!(db.client(), |client| client.put(write.keyspace, key, value, write.options).wait()?).0);
        Ok(CORERING_OK)
    })
}

/// Removes a key. `options` may be null.
///
/// Owns: the caller keeps the key.
/// Writes: whether the key existed to `existed`, if not null.
/// Threads: any; blocks until the write is as durable as requested.
/// Status: OK, also if the key did not exist; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED;
///   FORKED; KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `existed` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_delete(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
    existed: *mut bool,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(existed);
        let db = writing(db)?;
        let key = c.key(key, key_len)?;
        let write = options::write(c, options, &db)?;
        if write.is_guarded() {
            out.set(matches!(write.guarded(&db, key, Action::Delete)?, Outcome::Existed(true)));
            return Ok(CORERING_OK);
        }
        out.set(either!(db.client(), |client| client.delete(write.keyspace, key, write.options).wait()?));
        Ok(CORERING_OK)
    })
}

/// Stores a value under a key if `condition` holds for the current value. `options` may be null.
///
/// Owns: the caller keeps key, value and condition.
/// Writes: to `version`, if not null: the commit version; if refused, the version of the current
///   value, or 0 if there is none.
/// Threads: any; blocks until the write, or the value that caused the refusal, is as durable as
///   requested.
/// Status: OK; REFUSED; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY;
///   NO_SPACE; POISONED.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`, the condition's `expected` has
///   `expected_len`; `options` is null or begins with its size; `version` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_put_if(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    condition: *const corering_condition,
    options: *const corering_write_options,
    version: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let out: Out<'_, u64> = c.out(version);
        let db = writing(db)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let condition = c.read_struct("the condition", condition)?.to_engine(c)?;
        let write = options::write(c, options, &db)?;
        if write.is_guarded() {
            let action = Action::PutIf { value: value.to_vec(), expiry: write.options.expiry, condition };
            let (status, version) = match write.guarded(&db, key, action)? {
                Outcome::Written { version } => (CORERING_OK, version),
                Outcome::Refused { version } => (CORERING_REFUSED, version),
                _ => (CORERING_OK, 0),
            };
            out.set(version);
            return Ok(status);
        }
        Ok(
            match either!(db.client(), |client| client
                .put_if(write.keyspace, key, value, condition, write.options)
                .wait()?)
            {
                PutIf::Done(version) => {
                    out.set(version.0);
                    CORERING_OK
                }
                PutIf::Refused { current } => {
                    out.set(current.map_or(0, |version| version.0));
                    CORERING_REFUSED
                }
            },
        )
    })
}

/// Adds `by` to the decimal integer under a key; a missing key counts as 0. An existing key keeps
/// its expiry. The expiry in `options`, which may be null, applies to a new key.
///
/// Owns: the caller keeps the key.
/// Writes: the new number to `result`, if not null.
/// Threads: any; blocks until the write is as durable as requested.
/// Status: OK; NOT_AN_INTEGER; OVERFLOW; FENCED; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; BUSY;
///   NO_SPACE; POISONED.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size; `result` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_incr(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    by: i64,
    options: *const corering_write_options,
    result: *mut i64,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(result);
        let db = writing(db)?;
        let key = c.key(key, key_len)?;
        let write = options::write(c, options, &db)?;
        if write.is_guarded() {
            let action = Action::Incr { by, expiry: write.options.expiry };
            if let Outcome::Number(number) = write.guarded(&db, key, action)? {
                out.set(number);
            }
            return Ok(CORERING_OK);
        }
        out.set(either!(db.client(), |client| client.incr(write.keyspace, key, by, write.options).wait()?));
        Ok(CORERING_OK)
    })
}
