//! The journal: one file shared by all shards, which keeps short writes durable until the shards'
//! write-ahead logs have them.
//!
//! Guards: a write never overwrites a record that the last durable record marks as needed. All
//! acknowledged data therefore survives a torn write.
//! Does not: perform I/O or track waiters (`shard/journal.rs`), or read the file back
//! (`journal_file.rs`).
//!
//! The file is a circular buffer. The journal need not keep what is durable in a log.

use std::collections::VecDeque;

use corering_base::ids::{Lsn, ShardId};
use corering_format::journal::RecordWriter;
use corering_runtime::{AlignedBuf, BLOCK};

/// Maximum record size: what 50 pipelining connections have in flight. The logs write larger
/// amounts just as well themselves, in parallel.
pub const RECORD_MAX: usize = 256 << 10;

/// The position of a record in the file.
#[derive(Clone, Copy, Debug)]
struct RecordPosition {
    sequence: u64,
    offset: u64,
}

/// The space available for the next record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FreeSpace {
    /// Enough for a record of any size.
    Ample,
    /// One block, reserved for this case: the logs have the contents of all other records, and a
    /// record that says so frees their space.
    LastBlock,
    None,
}

/// A record holds data of a shard's log, up to `end`.
#[derive(Clone, Copy, Debug)]
struct ShardExtent {
    sequence: u64,
    shard: ShardId,
    end: Lsn,
}

/// The journal's state for one epoch.
pub struct Journal {
    bytes: u64,
    salt: u64,
    /// Sequence number of the next record.
    sequence: u64,
    /// File offset at which the next record would start.
    next_offset: u64,
    /// The first sequence number that the last record marks as needed.
    needed_from: u64,
    /// The last durable record and those that it marks as needed, oldest first.
    records: VecDeque<RecordPosition>,
    /// Data in those records that is not yet known to be durable in its log.
    unlogged: VecDeque<ShardExtent>,
    /// The LSN up to which each log is known to be durable in its own files.
    logged: Vec<Lsn>,
    /// Buffer for the next record; `None` while a write is in flight.
    buf: Option<AlignedBuf>,
    /// Bytes written since the logs were last asked to flush.
    bytes_since_flush_request: u64,
}

/// Maximum record size in a file of `bytes` bytes.
fn record_max(bytes: u64) -> usize {
    usize::try_from(bytes / 8).unwrap_or(RECORD_MAX).min(RECORD_MAX) / BLOCK * BLOCK
}

impl Journal {
    /// An empty journal for a file of `bytes` bytes. No record in the file may carry `salt`.
    pub fn new(bytes: u64, salt: u64, shards: usize) -> Journal {
        Journal {
            bytes,
            salt,
            sequence: 1,
            next_offset: 0,
            needed_from: 1,
            records: VecDeque::new(),
            unlogged: VecDeque::new(),
            logged: vec![Lsn::ZERO; shards],
            buf: Some(AlignedBuf::zeroed(record_max(bytes))),
            bytes_since_flush_request: 0,
        }
    }

    /// Notes that the file has durably grown to `bytes`. No write may be in flight.
    pub fn grow(&mut self, bytes: u64) {
        assert!(bytes > self.bytes && self.buf.is_some(), "the journal grows only between two records");
        self.bytes = bytes;
        self.buf = Some(AlignedBuf::zeroed(record_max(bytes)));
    }

    /// Maximum bytes that one shard should put into a record.
    pub fn part_max(&self) -> usize {
        record_max(self.bytes) / 2
    }

    /// Takes the buffer for the next record. [`Journal::finish`] or [`Journal::return_buf`] returns
    /// it. `None` if neither did: the outcome of the last write is unknown.
    pub fn take_buf(&mut self) -> Option<AlignedBuf> {
        self.buf.take()
    }

    /// Returns the buffer when nothing was written.
    pub fn return_buf(&mut self, buf: AlignedBuf) {
        self.buf = Some(buf);
    }

    /// Notes that a shard's log is durable in its own files up to `end`.
    pub fn mark_logged(&mut self, shard: ShardId, end: Lsn) {
        let logged = &mut self.logged[shard.index()];
        *logged = end.max(*logged);
        while self.unlogged.front().is_some_and(|extent| extent.end <= self.logged[extent.shard.index()]) {
            self.unlogged.pop_front();
        }
    }

    /// Whether to ask the logs to flush what the journal holds. True once per quarter of the file
    /// written.
    pub fn take_flush_request(&mut self) -> bool {
        let is_due = self.bytes_since_flush_request >= self.bytes / 4;
        if is_due {
            self.bytes_since_flush_request = 0;
        }
        is_due
    }

    pub fn free_space(&self) -> FreeSpace {
        if self.find_offset((record_max(self.bytes) + BLOCK) as u64).is_some() {
            FreeSpace::Ample
        } else if self.unlogged.is_empty() {
            FreeSpace::LastBlock
        } else {
            FreeSpace::None
        }
    }

    /// The offset at which `len` bytes may be written now.
    fn find_offset(&self, len: u64) -> Option<u64> {
        let Some(oldest) = self.records.front().map(|oldest| oldest.offset) else { return Some(0) };
        let fits = |from: u64, to: u64| (from + len <= to).then_some(from);
        if self.next_offset > oldest {
            fits(self.next_offset, self.bytes).or_else(|| fits(0, oldest))
        } else {
            fits(self.next_offset, oldest)
        }
    }

    /// Completes a record that fits in [`Journal::free_space`], and returns its offset and length.
    /// `extents` gives the LSN up to which it covers each shard's log.
    pub fn plan(&mut self, record: RecordWriter<'_>, extents: impl Iterator<Item = (ShardId, Lsn)>) -> (u64, usize) {
        let sequence = self.sequence;
        self.needed_from = self.unlogged.front().map_or(sequence, |extent| extent.sequence);
        let len = record.finish(self.salt, sequence, self.needed_from);
        // Leave one block free after the record, unless this is the record that frees space.
        let offset = self
            .find_offset((len + BLOCK) as u64)
            .or_else(|| self.find_offset(len as u64))
            .expect("free space was checked");
        self.sequence += 1;
        self.next_offset = offset + len as u64;
        self.bytes_since_flush_request += len as u64;
        self.unlogged.extend(extents.map(|(shard, end)| ShardExtent { sequence, shard, end }));
        self.records.push_back(RecordPosition { sequence, offset });
        (offset, len)
    }

    /// Notes that the record is durable. Records before its `needed_from` may now be overwritten.
    pub fn finish(&mut self, buf: AlignedBuf) {
        self.buf = Some(buf);
        while self.records.front().is_some_and(|record| record.sequence < self.needed_from) {
            self.records.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use corering_format::journal::JournalPart;
    use corering_simulator::Rng;

    use super::*;

    const BYTES: u64 = 64 << 10;

    /// Two shards write records, and their logs catch up now and then. No record that the last
    /// durable one needs is overwritten, and space always becomes free again.
    #[test]
    fn journal_wraps_around_without_overwriting_needed_records() {
        for seed in 0..200 {
            let mut rng = Rng::new(seed);
            let mut journal = Journal::new(BYTES, 1, 2);
            let mut written: Vec<(u64, std::ops::Range<u64>)> = Vec::new();
            let mut ends = [Lsn(64), Lsn(64)];
            let (mut full, mut last_blocks, mut needed) = (0, 0, 1);
            while written.len() < 300 {
                let space = journal.free_space();
                let max_len = match space {
                    FreeSpace::Ample => record_max(BYTES),
                    FreeSpace::LastBlock => BLOCK,
                    FreeSpace::None => {
                        full += 1;
                        journal.mark_logged(ShardId(0), ends[0]);
                        journal.mark_logged(ShardId(1), ends[1]);
                        continue;
                    }
                };
                last_blocks += u32::from(space == FreeSpace::LastBlock);
                let mut buf = journal.take_buf().unwrap();
                let mut record = RecordWriter::new(&mut buf[..max_len]);
                let shard = rng.index(2);
                let frames = vec![7; rng.between(1, max_len as u64 - 100) as usize];
                let lsn = Lsn(ends[shard].0 - 64);
                record.push(JournalPart {
                    shard: ShardId(shard as u16),
                    lsn,
                    previous: lsn,
                    at: ends[shard],
                    frames: &frames,
                });
                ends[shard] = ends[shard].advance(frames.len() as u64);
                let (offset, len) = journal.plan(record, std::iter::once((ShardId(shard as u16), ends[shard])));
                let range = offset..offset + len as u64;
                assert!(range.end <= BYTES);
                let still_needed = written.iter().filter(|(sequence, _)| *sequence >= needed);
                for (sequence, other) in still_needed {
                    assert!(other.end <= range.start || range.end <= other.start, "{sequence} at {other:?}, {range:?}");
                }
                written.push((written.len() as u64 + 1, range));
                journal.finish(buf);
                needed = journal.needed_from;
                if rng.one_in(6) {
                    let shard = rng.index(2);
                    journal.mark_logged(ShardId(shard as u16), ends[shard]);
                }
            }
            assert!(full > 0 && last_blocks > 0, "seed {seed}: full {full} times, {last_blocks} last blocks");
        }
    }
}
