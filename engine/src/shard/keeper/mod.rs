//! Keeps a shard's tables: which are in force, what the manifest says of them, and the files.
//!
//! Guards: a table is read only once its bytes, its name and the manifest that names it are durable, and removed only once no
//! manifest does; what it was made of is let go only once the disk has given back every block of it.
//! Crash leaves: files that no manifest names; the next opening removes them.

mod garbage;
mod named;
mod parts;
mod removal;
mod reshard;
pub mod room;
mod shelves;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corering_base::error::{Error, Result};
use corering_base::event::Event;
use corering_base::ids::{CommitTs, Keyspace, Lsn, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::now::Now;
use corering_base::ring::Ring;
use corering_format::manifest::{Manifest, TableMeta};
use corering_format::mirror_file::MirrorFile;
use corering_format::placement::placed_by;
use corering_lsm::compaction::{Extent, Job, Limits, Retention, RunTarget, Written};
use corering_lsm::file::TableIdentity;
use corering_lsm::gap::{gap_runs, write_gaps};
use corering_lsm::lost_keys::{Gaps, close_gaps};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet, open_table};
use corering_lsm::{Memtable, Progress, Tell, compaction};
use corering_runtime::{Clock, Executor, off_core};
use corering_txn::snapshots::Snapshots;
use garbage::LivePages;
use named::{decode_manifest, forget_future_tables, open_run, open_tables, remove_unnamed_files};
use parts::Parts;
use room::table_bytes;
use shelves::Shelves;

use super::recover::{Home, sync_dir};
use super::view::ShardView;

/// How often a shard looks whether it is its turn to merge part by part.
const TURN: Duration = Duration::from_millis(100);
/// Bytes of a written table that are read back at a time: larger requests hold up durable writes.
const READ_BACK: u64 = 256 << 10;

/// The tables of one shard. Used on its own thread; nothing is borrowed across an await.
pub struct Keeper {
    state: RefCell<State>,
    home: Home,
    shard: ShardId,
    paths: ShardPaths,
    mirror_is_back: Event,
    failed_sync: FailedSync,
    shelves: Shelves,
}

struct State {
    /// Not there while a change is being saved.
    mirror: Option<MirrorFile>,
    manifest: Manifest,
    tables: Arc<TableSet>,
    serving: Option<Serving>,
    /// Runs that no manifest names any more, which readers may still use; their files are there.
    retired: Vec<Run>,
    /// A merge that goes part by part, and has parts left.
    parts: Option<Parts>,
}

/// The first failed sync. A checkpoint and a merge share a directory: what one of them was told is lost may be the other's
/// name too, and no later sync would say so. It is noted where it fails, before anything else can be synced.
#[derive(Clone, Default)]
struct FailedSync(Arc<OnceLock<Error>>);

impl FailedSync {
    fn note<T>(&self, outcome: Result<T>) -> Result<T> {
        if let Err(error @ Error::Io { op: "sync", .. }) = &outcome {
            let _ = self.0.set(error.clone());
        }
        outcome
    }

    fn check(&self) -> Result<()> {
        self.0.get().map_or(Ok(()), |error| Err(error.clone()))
    }
}

/// What merges need to know once the shard serves.
#[derive(Clone)]
struct Serving {
    /// `None`: there is nothing in memory while tables are merged.
    view: Option<Arc<ShardView>>,
    snapshots: Arc<Snapshots>,
    clock: Arc<dyn Clock>,
    ring: Arc<Ring>,
    ring_version: u64,
}

/// What a merge keeps: versions that somebody may see, of keys that are this shard's by the ring in force.
struct Keeps<'a> {
    snapshots: &'a [CommitTs],
    now: Now,
    ring: &'a Ring,
    ring_version: u64,
}

/// Each shard numbers its new tables in a range of its own. Blocks, index and filter name their table
/// and not its shard, so those that a disk puts into another shard's table are known by this alone.
const NUMBERS_PER_SHARD: u64 = 1_000_000_000_000;

impl Keeper {
    /// Make the manifest of an empty shard.
    pub fn create(home: &Home, shard: ShardId) -> Result<()> {
        let paths = ShardPaths::of(shard);
        let manifest = Manifest {
            db_id: home.db_id,
            shard,
            ring_version: home.ring_version,
            next_file: 1,
            replay_from: Lsn::ZERO,
            max_ts: CommitTs::ZERO,
            runs: Vec::new(),
            writers: Vec::new(),
        };
        MirrorFile::create(&home.fs, &paths.manifest)?.save(&manifest.encode()?)
    }

    /// Read the manifest, forget what an interrupted change of the shard count named in it, remove files that it does not name,
    /// and open the tables that it does.
    pub fn load(home: &Home, shard: ShardId) -> Result<Keeper> {
        let paths = ShardPaths::of(shard);
        let shown = home.fs.root().join(&paths.manifest);
        let (mirror, record) = MirrorFile::load(&home.fs, &paths.manifest)?;
        let Some(bytes) = record else {
            return Err(Error::corrupt(
                shown,
                0,
                "the manifest was never written, though the superblock names the shard",
            ));
        };
        let mut manifest = decode_manifest(home, shard, &bytes)?;
        let mut keeper_mirror = mirror;
        if forget_future_tables(&mut manifest, home.ring_version) {
            keeper_mirror.save(&manifest.encode()?)?;
        }
        remove_unnamed_files(&home.fs, &paths, &manifest)?;
        manifest.next_file = manifest.next_file.max(u64::from(shard.0) * NUMBERS_PER_SHARD + 1);
        let shelves = Shelves::new(home.options.unpacked_bytes(home.shards));
        let tables = shelves.adopt(open_tables(home, shard, &manifest)?);
        let state =
            State { mirror: Some(keeper_mirror), manifest, tables, serving: None, retired: Vec::new(), parts: None };
        Ok(Keeper {
            state: RefCell::new(state),
            home: home.clone(),
            shard,
            paths,
            mirror_is_back: Event::default(),
            failed_sync: FailedSync::default(),
            shelves,
        })
    }

    pub fn replay_from(&self) -> Lsn {
        self.state.borrow().manifest.replay_from
    }

    pub fn max_commit(&self) -> CommitTs {
        self.state.borrow().manifest.max_ts
    }

    pub fn next_file(&self) -> u64 {
        self.state.borrow().manifest.next_file
    }

    pub fn tables(&self) -> Arc<TableSet> {
        Arc::clone(&self.state.borrow().tables)
    }

    /// Tables and their bytes.
    pub fn size(&self) -> (u64, u64) {
        let state = self.state.borrow();
        (state.tables.table_count(), state.tables.bytes())
    }

    /// Keys in tables, counting a key once for each run that has it.
    pub fn keys(&self) -> u64 {
        self.state.borrow().manifest.runs.iter().flatten().map(|table| table.keys).sum()
    }

    /// `view`: whose memory has what is not in tables.
    pub fn serve(
        &self,
        view: Option<Arc<ShardView>>,
        snapshots: Arc<Snapshots>,
        clock: Arc<dyn Clock>,
        ring: Arc<Ring>,
        ring_version: u64,
    ) {
        self.state.borrow_mut().serving = Some(Serving { view, snapshots, clock, ring, ring_version });
    }

    /// Which pages of collections a merge that begins now has to keep.
    fn live_pages<'a>(&self, snapshots: &'a [CommitTs]) -> LivePages<'a> {
        let view = self.state.borrow().serving.as_ref().and_then(|serving| serving.view.clone());
        LivePages::new(view, &self.tables(), snapshots)
    }

    fn serving(&self) -> Serving {
        self.state.borrow().serving.clone().expect("merges and checkpoints run while the shard serves")
    }

    /// Write sealed memtables (newest first) as the newest run, and have replay start at `end`.
    pub async fn write_checkpoint(
        &self,
        executor: &Rc<dyn Executor>,
        memtables: &[Arc<Memtable>],
        end: Lsn,
        progress: &Progress<'_>,
    ) -> Result<Arc<TableSet>> {
        let serving = self.serving();
        let snapshots = serving.snapshots.list(self.shard);
        let retention = Retention {
            snapshots: &snapshots,
            now: serving.snapshots.expiry_horizon(serving.clock.now()),
            // With no table below, nothing is hidden by a delete.
            bottom: self.state.borrow().tables.is_empty(),
            keep: None,
        };
        self.checkpoint_as(executor, memtables, end, retention, serving.ring_version, Some(progress)).await
    }

    async fn checkpoint_as(
        &self,
        executor: &Rc<dyn Executor>,
        memtables: &[Arc<Memtable>],
        end: Lsn,
        retention: Retention<'_>,
        ring_version: u64,
        progress: Option<&Progress<'_>>,
    ) -> Result<Arc<TableSet>> {
        let sources: Vec<Source> = memtables.iter().cloned().map(Source::Memtable).collect();
        let max_ts = memtables.iter().map(|m| m.max_ts()).max().unwrap_or(CommitTs::ZERO);
        let order = RunOrder { progress, ..self.own_run(&sources, &retention, ring_version) };
        let WrittenRun { run, .. } = self.write_run(executor, order).await?;
        self.change(executor, |manifest, tables| {
            let tables = tables.with_newest(run);
            manifest.runs = tables.metas();
            manifest.replay_from = manifest.replay_from.max(end);
            manifest.max_ts = manifest.max_ts.max(max_ts);
            tables
        })
        .await
    }

    /// Runs that came since there were enough for a merge.
    pub fn runs_behind(&self) -> usize {
        compaction::count_runs(&self.state.borrow().tables).saturating_sub(Limits::default().runs_max + 1)
    }

    /// Merge some tables if there are too many, or if some hold keys that moved to another shard.
    pub async fn merge_once(
        &self,
        executor: &Rc<dyn Executor>,
        limits: Limits,
        tell: &Tell<'_>,
    ) -> Result<Option<Arc<TableSet>>> {
        let serving = self.serving();
        let tables = self.tables();
        let picked = compaction::pick(&tables, limits).or_else(|| impure(&tables, serving.ring_version));
        let is_under_way = self.state.borrow().parts.is_some();
        let job = match picked {
            _ if is_under_way => return self.merge_part(executor, tell).await.map(Some),
            None => return Ok(None),
            Some(job) => job,
        };
        if self.is_too_large(&job) {
            while !self.home.room.begin_merge(self.shard) {
                executor.sleep(TURN).await;
            }
            self.state.borrow_mut().parts = Some(Parts::new(job));
            return self.merge_part(executor, tell).await.map(Some);
        }
        let snapshots = serving.snapshots.list(self.shard);
        let keeps = Keeps {
            snapshots: &snapshots,
            now: serving.snapshots.expiry_horizon(serving.clock.now()),
            ring: &serving.ring,
            ring_version: serving.ring_version,
        };
        let progress = Progress::of_runs(&job.runs, tell);
        self.merge(executor, job, keeps, Some(&progress)).await.map(Some)
    }

    /// What the next merge would take, if it would take more room than there is.
    fn is_too_large(&self, job: &Job) -> bool {
        self.room_left().is_some_and(|left| left < job.bytes)
    }

    /// Of the next merge by these limits; none if there is nothing to merge.
    pub fn bytes_to_merge(&self, limits: Limits) -> Option<u64> {
        compaction::pick(&self.tables(), limits).map(|job| job.bytes)
    }

    async fn merge(
        &self,
        executor: &Rc<dyn Executor>,
        job: Job,
        keeps: Keeps<'_>,
        progress: Option<&Progress<'_>>,
    ) -> Result<Arc<TableSet>> {
        let Keeps { snapshots, now, ring, ring_version } = keeps;
        let old = job.runs;
        let sources: Vec<Source> = old.iter().cloned().map(Source::Run).collect();
        let pages = self.live_pages(snapshots);
        let keep = |keyspace: Keyspace, key: &[u8]| {
            ring.owner_of_key(placed_by(keyspace, key)) == self.shard && pages.keeps(keyspace, key)
        };
        let retention = Retention { snapshots, bottom: job.bottom, now, keep: Some(&keep) };
        let order = RunOrder { progress, ..self.own_run(&sources, &retention, ring_version) };
        let WrittenRun { run, gaps, .. } = self.write_run(executor, order).await?;
        let Gaps { open: gaps, closed } = if job.bottom {
            close_gaps(&**executor, &run, gaps, snapshots.first().copied().unwrap_or(CommitTs::MAX)).await?
        } else {
            Gaps { open: gaps, closed: Vec::new() }
        };
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let merged = tables.with_merged(&old, std::iter::once(run).chain(gaps));
            manifest.runs = merged.metas();
            merged
        };
        let tables = self.change(executor, change).await?;
        self.state.borrow_mut().retired.extend(old.into_iter().chain(closed));
        Ok(tables)
    }

    fn own_run<'a>(&self, sources: &'a [Source], retention: &'a Retention<'a>, ring_version: u64) -> RunOrder<'a> {
        let extent = Extent::Whole;
        RunOrder { into: self.shard, sources, retention, first_file: None, ring_version, progress: None, extent }
    }

    /// Write a run into a shard's directory, make its names durable, and read it back: a manifest may name it.
    async fn write_run(&self, executor: &Rc<dyn Executor>, order: RunOrder<'_>) -> Result<WrittenRun> {
        let RunOrder { into, sources, retention, first_file, ring_version, progress, extent } = order;
        let dir = ShardPaths::of(into).tables;
        let mut given = 0;
        let mut next_id = || match first_file {
            Some(first) => {
                given += 1;
                first + given - 1
            }
            None => {
                let mut state = self.state.borrow_mut();
                state.manifest.next_file += 1;
                state.manifest.next_file - 1
            }
        };
        let target = RunTarget {
            executor: Rc::clone(executor),
            fs: &*self.home.fs,
            dir: &dir,
            db_id: self.home.db_id,
            shard: into,
            ring_version,
            next_file: &mut next_id,
            table_bytes: table_bytes(&*self.home.fs),
            compression: self.home.options.compression,
            progress,
            extent,
        };
        let Written { tables: metas, gaps, up_to } = compaction::write_run(sources, target, retention).await?;
        let mut next_identity = || TableIdentity { db_id: self.home.db_id, shard: into, id: next_id() };
        let lost = write_gaps(executor, &*self.home.fs, &dir, &mut next_identity, ring_version, &gaps).await?;
        if !metas.is_empty() || !lost.is_empty() {
            let (fs, failed) = (Arc::clone(&self.home.fs), self.failed_sync.clone());
            off_core(&**executor, move || failed.note(sync_dir(&fs, &dir))).await?;
        }
        let run = self.read_back(executor, into, &metas, progress).await?;
        let gaps = gap_runs(open_run(&self.home, into, &lost)?.tables().to_vec());
        Ok(WrittenRun { run, gaps, up_to })
    }

    /// Tables are written past the kernel's memory: what it has of them comes from the disk. If that lost a write, or put it elsewhere, it
    /// is found here, while the run can be made again. And readers, who find these keys in memory or in tables that were read before,
    /// will not wait for the disk in the middle of a get.
    async fn read_back(
        &self,
        executor: &Rc<dyn Executor>,
        of: ShardId,
        metas: &[TableMeta],
        progress: Option<&Progress<'_>>,
    ) -> Result<Run> {
        let bytes = metas.iter().map(|meta| meta.bytes).sum();
        let mut tables = Vec::with_capacity(metas.len());
        for meta in metas {
            let (home, named) = (self.home.clone(), meta.clone());
            let table = off_core(&**executor, move || {
                open_table(&*home.fs, &ShardPaths::of(of).tables, home.db_id, of, &named)
            })
            .await?;
            let mut checked = 0;
            for at in (0..meta.bytes).step_by(READ_BACK as usize) {
                let loaded = Arc::clone(&table);
                off_core(&**executor, move || loaded.load_blocking(at..at + READ_BACK)).await?;
                checked = table.check_blocks(checked, at + READ_BACK)?;
                if let Some(progress) = progress {
                    progress.read_back(READ_BACK, bytes);
                }
                compaction::let_others_run(&**executor, progress).await;
            }
            tables.push(table);
        }
        Ok(Run::new(tables))
    }

    /// Change manifest and tables together, one change at a time: on disk first, then in memory. Not after a failed sync.
    async fn change(
        &self,
        executor: &Rc<dyn Executor>,
        change: impl FnOnce(&mut Manifest, &TableSet) -> TableSet,
    ) -> Result<Arc<TableSet>> {
        let mut mirror = self.take_mirror().await?;
        let lost = LostMirror(self);
        let outcome = match self.changed_by(change) {
            Ok((manifest, bytes, tables)) => {
                let failed = self.failed_sync.clone();
                let save = move || {
                    let saved = failed.check().and_then(|()| failed.note(mirror.save(&bytes)));
                    (mirror, saved)
                };
                let saved;
                (mirror, saved) = off_core(&**executor, save).await;
                saved.map(|()| (manifest, tables))
            }
            Err(error) => Err(error),
        };
        std::mem::forget(lost);
        let mut state = self.state.borrow_mut();
        state.mirror = Some(mirror);
        self.mirror_is_back.set();
        let (manifest, tables) = outcome?;
        // Numbers of files went on being given out.
        let next_file = manifest.next_file.max(state.manifest.next_file);
        state.manifest = Manifest { next_file, ..manifest };
        state.tables = Arc::clone(&tables);
        Ok(tables)
    }

    /// The manifest's file, once nobody else changes it. There are two who do, checkpoints and merges.
    async fn take_mirror(&self) -> Result<MirrorFile> {
        loop {
            self.failed_sync.check()?;
            let mirror = self.state.borrow_mut().mirror.take();
            match mirror {
                Some(mirror) => return Ok(mirror),
                None => self.mirror_is_back.wait().await,
            }
        }
    }

    /// What a change makes of manifest and tables.
    fn changed_by(
        &self,
        change: impl FnOnce(&mut Manifest, &TableSet) -> TableSet,
    ) -> Result<(Manifest, Vec<u8>, Arc<TableSet>)> {
        let state = self.state.borrow();
        let mut manifest = state.manifest.clone();
        let tables = self.shelves.adopt(change(&mut manifest, &state.tables));
        let bytes = manifest.encode()?;
        Ok((manifest, bytes, tables))
    }
}

/// Whoever changed the manifest ended by a panic, or was dropped, and nobody knows what the disk has of it: that is told to whoever waits.
struct LostMirror<'a>(&'a Keeper);

impl Drop for LostMirror<'_> {
    fn drop(&mut self) {
        let keeper = self.0;
        let path = keeper.home.fs.root().join(&keeper.paths.manifest);
        let cause = std::io::Error::other("a change of the manifest ended half-way");
        let _ = keeper.failed_sync.note::<()>(Err(Error::io("sync", path, cause)));
        keeper.mirror_is_back.set();
    }
}

/// A run to be written.
struct RunOrder<'a> {
    into: ShardId,
    sources: &'a [Source],
    retention: &'a Retention<'a>,
    /// Its tables' numbers begin here; without it, the manifest gives them.
    first_file: Option<u64>,
    ring_version: u64,
    progress: Option<&'a Progress<'a>>,
    extent: Extent,
}

/// What became of it.
struct WrittenRun {
    run: Run,
    /// Stand for keys that could not be read, right behind the run.
    gaps: Vec<Run>,
    /// See [`Written::up_to`].
    up_to: Option<(Keyspace, Vec<u8>)>,
}

/// A run that may hold keys which moved to another shard, to be rewritten without them.
fn impure(tables: &TableSet, ring_version: u64) -> Option<Job> {
    let runs = tables.runs();
    let is_impure = |run: &Run| run.tables().iter().any(|table| table.meta().ring_version != ring_version);
    let at = runs.iter().rposition(is_impure)?;
    Some(Job { runs: vec![runs[at].clone()], bottom: at + 1 == runs.len(), bytes: runs[at].bytes() })
}
