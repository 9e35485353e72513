//! The client service of one engine, from opening the engine to closing it.

use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use corering_cluster::control::ControlEvent;
use corering_engine::raft::Algorithm;
use corering_engine::{Engine, Error};
use corering_exec::exit::Failure;
use corering_exec::{exit, flush};
use futures_channel::oneshot;

use super::backups::BackupServer;
use super::disk_check::DiskCheck;
use super::process_state::ProcessState;
use super::shard::ShardServer;
use super::sockets::Sockets;
use super::threads::ServingThreads;
use super::{backups, notify};
use crate::command::functions;
use crate::command::transfer::follow;
use crate::connection::shared::Shared;
use crate::connection::stats::RefusalChange;
use crate::connection::thread::ServerThread;
use crate::process::Process;

/// How often the main thread samples rates.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A shard counts as hung if its thread runs no task for this long.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// The extra time that a shutdown waits for the shards to notice, beyond the clients' timeout.
const DRAIN_GRACE: Duration = Duration::from_secs(2);

/// Why a service stopped.
pub enum StopReason {
    Requested {
        save: bool,
    },
    Failed(Error),
    /// The database must become the first replica of a cluster. The reply is an invitation. See
    /// [`ControlEvent::CreateCluster`].
    CreateCluster(oneshot::Sender<Result<String, String>>, String, Algorithm),
    /// This cluster node is no longer the leader.
    LostLeadership,
}

pub struct Service {
    pub shared: Arc<Shared>,
    threads: Arc<ServingThreads>,
    engine: Engine,
    backups: Option<BackupServer>,
    disk: Option<Arc<DiskCheck>>,
}

/// Closes the engine and returns `failure`. An error from closing would add nothing, so it is
/// ignored.
pub fn close_after(engine: &Engine, failure: Failure) -> Failure {
    let _ = engine.close();
    failure
}

impl Service {
    /// Starts serving a standalone database on these sockets. Closes the engine on failure.
    pub fn start(program: &mut ProcessState, engine: &Engine, sockets: Sockets) -> Result<Service, Failure> {
        program.identity.port = sockets.port;
        let shared = program.new_server(engine.clone(), engine.shard_count(), None);
        let mut service = Service::new(program, shared, Arc::new(ServingThreads::new(engine.shard_count())))?;
        // Without monitoring, an idle server leaves its disk alone.
        let written = program.settings.metrics.is_some().then(|| program.settings.dir.clone());
        let disk = DiskCheck::start(written, service.shared.shards(), engine.pending_reads());
        program.metrics()?.set_disk(service.disk.insert(disk));
        program.console.iter().for_each(|console| console.attach(&service.shared, &service.threads));
        match start_shards(&service.shared, &service.threads, sockets) {
            Ok(()) => Ok(service),
            Err(failure) => {
                Err(service.shutdown(Err(failure)).err().unwrap_or_else(|| Failure::usage("no shard is listening")))
            }
        }
    }

    /// Prepares an engine for commands. Closes it on failure.
    pub fn new(
        program: &mut ProcessState,
        shared: Arc<Shared>,
        threads: Arc<ServingThreads>,
    ) -> Result<Service, Failure> {
        let engine = shared.engine.clone();
        Service::prepare(program, &shared).map_err(|failure| close_after(&engine, failure))?;
        let backups = backups::serve(&program.settings.dir, &engine, shared.cluster.clone()).inspect_err(
            |error| tracing::warn!(error.message = %error, "`corering backup` cannot connect to this server"),
        );
        Ok(Service { shared, threads, engine, backups: backups.ok(), disk: None })
    }

    fn prepare(program: &mut ProcessState, shared: &Arc<Shared>) -> Result<(), Failure> {
        let (metrics, client) = (program.metrics()?, shared.engine.client());
        flush::finish_interrupted(&client).map_err(Error::of_lost_records)?;
        shared
            .cluster
            .iter()
            .try_for_each(|cluster| cluster.catalog().load(&client))
            .map_err(Error::of_lost_records)?;
        if shared.cluster.as_ref().is_none_or(|cluster| cluster.catalog().version() == 0) {
            functions::load_stored_libraries(&client, &shared.scripts.functions).map_err(Error::of_lost_records)?;
        }
        *shared.latest.lock() = Arc::downgrade(shared);
        let lock_sessions = Arc::clone(&shared.lock_sessions);
        client.on_lock_lost(move |lost| lock_sessions.notify_lock_lost(lost));
        metrics.set_server(shared);
        if shared.cluster.is_none() {
            follow::resume(shared)?;
        }
        // Only now, because a server that follows a source evicts nothing.
        shared.services.configure_eviction(&client);
        Ok(())
    }

    /// Serves until there is a reason to stop.
    pub fn run(&self, events: &mpsc::Receiver<ControlEvent>) -> StopReason {
        let shared = &*self.shared;
        let watchdog = notify::watchdog_interval();
        let mut last_ping = Instant::now();
        loop {
            match events.recv_timeout(watchdog.map_or(SAMPLE_INTERVAL, |interval| interval.min(SAMPLE_INTERVAL))) {
                Ok(ControlEvent::Stop { save, reason }) => {
                    tracing::info!("stopping: {reason}");
                    return StopReason::Requested { save };
                }
                Ok(ControlEvent::EngineFailed(error)) => return StopReason::Failed(error),
                Ok(ControlEvent::NodeFailed(error)) => return StopReason::Failed(error),
                Ok(ControlEvent::CreateCluster(reply, local_address, algorithm)) => {
                    return StopReason::CreateCluster(reply, local_address, algorithm);
                }
                Ok(ControlEvent::LostLeadership | ControlEvent::BecameLeader(_) | ControlEvent::NeedsRebuild) => {
                    return StopReason::LostLeadership;
                }
                // `shared` holds a sender, so this error is a timeout.
                Err(_) => {
                    let now = Instant::now();
                    shared.stats.sample(now);
                    self.disk.iter().for_each(|disk| disk.tick(now));
                    if self.disk.as_ref().is_some_and(|disk| disk.is_faulty()) {
                        super::blocked_clients::disconnect_caches(shared);
                    }
                    self.disk.iter().for_each(|disk| disk.log_change());
                    log_write_rejections(shared, now);
                    shared.levels.report_ended_repeats();
                }
            }
            if let Some(interval) = watchdog
                && last_ping.elapsed() >= interval
                && shared.is_alive(HANG_TIMEOUT)
            {
                notify::alive();
                last_ping = Instant::now();
            }
        }
    }

    /// Shuts down gracefully: replies to the accepted requests, writes a checkpoint and closes the
    /// engine.
    pub fn shutdown(self, stop_reason: Result<StopReason, Failure>) -> Result<(), Failure> {
        let Service { shared, threads, engine, backups, .. } = self;
        let started_at = Instant::now();
        shared.replica.join(&mut shared.replica.thread.lock());
        shared.stop();
        threads.notify_all();
        shared.levels.report_all_repeats();
        let timeout = shared.services.settings().shutdown_timeout + DRAIN_GRACE;
        if !shared.wait_until_drained(timeout) {
            tracing::warn!("some clients did not read their replies in time; closing their connections");
        }
        let save = match stop_reason? {
            StopReason::Failed(error @ (Error::Corrupt { .. } | Error::InvalidArgument { .. })) => {
                return Err(close_after(&engine, error.into()));
            }
            StopReason::Failed(error) => return Err(close_after(&engine, Failure::new(exit::DISK, error.to_string()))),
            StopReason::Requested { save } => save,
            StopReason::CreateCluster(..) | StopReason::LostLeadership => true,
        };
        if save && let Err(error) = engine.checkpoint() {
            return Err(close_after(&engine, error.into()));
        }
        if engine.stats().shards.iter().any(|shard| shard.damaged_blocks > 0) {
            tracing::warn!(
                "a table is damaged or missing. Unless it can be replaced now, the next start may fail; run `corering check`"
            );
        }
        engine.close()?;
        if let Some(backups) = backups {
            backups.stop();
        }
        tracing::info!(took_ms = started_at.elapsed().as_millis() as u64, "stopped; everything is on disk");
        Ok(())
    }

    /// Closes the engine after the loss of leadership. State that was only in memory is discarded.
    pub fn abort(self) {
        let Service { engine, backups, .. } = self;
        // The error would only report the loss of leadership.
        let _ = engine.close();
        if let Some(backups) = backups {
            backups.stop();
        }
    }
}

fn start_shards(shared: &Arc<Shared>, threads: &Arc<ServingThreads>, sockets: Sockets) -> Result<(), Failure> {
    let (started, results) = mpsc::channel();
    for (shard, bound) in shared.shards().zip(sockets.shards) {
        let (shared, threads, started) = (Arc::clone(shared), Arc::clone(threads), started.clone());
        shared.clone().engine.spawn_on(shard, move |local| {
            Box::pin(async move {
                let server = ShardServer::new(Rc::new(ServerThread::new(shared, local)), threads, None);
                let listening = server.listen(bound);
                let serves = listening.is_ok();
                // The main thread waits until every shard has sent its result and dropped its
                // sender.
                let _ = started.send(listening);
                drop(started);
                if serves {
                    server.run_housekeeping().await;
                }
            })
        })?;
    }
    drop(started);
    for listening in results {
        listening.map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot listen: {error}")))?;
    }
    Ok(())
}

/// Logs when writes start to be rejected for lack of disk space, and when that ends.
pub fn log_write_rejections(shared: &Shared, now: Instant) {
    let refused = shared.stats.no_space();
    // Most servers never get past this check.
    if refused == 0 {
        return;
    }
    let done = shared.node_stats().sum(|shard| shard.counters.writes);
    let settings = shared.services.settings();
    let dir = settings.dir.display();
    match shared.stats.refused_writes.check(refused, done, now) {
        None => {}
        // The group's leader logs which node's disk it is.
        Some(RefusalChange::Started) if shared.cluster.is_some() => {}
        Some(RefusalChange::Started) => {
            let free = Process::disk(&settings.dir).map_or_else(String::new, |disk| {
                format!(" ({} MB of {} MB are free)", disk.free >> 20, disk.size >> 20)
            });
            tracing::error!(name: "fault starts", "writes are refused: the disk of {dir} is full{free}; reads and deletes still work");
        }
        Some(RefusalChange::Ended { after, refused }) => {
            tracing::info!(refused, "writes succeed again after {} s; {refused} were refused", after.as_secs());
        }
    }
}
