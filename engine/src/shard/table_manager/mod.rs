//! The table manager: owns a shard's live SSTables, its manifest and the files, and runs flushes
//! and compactions.
//!
//! Guards: a table is read only once its bytes, its directory entry and the manifest that lists it
//! are durable. It is removed only once no manifest lists it. Its inputs are released only after
//! every block of it has been read back from the disk.
//! Crash leaves: files that no manifest lists; the next open removes them.

mod backlog;
mod block_caches;
pub mod disk_budget;
mod garbage;
mod incremental;
mod loading;
mod manifest_io;
mod notify;
mod removal;
mod reshard;
pub(super) mod table_sizes;
mod values;
mod writing;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backlog::Backlog;
use block_caches::BlockCaches;
use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::{CommitTs, Keyspace, Lsn, ShardId};
use corering_base::layout::ShardPaths;
use corering_base::now::Now;
use corering_base::ring::Ring;
use corering_format::manifest::{Manifest, TableMeta};
use corering_format::mirror_file::MirrorFile;
use corering_format::placement::is_stored_on;
use corering_format::range_tombstone::RANGE_TOMBSTONES;
use corering_lsm::compaction::{CompactionJob, CompactionLimits, Retention};
use corering_lsm::lost_keys::{GapRuns, close_gaps};
use corering_lsm::source::Source;
use corering_lsm::table_set::{Run, TableSet};
use corering_lsm::{Memtable, Progress, ProgressCallback, compaction};
use corering_runtime::{Clock, Executor, off_core};
use corering_txn::snapshots::Snapshots;
use garbage::LivePages;
use incremental::IncrementalCompaction;
use loading::encode_with_pending;
use manifest_io::{decode_manifest, drop_future_tables, load_newest_indexes, open_tables, remove_unlisted_files};
use notify::Notify;
use values::ValueCollector;
use writing::{RunRequest, WrittenRun};

use super::read_priority::ReadPriority;
use super::recover::ShardEnv;
use super::view::ShardView;

/// How often a shard polls for its turn to run an incremental compaction.
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Tables are moved instead of rewritten only if they have `1 / MOVED_TABLE_DIVISOR` of the full size.
const MOVED_TABLE_DIVISOR: u64 = 16;

/// Manages the tables of one shard. Used only on the shard's thread; nothing is borrowed across an
/// await.
pub struct TableManager {
    state: RefCell<ManagerState>,
    home: ShardEnv,
    shard: ShardId,
    paths: ShardPaths,
    mirror_returned: Notify,
    failed_sync: FailedSync,
    block_caches: BlockCaches,
    read_priority: RefCell<ReadPriority>,
    backlog: Backlog,
    collector: ValueCollector,
    /// Makes a compaction discard its output and fail with [`Error::Closed`], unless it uses the reserve.
    pub(super) cancels_compactions: Cell<bool>,
}

struct ManagerState {
    /// `None` while a manifest update is being saved.
    mirror: Option<MirrorFile>,
    manifest: Manifest,
    tables: Arc<TableSet>,
    serving: Option<ServingContext>,
    /// Obsolete runs: no manifest lists them, but readers may still use them, so their files exist.
    retired: Vec<Run>,
    /// The incremental compaction in progress, if any.
    incremental: Option<IncrementalCompaction>,
    /// The run of a bulk load that is committing. Saved manifests list it; `manifest` does not.
    pending_load: Vec<TableMeta>,
}

/// The first failed sync. Flush and compaction share a directory, so a failure reported to one may
/// also have lost the other's directory entry, and no later sync would report that. It is recorded
/// where it happens, before anything else can be synced.
#[derive(Clone, Default)]
struct FailedSync(Arc<OnceLock<Error>>);

impl FailedSync {
    fn record<T>(&self, outcome: Result<T>) -> Result<T> {
        if let Err(error @ Error::Io { op: "sync", .. }) = &outcome {
            let _ = self.0.set(error.clone());
        }
        outcome
    }

    fn check(&self) -> Result<()> {
        self.0.get().map_or(Ok(()), |error| Err(error.clone()))
    }
}

/// How long expired values stay stored while there are watches. An expiry is reported by deleting
/// the value, which must therefore still be there (`watch/expiry.rs`).
const WATCHED_EXPIRY_KEPT_MS: u64 = 60_000;

/// The context that compactions need once the shard is serving.
#[derive(Clone)]
struct ServingContext {
    /// `None` if the memtables are empty during compactions.
    view: Option<Arc<ShardView>>,
    snapshots: Arc<Snapshots>,
    clock: Arc<dyn Clock>,
    ring: Arc<Ring>,
    ring_version: u64,
}

/// What a compaction keeps: visible versions of the keys that the current ring assigns to this
/// shard.
struct CompactionRules<'a> {
    snapshots: &'a [CommitTs],
    now: Now,
    ring: &'a Ring,
    ring_version: u64,
}

/// Each shard numbers its new tables in its own range. Blocks, index and filter record their table
/// but not its shard, so only this detects a write misdirected into another shard's table.
const NUMBERS_PER_SHARD: u64 = 1_000_000_000_000;

impl TableManager {
    /// Creates the manifest of an empty shard.
    pub fn create(home: &ShardEnv, shard: ShardId) -> Result<()> {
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

    /// Reads the manifest, resolves an interrupted bulk load or resharding, removes unlisted
    /// files, and opens the listed tables.
    pub fn load(home: &ShardEnv, shard: ShardId) -> Result<TableManager> {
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
        let mut manifest_mirror = mirror;
        let had_load = manifest.resolve_pending_load(home.history_after);
        if drop_future_tables(&mut manifest, home.ring_version) || had_load {
            manifest_mirror.save(&manifest.encode()?)?;
        }
        remove_unlisted_files(&home.fs, &paths, &manifest)?;
        manifest.next_file = manifest.next_file.max(u64::from(shard.0) * NUMBERS_PER_SHARD + 1);
        let block_caches = BlockCaches::new(&home.options, home.shards);
        let tables = block_caches.adopt(open_tables(home, shard, &manifest)?);
        load_newest_indexes(&tables, home.options.limits.index_bytes_at_open / u64::from(home.shards))?;
        let state = ManagerState {
            mirror: Some(manifest_mirror),
            manifest,
            tables,
            serving: None,
            retired: Vec::new(),
            incremental: None,
            pending_load: Vec::new(),
        };
        Ok(TableManager {
            state: RefCell::new(state),
            home: home.clone(),
            shard,
            paths,
            mirror_returned: Notify::default(),
            failed_sync: FailedSync::default(),
            block_caches,
            read_priority: RefCell::default(),
            backlog: Backlog::default(),
            collector: ValueCollector::default(),
            cancels_compactions: Cell::new(false),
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

    /// The number of tables and their total bytes.
    pub fn size(&self) -> (u64, u64) {
        let state = self.state.borrow();
        (state.tables.table_count(), state.tables.bytes())
    }

    /// Keys in tables, counting a key once for each run that has it.
    pub fn keys(&self) -> u64 {
        self.tables().runs().iter().flat_map(Run::tables).map(|table| table.meta().keys).sum()
    }

    /// Starts serving. `view` gives access to the memtables.
    pub fn serve(
        &self,
        view: Option<Arc<ShardView>>,
        snapshots: Arc<Snapshots>,
        clock: Arc<dyn Clock>,
        ring: Arc<Ring>,
        ring_version: u64,
    ) {
        self.state.borrow_mut().serving = Some(ServingContext { view, snapshots, clock, ring, ring_version });
    }

    /// Decides which collection pages a compaction that starts now must keep.
    fn live_pages<'a>(&self, snapshots: &'a [CommitTs]) -> LivePages<'a> {
        let view = self.state.borrow().serving.as_ref().and_then(|serving| serving.view.clone());
        LivePages::new(view, &self.tables(), snapshots)
    }

    /// What has expired by this time has expired for every reader, and was reported to watches.
    pub fn expiry_horizon(&self) -> Now {
        let ServingContext { view, snapshots, clock, .. } = self.serving();
        let now = view.as_ref().map_or_else(|| clock.now(), |view| view.time_at(view.visible(), clock.now()));
        let is_watched = view.is_some_and(|view| view.is_watched.load(Ordering::Relaxed));
        let delay_ms = if is_watched && !planted(Canary::DropUnreportedExpiry) { WATCHED_EXPIRY_KEPT_MS } else { 0 };
        snapshots.expiry_horizon(now.earlier_by(delay_ms))
    }

    fn serving(&self) -> ServingContext {
        self.state.borrow().serving.clone().expect("compactions and flushes run only while the shard is serving")
    }

    /// Flushes sealed memtables (newest first) as the newest run, and makes log replay start at
    /// `end`.
    pub async fn flush(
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
            now: self.expiry_horizon(),
            // Without older tables, tombstones have nothing to shadow.
            bottommost: self.state.borrow().tables.is_empty(),
            filter: None,
        };
        self.flush_with(executor, memtables, end, retention, serving.ring_version, Some(progress)).await
    }

    async fn flush_with(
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
        let request = RunRequest { progress, ..self.run_request(&sources, &retention, ring_version) };
        let WrittenRun { run, values, dropped_tombstones, .. } = self.write_run(executor, request).await?;
        self.update_manifest(executor, |manifest, tables| {
            let tables = tables.with_newest(run).with_values(&[], [values]).with_dropped_tombstones(dropped_tombstones);
            manifest.runs = tables.metas();
            manifest.replay_from = manifest.replay_from.max(end);
            manifest.max_ts = manifest.max_ts.max(max_ts);
            tables
        })
        .await
    }

    /// Runs one compaction, or one step of it, if there are too many runs, if some tables hold keys
    /// that moved to another shard, or if value tables have much garbage.
    pub async fn compact_once(
        &self,
        executor: &Rc<dyn Executor>,
        limits: CompactionLimits,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Option<Arc<TableSet>>> {
        let _running = self.backlog.enter();
        let compacted = self.compact_or_collect(executor, limits, on_progress).await;
        if compacted.is_err() {
            self.collector.abandon_sweep();
        }
        if self.state.borrow().incremental.is_none() {
            self.backlog.release(0);
        }
        compacted
    }

    async fn compact_or_collect(
        &self,
        executor: &Rc<dyn Executor>,
        limits: CompactionLimits,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Option<Arc<TableSet>>> {
        if self.state.borrow().incremental.is_some() {
            return self.compact_next_part(executor, on_progress).await.map(Some);
        }
        if self.collector.is_sweeping() {
            return self.sweep_next_tables(executor, on_progress).await.map(Some);
        }
        let limits = self.plan_sweep(&**executor, limits).await;
        // Under sustained writes a compaction is always due.
        let can_wait = [CompactionLimits::default(), CompactionLimits::WRITE_BURST].contains(&limits)
            && !self.collector.is_sweeping()
            && !self.is_behind();
        if can_wait && let Some(tables) = self.tidy_value_tables(executor, on_progress).await? {
            return Ok(Some(tables));
        }
        self.backlog.wait_for_newer_compactions().await;
        let (tables, ring_version) = (self.tables(), self.serving().ring_version);
        let picked = pick_before_unreadable(&tables, limits)
            .or_else(|| compaction::pick_compaction(&tables, limits))
            .or_else(|| pick_run_to_rewrite(&tables, ring_version));
        drop(tables);
        let Some(job) = picked else {
            let collected = self.tidy_value_tables(executor, on_progress).await?;
            if collected.is_none() && !self.has_retired() {
                self.read_priority.take();
            }
            return Ok(collected);
        };
        self.backlog.claim(0, &job.runs);
        if limits.runs_max > 0 && self.is_trivial_move(&job) {
            return self.move_tables(executor, &job).await.map(Some);
        }
        if let Some(parts) = self.plan_parts(&job, limits) {
            while parts.uses_reserve && !self.home.disk_space.try_start_compaction(self.shard) {
                executor.sleep(TURN_POLL_INTERVAL).await;
            }
            self.state.borrow_mut().incremental = Some(IncrementalCompaction::new(job, parts));
            return self.compact_next_part(executor, on_progress).await.map(Some);
        }
        self.compact_while_serving(executor, job, on_progress).await.map(Some)
    }

    /// Whether the job's tables can form one run as they are (a trivial move).
    fn is_trivial_move(&self, job: &CompactionJob) -> bool {
        job.is_concatenation(self.table_bytes_min().max(self.table_bytes() / MOVED_TABLE_DIVISOR))
            && job.runs[0].tables()[0].meta().ring_version == self.serving().ring_version
            && !self.has_many_tombstones(job)
    }

    async fn move_tables(&self, executor: &Rc<dyn Executor>, job: &CompactionJob) -> Result<Arc<TableSet>> {
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let tables = tables.with_concatenated(&job.runs);
            manifest.runs = tables.metas();
            tables
        };
        self.update_manifest(executor, change).await
    }

    async fn compact_while_serving(
        &self,
        executor: &Rc<dyn Executor>,
        job: CompactionJob,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Arc<TableSet>> {
        let serving = self.serving();
        let snapshots = serving.snapshots.list(self.shard);
        let rules = CompactionRules {
            snapshots: &snapshots,
            now: self.expiry_horizon(),
            ring: &serving.ring,
            ring_version: serving.ring_version,
        };
        let progress = Progress::for_compaction(&job.runs, on_progress).cancelled_by(Some(&self.cancels_compactions));
        self.compact(executor, job, rules, Some(&progress)).await
    }

    /// The input size of the next compaction under these limits; `None` if none is due.
    pub fn pending_compaction_bytes(&self, limits: CompactionLimits) -> Option<u64> {
        compaction::pick_compaction(&self.tables(), limits).map(|job| job.bytes)
    }

    async fn compact(
        &self,
        executor: &Rc<dyn Executor>,
        job: CompactionJob,
        rules: CompactionRules<'_>,
        progress: Option<&Progress<'_>>,
    ) -> Result<Arc<TableSet>> {
        let CompactionRules { snapshots, now, ring, ring_version } = rules;
        let old = job.runs;
        let sources: Vec<Source> = old.iter().cloned().map(Source::Run).collect();
        let pages = self.live_pages(snapshots);
        let keep = |keyspace: Keyspace, key: &[u8]| {
            is_stored_on(ring, self.shard, keyspace, key) && pages.should_keep(keyspace, key)
        };
        let retention = Retention { snapshots, bottommost: job.bottommost, now, filter: Some(&keep) };
        let request = RunRequest { progress, ..self.run_request(&sources, &retention, ring_version) };
        let WrittenRun { run, values, gaps, dropped_tombstones, .. } = self.write_run(executor, request).await?;
        let GapRuns { open: gaps, closed } = if job.bottommost {
            let gaps = close_gaps(&**executor, &run, gaps, snapshots.first().copied().unwrap_or(CommitTs::MAX)).await?;
            gaps.close_lost_pages(&**executor, &pages.sources_after(&old, &run)).await?
        } else {
            GapRuns { open: gaps, closed: Vec::new() }
        };
        let change = |manifest: &mut Manifest, tables: &TableSet| {
            let merged = tables.with_compacted(&old, [run, values].into_iter().chain(gaps));
            manifest.runs = merged.metas();
            merged.with_dropped_tombstones(dropped_tombstones)
        };
        let tables = self.update_manifest(executor, change).await?;
        self.state.borrow_mut().retired.extend(old.into_iter().chain(closed));
        Ok(tables)
    }

    /// Updates the manifest and the table set together, one update at a time: on disk first, then
    /// in memory. Fails after a failed sync.
    async fn update_manifest(
        &self,
        executor: &Rc<dyn Executor>,
        change: impl FnOnce(&mut Manifest, &TableSet) -> TableSet,
    ) -> Result<Arc<TableSet>> {
        let mut mirror = self.take_mirror().await?;
        let guard = ManifestUpdateGuard(self);
        let outcome = match self.prepare_update(change) {
            Ok((manifest, bytes, tables)) => {
                let failed = self.failed_sync.clone();
                let save = move || {
                    let saved = failed.check().and_then(|()| failed.record(mirror.save(&bytes)));
                    (mirror, saved)
                };
                let saved;
                (mirror, saved) = off_core(&**executor, save).await;
                saved.map(|()| (manifest, tables))
            }
            Err(error) => Err(error),
        };
        std::mem::forget(guard);
        let mut state = self.state.borrow_mut();
        state.mirror = Some(mirror);
        self.mirror_returned.notify_all();
        let (manifest, tables) = outcome?;
        // File numbers may have been allocated during the save.
        let next_file = manifest.next_file.max(state.manifest.next_file);
        state.manifest = Manifest { next_file, ..manifest };
        state.tables = Arc::clone(&tables);
        self.backlog.on_change();
        Ok(tables)
    }

    /// Waits for exclusive access to the manifest file. Flushes and compactions compete for it.
    async fn take_mirror(&self) -> Result<MirrorFile> {
        loop {
            self.failed_sync.check()?;
            let mirror = self.state.borrow_mut().mirror.take();
            match mirror {
                Some(mirror) => return Ok(mirror),
                None => self.mirror_returned.wait().await,
            }
        }
    }

    /// Computes the manifest and table set that result from a change.
    fn prepare_update(
        &self,
        change: impl FnOnce(&mut Manifest, &TableSet) -> TableSet,
    ) -> Result<(Manifest, Vec<u8>, Arc<TableSet>)> {
        let state = self.state.borrow();
        let mut manifest = state.manifest.clone();
        let tables = self.block_caches.adopt(change(&mut manifest, &state.tables));
        let bytes = encode_with_pending(&manifest, &state.pending_load)?;
        Ok((manifest, bytes, tables))
    }
}

/// A drop guard for a manifest update that panics or is cancelled. The manifest's state on disk is
/// then unknown, so waiters get an error.
struct ManifestUpdateGuard<'a>(&'a TableManager);

impl Drop for ManifestUpdateGuard<'_> {
    fn drop(&mut self) {
        let manager = self.0;
        let path = manager.home.fs.root().join(&manager.paths.manifest);
        let cause = std::io::Error::other("a manifest update was interrupted");
        let _ = manager.failed_sync.record::<()>(Err(Error::io("sync", path, cause)));
        manager.mirror_returned.notify_all();
    }
}

/// Compactions of an unreadable table will probably fail, so the runs that are newer come first.
fn pick_before_unreadable(tables: &TableSet, limits: CompactionLimits) -> Option<CompactionJob> {
    let runs = tables.runs();
    let at = runs.iter().position(|run| run.tables().iter().any(|table| table.is_unreadable()))?;
    let job = compaction::pick_compaction(&TableSet::new(runs[..at].to_vec()), CompactionLimits::default())?;
    // A manual compaction must return the read error.
    (limits != CompactionLimits::FULL).then_some(CompactionJob { bottommost: false, ..job })
}

/// Picks a run that may hold keys that moved to another shard, or that has a table to replace.
fn pick_run_to_rewrite(tables: &TableSet, ring_version: u64) -> Option<CompactionJob> {
    let runs = tables.runs();
    let at = runs.iter().rposition(|run| run.needs_rewrite(ring_version))?;
    // After an interrupted incremental compaction, a newer run may hold keys under this run's range
    // tombstones.
    let bottommost = at + 1 == runs.len() && (at == 0 || !may_have_range_tombstones(&runs[at]));
    Some(CompactionJob { runs: vec![runs[at].clone()], bottommost, bytes: runs[at].bytes() })
}

fn may_have_range_tombstones(run: &Run) -> bool {
    run.tables().iter().any(|table| table.meta().upper.keyspace >= RANGE_TOMBSTONES)
}

// Former name.
#[doc(hidden)]
pub use self::{TableManager as Keeper, disk_budget as room};
