//! Starts all shards serving, and shuts them down.
//!
//! Guards: the locks and ephemeral keys of sessions that already ended are never visible. A close
//! returns only when every acknowledged write is durable.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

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
use super::threads::{Order, Started, ask_all, leave};
use crate::client::{Client, Shared};
use crate::pulse::Pulse;
use crate::report::{Found, OpenReport};
use crate::root::Root;
use crate::shard::entries::Entries;
use crate::shard::journal::SharedJournal;
use crate::shard::service::{ServeOrder, SpawnTask};
use crate::shard::{LockRequest, Request, ShardHandle};
use crate::watch::hub::Hub;

/// The inputs of a new epoch.
pub struct Beginning {
    /// The epoch's commits follow this one.
    pub start: CommitTs,
    pub journal: Option<JournalFile>,
    pub found: Found,
    /// Set at a leader: receives its commits in place of a journal.
    pub entries: Option<Arc<Entries>>,
}

/// An open database that is serving.
pub struct Serving {
    pub shared: Arc<Shared>,
    /// Tasks for each shard's thread.
    pub spawns: Vec<Arc<Mailbox<SpawnTask>>>,
    pub pulse: Option<Arc<Pulse>>,
    pub report: OpenReport,
    pub running: Running,
}

/// The running shard threads, which a close shuts down.
pub struct Running {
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
    beginning: Beginning,
    started: Vec<Started>,
    lock: Box<dyn Any + Send + Sync>,
) -> Result<Serving> {
    let Beginning { start, journal, found, entries } = beginning;
    let superblock = root.record();
    let timestamps = Arc::new(Timestamps::starting_after(start));
    root.clock().begin(&timestamps);
    let snapshots = Arc::new(Snapshots::new(Arc::clone(&timestamps)));
    let ring = Arc::new(Ring::new(superblock.shards, superblock.vnodes));
    let sessions = match read_sessions(host, &started, &ring, superblock.sessions_lost).await {
        Ok(sessions) => Arc::new(sessions),
        Err(error) => {
            leave(started).await;
            return Err(error);
        }
    };
    // A replica's own logs are not written, so a copy detector would detect nothing.
    let place = if entries.is_some() { 0 } else { superblock.place };
    let pulse = match Pulse::begin(&host.fs(), superblock.life, place, superblock.shards) {
        Ok(pulse) => pulse.map(Arc::new),
        Err(error) => {
            tracing::warn!(%error, "file copies made while the database is open may not be detected");
            None
        }
    };
    let journal = match &entries {
        Some(entries) => SharedJournal::of_entries(Arc::clone(entries), started.len()),
        None => SharedJournal::new(journal, superblock.journal_salt, started.len()).with_pulse(pulse.clone()),
    };
    let journal = Arc::new(journal);
    let report = OpenReport::new(superblock.db_id, started.iter().map(|s| s.opened.report.clone()).collect(), found);
    let mut answers = Vec::new();
    for shard in &started {
        let order = ServeOrder {
            life: superblock.life,
            ring: Arc::clone(&ring),
            ring_version: superblock.ring_version,
            timestamps: Arc::clone(&timestamps),
            snapshots: Arc::clone(&snapshots),
            sessions: Arc::clone(&sessions),
            root: Arc::clone(&root),
            visible: start,
            journal: Arc::clone(&journal),
        };
        let (reply, answer) = pending(None);
        shard.orders.send(Order::Serve(order, reply));
        answers.push(answer);
    }
    let mut shards: Vec<Arc<ShardHandle>> = Vec::new();
    let (mut edits_left, mut failure) = (Vec::new(), None);
    for answer in answers {
        match answer.await {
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
    for shard in started {
        spawns.push(shard.spawns);
        ended.push(shard.ended);
        threads.push(shard.thread);
    }
    let hub = Arc::new(Hub::new(Arc::clone(&timestamps), superblock.shards));
    if let Some(entries) = &entries {
        entries.serve(&shards, &timestamps, root.clock());
    }
    let running = Running { ended, threads, root: Arc::clone(&root), timestamps, _lock: lock };
    if let Some(error) = failure {
        shards.iter().for_each(|handle| handle.close.set());
        let _ = running.end(false).await;
        return Err(error);
    }
    journal.serve(&shards);
    end_what_is_left(&shards).await;
    let shared = Arc::new(Shared {
        ring,
        ring_version: superblock.ring_version,
        shards,
        snapshots,
        clock: root.clock(),
        durability: options.durability,
        read_only: options.read_only,
        root: Arc::clone(&root),
        sessions,
        transactions: Arc::new(Transactions::new(host.clock(), report.decided)),
        hub,
        batch_seed: host.random_u64(),
        random: {
            let host = Arc::clone(host);
            Box::new(move || host.random_u64())
        },
        closed: AtomicBool::new(false),
        entries,
    });
    redo_all(&Client::new(Arc::clone(&shared)), &spawns, edits_left).await;
    Ok(Serving { shared, spawns, pulse, report, running })
}

/// Loads all stored sessions, each with its full TTL. Those created up to commit `lost` are no
/// longer usable.
async fn read_sessions(
    host: &Arc<dyn Host>,
    started: &[Started],
    ring: &Arc<Ring>,
    lost: CommitTs,
) -> Result<Sessions> {
    let now_ms = host.clock().monotonic_ms();
    let stored = ask_all(started, |_, reply| Order::Sessions(Arc::clone(ring), reply)).await?;
    let sessions = Sessions::default();
    for (id, made, StoredSession { secret, ttl_ms, label }) in stored.into_iter().flatten() {
        let key = SessionKey { id, secret };
        if made <= lost {
            sessions.add_lost(key, ttl_ms, label, now_ms);
        } else {
            sessions.add(key, ttl_ms, label, now_ms);
        }
    }
    Ok(sessions)
}

/// Removes the locks and ephemeral keys of sessions that already ended, before they can be seen. A
/// shard without space does so once it has some.
async fn end_what_is_left(shards: &[Arc<ShardHandle>]) {
    for handle in shards {
        for session in handle.with_core(|core| core.locks().ending()) {
            let (reply, answer) = pending(Some(Arc::clone(handle) as Arc<dyn Helper>));
            if let Err(request) = handle.submit(Request::Lock(LockRequest::EndSession { session, reply })) {
                request.refuse(Error::Busy { queue: "inbox of the shard", limit: handle.inbox_capacity() });
            }
            if let Err(error) = answer.await {
                tracing::warn!(%session, %error, "cleanup of an ended session failed and will be retried later");
            }
        }
    }
}

impl Running {
    /// Waits until every shard has stopped. With `join`, also joins the threads, which blocks.
    pub async fn end(self, join: bool) -> Result<()> {
        let mut first = Ok(());
        for ended in self.ended {
            let result = ended.await;
            if first.is_ok() {
                first = result;
            }
        }
        if join {
            self.threads.iter().for_each(|thread| thread.join());
        }
        if first.is_ok()
            && let Err(error) = self.root.end_life(self.timestamps.last())
        {
            // All data is durable. The next open is only more cautious than necessary.
            tracing::warn!(%error, "closed, but the superblock still says that commits may have been lost");
        }
        first
    }
}
