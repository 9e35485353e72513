//! Checks a shard's write-ahead log, and what the log buffer and the journal hold beyond it. Uses
//! recovery's scanner, but applies nothing.

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Keyspace, Lsn};
use corering_base::layout::{is_unfinished_segment, parse_segment_name};
use corering_format::batch::{BATCH_HEADER_LEN, DecodedHeader, Frames, decode_header};
use corering_format::block::Op;
use corering_format::record::RecordRef;
use corering_format::segment;
use corering_format::segment::{DecodedSegmentHeader, SEGMENT_HEADER_LEN};
use corering_format::staged_load::LOAD_COMMITS;
use corering_runtime::{AlignedBuf, BLOCK, Executor, File};
use corering_txn::in_doubt::{InDoubtTail, RecordOutcome};
use corering_wal::encryption::plain_frames;
use corering_wal::log_buffer::{find_slots, open_log_buffer};
use corering_wal::scan::{LogScan, LogScanner, SegmentFiles};
use corering_wal::{LogIdentity, ReplayBounds, SegmentDir};

use super::reader::ReadOnly;
use super::shard::ShardContext;
use super::{Findings, IMPORT_MARKER, ShardCheck};

/// Invalid records reported individually per log. Further ones are only counted.
const REPORTED_MAX: usize = 16;

pub async fn check(ctx: &ShardContext<'_>, found: &mut ShardCheck, out: &mut Findings<'_>) {
    let id = LogIdentity { db_id: ctx.superblock.db_id, shard: ctx.shard };
    // The size of new segments; none is created.
    let segment_bytes = BLOCK as u64;
    let dir = SegmentDir { fs: Arc::clone(ctx.fs), path: ctx.paths.wal.clone(), id, segment_bytes, history_bytes: 0 };
    let executor: Rc<dyn Executor> = ReadOnly::executor();
    let from = ctx.manifest.replay_from;
    let bounds = ReplayBounds { from, durable_floor: from, epoch: ctx.superblock.epoch };
    let scanner = LogScanner { executor: &executor, dir: &dir, bounds, is_opening: false };
    let files = match scanner.list().await {
        Ok(files) => files,
        Err(error) => return out.report_error(error),
    };
    check_names(ctx, &dir, &files, out);
    let headers_are_intact = check_headers(ctx, &dir, &files, out);
    let undecided = InDoubtTail::new(ctx.shard, ctx.manifest.max_ts);
    let mut records = RecordChecker { ctx, undecided, invalid: Vec::new(), unreported: 0 };
    let scan = scanner
        .scan(&mut |frames, _bytes_remaining| {
            let _ = records.undecided.settle(frames.settled());
            for (lsn, payload) in frames {
                records.check_record(lsn, payload);
            }
            Ok(())
        })
        .await;
    let is_read = scan.is_ok();
    match scan {
        Ok(scan) => {
            found.log_batches = scan.report.batches_replayed;
            found.log_records = scan.report.records_replayed;
            found.log_end = scan.end;
            out.count_read(&dir.full_path(&dir.path), scan.report.bytes_replayed);
            note_leftovers(&dir, &scan, out);
            check_unlogged(&dir, &files, &scan, &mut records, found, out);
        }
        // The scanner's error is only a consequence of the corrupt header.
        Err(_) if !headers_are_intact => {}
        Err(error) => out.report_error(error),
    }
    let RecordChecker { invalid, unreported, undecided, .. } = records;
    found.max_commit = is_read.then_some(undecided.max_commit);
    found.unsettled = (is_read && invalid.is_empty()).then(|| undecided.unsettled());
    found.owed = undecided.expected;
    for (lsn, what) in invalid {
        let (path, offset) = locate(&dir, &files, lsn);
        out.damage(path, offset, what);
    }
    if unreported > 0 {
        out.damage(dir.full_path(&dir.path), 0, format!("{unreported} more invalid records"));
    }
}

fn check_names(ctx: &ShardContext<'_>, dir: &SegmentDir, files: &SegmentFiles, out: &mut Findings<'_>) {
    for name in super::list(ctx.fs, &dir.path, out) {
        if parse_segment_name(&name).is_none() && !is_unfinished_segment(&name) {
            out.note(dir.full_path(&dir.path.join(name)), "not a log segment");
        }
    }
    for path in &files.incomplete {
        out.note(dir.full_path(path), "a segment whose creation was interrupted; the next open removes it");
    }
}

/// A segment with an unreadable header is listed as preallocated. Returns whether none of those had
/// been started.
fn check_headers(ctx: &ShardContext<'_>, dir: &SegmentDir, files: &SegmentFiles, out: &mut Findings<'_>) -> bool {
    let from = ctx.manifest.replay_from;
    let reached = from == Lsn::ZERO || files.live.iter().any(|segment| segment.base <= from);
    let last = files.live.last().map_or(0, |segment| segment.sequence);
    let mut is_intact = true;
    for candidate in &files.preallocated {
        let full_path = dir.full_path(&dir.file_path(candidate.sequence));
        let bytes = match read(&candidate.file, 0, SEGMENT_HEADER_LEN + BLOCK) {
            Ok(bytes) => bytes,
            Err(error) => {
                out.report_error(error);
                continue;
            }
        };
        let (header, first) = bytes.split_at(SEGMENT_HEADER_LEN.min(bytes.len()));
        match segment::decode(header) {
            DecodedSegmentHeader::Unreadable => {}
            DecodedSegmentHeader::NeverWritten | DecodedSegmentHeader::Valid(_) => continue,
        }
        let batch = match decode_header(first) {
            DecodedHeader::Valid(batch) if batch.db_id == dir.id.db_id && batch.shard == dir.id.shard => {
                Some(batch.lsn)
            }
            DecodedHeader::Valid(_) | DecodedHeader::NeverWritten | DecodedHeader::Unreadable => None,
        };
        // It was started if a later one was, if it holds data to replay, or if replay has nowhere
        // else to start.
        if candidate.sequence < last || batch.is_some_and(|lsn| !reached || lsn >= from) {
            let holds = batch.map_or(String::new(), |lsn| format!("; the segment holds a batch of position {lsn}"));
            out.damage(full_path, 0, format!("the header of a segment in use is damaged{holds}"));
            is_intact = false;
        } else {
            out.note(full_path, "the header of a preallocated segment is unreadable; the next open rewrites it");
        }
    }
    is_intact
}

/// Notes a torn tail after the last valid batch, and leftover trimmed segments.
fn note_leftovers(dir: &SegmentDir, scan: &LogScan, out: &mut Findings<'_>) {
    if let Some((path, offset, blocks)) = &scan.report.cut {
        let what = format!("a torn tail at byte {offset} ({blocks} blocks); the next open clears it");
        out.note(path, what);
    }
    for old in &scan.trimmed {
        out.note(
            dir.full_path(&dir.file_path(old.sequence)),
            "trimmed history; the next open removes it, unless `history-bytes` retains it",
        );
    }
}

/// Checks the batches of the last epoch that recovery would append to the log.
fn check_unlogged(
    dir: &SegmentDir,
    files: &SegmentFiles,
    scan: &LogScan,
    records: &mut RecordChecker<'_>,
    found: &mut ShardCheck,
    out: &mut Findings<'_>,
) {
    let ctx = records.ctx;
    let full_path = ctx.fs.root().join(&ctx.paths.log_buffer);
    let buffer = match open_log_buffer(ctx.fs, &ctx.paths.log_buffer) {
        Ok(buffer) => buffer,
        Err(error) => return out.report_error(error),
    };
    out.count_read(&full_path, buffer.len() as u64);
    let (mut end, mut exact) = (scan.end, scan.exact_end);
    let slots = find_slots(&buffer, dir.id, ctx.superblock.epoch, end);
    for buffered in ctx.journal.merge_with_buffer(ctx.shard, end, slots) {
        if !buffered.follows(end, exact) {
            continue;
        }
        let mut plain = Vec::new();
        let frames = Frames::new(&buffered.payload, buffered.lsn.advance(BATCH_HEADER_LEN as u64), buffered.epoch);
        let frames = match plain_frames(frames, ctx.fs.cipher(), dir.id, &mut plain) {
            Ok(frames) => frames,
            Err((lsn, bad)) => return out.damage(&full_path, 0, format!("the record of position {lsn}: {bad}")),
        };
        for (lsn, payload) in frames {
            if let Some(what) = records.find_problem(payload) {
                out.damage(&full_path, 0, format!("the record of position {lsn}: {what}"));
            }
        }
        found.unlogged_records += u64::from(buffered.frames);
        exact = Some(buffered.exact_end());
        end = end.advance(corering_format::batch::batch_len(buffered.payload.len()) as u64);
    }
    if found.unlogged_records > 0 {
        let what = format!("{} records that the log does not have; the next open appends them", found.unlogged_records);
        out.note(full_path, what);
    }
    if let Some(what) = ctx.journal.describe_loss(ctx.shard, end) {
        let (path, offset) = locate(dir, files, end);
        out.damage(path, offset, what);
    }
}

/// Validates each record, in log order.
struct RecordChecker<'a> {
    ctx: &'a ShardContext<'a>,
    undecided: InDoubtTail,
    invalid: Vec<(Lsn, String)>,
    unreported: u64,
}

impl RecordChecker<'_> {
    fn check_record(&mut self, lsn: Lsn, payload: &[u8]) {
        let Some(what) = self.find_problem(payload) else { return };
        if self.invalid.len() < REPORTED_MAX {
            self.invalid.push((lsn, what));
        } else {
            self.unreported += 1;
        }
    }

    /// Describes what is wrong with a record, if anything.
    fn find_problem(&mut self, payload: &[u8]) -> Option<String> {
        let record = match RecordRef::decode(payload) {
            Ok(record) => record,
            Err(bad) => return Some(bad.to_string()),
        };
        let before = self.undecided.max_commit;
        if self.undecided.push_record(&record, payload) == RecordOutcome::AbortMarker {
            return None;
        }
        let (mut invalid, mut is_load) = (None, false);
        let scan = record.for_each(|op| {
            is_load |= op.keyspace == LOAD_COMMITS;
            if (op.keyspace, op.key) == (Keyspace::OF_DAEMON[0], IMPORT_MARKER) {
                self.ctx.import_marker.set((record.commit_ts, matches!(op.change, Op::Put { .. })));
            }
            if invalid.is_none() {
                invalid = self.ctx.misplaced(op.keyspace, op.key);
            }
        });
        // Replay starts before the marker of a bulk load until the next flush, although the
        // manifest has its commit.
        if record.commit_ts < before || (record.commit_ts == before && !is_load) {
            return Some(format!("commit {} is out of order after commit {before}", record.commit_ts));
        }
        invalid.or_else(|| scan.and_then(|()| record.check()).err().map(|bad| bad.to_string()))
    }
}

/// The file and offset of an LSN.
fn locate(dir: &SegmentDir, files: &SegmentFiles, lsn: Lsn) -> (PathBuf, u64) {
    match files.live.iter().rfind(|segment| segment.base <= lsn) {
        Some(segment) => (dir.full_path(&dir.file_path(segment.sequence)), segment.file_offset(lsn)),
        None => (dir.full_path(&dir.path), 0),
    }
}

/// Reads up to `len` bytes, fewer at the end of the file.
fn read(file: &Arc<dyn File>, offset: u64, len: usize) -> Result<Vec<u8>> {
    let mut buf = AlignedBuf::zeroed(len);
    let n = file.read_blocking(offset, &mut buf).map_err(|e| Error::io_at("read", file.path(), offset, e))?;
    Ok(buf[..n.min(len)].to_vec())
}
