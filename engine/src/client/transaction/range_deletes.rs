//! A transaction's range deletes, and how its reads see them.

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::range_tombstone::RangeTombstone;
use corering_lsm::range_tombstones::{RangeTombstones, Readers};

use super::{Key, Transaction, WRITE_BYTES_MAX, check_limit};
use crate::client::ScanRange;
use crate::shard::deferred::Deferred;
use crate::shard::range_deletes::{check_deletable, tombstone_of};
use crate::shard::tx::TxWrite;

/// The ranges in which the transaction no longer sees its snapshot.
#[derive(Default)]
pub(super) struct DeletedRanges {
    /// Each range has the number of the next savepoint when it was deleted, plus one, as its commit.
    list: Vec<(CommitTs, RangeTombstone)>,
    pub index: Option<RangeTombstones>,
    /// Counts the changes, so that cursors notice them.
    pub changes: u64,
}

impl DeletedRanges {
    fn add(&mut self, next_savepoint: u64, tombstone: RangeTombstone) {
        let at = CommitTs(next_savepoint + 1);
        let readers = Readers { snapshots: &[], visible: CommitTs::MAX };
        self.index = Some(self.index.take().unwrap_or_default().with(&tombstone, at, readers));
        self.list.push((at, tombstone));
        self.changes += 1;
    }

    pub fn roll_back_to(&mut self, savepoint: u64) {
        let kept = self.list.partition_point(|(at, _)| at.0 <= savepoint + 1);
        if kept < self.list.len() {
            self.list.truncate(kept);
            self.index = Some(RangeTombstones::build(&self.list, &[]));
            self.changes += 1;
        }
    }

    #[inline]
    pub fn covers(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.index.as_ref().is_some_and(|index| index.deleted_at(keyspace, key, CommitTs::MAX) > CommitTs::ZERO)
    }
}

impl Transaction {
    /// Buffers the deletion of all keys of a range, including those that the transaction has written
    /// so far. Its later reads see the range as empty, except for its later writes.
    ///
    /// This is not a read: the commit also deletes keys that others have written in the meantime,
    /// but conflicts if the transaction has read them.
    /// Like a write outside a transaction, it does not wait for key locks; their holders conflict.
    pub fn delete_range(&mut self, range: ScanRange) -> Result<()> {
        self.check_writable()?;
        check_deletable(range.keyspace)?;
        self.client.check_keyspace(range.keyspace)?;
        let Some(tombstone) = tombstone_of(&range.clone().into())? else { return Ok(()) };
        self.drop_previews();
        let start = (tombstone.keyspace, tombstone.lower.clone());
        let is_covered = |key: &&Key| tombstone.covers(key.0, &key.1);
        let buffered = self.writes.range(start..).take_while(|(key, _)| is_covered(key));
        let puts = buffered.filter(|(_, write)| matches!(write, TxWrite::Put { .. })).map(|(key, _)| key.1.clone());
        let updated = self.deferred.keys_from(tombstone.keyspace, &tombstone.lower);
        let updated = updated.take_while(|key| tombstone.covers(tombstone.keyspace, key)).cloned();
        let keys: Vec<Vec<u8>> = puts.chain(updated).collect();
        let op = Deferred::DeleteRange(range.into());
        // Check the limit first, so that a refusal changes nothing. Each delete may save an undo record.
        let saved = if self.savepoints.is_empty() { 0 } else { self.write_bytes };
        let added = op.bytes() + saved + 2 * keys.iter().map(Vec::len).sum::<usize>();
        let used = self.write_bytes + self.deferred.bytes + self.undo_bytes;
        check_limit("bytes of writes", used + if keys.is_empty() { op.bytes() } else { added }, WRITE_BYTES_MAX)?;
        keys.iter().try_for_each(|key| self.delete(tombstone.keyspace, key))?;
        self.defer(op)?;
        self.deleted_ranges.add(self.next_savepoint, tombstone);
        Ok(())
    }
}
