//! The staged entries of a logged bulk load: writing them, deleting them, and turning them into the
//! load's run (docs/internals/bulk-load.md).
//!
//! Guards: a run has every staged entry of its shard. An entry that cannot be read is an error.

use std::path::Path;

use corering_base::error::Result;
use corering_base::ids::CommitTs;
use corering_format::block::{EntryRef, Op};
use corering_format::ephemeral::{EPHEMERALS, parse_entry_key};
use corering_format::manifest::TableMeta;
use corering_format::range_tombstone::RangeTombstone;
use corering_format::record::OpRef;
use corering_format::staged_load::{LOAD_KEY, LoadId, STAGED, STAGING_FLAG, parse_staged, staged_value};
use corering_lsm::Lookup;
use corering_lsm::compaction::RunTarget;
use corering_lsm::run_builder::RunBuilder;
use corering_lsm::table_set::TableSet;

use super::Chunk;
use super::run_reader::for_each_value;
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

/// Writes the run of a load that committed as `version`, for a shard that is not serving. `tables`
/// must have exactly the shard's earlier commits.
pub(crate) async fn write_logged_load(
    tables: &TableSet,
    id: LoadId,
    version: CommitTs,
    target: RunTarget<'_>,
) -> Result<Vec<TableMeta>> {
    let dir = target.fs.root().join(target.dir);
    let mut run = RunBuilder::new(target);
    let mut add = async |op: OpRef<'_>| {
        run.table()?.add(&EntryRef { keyspace: op.keyspace, key: op.key, ts: version, op: op.change }, true).await?;
        if run.is_table_full() { run.finish_table().await } else { Ok(()) }
    };
    let add_staged = async |key: &[u8], value: &[u8]| add(staged_put(key, value, &dir)?).await;
    for_each_value(tables, STAGED, &id.encode(), add_staged).await?;
    // A loaded key loses its owner. Internal keyspaces sort after those of users.
    let release_owner = async |entry: &[u8], _: &[u8]| {
        let (keyspace, key) = parse_entry_key(entry).map_err(|damage| damage.in_file(&dir, 0))?;
        if tables.get(STAGED, &id.staged_key(keyspace, key), CommitTs::MAX)? == Lookup::Missing {
            return Ok(());
        }
        add(OpRef { keyspace: EPHEMERALS, key: entry, change: Op::Delete }).await
    };
    for_each_value(tables, EPHEMERALS, &[], release_owner).await?;
    run.finish().await
}

/// Decodes a staged entry from the tables in `dir`.
pub(super) fn staged_put<'a>(key: &'a [u8], value: &'a [u8], dir: &Path) -> Result<OpRef<'a>> {
    parse_staged(key, value).map_err(|damage| damage.in_file(dir, 0))
}
