//! Images of a database, and databases made of them.

#![allow(unsafe_code)] // exports only; pointers are raw.rs's

use std::ffi::{CStr, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use crate::db::{Db, corering_db};
use crate::engine::{RestoreOptions, RestoreReport, backup};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::object;
use crate::raw::Caller;
use crate::status::corering_status::{self, *};

fn path<'a>(what: &'static str, text: &'a CStr) -> Result<&'a Path, Failure> {
    if text.is_empty() {
        return Err(Failure::argument(format!("{what} is empty")));
    }
    Ok(Path::new(OsStr::from_bytes(text.to_bytes())))
}

/// Makes an image of the database, of one moment, while it serves. The directory `dest` is missing, empty, or has an earlier image of it: that stays
/// whole until the new one is, and what it has already is not copied again. `corering_restore` makes a database of an image.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks, for as long as it takes to copy the database. On one file system its files are shared, not copied.
/// Status: OK; INVALID_ARGUMENT, also if `dest` holds something else, such as another database's image; INVALID_HANDLE; CLOSED; FORKED; LOCKED, if another image is being made there;
///   POISONED; NO_SPACE; IO; CORRUPT, if the index of a table is damaged. Keys that the database has lost with a damaged block are
///   missing in the image too; `backup_lost_ranges` of `corering_stats` counts them.
/// Safety: `dest` ends with a zero byte.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_backup(db: *mut corering_db, dest: *const c_char) -> corering_status {
    guarded!(|c| {
        let dest = path("dest", c.text("dest", dest)?)?;
        object::using::<Arc<Db>, _>(db)?.engine.backup(dest)?;
        Ok(CORERING_OK)
    })
}

/// Makes a database in the directory `dir`, which is missing or empty, of an image. With `log`, a directory that `keep_log` of the options named, it
/// goes on from the image by what was committed since, until `until_ms` (in milliseconds since 1970; 0: to the log's end). The database is one of its own:
/// its fencing tokens and versions are above all of the old one's.
///
/// Owns: nothing.
/// Writes: nothing.
/// Threads: any; blocks, for as long as it takes to read the image.
/// Status: OK; INVALID_ARGUMENT, also if there is no image, if it is later than `until_ms`, if `log` is not of this database or is not
///   known to reach `until_ms`, or if `dir` is not empty; LOCKED; CORRUPT, if the image or the log is damaged, or the log has a gap;
///   INCOMPATIBLE; NO_SPACE; IO.
/// Safety: `image` and `dir` end with a zero byte; `log` is null or does.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_restore(
    image: *const c_char,
    log: *const c_char,
    until_ms: u64,
    dir: *const c_char,
) -> corering_status {
    guarded!(|c| {
        restore(c, image, log, until_ms, dir)?;
        Ok(CORERING_OK)
    })
}

/// As `corering_restore`, and reports what was reached.
///
/// Owns: nothing.
/// Writes: `version`: the new database has every commit of the original up to this one. `time_ms`: when the original had that state, in
///   milliseconds since 1970. Zeros on failure.
/// Threads: any; blocks, for as long as it takes to read the image.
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
        let report = restore(c, image, log, until_ms, dir)?;
        version.set(report.at.0);
        time_ms.set(report.wall_ms);
        Ok(CORERING_OK)
    })
}

fn restore(
    c: &Caller,
    image: *const c_char,
    log: *const c_char,
    until_ms: u64,
    dir: *const c_char,
) -> Result<RestoreReport, Failure> {
    let (image, dir) = (path("image", c.text("image", image)?)?, path("dir", c.text("dir", dir)?)?);
    let log = if log.is_null() { None } else { Some(path("log", c.text("log", log)?)?) };
    let options = RestoreOptions { until_ms: (until_ms > 0).then_some(until_ms) };
    Ok(backup::restore(image, log, dir, &options)?)
}
