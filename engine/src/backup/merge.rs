//! Restores the backup of several groups as one standalone database.
//!
//! Guards: commit numbers start above those of all groups. A key that was in a damaged block never
//! has an older value: a restore keeps it unreadable, and a salvage leaves it out.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::Result;
use corering_base::ids::{CommitTs, Expiry, Keyspace, Kind, Lsn, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::now::Now;
use corering_base::options::Compression;
use corering_base::ring::Ring;
use corering_base::slots::{SlotRange, slot_of};
use corering_format::block::Op;
use corering_format::cache_limits::CACHE_LIMITS;
use corering_format::commit_outcome::COMMIT_OUTCOMES;
use corering_format::manifest::Manifest;
use corering_format::placement::{is_stored_on, slot_key};
use corering_format::superblock::Superblock;
use corering_lsm::compaction::{Retention, RunTarget, TABLE_BYTES, WriteExtent, write_run_as};
use corering_lsm::file::TableIdentity;
use corering_lsm::gap::{Gap, coalesce_gaps, gap_runs, write_gaps};
use corering_lsm::run_builder::{LargeValues, RunLayout};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet, open_table};
use corering_lsm::{KeyOrder, MemWriter, NewVersion};
use corering_runtime::{Executor, Fs, Host};

use super::groups::{GroupBackup, describe_later_backup, last_issued, note_issued, read_groups};
use super::prepared_parts::PreparedParts;
use super::restore::{begin_restore, finish_restore, restored_env};
use super::{RestoreReport, TableCopier, backup_table_path, open_backup_table, restored_superblock};
use crate::encryption::copy_keyring;
use crate::prepared::record::{PREPARED, PREPARED_OUTCOMES};
use crate::shard::recover::{ShardEnv, create_shard};

pub(super) async fn restore(
    issued: CommitTs,
    executor: &Rc<dyn Executor>,
    source: &Arc<dyn Fs>,
    host: &Arc<dyn Host>,
) -> Result<RestoreReport> {
    let (mut groups, copier) = (read_groups(source)?, TableCopier::urgent(Rc::clone(executor), &host.clock()));
    if let Some(cause) = describe_later_backup(source)? {
        tracing::warn!("{}: {cause}; restoring the one before it", source.root().display());
    }
    note_issued(&mut groups, issued);
    for GroupBackup { dir, image, .. } in &groups {
        for table in image.tables() {
            copier.check_unless_gap(&open_backup_table(source, &table, &dir.join(backup_table_path(&table)))?).await?;
        }
    }
    let _lock = begin_restore(&host.fs())?;
    Ok(merge_groups(&copier, source, &groups, host, true).await?.report)
}

#[derive(Default)]
pub(crate) struct Merged {
    pub report: RestoreReport,
    /// The keys of damaged blocks.
    pub gaps: Vec<Gap>,
    pub keyspaces: RefCell<BTreeSet<Keyspace>>,
    /// The group from which each commit outcome is taken. Any group may have one, and both halves keep it after a split.
    outcomes: RefCell<BTreeMap<Vec<u8>, SlotRange>>,
}

/// Completes a restore that has begun in `host`'s directory.
pub(crate) async fn merge_groups(
    copier: &TableCopier,
    source: &Arc<dyn Fs>,
    groups: &[GroupBackup],
    host: &Arc<dyn Host>,
    keeps_gaps: bool,
) -> Result<Merged> {
    let (fs, mut merged) = (host.fs(), Merged::default());
    let root = &groups[groups.len() - 1].image;
    let at = groups.iter().map(|group| group.image.at).fold(root.at, Ord::max);
    let superblock = Superblock {
        slots: None,
        needs_0_2: true,
        set_backs: Default::default(),
        ..restored_superblock(root, last_issued(groups), &**host)
    };
    let env = restored_env(&**host, &superblock);
    copy_keyring(source, &fs)?;
    let parts = read_prepared(source, groups)?;
    let prepared = parts.join(!keeps_gaps)?;
    let (mut manifests, mut next_file) = (Vec::new(), 1);
    for shard in (0..superblock.shards).map(ShardId) {
        create_shard(&env, shard)?;
        let Superblock { db_id, ring_version, .. } = superblock;
        let mut manifest = Manifest {
            db_id,
            shard,
            ring_version,
            next_file,
            replay_from: Lsn::ZERO,
            max_ts: at,
            runs: Vec::new(),
            writers: Vec::new(),
        };
        let earlier_gaps = merged.gaps.len();
        for group in groups {
            copy_own_keys(copier, source, group, &parts, &env, &mut manifest, &mut merged).await?;
        }
        add_prepared(copier, &prepared, &env, &mut manifest).await?;
        if keeps_gaps {
            add_gaps(copier, &merged.gaps[earlier_gaps..], &env, &mut manifest).await?;
        }
        next_file = manifest.next_file;
        manifests.push(manifest);
    }
    finish_restore(&fs, &manifests, &superblock)?;
    let tables = manifests.iter().flat_map(|manifest| manifest.runs.iter().flatten());
    let (tables, bytes) = tables.fold((0, 0), |(count, bytes), table| (count + 1, bytes + table.bytes));
    let (wall_ms, shards, lost_ranges) = (root.wall_ms, superblock.shards, merged.gaps.len() as u64);
    merged.report = RestoreReport { at, wall_ms, shards, tables, bytes, lost_ranges, ..RestoreReport::default() };
    Ok(merged)
}

/// Gap tables lie below all groups' runs, where they hide no key of another group.
async fn add_gaps(copier: &TableCopier, gaps: &[Gap], env: &ShardEnv, manifest: &mut Manifest) -> Result<()> {
    let (shard, db_id, dir) = (manifest.shard, env.db_id, ShardPaths::of(manifest.shard).tables);
    let mut next_identity = || {
        manifest.next_file += 1;
        TableIdentity { db_id, shard, id: manifest.next_file - 1 }
    };
    let metas = write_gaps(&copier.executor, &*env.fs, &dir, &mut next_identity, env.ring_version, gaps).await?;
    let tables = metas.iter().map(|meta| open_table(&*env.fs, &dir, db_id, shard, meta)).collect::<Result<_>>()?;
    manifest.runs.extend(gap_runs(tables).iter().map(Run::metas));
    Ok(())
}

pub(super) fn read_prepared(source: &Arc<dyn Fs>, groups: &[GroupBackup]) -> Result<PreparedParts> {
    let mut parts = PreparedParts::default();
    for group in groups {
        for shard in (0..group.image.superblock.shards).map(ShardId) {
            parts.collect(&sources_of(&open_tables(source, group, shard)?), group.slots, group.image.wall_ms)?;
        }
    }
    Ok(parts)
}

fn open_tables(source: &Arc<dyn Fs>, group: &GroupBackup, shard: ShardId) -> Result<TableSet> {
    let part = &group.image.shards[shard.index()];
    let mut tables =
        part.tables().map(|table| open_backup_table(source, &table, &group.dir.join(backup_table_path(&table))));
    let open = |run: &Vec<_>| Ok(Run::new(tables.by_ref().take(run.len()).collect::<Result<_>>()?));
    Ok(TableSet::new(part.manifest.runs.iter().map(open).collect::<Result<_>>()?))
}

fn sources_of(tables: &TableSet) -> Vec<Source> {
    tables.runs().iter().cloned().map(Source::Run).collect()
}

/// Keys without a slot come from the root group, except for the cache limits: every data group has
/// those in force, and the root group may have those from before the cluster grew.
fn is_taken_from(slots: SlotRange, keyspace: Keyspace, key: &[u8]) -> bool {
    match slot_key(keyspace, key) {
        Some(key) => slots.contains(slot_of(key)),
        None if keyspace == CACHE_LIMITS => slots.contains(0),
        None => slots.is_empty(),
    }
}

/// Adds a run with the group's live keys of one shard.
async fn copy_own_keys(
    copier: &TableCopier,
    source: &Arc<dyn Fs>,
    group: &GroupBackup,
    prepared: &PreparedParts,
    env: &ShardEnv,
    manifest: &mut Manifest,
    merged: &mut Merged,
) -> Result<()> {
    let (shard, ring) = (manifest.shard, Ring::new(env.shards, env.vnodes));
    let is_own = |keyspace: Keyspace, key: &[u8]| {
        merged.keyspaces.borrow_mut().insert(keyspace);
        is_stored_on(&ring, shard, keyspace, key)
            && match keyspace {
                PREPARED => false,
                PREPARED_OUTCOMES => prepared.takes_outcome(key, group.slots),
                COMMIT_OUTCOMES => {
                    *merged.outcomes.borrow_mut().entry(key.to_vec()).or_insert(group.slots) == group.slots
                }
                _ => is_taken_from(group.slots, keyspace, key),
            }
    };
    // Each group's set-backs of the clock refer to its own commit numbers, so they are applied here.
    let now = Now { unix_ms: group.image.wall_ms, set_backs: group.image.superblock.set_backs };
    let retention = Retention { snapshots: &[], bottommost: true, now, filter: Some(&is_own) };
    let tables = open_tables(source, group, shard)?;
    let gaps =
        add_run(copier, &sources_of(&tables), LargeValues::Inline(tables.values()), &retention, env, manifest).await?;
    merged.gaps.extend(gaps);
    Ok(())
}

/// Adds a run with the shard's records of prepared transactions.
async fn add_prepared(
    copier: &TableCopier,
    records: &[(Vec<u8>, Vec<u8>)],
    env: &ShardEnv,
    manifest: &mut Manifest,
) -> Result<()> {
    let (ring, mut memory) = (Ring::new(env.shards, env.vnodes), MemWriter::new(KeyOrder::Maintained, env.hash_seed));
    for (name, value) in records.iter().filter(|(name, _)| is_stored_on(&ring, manifest.shard, PREPARED, name)) {
        let op = Op::Put { value, kind: Kind::BYTES, expiry: Expiry::NEVER };
        memory.insert(PREPARED, name, NewVersion { ts: manifest.max_ts, op });
    }
    if memory.table().is_empty() {
        return Ok(());
    }
    let retention = Retention { snapshots: &[], bottommost: true, now: Now::default(), filter: None };
    add_run(copier, &[Source::Memtable(memory.seal())], LargeValues::Unchanged, &retention, env, manifest)
        .await
        .map(drop)
}

/// Returns the keys of damaged blocks.
async fn add_run(
    copier: &TableCopier,
    sources: &[Source],
    large_values: LargeValues<'_>,
    retention: &Retention<'_>,
    env: &ShardEnv,
    manifest: &mut Manifest,
) -> Result<Vec<Gap>> {
    let shard = manifest.shard;
    let dir = ShardPaths::of(shard).tables;
    let target = RunTarget {
        executor: Rc::clone(&copier.executor),
        fs: &*env.fs,
        dir: &dir,
        db_id: env.db_id,
        shard,
        ring_version: env.ring_version,
        next_file: &mut || {
            manifest.next_file += 1;
            manifest.next_file - 1
        },
        table_bytes: TABLE_BYTES,
        compression: Compression::default(),
        progress: None,
        extent: WriteExtent::Full,
    };
    let written = write_run_as(sources, target, retention, RunLayout { large_values, ..RunLayout::default() }).await?;
    for table in &written.tables {
        copier.check(&open_table(&*env.fs, &dir, env.db_id, shard, table)?).await?;
    }
    manifest.runs.extend(Some(written.tables).filter(|run| !run.is_empty()));
    Ok(coalesce_gaps(written.gaps.into_iter().chain(written.lost_values).collect()))
}
