//! Estimates by sampling how much of a shard's SSTables and active memtable is garbage (space
//! amplification).

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::now::Now;
use corering_format::block::{EntryRef, Op};
use corering_format::page::{PAGES, generation_of, parse_page_key};

use super::Lookup;
use super::file::{Passer, Table};
use super::read_state::ReadState;
use super::table_set::Run;

/// Entries sampled per run, evenly spread over its bytes.
const SAMPLES: u64 = 48;
/// Slots sampled in a memtable's hash index, many of which are empty.
const MEMORY_SAMPLES: usize = 512;

/// The sampled estimate for a shard's tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Worth {
    pub bytes: u64,
    /// Approximate bytes that a full compaction would free: overwritten, deleted or expired values,
    /// and tombstones.
    pub hidden: u64,
}

/// Estimates the garbage in the tables. Reads some blocks, so it may wait for the disk.
pub fn worth_of(state: &Arc<ReadState>, snapshots: &[CommitTs], now: &Now) -> Result<Worth> {
    let mut worth = Worth::default();
    for run in state.tables.runs() {
        let bytes = run.bytes();
        let mut hidden = 0;
        for sample in 0..SAMPLES {
            hidden += u64::from(is_hidden(run, (2 * sample + 1) * bytes / (2 * SAMPLES), state, snapshots, now)?);
        }
        worth.bytes += bytes;
        worth.hidden += bytes / SAMPLES * hidden;
    }
    Ok(worth)
}

/// Estimates the bytes of live keys and values in the active memtable. It may also wait for the
/// disk.
pub fn seen_in_memory(state: &ReadState, now: &Now) -> u64 {
    let places = state.active.place_count();
    let step = places.div_ceil(MEMORY_SAMPLES).max(1);
    let entries = (0..places).step_by(step).filter_map(|place| state.active.newest_at(place));
    let seen = entries.filter(|entry| !is_entry_hidden(entry, state, &[], now));
    seen.map(|entry| (entry.key.len() + entry.op.value_len()) as u64).sum::<u64>() * step as u64
}

/// Whether the entry near byte `at` of the run is garbage. Unreadable data does not count as
/// garbage.
fn is_hidden(run: &Run, mut at: u64, state: &ReadState, snapshots: &[CommitTs], now: &Now) -> Result<bool> {
    for table in run.tables() {
        let bytes = table.meta().bytes;
        if at >= bytes {
            at -= bytes;
            continue;
        }
        return is_hidden_in(table, at, state, snapshots, now);
    }
    Ok(false)
}

fn is_hidden_in(table: &Table, at: u64, state: &ReadState, snapshots: &[CommitTs], now: &Now) -> Result<bool> {
    if table.is_gap() {
        return Ok(false);
    }
    let number = (at as u128 * table.block_count() as u128 / u128::from(table.meta().bytes)) as usize;
    let Ok(block) = table.block_in_passing(table.place(number)?, number, Passer::Background) else { return Ok(false) };
    let block = block.block();
    Ok(block.entry(block.count() / 2).is_some_and(|entry| is_entry_hidden(&entry, state, snapshots, now)))
}

fn is_entry_hidden(entry: &EntryRef<'_>, state: &ReadState, snapshots: &[CommitTs], now: &Now) -> bool {
    let is_gone = match entry.op {
        Op::Delete => true,
        Op::Put { expiry, .. } => now.is_past(expiry, entry.ts),
    };
    // An unreadable key counts as live.
    is_gone || !snapshots.iter().chain([&CommitTs::MAX]).any(|at| is_seen(entry, *at, state, now).unwrap_or(true))
}

fn is_seen(entry: &EntryRef<'_>, at: CommitTs, state: &ReadState, now: &Now) -> Result<bool> {
    if state.get(entry.keyspace, entry.key, at)?.version() != Some(entry.ts) {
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
