//! The SSTables of a shard: sorted runs, newest first, each a sequence of tables in key order.
//!
//! Guards: every version of a key in a newer run is at least as new as all its versions in older
//! runs. Within a run, all versions of a key are in one table. `write_run` maintains both
//! invariants. The set's value tables have the value of every reference in its runs.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_format::manifest::{BOUND_LEN_MAX, Manifest, TableMeta};
use corering_runtime::{Fs, OnMiss, OpenMode};

use super::Lookup;
use super::block_cache::BlockCache;
use super::fence::fence;
use super::file::{Table, TableIdentity, file_name};
use super::scratch::MissPolicy;
use super::value_tables::ValueTables;

/// A get prefetches the bloom filters of this many runs before it probes the first, so that their
/// misses overlap.
const FILTERS_AT_ONCE: usize = 8;

/// A sorted run: non-overlapping tables in key order. Cheap to clone.
#[derive(Clone)]
pub struct Run {
    tables: Arc<RunTables>,
}

struct RunTables {
    list: Box<[Arc<Table>]>,
    /// The fence of each table's upper bound.
    ends: Box<[u128]>,
}

impl std::ops::Deref for RunTables {
    type Target = [Arc<Table>];

    #[inline(always)]
    fn deref(&self) -> &[Arc<Table>] {
        &self.list
    }
}

impl Run {
    /// Takes the tables of one run, in the order in which `write_run` returned them.
    pub fn new(tables: Vec<Arc<Table>>) -> Run {
        let ends = tables.iter().map(|table| &table.meta().upper).map(|end| fence(end.keyspace, end.prefix(), 0));
        Run { tables: Arc::new(RunTables { ends: ends.collect(), list: tables.into() }) }
    }

    /// Opens the tables listed by a manifest or by `write_run`. Each must match its metadata.
    pub fn open(fs: &dyn Fs, dir: &Path, db_id: u64, shard: ShardId, metas: &[TableMeta]) -> Result<Run> {
        Ok(Run::new(metas.iter().map(|meta| open_table(fs, dir, db_id, shard, meta)).collect::<Result<_>>()?))
    }

    pub fn tables(&self) -> &[Arc<Table>] {
        &self.tables
    }

    pub fn bytes(&self) -> u64 {
        self.tables.iter().map(|table| table.meta().bytes).sum()
    }

    pub fn metas(&self) -> Vec<TableMeta> {
        self.tables.iter().map(|table| table.meta().clone()).collect()
    }

    /// Splits the run into the tables that extend past the key, and those that end at or before it.
    pub fn split_after(&self, keyspace: Keyspace, key: &[u8]) -> (Run, Run) {
        // A truncated bound may stand for a later key.
        let is_untruncated = key.len() < BOUND_LEN_MAX;
        let ends = |table: &Arc<Table>| {
            let order = table.meta().upper.cmp_key(keyspace, key);
            order.is_lt() || (order.is_eq() && is_untruncated)
        };
        let ended = self.tables.partition_point(ends);
        (Run::new(self.tables[ended..].to_vec()), Run::new(self.tables[..ended].to_vec()))
    }

    /// This run with more tables appended.
    #[must_use]
    pub fn with_appended(&self, more: &Run) -> Run {
        Run::new(self.tables.iter().chain(more.tables()).cloned().collect())
    }

    /// The tables of all these runs, ordered by their first keys.
    pub(super) fn concatenate(runs: &[Run]) -> Run {
        let mut tables: Vec<_> = runs.iter().flat_map(Run::tables).cloned().collect();
        tables.sort_by(|one, other| one.meta().lower.cmp(&other.meta().lower));
        Run::new(tables)
    }

    /// Whether the run has only gap tables.
    pub fn is_gap(&self) -> bool {
        self.tables.iter().all(|table| table.is_gap())
    }

    /// Whether these are value tables, which belong to no sorted run.
    pub fn has_values(&self) -> bool {
        self.tables.first().is_some_and(|table| table.meta().has_values())
    }

    pub fn max_ts(&self) -> CommitTs {
        self.tables.iter().map(|table| table.meta().max_ts).max().unwrap_or(CommitTs::ZERO)
    }

    /// The first table that does not end before the key.
    #[inline]
    pub(super) fn table_for(&self, keyspace: Keyspace, key: &[u8]) -> usize {
        let fence = fence(keyspace, key, 0);
        let first = self.tables.ends.partition_point(|end| *end < fence);
        if self.tables.ends.get(first) != Some(&fence) {
            return first;
        }
        first + self.tables[first..].partition_point(|table| table.meta().upper.cmp_key(keyspace, key).is_lt())
    }

    /// Fails with a miss if a seek to the key would wait for the disk.
    pub fn check_seek_resident(&self, keyspace: Keyspace, key: &[u8]) -> Result<()> {
        for table in &self.tables[self.table_for(keyspace, key)..] {
            table.sections(OnMiss::Fail)?;
            if let Some(number) = table.block_for(keyspace, key, CommitTs::MAX)? {
                return table.check_resident(number);
            }
        }
        Ok(())
    }

    /// Whether a table was written under another version of the hash ring, or is damaged outside its blocks.
    pub fn needs_rewrite(&self, ring_version: u64) -> bool {
        self.tables.iter().any(|table| table.meta().ring_version != ring_version || table.needs_replacement())
    }

    /// Whether there is no other reference to the run or any of its tables.
    pub fn is_unshared(&mut self) -> bool {
        Arc::get_mut(&mut self.tables).is_some_and(|tables| {
            tables.list.iter_mut().all(|table| Arc::get_mut(table).is_some_and(Table::is_unshared))
        })
    }

    fn is_same(&self, other: &Run) -> bool {
        self.tables.len() == other.tables.len()
            && self.tables.iter().zip(other.tables()).all(|(a, b)| a.is_same_file(b))
    }

    /// The tables whose bounds include the key. Bounds hold only a prefix of long keys, so there
    /// may be several.
    pub(super) fn tables_of(&self, keyspace: Keyspace, key: &[u8]) -> &[Arc<Table>] {
        self.tables_from(self.table_for(keyspace, key), keyspace, key)
    }

    /// Same as [`Run::tables_of`], given [`Run::table_for`] the key.
    fn tables_from(&self, first: usize, keyspace: Keyspace, key: &[u8]) -> &[Arc<Table>] {
        let from = &self.tables[first..];
        let count = from.iter().take_while(|table| table.meta().may_hold(keyspace, key)).count();
        &from[..count]
    }

    /// Looks up a key in this run. `first` is [`Run::table_for`] the key.
    #[inline(always)]
    fn get<'a>(
        &'a self,
        first: usize,
        keyspace: Keyspace,
        key: &[u8],
        hash: u64,
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        // Bounds hold only a prefix of long keys, so more than one table may match.
        for table in &self.tables[first..] {
            if !table.meta().may_hold(keyspace, key) {
                break;
            }
            let found = table.look_up(keyspace, key, hash, at, miss)?;
            if found != Lookup::Missing {
                return Ok(found);
            }
        }
        Ok(Lookup::Missing)
    }
}

/// Opens one table and checks it against its metadata.
pub fn open_table(fs: &dyn Fs, dir: &Path, db_id: u64, shard: ShardId, meta: &TableMeta) -> Result<Arc<Table>> {
    let table = open_table_lazily(fs, dir, db_id, shard, meta)?;
    table.load_index().map(|()| table)
}

/// Like [`open_table`], but reads only the footer; see [`Table::open_lazily`].
pub fn open_table_lazily(fs: &dyn Fs, dir: &Path, db_id: u64, shard: ShardId, meta: &TableMeta) -> Result<Arc<Table>> {
    let path = dir.join(file_name(meta.id));
    let shown = fs.root().join(&path);
    let file = match fs.open(&path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::corrupt(shown, 0, "the manifest lists this table, but the file is not there"));
        }
        Err(error) => return Err(Error::io("open", shown, error)),
    };
    let table = Table::open_lazily(&*file, TableIdentity { db_id, shard, id: meta.id }, fs.cipher())?;
    if table.meta() != meta {
        let what = format!("the table is {:?}, the manifest says {meta:?}", table.meta());
        return Err(Error::corrupt(shown, 0, what));
    }
    Ok(Arc::new(table))
}

/// An immutable set of all tables of a shard.
#[derive(Clone, Default)]
pub struct TableSet {
    runs: Vec<Run>,
    values: ValueTables,
    dropped_tombstones: CommitTs,
    totals: Totals,
}

/// Figures over all tables, which background work asks for at every pause.
#[derive(Clone, Copy, Default)]
struct Totals {
    tables: u64,
    bytes: u64,
    value_bytes: u64,
    manifest_entry_len_max: usize,
}

impl TableSet {
    /// Takes runs, newest first, and drops empty ones. Value tables may be anywhere among them.
    pub fn new(runs: Vec<Run>) -> TableSet {
        let (values, runs) = runs.into_iter().filter(|run| !run.tables.is_empty()).partition(Run::has_values);
        let set = TableSet { runs, values: ValueTables::new(values), ..TableSet::default() };
        let totals = Totals {
            tables: set.tables().count() as u64,
            bytes: set.all_runs().map(Run::bytes).sum(),
            value_bytes: set.values.runs().map(Run::bytes).sum(),
            manifest_entry_len_max: set.tables().map(|table| table.meta().encoded_len()).max().unwrap_or(0),
        };
        TableSet { totals, ..set }
    }

    /// The set with other sorted runs, and any value tables among them added.
    fn with_runs(&self, runs: impl IntoIterator<Item = Run>) -> TableSet {
        TableSet::new(runs.into_iter().chain(self.values.runs().cloned()).collect())
    }

    /// The flush or compaction that made this set dropped the range tombstones up to this commit,
    /// and all that they deleted. Zero if it dropped none.
    pub fn dropped_tombstones(&self) -> CommitTs {
        self.dropped_tombstones
    }

    #[must_use]
    pub fn with_dropped_tombstones(self, dropped_tombstones: CommitTs) -> TableSet {
        TableSet { dropped_tombstones, ..self }
    }

    /// Opens all tables of a manifest.
    pub fn open(fs: &dyn Fs, dir: &Path, manifest: &Manifest) -> Result<TableSet> {
        let set = TableSet::open_lazily(fs, dir, manifest)?;
        set.tables().try_for_each(|table| table.load_index())?;
        Ok(set)
    }

    /// Like [`TableSet::open`], but reads only the footers; see [`Table::open_lazily`].
    pub fn open_lazily(fs: &dyn Fs, dir: &Path, manifest: &Manifest) -> Result<TableSet> {
        let open_table =
            |meta: &TableMeta| open_table_lazily(fs, dir, manifest.writer_of(meta.id), manifest.shard, meta);
        let open = |run: &Vec<TableMeta>| Ok(Run::new(run.iter().map(open_table).collect::<Result<_>>()?));
        Ok(TableSet::new(manifest.runs.iter().map(open).collect::<Result<_>>()?))
    }

    /// The sorted runs, newest first.
    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    #[inline]
    pub fn values(&self) -> &ValueTables {
        &self.values
    }

    /// The sorted runs, and then each value table as a run: all that a manifest lists.
    pub fn all_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().chain(self.values.runs())
    }

    /// Whether there is no sorted run.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        self.totals.bytes
    }

    /// The part of [`TableSet::bytes`] that is in value tables.
    pub fn value_bytes(&self) -> u64 {
        self.totals.value_bytes
    }

    /// The most bytes that one table takes in a manifest.
    pub fn manifest_entry_len_max(&self) -> usize {
        self.totals.manifest_entry_len_max
    }

    pub fn table_count(&self) -> u64 {
        self.totals.tables
    }

    /// Blocks that were found damaged so far. A table that cannot be read counts as one, at least.
    pub fn damaged_blocks(&self) -> u64 {
        self.tables().map(|table| table.damaged_blocks().max(table.is_unreadable().into())).sum()
    }

    pub fn max_ts(&self) -> CommitTs {
        self.runs.iter().map(Run::max_ts).max().unwrap_or(CommitTs::ZERO)
    }

    /// The table metadata for a manifest.
    pub fn metas(&self) -> Vec<Vec<TableMeta>> {
        self.all_runs().map(Run::metas).collect()
    }

    /// The set with a new newest run, as after a flush.
    #[must_use]
    pub fn with_newest(&self, run: Run) -> TableSet {
        self.with_runs(std::iter::once(run).chain(self.runs.iter().cloned()))
    }

    /// The set without the value tables of `removed`, and with those of `added`.
    #[must_use]
    pub fn with_values(&self, removed: &[Run], added: impl IntoIterator<Item = Run>) -> TableSet {
        let kept = self.values.runs().filter(|run| !removed.iter().any(|removed| run.is_same(removed)));
        TableSet::new(self.runs.iter().chain(kept).cloned().chain(added).collect())
    }

    /// The tables of all runs, and the value tables.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.all_runs().flat_map(Run::tables)
    }

    /// The same tables, with the block cache replaced wherever `new_cache` returns one.
    #[must_use]
    pub fn with_caches(&self, mut new_cache: impl FnMut(&Table) -> Option<BlockCache>) -> TableSet {
        let mut table =
            |old: &Arc<Table>| new_cache(old).map_or_else(|| Arc::clone(old), |cache| old.with_cache(cache));
        TableSet::new(self.all_runs().map(|run| Run::new(run.tables.iter().map(&mut table).collect())).collect())
    }

    /// The set with adjacent runs replaced by their compaction output, newest first. Runs flushed
    /// in the meantime stay ahead of it.
    #[must_use]
    pub fn with_compacted(&self, old: &[Run], output: impl IntoIterator<Item = Run>) -> TableSet {
        let span = self.span_of(old).expect("compaction inputs stay adjacent in the table set");
        let mut runs = self.runs.clone();
        runs.splice(span, output);
        self.with_runs(runs)
    }

    /// The set with adjacent runs, whose tables do not overlap, as one run.
    #[must_use]
    pub fn with_concatenated(&self, old: &[Run]) -> TableSet {
        let span = self.span_of(old).expect("compaction inputs stay adjacent in the table set");
        self.with_compacted(old, [Run::concatenate(&self.runs[span])])
    }

    fn span_of(&self, old: &[Run]) -> Option<Range<usize>> {
        let start = self.runs.iter().position(|run| old.first().is_some_and(|first| run.is_same(first)))?;
        let here = self.runs.get(start..start + old.len())?;
        here.iter().zip(old).all(|(a, b)| a.is_same(b)).then_some(start..start + old.len())
    }

    /// The newest version of the key at or before `at`. Searches the newest run first.
    #[inline]
    pub fn get(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> Result<Lookup<'_>> {
        self.values.resolve(keyspace, key, self.get_stored(keyspace, key, at, OnMiss::Wait)?, OnMiss::Wait)
    }

    /// Like [`TableSet::get`], but returns the reference in place of a large value.
    #[inline]
    pub fn get_stored<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: impl Into<MissPolicy<'a>>,
    ) -> Result<Lookup<'a>> {
        if self.runs.is_empty() { Ok(Lookup::Missing) } else { self.get_from_runs(keyspace, key, at, miss.into()) }
    }

    /// The newest version of the key as it is stored. Returns `None` if a block may need a disk read or is damaged.
    pub(super) fn peek(&self, keyspace: Keyspace, key: &[u8]) -> Option<Lookup<'_>> {
        let hash = Table::hash(keyspace, key);
        for runs in self.runs.chunks(FILTERS_AT_ONCE) {
            let mut may_have = [&[][..]; FILTERS_AT_ONCE];
            for (tables, run) in may_have.iter_mut().zip(runs) {
                *tables = run.tables_of(keyspace, key);
                tables.first().inspect(|table| table.prefetch_filter(hash));
            }
            for table in may_have.into_iter().flatten() {
                match table.peek(keyspace, key, hash)? {
                    Lookup::Missing => {}
                    found => return Some(found),
                }
            }
        }
        Some(Lookup::Missing)
    }

    #[inline(never)]
    fn get_from_runs<'a>(
        &'a self,
        keyspace: Keyspace,
        key: &[u8],
        at: CommitTs,
        miss: MissPolicy<'a>,
    ) -> Result<Lookup<'a>> {
        let hash = Table::hash(keyspace, key);
        // A single run predicts its filter result. With several runs, the filters are prefetched
        // together instead.
        if let [run] = &self.runs[..] {
            let first = run.table_for(keyspace, key);
            if let Some(table) = run.tables.get(first).filter(|table| table.predicts_hit(hash)) {
                if let Some(found) = table.get_indexed(keyspace, key, hash, at) {
                    return Ok(found);
                }
                if run.tables_from(first, keyspace, key).len() == 1 {
                    return table.get_likely(keyspace, key, hash, at, miss);
                }
            }
            return run.get(first, keyspace, key, hash, at, miss);
        }
        for runs in self.runs.chunks(FILTERS_AT_ONCE) {
            let mut first = [0; FILTERS_AT_ONCE];
            for (first, run) in first.iter_mut().zip(runs) {
                *first = run.table_for(keyspace, key);
                run.tables.get(*first).inspect(|table| table.prefetch_filter(hash));
            }
            for (first, run) in first.into_iter().zip(runs) {
                let found = run.get(first, keyspace, key, hash, at, miss)?;
                if found != Lookup::Missing {
                    return Ok(found);
                }
            }
        }
        Ok(Lookup::Missing)
    }
}
