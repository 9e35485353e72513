//! Range deletes on a shard: writing range tombstones, indexing them, and recovering the index
//! (docs/internals/lsm.md).
//!
//! Guards: a tombstone is in the published read state before its commit is visible. It leaves the
//! index only together with the SSTables that hold what it deleted.
//! Crash leaves: the tombstone on all shards or on none, like any cross-shard commit.

use std::collections::BTreeSet;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::range_tombstone::{RANGE_TOMBSTONES, RangeTombstone, can_delete_range_of};
use corering_format::record::OpRef;
use corering_lsm::range::Range;
use corering_lsm::range_tombstones::{RangeTombstones, Readers, StoredTombstones};
use corering_lsm::source::Source;
use corering_lsm::table_set::TableSet;

use super::core::ShardCore;
use super::edits::plain_put;
use super::recover::OfflineShard;
use super::tx::{Tx, check_sizes};
use super::write_set::WriteSet;
use crate::write_batch::Destination;

/// The commit number under which an operation indexes its own range deletes.
const OWN: CommitTs = CommitTs::MAX;

/// Programs cannot delete ranges of the engine's own keys.
pub(crate) fn check_deletable(keyspace: Keyspace) -> Result<()> {
    if keyspace < Keyspace::FIRST_INTERNAL {
        return Ok(());
    }
    Err(Error::invalid(format!("keyspace {} is reserved for the engine", keyspace.0)))
}

/// Validates a range. Returns `None` if it holds no key.
pub(crate) fn tombstone_of(range: &Range) -> Result<Option<RangeTombstone>> {
    for bound in [&range.lower, &range.upper] {
        if let std::ops::Bound::Included(key) | std::ops::Bound::Excluded(key) = bound {
            check_sizes(key, 0)?;
        }
    }
    if !can_delete_range_of(range.keyspace) {
        return Err(Error::invalid(format!("keyspace {} is reserved", range.keyspace.0)));
    }
    Ok(RangeTombstone::new(range.keyspace, range.lower.as_ref(), range.upper.as_ref()))
}

/// Returns the range tombstones among the writes of a record.
pub(super) fn range_tombstones<'a>(ops: impl Iterator<Item = OpRef<'a>>) -> Vec<RangeTombstone> {
    ops.filter(|op| op.keyspace == RANGE_TOMBSTONES)
        .filter_map(|op| RangeTombstone::decode(op.change.value()).ok())
        .collect()
}

/// The state of an operation that has deleted a range.
#[derive(Clone, Debug)]
pub(super) struct OwnRangeDeletes {
    ranges: RangeTombstones,
    /// The keys that it has written and not deleted by range since.
    pub written: BTreeSet<(Keyspace, Vec<u8>)>,
}

impl Tx<'_> {
    /// Deletes all keys of a range, including those that this operation has written so far. The
    /// operation must hold all shards. The time does not depend on the keys in the database.
    pub fn delete_range(&mut self, range: impl Into<Range>) -> Result<()> {
        tombstone_of(&range.into())?.map_or(Ok(()), |tombstone| self.write_tombstone(&tombstone))
    }

    /// Whether the log must name each deleted key: for watches that resume, or for replicas of 0.1.0.
    #[doc(hidden)]
    pub fn logs_each_delete(&self) -> bool {
        self.context.keeps_history || !self.context.logs_edits
    }

    pub(super) fn write_tombstone(&mut self, tombstone: &RangeTombstone) -> Result<()> {
        self.check_writable(tombstone.keyspace)?;
        if self.shards.len() != usize::from(self.context.ring.shards()) {
            return Err(Error::invalid("a range delete needs an operation on all shards"));
        }
        self.check_delete_intents(tombstone)?;
        self.raise_format_for(RANGE_TOMBSTONES)?;
        let (key, value) = (self.context.timestamps.allocate_number().to_be_bytes(), tombstone.encode());
        self.check_capacity([(RANGE_TOMBSTONES, &key[..], value.len() * self.shards.len())])?;
        self.close_collection();
        for shard in 0..self.shards.len() {
            let op = OpRef { keyspace: RANGE_TOMBSTONES, key: &key, change: plain_put(&value) };
            self.write_to(shard, op, Destination::LogAndMemory);
        }
        let mut own = self.range_deletes.take().unwrap_or_else(|| {
            let written = self.writes.iter().flat_map(WriteSet::ops).map(|op| (op.keyspace, op.key.to_vec()));
            Box::new(OwnRangeDeletes { ranges: RangeTombstones::default(), written: written.collect() })
        });
        own.ranges = own.ranges.with(tombstone, OWN, Readers { snapshots: &[], visible: OWN });
        // The tombstone does not cover versions of its own commit.
        let from_start = own.written.range((tombstone.keyspace, tombstone.lower.clone())..);
        let covered: Vec<_> =
            from_start.take_while(|(keyspace, key)| tombstone.covers(*keyspace, key)).cloned().collect();
        let deleted = covered.iter().try_for_each(|written| {
            own.written.remove(written);
            self.delete(written.0, &written.1)
        });
        self.range_deletes = Some(own);
        deleted
    }

    /// Whether a range delete of this operation covers the key's stored value.
    #[inline]
    pub(super) fn is_range_deleted(&self, keyspace: Keyspace, key: &[u8]) -> bool {
        self.range_deletes.as_ref().is_some_and(|own| own.ranges.deleted_at(keyspace, key, OWN) == OWN)
    }
}

impl ShardCore {
    /// Indexes and publishes the range tombstones of a record.
    pub(super) fn apply_range_deletes<'a>(&mut self, commit: CommitTs, ops: impl Iterator<Item = OpRef<'a>>) {
        let tombstones = range_tombstones(ops);
        if tombstones.is_empty() {
            return;
        }
        self.with_meter(|meter, data| meter.record_range_deletes(data, commit, tombstones.clone()));
        // In this order: a snapshot that is missing from the list is at this watermark or later.
        let visible = self.view.visible();
        let readers = Readers { snapshots: &self.snapshots.list(self.view.id), visible };
        for tombstone in tombstones {
            self.range_tombstones = self.range_tombstones.with(&tombstone, commit, readers);
            // The number of deleted keys is unknown, so the next query counts again.
            if let Some(mut tally) = self.tally.take_if(|tally| tombstone.keyspace.0 < tally.keyspaces()) {
                self.expired_keys += tally.take_expired();
            }
        }
        self.publish();
    }

    /// Replaces the SSTables, and forgets the range tombstones that they no longer need.
    pub(super) fn set_tables(&mut self, tables: Arc<TableSet>) {
        if tables.dropped_tombstones() > CommitTs::ZERO {
            self.range_tombstones = self.range_tombstones.without_up_to(tables.dropped_tombstones());
        }
        self.tables = tables;
        self.limit_size(self.table_bytes_max);
    }
}

impl OfflineShard {
    /// Loads the range tombstones of the SSTables and the log.
    pub(super) fn range_tombstones(&self) -> Result<RangeTombstones> {
        let sources: Vec<Source> = self.table_manager.tables().runs().iter().cloned().map(Source::Run).collect();
        let StoredTombstones { mut tombstones, is_incomplete } = StoredTombstones::read(&sources)?;
        if is_incomplete {
            let what = "a damaged block of a table held range deletes, so deleted keys would reappear; \
                        restore a backup, or run `corering salvage`";
            return Err(self.damaged_table(what));
        }
        for (commit, value) in self.replay.internal_keys.values_of(RANGE_TOMBSTONES) {
            tombstones.push((commit, RangeTombstone::decode(value).map_err(|damage| self.damaged(damage))?));
        }
        Ok(RangeTombstones::build(&tombstones, &[]))
    }
}
