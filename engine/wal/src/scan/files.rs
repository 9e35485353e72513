//! Lists and classifies a log's segment files: started, preallocated or incomplete.

use std::path::PathBuf;

use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, Lsn};
use corering_base::layout;
use corering_format::segment;
use corering_format::segment::{DecodedSegmentHeader, SEGMENT_HEADER_LEN};
use corering_runtime::{Allocation, BLOCK, OpenMode};

use super::LogScanner;
use crate::segments::{PreallocatedSegment, Segment, initially_written};

/// The files of a log.
pub struct SegmentFiles {
    /// Started segments, by sequence number.
    pub live: Vec<Segment>,
    pub preallocated: Vec<PreallocatedSegment>,
    /// Files whose creation was interrupted, or that never reached their length.
    pub incomplete: Vec<PathBuf>,
}

impl LogScanner<'_> {
    /// Called when no started segment covers the replay start. That is valid only if nothing was
    /// ever written.
    pub(super) async fn check_nothing_is_missing(
        &self,
        live: &[Segment],
        preallocated: &[PreallocatedSegment],
    ) -> Result<()> {
        let needed = self.bounds.from.max(self.bounds.durable_floor);
        // The first epoch ends durably only once every log has a started segment.
        if needed > Lsn::ZERO || !live.is_empty() || self.bounds.epoch > Epoch(1) {
            let found = live.first().map_or("no segment was ever started".to_owned(), |s| {
                format!("the oldest segment begins at {}", s.base)
            });
            return Err(Error::corrupt(
                self.dir.full_path(&self.dir.path),
                0,
                format!("the log from position {} on is missing: {found}", self.bounds.from),
            ));
        }
        for segment in preallocated {
            if let Some(lsn) = self.any_batch(&segment.file, segment.capacity, Lsn::ZERO).await? {
                return Err(Error::corrupt(
                    segment.file.path(),
                    0,
                    format!("the segment's header is damaged, but it holds a batch of position {lsn}"),
                ));
            }
        }
        Ok(())
    }

    /// Opens every segment file and separates the started ones from the rest.
    pub async fn list(&self) -> Result<SegmentFiles> {
        let names =
            self.dir.fs.list(&self.dir.path).map_err(|e| Error::io("list", self.dir.full_path(&self.dir.path), e))?;
        let mut live: Vec<Segment> = Vec::new();
        let mut preallocated = Vec::new();
        let mut incomplete = Vec::new();
        for name in names {
            if layout::is_unfinished_segment(&name) {
                incomplete.push(self.dir.path.join(&name));
            }
            let Some(sequence) = layout::parse_segment_name(&name) else { continue };
            let path = self.dir.file_path(sequence);
            let full_path = self.dir.full_path(&path);
            // A read-only scan may lack write permission.
            let mode = if self.is_opening { OpenMode::Direct } else { OpenMode::Read };
            let file = self.dir.fs.open(&path, mode).map_err(|e| Error::io("open", &full_path, e))?;
            let space = if self.is_opening { file.await_late_writes() } else { Allocation::Written };
            let bytes = file.size().map_err(|e| Error::io("size of", &full_path, e))?;
            if bytes < 2 * BLOCK as u64 {
                // Preallocation was interrupted before the file had its length.
                incomplete.push(path);
                continue;
            }
            let capacity = bytes / BLOCK as u64 * BLOCK as u64 - SEGMENT_HEADER_LEN as u64;
            let written = initially_written(space, capacity);
            let block = self.read(&file, 0, SEGMENT_HEADER_LEN).await?;
            match segment::decode(&block) {
                DecodedSegmentHeader::Valid(h) if h.db_id != self.dir.id.db_id || h.shard != self.dir.id.shard => {
                    return Err(Error::corrupt(
                        full_path,
                        0,
                        format!(
                            "the segment belongs to shard {} of database {:016x}, not to shard {} of {:016x}",
                            h.shard, h.db_id, self.dir.id.shard, self.dir.id.db_id
                        ),
                    ));
                }
                DecodedSegmentHeader::Valid(h) if h.sequence == sequence => {
                    live.push(Segment { file, sequence, base: h.base_lsn, capacity, written });
                }
                DecodedSegmentHeader::Valid(_)
                | DecodedSegmentHeader::NeverWritten
                | DecodedSegmentHeader::Unreadable => {
                    preallocated.push(PreallocatedSegment { file, sequence, capacity, written });
                }
            }
        }
        live.sort_by_key(|s| s.sequence);
        if let Some([before, after]) = live.array_windows().find(|[before, after]| before.base > after.base) {
            let path = self.dir.full_path(&self.dir.file_path(after.sequence));
            return Err(Error::corrupt(
                path,
                24,
                format!("the segment begins at {}, before its predecessor at {}", after.base, before.base),
            ));
        }
        Ok(SegmentFiles { live, preallocated, incomplete })
    }
}
