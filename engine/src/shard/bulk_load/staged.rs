//! The staged entries of a logged bulk load: writing them, deleting them, and turning them into the
//! load's run (docs/internals/bulk-load.md).
//!
//! Guards: a run has every staged entry of its shard. An entry that cannot be read is an error.

use std::path::Path;
use std::rc::Rc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Keyspace};
use corering_format::block::{EntryRef, Op};
use corering_format::ephemeral::{EPHEMERALS, parse_entry_key};
use corering_format::manifest::TableMeta;
use corering_format::range_tombstone::RangeTombstone;
use corering_format::record::OpRef;
use corering_format::staged_load::{LOAD_KEY, LoadId, STAGED, STAGING_FLAG, parse_staged, staged_value};
use corering_lsm::Lookup;
use corering_lsm::compaction::{RunTarget, TABLE_BYTES};
use corering_lsm::file::TableIdentity;
use corering_lsm::merge::{Direction, MergePicker};
use corering_lsm::source::{Cursor, Source};
use corering_lsm::table_set::TableSet;
use corering_lsm::writer::TableWriter;

use super::Chunk;
use crate::shard::edits::plain_put;
use crate::shard::tx::Tx;
use crate::write_batch::Destination;

impl Tx<'_> {
    /// Stages a chunk whose keys all belong to the operation's only shard.
    pub(crate) fn stage(&mut self, id: LoadId, chunk: &Chunk) {
        for (keyspace, key, value, expiry) in chunk.entries() {
            let (key, value) = (id.staged_key(keyspace, key), staged_value(value, expiry));
            self.write_to(
                0,
                OpRef { keyspace: STAGED, key: &key, change: plain_put(&value) },
                Destination::LogAndMemory,
            );
        }
    }

    /// Deletes the staged entries of the loads from `first` to `last`. The operation must hold all
    /// shards.
    pub(crate) fn delete_staged(&mut self, first: LoadId, last: LoadId) -> Result<()> {
        let (lower, upper) = (first.encode().to_vec(), Some(LoadId(last.0 + 1).encode().to_vec()));
        self.write_tombstone(&RangeTombstone { keyspace: STAGED, lower, upper })
    }

    /// Deletes the staged entries of all loads up to commit `start`, and the staging flag unless a
    /// later load has set it.
    pub(crate) fn delete_abandoned_loads(&mut self, start: CommitTs) -> Result<()> {
        if self.last_change(STAGING_FLAG, LOAD_KEY)? <= start {
            self.delete(STAGING_FLAG, LOAD_KEY)?;
        }
        self.delete_staged(LoadId(0), LoadId(start.0))
    }
}

/// Reads the newest values of the keys with one prefix. Unlike a scan, it fails at a damaged block.
/// It ignores range tombstones.
pub(super) struct PrefixReader {
    cursors: Vec<Cursor>,
    picker: MergePicker,
    keyspace: Keyspace,
    prefix: Vec<u8>,
}

impl PrefixReader {
    fn new(tables: &TableSet, keyspace: Keyspace, prefix: &[u8]) -> Result<PrefixReader> {
        let runs = tables.runs().iter().cloned();
        let mut cursors: Vec<Cursor> = runs.map(|run| Source::Run(run).cursor()).collect::<Result<_>>()?;
        cursors.iter_mut().try_for_each(|cursor| cursor.seek(keyspace, prefix))?;
        let picker = MergePicker::new(Direction::Forward, &cursors);
        Ok(PrefixReader { cursors, picker, keyspace, prefix: prefix.to_vec() })
    }

    pub fn of_staged(tables: &TableSet, id: LoadId) -> Result<PrefixReader> {
        PrefixReader::new(tables, STAGED, &id.encode())
    }

    /// Calls `f` with each key and value, in key order.
    pub async fn for_each(mut self, mut f: impl AsyncFnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        while let Some(position) = self.picker.choose(&self.cursors) {
            let entry = position.entry();
            if entry.keyspace != self.keyspace || !entry.key.starts_with(&self.prefix) {
                break;
            }
            if let Op::Put { value, .. } = entry.op {
                f(entry.key, value).await?;
            }
            self.picker.tied().try_for_each(|tied| self.cursors[tied].next_key())?;
        }
        Ok(())
    }
}

/// Writes the run of a load that committed as `version`, for a shard that is not serving. `tables`
/// must have exactly the shard's earlier commits.
pub(crate) async fn write_logged_load(
    tables: &TableSet,
    id: LoadId,
    version: CommitTs,
    target: RunTarget<'_>,
) -> Result<Vec<TableMeta>> {
    let dir = target.fs.root().join(target.dir);
    let mut run = OfflineRunWriter { target, version, table: None, written: Vec::new() };
    let add_staged = async |key: &[u8], value: &[u8]| run.add(staged_put(key, value, &dir)?).await;
    PrefixReader::of_staged(tables, id)?.for_each(add_staged).await?;
    // A loaded key loses its owner. Internal keyspaces sort after those of users.
    let release_owner = async |entry: &[u8], _: &[u8]| {
        let (keyspace, key) = parse_entry_key(entry).map_err(|damage| damage.in_file(&dir, 0))?;
        if tables.get(STAGED, &id.staged_key(keyspace, key), CommitTs::MAX)? == Lookup::Missing {
            return Ok(());
        }
        run.add(OpRef { keyspace: EPHEMERALS, key: entry, change: Op::Delete }).await
    };
    PrefixReader::new(tables, EPHEMERALS, &[])?.for_each(release_owner).await?;
    run.finish_table().await?;
    Ok(run.written)
}

/// Decodes a staged entry from the tables in `dir`.
pub(super) fn staged_put<'a>(key: &'a [u8], value: &'a [u8], dir: &Path) -> Result<OpRef<'a>> {
    parse_staged(key, value).map_err(|damage| damage.in_file(dir, 0))
}

struct OfflineRunWriter<'a> {
    target: RunTarget<'a>,
    version: CommitTs,
    table: Option<TableWriter>,
    written: Vec<TableMeta>,
}

impl OfflineRunWriter<'_> {
    async fn add(&mut self, op: OpRef<'_>) -> Result<()> {
        let RunTarget { executor, fs, dir, db_id, shard, ring_version, next_file, table_bytes, compression, .. } =
            &mut self.target;
        let table = match &mut self.table {
            Some(table) => table,
            None => {
                let identity = TableIdentity { db_id: *db_id, shard: *shard, id: next_file() };
                let table = TableWriter::create(Rc::clone(executor), *fs, dir, identity, *ring_version, *compression);
                self.table.insert(table?)
            }
        };
        table.add(&EntryRef { keyspace: op.keyspace, key: op.key, ts: self.version, op: op.change }, true).await?;
        if table.has_reached(*table_bytes, TABLE_BYTES) { self.finish_table().await } else { Ok(()) }
    }

    async fn finish_table(&mut self) -> Result<()> {
        if let Some(table) = self.table.take() {
            self.written.push(table.finish().await?);
        }
        Ok(())
    }
}
