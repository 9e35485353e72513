//! Check, salvage and destroy of a closed database, and their reports.

#![allow(unsafe_code)] // exports only; raw.rs handles the pointers

use std::ffi::c_char;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::backup::path;
use crate::engine::EncryptionKey;
use crate::engine::check::{CheckReport, check_with_key};
use crate::engine::destroy::{DestroyReport, destroy};
use crate::engine::salvage::{SalvageReport, salvage_with_key};
use crate::failure::Failure;
use crate::guard::guarded;
use crate::object::{self, HandleKind, Object};
use crate::op::corering_bytes;
use crate::raw::{Caller, c_struct};
use crate::registry;
use crate::status::corering_status::{self, *};

/// The kind of a `corering_finding`.
#[allow(non_camel_case_types)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum corering_finding_kind {
    /// From a check: bytes that differ from what was written, or cannot be read.
    CORERING_FINDING_DAMAGE = 1,
    /// From a check: a harmless remark, such as a leftover of a crash that the next open repairs.
    CORERING_FINDING_NOTE = 2,
    /// From a salvage: data that could not be copied.
    CORERING_FINDING_LOSS = 3,
    /// From a destroy: a file or directory that is not the database's and was left in place.
    CORERING_FINDING_KEPT = 4,
}
use corering_finding_kind::*;

/// One entry of a report. The report owns all that it points to.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_finding {
    /// A `corering_finding_kind`.
    pub kind: u32,
    /// Zero.
    pub reserved: u32,
    /// The file or directory, zero-terminated; empty if unknown.
    pub path: *const c_char,
    /// For damage and losses: the byte offset in the file.
    pub offset: u64,
    /// A description in zero-terminated UTF-8. The wording may change between releases.
    pub text: *const c_char,
    /// For a loss: the first and the last key that may be affected, both inclusive. Long keys may
    /// be truncated. Their `data` is null if the keys are unknown.
    pub first_key: corering_bytes,
    pub last_key: corering_bytes,
    pub first_keyspace: u32,
    pub last_keyspace: u32,
}

/// The result of a check, salvage or destroy. Free it with `corering_report_free`. An all-zero
/// report needs no freeing.
#[allow(non_camel_case_types)]
#[repr(C)]
#[derive(Clone, Copy)]
pub struct corering_report {
    /// The findings, damage and losses first.
    pub findings: *const corering_finding,
    pub findings_len: usize,
    /// The number of findings that are damage or losses.
    pub problems: u64,
    /// Check and salvage: the number of shards; 0 if a check cannot read the superblock.
    pub shards: u64,
    /// Check: SSTables checked. Destroy: files removed.
    pub files: u64,
    /// Check: bytes read from the shards.
    pub bytes: u64,
    /// Salvage: keys in the new database.
    pub keys: u64,
    /// Internal to the library; do not change it.
    pub owner: u64,
}

c_struct!(plain corering_report);

/// The memory behind a report.
#[derive(Default)]
struct Findings {
    list: Vec<corering_finding>,
    strings: Vec<Vec<u8>>,
}

impl Findings {
    /// Stores a zero-terminated copy, which stays in place when `strings` grows or moves.
    fn store(&mut self, bytes: &[u8]) -> corering_bytes {
        let copy = [bytes, &[0]].concat();
        let stored = corering_bytes { data: copy.as_ptr().cast(), len: bytes.len() };
        self.strings.push(copy);
        stored
    }

    fn finding(&mut self, kind: corering_finding_kind, path: &Path, offset: u64, text: &str) -> corering_finding {
        let no_key = corering_bytes { data: std::ptr::null(), len: 0 };
        corering_finding {
            kind: kind as u32,
            reserved: 0,
            path: self.store(path.as_os_str().as_bytes()).data.cast(),
            offset,
            text: self.store(text.as_bytes()).data.cast(),
            first_key: no_key,
            last_key: no_key,
            first_keyspace: 0,
            last_keyspace: 0,
        }
    }

    fn add(&mut self, kind: corering_finding_kind, path: &Path, offset: u64, text: &str) {
        let finding = self.finding(kind, path, offset, text);
        self.list.push(finding);
    }

    /// Returns a report with these findings and all counts zero.
    fn publish(self) -> Result<corering_report, Failure> {
        let (findings, findings_len) = (self.list.as_ptr(), self.list.len());
        let owner = registry::insert(Object::Backing(Box::new(self)))?;
        Ok(corering_report { findings, findings_len, problems: 0, shards: 0, files: 0, bytes: 0, keys: 0, owner })
    }
}

impl corering_report {
    fn of_check(report: &CheckReport) -> Result<corering_report, Failure> {
        let mut findings = Findings::default();
        for damage in &report.damages {
            findings.add(CORERING_FINDING_DAMAGE, &damage.path, damage.offset, &damage.what);
        }
        for note in &report.notes {
            findings.add(CORERING_FINDING_NOTE, &note.path, 0, &note.what);
        }
        Ok(corering_report {
            problems: report.damages.len() as u64,
            shards: report.shards.len() as u64,
            files: report.shards.iter().map(|shard| shard.tables).sum(),
            bytes: report.bytes_read(),
            ..findings.publish()?
        })
    }

    fn of_salvage(report: &SalvageReport) -> Result<corering_report, Failure> {
        let mut findings = Findings::default();
        for loss in &report.losses {
            let mut finding = findings.finding(CORERING_FINDING_LOSS, &loss.path, loss.offset, &loss.what);
            if let Some(((first_keyspace, first), (last_keyspace, last))) = &loss.keys {
                (finding.first_keyspace, finding.first_key) = (first_keyspace.0.into(), findings.store(first));
                (finding.last_keyspace, finding.last_key) = (last_keyspace.0.into(), findings.store(last));
            }
            findings.list.push(finding);
        }
        let problems = report.losses.len() as u64;
        Ok(corering_report { problems, shards: report.shards.into(), keys: report.keys, ..findings.publish()? })
    }

    fn of_destroy(report: &DestroyReport) -> Result<corering_report, Failure> {
        let mut findings = Findings::default();
        for path in &report.kept {
            findings.add(CORERING_FINDING_KEPT, path, 0, "not removed: it does not belong to the database");
        }
        Ok(corering_report { files: report.files, ..findings.publish()? })
    }
}

/// Verifies every checksum of the closed database or the backup in `dir`, and changes nothing. It
/// continues after damage. Read-only handles may stay open.
///
/// Owns: the caller owns the report and releases it with `corering_report_free`.
/// Writes: `report`, if not null, on OK and DAMAGED; zeroes on failure.
/// Threads: any; blocks while all files are read.
/// Status: OK if there is no damage; DAMAGED, which is positive; INVALID_ARGUMENT, also if `dir`
///   holds no database; LOCKED if it is open for writing; INCOMPATIBLE after an interrupted restore
///   or destroy; IO, also if `dir` does not exist; TOO_MANY_HANDLES.
/// Safety: `dir` is zero-terminated; `report` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_check(dir: *const c_char, report: *mut corering_report) -> corering_status {
    guarded!(|c| check(c, dir, None, report))
}

pub(crate) fn check(
    c: &Caller,
    dir: *const c_char,
    key: Option<&EncryptionKey>,
    report: *mut corering_report,
) -> Result<corering_status, Failure> {
    let out = c.out(report);
    let checked = check_with_key(path("dir", c.text("dir", dir)?)?, key, &mut |_| ())?;
    if !report.is_null() {
        out.set(corering_report::of_check(&checked)?);
    }
    Ok(if checked.is_clean() { CORERING_OK } else { CORERING_DAMAGED })
}

/// Copies the intact data of the closed database or the backup in `dir` into a new database in
/// `new_dir`, which must be missing or empty. `dir` is not changed. A key whose newest version is
/// in a damaged block is lost; an older value never takes its place. After a failure or a crash,
/// `new_dir` may hold an incomplete database: destroy it and start again.
///
/// Owns: the caller owns the report and releases it with `corering_report_free`.
/// Writes: `report`, if not null, on OK and DAMAGED; zeroes on failure.
/// Threads: any; blocks while the data is copied. The threads that it starts end before it returns.
/// Status: OK if nothing was lost; DAMAGED, which is positive, if the new database is usable but
///   lacks data; INVALID_ARGUMENT, also if `dir` holds no database or `new_dir` is not empty;
///   LOCKED; CORRUPT if too little is left to identify the database; INCOMPATIBLE; UNSUPPORTED;
///   NO_SPACE; IO, also if `dir` does not exist; TOO_MANY_HANDLES.
/// Safety: `dir` and `new_dir` are zero-terminated; `report` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_salvage(
    dir: *const c_char,
    new_dir: *const c_char,
    report: *mut corering_report,
) -> corering_status {
    guarded!(|c| salvage(c, dir, new_dir, None, report))
}

pub(crate) fn salvage(
    c: &Caller,
    dir: *const c_char,
    new_dir: *const c_char,
    key: Option<&EncryptionKey>,
    report: *mut corering_report,
) -> Result<corering_status, Failure> {
    let out = c.out(report);
    let (from, to) = (path("dir", c.text("dir", dir)?)?, path("new_dir", c.text("new_dir", new_dir)?)?);
    let salvaged = corering_connect::signals::without_signals(|| salvage_with_key(from, to, key, &mut |_| ()))?;
    if !report.is_null() {
        out.set(corering_report::of_salvage(&salvaged)?);
    }
    Ok(if salvaged.losses.is_empty() { CORERING_OK } else { CORERING_DAMAGED })
}

/// Deletes the closed database in `dir`, even a damaged one. The directory itself stays, and so do
/// other files in it, backups and the log archive. After a failure or a crash, call it again: a
/// partly destroyed database fails to open with INCOMPATIBLE.
///
/// Owns: the caller owns the report and releases it with `corering_report_free`.
/// Writes: `report`, if not null, on OK; otherwise zeroes.
/// Threads: any; blocks until the removal is durable.
/// Status: OK; NOT_FOUND if `dir` is missing or empty; INVALID_ARGUMENT, also if `dir` holds
///   something else, such as a backup; LOCKED if the database is open, even read-only; IO;
///   TOO_MANY_HANDLES.
/// Safety: `dir` is zero-terminated; `report` is null or writable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_destroy(dir: *const c_char, report: *mut corering_report) -> corering_status {
    guarded!(|c| {
        let out = c.out(report);
        let destroyed = destroy(path("dir", c.text("dir", dir)?)?)?;
        if !destroyed.existed {
            return Ok(CORERING_NOT_FOUND);
        }
        if !report.is_null() {
            out.set(corering_report::of_destroy(&destroyed)?);
        }
        Ok(CORERING_OK)
    })
}

/// Frees a report, and zeroes it.
///
/// Owns: the report and its findings become invalid.
/// Writes: zeroes to `report`.
/// Threads: any.
/// Status: OK, also for null and for a report of zeroes; CLOSED if a copy of it was already freed;
///   INVALID_HANDLE if it is not one of the library's; FORKED.
/// Safety: `report` is null or points to a `corering_report`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn corering_report_free(report: *mut corering_report) -> corering_status {
    guarded!(|c| {
        if report.is_null() {
            return Ok(CORERING_OK);
        }
        let owner = c.read_struct("the report", report.cast_const())?.owner;
        c.out(report);
        object::retire_number(owner, HandleKind::Value)?;
        Ok(CORERING_OK)
    })
}
