//! Creates the journal file, and reads it during recovery to find what the logs may lack (see the
//! table in docs/internals/recovery.md).
//!
//! Guards: every record marked as needed is present, or the open fails with the byte offset.
//! Crash leaves: a torn last record, which is treated as never written.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, Lsn, ShardId};
use corering_base::layout::{JOURNAL_FILE, UNFINISHED_JOURNAL_FILE};
use corering_format::batch::{BATCH_HEADER_LEN, Frames};
use corering_format::damage::Damage;
use corering_format::journal::{JournalPart, decode};
use corering_runtime::{AlignedBuf, Allocation, BLOCK, File, Fs, OpenMode};

use super::journal::RECORD_MAX;
use super::log_buffer::BufferedBatch;

/// Bytes per read.
const READ_CHUNK: usize = 512 << 10;
const _: () = assert!(READ_CHUNK >= RECORD_MAX && RECORD_MAX.is_multiple_of(BLOCK));

/// A smaller journal makes the logs flush more often: at 1 MiB, 64 threads lost a tenth of their
/// writes.
const BYTES_MIN: u64 = 64 << 10;
const BYTES_MAX: u64 = 4 << 20;
/// Maximum size of a new journal. It grows with the log segments.
const BYTES_INITIAL: u64 = 128 << 10;

/// Full size of the journal for logs with segments of `segment_bytes`.
pub fn bytes_for(segment_bytes: u64) -> u64 {
    (segment_bytes / 16).clamp(BYTES_MIN, BYTES_MAX) / BLOCK as u64 * BLOCK as u64
}

/// The journal file. Every block was written before, so an overwrite costs only one disk write.
#[derive(Clone)]
pub struct JournalFile {
    pub file: Arc<dyn File>,
    pub bytes: u64,
}

impl JournalFile {
    /// Opens the file for the next epoch, creating it if needed. `None` if the file system can
    /// neither reserve space nor wait for a killed process's in-flight writes, which might
    /// overwrite later ones.
    pub fn prepare(fs: &Arc<dyn Fs>, segment_bytes: u64) -> Result<Option<JournalFile>> {
        let path = Path::new(JOURNAL_FILE);
        let full_path = fs.root().join(path);
        let io = |op| {
            let full_path = full_path.clone();
            move |e| Error::io(op, full_path, e)
        };
        let max_bytes = bytes_for(segment_bytes);
        let initial_bytes = max_bytes.min(BYTES_INITIAL);
        if fs.exists(path).map_err(io("look for"))? {
            let file = fs.open(path, OpenMode::Direct).map_err(io("open"))?;
            let bytes = file.size().map_err(io("size of"))?;
            if (initial_bytes..=max_bytes).contains(&bytes) && bytes.is_multiple_of(BLOCK as u64) {
                if bytes > initial_bytes {
                    // The process that grew it may have been killed before the new length was
                    // durable.
                    file.sync_data_blocking().map_err(io("sync"))?;
                }
                // Its creator may have been killed before the directory sync.
                fs.sync_dir(Path::new("")).map_err(io("sync directory of"))?;
                let can_wait = file.await_late_writes() == Allocation::Reserved;
                return Ok(can_wait.then_some(JournalFile { file, bytes }));
            }
        }
        // Until a new salt is saved, recovery expects a file under this name, the old one or this
        // one. The logs already have all its contents.
        let unfinished = Path::new(UNFINISHED_JOURNAL_FILE);
        if fs.exists(unfinished).map_err(io("look for"))? {
            fs.remove_file(unfinished).map_err(io("remove"))?;
        }
        let file = fs.open(unfinished, OpenMode::CreateNewDirect).map_err(io("create"))?;
        let space = extend(&*file, 0, initial_bytes)?;
        file.sync_data_blocking().map_err(io("sync"))?;
        drop(file);
        fs.rename(unfinished, path).map_err(io("rename"))?;
        fs.sync_dir(Path::new("")).map_err(io("sync directory of"))?;
        let file = fs.open(path, OpenMode::Direct).map_err(io("open"))?;
        Ok((space == Allocation::Reserved).then_some(JournalFile { file, bytes: initial_bytes }))
    }
}

/// Extends a file from `from` to `to` bytes with zeros. Does not sync.
pub fn extend(file: &dyn File, from: u64, to: u64) -> Result<Allocation> {
    let space = file.allocate(to).map_err(|e| Error::io("allocate", file.path(), e))?;
    let zeros = AlignedBuf::zeroed(usize::try_from(BYTES_MIN).unwrap_or(BLOCK));
    for at in (from..to).step_by(zeros.len()) {
        let len = zeros.len().min(usize::try_from(to - at).unwrap_or(zeros.len()));
        file.write_blocking(at, &zeros[..len]).map_err(|e| Error::io("write", file.path(), e))?;
    }
    Ok(space)
}

/// The batches found in the journal, by shard.
#[derive(Clone, Default, Debug)]
pub struct JournalContents {
    batches: BTreeMap<ShardId, Vec<BufferedBatch>>,
    /// The LSN that each log must reach once it has these batches.
    required_end: BTreeMap<ShardId, Lsn>,
}

impl JournalContents {
    /// Reads the records with this salt, written in `epoch`. A salt of zero means that there are
    /// none. Recovery passes a writable `mode`, so that a killed process's in-flight writes can be
    /// waited for.
    pub fn read(fs: &Arc<dyn Fs>, salt: u64, epoch: Epoch, mode: OpenMode) -> Result<JournalContents> {
        if salt == 0 {
            return Ok(JournalContents::default());
        }
        let path = Path::new(JOURNAL_FILE);
        let full_path = fs.root().join(path);
        if !fs.exists(path).map_err(|e| Error::io("look for", &full_path, e))? {
            return Err(Error::corrupt(
                full_path,
                0,
                "the journal is missing, and it may hold writes that the logs lack",
            ));
        }
        let file = fs.open(path, mode).map_err(|e| Error::io("open", &full_path, e))?;
        if mode != OpenMode::Read {
            file.await_late_writes();
        }
        let len = file.size().map_err(|e| Error::io("size of", &full_path, e))?;
        let len = usize::try_from(len.min(BYTES_MAX)).expect("a few MiB").next_multiple_of(BLOCK);
        let mut records = RecordScan::default();
        // Read in chunks: fresh memory costs more than the disk reads that fill it. Each chunk is
        // preceded by the bytes in which a record that ends in it may start.
        let mut window = AlignedBuf::zeroed(RECORD_MAX + READ_CHUNK);
        for at in (0..len).step_by(READ_CHUNK) {
            let end = RECORD_MAX + READ_CHUNK.min(len - at);
            let chunk = &mut window[RECORD_MAX..end];
            file.read_all_blocking(at as u64, chunk).map_err(|e| Error::io_at("read", &full_path, at as u64, e))?;
            let before = at.min(RECORD_MAX);
            records.scan_chunk(&window[RECORD_MAX - before..end], at - before, salt);
            window.copy_within(READ_CHUNK.., 0);
        }
        records.collect(salt, epoch).map_err(|damage| damage.in_file(&full_path, 0))
    }

    /// The batches that recovery may append to the log of `shard`, which ends at `end`. Merges the
    /// log buffer's with the journal's, keeping the longer version of each batch.
    pub fn merge_with_buffer(&self, shard: ShardId, end: Lsn, buffered: Vec<BufferedBatch>) -> Vec<BufferedBatch> {
        let mut all: BTreeMap<Lsn, BufferedBatch> = BTreeMap::new();
        let journaled = self.batches.get(&shard).into_iter().flatten().filter(|batch| batch.lsn >= end);
        for batch in buffered.into_iter().chain(journaled.cloned()) {
            match all.entry(batch.lsn) {
                Entry::Occupied(mut other) if other.get().payload.len() < batch.payload.len() => {
                    other.insert(batch);
                }
                Entry::Occupied(_) => {}
                Entry::Vacant(free) => {
                    free.insert(batch);
                }
            }
        }
        all.into_values().collect()
    }

    /// Describes the loss if the journal shows that the log of `shard` was durable beyond `end`,
    /// its end after all batches were appended.
    pub fn describe_loss(&self, shard: ShardId, end: Lsn) -> Option<String> {
        let required_end = self.required_end.get(&shard).filter(|required_end| **required_end > end)?;
        Some(format!(
            "the log ends here, at position {end}, but the journal shows that it was durable up to {required_end}"
        ))
    }
}

/// The relevant records found so far.
#[derive(Default)]
struct RecordScan {
    /// The first sequence number that the newest record marks as needed.
    needed_from: u64,
    /// The needed records and the one before them: file offset and bytes, by sequence number.
    found: BTreeMap<u64, (usize, Vec<u8>)>,
}

impl RecordScan {
    /// Scans a chunk of the file that starts at offset `from`.
    fn scan_chunk(&mut self, chunk: &[u8], from: usize, salt: u64) {
        for at in (0..chunk.len()).step_by(BLOCK) {
            let Some(record) = decode(&chunk[at..], salt) else { continue };
            if self.found.last_key_value().is_none_or(|(last, _)| *last < record.sequence) {
                self.needed_from = record.needed_from;
                self.found = self.found.split_off(&record.needed_from.saturating_sub(1));
            }
            if record.sequence >= self.needed_from.saturating_sub(1) {
                self.found.insert(record.sequence, (from + at, chunk[at..at + record.len()].to_vec()));
            }
        }
    }

    /// Collects the batches of the needed records.
    fn collect(&self, salt: u64, epoch: Epoch) -> std::result::Result<JournalContents, Damage> {
        let mut found = JournalContents::default();
        let Some((last, _)) = self.found.last_key_value() else { return Ok(found) };
        for sequence in self.needed_from..=*last {
            let Some((at, record)) = self.found.get(&sequence) else {
                // The record followed its predecessor, unless the file wrapped around there.
                let before = self.found.range(..sequence).next_back();
                let offset = before.map_or(0, |(_, (at, record))| at + record.len());
                return Err(Damage::new(offset, format!("record {sequence} of the journal is damaged or missing")));
            };
            let record = decode(record, salt).expect("the record was decoded before");
            let parts = record.parts().map_err(|damage| Damage { at: damage.at + *at as u64, ..damage })?;
            for part in parts {
                found.add(&part, epoch).map_err(|what| Damage::new(*at, what))?;
            }
        }
        Ok(found)
    }
}

impl JournalContents {
    fn add(&mut self, part: &JournalPart<'_>, epoch: Epoch) -> std::result::Result<(), String> {
        let mut frames = Frames::new(part.frames, part.at, epoch);
        let count = frames.by_ref().count() as u32;
        if frames.consumed() != part.frames.len() {
            return Err(format!("a frame for position {} of shard {} is damaged", part.at, part.shard));
        }
        let end = part.at.advance(part.frames.len() as u64);
        let required_end = self.required_end.entry(part.shard).or_default();
        *required_end = end.max(*required_end);
        let batches = self.batches.entry(part.shard).or_default();
        let starts_batch = part.at == part.lsn.advance(BATCH_HEADER_LEN as u64);
        match batches.last_mut().filter(|batch| batch.lsn == part.lsn) {
            Some(batch) if batch.exact_end() == part.at => {
                batch.payload.extend_from_slice(part.frames);
                batch.frames += count;
            }
            None if starts_batch => {
                let JournalPart { lsn, previous, frames, .. } = *part;
                batches.push(BufferedBatch { epoch, lsn, previous, frames: count, payload: frames.to_vec() });
            }
            // The log has this batch. Otherwise the records with its first frames would be needed
            // too.
            None => {}
            Some(batch) => {
                let batch_end = batch.exact_end();
                return Err(format!(
                    "shard {}: frames for position {} do not continue the batch, which ends at {batch_end}",
                    part.shard, part.at
                ));
            }
        }
        Ok(())
    }
}
