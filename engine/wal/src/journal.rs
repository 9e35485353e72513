//! The journal: one file for all shards, in which short writes are durable until the logs have them.
//!
//! Guards: a record is written only where none lies that the last durable one calls needed; so whatever a torn write leaves, all that was
//! promised can be read.
//! Does not: perform I/O, or know who waits: `shard/journal.rs` does. Reading back is `journal_file.rs`.
//!
//! Records go round and round in the file. What a log has durable itself, the journal need not keep.

use std::collections::VecDeque;

use corering_base::ids::{Lsn, ShardId};
use corering_format::journal::RecordWriter;
use corering_runtime::{AlignedBuf, BLOCK};

/// The longest record there is: what 50 connections have under way in pipelines. More is as well written by the logs themselves, side by side.
pub const RECORD_MAX: usize = 256 << 10;

/// A record in the file.
#[derive(Clone, Copy, Debug)]
struct Placed {
    sequence: u64,
    offset: u64,
}

/// How long the next record may be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Room {
    /// As long as any.
    Ample,
    /// One block, which was kept free for this: the logs have all that the other records have, and once this one says so, there is room again.
    LastBlock,
    None,
}

/// What a record has of a shard's log, up to `end`.
#[derive(Clone, Copy, Debug)]
struct Held {
    sequence: u64,
    shard: ShardId,
    end: Lsn,
}

/// The records of one opening.
pub struct Journal {
    bytes: u64,
    salt: u64,
    /// Of the next record.
    sequence: u64,
    /// Where that would begin.
    next: u64,
    /// What the last record calls needed, from this number on.
    needed_from: u64,
    /// The records that the last durable one calls needed, oldest first, and itself.
    records: VecDeque<Placed>,
    /// What they have that some log was not seen to have.
    held: VecDeque<Held>,
    /// How far each log was seen to be durable by itself.
    logged: Vec<Lsn>,
    /// Memory for the next record; `None` while one is written.
    buf: Option<AlignedBuf>,
    /// Bytes written since the logs were last asked to take over.
    since_asked: u64,
}

/// The longest record in a file of so many bytes.
fn record_max(bytes: u64) -> usize {
    usize::try_from(bytes / 8).unwrap_or(RECORD_MAX).min(RECORD_MAX) / BLOCK * BLOCK
}

impl Journal {
    /// A journal without records, for a file of so many bytes. `salt` is one that no record in it has.
    pub fn new(bytes: u64, salt: u64, shards: usize) -> Journal {
        Journal {
            bytes,
            salt,
            sequence: 1,
            next: 0,
            needed_from: 1,
            records: VecDeque::new(),
            held: VecDeque::new(),
            logged: vec![Lsn::ZERO; shards],
            buf: Some(AlignedBuf::zeroed(record_max(bytes))),
            since_asked: 0,
        }
    }

    /// The file has so many bytes now, durably. No record is under way.
    pub fn grow(&mut self, bytes: u64) {
        assert!(bytes > self.bytes && self.buf.is_some(), "a journal grows between two records");
        self.bytes = bytes;
        self.buf = Some(AlignedBuf::zeroed(record_max(bytes)));
    }

    /// The most that one shard should put into a record.
    pub fn part_max(&self) -> usize {
        record_max(self.bytes) / 2
    }

    /// Memory for the next record. It comes back with [`Journal::finish`] or [`Journal::give_back`]; if it did not, nobody knows what became
    /// of the last record.
    pub fn take_buf(&mut self) -> Option<AlignedBuf> {
        self.buf.take()
    }

    /// Nothing was written.
    pub fn give_back(&mut self, buf: AlignedBuf) {
        self.buf = Some(buf);
    }

    /// A shard's log was seen to be durable by itself up to `end`.
    pub fn logged(&mut self, shard: ShardId, end: Lsn) {
        let logged = &mut self.logged[shard.index()];
        *logged = end.max(*logged);
        while self.held.front().is_some_and(|held| held.end <= self.logged[held.shard.index()]) {
            self.held.pop_front();
        }
    }

    /// Whether it is time to ask the logs for what lies here: each time that a quarter of the file was written.
    pub fn asks(&mut self) -> bool {
        let asks = self.since_asked >= self.bytes / 4;
        if asks {
            self.since_asked = 0;
        }
        asks
    }

    pub fn room(&self) -> Room {
        if self.place((record_max(self.bytes) + BLOCK) as u64).is_some() {
            Room::Ample
        } else if self.held.is_empty() {
            Room::LastBlock
        } else {
            Room::None
        }
    }

    /// Where so many bytes may be written now.
    fn place(&self, len: u64) -> Option<u64> {
        let Some(oldest) = self.records.front().map(|oldest| oldest.offset) else { return Some(0) };
        let fits = |from: u64, to: u64| (from + len <= to).then_some(from);
        if self.next > oldest {
            fits(self.next, self.bytes).or_else(|| fits(0, oldest))
        } else {
            fits(self.next, oldest)
        }
    }

    /// The record is complete, and there was [`Journal::room`] for it: says where it goes, and how long it is. `holds` says up to where it has
    /// which log.
    pub fn plan(&mut self, record: RecordWriter<'_>, holds: impl Iterator<Item = (ShardId, Lsn)>) -> (u64, usize) {
        let sequence = self.sequence;
        self.needed_from = self.held.front().map_or(sequence, |held| held.sequence);
        let len = record.finish(self.salt, sequence, self.needed_from);
        // A block behind it stays free, but for the one that makes room.
        let offset = self.place((len + BLOCK) as u64).or_else(|| self.place(len as u64)).expect("there was room");
        self.sequence += 1;
        self.next = offset + len as u64;
        self.since_asked += len as u64;
        self.held.extend(holds.map(|(shard, end)| Held { sequence, shard, end }));
        self.records.push_back(Placed { sequence, offset });
        (offset, len)
    }

    /// The record is durable. What lies before the first that it calls needed may be written over from now on.
    pub fn finish(&mut self, buf: AlignedBuf) {
        self.buf = Some(buf);
        while self.records.front().is_some_and(|record| record.sequence < self.needed_from) {
            self.records.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use corering_format::journal::Part;
    use corering_simulator::Rng;

    use super::*;

    const BYTES: u64 = 64 << 10;

    /// Records of two shards, whose logs take over now and then: none is written over one that the last durable record calls needed, and there
    /// is always room again.
    #[test]
    fn records_go_round_and_spare_what_is_needed() {
        for seed in 0..200 {
            let mut rng = Rng::new(seed);
            let mut journal = Journal::new(BYTES, 1, 2);
            let mut written: Vec<(u64, std::ops::Range<u64>)> = Vec::new();
            let mut ends = [Lsn(64), Lsn(64)];
            let (mut full, mut last_blocks, mut needed) = (0, 0, 1);
            while written.len() < 300 {
                let room = journal.room();
                let most = match room {
                    Room::Ample => record_max(BYTES),
                    Room::LastBlock => BLOCK,
                    Room::None => {
                        full += 1;
                        journal.logged(ShardId(0), ends[0]);
                        journal.logged(ShardId(1), ends[1]);
                        continue;
                    }
                };
                last_blocks += u32::from(room == Room::LastBlock);
                let mut buf = journal.take_buf().unwrap();
                let mut record = RecordWriter::new(&mut buf[..most]);
                let shard = rng.index(2);
                let frames = vec![7; rng.between(1, most as u64 - 100) as usize];
                let lsn = Lsn(ends[shard].0 - 64);
                record.push(Part {
                    shard: ShardId(shard as u16),
                    lsn,
                    previous: lsn,
                    at: ends[shard],
                    frames: &frames,
                });
                ends[shard] = ends[shard].advance(frames.len() as u64);
                let (offset, len) = journal.plan(record, std::iter::once((ShardId(shard as u16), ends[shard])));
                let place = offset..offset + len as u64;
                assert!(place.end <= BYTES);
                let spared = written.iter().filter(|(sequence, _)| *sequence >= needed);
                for (sequence, other) in spared {
                    assert!(other.end <= place.start || place.end <= other.start, "{sequence} at {other:?}, {place:?}");
                }
                written.push((written.len() as u64 + 1, place));
                journal.finish(buf);
                needed = journal.needed_from;
                if rng.one_in(6) {
                    let shard = rng.index(2);
                    journal.logged(ShardId(shard as u16), ends[shard]);
                }
            }
            assert!(full > 0 && last_blocks > 0, "seed {seed}: full {full} times, {last_blocks} last blocks");
        }
    }
}
