//! The segment marker: a file beside the write-ahead log that names the last segment started
//! (`format/segment_marker.rs`).
//!
//! Guards: the segment's header is durable before the marker, and the marker before anything in
//! that segment is acknowledged. If recovery does not find the segment, its file was lost.
//! Crash leaves: the previous segment's marker, which is also correct: nothing in the last segment
//! was acknowledged.

use std::path::Path;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::layout::begun_beside;
use corering_format::begun::{BEGUN_LEN, Begun, LastBegun, NOTE_LEN, decode};
use corering_runtime::{AlignedBuf, File, IoBuf, OpenMode};

use super::segments::{Segment, SegmentDir, Spare};

/// The file that holds the segment markers.
#[derive(Clone)]
pub struct BegunFile {
    file: Arc<dyn File>,
}

/// A marker write that must be made durable.
pub struct Note {
    pub file: Arc<dyn File>,
    pub offset: u64,
    pub buf: IoBuf,
}

impl BegunFile {
    /// Opens the file, creating it if it is missing. Its directory entry is durable on return.
    pub fn open(dir: &SegmentDir) -> Result<BegunFile> {
        let path = begun_beside(&dir.path);
        let shown = dir.shown(&path);
        let file = match find(dir, &path)? {
            Some(file) => file,
            None => {
                let file = dir.fs.open(&path, OpenMode::CreateNewDirect).map_err(|e| Error::io("create", &shown, e))?;
                let zeros = AlignedBuf::zeroed(BEGUN_LEN);
                file.write_durable_blocking(0, &zeros).map_err(|e| Error::io("write", &shown, e))?;
                file
            }
        };
        // Also for an existing file: its creator may have been killed before the directory sync.
        let above = path.parent().expect("a file has a parent directory");
        dir.fs.sync_dir(above).map_err(|e| Error::io("sync directory of", &shown, e))?;
        Ok(BegunFile { file })
    }

    /// The write that must be durable before the first batch of `segment` is acknowledged.
    pub fn note(&self, dir: &SegmentDir, segment: &Segment) -> Note {
        let begun = begun(dir, segment);
        let mut block = AlignedBuf::zeroed(NOTE_LEN);
        if !planted(Canary::ForgetSegment) {
            begun.encode(&mut block);
        }
        Note { file: Arc::clone(&self.file), offset: begun.offset(), buf: IoBuf::heap(block, NOTE_LEN) }
    }
}

/// Opens the file if it was created completely. An incomplete file is removed.
fn find(dir: &SegmentDir, path: &Path) -> Result<Option<Arc<dyn File>>> {
    let shown = dir.shown(path);
    if !dir.fs.exists(path).map_err(|e| Error::io("look for", &shown, e))? {
        return Ok(None);
    }
    let file = dir.fs.open(path, OpenMode::Direct).map_err(|e| Error::io("open", &shown, e))?;
    if file.size().map_err(|e| Error::io("size of", &shown, e))? < BEGUN_LEN as u64 {
        drop(file);
        dir.fs.remove_file(path).map_err(|e| Error::io("remove", &shown, e))?;
        return Ok(None);
    }
    file.await_late_writes();
    Ok(Some(file))
}

fn begun(dir: &SegmentDir, segment: &Segment) -> Begun {
    Begun { db_id: dir.id.db_id, shard: dir.id.shard, sequence: segment.sequence, base_lsn: segment.base }
}

/// The last segment started, if a marker names one.
pub fn read(dir: &SegmentDir) -> Result<Option<Begun>> {
    let path = begun_beside(&dir.path);
    let shown = dir.shown(&path);
    if !dir.fs.exists(&path).map_err(|e| Error::io("look for", &shown, e))? {
        return Ok(None);
    }
    let file = dir.fs.open(&path, OpenMode::Read).map_err(|e| Error::io("open", &shown, e))?;
    let mut bytes = vec![0; BEGUN_LEN];
    file.read_blocking(0, &mut bytes).map_err(|e| Error::io("read", &shown, e))?;
    match decode(&bytes) {
        LastBegun::Nothing => Ok(None),
        LastBegun::Segment(begun) if begun.db_id == dir.id.db_id && begun.shard == dir.id.shard => Ok(Some(begun)),
        LastBegun::Segment(begun) => {
            let what = format!("the segment marker belongs to shard {} of database {:016x}", begun.shard, begun.db_id);
            Err(Error::corrupt(shown, 0, what))
        }
        LastBegun::Unreadable => Err(Error::corrupt(shown, 0, "the marker of the last log segment is unreadable")),
    }
}

/// Fails if the last segment started is not among the `live` segments.
pub fn check_last(dir: &SegmentDir, live: &[Segment], spares: &[Spare]) -> Result<()> {
    let Some(Begun { sequence, base_lsn, .. }) = read(dir)? else { return Ok(()) };
    if live.last().is_some_and(|last| last.sequence >= sequence) {
        return Ok(());
    }
    let what = if spares.iter().any(|spare| spare.sequence == sequence) {
        format!("the segment was started at log position {base_lsn}, but its header is gone")
    } else {
        format!("the file is missing: the log continued in it from position {base_lsn}")
    };
    Err(Error::corrupt(dir.shown(&dir.file_path(sequence)), 0, what))
}
