//! Estimates by sampling how much of a shard's SSTables and active memtable is garbage (space
//! amplification).

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_format::block::{EntryRef, Op};
use corering_format::page::{PAGES, generation_of, parse_page_key};

use super::Lookup;
use super::file::{ReadPurpose, Table};
use super::read_state::ReadState;
use super::table_set::Run;
use super::value_gc::survey_values;

/// Entries sampled per run, evenly spread over its bytes.
const SAMPLES: u64 = 48;
/// Slots sampled in a memtable's hash index, many of which are empty.
const MEMORY_SAMPLES: usize = 512;

/// The sampled estimate for a shard's tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GarbageEstimate {
    pub bytes: u64,
    /// Approximate bytes that a full compaction would free: overwritten, deleted or expired values,
    /// and tombstones.
    pub garbage: u64,
}

/// Estimates the garbage in the tables. Reads some blocks, so it may wait for the disk.
pub fn estimate_garbage(state: &Arc<ReadState>, snapshots: &[CommitTs], now: &Now) -> Result<GarbageEstimate> {
    let mut estimate = GarbageEstimate::default();
    for run in state.tables.runs() {
        let bytes = run.bytes();
        let mut garbage = 0;
        for sample in 0..SAMPLES {
            garbage += u64::from(is_garbage_at(run, (2 * sample + 1) * bytes / (2 * SAMPLES), state, snapshots, now)?);
        }
        estimate.bytes += bytes;
        estimate.garbage += bytes / SAMPLES * garbage;
    }
    let values = survey_values(state, snapshots, now);
    estimate.bytes += values.bytes;
    estimate.garbage += values.unreferenced + values.obsolete + values.obsolete_in_memory;
    Ok(estimate)
}

/// Estimates the bytes of live keys and values in the active memtable. It may also wait for the
/// disk.
pub fn estimate_live_memtable_bytes(state: &ReadState, now: &Now) -> u64 {
    let slots = state.active.slot_count();
    let step = slots.div_ceil(MEMORY_SAMPLES).max(1);
    let entries = (0..slots).step_by(step).filter_map(|slot| state.active.newest_at(slot));
    let live = entries.filter(|entry| !is_garbage(entry, state, &[], now));
    live.map(|entry| (entry.key.len() + entry.op.value_len()) as u64).sum::<u64>() * step as u64
}

/// Whether the entry near byte `at` of the run is garbage. Unreadable data does not count as
/// garbage.
fn is_garbage_at(run: &Run, mut at: u64, state: &ReadState, snapshots: &[CommitTs], now: &Now) -> Result<bool> {
    for table in run.tables() {
        let bytes = table.meta().bytes;
        if at >= bytes {
            at -= bytes;
            continue;
        }
        return is_garbage_in_table(table, at, state, snapshots, now);
    }
    Ok(false)
}

fn is_garbage_in_table(table: &Table, at: u64, state: &ReadState, snapshots: &[CommitTs], now: &Now) -> Result<bool> {
    if table.is_gap() {
        return Ok(false);
    }
    let number = (at as u128 * table.block_count() as u128 / u128::from(table.meta().bytes)) as usize;
    let Ok(block) = table.block_for_iteration(table.block_handle(number)?, number, ReadPurpose::Background) else {
        return Ok(false);
    };
    let block = block.block();
    Ok(block.entry(block.count() / 2).is_some_and(|entry| is_garbage(&entry, state, snapshots, now)))
}

fn is_garbage(entry: &EntryRef<'_>, state: &ReadState, snapshots: &[CommitTs], now: &Now) -> bool {
    let is_gone = match entry.op {
        Op::Delete => true,
        Op::Put { expiry, .. } => now.is_past(expiry, entry.ts),
    };
    // An unreadable key counts as live.
    is_gone && !crate::compaction::marks_conflict(entry.keyspace, entry.ts, snapshots)
        || !snapshots.iter().chain([&CommitTs::MAX]).any(|at| is_visible(entry, *at, state, now).unwrap_or(true))
}

fn is_visible(entry: &EntryRef<'_>, at: CommitTs, state: &ReadState, now: &Now) -> Result<bool> {
    if state.version(entry.keyspace, entry.key, at)? != Some(entry.ts) {
        return Ok(false);
    }
    // Pages are never deleted individually, so a page is live only while its collection is.
    match parse_page_key(entry.key).filter(|_| entry.keyspace == PAGES) {
        Some((keyspace, name, generation)) => {
            let found = value_of(state, keyspace, name, at, now)?;
            Ok(found.and_then(generation_of) == Some(generation))
        }
        None => Ok(true),
    }
}

fn value_of<'a>(
    state: &'a ReadState,
    keyspace: Keyspace,
    key: &[u8],
    at: CommitTs,
    now: &Now,
) -> Result<Option<&'a [u8]>> {
    Ok(match state.get(keyspace, key, at)? {
        Lookup::Found(value) if !now.is_past(value.expiry, value.version) => Some(value.bytes),
        Lookup::Found(_) | Lookup::Deleted { .. } | Lookup::Missing => None,
    })
}
