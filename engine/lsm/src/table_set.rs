//! The sorted tables of a shard: runs, newest first, each of tables side by side in key order.
//!
//! Guards: for one key, every version in a newer run is at least as new as all those in older runs, and the versions of
//! a key in one run lie in one table. `write_run` keeps both.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_format::manifest::{BOUND_LEN_MAX, Manifest, TableMeta};
use corering_runtime::{Fs, OpenMode};

use super::Lookup;
use super::file::{Table, TableIdentity, file_name};
use super::shelf::Shelf;

/// A get asks memory for the filters of so many runs before it looks at the first, so that their misses overlap.
const FILTERS_AT_ONCE: usize = 8;

/// Tables in key order that do not overlap. Cheap to clone.
#[derive(Clone)]
pub struct Run {
    tables: Arc<[Arc<Table>]>,
}

impl Run {
    /// The tables of one run, as `write_run` gave them.
    pub fn new(tables: Vec<Arc<Table>>) -> Run {
        Run { tables: tables.into() }
    }

    /// Opens the tables that a manifest, or `write_run`, has named; each must be what was said of it.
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

    /// The tables behind a key, and those that end before it or with it.
    pub fn split_behind(&self, keyspace: Keyspace, key: &[u8]) -> (Run, Run) {
        // A bound that was cut may stand for a later key.
        let is_whole = key.len() < BOUND_LEN_MAX;
        let ends = |table: &Arc<Table>| {
            let order = table.meta().upper.cmp_key(keyspace, key);
            order.is_lt() || (order.is_eq() && is_whole)
        };
        let ended = self.tables.partition_point(ends);
        (Run::new(self.tables[ended..].to_vec()), Run::new(self.tables[..ended].to_vec()))
    }

    /// This run with tables behind it.
    #[must_use]
    pub fn with_last(&self, more: &Run) -> Run {
        Run::new(self.tables.iter().chain(more.tables()).cloned().collect())
    }

    /// It stands for keys that were damaged.
    pub fn is_gap(&self) -> bool {
        self.tables.iter().all(|table| table.is_gap())
    }

    pub fn max_ts(&self) -> CommitTs {
        self.tables.iter().map(|table| table.meta().max_ts).max().unwrap_or(CommitTs::ZERO)
    }

    /// The first table that does not end before the key.
    pub(super) fn table_for(&self, keyspace: Keyspace, key: &[u8]) -> usize {
        self.tables.partition_point(|table| table.meta().upper.cmp_key(keyspace, key).is_lt())
    }

    /// Whether nobody else has the run or one of its tables.
    pub fn is_unshared(&mut self) -> bool {
        Arc::get_mut(&mut self.tables)
            .is_some_and(|tables| tables.iter_mut().all(|table| Arc::get_mut(table).is_some_and(Table::is_unshared)))
    }

    fn is_same(&self, other: &Run) -> bool {
        self.tables.len() == other.tables.len() && self.tables.iter().zip(other.tables()).all(|(a, b)| a.is(b))
    }

    /// The tables that may have the key, by their bounds. These keep only the beginning of long keys, so that there may be several.
    pub(super) fn tables_of(&self, keyspace: Keyspace, key: &[u8]) -> &[Arc<Table>] {
        let from = &self.tables[self.table_for(keyspace, key)..];
        let count = from.iter().take_while(|table| table.meta().may_hold(keyspace, key)).count();
        &from[..count]
    }

    /// As of all runs; `first` is [`Run::table_for`] this key.
    fn get(&self, first: usize, keyspace: Keyspace, key: &[u8], hash: u64, at: CommitTs) -> Result<Lookup<'_>> {
        // Bounds keep only the beginning of long keys, so that more than one table may have to be asked.
        for table in &self.tables[first..] {
            if !table.meta().may_hold(keyspace, key) {
                break;
            }
            let found = table.get(keyspace, key, hash, at)?;
            if found != Lookup::Missing {
                return Ok(found);
            }
        }
        Ok(Lookup::Missing)
    }
}

/// Opens one of them.
pub fn open_table(fs: &dyn Fs, dir: &Path, db_id: u64, shard: ShardId, meta: &TableMeta) -> Result<Arc<Table>> {
    let path = dir.join(file_name(meta.id));
    let shown = fs.root().join(&path);
    let file = match fs.open(&path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Err(Error::corrupt(shown, 0, "this table is in the manifest, and it is not there"));
        }
        Err(error) => return Err(Error::io("open", shown, error)),
    };
    let table = Table::open(&*file, TableIdentity { db_id, shard, id: meta.id })?;
    if table.meta() != meta {
        let what = format!("the table is {:?}, the manifest says {meta:?}", table.meta());
        return Err(Error::corrupt(shown, 0, what));
    }
    Ok(Arc::new(table))
}

/// All tables of a shard at one moment; immutable.
#[derive(Clone, Default)]
pub struct TableSet {
    runs: Vec<Run>,
}

impl TableSet {
    /// Runs, newest first. Empty ones are left out.
    pub fn new(runs: Vec<Run>) -> TableSet {
        TableSet { runs: runs.into_iter().filter(|run| !run.tables.is_empty()).collect() }
    }

    /// Opens all tables of a manifest.
    pub fn open(fs: &dyn Fs, dir: &Path, manifest: &Manifest) -> Result<TableSet> {
        let open_table = |meta: &TableMeta| open_table(fs, dir, manifest.writer_of(meta.id), manifest.shard, meta);
        let open = |run: &Vec<TableMeta>| Ok(Run::new(run.iter().map(open_table).collect::<Result<_>>()?));
        Ok(TableSet::new(manifest.runs.iter().map(open).collect::<Result<_>>()?))
    }

    pub fn runs(&self) -> &[Run] {
        &self.runs
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        self.runs.iter().map(Run::bytes).sum()
    }

    pub fn table_count(&self) -> u64 {
        self.runs.iter().map(|run| run.tables.len() as u64).sum()
    }

    /// Blocks that were found damaged so far.
    pub fn damaged_blocks(&self) -> u64 {
        self.tables().map(|table| table.damaged_blocks()).sum()
    }

    pub fn max_ts(&self) -> CommitTs {
        self.runs.iter().map(Run::max_ts).max().unwrap_or(CommitTs::ZERO)
    }

    /// What a manifest lists.
    pub fn metas(&self) -> Vec<Vec<TableMeta>> {
        self.runs.iter().map(Run::metas).collect()
    }

    /// The set with a run before all others, as after a checkpoint.
    #[must_use]
    pub fn with_newest(&self, run: Run) -> TableSet {
        TableSet::new(std::iter::once(run).chain(self.runs.iter().cloned()).collect())
    }

    /// Of all runs.
    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.runs.iter().flat_map(Run::tables)
    }

    /// The same tables. Those for which `shelf` gives one have it in the place of their own.
    #[must_use]
    pub fn reshelved(&self, mut shelf: impl FnMut(&Table) -> Option<Shelf>) -> TableSet {
        let mut table = |old: &Arc<Table>| shelf(old).map_or_else(|| Arc::clone(old), |shelf| old.with_shelf(shelf));
        TableSet { runs: self.runs.iter().map(|run| Run::new(run.tables.iter().map(&mut table).collect())).collect() }
    }

    /// The set with neighbouring runs replaced by what they were merged into, newest first. Runs that came meanwhile stay before it.
    #[must_use]
    pub fn with_merged(&self, old: &[Run], merged: impl IntoIterator<Item = Run>) -> TableSet {
        let place = self.place_of(old).expect("runs that are merged stay in the set, side by side");
        let mut runs = self.runs.clone();
        runs.splice(place, merged);
        TableSet::new(runs)
    }

    fn place_of(&self, old: &[Run]) -> Option<Range<usize>> {
        let start = self.runs.iter().position(|run| old.first().is_some_and(|first| run.is_same(first)))?;
        let here = self.runs.get(start..start + old.len())?;
        here.iter().zip(old).all(|(a, b)| a.is_same(b)).then_some(start..start + old.len())
    }

    /// The newest version of the key not after `at`, newest run first.
    #[inline]
    pub fn get(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> Result<Lookup<'_>> {
        if self.runs.is_empty() { Ok(Lookup::Missing) } else { self.get_of_some(keyspace, key, at) }
    }

    /// The newest version of the key. None: a block may have to come from the disk for that, or is damaged.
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
    fn get_of_some(&self, keyspace: Keyspace, key: &[u8], at: CommitTs) -> Result<Lookup<'_>> {
        let hash = Table::hash(keyspace, key);
        // Of several runs, the filters come together.
        if let [run] = &self.runs[..]
            && let [table] = run.tables_of(keyspace, key)
        {
            let likely = table.likely_has(hash);
            return if likely { table.get_likely(keyspace, key, hash, at) } else { table.get(keyspace, key, hash, at) };
        }
        for runs in self.runs.chunks(FILTERS_AT_ONCE) {
            let mut first = [0; FILTERS_AT_ONCE];
            for (first, run) in first.iter_mut().zip(runs) {
                *first = run.table_for(keyspace, key);
                run.tables.get(*first).inspect(|table| table.prefetch_filter(hash));
            }
            for (first, run) in first.into_iter().zip(runs) {
                let found = run.get(first, keyspace, key, hash, at)?;
                if found != Lookup::Missing {
                    return Ok(found);
                }
            }
        }
        Ok(Lookup::Missing)
    }
}
