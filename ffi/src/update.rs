//! Blind updates of single keys: append, conditional delete and expiry change.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_void;

use crate::db::corering_db;
use crate::fork::writing;
use crate::guard::guarded;
use crate::op::{Action, Outcome, corering_condition};
use crate::options::{self, corering_write_options};
use crate::status::corering_status::{self, *};

/// Appends bytes to the value of a key. A missing key is created with the expiry and session of
/// `options`, which may be null; an existing key keeps its own. The first append to a value of
/// 15 KiB or more rewrites it in pieces. Later ones log only the pieces that change, unless the
/// database keeps a history for watches.
///
/// Owns: the caller keeps key and value.
/// Writes: the new length of the value to `new_len`, if not null.
/// Threads: any; blocks until the write is as durable as requested.
/// Status: OK; INVALID_ARGUMENT, also if the key holds a collection; FENCED; NO_SESSION;
///   WRONG_SECRET; READ_ONLY; INVALID_HANDLE; CLOSED; FORKED; KEY_TOO_LARGE; VALUE_TOO_LARGE, also if
///   the result would be; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes, `value` has `value_len`; `options` is null or begins with its
///   size; `new_len` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_append(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    value: *const c_void,
    value_len: usize,
    options: *const corering_write_options,
    new_len: *mut usize,
) -> corering_status {
    guarded!(|c| {
        let out = c.out(new_len);
        let db = writing(db)?;
        let (key, value) = (c.key(key, key_len)?, c.value(value, value_len)?);
        let write = options::write(c, options, &db)?;
        let action = Action::Append { value: value.to_vec(), expiry: write.options.expiry };
        if let Outcome::Number(len) = write.guarded(&db, key, action)? {
            out.set(len as usize);
        }
        Ok(CORERING_OK)
    })
}

/// Removes a key if `condition` holds for its current value. `options` may be null.
///
/// Owns: the caller keeps key and condition.
/// Writes: whether a key was removed to `existed`, if not null. To `current`, if not null: if
///   refused, the version of the current value; otherwise, or if there is none, 0.
/// Threads: any; blocks until the write, or the value that caused the refusal, is as durable as
///   requested.
/// Status: OK; REFUSED; FENCED; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; VALUE_TOO_LARGE; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes, the condition's `expected` has `expected_len`; `options` is
///   null or begins with its size; `existed` and `current` are null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_delete_if(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    condition: *const corering_condition,
    options: *const corering_write_options,
    existed: *mut bool,
    current: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (existed, current) = (c.out(existed), c.out(current));
        let db = writing(db)?;
        let key = c.key(key, key_len)?;
        let condition = c.read_struct("the condition", condition)?.to_engine(c)?;
        let outcome = options::write(c, options, &db)?.guarded(&db, key, Action::DeleteIf { condition })?;
        if let Outcome::Refused { version } = outcome {
            current.set(version);
            return Ok(CORERING_REFUSED);
        }
        existed.set(matches!(outcome, Outcome::Existed(true)));
        Ok(CORERING_OK)
    })
}

/// Sets the expiry of a key to that of `options`. Null options, or options without an expiry,
/// remove the key's expiry. A time in the past removes the key. Otherwise the key keeps its value,
/// of any type, and its session, and gets a new version; watches report a put. A long value is
/// logged as by `corering_append`.
///
/// Owns: the caller keeps the key.
/// Writes: nothing.
/// Threads: any; blocks until the write is as durable as requested.
/// Status: OK; NOT_FOUND; FENCED; READ_ONLY; INVALID_ARGUMENT; INVALID_HANDLE; CLOSED; FORKED;
///   KEY_TOO_LARGE; BUSY; NO_SPACE; POISONED; CORRUPT; IO.
/// Safety: `key` has `key_len` bytes; `options` is null or begins with its size.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_expire(
    db: *mut corering_db,
    key: *const c_void,
    key_len: usize,
    options: *const corering_write_options,
) -> corering_status {
    guarded!(|c| {
        let db = writing(db)?;
        let key = c.key(key, key_len)?;
        let write = options::write(c, options, &db)?;
        let action = Action::Expire { expiry: write.options.expiry };
        Ok(if let Outcome::NotFound = write.guarded(&db, key, action)? { CORERING_NOT_FOUND } else { CORERING_OK })
    })
}
