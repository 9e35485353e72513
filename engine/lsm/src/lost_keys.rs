//! Decides when all keys of a damaged block have been written or deleted again, so that its gap
//! table can be dropped.
//!
//! Guards: a gap is dropped only when newer keys account for both the number of lost keys and their
//! bits in the damaged table's filter. Does not: drop a gap that an earlier version wrote, because
//! that records neither.

use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::lost_keys::LostKeys;
use corering_runtime::Executor;

use super::file::Table;
use super::gap::{Gap, gap_runs};
use super::source::Source;
use super::table_set::Run;

/// Keys read between two yields.
pub(super) const YIELD_KEYS: u64 = 256;

/// The lost keys that a gap table records, or that a damaged table lacks. A damaged table is read
/// completely.
pub(super) async fn lost_keys_of(executor: &dyn Executor, table: &Arc<Table>) -> Result<Option<LostKeys>> {
    let filter = table.intact_filter()?;
    if table.is_gap() {
        return Ok(table.recorded_lost_keys());
    }
    let mut lost = LostKeys { count: table.meta().keys, bits: filter.groups().to_vec() };
    let mut cursor = Source::Run(Run::new(vec![Arc::clone(table)])).cursor()?;
    cursor.skip_damaged_blocks();
    cursor.seek(Keyspace(0), &[])?;
    let mut read = 0_u64;
    while let Some((keyspace, key)) = cursor.key() {
        // Old versions of the last key of a damaged block may follow in the next block.
        if !cursor.gaps().last().is_some_and(|gap| gap.lost_newest_of(keyspace, key)) {
            lost.remove(Table::hash(keyspace, key));
        }
        cursor.next_key()?;
        read += 1;
        if read.is_multiple_of(YIELD_KEYS) {
            executor.yield_now().await;
        }
    }
    Ok(Some(lost))
}

/// The gap tables of a compaction, by whether they are still needed.
pub struct GapRuns {
    pub open: Vec<Run>,
    pub closed: Vec<Run>,
}

/// Splits the gaps of a bottommost compaction that wrote `run` into open and closed. Versions after
/// `oldest_snapshot` do not count, because that snapshot would still reach the gap.
pub async fn close_gaps(
    executor: &dyn Executor,
    run: &Run,
    gaps: Vec<Run>,
    oldest_snapshot: CommitTs,
) -> Result<GapRuns> {
    if gaps.is_empty() || run.tables().is_empty() {
        return Ok(GapRuns { open: gaps, closed: Vec::new() });
    }
    let mut left: Vec<Arc<Table>> = gaps.iter().flat_map(Run::tables).cloned().collect();
    let (mut open, mut closed) = (Vec::new(), Vec::new());
    while let Some(first) = left.first().cloned() {
        // The gaps of one damaged table share its filter and its record of lost keys.
        let group: Vec<_> = left.extract_if(.., |table| table.filter() == first.filter()).collect();
        let is_closed = is_rewritten(executor, run, &group, oldest_snapshot).await?;
        if is_closed { &mut closed } else { &mut open }.extend(group);
    }
    Ok(GapRuns { open: gap_runs(open), closed: gap_runs(closed) })
}

async fn is_rewritten(executor: &dyn Executor, run: &Run, group: &[Arc<Table>], up_to: CommitTs) -> Result<bool> {
    let mut lost = LostKeys { count: 0, bits: Vec::new() };
    for table in group {
        let Some(recorded) = table.recorded_lost_keys() else { return Ok(false) };
        lost.count = lost.count.max(recorded.count);
        lost.bits.resize(recorded.bits.len(), 0);
        lost.bits.iter_mut().zip(recorded.bits).for_each(|(bits, more)| *bits |= more);
        executor.yield_now().await;
    }
    let mut cursor = Source::Run(run.clone()).cursor()?;
    let mut read = 0_u64;
    for table in group {
        let Some(gap) = Gap::from_block(table, 0)? else { return Ok(false) };
        cursor.seek(gap.lower.0, &gap.lower.1)?;
        // The compaction has dropped older versions of the keys that the gap covers, so these are
        // newer.
        while let Some(entry) =
            cursor.entry().filter(|entry| (entry.keyspace, entry.key) <= (gap.upper.0, &gap.upper.1[..]))
        {
            // A truncated bound also covers intact keys of the damaged table.
            let is_rewrite = gap.lower.1.len() < corering_format::manifest::BOUND_LEN_MAX || entry.ts > gap.newest;
            if is_rewrite && entry.ts <= up_to && gap.covers(entry.keyspace, entry.key) {
                lost.remove(Table::hash(entry.keyspace, entry.key));
            }
            cursor.next_key()?;
            read += 1;
            if read.is_multiple_of(YIELD_KEYS) {
                executor.yield_now().await;
            }
        }
    }
    Ok(lost.is_empty())
}
