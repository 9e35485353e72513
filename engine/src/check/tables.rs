//! Checks a shard's SSTables: every byte, and every key's owner on the ring.

use std::collections::HashSet;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace};
use corering_base::layout::parse_table_name;
use corering_format::manifest::TableMeta;
use corering_lsm::Lookup;
use corering_lsm::file::Table;
use corering_lsm::source::{Cursor, Source};
use corering_lsm::table_set::{Run, TableSet, open_table};
use corering_lsm::value_tables::ValueTables;
use corering_runtime::OnMiss;

use super::shard::ShardContext;
use super::{Findings, IMPORT_MARKER, ShardCheck, list};

pub fn check(ctx: &ShardContext<'_>, found: &mut ShardCheck, out: &mut Findings<'_>) {
    check_names(ctx, out);
    // Missing values need no report of their own if their table cannot be opened.
    let values = open_value_tables(ctx).ok();
    for run in &ctx.manifest.runs {
        for meta in run {
            let path = ctx.fs.root().join(ctx.paths.table(meta.id));
            let current = ctx.superblock.ring_version;
            if meta.ring_version > current {
                // Its whole run is dropped with it. The keys are still on their old shard.
                let at = meta.ring_version;
                let what = format!("copied for ring version {at}, which never replaced version {current}");
                out.note(path, format!("{what}; the next open drops it"));
                continue;
            }
            found.tables += 1;
            match check_table(ctx, meta, values.as_ref(), out) {
                Ok(entries) => found.entries += entries,
                Err(error) => out.report_error(error),
            }
        }
    }
}

/// Notes files that the manifest does not list.
fn check_names(ctx: &ShardContext<'_>, out: &mut Findings<'_>) {
    let listed: HashSet<u64> = ctx.manifest.runs.iter().flatten().map(|table| table.id).collect();
    for name in list(ctx.fs, &ctx.paths.tables, out) {
        let path = ctx.fs.root().join(ctx.paths.tables.join(&name));
        match parse_table_name(&name) {
            Some(id) if listed.contains(&id) => {}
            Some(_) => out.note(path, "no manifest lists this table; the next open removes it"),
            None => out.note(path, "not a table file"),
        }
    }
}

fn open_value_tables(ctx: &ShardContext<'_>) -> Result<ValueTables> {
    let open = |meta| open_listed(ctx, meta).map(|table| Run::new(vec![table]));
    let metas = ctx.manifest.runs.iter().flatten().filter(|meta| meta.has_values());
    metas.map(open).collect::<Result<_>>().map(ValueTables::new)
}

fn open_listed(ctx: &ShardContext<'_>, meta: &TableMeta) -> Result<Arc<Table>> {
    open_table(&**ctx.fs, &ctx.paths.tables, ctx.manifest.writer_of(meta.id), ctx.shard, meta)
}

fn check_table(
    ctx: &ShardContext<'_>,
    meta: &TableMeta,
    values: Option<&ValueTables>,
    out: &mut Findings<'_>,
) -> Result<u64> {
    let table = open_listed(ctx, meta)?;
    table.verify(&mut |bytes| out.count_read(table.path(), bytes))?;
    if meta.has_values() {
        return Ok(0);
    }
    values.map_or(Ok(()), |values| values.check_references(&table))?;
    if (meta.lower.keyspace..=meta.upper.keyspace).contains(&Keyspace::OF_DAEMON[0]) {
        find_import_marker(ctx, &table)?;
    }
    if meta.ring_version == ctx.superblock.ring_version {
        check_owner(ctx, table)?;
    }
    Ok(meta.entries)
}

fn find_import_marker(ctx: &ShardContext<'_>, table: &Arc<Table>) -> Result<()> {
    let (keyspace, set) = (Keyspace::OF_DAEMON[0], TableSet::new(vec![Run::new(vec![Arc::clone(table)])]));
    let found = match set.get_stored(keyspace, IMPORT_MARKER, CommitTs::MAX, OnMiss::Wait)? {
        Lookup::Found(value) if ctx.misplaced(keyspace, IMPORT_MARKER).is_none() => (value.version, true),
        Lookup::Deleted { version } => (version, false),
        Lookup::Found(_) | Lookup::Missing => return Ok(()),
    };
    ctx.import_marker.update(|newest| newest.max(found));
    Ok(())
}

/// Checks that every key of a table written for the current ring belongs to its shard.
fn check_owner(ctx: &ShardContext<'_>, table: Arc<Table>) -> Result<()> {
    let path = table.path().to_path_buf();
    let run = Run::new(vec![table]);
    let mut cursor: Cursor = Source::Run(run).cursor()?;
    cursor.seek(Keyspace(0), &[])?;
    while let Some((keyspace, key)) = cursor.key() {
        if let Some(what) = ctx.misplaced(keyspace, key) {
            let what = format!("keyspace {}: {what}, though the table should hold only its shard's keys", keyspace.0);
            return Err(Error::corrupt(path, 0, what));
        }
        cursor.next_key()?;
    }
    Ok(())
}
