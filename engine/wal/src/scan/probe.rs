//! Probes a log position: classifies the bytes at it, and looks ahead past it.

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, Lsn};
use corering_format::batch::{BatchHeader, DecodedHeader, decode_header, verify_body};
use corering_format::segment::SEGMENT_HEADER_LEN;
use corering_runtime::{BLOCK, File};

use super::readahead::{READ_STEP, SegmentReader};
use super::{Found, LogScanner, Lookahead};
use crate::segments::{PreallocatedSegment, Segment};

impl LogScanner<'_> {
    pub(super) async fn probe(&self, reader: &mut SegmentReader, position: Lsn, epoch: Epoch) -> Result<Found> {
        if reader.remaining(position) < BLOCK as u64 {
            return Ok(Found::SegmentFull);
        }
        self.fill_buffer(reader, position, BLOCK).await?;
        let header = match decode_header(reader.bytes_from(position)) {
            DecodedHeader::NeverWritten => return Ok(Found::NeverWritten),
            DecodedHeader::Unreadable => return Ok(Found::NotABatch),
            DecodedHeader::Valid(header) => header,
        };
        if self.belongs_to_log(&header) && header.lsn == position && header.epoch > self.bounds.epoch {
            return Ok(Found::FutureEpoch(header.epoch));
        }
        let belongs = self.belongs_to_log(&header)
            && header.lsn == position
            && ((epoch..=self.bounds.epoch).contains(&header.epoch) || planted(Canary::AcceptEarlierEpoch))
            && header.len() as u64 <= reader.remaining(position);
        if !belongs {
            return Ok(Found::NotABatch);
        }
        self.fill_buffer(reader, position, header.len()).await?;
        let batch = reader.bytes_from(position).get(..header.len());
        Ok(match batch {
            Some(bytes) if verify_body(&header, bytes) => Found::Batch(header),
            Some(_) | None => Found::NotABatch,
        })
    }

    fn belongs_to_log(&self, header: &BatchHeader) -> bool {
        header.db_id == self.dir.id.db_id && header.shard == self.dir.id.shard
    }

    /// Searches everything after `position` for evidence that it was durable. Collects the batches
    /// that a truncation there must erase.
    pub(super) async fn look_ahead(
        &self,
        reader: &mut SegmentReader,
        position: Lsn,
        next: Option<&Segment>,
        preallocated: &[PreallocatedSegment],
        to_clear: &mut Vec<(Arc<dyn File>, u64)>,
    ) -> Result<Lookahead> {
        if let Some(next) = next {
            return Ok(if next.base == position { Lookahead::NextSegment } else { Lookahead::DurableMark(next.base) });
        }
        to_clear.clear();
        let mut mark = Lsn::ZERO;
        let mut misdirected = None;
        let base = reader.segment.base;
        let mut at = position;
        while reader.remaining(at) >= BLOCK as u64 {
            let zeros = self.unwritten_bytes_at(&reader.segment, at)?;
            if zeros > 0 {
                at = at.advance(zeros);
                reader.skip_to(at);
                continue;
            }
            self.fill_buffer(reader, at, READ_STEP).await?;
            let available = reader.bytes_from(at).len() / BLOCK * BLOCK;
            if available == 0 {
                break;
            }
            for block in reader.bytes_from(at)[..available].as_chunks::<BLOCK>().0 {
                if let DecodedHeader::Valid(header) = decode_header(block)
                    && self.belongs_to_log(&header)
                {
                    // The durable mark was true when it was written, wherever the batch landed.
                    mark = mark.max(header.durable);
                    if header.lsn == at {
                        to_clear.push((Arc::clone(&reader.segment.file), reader.segment.file_offset(at)));
                    } else if header.lsn >= base {
                        // Batches left from an earlier use of the file have LSNs below its base.
                        misdirected = misdirected.or(Some(header.lsn));
                    }
                }
                at = at.advance(BLOCK as u64);
            }
        }
        // A segment with a corrupt header is listed as preallocated. Its contents reveal that it
        // was started.
        for candidate in preallocated {
            if candidate.sequence > reader.segment.sequence
                && let Some(lsn) = self.any_batch(&candidate.file, candidate.capacity, position).await?
            {
                mark = mark.max(lsn);
            }
        }
        Ok(match misdirected {
            _ if mark > position => Lookahead::DurableMark(mark),
            Some(lsn) => Lookahead::Misdirected(lsn),
            None => Lookahead::Nothing,
        })
    }

    /// The number of never-written bytes from `position` on, in whole blocks.
    fn unwritten_bytes_at(&self, segment: &Segment, position: Lsn) -> Result<u64> {
        let (file, offset) = (&segment.file, segment.file_offset(position));
        let end = file.zeros_end(offset).map_err(|e| Error::io_at("look for data", file.path(), offset, e))?;
        let left = segment.end().bytes_since(position);
        Ok((end - offset).min(left) / BLOCK as u64 * BLOCK as u64)
    }

    /// The LSN after which the segment was never written, as far as the file system knows.
    pub(super) fn written_limit(&self, segment: &Segment) -> Result<Lsn> {
        let block = |number: u64| segment.base.advance(number * BLOCK as u64);
        let blocks = segment.capacity / BLOCK as u64;
        let (mut written, mut end) = (0, blocks);
        while written < end {
            let middle = written.midpoint(end);
            if self.unwritten_bytes_at(segment, block(middle))? < (blocks - middle) * BLOCK as u64 {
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
            DecodedHeader::Valid(header) if self.belongs_to_log(&header) && header.lsn >= from => {
                Some(header.lsn.max(header.durable).max(from.advance(1)))
            }
            DecodedHeader::Valid(_) | DecodedHeader::NeverWritten | DecodedHeader::Unreadable => None,
        })
    }
}
