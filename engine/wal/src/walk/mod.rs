//! Scans a shard's write-ahead log without changing it (see the table in
//! docs/internals/recovery.md). Finds what to replay, where the log ends, and whether that is a
//! clean end, a torn tail or corruption.

mod files;
mod look;
mod reading;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Life, Lsn};
use corering_format::batch::{BatchHeader, Frames};
use corering_format::record::BadRecord;
use corering_runtime::{Executor, File};
pub use files::Listed;
use reading::Reading;

use super::begun;
use super::segments::{Segment, SegmentDir, Spare};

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
    pub beat: (Life, u32),
}

/// What the manifest and the superblock say about the log.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// Replay starts at this LSN, which is the start of a batch.
    pub from: Lsn,
    /// The log was durable at least up to this LSN.
    pub durable_floor: Lsn,
    /// The last epoch that may have written.
    pub life: Life,
}

/// What is found at the position of the next batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum At {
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
    OfALaterLife(Life),
}

/// What is found after a position without a valid batch, in this segment and later ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Behind {
    /// The next segment starts exactly here.
    NextSegment,
    /// A segment starts further on, or a later batch records this position as durable.
    DurableMark(Lsn),
    /// A batch from this segment's LSN range is at the wrong offset: a misdirected write.
    Stray(Lsn),
    /// None of the above.
    Nothing,
}

/// The action that the recovery table prescribes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Replay(BatchHeader),
    Roll,
    End,
    Cut,
    Refuse(Lsn),
    RefuseStray(Lsn),
    RefuseLife(Life),
}

fn judge(at: At, behind: Behind) -> Verdict {
    match (at, behind) {
        (At::Batch(header), _) => Verdict::Replay(header),
        (At::SegmentFull | At::NeverWritten | At::NotABatch, Behind::NextSegment) => Verdict::Roll,
        (At::SegmentFull | At::NeverWritten | At::NotABatch, Behind::DurableMark(_))
            if planted(Canary::StopAtDamage) =>
        {
            Verdict::End
        }
        (At::SegmentFull | At::NeverWritten | At::NotABatch, Behind::DurableMark(mark)) => Verdict::Refuse(mark),
        (At::SegmentFull | At::NeverWritten | At::NotABatch, Behind::Stray(lsn)) => Verdict::RefuseStray(lsn),
        (At::OfALaterLife(life), _) => Verdict::RefuseLife(life),
        (At::SegmentFull | At::NeverWritten, Behind::Nothing) => Verdict::End,
        (At::NotABatch, Behind::Nothing) => Verdict::Cut,
    }
}

/// The result of scanning a log to its end.
pub struct Walked {
    /// Trimmed segments whose removal a crash interrupted.
    pub trimmed: Vec<Segment>,
    pub sealed: VecDeque<Segment>,
    /// `None` if no segment was ever started.
    pub active: Option<Segment>,
    pub spares: Vec<Spare>,
    pub stumps: Vec<PathBuf>,
    pub end: Lsn,
    /// The exact end of the last replayed frame.
    pub exact_end: Option<Lsn>,
    /// Replayed batches that no durable mark covers.
    pub unsure: VecDeque<Piece>,
    /// Blocks after the end that could be read as batches for their position.
    pub to_clear: Vec<(Arc<dyn File>, u64)>,
    pub report: LogReport,
}

/// A byte range of a segment file.
pub struct Piece {
    pub file: Arc<dyn File>,
    pub offset: u64,
    pub len: u64,
    /// The LSN at which it ends.
    end: Lsn,
}

/// Receives the records of one valid batch, in order, and an upper bound on the bytes of log that
/// follow. The first invalid record stops the replay and is returned with its LSN.
pub type Apply<'a> = dyn FnMut(Frames<'_>, u64) -> std::result::Result<(), (Lsn, BadRecord)> + 'a;

pub struct Walker<'a> {
    pub executor: &'a Rc<dyn Executor>,
    pub dir: &'a SegmentDir,
    pub known: Known,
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
    let to_come = limit.0.saturating_sub(header.end().0);
    apply(Frames::of_right_batch(header, bytes), to_come).map_err(|(lsn, bad)| {
        let path = dir.shown(&dir.file_path(segment.sequence));
        Error::corrupt(path, segment.file_offset(lsn), bad.to_string())
    })?;
    report.records_replayed += u64::from(header.frames);
    report.batches_replayed += 1;
    report.bytes_replayed += header.len() as u64;
    report.beat = report.beat.max((header.life, header.beat));
    Ok(())
}

impl Walker<'_> {
    /// Reads the log from `bounds.from`, calling `apply` with the records of each batch in order.
    pub async fn walk(&self, apply: &mut Apply<'_>) -> Result<Walked> {
        let Listed { mut live, spares, stumps } = self.list().await?;
        begun::check_last(self.dir, &live, &spares)?;
        let mut report = LogReport::default();
        let mut position = self.known.from;
        let mut sealed = VecDeque::new();
        let Some(start) = live.iter().rposition(|s| s.base <= position) else {
            self.check_nothing_is_missing(&live, &spares).await?;
            return Ok(Walked {
                trimmed: Vec::new(),
                sealed,
                active: None,
                spares,
                stumps,
                end: Lsn::ZERO,
                exact_end: None,
                unsure: VecDeque::new(),
                to_clear: Vec::new(),
                report,
            });
        };
        let mut rest: VecDeque<Segment> = live.split_off(start).into();
        let limit = self.limit(rest.back().expect("a segment was found above"))?;
        let mut current = Reading::new(rest.pop_front().expect("a segment was found above"), position);
        let mut life = Life(0);
        let mut exact_end = None;
        let mut unsure: VecDeque<Piece> = VecDeque::new();
        let mut to_clear: Vec<(Arc<dyn File>, u64)> = Vec::new();
        loop {
            let at = self.look(&mut current, position, life).await?;
            let behind = match at {
                At::Batch(_) | At::OfALaterLife(_) => Behind::Nothing,
                At::SegmentFull | At::NeverWritten | At::NotABatch => {
                    self.look_behind(&mut current, position, rest.front(), &spares, &mut to_clear).await?
                }
            };
            match judge(at, behind) {
                Verdict::Replay(header) => {
                    let bytes = current.batch(position, header.len());
                    replay(self.dir, &current.segment, &header, bytes, limit, &mut report, apply)?;
                    life = header.life;
                    position = header.end();
                    exact_end = Some(header.exact_end());
                    let offset = current.segment.file_offset(header.lsn);
                    let (file, len) = (Arc::clone(&current.segment.file), header.len() as u64);
                    unsure.push_back(Piece { file, offset, len, end: position });
                    let durable = header.durable.max(self.known.durable_floor);
                    while unsure.front().is_some_and(|piece| piece.end <= durable) {
                        unsure.pop_front();
                    }
                }
                Verdict::Roll => {
                    let next = rest.pop_front().expect("the lookahead found the next segment");
                    let mut old = std::mem::replace(&mut current, Reading::new(next, position)).segment;
                    old.capacity = position.bytes_since(old.base);
                    sealed.push_back(old);
                    // The next segment was started after an fsync of everything before it.
                    unsure.clear();
                }
                Verdict::End => break,
                Verdict::Cut => {
                    let offset = current.segment.file_offset(position);
                    report.cut = Some((current.segment.file.path().to_path_buf(), offset, to_clear.len() as u64));
                    break;
                }
                Verdict::Refuse(mark) => return Err(self.refuse(&current.segment, position, mark)),
                Verdict::RefuseStray(lsn) => {
                    let what = format!("misdirected write: the batch for log position {lsn} is at a wrong offset after this one");
                    return Err(self.refuse_with(&current.segment, position, what));
                }
                Verdict::RefuseLife(life) => {
                    let known = self.known.life;
                    let what =
                        format!("a batch of epoch {}, but the superblock's last epoch is {}", life.0, known.0);
                    return Err(self.refuse_with(&current.segment, position, what));
                }
            }
        }
        if position < self.known.durable_floor {
            return Err(self.refuse(&current.segment, position, self.known.durable_floor));
        }
        assert!(
            rest.is_empty() || planted(Canary::StopAtDamage),
            "a log that ends before a started segment was refused above"
        );
        Ok(Walked {
            trimmed: live,
            sealed,
            active: Some(current.segment),
            spares,
            stumps,
            end: position,
            exact_end,
            unsure,
            to_clear,
            report,
        })
    }

    fn refuse(&self, segment: &Segment, position: Lsn, mark: Lsn) -> Error {
        let what = format!("no valid batch at log position {position}, though the log was durable up to {mark}");
        self.refuse_with(segment, position, what)
    }

    fn refuse_with(&self, segment: &Segment, position: Lsn, what: String) -> Error {
        Error::corrupt(self.dir.shown(&self.dir.file_path(segment.sequence)), segment.file_offset(position), what)
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{CommitTs, ShardId};

    use super::*;

    #[test]
    fn the_table_refuses_below_a_durable_mark_and_cuts_above_it() {
        let header = BatchHeader {
            db_id: 1,
            shard: ShardId(0),
            life: Life(1),
            lsn: Lsn(0),
            durable: Lsn(0),
            payload_len: 9,
            frames: 1,
            settled: CommitTs::ZERO,
            beat: 0,
        };
        let mark = Behind::DurableMark(Lsn(8192));
        for at in [At::SegmentFull, At::NeverWritten, At::NotABatch] {
            assert_eq!(judge(at, Behind::NextSegment), Verdict::Roll);
            assert_eq!(judge(at, mark), Verdict::Refuse(Lsn(8192)));
            assert_eq!(judge(at, Behind::Stray(Lsn(4096))), Verdict::RefuseStray(Lsn(4096)));
        }
        assert_eq!(judge(At::NotABatch, Behind::Nothing), Verdict::Cut);
        assert_eq!(judge(At::NeverWritten, Behind::Nothing), Verdict::End);
        assert_eq!(judge(At::Batch(header), mark), Verdict::Replay(header));
        assert_eq!(judge(At::OfALaterLife(Life(2)), Behind::Nothing), Verdict::RefuseLife(Life(2)));
    }
}
