//! The segment marker: a file beside the write-ahead log that names the last segment started
//! (`engine/format/src/segment_marker.rs`).
//!
//! Guards: the segment's header is durable before the marker, and the marker before anything in
//! that segment is acknowledged. If recovery does not find the segment, its file was lost.
//! Crash leaves: the previous segment's marker, which is also correct: nothing in the last segment
//! was acknowledged.

use std::path::Path;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::Epoch;
use corering_base::layout::segment_marker_path;
use corering_format::segment_marker::{LastSegment, MARKER_FILE_LEN, MARKER_LEN, SegmentMarker, decode};
use corering_runtime::{AlignedBuf, File, Fs, IoBuf, OpenMode};

use super::segments::{PreallocatedSegment, Segment, SegmentDir};

/// The file that holds the segment markers.
#[derive(Clone)]
pub struct MarkerFile {
    file: Arc<dyn File>,
}

/// A marker write that must be made durable.
pub struct MarkerWrite {
    pub file: Arc<dyn File>,
    pub offset: u64,
    pub buf: IoBuf,
}

impl MarkerFile {
    /// Opens the file, creating it if it is missing. Its directory entry is durable on return.
    pub fn open(dir: &SegmentDir) -> Result<MarkerFile> {
        let path = segment_marker_path(&dir.path);
        let full_path = dir.full_path(&path);
        let file = match open_existing(dir, &path)? {
            Some(file) => file,
            None => {
                let file =
                    dir.fs.open(&path, OpenMode::CreateNewDirect).map_err(|e| Error::io("create", &full_path, e))?;
                let zeros = AlignedBuf::zeroed(MARKER_FILE_LEN);
                file.write_durable_blocking(0, &zeros).map_err(|e| Error::io("write", &full_path, e))?;
                file
            }
        };
        // Also for an existing file: its creator may have been killed before the directory sync.
        let parent = path.parent().expect("a file has a parent directory");
        dir.fs.sync_dir(parent).map_err(|e| Error::io("sync directory of", &full_path, e))?;
        Ok(MarkerFile { file })
    }

    /// The write that must be durable before the first batch of `segment` is acknowledged.
    pub fn prepare_write(&self, dir: &SegmentDir, segment: &Segment) -> MarkerWrite {
        let marker = marker_for(dir, segment);
        let mut block = AlignedBuf::zeroed(MARKER_LEN);
        if !planted(Canary::SkipSegmentMarker) {
            marker.encode(&mut block);
        }
        MarkerWrite { file: Arc::clone(&self.file), offset: marker.offset(), buf: IoBuf::heap(block, MARKER_LEN) }
    }
}

/// Opens the file if it was created completely. An incomplete file is removed.
fn open_existing(dir: &SegmentDir, path: &Path) -> Result<Option<Arc<dyn File>>> {
    let full_path = dir.full_path(path);
    if !dir.fs.exists(path).map_err(|e| Error::io("look for", &full_path, e))? {
        return Ok(None);
    }
    let file = dir.fs.open(path, OpenMode::Direct).map_err(|e| Error::io("open", &full_path, e))?;
    if file.size().map_err(|e| Error::io("size of", &full_path, e))? < MARKER_FILE_LEN as u64 {
        drop(file);
        dir.fs.remove_file(path).map_err(|e| Error::io("remove", &full_path, e))?;
        return Ok(None);
    }
    file.await_late_writes();
    Ok(Some(file))
}

/// Checks that the marker exists if one was written, as in every epoch but the first. An interrupted
/// copy may lack both the marker and the segment.
pub fn check_exists(fs: &dyn Fs, path: &Path, has_markers: bool, epoch: Epoch) -> Result<()> {
    let full_path = fs.root().join(path);
    if has_markers && epoch > Epoch(1) && !fs.exists(path).map_err(|e| Error::io("look for", &full_path, e))? {
        return Err(Error::corrupt(full_path, 0, "the file is missing, and log segments may be missing too"));
    }
    Ok(())
}

fn marker_for(dir: &SegmentDir, segment: &Segment) -> SegmentMarker {
    SegmentMarker { db_id: dir.id.db_id, shard: dir.id.shard, sequence: segment.sequence, base_lsn: segment.base }
}

/// The last segment started, if a marker names one.
pub fn read(dir: &SegmentDir) -> Result<Option<SegmentMarker>> {
    let path = segment_marker_path(&dir.path);
    let full_path = dir.full_path(&path);
    if !dir.fs.exists(&path).map_err(|e| Error::io("look for", &full_path, e))? {
        return Ok(None);
    }
    let file = dir.fs.open(&path, OpenMode::Read).map_err(|e| Error::io("open", &full_path, e))?;
    let mut bytes = vec![0; MARKER_FILE_LEN];
    file.read_blocking(0, &mut bytes).map_err(|e| Error::io("read", &full_path, e))?;
    match decode(&bytes) {
        LastSegment::Nothing => Ok(None),
        LastSegment::Segment(marker) if marker.db_id == dir.id.db_id && marker.shard == dir.id.shard => {
            Ok(Some(marker))
        }
        LastSegment::Segment(marker) => {
            let what =
                format!("the segment marker belongs to shard {} of database {:016x}", marker.shard, marker.db_id);
            Err(Error::corrupt(full_path, 0, what))
        }
        LastSegment::Unreadable => {
            Err(Error::corrupt(full_path, 0, "the marker of the last log segment is unreadable"))
        }
    }
}

/// Fails if the last segment started is not among the `live` segments.
pub fn check_last_segment(dir: &SegmentDir, live: &[Segment], preallocated: &[PreallocatedSegment]) -> Result<()> {
    let Some(SegmentMarker { sequence, base_lsn, .. }) = read(dir)? else { return Ok(()) };
    if live.last().is_some_and(|last| last.sequence >= sequence) {
        return Ok(());
    }
    let what = if preallocated.iter().any(|file| file.sequence == sequence) {
        format!("the segment was started at log position {base_lsn}, but its header is gone")
    } else {
        format!("the file is missing: the log continued in it from position {base_lsn}")
    };
    Err(Error::corrupt(dir.full_path(&dir.file_path(sequence)), 0, what))
}
