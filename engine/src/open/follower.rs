//! Opens a replica as a follower. It stays in recovery, applying committed proposals, until it
//! becomes leader and serves.
//!
//! Guards: shards hold only complete, committed proposals. What a remote leader assigned (commit
//! numbers, the expiry time) is durable here before anything depends on it.
//! Crash leaves: tables. The next open reapplies the proposals after them.

mod readers;
mod slots;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::layout::SUPERBLOCK_FILE;
use corering_base::now::Now;
use corering_base::options::Options;
use corering_base::pending::Completer;
use corering_format::mirror_file::MirrorFile;
use corering_format::proposal::{ProposalHeader, ProposalRef};
use corering_format::superblock::{Superblock, is_misread_by_0_1};
use corering_runtime::{Clock, Fs, Host};
use corering_txn::snapshots::Snapshots;
use corering_txn::timestamps::Timestamps;
use parking_lot::Mutex;

use super::serve::{self, EpochStart, OpenDb};
use super::threads::{OpenCommand, broadcast, stop_shards};
use super::{Opening, RecoveredDb, commit_outcomes, lock_directory, recover_database};
use crate::report::RecoveryOutcome;
use crate::shard::ShardHandle;
use crate::shard::follower::{ApplyBatch, FollowerCommand};
use crate::shard::follower_view::FollowerParams;
use crate::shard::proposals::Proposer;
use crate::shard::table_manager::disk_budget::DiskBudget;
use crate::wall_clock::PERSIST_INTERVAL_MS;

/// Proposals are passed to the shards in batches of this count or size. Waking the shards costs
/// more than a short proposal. Only a follower that has readers does it sooner.
const APPLY_BATCH_PROPOSALS: usize = 64;
const APPLY_BATCH_BYTES: u64 = 256 << 10;

/// A database that is open as a follower; see the module documentation.
pub struct FollowerDb {
    host: Arc<dyn Host>,
    db: RecoveredDb,
    clock: Arc<GroupClock>,
    found: RecoveryOutcome,
    /// The newest commit that this replica may have.
    through: CommitTs,
    /// It has all commits up to `through`. After an open, the shards' tables differ in age.
    is_consistent: bool,
    /// The time in the newest proposal.
    leader_time: Option<Now>,
    readers: FollowerParams,
    handles: Vec<Arc<ShardHandle>>,
    /// Proposals not yet passed to the shards.
    unapplied: Vec<Vec<u8>>,
}

/// The expiry clock of a follower's compactions: the time in the newest applied proposal. Nothing
/// expires before the first one.
struct GroupClock {
    local: Arc<dyn Clock>,
    leader_time: Mutex<Option<Now>>,
}

impl Clock for GroupClock {
    fn monotonic_ns(&self) -> u64 {
        self.local.monotonic_ns()
    }

    fn boot_ns(&self) -> u64 {
        self.local.boot_ns()
    }

    fn wall_ms(&self) -> u64 {
        self.now().unix_ms
    }

    fn now(&self) -> Now {
        self.leader_time.lock().unwrap_or_default()
    }

    fn pause(&self, time: Duration) {
        self.local.pause(time);
    }
}

/// Converts a host's closed database into a replica. From then on only [`FollowerDb::open`] opens
/// it.
pub fn mark_as_replica(host: &Arc<dyn Host>) -> Result<()> {
    let _lock = lock_directory(host)?;
    let (fs, path) = (host.fs(), Path::new(SUPERBLOCK_FILE));
    let full_path = fs.root().join(path);
    let (mut mirror, record) = MirrorFile::load(&fs, path)?;
    let Some(bytes) = record else { return Err(Error::invalid(format!("{} holds no database", fs.root().display()))) };
    let superblock =
        Superblock::decode(&bytes).map_err(|e| Error::Incompatible { path: full_path, what: e.to_string() })?;
    if superblock.file_identity != 0 || superblock.journal_salt != 0 {
        return Err(Error::invalid("a database has to be closed before it becomes a replica"));
    }
    mirror.save(&Superblock { is_replica: true, has_segment_markers: true, ..superblock }.encode())
}

/// Checks that a replica is opened as a replica, and a standalone database as standalone.
pub(super) fn check_kind(fs: &Arc<dyn Fs>, superblock: &Superblock, as_replica: bool) -> Result<()> {
    let path = fs.root();
    match (superblock.is_replica, as_replica) {
        (_, false) if superblock.slots.is_some() => Err(partial_database_error(fs)),
        (true, false) => Err(Error::invalid(format!(
            "{} belongs to a node of a cluster, whose latest writes are only in the cluster's log; `corering cluster alone` makes a standalone database of it",
            path.display()
        ))),
        (false, true) => Err(Error::invalid(format!("{} is not a replica of a cluster", path.display()))),
        _ => Ok(()),
    }
}

/// The error for an attempt to use one of several groups as a whole database.
pub(crate) fn partial_database_error(fs: &Arc<dyn Fs>) -> Error {
    Error::invalid(format!(
        "{} holds only one group of a cluster that has several: restore a backup of the cluster instead, or after the loss of a quorum use `corering cluster alone --group`",
        fs.root().display()
    ))
}

/// The error for a replica whose files were copied while it was open. The cluster would count it
/// twice.
pub(super) fn copied_replica_error(fs: &Arc<dyn Fs>) -> Error {
    let path = fs.root();
    Error::invalid(format!(
        "the files in {} were copied from another place: a cluster gets a new replica only by snapshot transfer",
        path.display()
    ))
}

impl FollowerDb {
    /// Recovers this replica from its tables. A replica keeps its shard count. It uses `time` once
    /// it is leader, and its readers use `read_clock`.
    pub fn open(
        host: &Arc<dyn Host>,
        options: Options,
        time: Arc<dyn Clock>,
        read_clock: Arc<dyn Clock>,
    ) -> Opening<'_, FollowerDb> {
        Box::pin(async move {
            if options.keep_log.is_some() {
                return Err(Error::invalid("a replica keeps no log archive: the other replicas have the log"));
            }
            let options = Options { create_if_missing: false, ..options };
            let clock = Arc::new(GroupClock { local: host.clock(), leader_time: Mutex::default() });
            let mut db = recover_database(host, options, time, Some(Arc::clone(&clock) as Arc<dyn Clock>)).await?;
            let timestamps = Arc::<Timestamps>::default();
            let snapshots = Arc::new(Snapshots::new(Arc::clone(&timestamps)));
            let readers = FollowerParams {
                timestamps,
                snapshots,
                clock: read_clock,
                requests: Arc::default(),
                intents: Arc::default(),
            };
            let started = async {
                let decided = commit_outcomes::resolve(&db.root, &mut db.home, &db.workers).await?;
                let handles = broadcast(&db.workers, |_, reply| OpenCommand::Follow(readers.clone(), reply)).await?;
                super::serve::raise_format_for(&db.root, &handles).map(|()| (decided, handles))
            };
            match started.await {
                Ok((decided, handles)) => {
                    let through = db.workers.iter().map(|shard| shard.opened.max_commit).max().unwrap_or_default();
                    let found = RecoveryOutcome { decided, resharded: None };
                    Ok(FollowerDb {
                        host: Arc::clone(host),
                        db,
                        clock,
                        found,
                        through,
                        is_consistent: planted(Canary::ShowUnevenTables),
                        leader_time: None,
                        readers,
                        handles,
                        unapplied: Vec::new(),
                    })
                }
                Err(error) => {
                    stop_shards(db.workers).await;
                    Err(error)
                }
            }
        })
    }

    pub fn options(&self) -> &Options {
        &self.db.home.options
    }

    pub fn shards(&self) -> usize {
        self.db.workers.len()
    }

    pub fn disk_space(&self) -> &Arc<DiskBudget> {
        &self.db.home.disk_space
    }

    /// Queues the next committed proposal, which is durable in this replica's Raft log. Returns its
    /// last commit.
    pub fn enqueue(&mut self, proposal: Vec<u8>) -> Result<CommitTs> {
        let damaged = |damage: corering_format::damage::Damage| damage.in_file(&self.db.home.fs.root(), 0);
        let decoded = ProposalRef::decode(&proposal).map_err(damaged)?;
        let ProposalHeader { through, reserved, now } = decoded.head;
        if !self.db.root.is_format_raised() {
            let mut is_misread = false;
            // Applying the proposal reports any damage.
            let _ = decoded.for_each(|record| {
                let _ = record.for_each(|op| is_misread |= is_misread_by_0_1(op.keyspace));
                Ok(())
            });
            if is_misread {
                self.db.root.raise_format()?;
            }
        }
        if !planted(Canary::ForgetReserved) {
            self.db.root.record_reserved(reserved)?;
        }
        // After a restart, proposals that some tables already hold are replayed. Their time is
        // older than those tables.
        if through >= self.through && !planted(Canary::ForgetGroupClock) {
            self.observe_leader_time(now)?;
        }
        self.unapplied.push(proposal);
        self.note_received(through);
        Ok(through)
    }

    /// Records that every commit up to `through` is queued, applied or in the tables.
    pub fn note_received(&mut self, through: CommitTs) {
        self.is_consistent |= through >= self.through;
        self.through = self.through.max(through);
    }

    /// The leader's time as of the newest proposal.
    pub fn leader_time(&self) -> Now {
        self.leader_time.unwrap_or_else(|| self.saved_time())
    }

    fn observe_leader_time(&mut self, now: Now) -> Result<()> {
        self.leader_time = Some(now);
        // Persist the time, for a restart that finds no proposal in the log.
        let saved = self.saved_time();
        if saved.set_backs != now.set_backs || now.unix_ms >= saved.unix_ms.saturating_add(PERSIST_INTERVAL_MS) {
            self.db.root.change(|record| (record.latest_ms, record.set_backs) = (now.unix_ms, now.set_backs))?;
        }
        Ok(())
    }

    fn saved_time(&self) -> Now {
        let Superblock { latest_ms, set_backs, .. } = self.db.root.record();
        Now { unix_ms: latest_ms, set_backs }
    }

    /// Lets flushes and compactions write value tables while `condition` holds.
    pub(crate) fn separate_values_if(&self, condition: impl Fn() -> bool + Send + Sync + 'static) {
        self.db.home.value_separation.enable_if(condition);
    }

    /// Whether enough proposals are queued to [apply](FollowerDb::apply) them.
    pub fn is_batch_full(&self) -> bool {
        let bytes: usize = self.unapplied.iter().map(Vec::len).sum();
        self.unapplied.len() >= APPLY_BATCH_PROPOSALS
            || bytes as u64 >= APPLY_BATCH_BYTES.min(self.options().memtable_bytes / 4)
    }

    /// Passes all queued proposals to the shards. Shards whose memtables hold a commit up to
    /// `overdue` start to flush them. Returns the commit up to which everything is in tables.
    pub async fn apply(&mut self, overdue: Option<CommitTs>, is_for_readers: bool) -> Result<CommitTs> {
        let batch = ApplyBatch { proposals: std::mem::take(&mut self.unapplied).into(), overdue, is_for_readers };
        // A flush may start within this batch. By the time before a set-back, it would drop keys that were written after it.
        let now_ms = self.leader_time.map(|now| now.unix_ms);
        self.clock
            .leader_time
            .lock()
            .take_if(|before| Some(before.unix_ms) > now_ms && !planted(Canary::FlushByTimeBeforeSetBack));
        let in_tables = self.command(|reply| FollowerCommand::Apply(batch.clone(), reply)).await?;
        *self.clock.leader_time.lock() = self.leader_time;
        Ok(in_tables.into_iter().min().unwrap_or_default())
    }

    async fn command<T>(&self, command: impl Fn(Completer<T>) -> FollowerCommand) -> Result<Vec<T>> {
        broadcast(&self.db.workers, |_, reply| OpenCommand::Follower(command(reply))).await
    }

    /// Has shards compact their tables if more than one part in `garbage_parts` is garbage. Returns
    /// the first known corruption in any table.
    pub async fn maintain(&mut self, garbage_parts: Option<u64>) -> Result<Option<Error>> {
        let damage = self.command(|reply| FollowerCommand::Maintain { garbage_parts, reply }).await?;
        Ok(damage.into_iter().flatten().next())
    }

    /// Starts a new epoch, because this replica has become leader. Commits and fencing tokens
    /// follow the returned number, once that number is committed in Raft.
    pub fn start_epoch(&mut self) -> Result<CommitTs> {
        let root = &self.db.root;
        root.clock().adopt_group_time(self.leader_time());
        let (_, start) = root.begin_epoch(self.through, 0)?;
        // If this database later becomes standalone, the shards' own logs have nothing that a watch
        // could resume from.
        root.change(|record| record.history_after = start)?;
        Ok(start)
    }

    /// The time by the clock that it uses as leader.
    pub fn now(&self) -> Now {
        self.db.root.clock().now()
    }

    /// Stops following. From then on nothing changes what readers see.
    pub async fn stop(&self) -> Result<()> {
        self.readers.requests.close();
        self.command(FollowerCommand::Stop).await.map(drop)
    }

    /// Starts serving, after [`FollowerDb::stop`]. New commits go into `entries`, which must already
    /// have a consumer.
    pub fn serve(self, start: CommitTs, entries: Arc<Proposer>) -> Opening<'static, OpenDb> {
        Box::pin(async move {
            let FollowerDb { host, db: RecoveredDb { lock, root, home, workers }, found, .. } = self;
            let epoch_start = EpochStart { start, journal: None, found, entries: Some(entries) };
            serve::serve(&host, &home.options, root, epoch_start, workers, lock).await
        })
    }

    /// Shuts down without having become leader.
    pub async fn close(self) {
        // The next open finds whatever has failed.
        let _ = self.stop().await;
        stop_shards(self.db.workers).await;
    }
}
