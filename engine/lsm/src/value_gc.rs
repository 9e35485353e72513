//! Garbage collection of value tables (docs/internals/large-values.md).
//!
//! Guards: a value is kept while any sorted run has a reference to it, or cannot be read at its
//! key. Compactions decide which versions remain, so snapshots, expiry and range tombstones need no
//! rules here. An error removes the table written so far.
//! Does not: decide when to collect; `table_manager/values.rs` does.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind};
use corering_base::now::Now;
use corering_format::block::{EntryRef, Op, cmp_versions};
use corering_format::compressed::is_compressed;
use corering_format::manifest::TableMeta;
use corering_format::value_reference::is_reference;
use corering_runtime::{OnMiss, read_without_blocking};

use super::Lookup;
use super::block_reads::IN_PLACE_LEN_MIN;
use super::compaction::{Progress, RunTarget, yield_or_sleep};
use super::file::{ReadPurpose, Table};
use super::gap::Gap;
use super::read_state::ReadState;
use super::run_builder::{RunBuilder, RunLayout};
use super::table_set::TableSet;

/// Values that a survey samples. The standard error of each share is 3 % at most.
const SURVEY_SAMPLES: u64 = 256;
/// Values that are sampled to decide whether one table is worth a closer look.
const TABLE_SAMPLES: u64 = 32;
/// Values whose reads are in flight during a rewrite.
const READS_AHEAD: usize = 8;

type Version<'a> = (Keyspace, &'a [u8], CommitTs);

/// An estimate of the garbage in a shard's value tables, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub struct ValueGarbage {
    pub bytes: u64,
    /// Garbage collection can free these now.
    pub unreferenced: u64,
    /// No reader sees these, and a compaction would drop their references.
    pub obsolete: u64,
    /// The same, but only after a flush.
    pub obsolete_in_memory: u64,
}

/// Samples the values of a shard. It reads no value, but may wait for blocks of keys.
pub fn survey_values(state: &ReadState, snapshots: &[CommitTs], now: &Now) -> ValueGarbage {
    let (tables, flushed) = (&*state.tables, state.tables.max_ts());
    let mut garbage = ValueGarbage { bytes: tables.value_bytes(), ..ValueGarbage::default() };
    let step = garbage.bytes.div_ceil(SURVEY_SAMPLES);
    let mut at = step / 2;
    for table in tables.values().tables() {
        while at < table.meta().bytes {
            let sample = version_at_byte(table, at);
            at += step;
            // An unreadable index or key counts as live.
            let Ok(version @ (keyspace, key, ts)) = sample else { continue };
            let is_seen = |at: &CommitTs| match state.get_stored(keyspace, key, *at, OnMiss::Wait) {
                Ok(Lookup::Found(value)) => value.version == ts && !now.is_past(value.expiry, ts),
                found => found.is_err(),
            };
            if snapshots.iter().chain([&CommitTs::MAX]).any(is_seen) {
                continue;
            }
            *match is_referenced(tables, version) {
                false => &mut garbage.unreferenced,
                true if is_seen(&flushed) => &mut garbage.obsolete_in_memory,
                true => &mut garbage.obsolete,
            } += step;
        }
        at -= table.meta().bytes;
    }
    garbage
}

/// The version whose value is stored at or near this byte of a value table.
fn version_at_byte(table: &Table, at: u64) -> Result<Version<'_>> {
    let (mut number, mut end) = (0, table.block_count());
    while end - number > 1 {
        let middle = number.midpoint(end);
        if table.block_handle(middle)?.at <= at { number = middle } else { end = middle }
    }
    Ok(table.index_entry(number)?.1)
}

/// Whether a sorted run has a reference to this version's value, or may have one.
fn is_referenced(tables: &TableSet, (keyspace, key, ts): Version<'_>) -> bool {
    if planted(Canary::DropSnapshotValues) {
        return tables.get_stored(keyspace, key, CommitTs::MAX, OnMiss::Wait).is_ok_and(|it| it.version() == Some(ts));
    }
    let hash = Table::hash(keyspace, key);
    let has_reference = |table: &Table| {
        if !(table.meta().min_ts..=table.meta().max_ts).contains(&ts) || !table.filter_admits(hash, OnMiss::Wait)? {
            return Ok(false);
        }
        let number = table.search(keyspace, key, ts)?;
        let Some(handle) = table.found_handle(number)? else { return Ok(false) };
        table.recheck(handle, number)?;
        let block = table.block_for_iteration(handle, number, ReadPurpose::Background)?;
        let found = block.block().find(keyspace, key, hash, ts).map_err(|damage| table.damaged(handle.at, damage))?;
        Ok::<_, Error>(found.is_some_and(|entry| entry.ts == ts && is_reference(&entry.op)))
    };
    let mut candidates = tables.runs().iter().flat_map(|run| run.tables_of(keyspace, key));
    candidates.any(|table| has_reference(table).unwrap_or(true))
}

/// Estimates the bytes of a value table that no reference in `tables` needs.
pub fn sample_unreferenced(tables: &TableSet, table: &Table) -> Result<u64> {
    let step = table.footer().data_len / TABLE_SAMPLES;
    let mut unreferenced = 0;
    for sample in 0..TABLE_SAMPLES {
        unreferenced += u64::from(!is_referenced(tables, version_at_byte(table, sample * step + step / 2)?));
    }
    Ok(table.meta().bytes * unreferenced / TABLE_SAMPLES)
}

/// A value that must be kept.
pub struct LiveValue {
    table: Arc<Table>,
    number: usize,
    version: (Keyspace, Box<[u8]>, CommitTs),
    /// Its length on disk.
    pub bytes: u64,
}

impl LiveValue {
    fn version(&self) -> Version<'_> {
        (self.version.0, &self.version.1, self.version.2)
    }

    /// Rereads the value, and fails if it is damaged.
    pub fn verify(&self) -> Result<()> {
        self.table.reread_block(self.table.block_handle(self.number)?, self.number).map(drop)
    }

    /// The gap that stands for the value if it is lost.
    pub fn gap(&self) -> Gap {
        let (keyspace, key, ts) = self.version();
        Gap::from_value(Some(&self.table), (keyspace, key.to_vec()), ts)
    }
}

/// Lists those values in some blocks of a value table that a reference in `tables` needs.
pub fn live_values(tables: &TableSet, table: &Arc<Table>, blocks: Range<usize>) -> Result<Vec<LiveValue>> {
    let mut live = Vec::new();
    for number in blocks.start..blocks.end.min(table.block_count()) {
        let (handle, version @ (keyspace, key, ts)) = table.index_entry(number)?;
        if is_referenced(tables, version) {
            let version = (keyspace, key.into(), ts);
            live.push(LiveValue { table: Arc::clone(table), number, version, bytes: handle.len.into() });
        }
    }
    Ok(live)
}

/// Writes the values as one value table. `None` if there are none.
pub async fn write_values(
    mut values: Vec<LiveValue>,
    target: RunTarget<'_>,
    reads_back: bool,
) -> Result<Option<TableMeta>> {
    values.sort_by(|one, other| cmp_versions(one.version(), other.version()));
    values.dedup_by(|one, other| one.version() == other.version());
    let mut run = RunBuilder::with_layout(target, RunLayout { reads_back_values: reads_back, ..RunLayout::default() });
    let written = copy_values(&values, &mut run).await;
    if written.is_err() {
        run.discard();
    }
    written
}

/// Writes a value table to which nothing refers. A manifest that lists it has the version that
/// references need, even if all their values are lost.
pub async fn write_placeholder(target: RunTarget<'_>) -> Result<Option<TableMeta>> {
    let op = Op::Put { kind: Kind::BYTES, expiry: Expiry::NEVER, value: &[] };
    let mut run = RunBuilder::new(target);
    run.value_table()?.add(&EntryRef { keyspace: Keyspace::DEFAULT, key: &[], ts: CommitTs::ZERO, op }, true).await?;
    run.finish_table().await?;
    Ok(run.take_value_tables().pop())
}

async fn copy_values(values: &[LiveValue], run: &mut RunBuilder<'_>) -> Result<Option<TableMeta>> {
    let (executor, progress) = (Rc::clone(&run.target.executor), run.target.progress);
    let mut upcoming = values.iter().map(|value| value.table.prepare_block(value.number));
    upcoming.by_ref().take(READS_AHEAD).for_each(drop);
    let mut previous = None;
    for value @ LiveValue { table, number, .. } in values {
        upcoming.next();
        let (handle, version @ (keyspace, key, _)) = (table.block_handle(*number)?, value.version());
        let is_first = previous.replace((keyspace, key)) != Some((keyspace, key));
        let mut copy;
        let block = if handle.len as usize >= IN_PLACE_LEN_MIN {
            Some(read_without_blocking(&*executor, |on_miss| table.read_block(handle, *number, on_miss)).await?)
        } else {
            copy = read_without_blocking(&*executor, |on_miss| table.copy_block(handle, *number, on_miss)).await?;
            if is_compressed(&copy) && table.decryptor.is_none() {
                table.check_crc(&copy, handle, *number).map_err(|error| table.record_damage(*number, error))?;
                run.value_table()?.add_compressed(version, is_first, Arc::make_mut(&mut copy)).await?;
                None
            } else {
                Some(table.verify_stored(&copy, handle, *number)?)
            }
        };
        if let Some(block) = block.as_ref().map(|block| block.block()) {
            let entry = block.entry(0).ok_or_else(|| table.damaged(handle.at, block.entries().entry_damage(0)))?;
            run.value_table()?.add(&entry, is_first).await?;
        }
        yield_or_sleep(&*executor, progress).await;
        progress.map_or(Ok(()), Progress::check_cancelled)?;
    }
    run.finish_table().await?;
    Ok(run.take_value_tables().pop())
}

/// Picks neighbours among value tables of these sizes that together stay within `bytes_max`. None
/// is larger than the others together, so a value is merged only a logarithmic number of times.
pub fn pick_small_tables(sizes: &[u64], bytes_max: u64) -> Option<Range<usize>> {
    (0..sizes.len()).find_map(|start| {
        let (mut total, mut largest, mut end) = (0, 0, None);
        for (at, size) in sizes.iter().enumerate().skip(start) {
            total = size.saturating_add(total);
            largest = largest.max(*size);
            if total > bytes_max {
                break;
            }
            end = if at >= start + 2 && largest <= total / 2 { Some(at + 1) } else { end };
        }
        Some(start..end?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_tables_are_merged_with_logarithmic_write_amplification() {
        let (mut sizes, mut written) = (Vec::new(), 0);
        for flushed in [1; 10_000] {
            sizes.push(flushed);
            while let Some(small) = pick_small_tables(&sizes, 1000) {
                let merged: u64 = sizes[small.clone()].iter().sum();
                sizes.splice(small, [merged]);
                written += merged;
            }
        }
        assert!(sizes.len() <= 40 && written <= 8 * 10_000, "{sizes:?}, {written}");
    }
}
