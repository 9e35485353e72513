//! The log buffer (the file `stage`): a few slots of memory that outlives the process, in which
//! write-ahead log batches are built.
//!
//! Guards: an appended record survives a SIGKILL, at every durability level.
//! Crash leaves: after a process crash, each slot as it was at that instant; after a machine crash,
//! any old or new version of each page. A slot's header is written before its first frame and is
//! unchanged while the slot holds frames. Frame checksums cover LSN and epoch, so a valid frame is
//! the one appended there.
//!
//! `previous` is the exact end of the previous batch's last frame, or the slot's own `lsn` for the
//! first batch of an epoch. A batch rebuilt from a slot that lost its last frames may take as many
//! blocks as the complete one. Without `previous`, the next slot would seem to follow it, and the
//! loss of the records in between would go unnoticed.
//!
//! ```text
//!  a slot's first block (the batch, see engine/format/src/batch.rs, starts at the next):
//!  0       8     12     14    16      24      32    40         48
//!  | magic | crc | 0    | shd | db_id | epoch | lsn | previous | zeros
//! ```

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, Lsn, ShardId};
use corering_format::batch::{BATCH_HEADER_LEN, Frames};
use corering_format::le::{fixed_u16, fixed_u32, fixed_u64};
use corering_runtime::{BLOCK, Fs, Mapping, OpenMode};

const MAGIC: Range<usize> = 0..8;
const CRC: Range<usize> = MAGIC.end..MAGIC.end + 4;
const SHARD: Range<usize> = CRC.end + 2..CRC.end + 4;
const DB_ID: Range<usize> = SHARD.end..SHARD.end + 8;
const EPOCH: Range<usize> = DB_ID.end..DB_ID.end + 8;
const LSN: Range<usize> = EPOCH.end..EPOCH.end + 8;
const PREVIOUS: Range<usize> = LSN.end..LSN.end + 8;
const HEADER_LEN: usize = PREVIOUS.end;
const _: () = assert!(HEADER_LEN == 48);
const MAGIC_BYTES: [u8; 8] = *b"CRstage1";

/// Offset of the batch in a slot.
pub const SLOT_BATCH_AT: usize = BLOCK;
/// Slots in a log buffer: one in flight, one being filled, and the rest to absorb a disk stall.
pub const SLOTS: usize = 8;
/// The largest batch built in the log buffer. At this size the fixed cost of a write is small.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Size of the initial log buffer. Two of its slots fit into half of the first segment.
const INITIAL_BUFFER_BYTES: usize = 256 << 10;

/// Bytes of the batch in each slot, for segments of `segment_bytes`.
pub fn slot_batch_bytes(segment_bytes: u64) -> usize {
    let share = usize::try_from(segment_bytes / 32).unwrap_or(BATCH_BYTES_MAX);
    share.clamp(BLOCK, BATCH_BYTES_MAX) / BLOCK * BLOCK
}

/// Size of the full log buffer.
pub fn buffer_bytes(segment_bytes: u64) -> usize {
    SLOTS * (SLOT_BATCH_AT + slot_batch_bytes(segment_bytes))
}

/// Size of a new log's initial buffer. The full-size buffer is appended after it later.
pub fn initial_buffer_bytes(segment_bytes: u64) -> usize {
    buffer_bytes(segment_bytes).min(INITIAL_BUFFER_BYTES)
}

/// The database and shard that a log belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogIdentity {
    pub db_id: u64,
    pub shard: ShardId,
}

/// Starts a new batch in a slot, invalidating its previous contents.
pub fn start_slot(slot: &mut [u8], id: LogIdentity, epoch: Epoch, lsn: Lsn, previous: Lsn) {
    let header = &mut slot[..HEADER_LEN];
    header.fill(0);
    header[MAGIC].copy_from_slice(&MAGIC_BYTES);
    header[SHARD].copy_from_slice(&id.shard.0.to_le_bytes());
    header[DB_ID].copy_from_slice(&id.db_id.to_le_bytes());
    header[EPOCH].copy_from_slice(&epoch.0.to_le_bytes());
    header[LSN].copy_from_slice(&lsn.0.to_le_bytes());
    header[PREVIOUS].copy_from_slice(&previous.0.to_le_bytes());
    let crc = crc32fast::hash(&header[CRC.end..]);
    header[CRC].copy_from_slice(&crc.to_le_bytes());
}

impl BufferedBatch {
    /// The LSN at which its last frame ends.
    pub fn exact_end(&self) -> Lsn {
        self.lsn.advance((BATCH_HEADER_LEN + self.payload.len()) as u64)
    }

    /// Whether the batch directly follows a log that ends at `end` and whose last frame ends at
    /// `exact`. `None` means that the last batch is no longer in the log, so all of it was durable.
    pub fn follows(&self, end: Lsn, exact: Option<Lsn>) -> bool {
        self.lsn == end && (self.previous == self.lsn || exact.is_none_or(|exact| exact == self.previous))
    }
}

/// A slot found after a crash: the valid frames of one batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BufferedBatch {
    pub epoch: Epoch,
    pub lsn: Lsn,
    /// Exact end of the previous batch, or `lsn` for the first batch of the epoch.
    pub previous: Lsn,
    pub frames: u32,
    pub payload: Vec<u8>,
}

/// Maps the log buffer at `path`. The file is created when its shard first serves; until then the
/// result is empty.
pub fn open_log_buffer(fs: &Arc<dyn Fs>, path: &Path) -> Result<Mapping> {
    let full_path = fs.root().join(path);
    if !fs.exists(path).map_err(|e| Error::io("look for", &full_path, e))? {
        return Ok(Arc::new(Vec::new()));
    }
    let file = fs.open(path, OpenMode::Read).map_err(|e| Error::io("open", &full_path, e))?;
    let buffer = file.map().map_err(|e| Error::io("map", &full_path, e))?;
    buffer.load_blocking(0..buffer.len()).map_err(|e| Error::io("read", &full_path, e))?;
    Ok(buffer)
}

/// Whether the file was itself the log's memory, so that it has every record. Where the memory is
/// process-local, the file has an odd length, and only the records that were written through.
pub fn is_complete(buffer: &[u8]) -> bool {
    !buffer.is_empty() && buffer.len().is_multiple_of(2)
}

/// Whether a batch was certainly built in a slot of this buffer. A longer one may have had memory of
/// its own, while the slots still had their initial size.
pub fn fits_every_slot(buffer: &[u8], batch: &BufferedBatch) -> bool {
    SLOT_BATCH_AT + BATCH_HEADER_LEN + batch.payload.len() <= buffer.len().min(INITIAL_BUFFER_BYTES) / SLOTS
}

/// Finds the slots of `epoch` that a log ending at `end` lacks, in LSN order. Every block is
/// probed, because an earlier open may have used another slot size.
pub fn find_slots(buffer: &[u8], id: LogIdentity, epoch: Epoch, end: Lsn) -> Vec<BufferedBatch> {
    let mut found: Vec<BufferedBatch> = Vec::new();
    for at in (0..buffer.len()).step_by(BLOCK) {
        let Some(header) = buffer.get(at..at + HEADER_LEN) else { break };
        if header[MAGIC] != MAGIC_BYTES
            || crc32fast::hash(&header[CRC.end..]) != fixed_u32(header, CRC)
            || fixed_u16(header, SHARD) != id.shard.0
            || fixed_u64(header, DB_ID) != id.db_id
            || fixed_u64(header, EPOCH) != epoch.0
        {
            continue;
        }
        let (lsn, previous) = (Lsn(fixed_u64(header, LSN)), Lsn(fixed_u64(header, PREVIOUS)));
        if lsn < end || lsn.max(previous) > Lsn::LIMIT {
            continue;
        }
        let Some(bytes) = buffer.get(at + SLOT_BATCH_AT + BATCH_HEADER_LEN..) else { continue };
        let mut frames = Frames::new(bytes, lsn.advance(BATCH_HEADER_LEN as u64), epoch);
        let count = frames.by_ref().count() as u32;
        if count > 0 {
            let payload = bytes[..frames.consumed()].to_vec();
            found.push(BufferedBatch { epoch, lsn, previous, frames: count, payload });
        }
    }
    found.sort_by_key(|batch| batch.lsn);
    found
}

#[cfg(test)]
mod tests {
    use corering_format::frame;

    use super::*;

    const ID: LogIdentity = LogIdentity { db_id: 77, shard: ShardId(2) };

    fn buffer_with_two_frames() -> Vec<u8> {
        let mut buffer = vec![0u8; buffer_bytes(64 << 10)];
        let slot = SLOT_BATCH_AT + slot_batch_bytes(64 << 10);
        start_slot(&mut buffer[slot..], ID, Epoch(4), Lsn(8192), Lsn(8000));
        let mut at = slot + SLOT_BATCH_AT + BATCH_HEADER_LEN;
        let mut lsn = 8192 + 64;
        for payload in [b"first".as_slice(), b"second"] {
            buffer[at + 8..at + 8 + payload.len()].copy_from_slice(payload);
            frame::finish(&mut buffer[at..], payload.len(), Lsn(lsn), Epoch(4));
            at += frame::frame_len(payload.len());
            lsn += frame::frame_len(payload.len()) as u64;
        }
        buffer
    }

    #[test]
    fn only_valid_frames_of_the_last_epoch_are_found() {
        let buffer = buffer_with_two_frames();
        let found = find_slots(&buffer, ID, Epoch(4), Lsn(8192));
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].lsn, found[0].frames, found[0].payload.len()), (Lsn(8192), 2, 8 + 5 + 8 + 6));
        assert_eq!(found[0].previous, Lsn(8000));
        assert_eq!(find_slots(&buffer, ID, Epoch(4), Lsn(8193)), [], "the log has it");
        assert_eq!(find_slots(&buffer, ID, Epoch(5), Lsn(0)), []);
        assert_eq!(find_slots(&buffer, LogIdentity { db_id: 78, ..ID }, Epoch(4), Lsn(0)), []);
    }

    #[test]
    fn slots_with_out_of_range_lsns_are_ignored() {
        for (lsn, previous) in [(Lsn(u64::MAX), Lsn(0)), (Lsn(8192), Lsn(u64::MAX))] {
            let mut buffer = buffer_with_two_frames();
            let slot = SLOT_BATCH_AT + slot_batch_bytes(64 << 10);
            start_slot(&mut buffer[slot..], ID, Epoch(4), lsn, previous);
            assert_eq!(find_slots(&buffer, ID, Epoch(4), Lsn(0)), []);
        }
    }

    #[test]
    fn a_torn_frame_ends_the_slot_before_it() {
        let mut buffer = buffer_with_two_frames();
        let second = SLOT_BATCH_AT + slot_batch_bytes(64 << 10) + SLOT_BATCH_AT + BATCH_HEADER_LEN + 13;
        buffer[second + 9] ^= 1;
        let found = find_slots(&buffer, ID, Epoch(4), Lsn(0));
        assert_eq!((found[0].frames, found[0].payload.len()), (1, 13));
    }
}
