//! The target database of a salvage. It is created empty and receives its tables before it is
//! opened for use.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, ShardId};
use corering_base::layout::{SUPERBLOCK_FILE, ShardPaths};
use corering_base::now::Now;
use corering_base::options::{Compression, Options, Unfinished};
use corering_base::ring::{Ring, VNODES};
use corering_format::manifest::Manifest;
use corering_format::mirror_file::MirrorFile;
use corering_format::placement::routing_key;
use corering_format::superblock::Superblock;
use corering_lsm::Memtable;
use corering_lsm::compaction::{Retention, RunTarget, TABLE_BYTES, WriteExtent, write_run_as};
use corering_lsm::file::TableIdentity;
use corering_lsm::gap::Gap;
use corering_lsm::run_builder::{LargeValues, RunLayout};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet};
use corering_runtime::{Executor, Fs, Host, InlineExecutor};

use super::marker::Marker;
use crate::backup::forget_mark;
use crate::encryption::{EncryptionKey, unlock_dir};
use crate::engine::Engine;
use crate::shard::recover::sync_dir;

pub struct Target {
    pub fs: Arc<dyn Fs>,
    pub executor: Rc<dyn Executor>,
    pub db_id: u64,
    ring: Ring,
    now: Now,
    next_file: Cell<u64>,
    /// The keyspaces that have keys.
    keyspaces: RefCell<BTreeSet<Keyspace>>,
}

impl Target {
    /// Creates an empty database that keeps the old one's commit number and lease guarantees.
    pub(super) fn create(
        to: &Path,
        key: Option<&EncryptionKey>,
        shards: u16,
        old: Option<&Superblock>,
    ) -> Result<(Target, Marker)> {
        let (marker, lock) = Marker::begin(to)?;
        forget_mark(&marker.fs)?;
        drop(lock);
        let options = Options {
            shards: Some(shards),
            error_if_exists: true,
            encryption_key: key.cloned(),
            finishes: Some(Unfinished::Salvage),
            ..Options::default()
        };
        Engine::open(to, options)?.close()?;
        let host = unlock_dir(to, key)?;
        let fs = host.fs();
        let path = Path::new(SUPERBLOCK_FILE);
        let (mut mirror, record) = MirrorFile::load(&fs, path)?;
        let bytes = record.ok_or_else(|| {
            Error::corrupt(fs.root().join(path), 0, "the superblock is empty, although it was just written")
        })?;
        let own = Superblock::decode(&bytes)
            .map_err(|error| Error::Incompatible { path: fs.root().join(path), what: error.to_string() })?;
        let old = old.unwrap_or(&own);
        let reserved_commits = old.reserved_commits.max(own.reserved_commits);
        // Commits and leases that a crash may have lost count as lost in the new database too.
        let record = Superblock {
            reserved_commits,
            // The log is not copied, so no watch can resume.
            history_after: reserved_commits,
            latest_ms: old.latest_ms.max(own.latest_ms),
            set_backs: old.set_backs,
            unsynced_lease_ms: old.unsynced_lease_ms,
            boot: old.boot,
            sessions_lost: old.sessions_lost,
            sessions_lost_boot: old.sessions_lost_boot,
            ..own
        };
        mirror.save(&record.encode())?;
        Ok((Target::new(&*host, &own), marker))
    }

    /// For a directory that has the empty shards of the database with the superblock `own`.
    pub fn new(host: &dyn Host, own: &Superblock) -> Target {
        Target {
            fs: host.fs(),
            executor: InlineExecutor::executor(),
            db_id: own.db_id,
            ring: Ring::new(own.shards, VNODES),
            now: host.clock().now(),
            next_file: Cell::new(1),
            keyspaces: RefCell::default(),
        }
    }

    pub fn keyspaces(&self) -> Vec<Keyspace> {
        self.keyspaces.borrow().iter().copied().collect()
    }

    /// Allocates an unused table number in the new database.
    pub fn next_file(&self) -> u64 {
        self.next_file.replace(self.next_file.get() + 1)
    }

    pub fn identity(&self, shard: ShardId) -> TableIdentity {
        TableIdentity { db_id: self.db_id, shard, id: self.next_file() }
    }

    /// Merges all sources, newest first, into one run and lists it in the shard's manifest.
    /// `newest` is the old shard's last commit. Returns the keys whose large values are lost.
    pub async fn write_shard(
        &self,
        shard: ShardId,
        memtables: Vec<Arc<Memtable>>,
        runs: Vec<Run>,
        newest: CommitTs,
    ) -> Result<Vec<Gap>> {
        let (paths, tables) = (ShardPaths::of(shard), TableSet::new(runs));
        let sources: Vec<Source> =
            memtables.into_iter().map(Source::Memtable).chain(tables.runs().iter().cloned().map(Source::Run)).collect();
        let is_own = |keyspace: Keyspace, key: &[u8]| {
            self.keyspaces.borrow_mut().insert(keyspace);
            self.ring.owner_of_key(routing_key(keyspace, key)) == shard
        };
        let retention = Retention { snapshots: &[], bottommost: true, now: self.now, filter: Some(&is_own) };
        let first = self.next_file.get();
        let (mut mirror, record) = MirrorFile::load(&self.fs, &paths.manifest)?;
        let full_path = self.fs.root().join(&paths.manifest);
        let bytes = record
            .ok_or_else(|| Error::corrupt(&full_path, 0, "the manifest is empty, although it was just written"))?;
        let manifest = Manifest::decode(&bytes).map_err(|damage| damage.in_file(&full_path, 0))?;
        let target = RunTarget {
            executor: Rc::clone(&self.executor),
            fs: &*self.fs,
            dir: &paths.tables,
            db_id: self.db_id,
            shard,
            ring_version: manifest.ring_version,
            next_file: &mut || self.next_file(),
            table_bytes: TABLE_BYTES,
            compression: Compression::default(),
            progress: None,
            extent: WriteExtent::Full,
        };
        let layout = RunLayout { large_values: LargeValues::Inline(tables.values()), ..RunLayout::default() };
        let written = write_run_as(&sources, target, &retention, layout).await?;
        drop((sources, tables));
        // The tables rebuilt from corrupt ones are no longer needed.
        for id in 1..first {
            let path = paths.table(id);
            if self.fs.exists(&path).map_err(|e| Error::io("look for", self.fs.root().join(&path), e))? {
                self.fs.remove_file(&path).map_err(|e| Error::io("remove", self.fs.root().join(&path), e))?;
            }
        }
        sync_dir(&self.fs, &paths.tables)?;
        let runs = if written.tables.is_empty() { Vec::new() } else { vec![written.tables] };
        let (next_file, max_ts) = (manifest.next_file.max(self.next_file.get()), manifest.max_ts.max(newest));
        mirror.save(&Manifest { runs, next_file, max_ts, ..manifest }.encode()?)?;
        Ok(written.lost_values)
    }
}
