//! Maintenance of encrypted databases: check, salvage, restore, key rotation and conversion.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::{c_char, c_void};

use corering_connect::signals::without_signals;

use crate::backup::{path, restore};
use crate::engine::encryption::{EncryptionKey, rotate_key};
use crate::engine::salvage::{ConversionKeys, convert};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::maintenance::{check, corering_report, salvage};
use crate::raw::Caller;
use crate::status::corering_status::{self, *};

/// Only a null pointer means "no key", so that an empty key file cannot switch encryption off.
pub(crate) fn optional_key(c: &Caller, key: *const c_void, len: usize) -> Result<Option<EncryptionKey>, Failure> {
    if key.is_null() && len == 0 { Ok(None) } else { required_key(c, key, len).map(Some) }
}

fn required_key(c: &Caller, key: *const c_void, len: usize) -> Result<EncryptionKey, Failure> {
    Ok(EncryptionKey::parse(c.bytes("the encryption key", key, len)?)?)
}

/// Like `corering_check`, with a key as in `corering_options.encryption_key`.
///
/// Owns: as for `corering_check`.
/// Writes: as for `corering_check`.
/// Threads: any; blocks while all files are read.
/// Status: those of `corering_check`; WRONG_KEY.
/// Safety: as for `corering_check`; `key` has `key_len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_check_with_key(
    dir: *const c_char,
    key: *const c_void,
    key_len: usize,
    report: *mut corering_report,
) -> corering_status {
    guarded!(|c| {
        c.out(report);
        check(c, dir, optional_key(c, key, key_len)?.as_ref(), report)
    })
}

/// Like `corering_salvage`, with a key as in `corering_options.encryption_key`. The new database
/// has the same key.
///
/// Owns: as for `corering_salvage`.
/// Writes: as for `corering_salvage`.
/// Threads: as for `corering_salvage`.
/// Status: those of `corering_salvage`; WRONG_KEY.
/// Safety: as for `corering_salvage`; `key` has `key_len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_salvage_with_key(
    dir: *const c_char,
    new_dir: *const c_char,
    key: *const c_void,
    key_len: usize,
    report: *mut corering_report,
) -> corering_status {
    guarded!(|c| {
        c.out(report);
        salvage(c, dir, new_dir, optional_key(c, key, key_len)?.as_ref(), report)
    })
}

/// Like `corering_restore_reached`, with a key as in `corering_options.encryption_key`. The new
/// database has the same key.
///
/// Owns: nothing.
/// Writes: as for `corering_restore_reached`.
/// Threads: any; blocks while the backup is read.
/// Status: those of `corering_restore`; WRONG_KEY.
/// Safety: as for `corering_restore_reached`; `key` has `key_len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_restore_with_key(
    image: *const c_char,
    log: *const c_char,
    until_ms: u64,
    dir: *const c_char,
    key: *const c_void,
    key_len: usize,
    version: *mut u64,
    time_ms: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (version, time_ms) = (c.out(version), c.out(time_ms));
        let report = restore(c, image, log, until_ms, dir, optional_key(c, key, key_len)?.as_ref())?;
        version.set(report.at.0);
        time_ms.set(report.wall_ms);
        Ok(CORERING_OK)
    })
}

/// Replaces the encryption key of the closed database or the backup in `dir`, without rewriting
/// its data. After a failure or a crash, repeat the call.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks until the change is durable.
/// Status: OK, also if `dir` has the new key already; WRONG_KEY; INVALID_ARGUMENT; LOCKED; CORRUPT;
///   IO, also if `dir` does not exist.
/// Safety: `dir` is zero-terminated; each key has the given length.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_rotate_key(
    dir: *const c_char,
    old_key: *const c_void,
    old_key_len: usize,
    new_key: *const c_void,
    new_key_len: usize,
) -> corering_status {
    guarded!(|c| {
        let (old, new) = (required_key(c, old_key, old_key_len)?, required_key(c, new_key, new_key_len)?);
        rotate_key(path("dir", c.text("dir", dir)?)?, &old, &new)?;
        Ok(CORERING_OK)
    })
}

/// Encrypts, decrypts or re-encrypts the closed database in `dir` by copying it into `new_dir`,
/// which must be missing or empty. A null key means "not encrypted". After a failure or a crash,
/// `new_dir` does not open; repeat the call.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks while the data is copied.
/// Status: OK; WRONG_KEY; INVALID_ARGUMENT; LOCKED; CORRUPT at any damage; INCOMPATIBLE;
///   UNSUPPORTED; NO_SPACE; IO, also if `dir` does not exist.
/// Safety: `dir` and `new_dir` are zero-terminated; each key has the given length.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_convert(
    dir: *const c_char,
    new_dir: *const c_char,
    old_key: *const c_void,
    old_key_len: usize,
    new_key: *const c_void,
    new_key_len: usize,
) -> corering_status {
    guarded!(|c| {
        let (from, to) = (path("dir", c.text("dir", dir)?)?, path("new_dir", c.text("new_dir", new_dir)?)?);
        let (old, new) = (optional_key(c, old_key, old_key_len)?, optional_key(c, new_key, new_key_len)?);
        without_signals(|| convert(from, to, ConversionKeys { from: old.as_ref(), to: new.as_ref() }, &mut |_| ()))?;
        Ok(CORERING_OK)
    })
}
