//! Lists and classifies a log's segment files: started, preallocated or incomplete.

use std::path::PathBuf;

use corering_base::error::{Error, Result};
use corering_base::ids::{Life, Lsn};
use corering_base::layout;
use corering_format::segment;
use corering_format::segment::{SEGMENT_HEADER_LEN, SegmentAt};
use corering_runtime::{BLOCK, OpenMode, Space};

use super::Walker;
use crate::segments::{Segment, Spare, written_of};

/// The files of a log.
pub struct Listed {
    /// Started segments, by sequence number.
    pub live: Vec<Segment>,
    pub spares: Vec<Spare>,
    /// Files whose creation was interrupted, or that never reached their length.
    pub stumps: Vec<PathBuf>,
}

impl Walker<'_> {
    /// Called when no started segment covers the replay start. That is valid only if nothing was
    /// ever written.
    pub(super) async fn check_nothing_is_missing(&self, live: &[Segment], spares: &[Spare]) -> Result<()> {
        let needed = self.known.from.max(self.known.durable_floor);
        // The first epoch ends durably only once every log has a started segment.
        if needed > Lsn::ZERO || !live.is_empty() || self.known.life > Life(1) {
            let found = live
                .first()
                .map_or("no segment was ever started".to_owned(), |s| format!("the oldest segment begins at {}", s.base));
            return Err(Error::corrupt(
                self.dir.shown(&self.dir.path),
                0,
                format!("the log from position {} on is missing: {found}", self.known.from),
            ));
        }
        for spare in spares {
            if let Some(lsn) = self.any_batch(&spare.file, spare.capacity, Lsn::ZERO).await? {
                return Err(Error::corrupt(
                    spare.file.path(),
                    0,
                    format!("the segment's header is damaged, but it holds a batch of position {lsn}"),
                ));
            }
        }
        Ok(())
    }

    /// Opens every segment file and separates the started ones from the rest.
    pub async fn list(&self) -> Result<Listed> {
        let names =
            self.dir.fs.list(&self.dir.path).map_err(|e| Error::io("list", self.dir.shown(&self.dir.path), e))?;
        let mut live: Vec<Segment> = Vec::new();
        let mut spares = Vec::new();
        let mut stumps = Vec::new();
        for name in names {
            if layout::is_unfinished_segment(&name) {
                stumps.push(self.dir.path.join(&name));
            }
            let Some(sequence) = layout::parse_segment_name(&name) else { continue };
            let path = self.dir.file_path(sequence);
            let shown = self.dir.shown(&path);
            // A read-only scan may lack write permission.
            let mode = if self.is_opening { OpenMode::Direct } else { OpenMode::Read };
            let file = self.dir.fs.open(&path, mode).map_err(|e| Error::io("open", &shown, e))?;
            let space = if self.is_opening { file.await_late_writes() } else { Space::Written };
            let bytes = file.size().map_err(|e| Error::io("size of", &shown, e))?;
            if bytes < 2 * BLOCK as u64 {
                // Preallocation was interrupted before the file had its length.
                stumps.push(path);
                continue;
            }
            let capacity = bytes / BLOCK as u64 * BLOCK as u64 - SEGMENT_HEADER_LEN as u64;
            let written = written_of(space, capacity);
            let block = self.read(&file, 0, SEGMENT_HEADER_LEN).await?;
            match segment::decode(&block) {
                SegmentAt::Valid(h) if h.db_id != self.dir.id.db_id || h.shard != self.dir.id.shard => {
                    return Err(Error::corrupt(
                        shown,
                        0,
                        format!(
                            "the segment belongs to shard {} of database {:016x}, not to shard {} of {:016x}",
                            h.shard, h.db_id, self.dir.id.shard, self.dir.id.db_id
                        ),
                    ));
                }
                SegmentAt::Valid(h) if h.sequence == sequence => {
                    live.push(Segment { file, sequence, base: h.base_lsn, capacity, written });
                }
                SegmentAt::Valid(_) | SegmentAt::NeverWritten | SegmentAt::Unreadable => {
                    spares.push(Spare { file, sequence, capacity, written });
                }
            }
        }
        live.sort_by_key(|s| s.sequence);
        if let Some(pair) = live.windows(2).find(|pair| pair[0].base > pair[1].base) {
            let path = self.dir.shown(&self.dir.file_path(pair[1].sequence));
            return Err(Error::corrupt(
                path,
                24,
                format!("the segment begins at {}, before its predecessor at {}", pair[1].base, pair[0].base),
            ));
        }
        Ok(Listed { live, spares, stumps })
    }
}
