//! Flush and compaction: writes memtables and SSTables as one new sorted run. Resharding also uses
//! it to move keys.
//!
//! Guards: a reader at any of the given snapshots, or at the latest commit, finds the same data in
//! the new run as in its sources. Invisible data is dropped: versions between snapshots, versions
//! under the sources' range tombstones and, in the bottommost run, tombstones and expired values.
//! An error removes the files written so far. After a crash, the shard removes files that no
//! manifest lists.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::now::Now;
use corering_base::options::Compression;
use corering_format::block::{EntryRef, Op};
use corering_format::manifest::TableMeta;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_runtime::{Executor, Fs};

pub use super::compaction_picker::{CompactionJob, CompactionLimits, count_runs, pick_compaction};
use super::gap::{Gap, coalesce_gaps};
use super::memtable::Memtable;
use super::merge::{Direction, MergePicker, Positioned};
use super::range_tombstones::{RangeTombstones, StoredTombstones};
use super::run_builder::{RunBuilder, RunLayout};
use super::sorted::SortStep;
use super::source::{Cursor, Source, trusted_cursor_count};
use super::table_set::Run;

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
    pub extent: WriteExtent,
}

/// How much of the sources is written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteExtent {
    Full,
    /// This many tables, starting after the given key or at the first key. Expired values become
    /// tombstones, because they must shadow the versions that remain in the sources.
    Part {
        after: Option<(Keyspace, Vec<u8>)>,
        tables: u64,
    },
}

/// The output of [`write_run`].
#[derive(Default, Debug)]
pub struct RunOutput {
    pub tables: Vec<TableMeta>,
    /// The value tables that `tables` refer to, besides those of the sources.
    pub value_tables: Vec<TableMeta>,
    /// The keys that were left out because their large values are unreadable.
    pub lost_values: Vec<Gap>,
    /// Key ranges that could not be read. Their versions from newer sources were written; those
    /// from older sources were not.
    pub gaps: Vec<Gap>,
    /// The last key processed, if the output stopped before the end of the sources.
    pub resume_after: Option<(Keyspace, Vec<u8>)>,
    /// See [`TableSet::dropped_tombstones`](super::table_set::TableSet::dropped_tombstones).
    pub dropped_tombstones: CommitTs,
}

/// The progress of a flush or compaction, weighted by the cost of each phase.
pub struct Progress<'a> {
    total: u64,
    done: Cell<u64>,
    callback: &'a ProgressCallback<'a>,
    is_cancelled: Option<&'a Cell<bool>>,
}

/// Receives the progress between two steps, and returns how long the job should sleep.
pub type ProgressCallback<'a> = dyn Fn(u32) -> Duration + 'a;

impl<'a> Progress<'a> {
    /// The value that the callback receives at the end, when only the manifest update remains.
    pub const COMPLETE: u32 = 256;
    /// Cost per key of each of the two sort passes, and of writing.
    const SORT: u64 = 1;
    const WRITE: u64 = 6;
    /// Reading back counts as `1 / READ_BACK` of the total.
    const READ_BACK: u64 = 3;

    /// Progress of a flush.
    pub fn for_flush(memtables: &[Arc<Memtable>], callback: &'a ProgressCallback<'a>) -> Progress<'a> {
        let work = |table: &Arc<Memtable>| {
            let to_sort = if table.is_unsorted() { 2 * Self::SORT * table.keys() } else { 0 };
            to_sort + Self::WRITE * table.keys()
        };
        Progress::with_work(memtables.iter().map(work).sum(), callback)
    }

    /// Progress of a compaction.
    pub fn for_compaction(runs: &[Run], callback: &'a ProgressCallback<'a>) -> Progress<'a> {
        let keys: u64 = runs.iter().flat_map(Run::tables).map(|table| table.meta().keys).sum();
        Progress::with_work(Self::WRITE * keys, callback)
    }

    /// `work` excludes reading back.
    fn with_work(work: u64, callback: &'a ProgressCallback<'a>) -> Progress<'a> {
        let total = (work + work / (Self::READ_BACK - 1)).max(1);
        Progress { total, done: Cell::new(0), callback, is_cancelled: None }
    }

    /// Makes the job fail with [`Error::Closed`] soon after the flag is set.
    #[must_use]
    pub fn cancelled_by(self, is_cancelled: Option<&'a Cell<bool>>) -> Progress<'a> {
        Progress { is_cancelled, ..self }
    }

    pub fn check_cancelled(&self) -> Result<()> {
        if self.is_cancelled.is_some_and(Cell::get) { Err(Error::Closed) } else { Ok(()) }
    }

    /// Records that `keys` more keys passed through one sort pass.
    fn add_sorted(&self, keys: u64) {
        self.advance(keys * Self::SORT);
    }

    fn add_written(&self, keys: u64) {
        self.advance(keys * Self::WRITE);
    }

    /// Records that `bytes` more of `total_bytes` were read back.
    pub fn add_read_back(&self, bytes: u64, total_bytes: u64) {
        self.advance(self.total / Self::READ_BACK * bytes.min(total_bytes) / total_bytes.max(1));
    }

    fn advance(&self, work: u64) {
        self.done.set((self.done.get() + work).min(self.total));
    }

    fn report(&self) -> Duration {
        let parts = self.done.get() * u64::from(Self::COMPLETE) / self.total;
        (self.callback)(u32::try_from(parts).unwrap_or(Self::COMPLETE))
    }
}

/// Yields between two steps, or sleeps for as long as the progress callback requests.
pub async fn yield_or_sleep(executor: &dyn Executor, progress: Option<&Progress<'_>>) {
    let delay = progress.map_or(Duration::ZERO, Progress::report);
    if delay.is_zero() { executor.yield_now().await } else { executor.sleep(delay).await }
}

/// A compaction filter: returns whether to keep a key.
pub type KeyFilter<'a> = dyn Fn(Keyspace, &[u8]) -> bool + 'a;

/// Rules for which versions to keep.
pub struct Retention<'a> {
    /// Live snapshots, ascending.
    pub snapshots: &'a [CommitTs],
    /// No run older than the sources has any of their keys, so tombstones and expired values can be
    /// dropped.
    pub bottommost: bool,
    pub now: Now,
    /// Keys for which this returns false are dropped.
    pub filter: Option<&'a KeyFilter<'a>>,
}

impl Retention<'_> {
    /// Whether every snapshot sees this commit, so that the versions it replaced are invisible.
    fn is_visible_to_all(&self, commit: CommitTs) -> bool {
        self.snapshots.first().is_none_or(|oldest| commit <= *oldest)
    }

    /// Whether the entry is a tombstone or an expired value.
    #[inline]
    fn is_dead(&self, entry: &EntryRef<'_>) -> bool {
        match entry.op {
            Op::Delete => true,
            Op::Put { expiry, .. } => self.now.is_past(expiry, entry.ts),
        }
    }
}

/// Whether a transaction with one of these snapshots may conflict with this change of a key.
pub(crate) fn marks_conflict(keyspace: Keyspace, commit: CommitTs, snapshots: &[CommitTs]) -> bool {
    keyspace < Keyspace::FIRST_INTERNAL && snapshots.first().is_some_and(|oldest| *oldest < commit)
}

/// Merges the sources (newest first) into a sorted run. The output is empty if no version is kept.
pub async fn write_run(sources: &[Source], target: RunTarget<'_>, retention: &Retention<'_>) -> Result<RunOutput> {
    write_run_as(sources, target, retention, RunLayout::default()).await
}

/// Like [`write_run`], with a choice of where large values go.
pub async fn write_run_as<'a>(
    sources: &[Source],
    target: RunTarget<'a>,
    retention: &Retention<'_>,
    layout: RunLayout<'a>,
) -> Result<RunOutput> {
    let mut run = RunBuilder::with_layout(target, layout);
    let written = write_tables(sources, &mut run, retention).await;
    if written.is_err() {
        run.discard();
    }
    written
}

async fn write_tables(sources: &[Source], run: &mut RunBuilder<'_>, retention: &Retention<'_>) -> Result<RunOutput> {
    let target = &run.target;
    let progress = target.progress;
    let mut yielder = Yielder { executor: Rc::clone(&target.executor), progress, keys: 0, versions: 0, bytes: 0 };
    let mut cursors = sources.iter().map(Source::cursor).collect::<Result<Vec<Cursor>>>()?;
    for source in sources {
        if let Source::Memtable(table) = source {
            sort_in_steps(table, &*yielder.executor, progress).await;
        }
    }
    let (is_partial, start_after, mut tables_left) = match &target.extent {
        WriteExtent::Full => (false, None, u64::MAX),
        WriteExtent::Part { after, tables } => (true, after.clone(), *tables),
    };
    let stored = StoredTombstones::read(sources)?;
    let mut tombstones = RangeTombstones::build(&stored.tombstones, retention.snapshots);
    if planted(Canary::ForgetRangeDelete) {
        tombstones = RangeTombstones::default();
    }
    // An earlier part may have kept deleted versions for a snapshot that has ended since. And the shard's
    // index may have the only copy of a damaged tombstone.
    let drops_tombstones = retention.bottommost && !is_partial && !stored.is_incomplete;
    let is_obsolete = |commit| drops_tombstones && retention.is_visible_to_all(commit);
    let obsolete = stored.tombstones.into_iter().map(|(commit, _)| commit).filter(|commit| is_obsolete(*commit));
    let mut output = RunOutput { dropped_tombstones: obsolete.max().unwrap_or_default(), ..RunOutput::default() };
    let oldest_reader = retention.snapshots.first().copied().unwrap_or(CommitTs::MAX);
    for cursor in &mut cursors {
        cursor.skip_damaged_blocks();
        if let Cursor::Run(cursor) = cursor {
            cursor.skip_unreadable_if_deleted(&tombstones, oldest_reader);
        }
        seek_after(cursor, start_after.as_ref())?;
    }
    let mut has_gaps = cursors.iter().any(|cursor| !cursor.gaps().is_empty());
    let mut picker = MergePicker::new(Direction::Forward, &cursors);
    let mut versions = KeyVersions::default();
    while let Some(position) = picker.choose(&cursors) {
        yielder.keys += picker.tied().len() as u64;
        let is_newest = |i: usize| cursors[i].position().is_none_or(|other| other.ts <= position.ts);
        let is_wanted = retention.filter.is_none_or(|keep| keep(position.keyspace, position.key()))
            && !(position.keyspace == RANGE_TOMBSTONES && is_obsolete(position.ts));
        let is_range_deleted = !tombstones.is_empty()
            && position.ts < tombstones.deleted_at(position.keyspace, position.key(), CommitTs::MAX);
        let mut written = 0;
        if is_wanted
            && !has_gaps
            && !is_range_deleted
            && retention.is_visible_to_all(position.ts)
            && picker.tied().all(is_newest)
        {
            // No other version is visible.
            let mut entry = position.entry();
            let is_dead = retention.is_dead(&entry);
            if !(retention.bottommost && is_dead) {
                if is_partial && is_dead {
                    entry.op = Op::Delete;
                }
                written = entry.encoded_len();
                if !run.try_add(&entry)? {
                    run.add(&entry, true).await?;
                }
            }
        } else if is_wanted {
            versions.reset(position.keyspace, position.key());
            let trusted =
                if has_gaps { trusted_cursor_count(&cursors, position.keyspace, position.key()) } else { None };
            let tied = || picker.tied().filter(|i| trusted.is_none_or(|trusted| *i < trusted));
            versions.collect(&mut cursors, tied(), retention, &mut yielder).await?;
            // A reader that finds nothing here would reach the gap.
            let shadows_gap = trusted.is_some() || versions.lost_older;
            versions.retain_visible(retention, &tombstones, retention.bottommost && !shadows_gap);
            versions.rewind(&mut cursors, tied())?;
            for (at, version) in versions.found.iter().enumerate() {
                cursors[version.cursor].seek_version(version.ts)?;
                let mut entry = cursors[version.cursor].entry().expect("the cursor was at this version before");
                if is_partial && version.is_dead {
                    entry.op = Op::Delete;
                }
                run.add(&entry, at == 0).await?;
                if yielder.is_due(entry.encoded_len()) {
                    yielder.yield_now().await;
                    progress.map_or(Ok(()), Progress::check_cancelled)?;
                }
            }
        }
        if yielder.is_due(written) {
            yielder.yield_now().await;
            progress.map_or(Ok(()), Progress::check_cancelled)?;
        }
        let is_full = run.is_table_full();
        if is_full && tables_left == 1 {
            output.resume_after =
                picker.tied().next().and_then(|i| cursors[i].key()).map(|(keyspace, key)| (keyspace, key.to_vec()));
        }
        for i in picker.tied() {
            cursors[i].next_key()?;
            has_gaps |= !cursors[i].gaps().is_empty();
        }
        if is_full {
            tables_left -= 1;
            run.finish_table().await?;
        }
        if output.resume_after.is_some() {
            break;
        }
    }
    output.tables = run.finish().await?;
    output.value_tables = run.take_value_tables();
    output.lost_values = std::mem::take(&mut run.lost_values);
    if has_gaps {
        let gaps = cursors.iter().flat_map(|cursor| cursor.gaps().iter().cloned());
        let part = |gap: Gap| {
            let gap = match &start_after {
                Some((keyspace, key)) => gap.after(*keyspace, key)?,
                None => gap,
            };
            match &output.resume_after {
                Some((keyspace, key)) => gap.up_to(*keyspace, key),
                None => Some(gap),
            }
        };
        let is_needed = |gap: &Gap| !gap.is_deleted(&tombstones, oldest_reader);
        output.gaps = coalesce_gaps(gaps.filter_map(part).filter(is_needed).collect());
    }
    Ok(output)
}

/// Seeks to the first key after `after`, or to the first key of all.
fn seek_after(cursor: &mut Cursor, after: Option<&(Keyspace, Vec<u8>)>) -> Result<()> {
    let Some((keyspace, key)) = after else { return cursor.seek(Keyspace(0), &[]) };
    cursor.seek(*keyspace, key)?;
    if cursor.key() == Some((*keyspace, key)) {
        cursor.next_key()?;
    }
    Ok(())
}

/// Poll interval while a reader finishes sorting a memtable.
const SORT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Sorts a sealed memtable incrementally. The first ordered read would otherwise sort it in one
/// step.
async fn sort_in_steps(table: &Memtable, executor: &dyn Executor, progress: Option<&Progress<'_>>) {
    let sorted = |keys| progress.into_iter().for_each(|progress| progress.add_sorted(keys));
    let mut left = if table.is_unsorted() { 2 * table.keys() } else { 0 };
    loop {
        match table.sort_step() {
            SortStep::Processed(keys) => {
                left -= keys as u64;
                sorted(keys as u64);
                yield_or_sleep(executor, progress).await;
            }
            SortStep::Busy => executor.sleep(SORT_POLL_INTERVAL).await,
            SortStep::Done => break,
        }
    }
    // Account for the keys that a reader sorted.
    sorted(left);
}

/// Yields to other tasks after a fixed amount of work.
struct Yielder<'a> {
    executor: Rc<dyn Executor>,
    progress: Option<&'a Progress<'a>>,
    /// Source keys processed since the last yield.
    keys: u64,
    versions: u32,
    bytes: usize,
}

impl Yielder<'_> {
    /// Counts one processed version and its `written` bytes. Returns whether it is time to yield.
    #[inline]
    fn is_due(&mut self, written: usize) -> bool {
        self.versions += 1;
        self.bytes += written;
        self.versions >= YIELD_VERSIONS || self.bytes >= YIELD_BYTES
    }

    async fn yield_now(&mut self) {
        if let Some(progress) = self.progress {
            progress.add_written(std::mem::take(&mut self.keys));
        }
        self.versions = 0;
        self.bytes = 0;
        yield_or_sleep(&*self.executor, self.progress).await;
    }
}

/// A version of the current key.
struct FoundVersion {
    ts: CommitTs,
    cursor: usize,
    /// See [`Retention::is_dead`].
    is_dead: bool,
}

/// The versions of one key.
#[derive(Default)]
struct KeyVersions {
    keyspace: Keyspace,
    key: Vec<u8>,
    /// Newest first.
    found: Vec<FoundVersion>,
    /// The cursors are no longer at the key's newest versions.
    moved: bool,
    /// Older versions were in a damaged block.
    lost_older: bool,
}

impl KeyVersions {
    fn reset(&mut self, keyspace: Keyspace, key: &[u8]) {
        self.keyspace = keyspace;
        self.key.clear();
        self.key.extend_from_slice(key);
        self.found.clear();
        self.moved = false;
        self.lost_older = false;
    }

    /// Collects all versions of the key that may be visible. The `tied` cursors are at its newest
    /// versions.
    async fn collect(
        &mut self,
        cursors: &mut [Cursor],
        tied: impl Iterator<Item = usize>,
        retention: &Retention<'_>,
        yielder: &mut Yielder<'_>,
    ) -> Result<()> {
        for i in tied {
            while let Some(entry) = cursors[i].entry() {
                self.found.push(FoundVersion { ts: entry.ts, cursor: i, is_dead: retention.is_dead(&entry) });
                // Stop early: older versions are elsewhere in memory, and returning from them to
                // the key costs a full seek.
                if retention.is_visible_to_all(entry.ts) || !cursors[i].next_version()? {
                    break;
                }
                self.moved = true;
                if yielder.is_due(0) {
                    yielder.yield_now().await;
                }
            }
            self.lost_older =
                cursors[i].gaps().iter().any(|gap| !gap.has_newest && gap.covers(self.keyspace, &self.key));
            if self.lost_older {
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
    fn retain_visible(&mut self, retention: &Retention<'_>, tombstones: &RangeTombstones, bottommost: bool) {
        let mut newer: Option<CommitTs> = None;
        self.found.retain(|version| {
            // If any reader sees this version, then the first one at or after it does.
            let first = retention.snapshots.partition_point(|at| *at < version.ts);
            let at = retention.snapshots.get(first).copied().unwrap_or(CommitTs::MAX);
            let keep = newer.is_none_or(|newer| at < newer)
                && tombstones.deleted_at(self.keyspace, &self.key, at) <= version.ts;
            newer = Some(version.ts);
            keep
        });
        // An open transaction finds its conflicts by the key's last change, even if that is a delete.
        let marks_change = |newest: &FoundVersion| marks_conflict(self.keyspace, newest.ts, retention.snapshots);
        let kept = usize::from(self.found.first().is_some_and(marks_change));
        while bottommost && self.found.len() > kept && self.found.last().is_some_and(|version| version.is_dead) {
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

#[cfg(test)]
#[path = "compaction_tests.rs"]
mod tests;
