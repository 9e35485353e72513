//! Puts the records of a log back into memory, as far as their fate is known.
//!
//! Guards: records go in in the order of the log, each once. A part of a commit over several shards goes in once it is known that
//! every shard has its own; until then it and all that stands behind it wait, because what is behind it may rest on it.

use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Lsn, ShardId};
use corering_format::batch::Frames;
use corering_format::block::Op;
use corering_format::cut::CutRef;
use corering_format::damage::Damage;
use corering_format::record::{BadRecord, RecordRef};
use corering_lsm::{Inserts, MemWriter, Memtable, NewVersion, Order};
use corering_txn::fate::VoidFrom;
use corering_txn::undecided::{Next, Undecided, Waiting};

use super::internal::SetAside;
use super::memtables::SEALED_MAX;

/// A long replay tells how far it is each time it has taken so many records.
const PROGRESS_RECORDS: u64 = 1 << 20;

/// From so many keys on, the log tells well enough how many are to come, for an index that is made for all of them.
const KEYS_TELLING: u64 = 1 << 12;

/// The memory of so many memtables is kept for those that follow: what a checkpoint gives back at a time.
const MEMTABLES_KEPT: u64 = SEALED_MAX as u64 / 2;

/// See the module.
pub struct Replay {
    pub memory: MemWriter,
    /// Memtables that were filled on the way, oldest first.
    pub full: Vec<Arc<Memtable>>,
    /// Changes of the engine's own keys.
    pub set_aside: SetAside,
    pub undecided: Undecided,
    memtable_bytes: u64,
    shard: ShardId,
    records: u64,
}

impl Replay {
    /// `settled`: every commit up to it is in tables.
    pub fn new(shard: ShardId, settled: CommitTs, memtable_bytes: u64, hash_seed: u64) -> Replay {
        Replay {
            memory: MemWriter::first(Order::Deferred, hash_seed, memtable_bytes.saturating_mul(MEMTABLES_KEPT)),
            full: Vec::new(),
            set_aside: SetAside::default(),
            undecided: Undecided::new(shard, settled),
            memtable_bytes,
            shard,
            records: 0,
        }
    }

    /// The records of one batch; so many bytes of log may follow, at most.
    pub fn apply(&mut self, frames: Frames<'_>, to_come: u64) -> Result<(), (Lsn, BadRecord)> {
        let before = self.records;
        let ready = self.undecided.settle(frames.settled());
        self.insert_all(&ready);
        let mut inserts = Inserts::new(&mut self.memory);
        let mut noted = CommitTs::ZERO;
        for (lsn, payload) in frames {
            let bad = |what| (lsn, what);
            let record = RecordRef::decode(payload).map_err(bad)?;
            match self.undecided.note(&record, payload) {
                Next::Nothing => continue,
                Next::Waits => record.check().map_err(bad)?,
                Next::Happened => {
                    insert(&record, &mut inserts, &mut self.set_aside).map_err(bad)?;
                    noted = record.commit_ts;
                }
            }
            self.records += 1;
        }
        inserts.finish();
        self.memory.note(noted);
        if before / PROGRESS_RECORDS < self.records / PROGRESS_RECORDS {
            tracing::info!(shard = self.shard.0, records = self.records, "replaying the log");
        }
        if self.memory.bytes() >= self.memtable_bytes {
            self.seal_full();
        }
        self.expect_keys(to_come);
        Ok(())
    }

    /// What a cut has of the commits behind `after`, as far as the keys are this shard's. All of it happened.
    pub fn take(
        &mut self,
        cut: &CutRef<'_>,
        after: CommitTs,
        is_own: impl Fn(Keyspace, &[u8]) -> bool,
    ) -> Result<(), Damage> {
        let mut inserts = Inserts::new(&mut self.memory);
        cut.for_each(|record| {
            if record.commit_ts <= after {
                return Ok(());
            }
            let read = record.for_each(|op| {
                if is_own(op.keyspace, op.key) {
                    self.set_aside.note(op, record.commit_ts);
                    inserts.push(op.keyspace, op.key, NewVersion { ts: record.commit_ts, op: op.change });
                }
            });
            read.map_err(|bad| Damage::new(0, format!("commit {}: {bad}", record.commit_ts)))
        })?;
        inserts.finish();
        Ok(())
    }

    /// Whether memory has as much as a memtable should.
    pub fn is_full(&self) -> bool {
        !self.full.is_empty() || self.memory.bytes() >= self.memtable_bytes
    }

    /// All that is in memory.
    pub fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        self.full.iter().chain([self.memory.table()])
    }

    /// Keys to come are likely to take as much memory, and about as much of the log, as those that came.
    fn expect_keys(&mut self, to_come: u64) {
        let keys = self.memory.table().keys();
        if keys >= KEYS_TELLING {
            let room = self.memtable_bytes.saturating_sub(self.memory.bytes());
            let more = to_come.min(room) / (self.memory.bytes() / keys);
            self.memory.expect_keys((keys + more) as usize);
        }
    }

    /// Records that were read before, in order.
    fn insert_all(&mut self, ready: &[Waiting]) {
        let Some(newest) = ready.last() else { return };
        let mut inserts = Inserts::new(&mut self.memory);
        for next in ready {
            let inserted =
                RecordRef::decode(&next.payload).and_then(|record| insert(&record, &mut inserts, &mut self.set_aside));
            inserted.expect("it was read before");
        }
        inserts.finish();
        self.memory.note(newest.commit);
    }

    fn seal_full(&mut self) {
        let next = self.memory.next(Order::Deferred);
        let full = std::mem::replace(&mut self.memory, next);
        self.full.push(full.seal());
    }

    /// What waits happened, up to the first that did not, from which on nothing did.
    pub fn decide(&mut self, void_from: VoidFrom) {
        let ready = self.undecided.decide(void_from);
        self.insert_all(&ready);
        if !self.full.is_empty() {
            // One memtable was not enough: all of them end where the log does, so that a checkpoint of them may trim it there.
            self.seal_full();
        }
    }
}

fn insert<'a>(
    record: &RecordRef<'a>,
    inserts: &mut Inserts<'_, 'a>,
    set_aside: &mut SetAside,
) -> Result<(), BadRecord> {
    record.for_each(|op| {
        let change = if planted(Canary::ForgetExpiry) { without_expiry(op.change) } else { op.change };
        set_aside.note(op, record.commit_ts);
        inserts.push(op.keyspace, op.key, NewVersion { ts: record.commit_ts, op: change });
    })
}

/// What [`Canary::ForgetExpiry`] makes of a change.
fn without_expiry(change: Op<'_>) -> Op<'_> {
    match change {
        Op::Put { value, kind, .. } => Op::Put { value, kind, expiry: Expiry::NEVER },
        Op::Delete => Op::Delete,
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{Keyspace, Life};
    use corering_format::frame;
    use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
    use corering_format::record::{ALONE, OpRef, encode, encoded_len};

    use super::*;

    const MEMTABLE: u64 = 64 << 20;

    fn framed(commit: u64, shards: &[ShardId], keys: std::ops::Range<u32>) -> Vec<u8> {
        let keys: Vec<[u8; 4]> = keys.map(u32::to_be_bytes).collect();
        let ops = || keys.iter().map(|key| OpRef { keyspace: Keyspace::DEFAULT, key, change: Op::Delete });
        let len = encoded_len(shards, ops());
        let mut bytes = vec![0; frame_len(len)];
        encode(&mut bytes[FRAME_HEADER_LEN..FRAME_HEADER_LEN + len], CommitTs(commit), shards, ops());
        frame::finish(&mut bytes, len, Lsn(64), Life(1));
        bytes
    }

    /// A short batch that settles a long one brings many keys at once, which says nothing of the rest of the log.
    #[test]
    fn an_index_is_made_for_no_more_keys_than_a_memtable_holds() {
        let mut replay = Replay::new(ShardId(0), CommitTs::ZERO, MEMTABLE, 1);
        let long = framed(1, &[ShardId(0), ShardId(1)], 0..10_000);
        replay.apply(Frames::of_right_bytes(Lsn(64), &long, CommitTs::ZERO), 1 << 40).unwrap();
        assert_eq!(replay.memory.table().keys(), 0, "they wait");
        let short = framed(2, ALONE, 10_000..10_001);
        replay.apply(Frames::of_right_bytes(Lsn(1 << 20), &short, CommitTs(1)), 1 << 40).unwrap();
        assert_eq!(replay.memory.table().keys(), 10_001);
        assert!(replay.memory.first_bytes() <= MEMTABLE, "{}", replay.memory.first_bytes());
    }
}
