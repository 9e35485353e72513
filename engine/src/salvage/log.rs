//! Salvages a corrupt shard's write-ahead log: every intact record, including those after the
//! corruption.
//!
//! Guards: a torn tail that recovery would truncate is left out here too. The keys that a corrupt
//! record appears to name are treated as deleted, because their earlier values are stale. The keys of
//! a corrupt encrypted record are unknown.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use corering_base::ids::{CommitTs, Epoch, Keyspace, Lsn, ShardId};
use corering_base::layout::{ShardPaths, parse_segment_name};
use corering_format::batch::{
    BATCH_HEADER_LEN, BatchHeader, DecodedHeader, Frames, batch_len, decode_header, verify_body,
};
use corering_format::block::Op;
use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
use corering_format::manifest::Manifest;
use corering_format::record::{OpRef, RecordRef, SINGLE_SHARD, encode, encoded_len};
use corering_format::segment::{DecodedSegmentHeader, SEGMENT_HEADER_LEN};
use corering_format::{frame, segment};
use corering_lsm::Memtable;
use corering_runtime::{BLOCK, Mapping};
use corering_wal::encryption::plain_frames;
use corering_wal::journal_file::JournalContents;
use corering_wal::log_buffer::{find_slots, open_log_buffer};
use corering_wal::{LogIdentity, SegmentDir, segment_marker};

use super::readable::map_readable;
use super::{Losses, SourceDb};
use crate::shard::replay::Replay;

const MEMTABLE_BYTES: u64 = 64 << 20;
/// How many epochs to search the log buffer for, starting at the last one seen in the log.
const EPOCHS_TO_SEARCH: u64 = 4;

pub struct SalvagedLog {
    pub replay: Replay,
}

impl SalvagedLog {
    /// Newest first.
    pub fn memtables(self) -> Vec<Arc<Memtable>> {
        let Replay { memory, full, .. } = self.replay;
        std::iter::once(memory.seal()).chain(full.into_iter().rev()).filter(|table| !table.is_empty()).collect()
    }
}

/// A batch and its location.
struct Batch {
    header: BatchHeader,
    file: Arc<SegmentFile>,
    at: usize,
}

struct SegmentFile {
    full_path: PathBuf,
    bytes: Mapping,
}

struct LogSalvager<'a, 'l> {
    replay: Replay,
    source_db: &'a SourceDb,
    losses: &'a mut Losses<'l>,
    shard: ShardId,
    /// The last commit read.
    last: CommitTs,
}

pub fn read(
    source_db: &SourceDb,
    shard: ShardId,
    manifest: Option<&Manifest>,
    journal: &JournalContents,
    losses: &mut Losses<'_>,
) -> SalvagedLog {
    let from = manifest.map_or(Lsn::ZERO, |manifest| manifest.replay_from);
    let settled = manifest.map_or(CommitTs::ZERO, |manifest| manifest.max_ts);
    let (batches, durable_mark) = find_batches(source_db, shard, from, losses);
    let mut reader =
        LogSalvager { replay: Replay::new(shard, settled, MEMTABLE_BYTES, 0), source_db, losses, shard, last: settled };
    let mut expected = if manifest.is_some() { from } else { batches.keys().next().copied().unwrap_or(from) };
    let mut before: Option<&Batch> = None;
    for (lsn, batch) in &batches {
        if *lsn < expected {
            continue;
        }
        if *lsn > expected {
            if expected >= durable_mark {
                break;
            }
            reader.salvage_gap(before, batch, expected);
        }
        let bytes = &batch.file.bytes[batch.at..batch.at + batch.header.len()];
        if verify_body(&batch.header, bytes) {
            reader.apply(Frames::from_verified_batch(&batch.header, bytes));
        } else if *lsn >= durable_mark {
            break;
        } else {
            let frames = &bytes[BATCH_HEADER_LEN..BATCH_HEADER_LEN + batch.header.payload_len as usize];
            let (at, first) = (batch.at + BATCH_HEADER_LEN, lsn.advance(BATCH_HEADER_LEN as u64));
            reader.apply_intact(frames, 0, &batch.file, at, first, batch.header.epoch);
        }
        expected = batch.header.end();
        before = Some(batch);
    }
    let dir = source_db.fs.root().join(ShardPaths::of(shard).wal);
    // The log buffer and the journal may have only the first records of such a batch.
    if expected < durable_mark {
        let what = format!(
            "the log of shard {shard} ends at position {expected}, but was durable up to {durable_mark}: its last writes are lost"
        );
        reader.losses.add(&dir, 0, what);
    }
    // Add the batches that only the log buffer and the journal have.
    let id = LogIdentity { db_id: source_db.db_id, shard };
    let buffer = open_log_buffer(&source_db.fs, &ShardPaths::of(shard).log_buffer);
    let epochs = match source_db.superblock {
        Some(superblock) => superblock.epoch.0..superblock.epoch.0 + 1,
        // The last epoch may have written nothing to the log.
        None => {
            let seen = batches.values().map(|batch| batch.header.epoch.0).max().unwrap_or(1);
            seen..seen + EPOCHS_TO_SEARCH
        }
    };
    let slots = buffer.map_or_else(
        |_| Vec::new(),
        |buffer| epochs.flat_map(|epoch| find_slots(&buffer, id, Epoch(epoch), expected)).collect(),
    );
    for buffered in journal.merge_with_buffer(shard, expected, slots) {
        let is_lost = buffered.lsn > expected && journal.describe_loss(shard, expected).is_some();
        if is_lost {
            reader.losses.add(
                &dir,
                0,
                format!("log positions {expected} to {} of shard {shard} are lost", buffered.lsn),
            );
        } else if buffered.lsn < expected || (buffered.lsn > expected && expected >= durable_mark) {
            continue;
        }
        let at = buffered.lsn.advance(BATCH_HEADER_LEN as u64);
        reader.apply(Frames::from_verified_bytes(at, &buffered.payload, CommitTs::ZERO));
        expected = buffered.lsn.advance(batch_len(buffered.payload.len()) as u64);
    }
    if let Some(what) = journal.describe_loss(shard, expected) {
        reader.losses.add(dir, 0, what + ": its last writes are lost");
    }
    SalvagedLog { replay: reader.replay }
}

/// Returns all batches from `from` on that are at their correct offset, and the LSN up to which the
/// log was durable.
fn find_batches(
    source_db: &SourceDb,
    shard: ShardId,
    from: Lsn,
    losses: &mut Losses<'_>,
) -> (BTreeMap<Lsn, Batch>, Lsn) {
    let dir = ShardPaths::of(shard).wal;
    let (mut found, mut durable_mark, mut last_read) = (BTreeMap::<Lsn, Batch>::new(), from, None);
    let names = source_db.fs.list(&dir).unwrap_or_else(|error| {
        losses.add(source_db.fs.root().join(&dir), 0, format!("cannot be listed: {error}"));
        Vec::new()
    });
    for name in names {
        let Some(sequence) = parse_segment_name(&name) else { continue };
        let path = dir.join(&name);
        let full_path = source_db.fs.root().join(&path);
        (losses.progress)(&full_path);
        let list = |at, error| losses.add(&full_path, at, format!("the disk cannot read this page: {error}"));
        let bytes = match map_readable(&*source_db.fs, &path, list) {
            Ok(bytes) => bytes,
            Err(error) => {
                losses.add(full_path, 0, format!("cannot be read: {error}"));
                continue;
            }
        };
        let file = Arc::new(SegmentFile { full_path, bytes });
        let mut base = match segment::decode(&file.bytes) {
            DecodedSegmentHeader::Valid(header) if header.sequence == sequence && header.db_id == source_db.db_id => {
                durable_mark = durable_mark.max(header.base_lsn);
                Some(header.base_lsn)
            }
            DecodedSegmentHeader::Valid(_) | DecodedSegmentHeader::NeverWritten | DecodedSegmentHeader::Unreadable => {
                None
            }
        };
        let mut at = SEGMENT_HEADER_LEN;
        while at + BLOCK <= file.bytes.len() {
            let offset = (at - SEGMENT_HEADER_LEN) as u64;
            let DecodedHeader::Valid(header) = decode_header(&file.bytes[at..]) else {
                at += BLOCK;
                continue;
            };
            let belongs_to_log =
                header.db_id == source_db.db_id && header.shard == shard && header.epoch <= source_db.epoch;
            if belongs_to_log && base.is_none() && header.lsn >= from && header.lsn.0 >= offset {
                // The segment header is corrupt, so derive the base LSN from its first batch.
                base = Some(Lsn(header.lsn.0 - offset));
            }
            let is_at_own_offset = base.is_some_and(|base| base.advance(offset) == header.lsn);
            if !belongs_to_log || !is_at_own_offset || at + header.len() > file.bytes.len() {
                at += BLOCK;
                continue;
            }
            durable_mark = durable_mark.max(header.durable);
            let len = header.len();
            if header.lsn >= from && found.get(&header.lsn).is_none_or(|other| other.header.epoch < header.epoch) {
                found.insert(header.lsn, Batch { header, file: Arc::clone(&file), at });
            }
            // A corrupt length must not hide the batches that follow.
            at += if verify_body(&header, &file.bytes[at..at + len]) { len } else { BLOCK };
        }
        last_read = last_read.max(base.map(|_| sequence));
    }
    // No other segment shows how far the last one went.
    let id = LogIdentity { db_id: source_db.db_id, shard };
    let dir =
        SegmentDir { fs: Arc::clone(&source_db.fs), path: dir, id, segment_bytes: BLOCK as u64, history_bytes: 0 };
    if let Ok(Some(last)) = segment_marker::read(&dir)
        && last_read < Some(last.sequence)
    {
        let what = format!(
            "the last segment of shard {shard} is lost, with any writes from log position {} on",
            last.base_lsn.max(from)
        );
        losses.add(dir.full_path(&dir.file_path(last.sequence)), 0, what);
    }
    (found, durable_mark)
}

impl LogSalvager<'_, '_> {
    fn apply(&mut self, frames: Frames<'_>) {
        let (id, mut plain) = (LogIdentity { db_id: self.source_db.db_id, shard: self.shard }, Vec::new());
        let frames = match plain_frames(frames, self.source_db.fs.cipher(), id, &mut plain) {
            Ok(frames) => frames,
            Err((lsn, bad)) => {
                return self.losses.add(format!("shard {}", self.shard), lsn.0, format!("a batch is lost: {bad}"));
            }
        };
        if let Some((_, payload)) = frames.clone().last()
            && let Ok(record) = RecordRef::decode(payload)
        {
            self.last = self.last.max(record.commit_ts);
        }
        if let Err((lsn, bad)) = self.replay.apply(frames, 0) {
            self.losses.add(PathBuf::from(format!("shard {}", self.shard)), lsn.0, bad.to_string());
        }
    }

    /// Handles a position without a readable batch. If only the header is corrupt, the records are
    /// still there.
    fn salvage_gap(&mut self, before: Option<&Batch>, next: &Batch, expected: Lsn) {
        let missing = next.header.lsn.bytes_since(expected) as usize;
        let near = before.filter(|before| before.at + before.header.len() + missing <= before.file.bytes.len());
        let (file, at) = match (near, next.at.checked_sub(missing)) {
            (_, Some(at)) if at >= SEGMENT_HEADER_LEN => (&next.file, at),
            (Some(before), _) => (&before.file, before.at + before.header.len()),
            _ => {
                let what = format!("log positions {expected} to {} of shard {} are lost", next.header.lsn, self.shard);
                return self.losses.add(&next.file.full_path, next.at as u64, what);
            }
        };
        let bytes = &file.bytes[at + BATCH_HEADER_LEN..at + missing];
        let epoch = before.map_or(next.header.epoch, |before| before.header.epoch);
        self.apply_intact(
            bytes,
            BLOCK - 1,
            file,
            at + BATCH_HEADER_LEN,
            expected.advance(BATCH_HEADER_LEN as u64),
            epoch,
        );
    }

    /// Applies the intact records of a corrupt batch. `bytes` are at offset `at` in the file and
    /// start at `lsn`. Up to `padding_max` zeros may follow the last record; any others have replaced records.
    fn apply_intact(
        &mut self,
        bytes: &[u8],
        padding_max: usize,
        file: &SegmentFile,
        at: usize,
        lsn: Lsn,
        epoch: Epoch,
    ) {
        let is_padding = |rest: &[u8]| rest.len() <= padding_max && rest.iter().all(|byte| *byte == 0);
        let mut done = 0;
        while done < bytes.len() && !(done > 0 && is_padding(&bytes[done..])) {
            let here = lsn.advance(done as u64);
            let mut frames = Frames::new(&bytes[done..], here, epoch);
            while frames.next().is_some() {}
            let len = frames.consumed();
            if len > 0 {
                self.apply(Frames::from_verified_bytes(here, &bytes[done..done + len], CommitTs::ZERO));
                done += len;
                continue;
            }
            let offset = (at + done) as u64;
            let Some(payload) = frame::decode_unverified(&bytes[done..]) else {
                let what = format!("the records from log position {here} of shard {} on are lost", self.shard);
                return self.losses.add(&file.full_path, offset, what);
            };
            let names = if self.source_db.fs.cipher().is_some() { Vec::new() } else { self.delete_named_keys(payload) };
            let what = match &names[..] {
                [] => format!("a record at log position {here} of shard {} is lost, with unknown keys", self.shard),
                _ => format!("a record at log position {here} of shard {} is lost", self.shard),
            };
            let keys = names.iter().min().cloned().zip(names.iter().max().cloned());
            self.losses.list.push(super::Loss { path: file.full_path.clone(), offset, what, keys });
            done += frame_len(payload.len());
        }
    }

    /// Deletes the keys that a corrupt record appears to name, and returns them.
    fn delete_named_keys(&mut self, payload: &[u8]) -> Vec<(Keyspace, Vec<u8>)> {
        let mut names = Vec::new();
        let Ok(record) = RecordRef::decode(payload) else { return names };
        if record.for_each(|op| names.push((op.keyspace, op.key.to_vec()))).is_err() || names.is_empty() {
            return Vec::new();
        }
        // The record's own commit number may be corrupt. This one is after all earlier commits and
        // not after any later one.
        let commit = CommitTs(self.last.0 + 1);
        let ops = || names.iter().map(|(keyspace, key)| OpRef { keyspace: *keyspace, key, change: Op::Delete });
        let len = encoded_len(SINGLE_SHARD, ops());
        let mut framed = vec![0; frame_len(len)];
        encode(&mut framed[FRAME_HEADER_LEN..], commit, SINGLE_SHARD, ops());
        frame::finish(&mut framed, len, Lsn::ZERO, Epoch(0));
        self.apply(Frames::from_verified_bytes(Lsn::ZERO, &framed, CommitTs::ZERO));
        names
    }
}
