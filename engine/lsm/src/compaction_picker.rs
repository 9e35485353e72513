//! Chooses the sorted runs that a compaction merges (size-tiered).

use std::ops::Range;

use super::source::Source;
use super::table_set::{Run, TableSet};

/// Compaction triggers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompactionLimits {
    /// Maximum number of sorted runs. Each run costs every lookup of an absent key one bloom filter
    /// probe.
    pub runs_max: usize,
    /// Minimum size of a run, as a multiple of all newer runs together.
    pub ratio_min: u64,
}

impl Default for CompactionLimits {
    fn default() -> CompactionLimits {
        CompactionLimits { runs_max: 6, ratio_min: 0 }
    }
}

impl CompactionLimits {
    /// For scan workloads: a scan seeks in every run and skips the versions there that newer runs
    /// replaced. Write amplification is 9 instead of 7 over 2000 flushes. Over 50 flushes in a
    /// database of four memtables it is 3 instead of 1.6, with half as many runs.
    pub const SCANNED: CompactionLimits = CompactionLimits { runs_max: 6, ratio_min: 2 };

    /// For heavy writes: fewer and larger compactions.
    pub const WRITE_BURST: CompactionLimits = CompactionLimits { runs_max: 13, ratio_min: 0 };

    /// Full compaction: all runs are compacted, and a single run is rewritten.
    pub const FULL: CompactionLimits = CompactionLimits { runs_max: 0, ratio_min: 0 };

    /// Like [`CompactionLimits::FULL`], to free space: the work may be split into parts, and value
    /// tables may keep some garbage.
    pub const RECLAIMING: CompactionLimits = CompactionLimits { runs_max: 0, ratio_min: 1 };
}

/// Adjacent runs to compact into one.
#[derive(Clone)]
pub struct CompactionJob {
    /// Newest first; see [`TableSet::with_compacted`].
    pub runs: Vec<Run>,
    /// The job includes the oldest run; see [`Retention::bottommost`](super::compaction::Retention::bottommost).
    pub bottommost: bool,
    pub bytes: u64,
}

impl CompactionJob {
    pub fn sources(&self) -> Vec<Source> {
        self.runs.iter().cloned().map(Source::Run).collect()
    }

    /// Whether no two tables overlap, as with ascending keys, so that they can form one run as they
    /// are. Tables below `table_bytes_min` on average are rewritten instead, or they would pile up.
    pub fn is_concatenation(&self, table_bytes_min: u64) -> bool {
        let run = Run::concatenate(&self.runs);
        let tables = run.tables();
        self.runs.len() > 1
            && self.bytes / tables.len() as u64 >= table_bytes_min
            && tables.iter().all(|table| !table.is_gap() && table.meta().ring_version == tables[0].meta().ring_version)
            && tables.array_windows().all(|[left, right]| left.meta().upper < right.meta().lower)
    }
}

/// Picks the newest runs for compaction if the limits are exceeded (size-tiered). Small, new runs
/// are compacted often, and large, old ones rarely.
pub fn pick_compaction(tables: &TableSet, limits: CompactionLimits) -> Option<CompactionJob> {
    let runs = tables.runs();
    let groups = group_with_gaps(runs);
    let sizes: Vec<u64> = groups.iter().map(|group| runs[group.clone()].iter().map(Run::bytes).sum()).collect();
    let chosen = pick_sizes(&sizes, limits)?;
    let span = groups[chosen.start].start..groups[chosen.end - 1].end;
    Some(CompactionJob {
        runs: runs[span.clone()].to_vec(),
        bottommost: span.end == runs.len(),
        bytes: sizes[chosen].iter().sum(),
    })
}

/// The number of runs that count towards [`CompactionLimits`].
pub fn count_runs(tables: &TableSet) -> usize {
    group_with_gaps(tables.runs()).len()
}

/// Groups each run with the gap runs that follow it. A compaction outputs as many gap runs as it
/// reads, so counting them could trigger compactions endlessly.
fn group_with_gaps(runs: &[Run]) -> Vec<Range<usize>> {
    let mut groups: Vec<Range<usize>> = Vec::new();
    for (at, run) in runs.iter().enumerate() {
        match groups.last_mut() {
            Some(group) if run.is_gap() || runs[group.clone()].iter().all(Run::is_gap) => group.end = at + 1,
            _ => groups.push(at..at + 1),
        }
    }
    groups
}

/// Chosen by experiment: with six runs and ratios of 1, 2 and 4, write amplification over 2000
/// flushes is 13, 7 and 9.
const OLDER_RATIO: u128 = 2;

/// The rule of `pick_compaction`, applied to run sizes in bytes.
pub(super) fn pick_sizes(sizes: &[u64], limits: CompactionLimits) -> Option<Range<usize>> {
    match limits.runs_max {
        0 => (!sizes.is_empty()).then_some(0..sizes.len()),
        many if sizes.len() > many => pick_by_run_count(sizes),
        _ => pick_by_size_ratio(sizes, limits.ratio_min),
    }
}

/// Picks up to the last run that is too small relative to all newer runs.
fn pick_by_size_ratio(sizes: &[u64], ratio_min: u64) -> Option<Range<usize>> {
    let (mut newer, mut end) = (0, 0);
    for (i, run) in sizes.iter().enumerate() {
        if u128::from(*run) < newer * u128::from(ratio_min) {
            end = i + 1;
        }
        newer += u128::from(*run);
    }
    (end > 0).then_some(0..end)
}

/// Picks the runs before the first that is at least twice as large as all newer runs together.
fn pick_by_run_count(sizes: &[u64]) -> Option<Range<usize>> {
    let mut bytes = u128::from(sizes[0]);
    for (i, run) in sizes.iter().enumerate().skip(1) {
        if i >= 2 && u128::from(*run) >= bytes * OLDER_RATIO {
            return Some(0..i);
        }
        bytes += u128::from(*run);
    }
    Some(0..sizes.len())
}
