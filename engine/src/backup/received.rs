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
use corering_base::ids::{Life, ShardId};
use corering_base::layout::{SUPERBLOCK_FILE, ShardPaths};
use corering_base::options::Options;
use corering_format::image::{Image, ImageTable};
use corering_format::manifest::Manifest;
use corering_format::mirror_file::MirrorFile;
use corering_format::superblock::Superblock;
use corering_runtime::chunks::Chunks;
use corering_runtime::{AlignedBuf, BLOCK, Executor, Host, IoBuf, IoOp, OpenMode};
use xxhash_rust::xxh3::Xxh3;

use super::carry::Carrier;
use super::restore::{Lock, begin_copy, manifest_in, open_named};
use crate::shard::recover::{Home, create_shard, sync_dir};

/// The directory of a new replica that is receiving a snapshot.
pub struct Received {
    host: Arc<dyn Host>,
    carrier: Carrier,
    db_id: u64,
    /// Set by the first plan.
    home: Option<Home>,
    /// The fingerprints of the tables received so far.
    there: BTreeMap<(ShardId, u64), u64>,
    lock: Lock,
}

/// A [`SnapshotTarget`] between two connections. It may move to another thread.
pub struct Suspended {
    db_id: u64,
    home: Option<Home>,
    there: BTreeMap<(ShardId, u64), u64>,
    lock: Lock,
}

impl Received {
    pub fn suspend(self) -> Suspended {
        Suspended { db_id: self.db_id, home: self.home, there: self.there, lock: self.lock }
    }

    /// Continues in the same directory. The next plan keeps the received tables that it lists.
    pub fn resume(host: &Arc<dyn Host>, executor: &Rc<dyn Executor>, suspended: Suspended) -> Received {
        let Suspended { db_id, home, there, lock } = suspended;
        let carrier = Carrier::new(Rc::clone(executor), &host.clock());
        Received { host: Arc::clone(host), carrier, db_id, home, there, lock }
    }

    /// Takes over a directory that is empty, holds an interrupted transfer, or holds a replica,
    /// which is discarded.
    pub async fn begin(host: &Arc<dyn Host>, executor: &Rc<dyn Executor>) -> Result<Received> {
        let carrier = Carrier::new(Rc::clone(executor), &host.clock());
        let fs = host.fs();
        let lock = carrier.aside(move || begin_copy(&fs)).await?;
        let db_id = host.random_u64();
        Ok(Received { host: Arc::clone(host), carrier, db_id, home: None, there: BTreeMap::new(), lock })
    }

    /// Accepts the current list of tables. Removes tables of an earlier plan that are not in it.
    pub async fn plan(&mut self, image: &Image) -> Result<()> {
        let fs = self.host.fs();
        if let Some(home) = &self.home {
            let Superblock { ring_version, shards, .. } = image.superblock;
            if (home.ring_version, home.shards) != (ring_version, shards) {
                return Err(Error::invalid("the leader's shard layout changed during the snapshot transfer"));
            }
            self.carrier.hurry();
            let named: BTreeMap<_, _> = image.tables().map(|table| (key_of(&table), table.print)).collect();
            let gone = self.there.iter().filter(|(key, print)| named.get(*key) != Some(*print));
            let gone: Vec<(ShardId, u64)> = gone.map(|(key, _)| *key).collect();
            self.there.retain(|key, _| !gone.contains(key));
            let remove = move || {
                gone.iter().try_for_each(|(shard, id)| {
                    let path = ShardPaths::of(*shard).table(*id);
                    fs.remove_file(&path).map_err(|error| Error::io("remove", fs.root().join(path), error))
                })
            };
            return self.carrier.aside(remove).await;
        }
        let home = Home {
            fs,
            db_id: self.db_id,
            life: Life(1),
            ring_version: image.superblock.ring_version,
            shards: image.superblock.shards,
            vnodes: image.superblock.vnodes,
            hash_seed: self.host.random_u64(),
            is_noted: false,
            copied: None,
            room: Arc::default(),
            clock: self.host.clock(),
            options: Options::default(),
        };
        let make = home.clone();
        self.carrier.aside(move || (0..make.shards).try_for_each(|shard| create_shard(&make, ShardId(shard)))).await?;
        self.home = Some(home);
        Ok(())
    }

    pub fn has(&self, table: &ImageTable<'_>) -> bool {
        self.there.get(&key_of(table)) == Some(&table.print)
    }

    /// Receives a table, which arrives as whole blocks followed by a checksum.
    pub async fn receive(&mut self, table: ImageTable<'_>, chunks: &mut dyn Chunks) -> Result<()> {
        let (fs, path, len) = (self.host.fs(), ShardPaths::of(table.shard).table(table.meta.id), table.meta.bytes);
        let shown = fs.root().join(&path);
        let failed = |error| Error::io("receive from the leader", &shown, error);
        let create = {
            let (fs, path) = (Arc::clone(&fs), path.clone());
            move || fs.open(&path, OpenMode::CreateNewDirect)
        };
        let file = self.carrier.aside(create).await.map_err(|error| Error::io("create", &shown, error))?;
        let (mut at, mut sum) = (0, Xxh3::new());
        while at < len {
            let chunk = chunks.receive().await.map_err(failed)?;
            let part = chunk.len() as u64;
            if part == 0 || !chunk.len().is_multiple_of(BLOCK) || at + part > len {
                return Err(Error::corrupt(&shown, at, format!("received an invalid chunk of {part} bytes for a table of {len} bytes")));
            }
            sum.update(&chunk);
            let mut buf = AlignedBuf::zeroed(chunk.len());
            buf.copy_from_slice(&chunk);
            // Each chunk is written durably, because one long sync would delay other writers on
            // this disk.
            let op = IoOp::WriteDurable { offset: at, buf: IoBuf::heap(buf, chunk.len()) };
            let written = self.carrier.executor.io(&file, op).await.written();
            written.map_err(|error| Error::io_at("write", &shown, at, error))?;
            at += part;
        }
        if chunks.receive().await.map_err(failed)? != sum.digest().to_le_bytes() {
            return Err(Error::corrupt(&shown, 0, "the received table does not match its checksum"));
        }
        self.carrier.check(&open_named(&fs, &table, &path)?).await?;
        self.there.insert(key_of(&table), table.print);
        Ok(())
    }

    /// Makes the replica durable once all tables of the plan have arrived. The holder of the
    /// returned lock removes the marker.
    pub async fn finish(self, image: &Image) -> Result<Lock> {
        let manifests: Vec<Manifest> = image.shards.iter().map(|shard| manifest_in(self.db_id, shard)).collect();
        let superblock = Superblock {
            db_id: self.db_id,
            life: Life(1),
            // This replica also waits out any lease that the leader waits out.
            boot: !self.host.boot(),
            is_noted: true,
            is_copy_of_group: true,
            ..image.superblock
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
        self.carrier.aside(save).await.map(|()| self.lock)
    }
}

fn key_of(table: &ImageTable<'_>) -> (ShardId, u64) {
    (table.shard, table.meta.id)
}
