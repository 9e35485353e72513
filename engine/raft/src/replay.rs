//! Replays the Raft log from its segments. `store.rs` has the tables of crash states and of damage.
//!
//! Guards: this module changes nothing on disk.

use std::path::PathBuf;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::layout::{MEMBER_FILE, is_old_segment, is_unfinished_segment, parse_segment_name};
use corering_runtime::cipher::Cipher;
use corering_runtime::{AlignedBuf, BLOCK, File, OpenMode};
use corering_wal::segments::SegmentDir;

use super::LogIndex;
use super::entry_index::EntryIndex;
use crate::format::entry_log::{LogBatch, LogSegmentHeader};
use crate::format::member::{LogExtent, MemberRecord};
use crate::protocol::RaftLog;

const BAD_HEADER: &str = "the header of a segment of the Raft log is damaged";

/// A segment file with its header.
type OpenSegment = (Arc<dyn File>, LogSegmentHeader);

/// The files in the log's directory.
#[derive(Default)]
pub struct SegmentListing {
    /// Oldest first.
    pub segments: Vec<OpenSegment>,
    /// Unfinished files, preallocated segments, and segments that were retained for other replicas.
    pub unused: Vec<PathBuf>,
    /// The highest sequence number in a file name.
    pub last_sequence: u64,
}

pub fn list_segments(dir: &SegmentDir, record: &MemberRecord, mode: OpenMode) -> Result<SegmentListing> {
    let names = dir.fs.list(&dir.path).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => Error::corrupt(dir.full_path(&dir.path), 0, "the Raft log is missing"),
        _ => Error::io("list", dir.full_path(&dir.path), e),
    })?;
    let mut listing = SegmentListing::default();
    for name in names {
        let path = dir.path.join(&name);
        let Some(sequence) = parse_segment_name(&name) else {
            listing.unused.extend((is_unfinished_segment(&name) || is_old_segment(&name)).then_some(path));
            continue;
        };
        listing.last_sequence = sequence;
        let file = dir.fs.open(&path, mode).map_err(|e| Error::io("open", dir.full_path(&path), e))?;
        file.await_late_writes();
        let mut block = AlignedBuf::zeroed(BLOCK);
        file.read_blocking(0, &mut block).map_err(|e| Error::io("read", dir.full_path(&path), e))?;
        match LogSegmentHeader::decode(&block).filter(|header| header.segment == sequence) {
            Some(header) if header.cluster == record.cluster && header.replica == record.id => {
                listing.segments.push((file, header))
            }
            Some(_) => {
                return Err(Error::corrupt(
                    dir.full_path(&path),
                    0,
                    "the segment belongs to the Raft log of another replica",
                ));
            }
            None if record.extent.is_none() && has_batch(&read_all(&file)?, BLOCK, sequence, 0, dir.fs.cipher()) => {
                return Err(Error::corrupt(dir.full_path(&path), 0, BAD_HEADER));
            }
            None => listing.unused.push(path),
        }
    }
    Ok(listing)
}

/// Replays all segments, of which there must be one, and compares the result with `record`.
pub fn replay_log(dir: &SegmentDir, record: &MemberRecord, segments: &[OpenSegment]) -> Result<(RaftLog, Replay)> {
    let mut replay = Replay::new(dir.fs.cipher().cloned());
    let extent = record.extent.as_ref().filter(|_| !planted(Canary::TrustShortLog));
    extent.map_or(Ok(()), |extent| check_segments(dir, segments, extent))?;
    replay.replay_segments(segments)?;
    let (Some(log), Some((last, _))) = (replay.log.take(), segments.last()) else {
        return Err(Error::corrupt(dir.full_path(&dir.path), 0, "the Raft log has no first segment"));
    };
    if extent.is_some_and(|extent| replay.next_batch < extent.next_batch) {
        let what = format!("batch {} was durable, and is damaged or missing", replay.next_batch);
        return Err(Error::corrupt(last.path(), replay.end, what));
    }
    if log.last().term > record.hard_state.term {
        let what = format!("the saved term is {}, but the log has term {}", record.hard_state.term, log.last().term);
        return Err(Error::corrupt(dir.fs.root().join(MEMBER_FILE), 0, what));
    }
    Ok((log, replay))
}

/// Replays the entries that precede the first damage.
pub fn replay_intact_part(dir: &SegmentDir, record: &MemberRecord) -> Result<RaftLog> {
    let mut replay = Replay::new(dir.fs.cipher().cloned());
    let replayed = list_segments(dir, record, OpenMode::Read).and_then(|SegmentListing { segments, .. }| {
        let first = segments.first().map(|(_, header)| header.segment);
        let has_start = record.extent.as_ref().is_none_or(|extent| first <= Some(extent.first_segment));
        replay.replay_segments(if has_start { &segments } else { &[] })
    });
    match replayed {
        Ok(()) | Err(Error::Corrupt { .. }) => {
            Ok(replay.log.unwrap_or_else(|| RaftLog::starting_after(Default::default())))
        }
        Err(error) => Err(error),
    }
}

/// Fails unless the first and the last segment of the extent exist, and the last one has its full
/// size.
fn check_segments(dir: &SegmentDir, segments: &[OpenSegment], extent: &LogExtent) -> Result<()> {
    for (sequence, bytes_min) in [(extent.first_segment, 0), (extent.last_segment, extent.last_segment_bytes)] {
        let path = dir.file_path(sequence);
        let shown = dir.full_path(&path);
        let Some((file, _)) = segments.iter().find(|(_, header)| header.segment == sequence) else {
            let exists = dir.fs.exists(&path).map_err(|e| Error::io("look for", &shown, e))?;
            return Err(Error::corrupt(
                shown,
                0,
                if exists { BAD_HEADER } else { "a segment of the Raft log is missing" },
            ));
        };
        let size = file.size().map_err(|e| Error::io("size of", &shown, e))?;
        if size < bytes_min {
            return Err(Error::corrupt(shown, size, format!("a segment of {bytes_min} bytes was truncated")));
        }
    }
    Ok(())
}

fn read_all(file: &Arc<dyn File>) -> Result<AlignedBuf> {
    let size = file.size().map_err(|e| Error::io("size of", file.path(), e))?;
    let mut bytes = AlignedBuf::zeroed(usize::try_from(size).unwrap_or(usize::MAX));
    file.read_blocking(0, &mut bytes).map_err(|e| Error::io("read", file.path(), e))?;
    Ok(bytes)
}

/// Whether a valid batch of this segment with a number above `after` starts at `from` or later.
fn has_batch(bytes: &[u8], from: usize, segment: u64, after: u64, cipher: Option<&Cipher>) -> bool {
    let mut found =
        (from..bytes.len()).step_by(BLOCK).filter_map(|at| LogBatch::decode_with(&bytes[at..], segment, cipher)?.ok());
    found.any(|(batch, _)| batch.number > after)
}

/// The log as reconstructed from its segments.
#[derive(Default)]
pub struct Replay {
    log: Option<RaftLog>,
    pub commit_index: LogIndex,
    pub next_batch: u64,
    /// The offset after the last valid batch of the last segment.
    end: u64,
    pub entry_index: EntryIndex,
    cipher: Option<Cipher>,
}

impl Replay {
    fn new(cipher: Option<Cipher>) -> Replay {
        Replay { entry_index: EntryIndex::new(cipher.clone()), cipher, ..Replay::default() }
    }

    fn replay_segments(&mut self, segments: &[OpenSegment]) -> Result<()> {
        for (at, (file, header)) in segments.iter().enumerate() {
            self.replay_segment(file, header, segments.get(at + 1).map(|(_, next)| next.batch))?;
        }
        Ok(())
    }

    /// Replays a segment: its batches with numbers below `end`, or else all valid ones.
    fn replay_segment(&mut self, file: &Arc<dyn File>, header: &LogSegmentHeader, end: Option<u64>) -> Result<()> {
        let damaged = |at: usize, what: String| Error::corrupt(file.path(), at as u64, what);
        if self.log.is_some() && header.batch != self.next_batch {
            return Err(damaged(
                0,
                format!("the segment starts with batch {}, expected {}", header.batch, self.next_batch),
            ));
        }
        self.next_batch = header.batch;
        self.log.get_or_insert_with(|| RaftLog::starting_after(header.prev));
        let (bytes, mut at) = (read_all(file)?, BLOCK);
        while end.is_none_or(|end| self.next_batch < end) {
            let found =
                bytes.get(at..).and_then(|rest| LogBatch::decode_with(rest, header.segment, self.cipher.as_ref()));
            let Some(found) = found else { break };
            let (batch, len) = found.map_err(|damage| damage.in_file(file.path(), at as u64))?;
            if batch.number != self.next_batch {
                return Err(damaged(at, format!("found batch {}, expected {}", batch.number, self.next_batch)));
            }
            self.entry_index.record_batch(file, at as u64, len, &batch);
            self.apply_batch(batch).map_err(|what| damaged(at, what.to_owned()))?;
            at += len;
        }
        // Only one write was in flight at a time, so no valid batch can follow a torn one.
        let is_incomplete = match end {
            Some(end) => self.next_batch < end,
            None => has_batch(&bytes, at + BLOCK, header.segment, self.next_batch, self.cipher.as_ref()),
        };
        self.end = at as u64;
        if is_incomplete { Err(damaged(at, format!("batch {} is damaged", self.next_batch))) } else { Ok(()) }
    }

    fn apply_batch(&mut self, batch: LogBatch) -> std::result::Result<(), &'static str> {
        let log = self.log.as_mut().expect("the log is created with the first segment");
        if batch.prev.index < log.compacted().index {
            // This batch overwrote entries from before the start of the first segment.
            *log = RaftLog::starting_after(batch.prev);
        }
        if !log.replace_after(batch.prev, batch.entries) {
            return Err("the entry that precedes this batch is missing");
        }
        self.commit_index = self.commit_index.max(batch.commit_index);
        self.next_batch += 1;
        Ok(())
    }
}
