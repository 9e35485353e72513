//! Probes a log position: classifies the bytes at it, and looks ahead past it.

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Life, Lsn};
use corering_format::batch::{BatchHeader, HeaderAt, body_is_right, decode_header};
use corering_format::segment::SEGMENT_HEADER_LEN;
use corering_runtime::{BLOCK, File};

use super::reading::{READ_STEP, Reading};
use super::{At, Behind, Walker};
use crate::segments::{Segment, Spare};

impl Walker<'_> {
    pub(super) async fn look(&self, reading: &mut Reading, position: Lsn, life: Life) -> Result<At> {
        if reading.left(position) < BLOCK as u64 {
            return Ok(At::SegmentFull);
        }
        self.ensure(reading, position, BLOCK).await?;
        let header = match decode_header(reading.from(position)) {
            HeaderAt::NeverWritten => return Ok(At::NeverWritten),
            HeaderAt::Unreadable => return Ok(At::NotABatch),
            HeaderAt::Valid(header) => header,
        };
        if self.is_ours(&header) && header.lsn == position && header.life > self.known.life {
            return Ok(At::OfALaterLife(header.life));
        }
        let belongs = self.is_ours(&header)
            && header.lsn == position
            && ((life..=self.known.life).contains(&header.life) || planted(Canary::AcceptEarlierLife))
            && header.len() as u64 <= reading.left(position);
        if !belongs {
            return Ok(At::NotABatch);
        }
        self.ensure(reading, position, header.len()).await?;
        let whole = reading.from(position).get(..header.len());
        Ok(match whole {
            Some(bytes) if body_is_right(&header, bytes) => At::Batch(header),
            Some(_) | None => At::NotABatch,
        })
    }

    fn is_ours(&self, header: &BatchHeader) -> bool {
        header.db_id == self.dir.id.db_id && header.shard == self.dir.id.shard
    }

    /// Searches everything after `position` for evidence that it was durable. Collects the batches
    /// that a truncation there must erase.
    pub(super) async fn look_behind(
        &self,
        reading: &mut Reading,
        position: Lsn,
        next: Option<&Segment>,
        spares: &[Spare],
        to_clear: &mut Vec<(Arc<dyn File>, u64)>,
    ) -> Result<Behind> {
        if let Some(next) = next {
            return Ok(if next.base == position { Behind::NextSegment } else { Behind::DurableMark(next.base) });
        }
        to_clear.clear();
        let mut mark = Lsn::ZERO;
        let mut stray = None;
        let base = reading.segment.base;
        let mut at = position;
        while reading.left(at) >= BLOCK as u64 {
            let zeros = self.zeros_behind(&reading.segment, at)?;
            if zeros > 0 {
                at = at.advance(zeros);
                reading.skip_to(at);
                continue;
            }
            self.ensure(reading, at, READ_STEP).await?;
            let have = reading.from(at).len() / BLOCK * BLOCK;
            if have == 0 {
                break;
            }
            for block in reading.from(at)[..have].chunks_exact(BLOCK) {
                if let HeaderAt::Valid(header) = decode_header(block)
                    && self.is_ours(&header)
                {
                    // The durable mark was true when it was written, wherever the batch landed.
                    mark = mark.max(header.durable);
                    if header.lsn == at {
                        to_clear.push((Arc::clone(&reading.segment.file), reading.segment.file_offset(at)));
                    } else if header.lsn >= base {
                        // Batches left from an earlier use of the file have LSNs below its base.
                        stray = stray.or(Some(header.lsn));
                    }
                }
                at = at.advance(BLOCK as u64);
            }
        }
        // A segment with a corrupt header is listed as preallocated. Its contents reveal that it
        // was started.
        for spare in spares {
            if spare.sequence > reading.segment.sequence
                && let Some(lsn) = self.any_batch(&spare.file, spare.capacity, position).await?
            {
                mark = mark.max(lsn);
            }
        }
        Ok(match stray {
            _ if mark > position => Behind::DurableMark(mark),
            Some(lsn) => Behind::Stray(lsn),
            None => Behind::Nothing,
        })
    }

    /// The number of never-written bytes from `position` on, in whole blocks.
    fn zeros_behind(&self, segment: &Segment, position: Lsn) -> Result<u64> {
        let (file, offset) = (&segment.file, segment.file_offset(position));
        let end = file.zeros_end(offset).map_err(|e| Error::io_at("look for data", file.path(), offset, e))?;
        let left = segment.end().bytes_since(position);
        Ok((end - offset).min(left) / BLOCK as u64 * BLOCK as u64)
    }

    /// The LSN after which the segment was never written, as far as the file system knows.
    pub(super) fn limit(&self, segment: &Segment) -> Result<Lsn> {
        let block = |number: u64| segment.base.advance(number * BLOCK as u64);
        let blocks = segment.capacity / BLOCK as u64;
        let (mut written, mut end) = (0, blocks);
        while written < end {
            let middle = written.midpoint(end);
            if self.zeros_behind(segment, block(middle))? < (blocks - middle) * BLOCK as u64 {
                written = middle + 1;
            } else {
                end = middle;
            }
        }
        Ok(block(end))
    }

    /// The LSN of some batch in the file at or after `from`.
    pub(super) async fn any_batch(&self, file: &Arc<dyn File>, capacity: u64, from: Lsn) -> Result<Option<Lsn>> {
        // A segment is written from its start, so checking the first block is enough.
        let first = self.read(file, SEGMENT_HEADER_LEN as u64, BLOCK.min(capacity as usize)).await?;
        Ok(match decode_header(&first) {
            HeaderAt::Valid(header) if self.is_ours(&header) && header.lsn >= from => {
                Some(header.lsn.max(header.durable).max(from.advance(1)))
            }
            HeaderAt::Valid(_) | HeaderAt::NeverWritten | HeaderAt::Unreadable => None,
        })
    }
}
