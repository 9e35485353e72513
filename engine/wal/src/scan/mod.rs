//! Scans a shard's write-ahead log without changing it (see the table in
//! docs/internals/recovery.md). Finds what to replay, where the log ends, and whether that is a
//! clean end, a torn tail or corruption.

mod files;
mod probe;
mod readahead;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, Lsn};
use corering_format::batch::{BatchHeader, Frames};
use corering_format::record::BadRecord;
use corering_runtime::{Executor, File};
pub use files::SegmentFiles;
use readahead::SegmentReader;

use super::encryption::plain_frames;
use super::segment_marker;
use super::segments::{PreallocatedSegment, Segment, SegmentDir};

/// What recovery did with one shard's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    pub batches_replayed: u64,
    pub records_replayed: u64,
    pub bytes_replayed: u64,
    /// Records that the log itself lacked, recovered from a killed process's log buffer or from the
    /// journal.
    pub records_added: u64,
    /// Where a torn tail was truncated: file, byte offset, and number of blocks erased after it.
    pub cut: Option<(PathBuf, u64, u64)>,
    /// The last epoch that wrote a batch, and the highest copy detector tick in that epoch's
    /// batches.
    pub beat: (Epoch, u32),
}

/// What the manifest and the superblock say about the log.
#[derive(Clone, Copy, Debug)]
pub struct ReplayBounds {
    /// Replay starts at this LSN, which is the start of a batch.
    pub from: Lsn,
    /// The log was durable at least up to this LSN.
    pub durable_floor: Lsn,
    /// The last epoch that may have written.
    pub epoch: Epoch,
}

/// What is found at the position of the next batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Found {
    /// A valid batch for this position.
    Batch(BatchHeader),
    /// The segment has no space for another block.
    SegmentFull,
    /// Zeros.
    NeverWritten,
    /// Anything else: a torn batch, a corrupt one, or one from an earlier use of the file.
    NotABatch,
    /// A batch for this position from an epoch after the superblock's. The superblock's epoch is
    /// raised before any write.
    FutureEpoch(Epoch),
}

/// What is found after a position without a valid batch, in this segment and later ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lookahead {
    /// The next segment starts exactly here.
    NextSegment,
    /// A segment starts further on, or a later batch records this position as durable.
    DurableMark(Lsn),
    /// A batch from this segment's LSN range is at the wrong offset: a misdirected write.
    Misdirected(Lsn),
    /// None of the above.
    Nothing,
}

/// The action that the recovery table prescribes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ScanAction {
    Replay(BatchHeader),
    Roll,
    End,
    Truncate,
    Refuse(Lsn),
    RefuseMisdirected(Lsn),
    RefuseEpoch(Epoch),
}

fn choose_action(found: Found, lookahead: Lookahead) -> ScanAction {
    match (found, lookahead) {
        (Found::Batch(header), _) => ScanAction::Replay(header),
        (Found::SegmentFull | Found::NeverWritten | Found::NotABatch, Lookahead::NextSegment) => ScanAction::Roll,
        (Found::SegmentFull | Found::NeverWritten | Found::NotABatch, Lookahead::DurableMark(_))
            if planted(Canary::StopAtDamage) =>
        {
            ScanAction::End
        }
        (Found::SegmentFull | Found::NeverWritten | Found::NotABatch, Lookahead::DurableMark(mark)) => {
            ScanAction::Refuse(mark)
        }
        (Found::SegmentFull | Found::NeverWritten | Found::NotABatch, Lookahead::Misdirected(lsn)) => {
            ScanAction::RefuseMisdirected(lsn)
        }
        (Found::FutureEpoch(epoch), _) => ScanAction::RefuseEpoch(epoch),
        (Found::SegmentFull | Found::NeverWritten, Lookahead::Nothing) => ScanAction::End,
        (Found::NotABatch, Lookahead::Nothing) => ScanAction::Truncate,
    }
}

/// The result of scanning a log to its end.
pub struct LogScan {
    /// Trimmed segments whose removal a crash interrupted.
    pub trimmed: Vec<Segment>,
    pub sealed: VecDeque<Segment>,
    /// `None` if no segment was ever started.
    pub active: Option<Segment>,
    pub preallocated: Vec<PreallocatedSegment>,
    pub incomplete: Vec<PathBuf>,
    pub end: Lsn,
    /// The exact end of the last replayed frame.
    pub exact_end: Option<Lsn>,
    /// Replayed batches that no durable mark covers.
    pub unconfirmed: VecDeque<FileExtent>,
    /// Blocks after the end that could be read as batches for their position.
    pub to_clear: Vec<(Arc<dyn File>, u64)>,
    pub report: LogReport,
}

/// A byte range of a segment file.
pub struct FileExtent {
    pub file: Arc<dyn File>,
    pub offset: u64,
    pub len: u64,
    /// The LSN at which it ends.
    end: Lsn,
}

/// Receives the records of one valid batch, in order, and an upper bound on the bytes of log that
/// follow. The first invalid record stops the replay and is returned with its LSN.
pub type Apply<'a> = dyn FnMut(Frames<'_>, u64) -> std::result::Result<(), (Lsn, BadRecord)> + 'a;

pub struct LogScanner<'a> {
    pub executor: &'a Rc<dyn Executor>,
    pub dir: &'a SegmentDir,
    pub bounds: ReplayBounds,
    /// The log will be appended to. A killed process's in-flight writes must then complete first,
    /// because their trailing zeros could overwrite new batches.
    pub is_opening: bool,
}

/// Passes the records of a verified batch to `apply`. `limit` is an upper bound on the log's end.
pub fn replay(
    dir: &SegmentDir,
    segment: &Segment,
    header: &BatchHeader,
    bytes: &[u8],
    limit: Lsn,
    report: &mut LogReport,
    apply: &mut Apply<'_>,
) -> Result<()> {
    let bytes_remaining = limit.0.saturating_sub(header.end().0);
    let mut plain = Vec::new();
    let frames = plain_frames(Frames::from_verified_batch(header, bytes), dir.fs.cipher(), dir.id, &mut plain);
    frames.and_then(|frames| apply(frames, bytes_remaining)).map_err(|(lsn, bad)| {
        let path = dir.full_path(&dir.file_path(segment.sequence));
        Error::corrupt(path, segment.file_offset(lsn), bad.to_string())
    })?;
    report.records_replayed += u64::from(header.frames);
    report.batches_replayed += 1;
    report.bytes_replayed += header.len() as u64;
    report.beat = report.beat.max((header.epoch, header.detector_tick));
    Ok(())
}

impl LogScanner<'_> {
    /// Reads the log from `bounds.from`, calling `apply` with the records of each batch in order.
    pub async fn scan(&self, apply: &mut Apply<'_>) -> Result<LogScan> {
        let SegmentFiles { mut live, preallocated, incomplete } = self.list().await?;
        segment_marker::check_last_segment(self.dir, &live, &preallocated)?;
        let mut report = LogReport::default();
        let mut position = self.bounds.from;
        let mut sealed = VecDeque::new();
        let Some(start) = live.iter().rposition(|s| s.base <= position) else {
            self.check_nothing_is_missing(&live, &preallocated).await?;
            return Ok(LogScan {
                trimmed: Vec::new(),
                sealed,
                active: None,
                preallocated,
                incomplete,
                end: Lsn::ZERO,
                exact_end: None,
                unconfirmed: VecDeque::new(),
                to_clear: Vec::new(),
                report,
            });
        };
        let mut rest: VecDeque<Segment> = live.split_off(start).into();
        let limit = self.written_limit(rest.back().expect("a segment was found above"))?;
        let mut current = SegmentReader::new(rest.pop_front().expect("a segment was found above"), position);
        let mut epoch = Epoch(0);
        let mut exact_end = None;
        let mut unconfirmed: VecDeque<FileExtent> = VecDeque::new();
        let mut to_clear: Vec<(Arc<dyn File>, u64)> = Vec::new();
        loop {
            let found = self.probe(&mut current, position, epoch).await?;
            let lookahead = match found {
                Found::Batch(_) | Found::FutureEpoch(_) => Lookahead::Nothing,
                Found::SegmentFull | Found::NeverWritten | Found::NotABatch => {
                    self.look_ahead(&mut current, position, rest.front(), &preallocated, &mut to_clear).await?
                }
            };
            match choose_action(found, lookahead) {
                ScanAction::Replay(header) => {
                    let bytes = current.batch(position, header.len());
                    replay(self.dir, &current.segment, &header, bytes, limit, &mut report, apply)?;
                    epoch = header.epoch;
                    position = header.end();
                    exact_end = Some(header.exact_end());
                    let offset = current.segment.file_offset(header.lsn);
                    let (file, len) = (Arc::clone(&current.segment.file), header.len() as u64);
                    unconfirmed.push_back(FileExtent { file, offset, len, end: position });
                    let durable = header.durable.max(self.bounds.durable_floor);
                    while unconfirmed.front().is_some_and(|extent| extent.end <= durable) {
                        unconfirmed.pop_front();
                    }
                }
                ScanAction::Roll => {
                    let next = rest.pop_front().expect("the lookahead found the next segment");
                    let mut old = std::mem::replace(&mut current, SegmentReader::new(next, position)).segment;
                    old.capacity = position.bytes_since(old.base);
                    sealed.push_back(old);
                    // The next segment was started after an fsync of everything before it.
                    unconfirmed.clear();
                }
                ScanAction::End => break,
                // A reused segment has old bytes here. Without any newer batch, nothing was torn.
                ScanAction::Truncate if position == self.bounds.from && to_clear.is_empty() => break,
                ScanAction::Truncate => {
                    let offset = current.segment.file_offset(position);
                    report.cut = Some((current.segment.file.path().to_path_buf(), offset, to_clear.len() as u64));
                    break;
                }
                ScanAction::Refuse(mark) => return Err(self.missing_batch_error(&current.segment, position, mark)),
                ScanAction::RefuseMisdirected(lsn) => {
                    let what = format!(
                        "misdirected write: the batch for log position {lsn} is at a wrong offset after this one"
                    );
                    return Err(self.corruption_at(&current.segment, position, what));
                }
                ScanAction::RefuseEpoch(epoch) => {
                    let last_epoch = self.bounds.epoch;
                    let what =
                        format!("a batch of epoch {}, but the superblock's last epoch is {}", epoch.0, last_epoch.0);
                    return Err(self.corruption_at(&current.segment, position, what));
                }
            }
        }
        if position < self.bounds.durable_floor {
            return Err(self.missing_batch_error(&current.segment, position, self.bounds.durable_floor));
        }
        assert!(
            rest.is_empty() || planted(Canary::StopAtDamage),
            "a log that ends before a started segment was refused above"
        );
        Ok(LogScan {
            trimmed: live,
            sealed,
            active: Some(current.segment),
            preallocated,
            incomplete,
            end: position,
            exact_end,
            unconfirmed,
            to_clear,
            report,
        })
    }

    fn missing_batch_error(&self, segment: &Segment, position: Lsn, mark: Lsn) -> Error {
        let what = format!("no valid batch at log position {position}, though the log was durable up to {mark}");
        self.corruption_at(segment, position, what)
    }

    fn corruption_at(&self, segment: &Segment, position: Lsn, what: String) -> Error {
        Error::corrupt(self.dir.full_path(&self.dir.file_path(segment.sequence)), segment.file_offset(position), what)
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{CommitTs, ShardId};

    use super::*;

    #[test]
    fn recovery_refuses_below_a_durable_mark_and_truncates_above_it() {
        let header = BatchHeader {
            db_id: 1,
            shard: ShardId(0),
            epoch: Epoch(1),
            lsn: Lsn(0),
            durable: Lsn(0),
            payload_len: 9,
            frames: 1,
            settled: CommitTs::ZERO,
            detector_tick: 0,
        };
        let mark = Lookahead::DurableMark(Lsn(8192));
        for found in [Found::SegmentFull, Found::NeverWritten, Found::NotABatch] {
            assert_eq!(choose_action(found, Lookahead::NextSegment), ScanAction::Roll);
            assert_eq!(choose_action(found, mark), ScanAction::Refuse(Lsn(8192)));
            assert_eq!(
                choose_action(found, Lookahead::Misdirected(Lsn(4096))),
                ScanAction::RefuseMisdirected(Lsn(4096))
            );
        }
        assert_eq!(choose_action(Found::NotABatch, Lookahead::Nothing), ScanAction::Truncate);
        assert_eq!(choose_action(Found::NeverWritten, Lookahead::Nothing), ScanAction::End);
        assert_eq!(choose_action(Found::Batch(header), mark), ScanAction::Replay(header));
        assert_eq!(choose_action(Found::FutureEpoch(Epoch(2)), Lookahead::Nothing), ScanAction::RefuseEpoch(Epoch(2)));
    }
}
