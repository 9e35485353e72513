//! The backup of a cluster with several groups: a directory with one ordinary backup for each group.
//! A restore merges them into one standalone database.
//!
//! Guards: a restore needs the root group's backup, which is written last, and each slot once.
//! Leaves to the caller: taking all captures at one moment (law 27).

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Keyspace, Lsn, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::now::Now;
use corering_base::options::Compression;
use corering_base::pending::{Pending, pending};
use corering_base::ring::Ring;
use corering_base::slots::{SlotRange, slot_of};
use corering_format::backup::BackupRoot;
use corering_format::manifest::Manifest;
use corering_format::placement::{is_stored_on, slot_key};
use corering_format::superblock::Superblock;
use corering_lsm::compaction::{Retention, RunTarget, TABLE_BYTES, WriteExtent, write_run};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, open_table};
use corering_runtime::host::Machine;
use corering_runtime::{Executor, Fs, Host, ShardMain};

use super::capture::Capture;
use super::create::write_backup;
use super::restore::{begin_restore, finish_restore, restored_env};
use super::store::{BACKUP_ROOT_FILE, BackupStore, list, read_backup_root_in};
use super::{BackupReport, RestoreReport, TableCopier, backup_table_path, open_backup_table, restored_superblock};
use crate::encryption::{EncryptionKey, copy_keyring, has_keyring, unlock_dir};
use crate::engine::Engine;
use crate::shard::recover::{ShardEnv, create_shard};

/// The root group's directory in a backup. The others are named by their first slot, in five digits.
pub const ROOT_GROUP_DIR: &str = "root";

/// A group's state at one moment. It keeps memtables and tables alive.
pub struct GroupCapture(Capture);

impl Engine {
    /// Captures every commit so far. It takes about as long as a write.
    #[doc(hidden)]
    pub async fn capture_group(&self) -> Result<GroupCapture> {
        Capture::take_without_flush(&self.client()).await.map(GroupCapture)
    }

    /// Writes a capture of this engine into a directory that holds no backup yet.
    #[doc(hidden)]
    pub fn back_up_group(&self, GroupCapture(capture): GroupCapture, dest: PathBuf) -> Pending<BackupReport> {
        let (host, (done, report)) = (Arc::clone(self.host()), pending(None));
        let write = async move |executor| {
            let dest = host.fs_at(&dest)?;
            if list(&dest, "")?.iter().any(|name| name == BACKUP_ROOT_FILE) {
                return Err(Error::invalid(format!(
                    "{} already holds a backup: choose a new directory",
                    dest.root().display()
                )));
            }
            let (copier, store) = (TableCopier::new(executor, &host.clock()), BackupStore::open(Arc::clone(&dest))?);
            // Only the root group has one. The others use its data key.
            if has_keyring(&host.fs())? {
                copy_keyring(&host.fs(), &dest)?;
            }
            Ok(write_backup(&copier, capture, &host.fs(), &store).await?.report)
        };
        let task: ShardMain = Box::new(move |executor| Box::pin(async move { done.complete(write(executor).await) }));
        let started = self.backups().workers.start(&**self.host(), "corering-image", task);
        started.map_or_else(|error| Pending::ready(Err(error)), |()| report)
    }
}

fn is_group_dir(name: &str) -> bool {
    name == ROOT_GROUP_DIR || name.len() == 5 && name.bytes().all(|byte| byte.is_ascii_digit())
}

pub(super) fn is_cluster_backup(source: &Arc<dyn Fs>) -> Result<bool> {
    let names = list(source, "")?;
    Ok(names.iter().any(|name| is_group_dir(name)) && names.iter().all(|name| name != BACKUP_ROOT_FILE))
}

/// Unlocks any backup. That of a cluster has its keyring in the root group's directory.
pub(super) fn unlock_backup(dir: &Path, key: Option<&EncryptionKey>) -> Result<Arc<dyn Fs>> {
    let (fs, root) = (Machine::new(dir, false)?.fs(), dir.join(ROOT_GROUP_DIR));
    let unlocked = unlock_dir(if is_cluster_backup(&fs)? && root.exists() { &root } else { dir }, key)?.fs();
    Ok(unlocked.cipher().map(|cipher| cipher.attach_to_fs(&fs)).unwrap_or(fs))
}

struct GroupBackup {
    dir: PathBuf,
    slots: SlotRange,
    image: BackupRoot,
}

/// Returns the groups in the order of their slots, and the root group last.
fn read_groups(source: &Arc<dyn Fs>) -> Result<Vec<GroupBackup>> {
    let mut groups = Vec::new();
    for name in list(source, "")?.into_iter().filter(|name| is_group_dir(name)) {
        let image = read_backup_root_in(source, Path::new(&name))?;
        groups.extend(image.superblock.slots.map(|slots| GroupBackup { dir: name.into(), slots, image }));
    }
    let layout = |group: &GroupBackup| (group.image.shards.len(), group.image.superblock.vnodes);
    let root = groups.last().filter(|root| root.slots.is_empty());
    if root.is_some_and(|root| groups.iter().all(|group| layout(group) == layout(root)))
        && SlotRange::cover_all(groups.iter().map(|group| group.slots))
    {
        return Ok(groups);
    }
    let found: Vec<String> = groups.iter().map(|group| group.dir.display().to_string()).collect();
    Err(Error::invalid(format!(
        "{} is not a complete backup of a cluster: it has only the groups {}. Copy the directories from all nodes into it",
        source.root().display(),
        found.join(", ")
    )))
}

pub(super) async fn restore(
    executor: &Rc<dyn Executor>,
    source: &Arc<dyn Fs>,
    host: &Arc<dyn Host>,
) -> Result<RestoreReport> {
    let (groups, fs) = (read_groups(source)?, host.fs());
    let root = &groups[groups.len() - 1].image;
    let at = groups.iter().map(|group| group.image.at).fold(root.at, Ord::max);
    let issued = groups.iter().map(|group| group.image.superblock.reserved_commits).fold(at, Ord::max);
    let superblock =
        Superblock { slots: None, set_backs: Default::default(), ..restored_superblock(root, issued, &**host) };
    let (_lock, env) = (begin_restore(&fs)?, restored_env(&**host, &superblock));
    let with_keyring =
        if source.cipher().is_some() { &host.fs_at(&source.root().join(ROOT_GROUP_DIR))? } else { source };
    copy_keyring(with_keyring, &fs)?;
    let (copier, mut manifests) = (TableCopier::urgent(Rc::clone(executor), &host.clock()), Vec::new());
    let mut next_file = 1;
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
        for group in &groups {
            copy_own_keys(&copier, source, group, &env, &mut manifest).await?;
        }
        next_file = manifest.next_file;
        manifests.push(manifest);
    }
    finish_restore(&fs, &manifests, &superblock)?;
    let tables = manifests.iter().flat_map(|manifest| manifest.runs.iter().flatten());
    let (tables, bytes) = tables.fold((0, 0), |(count, bytes), table| (count + 1, bytes + table.bytes));
    Ok(RestoreReport {
        at,
        wall_ms: root.wall_ms,
        shards: superblock.shards,
        tables,
        bytes,
        ..RestoreReport::default()
    })
}

/// Adds a run with the group's live keys of one shard. Keys without a slot come from the root group.
async fn copy_own_keys(
    copier: &TableCopier,
    source: &Arc<dyn Fs>,
    group: &GroupBackup,
    env: &ShardEnv,
    manifest: &mut Manifest,
) -> Result<()> {
    let (shard, ring) = (manifest.shard, Ring::new(env.shards, env.vnodes));
    let part = &group.image.shards[shard.index()];
    let mut tables =
        part.tables().map(|table| open_backup_table(source, &table, &group.dir.join(backup_table_path(&table))));
    let mut sources = Vec::new();
    for run in &part.manifest.runs {
        sources.push(Source::Run(Run::new(tables.by_ref().take(run.len()).collect::<Result<_>>()?)));
    }
    let is_own = |keyspace: Keyspace, key: &[u8]| {
        is_stored_on(&ring, shard, keyspace, key)
            && slot_key(keyspace, key).map_or(group.slots.is_empty(), |key| group.slots.contains(slot_of(key)))
    };
    // Each group's set-backs of the clock refer to its own commit numbers, so they are applied here.
    let now = Now { unix_ms: group.image.wall_ms, set_backs: group.image.superblock.set_backs };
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
    let written =
        write_run(&sources, target, &Retention { snapshots: &[], bottommost: true, now, filter: Some(&is_own) })
            .await?;
    if !written.gaps.is_empty() {
        return Err(Error::corrupt(source.root().join(&group.dir), 0, "some keys of this group are in damaged blocks"));
    }
    for table in &written.tables {
        copier.check(&open_table(&*env.fs, &dir, env.db_id, shard, table)?).await?;
    }
    manifest.runs.extend(Some(written.tables).filter(|run| !run.is_empty()));
    Ok(())
}
