//! Starts all shards serving, and shuts them down.
//!
//! Guards: the locks and ephemeral keys of sessions that already ended are never visible. A close
//! returns only when every acknowledged write is durable.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use corering_base::canary::{Canary, planted};
use corering_base::error::{Error, Result};
use corering_base::ids::CommitTs;
use corering_base::mailbox::Mailbox;
use corering_base::options::Options;
use corering_base::pending::{Helper, Pending, pending};
use corering_base::ring::Ring;
use corering_format::hold::StoredSession;
use corering_runtime::{Host, ShardThread};
use corering_txn::lock::SessionKey;
use corering_txn::lock::sessions::Sessions;
use corering_txn::snapshots::Snapshots;
use corering_txn::stats::Transactions;
use corering_txn::timestamps::Timestamps;
use corering_wal::journal_file::JournalFile;

use super::redo::redo_all;
use super::threads::{OpenCommand, ShardWorker, broadcast, stop_shards};
use crate::client::waiters::WaitQueues;
use crate::client::{Client, ClientShared, Loads};
use crate::copy_detector::CopyDetector;
use crate::eviction::caches::Caches;
use crate::report::{OpenReport, RecoveryOutcome};
use crate::root::Root;
use crate::shard::journal::SharedJournal;
use crate::shard::proposals::Proposer;
use crate::shard::service::{ServeParams, SpawnTask};
use crate::shard::{LockRequest, Request, ShardHandle, ShardView};
use crate::watch::hub::WatchHub;

/// The inputs of a new epoch.
pub struct EpochStart {
    /// The epoch's commits follow this one.
    pub start: CommitTs,
    pub journal: Option<JournalFile>,
    pub found: RecoveryOutcome,
    /// Set at a leader: receives its commits in place of a journal.
    pub entries: Option<Arc<Proposer>>,
}

/// An open database that is serving.
pub struct OpenDb {
    pub shared: Arc<ClientShared>,
    /// Tasks for each shard's thread.
    pub spawns: Vec<Arc<Mailbox<SpawnTask>>>,
    pub copy_detector: Option<Arc<CopyDetector>>,
    pub report: OpenReport,
    pub running: RunningShards,
}

/// The running shard threads, which a close shuts down.
pub struct RunningShards {
    pub ended: Vec<Pending<()>>,
    pub threads: Vec<Box<dyn ShardThread>>,
    root: Arc<Root>,
    timestamps: Arc<Timestamps>,
    _lock: Box<dyn Any + Send + Sync>,
}

/// Starts serving. On an error, all threads have exited.
pub async fn serve(
    host: &Arc<dyn Host>,
    options: &Options,
    root: Arc<Root>,
    epoch_start: EpochStart,
    workers: Vec<ShardWorker>,
    lock: Box<dyn Any + Send + Sync>,
) -> Result<OpenDb> {
    let EpochStart { start, journal, found, entries } = epoch_start;
    let superblock = root.record();
    let timestamps = Arc::new(Timestamps::starting_after(start));
    root.clock().begin(&timestamps);
    let snapshots = Arc::new(Snapshots::new(Arc::clone(&timestamps)));
    let ring = Arc::new(Ring::new(superblock.shards, superblock.vnodes).with_slots(superblock.slots));
    let sessions = match read_sessions(host, &workers, &ring, superblock.sessions_lost).await {
        Ok(sessions) => Arc::new(sessions),
        Err(error) => {
            stop_shards(workers).await;
            return Err(error);
        }
    };
    // A replica's own logs are not written, so a copy detector would detect nothing.
    let file_identity = if entries.is_some() { 0 } else { superblock.file_identity };
    let copy_detector = match CopyDetector::start(&host.fs(), superblock.epoch, file_identity, superblock.shards) {
        Ok(copy_detector) => copy_detector.map(Arc::new),
        Err(error) => {
            tracing::warn!(%error, "file copies made while the database is open may not be detected");
            None
        }
    };
    let journal = match &entries {
        Some(entries) => SharedJournal::replicated(Arc::clone(entries), workers.len()),
        None => SharedJournal::new(journal, superblock.journal_salt, workers.len())
            .with_copy_detector(copy_detector.clone()),
    };
    let journal = Arc::new(journal);
    let report = OpenReport::new(superblock.db_id, workers.iter().map(|s| s.opened.report.clone()).collect(), found);
    let (dropped_keyspaces, intents) = (Arc::default(), Arc::default());
    let mut results = Vec::new();
    for shard in &workers {
        let order = ServeParams {
            epoch: superblock.epoch,
            ring: Arc::clone(&ring),
            ring_version: superblock.ring_version,
            timestamps: Arc::clone(&timestamps),
            snapshots: Arc::clone(&snapshots),
            sessions: Arc::clone(&sessions),
            root: Arc::clone(&root),
            visible: start,
            dropped_keyspaces: Arc::clone(&dropped_keyspaces),
            intents: Arc::clone(&intents),
            journal: Arc::clone(&journal),
        };
        let (reply, response) = pending(None);
        shard.commands.send(OpenCommand::Serve(order, reply));
        results.push(response);
    }
    let mut shards: Vec<Arc<ShardHandle>> = Vec::new();
    let (mut edits_left, mut failure) = (Vec::new(), None);
    for response in results {
        match response.await {
            Ok((handle, left)) => {
                shards.push(handle);
                edits_left.push(left);
            }
            Err(error) => {
                failure.get_or_insert(error);
            }
        }
    }
    let (mut spawns, mut ended, mut threads) = (Vec::new(), Vec::new(), Vec::new());
    for shard in workers {
        spawns.push(shard.spawns);
        ended.push(shard.ended);
        threads.push(shard.thread);
    }
    let hub = Arc::new(WatchHub::new(Arc::clone(&timestamps), superblock.shards));
    if let Some(entries) = &entries {
        entries.attach(&shards, &timestamps, root.clock());
    }
    let running = RunningShards { ended, threads, root: Arc::clone(&root), timestamps, _lock: lock };
    if let Some(error) = failure.or_else(|| raise_format_for(&root, &shards).err()) {
        shards.iter().for_each(|handle| handle.close.set());
        let _ = running.wait_for_shutdown(false).await;
        return Err(error);
    }
    journal.attach(&shards);
    clean_up_ended_sessions(&shards).await;
    let batch_seed = host.random_u64();
    let shared = Arc::new(ClientShared {
        ring,
        ring_version: superblock.ring_version,
        shards,
        snapshots,
        clock: root.clock(),
        durability: options.durability,
        read_only: options.read_only,
        skips_damage: options.skip_damaged_blocks,
        root: Arc::clone(&root),
        sessions,
        transactions: Arc::new(Transactions::new(host.clock(), report.decided)),
        hub,
        batch_seed,
        read_flags: Default::default(),
        caches: Arc::new(Caches::new(superblock.shards, options.memtable_bytes, batch_seed)),
        random: {
            let host = Arc::clone(host);
            Box::new(move || host.random_u64())
        },
        dropped_keyspaces,
        occupied_keyspaces: Default::default(),
        closed: AtomicBool::new(false),
        proposer: entries,
        follower: None,
        wait_queues: spawns.iter().map(WaitQueues::new).collect(),
        forked_ranges: None,
        loads: Loads::new(options),
    });
    let client = Client::new(Arc::clone(&shared));
    redo_all(&client, &spawns, edits_left).await;
    client.delete_abandoned_loads(start).await;
    Ok(OpenDb { shared, spawns, copy_detector, report, running })
}

/// Loads all stored sessions, each with its full TTL. Those created up to commit `lost` are no
/// longer usable.
async fn read_sessions(
    host: &Arc<dyn Host>,
    workers: &[ShardWorker],
    ring: &Arc<Ring>,
    lost: CommitTs,
) -> Result<Sessions> {
    let now_ms = host.clock().monotonic_ms();
    let stored = broadcast(workers, |_, reply| OpenCommand::Sessions(Arc::clone(ring), reply)).await?;
    let sessions = Sessions::default();
    for (id, created_at, StoredSession { secret, ttl_ms, label }) in stored.into_iter().flatten() {
        let key = SessionKey { id, secret };
        if ring.slots().is_some_and(|slots| !slots.is_empty()) && !planted(Canary::TimeGuestSessions) {
            sessions.add_guest(key, ttl_ms, label);
        } else if created_at <= lost {
            sessions.add_lost(key, ttl_ms, label, now_ms);
        } else {
            sessions.add(key, ttl_ms, label, now_ms);
        }
    }
    Ok(sessions)
}

/// Removes the locks and ephemeral keys of sessions that already ended, before they can be seen. A
/// shard without space does so once it has some.
async fn clean_up_ended_sessions(shards: &[Arc<ShardHandle>]) {
    for handle in shards {
        for session in handle.with_core(|core| core.locks().ending()) {
            let (reply, response) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
            if let Err(request) = handle.submit(Request::Lock(LockRequest::EndSession { session, reply })) {
                request.refuse(Error::Busy { queue: "inbox of the shard", limit: handle.inbox_capacity() });
            }
            if let Err(error) = response.await {
                tracing::warn!(%session, %error, "cleanup of an ended session failed and will be retried later");
            }
        }
    }
}

impl RunningShards {
    /// Waits until every shard has stopped. With `join`, also joins the threads, which blocks.
    pub async fn wait_for_shutdown(self, join: bool) -> Result<()> {
        let mut first_result = Ok(());
        for ended in self.ended {
            let result = ended.await;
            if first_result.is_ok() {
                first_result = result;
            }
        }
        if join {
            self.threads.iter().for_each(|thread| thread.join());
        }
        if first_result.is_ok()
            && let Err(error) = self.root.end_epoch(self.timestamps.last())
        {
            // All data is durable. The next open is only more cautious than necessary.
            tracing::warn!(%error, "closed, but the superblock still says that commits may have been lost");
        }
        first_result
    }
}

/// Raises the format for the range deletes and prepared transactions that a database has at its open.
/// They come from a snapshot transfer, or from a build that did not raise it.
pub(super) fn raise_format_for(root: &Root, shards: &[Arc<ShardHandle>]) -> Result<()> {
    let is_misread = |view: &ShardView| !view.latest().0.range_tombstones.is_empty() || view.intents.any();
    if shards.iter().any(|shard| is_misread(&shard.view)) { root.raise_format() } else { Ok(()) }
}
