//! Write-ahead log replay: inserts log records into memtables once their outcome is known.
//!
//! Guards: records are applied in log order, each once. A part of a cross-shard commit is applied
//! once every shard is known to have its own part. Until then it waits with all later records,
//! because they may depend on it.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Lsn, ShardId};
use corering_format::batch::Frames;
use corering_format::block::Op;
use corering_format::damage::Damage;
use corering_format::edits::EDITS;
use corering_format::proposal::ProposalRef;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_format::record::{BadRecord, RecordRef};
use corering_format::staged_load::LOAD_COMMITS;
use corering_lsm::{Inserts, KeyOrder, MemWriter, Memtable, NewVersion};
use corering_txn::in_doubt::{InDoubtRecord, InDoubtTail, RecordOutcome};
use corering_txn::outcome::AbortFrom;

use super::follower_edits::EditBuffer;
use super::internal::InternalKeys;
use super::memtables::SEALED_PER_BURST_FLUSH;
use crate::prepared::record::PREPARED;

/// A long replay logs its progress after this many records.
const PROGRESS_RECORDS: u64 = 1 << 20;

/// With this many keys, the log gives a usable estimate of the keys to come, for presizing the
/// index.
const KEYS_FOR_ESTIMATE: u64 = 1 << 12;

/// The pool keeps the memory of this many memtables for reuse. One flush frees one fewer, but each
/// of those ends in a partly used chunk.
const MEMTABLES_POOLED: u64 = SEALED_PER_BURST_FLUSH as u64 + 1;

/// The state of a log replay. See the module documentation.
pub struct Replay {
    pub memory: MemWriter,
    /// Memtables that filled up during the replay, oldest first.
    pub full: Vec<Arc<Memtable>>,
    /// Changes of the engine's internal keys.
    pub internal_keys: InternalKeys,
    pub(super) edits: EditBuffer,
    /// The writes of prepared records that the follower has yet to index: commit, name and value.
    pub(super) prepared: Vec<(CommitTs, Vec<u8>, Option<Vec<u8>>)>,
    /// The encoded range tombstones of applied proposals, until the follower has indexed them.
    pub(super) range_deletes: BTreeSet<(CommitTs, Vec<u8>)>,
    pub in_doubt: InDoubtTail,
    memtable_bytes: u64,
    shard: ShardId,
    records: u64,
}

impl Replay {
    /// All commits up to `settled` are in SSTables.
    pub fn new(shard: ShardId, settled: CommitTs, memtable_bytes: u64, hash_seed: u64) -> Replay {
        Replay {
            memory: MemWriter::with_pool(
                KeyOrder::Deferred,
                hash_seed,
                memtable_bytes.saturating_mul(MEMTABLES_POOLED),
            ),
            full: Vec::new(),
            internal_keys: InternalKeys::default(),
            edits: EditBuffer::default(),
            prepared: Vec::new(),
            range_deletes: BTreeSet::new(),
            in_doubt: InDoubtTail::new(shard, settled),
            memtable_bytes,
            shard,
            records: 0,
        }
    }

    /// Applies the records of one batch. At most `bytes_remaining` bytes of log follow it.
    pub fn apply(&mut self, frames: Frames<'_>, bytes_remaining: u64) -> Result<(), (Lsn, BadRecord)> {
        let before = self.records;
        let ready = self.in_doubt.settle(frames.settled());
        self.insert_all(&ready);
        let mut inserts = Inserts::new(&mut self.memory);
        let mut last_applied = CommitTs::ZERO;
        for (lsn, payload) in frames {
            let bad = |what| (lsn, what);
            let record = RecordRef::decode(payload).map_err(bad)?;
            match self.in_doubt.push_record(&record, payload) {
                RecordOutcome::AbortMarker => continue,
                RecordOutcome::InDoubt => record.check().map_err(bad)?,
                RecordOutcome::Committed => {
                    insert(&record, &mut inserts, &mut self.internal_keys).map_err(bad)?;
                    last_applied = record.commit_ts;
                }
            }
            self.records += 1;
        }
        inserts.finish();
        self.memory.advance_max_ts(last_applied);
        if before / PROGRESS_RECORDS < self.records / PROGRESS_RECORDS {
            tracing::info!(shard = self.shard.0, records = self.records, "replaying the log");
        }
        if self.memory.bytes() >= self.memtable_bytes {
            self.seal_full();
        }
        self.expect_keys(bytes_remaining);
        Ok(())
    }

    /// Applies this shard's keys from the commits of a Raft proposal that are newer than `after`.
    /// All of them are committed.
    pub fn apply_proposal(
        &mut self,
        proposal: &ProposalRef<'_>,
        after: CommitTs,
        is_own: impl Fn(Keyspace, &[u8]) -> bool,
    ) -> Result<(), Damage> {
        let mut inserts = Inserts::new(&mut self.memory);
        proposal.for_each(|record| {
            if record.commit_ts <= after {
                return Ok(());
            }
            let read = record.for_each(|op| {
                if is_own(op.keyspace, op.key) {
                    if op.keyspace == EDITS && op.change != Op::Delete {
                        return self.edits.push(op, record.commit_ts);
                    }
                    if op.keyspace == RANGE_TOMBSTONES {
                        self.range_deletes.insert((record.commit_ts, op.change.value().to_vec()));
                    }
                    if op.keyspace == PREPARED {
                        let value = (op.change != Op::Delete).then(|| op.change.value().to_vec());
                        self.prepared.push((record.commit_ts, op.key.to_vec(), value));
                    }
                    self.internal_keys.record(op, record.commit_ts);
                    if op.keyspace != LOAD_COMMITS {
                        inserts.push(op.keyspace, op.key, NewVersion { ts: record.commit_ts, op: op.change });
                    }
                }
            });
            read.map_err(|bad| Damage::new(0, format!("commit {}: {bad}", record.commit_ts)))
        })?;
        inserts.finish();
        Ok(())
    }

    /// Whether at least one memtable's worth of data is in memory.
    pub fn is_full(&self) -> bool {
        !self.full.is_empty() || self.is_active_full()
    }

    pub(super) fn is_active_full(&self) -> bool {
        self.memory.bytes() >= self.memtable_bytes
    }

    /// All memtables, oldest first.
    pub fn memtables(&self) -> impl Iterator<Item = &Arc<Memtable>> {
        self.full.iter().chain([self.memory.table()])
    }

    /// Presizes the index. The remaining keys probably need as much memory, and about as much log,
    /// as the keys so far.
    fn expect_keys(&mut self, bytes_remaining: u64) {
        let keys = self.memory.table().keys();
        if keys >= KEYS_FOR_ESTIMATE {
            let free_bytes = self.memtable_bytes.saturating_sub(self.memory.bytes());
            let more = bytes_remaining.min(free_bytes) / (self.memory.bytes() / keys);
            self.memory.set_capacity_hint((keys + more) as usize);
        }
    }

    /// Inserts records that were decoded earlier, in order.
    fn insert_all(&mut self, ready: &[InDoubtRecord]) {
        let Some(newest) = ready.last() else { return };
        let mut inserts = Inserts::new(&mut self.memory);
        for next in ready {
            let inserted = RecordRef::decode(&next.payload)
                .and_then(|record| insert(&record, &mut inserts, &mut self.internal_keys));
            inserted.expect("the record was validated earlier");
        }
        inserts.finish();
        self.memory.advance_max_ts(newest.commit);
    }

    fn seal_full(&mut self) {
        let next = self.memory.next(KeyOrder::Deferred);
        let full = std::mem::replace(&mut self.memory, next);
        self.full.push(full.seal());
    }

    /// Applies the in-doubt records before `abort_from`, and discards the rest.
    pub fn resolve_in_doubt(&mut self, abort_from: AbortFrom) {
        let ready = self.in_doubt.resolve(abort_from);
        self.insert_all(&ready);
        if !self.full.is_empty() {
            // The replay filled several memtables. Seal the last one too, so that all end where the
            // log does and their flush can trim it there.
            self.seal_full();
        }
    }
}

fn insert<'a>(
    record: &RecordRef<'a>,
    inserts: &mut Inserts<'_, 'a>,
    internal_keys: &mut InternalKeys,
) -> Result<(), BadRecord> {
    record.for_each(|op| {
        let change = if planted(Canary::ForgetExpiry) { without_expiry(op.change) } else { op.change };
        internal_keys.record(op, record.commit_ts);
        if op.keyspace != LOAD_COMMITS {
            inserts.push(op.keyspace, op.key, NewVersion { ts: record.commit_ts, op: change });
        }
    })
}

/// The change as [`Canary::ForgetExpiry`] corrupts it.
fn without_expiry(change: Op<'_>) -> Op<'_> {
    match change {
        Op::Put { value, kind, .. } => Op::Put { value, kind, expiry: Expiry::NEVER },
        Op::Delete => Op::Delete,
    }
}

#[cfg(test)]
mod tests {
    use corering_base::ids::{Epoch, Keyspace};
    use corering_format::frame;
    use corering_format::frame::{FRAME_HEADER_LEN, frame_len};
    use corering_format::record::{OpRef, SINGLE_SHARD, encode, encoded_len};

    use super::*;

    const MEMTABLE: u64 = 64 << 20;

    fn framed(commit: u64, shards: &[ShardId], keys: std::ops::Range<u32>) -> Vec<u8> {
        let keys: Vec<[u8; 4]> = keys.map(u32::to_be_bytes).collect();
        let ops = || keys.iter().map(|key| OpRef { keyspace: Keyspace::DEFAULT, key, change: Op::Delete });
        let len = encoded_len(shards, ops());
        let mut bytes = vec![0; frame_len(len)];
        encode(&mut bytes[FRAME_HEADER_LEN..FRAME_HEADER_LEN + len], CommitTs(commit), shards, ops());
        frame::finish(&mut bytes, len, Lsn(64), Epoch(1));
        bytes
    }

    /// A small batch that settles a large one releases many keys at once. That must not inflate the
    /// estimate for the rest of the log.
    #[test]
    fn an_index_is_made_for_no_more_keys_than_a_memtable_holds() {
        let mut replay = Replay::new(ShardId(0), CommitTs::ZERO, MEMTABLE, 1);
        let long = framed(1, &[ShardId(0), ShardId(1)], 0..10_000);
        replay.apply(Frames::from_verified_bytes(Lsn(64), &long, CommitTs::ZERO), 1 << 40).unwrap();
        assert_eq!(replay.memory.table().keys(), 0, "the keys are in doubt");
        let short = framed(2, SINGLE_SHARD, 10_000..10_001);
        replay.apply(Frames::from_verified_bytes(Lsn(1 << 20), &short, CommitTs(1)), 1 << 40).unwrap();
        assert_eq!(replay.memory.table().keys(), 10_001);
        assert!(replay.memory.initial_index_bytes() <= MEMTABLE, "{}", replay.memory.initial_index_bytes());
    }
}
