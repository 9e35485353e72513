//! Loads a shard's manifest and the tables that it lists.

use std::collections::HashSet;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::ShardId;
use corering_base::layout::{ShardPaths, parse_table_name};
use corering_format::manifest::{Manifest, TableMeta};
use corering_lsm::file::Table;
use corering_lsm::table_set::{Run, TableSet};
use corering_runtime::Fs;

use crate::shard::recover::ShardEnv;

pub(super) fn decode_manifest(home: &ShardEnv, shard: ShardId, bytes: &[u8]) -> Result<Manifest> {
    let shown = home.fs.root().join(ShardPaths::of(shard).manifest);
    let manifest = Manifest::decode(bytes).map_err(|damage| damage.in_file(&shown, 0))?;
    if manifest.db_id != home.db_id || manifest.shard != shard {
        let what = format!(
            "the manifest belongs to shard {} of database {:016x}, not to shard {shard} of {:016x}",
            manifest.shard, manifest.db_id, home.db_id
        );
        return Err(Error::corrupt(shown, 0, what));
    }
    Ok(manifest)
}

/// Drops tables that were copied for a ring that never took effect. Returns whether there were any.
pub(super) fn drop_future_tables(manifest: &mut Manifest, ring_version: u64) -> bool {
    let before = manifest.runs.len();
    manifest.runs.retain(|run| run.iter().all(|table| table.ring_version <= ring_version));
    manifest.runs.len() != before
}

pub(super) fn remove_unlisted_files(fs: &Arc<dyn Fs>, paths: &ShardPaths, manifest: &Manifest) -> Result<()> {
    let listed: HashSet<u64> = manifest.runs.iter().flatten().map(|table| table.id).collect();
    let shown = fs.root().join(&paths.tables);
    for name in fs.list(&paths.tables).map_err(|e| Error::io("list", &shown, e))? {
        if parse_table_name(&name).is_some_and(|id| !listed.contains(&id)) {
            let path = paths.tables.join(name);
            fs.remove_file(&path).map_err(|e| Error::io("remove", fs.root().join(&path), e))?;
        }
    }
    Ok(())
}

pub(super) fn open_tables(home: &ShardEnv, shard: ShardId, manifest: &Manifest) -> Result<TableSet> {
    TableSet::open_lazily(&*home.fs, &ShardPaths::of(shard).tables, manifest)
}

/// Loads the indexes and filters that most lookups need. The others load on their first use.
pub(super) fn load_newest_indexes(tables: &TableSet, bytes_max: u64) -> Result<()> {
    let mut bytes = 0;
    let is_within_limit = |table: &&Arc<Table>| {
        bytes += table.index_bytes();
        bytes <= bytes_max
    };
    tables.tables().take_while(is_within_limit).try_for_each(|table| table.load_or_rebuild_index())
}

pub(super) fn open_run(home: &ShardEnv, shard: ShardId, metas: &[TableMeta]) -> Result<Run> {
    Run::open(&*home.fs, &ShardPaths::of(shard).tables, home.db_id, shard, metas)
}
