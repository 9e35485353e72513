//! Flush and compaction: writes memtables and SSTables as one new sorted run. Resharding also uses
//! it to move keys.
//!
//! Guards: a reader at any of the given snapshots, or at the latest commit, finds the same data in
//! the new run as in its sources. Invisible data is dropped: versions between snapshots and, in the
//! bottommost run, tombstones and expired values.
//! An error removes the files written so far. After a crash, the shard removes files that no
//! manifest lists.

use std::cell::Cell;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::now::Now;
use corering_base::options::Compression;
use corering_format::block::{EntryRef, Op};
use corering_format::manifest::TableMeta;
use corering_runtime::{Executor, Fs};

use super::file::{TableIdentity, file_name};
use super::gap::{Gap, united};
use super::memtable::Memtable;
use super::merge::{Direction, Picker, Placed};
use super::sorted::SortStep;
use super::source::{Cursor, Source, heard};
use super::table_set::{Run, TableSet};
use super::writer::TableWriter;

/// Target SSTable size. A table ends with the first key at which it reaches this size.
pub const TABLE_BYTES: u64 = 64 << 20;
/// Versions processed between two yields.
const YIELD_VERSIONS: u32 = 128;
/// Bytes of values written between two yields.
const YIELD_BYTES: usize = 64 << 10;

/// The directory, identity and settings of the run to write.
pub struct RunTarget<'a> {
    pub executor: Rc<dyn Executor>,
    pub fs: &'a dyn Fs,
    /// The shard's directory. The caller syncs it afterwards.
    pub dir: &'a Path,
    pub db_id: u64,
    pub shard: ShardId,
    pub ring_version: u64,
    /// Allocates an unused file number.
    pub next_file: &'a mut dyn FnMut() -> u64,
    /// See [`TABLE_BYTES`].
    pub table_bytes: u64,
    pub compression: Compression,
    /// Receives progress reports, if set.
    pub progress: Option<&'a Progress<'a>>,
    pub extent: Extent,
}

/// How much of the sources is written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Extent {
    Whole,
    /// One table, starting after the given key or at the first key. Expired values become
    /// tombstones, because they must shadow the versions that remain in the sources.
    Part(Option<(Keyspace, Vec<u8>)>),
}

/// The output of [`write_run`].
#[derive(Default, Debug)]
pub struct Written {
    pub tables: Vec<TableMeta>,
    /// Key ranges that could not be read. Their versions from newer sources were written; those
    /// from older sources were not.
    pub gaps: Vec<Gap>,
    /// The last key processed, if the output stopped before the end of the sources.
    pub up_to: Option<(Keyspace, Vec<u8>)>,
}

/// The progress of a flush or compaction, weighted by the cost of each phase.
pub struct Progress<'a> {
    whole: u64,
    done: Cell<u64>,
    tell: &'a Tell<'a>,
}

/// Receives the progress between two steps, and returns how long the job should sleep.
pub type Tell<'a> = dyn Fn(u32) -> Duration + 'a;

impl<'a> Progress<'a> {
    /// The value that the callback receives at the end, when only the manifest update remains.
    pub const WHOLE: u32 = 256;
    /// Cost per key of each of the two sort passes, and of writing.
    const SORT: u64 = 1;
    const WRITE: u64 = 2;
    /// Reading back counts as `1 / READ_BACK` of the total.
    const READ_BACK: u64 = 8;

    /// Progress of a flush.
    pub fn of_memtables(memtables: &[Arc<Memtable>], tell: &'a Tell<'a>) -> Progress<'a> {
        let work = |table: &Arc<Memtable>| {
            let to_sort = if table.is_unsorted() { 2 * Self::SORT * table.keys() } else { 0 };
            to_sort + Self::WRITE * table.keys()
        };
        Progress::of_work(memtables.iter().map(work).sum(), tell)
    }

    /// Progress of a compaction.
    pub fn of_runs(runs: &[Run], tell: &'a Tell<'a>) -> Progress<'a> {
        let keys: u64 = runs.iter().flat_map(Run::tables).map(|table| table.meta().keys).sum();
        Progress::of_work(Self::WRITE * keys, tell)
    }

    /// `work` excludes reading back.
    fn of_work(work: u64, tell: &'a Tell<'a>) -> Progress<'a> {
        let whole = (work + work / (Self::READ_BACK - 1)).max(1);
        Progress { whole, done: Cell::new(0), tell }
    }

    /// Records that `keys` more keys passed through one sort pass.
    fn sorted(&self, keys: u64) {
        self.advance(keys * Self::SORT);
    }

    fn wrote(&self, keys: u64) {
        self.advance(keys * Self::WRITE);
    }

    /// Records that `bytes` more of `total_bytes` were read back.
    pub fn read_back(&self, bytes: u64, of: u64) {
        self.advance(self.whole / Self::READ_BACK * bytes.min(of) / of.max(1));
    }

    fn advance(&self, work: u64) {
        self.done.set((self.done.get() + work).min(self.whole));
    }

    fn rest(&self) -> Duration {
        let parts = self.done.get() * u64::from(Self::WHOLE) / self.whole;
        (self.tell)(u32::try_from(parts).unwrap_or(Self::WHOLE))
    }
}

/// Yields between two steps, or sleeps for as long as the progress callback requests.
pub async fn let_others_run(executor: &dyn Executor, progress: Option<&Progress<'_>>) {
    let rest = progress.map_or(Duration::ZERO, Progress::rest);
    if rest.is_zero() { executor.yield_now().await } else { executor.sleep(rest).await }
}

/// A compaction filter: returns whether to keep a key.
pub type Keep<'a> = dyn Fn(Keyspace, &[u8]) -> bool + 'a;

/// Rules for which versions to keep.
pub struct Retention<'a> {
    /// Live snapshots, ascending.
    pub snapshots: &'a [CommitTs],
    /// No run older than the sources has any of their keys, so tombstones and expired values can be
    /// dropped.
    pub bottom: bool,
    pub now: Now,
    /// Keys for which this returns false are dropped.
    pub keep: Option<&'a Keep<'a>>,
}

impl Retention<'_> {
    /// Whether every snapshot sees this commit, so that the versions it replaced are invisible.
    fn all_see(&self, commit: CommitTs) -> bool {
        self.snapshots.first().is_none_or(|oldest| commit <= *oldest)
    }

    /// Whether the entry is a tombstone or an expired value.
    fn is_nothing(&self, entry: &EntryRef<'_>) -> bool {
        match entry.op {
            Op::Delete => true,
            Op::Put { expiry, .. } => self.now.is_past(expiry, entry.ts),
        }
    }
}

/// Merges the sources (newest first) into a sorted run. The output is empty if no version is kept.
pub async fn write_run(sources: &[Source], mut target: RunTarget<'_>, retention: &Retention<'_>) -> Result<Written> {
    let mut ids = Vec::new();
    let written = write_tables(sources, &mut target, retention, &mut ids).await;
    if written.is_err() {
        for id in ids {
            // Best effort: the first error is returned, and the next open removes any leftovers.
            let _ = target.fs.remove_file(&target.dir.join(file_name(id)));
        }
    }
    written
}

async fn write_tables(
    sources: &[Source],
    target: &mut RunTarget<'_>,
    retention: &Retention<'_>,
    ids: &mut Vec<u64>,
) -> Result<Written> {
    let progress = target.progress;
    let mut pause = Pause { executor: Rc::clone(&target.executor), progress, keys: 0, versions: 0, bytes: 0 };
    let mut cursors = sources.iter().map(Source::cursor).collect::<Result<Vec<Cursor>>>()?;
    for source in sources {
        if let Source::Memtable(table) = source {
            sort_in_steps(table, &*pause.executor, progress).await;
        }
    }
    let (is_part, behind) = match &target.extent {
        Extent::Whole => (false, None),
        Extent::Part(behind) => (true, behind.clone()),
    };
    for cursor in &mut cursors {
        cursor.pass_damage();
        start_behind(cursor, behind.as_ref())?;
    }
    let mut has_gaps = cursors.iter().any(|cursor| !cursor.gaps().is_empty());
    let mut picker = Picker::new(Direction::Forward, &cursors);
    let mut versions = Versions::default();
    let mut done = Written::default();
    let mut writer: Option<TableWriter> = None;
    while let Some(place) = picker.choose(&cursors) {
        pause.keys += picker.tied().len() as u64;
        let is_newest = |i: usize| cursors[i].place().is_none_or(|other| other.ts <= place.ts);
        let is_wanted = retention.keep.is_none_or(|keep| keep(place.keyspace, place.key()));
        let mut written = 0;
        if is_wanted && !has_gaps && retention.all_see(place.ts) && picker.tied().all(is_newest) {
            // No other version is visible.
            let mut entry = place.entry();
            let is_nothing = retention.is_nothing(&entry);
            if !(retention.bottom && is_nothing) {
                if is_part && is_nothing {
                    entry.op = Op::Delete;
                }
                written = entry.encoded_len();
                opened(&mut writer, target, ids)?.add(&entry, true).await?;
            }
        } else if is_wanted {
            versions.begin(place.keyspace, place.key());
            let among = if has_gaps { heard(&cursors, place.keyspace, place.key()) } else { None };
            let tied = || picker.tied().filter(|i| among.is_none_or(|among| *i < among));
            versions.survey(&mut cursors, tied(), retention, &mut pause).await?;
            // A reader that finds nothing here would reach the gap.
            let hides = among.is_some() || versions.is_cut;
            versions.choose(retention, retention.bottom && !hides);
            versions.rewind(&mut cursors, tied())?;
            for (at, version) in versions.found.iter().enumerate() {
                cursors[version.cursor].settle(version.ts)?;
                let mut entry = cursors[version.cursor].entry().expect("the cursor was at this version before");
                if is_part && version.is_nothing {
                    entry.op = Op::Delete;
                }
                opened(&mut writer, target, ids)?.add(&entry, at == 0).await?;
                if pause.is_due(entry.encoded_len()) {
                    pause.take().await;
                }
            }
        }
        if pause.is_due(written) {
            pause.take().await;
        }
        let is_full = writer.as_ref().is_some_and(|writer| writer.has_reached(target.table_bytes, TABLE_BYTES));
        if is_full && is_part {
            done.up_to =
                picker.tied().next().and_then(|i| cursors[i].key()).map(|(keyspace, key)| (keyspace, key.to_vec()));
        }
        for i in picker.tied() {
            cursors[i].next_key()?;
            has_gaps |= !cursors[i].gaps().is_empty();
        }
        if is_full && let Some(full) = writer.take() {
            done.tables.push(full.finish().await?);
        }
        if done.up_to.is_some() {
            break;
        }
    }
    if let Some(last) = writer {
        done.tables.push(last.finish().await?);
    }
    if has_gaps {
        let gaps = cursors.iter().flat_map(|cursor| cursor.gaps().iter().cloned());
        let part = |gap: Gap| {
            let gap = match &behind {
                Some((keyspace, key)) => gap.behind(*keyspace, key)?,
                None => gap,
            };
            match &done.up_to {
                Some((keyspace, key)) => gap.up_to(*keyspace, key),
                None => Some(gap),
            }
        };
        done.gaps = united(gaps.filter_map(part).collect());
    }
    Ok(done)
}

/// Seeks to the first key after `after`, or to the first key of all.
fn start_behind(cursor: &mut Cursor, behind: Option<&(Keyspace, Vec<u8>)>) -> Result<()> {
    let Some((keyspace, key)) = behind else { return cursor.seek(Keyspace(0), &[]) };
    cursor.seek(*keyspace, key)?;
    if cursor.key() == Some((*keyspace, key)) {
        cursor.next_key()?;
    }
    Ok(())
}

/// Returns the current table writer, creating one if needed.
fn opened<'w>(
    writer: &'w mut Option<TableWriter>,
    target: &mut RunTarget<'_>,
    ids: &mut Vec<u64>,
) -> Result<&'w mut TableWriter> {
    match writer {
        Some(writer) => Ok(writer),
        None => Ok(writer.insert(create(target, ids)?)),
    }
}

fn create(target: &mut RunTarget<'_>, ids: &mut Vec<u64>) -> Result<TableWriter> {
    let id = (target.next_file)();
    let identity = TableIdentity { db_id: target.db_id, shard: target.shard, id };
    let executor = Rc::clone(&target.executor);
    let writer =
        TableWriter::create(executor, target.fs, target.dir, identity, target.ring_version, target.compression)?;
    ids.push(id);
    Ok(writer)
}

/// Poll interval while a reader finishes sorting a memtable.
const LOOK: Duration = Duration::from_millis(1);

/// Sorts a sealed memtable incrementally. The first ordered read would otherwise sort it in one
/// step.
async fn sort_in_steps(table: &Memtable, executor: &dyn Executor, progress: Option<&Progress<'_>>) {
    let sorted = |keys| progress.into_iter().for_each(|progress| progress.sorted(keys));
    let mut left = if table.is_unsorted() { 2 * table.keys() } else { 0 };
    loop {
        match table.sort_step() {
            SortStep::Did(keys) => {
                left -= keys as u64;
                sorted(keys as u64);
                let_others_run(executor, progress).await;
            }
            SortStep::Taken => executor.sleep(LOOK).await,
            SortStep::Done => break,
        }
    }
    // Account for the keys that a reader sorted.
    sorted(left);
}

/// Yields to other tasks after a fixed amount of work.
struct Pause<'a> {
    executor: Rc<dyn Executor>,
    progress: Option<&'a Progress<'a>>,
    /// Source keys processed since the last yield.
    keys: u64,
    versions: u32,
    bytes: usize,
}

impl Pause<'_> {
    /// Counts one processed version and its `written` bytes. Returns whether it is time to yield.
    #[inline]
    fn is_due(&mut self, written: usize) -> bool {
        self.versions += 1;
        self.bytes += written;
        self.versions >= YIELD_VERSIONS || self.bytes >= YIELD_BYTES
    }

    async fn take(&mut self) {
        if let Some(progress) = self.progress {
            progress.wrote(std::mem::take(&mut self.keys));
        }
        self.versions = 0;
        self.bytes = 0;
        let_others_run(&*self.executor, self.progress).await;
    }
}

/// A version of the current key.
struct FoundVersion {
    ts: CommitTs,
    cursor: usize,
    /// See [`Retention::is_dead`].
    is_nothing: bool,
}

/// The versions of one key.
#[derive(Default)]
struct Versions {
    keyspace: Keyspace,
    key: Vec<u8>,
    /// Newest first.
    found: Vec<FoundVersion>,
    /// The cursors are no longer at the key's newest versions.
    moved: bool,
    /// Older versions were in a damaged block.
    is_cut: bool,
}

impl Versions {
    fn begin(&mut self, keyspace: Keyspace, key: &[u8]) {
        self.keyspace = keyspace;
        self.key.clear();
        self.key.extend_from_slice(key);
        self.found.clear();
        self.moved = false;
        self.is_cut = false;
    }

    /// Collects all versions of the key that may be visible. The `tied` cursors are at its newest
    /// versions.
    async fn survey(
        &mut self,
        cursors: &mut [Cursor],
        tied: impl Iterator<Item = usize>,
        retention: &Retention<'_>,
        pause: &mut Pause<'_>,
    ) -> Result<()> {
        for i in tied {
            while let Some(entry) = cursors[i].entry() {
                self.found.push(FoundVersion { ts: entry.ts, cursor: i, is_nothing: retention.is_nothing(&entry) });
                // Stop early: older versions are elsewhere in memory, and returning from them to
                // the key costs a full seek.
                if retention.all_see(entry.ts) || !cursors[i].older()? {
                    break;
                }
                self.moved = true;
                if pause.is_due(0) {
                    pause.take().await;
                }
            }
            self.is_cut = cursors[i].gaps().iter().any(|gap| !gap.has_newest && gap.covers(self.keyspace, &self.key));
            if self.is_cut {
                // Versions from older sources must not stand in for the lost ones.
                break;
            }
        }
        // The sort is stable: for equal commits, the version from the newer source, or the first
        // within a source, wins.
        self.found.sort_by_key(|version| std::cmp::Reverse(version.ts));
        self.found.dedup_by_key(|version| version.ts);
        Ok(())
    }

    /// Drops the versions that need not be kept.
    fn choose(&mut self, retention: &Retention<'_>, bottom: bool) {
        let mut newer: Option<CommitTs> = None;
        self.found.retain(|version| {
            // A snapshot sees this version if it is at or after it, and before the next newer one.
            let first = retention.snapshots.partition_point(|at| *at < version.ts);
            let seen = retention.snapshots.get(first).is_some_and(|at| newer.is_some_and(|newer| *at < newer));
            let keep = newer.is_none() || seen;
            newer = Some(version.ts);
            keep
        });
        while bottom && self.found.last().is_some_and(|version| version.is_nothing) {
            self.found.pop();
        }
    }

    fn rewind(&self, cursors: &mut [Cursor], tied: impl Iterator<Item = usize>) -> Result<()> {
        if self.moved && !self.found.is_empty() {
            for i in tied {
                cursors[i].seek(self.keyspace, &self.key)?;
            }
        }
        Ok(())
    }
}

/// Compaction triggers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of sorted runs. Each run costs every lookup of an absent key one bloom filter
    /// probe.
    pub runs_max: usize,
    /// Minimum size of a run, as a multiple of all newer runs together.
    pub ratio_min: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { runs_max: 6, ratio_min: 0 }
    }
}

impl Limits {
    /// For scan workloads: a scan seeks in every run and skips the versions there that newer runs
    /// replaced. Write amplification is 9 instead of 7 over 2000 flushes. Over 50 flushes in a
    /// database of four memtables it is 3 instead of 1.6, with half as many runs.
    pub const SCANNED: Limits = Limits { runs_max: 6, ratio_min: 2 };

    /// Full compaction: all runs are compacted, and a single run is rewritten.
    pub const WHOLE: Limits = Limits { runs_max: 0, ratio_min: 0 };
}

/// Adjacent runs to compact into one.
#[derive(Clone)]
pub struct Job {
    /// Newest first; see [`TableSet::with_compacted`].
    pub runs: Vec<Run>,
    /// The job includes the oldest run; see [`Retention::bottommost`].
    pub bottom: bool,
    pub bytes: u64,
}

impl Job {
    pub fn sources(&self) -> Vec<Source> {
        self.runs.iter().cloned().map(Source::Run).collect()
    }
}

/// Picks the newest runs for compaction if the limits are exceeded (size-tiered). Small, new runs
/// are compacted often, and large, old ones rarely.
pub fn pick(tables: &TableSet, limits: Limits) -> Option<Job> {
    let runs = tables.runs();
    let places = with_their_gaps(runs);
    let sizes: Vec<u64> = places.iter().map(|place| runs[place.clone()].iter().map(Run::bytes).sum()).collect();
    let chosen = pick_sizes(&sizes, limits)?;
    let place = places[chosen.start].start..places[chosen.end - 1].end;
    Some(Job { runs: runs[place.clone()].to_vec(), bottom: place.end == runs.len(), bytes: sizes[chosen].iter().sum() })
}

/// The number of runs that count towards [`CompactionLimits`].
pub fn count_runs(tables: &TableSet) -> usize {
    with_their_gaps(tables.runs()).len()
}

/// Groups each run with the gap runs that follow it. A compaction outputs as many gap runs as it
/// reads, so counting them could trigger compactions endlessly.
fn with_their_gaps(runs: &[Run]) -> Vec<Range<usize>> {
    let mut places: Vec<Range<usize>> = Vec::new();
    for (at, run) in runs.iter().enumerate() {
        match places.last_mut() {
            Some(place) if run.is_gap() || runs[place.clone()].iter().all(Run::is_gap) => place.end = at + 1,
            _ => places.push(at..at + 1),
        }
    }
    places
}

/// Chosen by experiment: with six runs and ratios of 1, 2 and 4, write amplification over 2000
/// flushes is 13, 7 and 9.
const OLDER_RATIO: u128 = 2;

/// The rule of `pick_compaction`, applied to run sizes in bytes.
fn pick_sizes(sizes: &[u64], limits: Limits) -> Option<Range<usize>> {
    match limits.runs_max {
        0 => (!sizes.is_empty()).then_some(0..sizes.len()),
        many if sizes.len() > many => pick_of_many(sizes),
        _ => pick_alike(sizes, limits.ratio_min),
    }
}

/// Picks up to the last run that is too small relative to all newer runs.
fn pick_alike(sizes: &[u64], ratio_min: u64) -> Option<Range<usize>> {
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
fn pick_of_many(sizes: &[u64]) -> Option<Range<usize>> {
    let mut bytes = u128::from(sizes[0]);
    for (i, run) in sizes.iter().enumerate().skip(1) {
        if i >= 2 && u128::from(*run) >= bytes * OLDER_RATIO {
            return Some(0..i);
        }
        bytes += u128::from(*run);
    }
    Some(0..sizes.len())
}

#[cfg(test)]
#[path = "compaction_tests.rs"]
mod tests;
