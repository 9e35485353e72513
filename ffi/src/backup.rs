//! Backup, restore and point-in-time recovery.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::{CStr, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::backend::Backend::{Local, Remote};
use crate::db::corering_db;
use crate::engine::{EncryptionKey, RestoreOptions, RestoreReport, backup};
use crate::failure::Failure;
use crate::fork::writing;
use crate::guard::guarded;
use crate::raw::Caller;
use crate::status::corering_status::{self, *};

pub(crate) fn path<'a>(what: &'static str, text: &'a CStr) -> Result<&'a Path, Failure> {
    if text.is_empty() {
        return Err(Failure::argument(format!("{what} is empty")));
    }
    Ok(Path::new(OsStr::from_bytes(text.to_bytes())))
}

/// Takes a consistent online backup of the database. The directory `dest` must be missing, be
/// empty, or hold an earlier backup of this database. An earlier backup stays valid until the new
/// one is complete, and the files that it already has are not copied again. `corering_restore`
/// creates a database from a backup.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks while the database is copied. Within one file system the files are shared,
///   not copied.
/// Status: OK; INVALID_ARGUMENT, also if `dest` holds something else, such as another database's
///   backup; INVALID_HANDLE; CLOSED; FORKED; LOCKED, if another backup to `dest` is in progress;
///   POISONED; NO_SPACE; IO; CORRUPT, if a table is damaged; the earlier backup then stays. With
///   CORERING_OPEN_SKIP_DAMAGED_BLOCKS, keys that the database has lost to a damaged block are
///   missing from the backup too, and `backup_lost_ranges` of `corering_stats` counts them.
/// Safety: `dest` is zero-terminated.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_backup(db: *mut corering_db, dest: *const c_char) -> corering_status {
    guarded!(|c| {
        let dest = path("dest", c.text("dest", dest)?)?;
        match &writing(db)?.backend {
            Local(local) => _ = local.engine.backup(dest)?,
            Remote(remote) => _ = remote.backup(dest, Default::default())?,
        }
        Ok(CORERING_OK)
    })
}

/// Restores the backup `image` into the directory `dir`, which must be missing or empty. For
/// point-in-time recovery, `log` names the log archive (the directory in the option `keep_log`).
/// Commits after the backup are then replayed up to `until_ms` (milliseconds since 1970; 0: to the
/// end of the log). The result is an independent database: its fencing tokens and versions are
/// greater than all of the original's.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks while the backup is read.
/// Status: OK; INVALID_ARGUMENT, also if there is no backup, if it is newer than `until_ms`, if
///   `log` belongs to another database or is not known to reach `until_ms`, or if `dir` is not
///   empty; LOCKED; CORRUPT, if the backup or the log is damaged, or the log has a gap;
///   INCOMPATIBLE; NO_SPACE; IO.
/// Safety: `image` and `dir` are zero-terminated; `log` is null or zero-terminated.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_restore(
    image: *const c_char,
    log: *const c_char,
    until_ms: u64,
    dir: *const c_char,
) -> corering_status {
    guarded!(|c| {
        restore(c, image, log, until_ms, dir, None)?;
        Ok(CORERING_OK)
    })
}

/// Like `corering_restore`, but also reports the recovery point that was reached.
///
/// Owns: nothing.
/// Writes: `version`: the new database has every commit of the original up to this one. `time_ms`: when the original had that state, in
///   milliseconds since 1970. Zeros on failure.
/// Threads: any; blocks while the backup is read.
/// Status: those of `corering_restore`.
/// Safety: as for `corering_restore`; each output is null or can be written.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_restore_reached(
    image: *const c_char,
    log: *const c_char,
    until_ms: u64,
    dir: *const c_char,
    version: *mut u64,
    time_ms: *mut u64,
) -> corering_status {
    guarded!(|c| {
        let (version, time_ms) = (c.out(version), c.out(time_ms));
        let report = restore(c, image, log, until_ms, dir, None)?;
        version.set(report.at.0);
        time_ms.set(report.wall_ms);
        Ok(CORERING_OK)
    })
}

pub(crate) fn restore(
    c: &Caller,
    image: *const c_char,
    log: *const c_char,
    until_ms: u64,
    dir: *const c_char,
    key: Option<&EncryptionKey>,
) -> Result<RestoreReport, Failure> {
    let (image, dir) = (path("image", c.text("image", image)?)?, path("dir", c.text("dir", dir)?)?);
    let log = if log.is_null() { None } else { Some(path("log", c.text("log", log)?)?) };
    let options = RestoreOptions { until_ms: (until_ms > 0).then_some(until_ms) };
    Ok(backup::restore_with_key(image, log, dir, &options, key)?)
}
