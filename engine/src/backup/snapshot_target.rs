//! The receiving side of a snapshot transfer: builds a new replica from the SSTables that the
//! leader sends.
//!
//! Guards: the directory is marked, and cannot be opened, until everything is durable. Each table
//! is compared with its checksum on arrival, then read back from disk and verified block by block.
//! Crash leaves: the marker `restoring`, like an interrupted restore. The next transfer starts from
//! scratch.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{Epoch, ShardId};
use corering_base::layout::{SUPERBLOCK_FILE, ShardPaths};
use corering_base::options::Options;
use corering_format::backup::{BackupRoot, BackupTable};
use corering_format::manifest::Manifest;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::chunks::ChunkStream;
use corering_runtime::{AlignedBuf, BLOCK, Executor, Fs, Host, IoBuf, IoOp, OpenMode};
use xxhash_rust::xxh3::Xxh3;

use super::copier::TableCopier;
use super::restore::{DirLock, begin_replica, open_backup_table, restored_manifest};
use crate::shard::recover::{ShardEnv, create_shard, sync_dir};

/// The directory of a new replica that is receiving a snapshot.
pub struct SnapshotTarget {
    host: Arc<dyn Host>,
    copier: TableCopier,
    db_id: u64,
    /// Set by the first plan.
    env: Option<ShardEnv>,
    /// The fingerprints of the tables received so far.
    received: BTreeMap<(ShardId, u64), u64>,
    lock: DirLock,
}

/// A [`SnapshotTarget`] between two connections. It may move to another thread.
pub struct SuspendedTarget {
    db_id: u64,
    env: Option<ShardEnv>,
    received: BTreeMap<(ShardId, u64), u64>,
    lock: DirLock,
}

impl SnapshotTarget {
    pub fn suspend(self) -> SuspendedTarget {
        SuspendedTarget { db_id: self.db_id, env: self.env, received: self.received, lock: self.lock }
    }

    /// Continues in the same directory. The next plan keeps the received tables that it lists.
    pub fn resume(host: &Arc<dyn Host>, executor: &Rc<dyn Executor>, suspended: SuspendedTarget) -> SnapshotTarget {
        let SuspendedTarget { db_id, env, received, lock } = suspended;
        let copier = TableCopier::new(Rc::clone(executor), &host.clock());
        SnapshotTarget { host: Arc::clone(host), copier, db_id, env, received, lock }
    }

    /// Takes over a directory that is empty, holds an interrupted transfer, or holds a replica,
    /// which is discarded.
    pub async fn begin(host: &Arc<dyn Host>, executor: &Rc<dyn Executor>) -> Result<SnapshotTarget> {
        let copier = TableCopier::new(Rc::clone(executor), &host.clock());
        let fs = host.fs();
        let lock = copier.run_blocking(move || begin_replica(&fs)).await?;
        let db_id = host.random_u64();
        Ok(SnapshotTarget { host: Arc::clone(host), copier, db_id, env: None, received: BTreeMap::new(), lock })
    }

    /// Accepts the current list of tables. Removes tables of an earlier plan that are not in it.
    pub async fn plan(&mut self, backup: &BackupRoot) -> Result<()> {
        let fs = self.host.fs();
        if let Some(env) = &self.env {
            let Superblock { ring_version, shards, .. } = backup.superblock;
            if (env.ring_version, env.shards) != (ring_version, shards) {
                return Err(Error::invalid("the leader's shard layout changed during the snapshot transfer"));
            }
            self.copier.raise_urgency();
            let planned: BTreeMap<_, _> = backup.tables().map(|table| (key_of(&table), table.fingerprint)).collect();
            let obsolete = self.received.iter().filter(|(key, fingerprint)| planned.get(*key) != Some(*fingerprint));
            let obsolete: Vec<(ShardId, u64)> = obsolete.map(|(key, _)| *key).collect();
            self.received.retain(|key, _| !obsolete.contains(key));
            let remove = move || {
                obsolete.iter().try_for_each(|(shard, id)| {
                    let path = ShardPaths::of(*shard).table(*id);
                    fs.remove_file(&path).map_err(|error| Error::io("remove", fs.root().join(path), error))
                })
            };
            return self.copier.run_blocking(remove).await;
        }
        let env = ShardEnv {
            fs,
            db_id: self.db_id,
            epoch: Epoch(1),
            ring_version: backup.superblock.ring_version,
            history_after: backup.superblock.history_after,
            shards: backup.superblock.shards,
            vnodes: backup.superblock.vnodes,
            slots: backup.superblock.slots,
            hash_seed: self.host.random_u64(),
            has_segment_marker: false,
            copied: None,
            disk_space: Arc::default(),
            value_separation: Default::default(),
            clock: self.host.clock(),
            options: Options::default(),
        };
        let task_env = env.clone();
        self.copier
            .run_blocking(move || (0..task_env.shards).try_for_each(|shard| create_shard(&task_env, ShardId(shard))))
            .await?;
        self.env = Some(env);
        Ok(())
    }

    /// Takes all tables of the plan from a database on this machine, by hard links if possible.
    pub async fn link_tables(&self, source: &Arc<dyn Fs>, backup: &BackupRoot) -> Result<()> {
        let (copier, fs) = (TableCopier::urgent(Rc::clone(&self.copier.executor), &self.host.clock()), self.host.fs());
        for table in backup.tables() {
            let path = ShardPaths::of(table.shard).table(table.meta.id);
            copier.link_or_copy(source, &path, &fs, &path).await?;
        }
        Ok(())
    }

    pub fn has(&self, table: &BackupTable<'_>) -> bool {
        self.received.get(&key_of(table)) == Some(&table.fingerprint)
    }

    /// Receives a table, which arrives as whole blocks followed by a checksum.
    pub async fn receive(&mut self, table: BackupTable<'_>, chunks: &mut dyn ChunkStream) -> Result<()> {
        let (fs, path, len) = (self.host.fs(), ShardPaths::of(table.shard).table(table.meta.id), table.meta.bytes);
        let full_path = fs.root().join(&path);
        let failed = |error| Error::io("receive from the leader", &full_path, error);
        let create = {
            let (fs, path) = (Arc::clone(&fs), path.clone());
            move || fs.open(&path, OpenMode::CreateNewDirect)
        };
        let file = self.copier.run_blocking(create).await.map_err(|error| Error::io("create", &full_path, error))?;
        let (mut at, mut checksum) = (0, Xxh3::new());
        while at < len {
            let chunk = chunks.receive().await.map_err(failed)?;
            let chunk_len = chunk.len() as u64;
            if chunk_len == 0 || !chunk.len().is_multiple_of(BLOCK) || at + chunk_len > len {
                return Err(Error::corrupt(
                    &full_path,
                    at,
                    format!("received an invalid chunk of {chunk_len} bytes for a table of {len} bytes"),
                ));
            }
            checksum.update(&chunk);
            let mut buf = AlignedBuf::zeroed(chunk.len());
            buf.copy_from_slice(&chunk);
            // Each chunk is written durably, because one long sync would delay other writers on
            // this disk.
            let op = IoOp::WriteDurable { offset: at, buf: IoBuf::heap(buf, chunk.len()) };
            let written = self.copier.executor.io(&file, op).await.written();
            written.map_err(|error| Error::io_at("write", &full_path, at, error))?;
            at += chunk_len;
        }
        if chunks.receive().await.map_err(failed)? != checksum.digest().to_le_bytes() {
            return Err(Error::corrupt(&full_path, 0, "the received table does not match its checksum"));
        }
        self.copier.check(&open_backup_table(&fs, &table, &path)?).await?;
        self.received.insert(key_of(&table), table.fingerprint);
        Ok(())
    }

    /// Makes the replica durable once all tables of the plan have arrived. The holder of the
    /// returned lock removes the marker.
    pub async fn finish(self, backup: &BackupRoot) -> Result<DirLock> {
        let manifests: Vec<Manifest> = backup.shards.iter().map(|shard| restored_manifest(self.db_id, shard)).collect();
        let superblock = Superblock {
            db_id: self.db_id,
            epoch: Epoch(1),
            // This replica also waits out any lease that the leader waits out.
            boot: !self.host.boot(),
            has_segment_markers: true,
            is_replica: true,
            ..backup.superblock
        };
        let fs = self.host.fs();
        let save = move || {
            for manifest in &manifests {
                let paths = ShardPaths::of(manifest.shard);
                sync_dir(&fs, &paths.tables)?;
                MirrorFile::load(&fs, &paths.manifest)?.0.save(&manifest.encode()?)?;
            }
            MirrorFile::create(&fs, Path::new(SUPERBLOCK_FILE))?.save(&superblock.encode())
        };
        self.copier.run_blocking(save).await.map(|()| self.lock)
    }
}

fn key_of(table: &BackupTable<'_>) -> (ShardId, u64) {
    (table.shard, table.meta.id)
}
