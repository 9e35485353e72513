//! Value tables: SSTables that hold large values apart from their keys, one in each block
//! (docs/internals/large-values.md).
//!
//! Guards: a reference resolves to the value with its key, commit number and length, or to an error.
//! Does not: free values (`value_gc.rs`).

use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Kind};
use corering_base::value::ValueRef;
use corering_format::block::BlockRef;
use corering_format::compressed::{DecompressedBlock, VerifiedBlock};
use corering_format::value_reference::referenced_len;
use corering_runtime::OnMiss;

use super::file::{ReadPurpose, Table};
use super::table_set::Run;
use super::{Lookup, MissPolicy};

/// The value tables of a shard, ordered by their oldest commits. Cheap to clone.
///
/// Each flush covers later commits than the one before, and garbage collection merges only
/// neighbours. A commit number therefore usually selects a single table.
#[derive(Clone, Default)]
pub struct ValueTables(Option<Arc<[Slot]>>);

struct Slot {
    min_ts: CommitTs,
    max_ts: CommitTs,
    /// The newest commit of this table and all before it.
    max_ts_so_far: CommitTs,
    /// Only this table.
    run: Run,
}

/// A large value that was read. It may own its bytes.
pub struct LoadedValue<'a> {
    block: VerifiedBlock<'a>,
}

impl<'a> LoadedValue<'a> {
    /// The value that `stored` refers to.
    pub fn resolve(&self, stored: ValueRef<'_>) -> ValueRef<'_> {
        value_in(self.block.block(), stored)
    }

    /// Like [`LoadedValue::resolve`], but moves bytes that it owns to `kept`.
    pub(super) fn resolve_into(self, stored: ValueRef<'_>, kept: &'a mut Vec<DecompressedBlock>) -> ValueRef<'a> {
        match self.block {
            VerifiedBlock::InPlace(block) => value_in(block, stored),
            VerifiedBlock::Owned(block) => {
                kept.push(block);
                value_in(kept[kept.len() - 1].block(), stored)
            }
        }
    }
}

fn value_in<'a>(block: BlockRef<'a>, stored: ValueRef<'_>) -> ValueRef<'a> {
    let bytes = block.entry(0).map_or(&[][..], |entry| entry.op.value());
    ValueRef { bytes, kind: Kind::BYTES, expiry: stored.expiry, version: stored.version }
}

/// Whether a stored value stands for one in a value table.
#[inline(always)]
pub fn is_reference(stored: &ValueRef<'_>) -> bool {
    referenced_len(stored.kind, stored.bytes).is_some()
}

/// The length of a stored value, or of the value that it refers to.
pub fn value_len(stored: &ValueRef<'_>) -> usize {
    referenced_len(stored.kind, stored.bytes).unwrap_or(stored.bytes.len())
}

impl ValueTables {
    pub(super) const NONE: ValueTables = ValueTables(None);

    /// Takes the value tables of these runs, in any order.
    pub fn new(runs: Vec<Run>) -> ValueTables {
        let mut single = Vec::with_capacity(runs.len());
        for run in runs {
            match run.tables() {
                [_] => single.push(run),
                tables => single.extend(tables.iter().map(|table| Run::new(vec![Arc::clone(table)]))),
            }
        }
        single.sort_by_key(|run| (run.tables()[0].meta().min_ts, run.tables()[0].meta().id));
        let mut max_ts_so_far = CommitTs::ZERO;
        let slot = |run: Run| {
            let (min_ts, max_ts) = (run.tables()[0].meta().min_ts, run.max_ts());
            max_ts_so_far = max_ts_so_far.max(max_ts);
            Slot { min_ts, max_ts, max_ts_so_far, run }
        };
        ValueTables((!single.is_empty()).then(|| single.into_iter().map(slot).collect()))
    }

    fn slots(&self) -> &[Slot] {
        self.0.as_deref().unwrap_or_default()
    }

    #[inline(always)]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Each table as a run of its own, in order.
    pub fn runs(&self) -> impl Iterator<Item = &Run> {
        self.slots().iter().map(|slot| &slot.run)
    }

    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.runs().flat_map(Run::tables)
    }

    /// The table and the block that have this version's value. Fails if none has.
    pub fn locate(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        ts: CommitTs,
        on_miss: OnMiss,
    ) -> Result<(&Arc<Table>, usize)> {
        let (slots, hash) = (self.slots(), Table::hash(keyspace, key));
        let older = slots[..slots.partition_point(|slot| slot.min_ts <= ts)].iter().rev();
        for slot in older.take_while(|slot| slot.max_ts_so_far >= ts).filter(|slot| slot.max_ts >= ts) {
            let table = &slot.run.tables()[0];
            if table.meta().may_hold(keyspace, key) && table.filter_admits(hash, on_miss)? {
                let number = table.search(keyspace, key, ts)?;
                let entry = (number < table.block_count()).then(|| table.index_entry(number)).transpose()?;
                if let Some((handle, _)) = entry.filter(|(_, last)| *last == (keyspace, key, ts)) {
                    table.sample_residency(handle, number, hash);
                    return Ok((table, number));
                }
            }
        }
        let dir = self.tables().next().and_then(|table| table.path().parent()).unwrap_or(Path::new("tables"));
        let advice = crate::gap::LOST_KEY_ADVICE;
        Err(Error::corrupt(dir, 0, format!("the key's value was lost with a damaged block; {advice}")))
    }

    /// Replaces a reference with its value, which stays in memory while these tables and the scratch space live.
    #[inline(always)]
    pub fn resolve<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        found: Lookup<'a>,
        miss: impl Into<MissPolicy<'a>>,
    ) -> Result<Lookup<'a>> {
        match found {
            Lookup::Found(stored) if is_reference(&stored) => self.borrow(keyspace, key, stored, miss.into()),
            found => Ok(found),
        }
    }

    #[inline(never)]
    fn borrow<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        stored: ValueRef<'_>,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        let (table, number) = self.locate(keyspace, key, stored.version, miss.on_miss)?;
        let block = table.block_at(table.block_handle(number)?, number, miss)?;
        check_len(table, number, block, stored)?;
        Ok(Lookup::Found(value_in(block, stored)))
    }

    /// Reads the value of a reference for a caller that does not keep it.
    pub fn read(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        stored: ValueRef<'_>,
        on_miss: OnMiss,
    ) -> Result<LoadedValue<'_>> {
        let (table, number) = self.locate(keyspace, key, stored.version, on_miss)?;
        let block = table.block_of_value(number, on_miss)?;
        check_len(table, number, block.block(), stored).map(|()| LoadedValue { block })
    }

    /// Like [`ValueTables::read`], for a scan or a rewrite, which must not displace cached blocks.
    pub(super) fn read_in_order(
        &self,
        keyspace: Keyspace,
        key: &[u8],
        stored: ValueRef<'_>,
        purpose: ReadPurpose,
    ) -> Result<LoadedValue<'_>> {
        let (table, number) = self.locate(keyspace, key, stored.version, OnMiss::Wait)?;
        let handle = table.block_handle(number)?;
        if purpose == ReadPurpose::Background {
            table.recheck(handle, number)?;
        }
        let block = table.block_for_iteration(handle, number, purpose)?;
        check_len(table, number, block.block(), stored).map(|()| LoadedValue { block })
    }

    /// Fails if a reference in `table` has no value here.
    pub fn check_references(&self, table: &Table) -> Result<()> {
        for number in 0..table.block_count() {
            let block = table.block_for_iteration(table.block_handle(number)?, number, ReadPurpose::Background)?;
            let entries = (0..block.block().count()).filter_map(|at| block.block().entry(at));
            for entry in entries.filter(|entry| corering_format::value_reference::is_reference(&entry.op)) {
                if self.locate(entry.keyspace, entry.key, entry.ts, OnMiss::Wait).is_err() {
                    let what = format!("no table has the value of the key \"{}\"", entry.key.escape_ascii());
                    return Err(Error::corrupt(table.path(), table.block_handle(number)?.at, what));
                }
            }
        }
        Ok(())
    }

    /// Fails with a miss if a read of this reference's value would wait for the disk.
    pub(super) fn check_resident(&self, keyspace: Keyspace, key: &[u8], ts: CommitTs) -> Result<()> {
        let (table, number) = self.locate(keyspace, key, ts, OnMiss::Fail)?;
        table.check_resident(number)
    }

    /// Starts to read the value of `stored` from the disk, if it is a reference.
    pub(super) fn prefetch(&self, keyspace: Keyspace, key: &[u8], stored: ValueRef<'_>) {
        if is_reference(&stored)
            && let Ok((table, number)) = self.locate(keyspace, key, stored.version, OnMiss::Fail)
        {
            table.prepare_block(number);
        }
    }
}

fn check_len(table: &Table, number: usize, block: BlockRef<'_>, stored: ValueRef<'_>) -> Result<()> {
    let (found, expected) = (value_in(block, stored).bytes.len(), value_len(&stored));
    if found == expected {
        return Ok(());
    }
    let what = format!("block {number} has a value of {found} bytes, but its key has one of {expected}");
    Err(Error::corrupt(table.path(), table.block_handle(number)?.at, what))
}
