//! Finds the last entry of a stopped replica's log, so that an operator can pick the most
//! up-to-date replica.
//!
//! Guards: nothing is written.
//! Does not: verify the log. It reads up to the first invalid batch.

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::layout::{ENTRIES_DIR, MEMBER_FILE, SUPERBLOCK_FILE, parse_segment_name};
use corering_format::mirror_file::MirrorFile;
use corering_format::proposal::proposal_header;
use corering_format::superblock::Superblock;
use corering_raft::format::entry_log::{LogBatch, LogSegmentHeader};
use corering_raft::protocol::Payload;
use corering_raft::{LogId, LogIndex};
use corering_runtime::{BLOCK, Fs, OpenMode};

/// The end of a replica's log. Of two replicas, the one with the greater `log_id` is more up to
/// date.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LastEntry {
    pub log_id: LogId,
    /// The leader's time at the last write, in Unix milliseconds. If the log has no write, the last
    /// time in the superblock.
    pub unix_ms: u64,
}

/// Returns `None` if the directory is not a replica's.
pub fn last_entry(fs: &Arc<dyn Fs>) -> Result<Option<LastEntry>> {
    let (member, dir) = (Path::new(MEMBER_FILE), Path::new(ENTRIES_DIR));
    if !fs.exists(member).map_err(|error| Error::io("look for", fs.root().join(member), error))? {
        return Ok(None);
    }
    crate::encryption::check_unlocked(fs)?;
    let names = fs.list(dir).map_err(|error| Error::io("list", fs.root().join(dir), error))?;
    let mut segments: Vec<_> = names.iter().filter_map(|name| Some((parse_segment_name(name)?, name))).collect();
    segments.sort_unstable();
    let mut last = None;
    // Later batches have overwritten the entries after this one.
    let mut valid_through = LogIndex(u64::MAX);
    for (sequence, name) in segments.into_iter().rev() {
        let Some((header, batches)) = read_segment(fs, &dir.join(name), sequence)? else { continue };
        for batch in batches.iter().rev() {
            for (at, entry) in batch.entries.iter().enumerate().rev() {
                let index = LogIndex(batch.prev.index.0 + 1 + at as u64);
                let log_id = *last.get_or_insert(LogId { term: entry.term, index });
                if let Payload::Data(bytes) = &entry.payload
                    && let Some(head) = proposal_header(bytes).filter(|_| index <= valid_through)
                {
                    return Ok(Some(LastEntry { log_id, unix_ms: head.now.unix_ms }));
                }
            }
            valid_through = valid_through.min(batch.prev.index);
        }
        last.get_or_insert(header.prev);
        valid_through = valid_through.min(header.prev.index);
    }
    let superblock =
        MirrorFile::peek(fs, Path::new(SUPERBLOCK_FILE))?.and_then(|bytes| Superblock::decode(&bytes).ok());
    Ok(last.map(|log_id| LastEntry { log_id, unix_ms: superblock.map_or(0, |superblock| superblock.latest_ms) }))
}

/// Returns `None` if the file is only preallocated.
fn read_segment(fs: &Arc<dyn Fs>, path: &Path, sequence: u64) -> Result<Option<(LogSegmentHeader, Vec<LogBatch>)>> {
    let failed = |error| Error::io("read", fs.root().join(path), error);
    let file = fs.open(path, OpenMode::Read).map_err(failed)?;
    let mut bytes = vec![0; usize::try_from(file.size().map_err(failed)?).unwrap_or(usize::MAX)];
    file.read_all_blocking(0, &mut bytes).map_err(failed)?;
    let header = bytes.get(..BLOCK).and_then(LogSegmentHeader::decode).filter(|header| header.segment == sequence);
    let Some(header) = header else { return Ok(None) };
    let (mut at, mut batches) = (BLOCK, Vec::new());
    while let Some(Ok((batch, len))) =
        bytes.get(at..).and_then(|rest| LogBatch::decode_with(rest, sequence, fs.cipher()))
    {
        batches.push(batch);
        at += len;
    }
    Ok(Some((header, batches)))
}
