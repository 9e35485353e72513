//! Scans one file of the log archive: how far it is sealed, and whether it ends in a torn write or
//! in damage.
//!
//! Guards: an invalid frame counts as the end of the file only if no valid seal follows it.

use std::path::PathBuf;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_format::log_archive::{
    ARCHIVE_HEADER_LEN, ArchiveFrame, Seal, decode, has_heartbeats, may_be_seal, parse_file_name, payload_len,
};
use corering_runtime::{File, Fs, OpenMode};

use super::store::list;

/// Bytes per read when searching for seals after an invalid frame.
const SEARCH_STEP: usize = 1 << 20;

/// Seals are a second apart, so the last one represents the state for that long.
pub const SEAL_INTERVAL_MS: u64 = 1000;

/// Whether a seal can stand for a later time. One seal may be late, or be missing because the process was killed.
pub fn is_near(seal_ms: u64, until_ms: u64) -> bool {
    until_ms < seal_ms + 2 * SEAL_INTERVAL_MS
}

/// The result of scanning one archive file.
pub struct ArchiveFile {
    pub path: PathBuf,
    /// Length of the file up to the last accepted seal.
    pub sealed_len: u64,
    pub last: Option<Seal>,
    pub later: Option<LaterSeal>,
    pub damage: Option<DamagedFrame>,
}

/// The seal that follows the last accepted one.
#[derive(Clone, Copy)]
pub struct LaterSeal {
    pub upto: CommitTs,
    pub wall_ms: u64,
    /// The seal covers records that may have been committed at any time since the previous seal.
    /// This is never set for a file without heartbeats, where a long interval usually means that
    /// the database was idle.
    pub covers_interval: bool,
}

/// An invalid frame that is followed by valid seals.
#[derive(Clone, Copy)]
pub struct DamagedFrame {
    pub offset: u64,
    /// The last commit that those seals cover.
    pub upto: CommitTs,
}

/// Lists the archive files of one database, in commit order.
pub fn list_archive_files(fs: &Arc<dyn Fs>, db_id: u64) -> Result<Vec<(PathBuf, CommitTs)>> {
    let names = list(fs, "")?;
    let owner = |name: &String| parse_file_name(name).filter(|(owner, _)| *owner == db_id);
    Ok(names.iter().filter_map(|name| owner(name).map(|(_, after)| (PathBuf::from(name), after))).collect())
}

/// Returns the highest commit number after which a file of any database begins.
pub fn highest_start(fs: &Arc<dyn Fs>) -> Result<CommitTs> {
    let names = list(fs, "")?;
    Ok(names.iter().filter_map(|name| parse_file_name(name)).map(|(_, after)| after).max().unwrap_or_default())
}

/// Returns another database that has archived commits here after `wall_ms`. Only one database at a time
/// writes to an archive, so it has replaced `db_id`.
pub fn find_successor(fs: &Arc<dyn Fs>, db_id: u64, wall_ms: u64) -> Result<Option<u64>> {
    let names = list(fs, "")?;
    for name in names.iter().rev() {
        let Some((owner, after)) = parse_file_name(name).filter(|(owner, _)| *owner != db_id) else { continue };
        let last = scan_archive_file(fs, owner, name.into(), after, u64::MAX)?.last;
        if last.is_some_and(|seal| seal.wall_ms > wall_ms && seal.upto > after) {
            return Ok(Some(owner));
        }
    }
    Ok(None)
}

/// Scans a file of this database up to its last seal at or before `until_ms`.
pub fn scan_archive_file(
    fs: &Arc<dyn Fs>,
    db_id: u64,
    path: PathBuf,
    after: CommitTs,
    until_ms: u64,
) -> Result<ArchiveFile> {
    let full_path = fs.root().join(&path);
    let file = fs.open(&path, OpenMode::Read).map_err(|error| Error::io("open", &full_path, error))?;
    let mut scanned = ArchiveFile { path, sealed_len: 0, last: None, later: None, damage: None };
    let (mut at, mut is_continuous, mut has_records) = (0, false, false);
    while let Some(frame) = read_frame(&*file, at)? {
        let end = at + frame.len() as u64;
        // Once the clock has passed the time, a seal counts only if the clock has come as close to it again.
        let reached_ms = scanned.later.and(scanned.last.as_ref()).map_or(0, |last| last.wall_ms);
        match decode(&frame) {
            // The header of a renamed file does not match its name.
            Ok(begin) if at == 0 && begin != (ArchiveFrame::Begin { db_id, after }) => break,
            Ok(ArchiveFrame::Begin { .. }) => is_continuous = has_heartbeats(&frame),
            Ok(ArchiveFrame::Records(_)) => has_records = true,
            Ok(ArchiveFrame::Seal(mut seal)) if seal.wall_ms <= until_ms && is_near(seal.wall_ms, reached_ms) => {
                if let Some(before) = scanned.last.take().filter(|_| seal.next.is_empty()) {
                    seal.next = before.next;
                }
                (scanned.sealed_len, scanned.last, scanned.later, has_records) = (end, Some(seal), None, false);
            }
            Ok(ArchiveFrame::Seal(Seal { upto, wall_ms, .. })) => {
                scanned.later.get_or_insert(LaterSeal { upto, wall_ms, covers_interval: is_continuous && has_records });
            }
            Err(_) => break,
        }
        at = end;
    }
    scanned.damage = last_sealed_from(&*file, at)?.map(|upto| DamagedFrame { offset: at, upto });
    Ok(scanned)
}

/// Returns the highest commit of any valid seal at or after byte `from`.
fn last_sealed_from(file: &dyn File, from: u64) -> Result<Option<CommitTs>> {
    // The size is taken first: what the writer appends during the search must not look like a seal
    // after damage.
    let size = file.size().map_err(|error| Error::io("measure", file.path(), error))?;
    if from > 0 && read_frame(file, from)?.is_some_and(|frame| decode(&frame).is_ok()) {
        return Ok(None);
    }
    let mut upto = None;
    for at in (from..size).step_by(SEARCH_STEP) {
        let mut bytes = vec![0; SEARCH_STEP + ARCHIVE_HEADER_LEN - 1];
        let len = file.read_blocking(at, &mut bytes).map_err(|error| Error::io_at("read", file.path(), at, error))?;
        for (offset, _) in
            (at..size).zip(bytes[..len].windows(ARCHIVE_HEADER_LEN)).filter(|(_, header)| may_be_seal(header))
        {
            if let Some(frame) = read_frame(file, offset)?
                && let Ok(ArchiveFrame::Seal(seal)) = decode(&frame)
            {
                upto = upto.max(Some(seal.upto));
            }
        }
    }
    Ok(upto)
}

/// Reads the frame at byte `at`. Returns `None` if there is no complete frame.
pub fn read_frame(file: &dyn File, at: u64) -> Result<Option<Vec<u8>>> {
    let read_error = |error| Error::io_at("read", file.path(), at, error);
    let mut frame = vec![0; ARCHIVE_HEADER_LEN];
    if file.read_blocking(at, &mut frame).map_err(read_error)? < ARCHIVE_HEADER_LEN {
        return Ok(None);
    }
    let Some(len) = payload_len(&frame) else { return Ok(None) };
    if file.size().map_err(read_error)? < at + (ARCHIVE_HEADER_LEN + len) as u64 {
        return Ok(None);
    }
    frame.resize(ARCHIVE_HEADER_LEN + len, 0);
    file.read_all_blocking(at + ARCHIVE_HEADER_LEN as u64, &mut frame[ARCHIVE_HEADER_LEN..]).map_err(read_error)?;
    Ok(Some(frame))
}
