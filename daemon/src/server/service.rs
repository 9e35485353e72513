//! The client service of one engine, from opening the engine to closing it.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use corering_cluster::control::Event;
use corering_cluster::status::Cluster;
use corering_engine::{Engine, Error};
use corering_exec::exit::Failure;
use corering_exec::{exit, flush};
use futures_channel::oneshot;

use super::backups::Backups;
use super::program::Program;
use super::shard::ShardServer;
use super::sockets::Sockets;
use super::threads::Threads;
use super::{backups, notify};
use crate::command::{functions, table};
use crate::connection::names::CommandNames;
use crate::connection::shared::{Given, Shared};
use crate::connection::stats::RefusedNews;
use crate::process::Process;

/// How often the main thread samples rates.
pub const SAMPLE: Duration = Duration::from_secs(1);
/// A shard counts as hung if its thread runs no task for this long.
const HANG: Duration = Duration::from_secs(10);
/// The extra time that a shutdown waits for the shards to notice, beyond the clients' timeout.
const DRAIN_GRACE: Duration = Duration::from_secs(2);

/// Why a service stopped.
pub enum End {
    Asked {
        save: bool,
    },
    Failed(Error),
    /// The database must become the first replica of a cluster. The reply is an invitation. See
    /// [`ControlEvent::CreateCluster`].
    Founds(oneshot::Sender<Result<String, String>>, String),
    /// This cluster node is no longer the leader.
    LeadsNoMore,
}

pub struct Service {
    pub shared: Arc<Shared>,
    threads: Arc<Threads>,
    engine: Engine,
    backups: Option<Backups>,
}

/// Closes the engine and returns `failure`. An error from closing would add nothing, so it is
/// ignored.
pub fn close_after(engine: &Engine, failure: Failure) -> Failure {
    let _ = engine.close();
    failure
}

impl Service {
    /// Starts serving on these sockets. `cluster` is set on a cluster node. Closes the engine on
    /// failure.
    pub fn begin(
        program: &mut Program,
        engine: &Engine,
        sockets: Sockets,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Result<Service, Failure> {
        let begun = Service::prepare(program, engine, sockets.port, cluster);
        let service = begun.map_err(|failure| close_after(engine, failure))?;
        match start_shards(&service.shared, &service.threads, sockets) {
            Ok(()) => Ok(service),
            Err(failure) => Err(service.end(Err(failure)).err().unwrap_or_else(|| Failure::usage("no shard is listening"))),
        }
    }

    fn prepare(
        program: &mut Program,
        engine: &Engine,
        port: u16,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Result<Service, Failure> {
        let metrics = program.metrics()?;
        let settings = program.settings.clone();
        let backups = backups::serve(&settings.dir, engine)
            .inspect_err(|error| tracing::warn!(error.message = %error, "`corering backup` cannot connect to this server"));
        let client = engine.client();
        flush::finish(&client)?;
        program.identity.port = port;
        let given = Given {
            tls: program.tls(),
            accounts: program.accounts(),
            settings,
            control: program.control.clone(),
            levels: program.levels.clone(),
            identity: program.identity.clone(),
            names: CommandNames { count: table::name_count(), at: table::name_at },
            cluster,
        };
        let shared = Arc::new(Shared::new(engine.clone(), given));
        functions::find_kept(&client, &shared.scripts.functions)?;
        let threads = Arc::new(Threads::new(engine.shard_count()));
        let lockers = Arc::clone(&shared.lockers);
        engine.client().on_lock_lost(move |lost| lockers.tell_lost(lost));
        metrics.set(&shared);
        program.access.begin_service(&shared);
        Ok(Service { shared, threads, engine: engine.clone(), backups: backups.ok() })
    }

    /// Serves until there is a reason to stop.
    pub fn run(&self, events: &mpsc::Receiver<Event>) -> End {
        let shared = &*self.shared;
        let watchdog = notify::watchdog_interval();
        let mut told = Instant::now();
        loop {
            match events.recv_timeout(watchdog.map_or(SAMPLE, |interval| interval.min(SAMPLE))) {
                Ok(Event::Stop { save, why }) => {
                    tracing::info!("stopping: {why}");
                    return End::Asked { save };
                }
                Ok(Event::EngineFailed(error)) => return End::Failed(error),
                Ok(Event::NodeFailed(error)) => return End::Failed(error),
                Ok(Event::Found(reply, called_at)) => return End::Founds(reply, called_at),
                Ok(Event::LeadsNoMore | Event::Leads(_) | Event::LeftBehind) => return End::LeadsNoMore,
                // `shared` holds a sender, so this error is a timeout.
                Err(_) => {
                    let now = Instant::now();
                    shared.stats.sample(now);
                    look_at_writes(shared, now);
                    shared.levels.tell_ended();
                }
            }
            if let Some(interval) = watchdog
                && told.elapsed() >= interval
                && shared.is_alive(HANG)
            {
                notify::alive();
                told = Instant::now();
            }
        }
    }

    /// Shuts down gracefully: replies to the accepted requests, writes a checkpoint and closes the
    /// engine.
    pub fn end(self, ended: Result<End, Failure>) -> Result<(), Failure> {
        let Service { shared, threads, engine, backups } = self;
        let began = Instant::now();
        shared.stop();
        threads.ring_all();
        shared.levels.tell_all();
        let time = shared.hub.settings().shutdown_timeout + DRAIN_GRACE;
        if !shared.wait_until_drained(time) {
            tracing::warn!("some clients did not read their replies in time; closing their connections");
        }
        let save = match ended? {
            End::Failed(error) => return Err(close_after(&engine, Failure::new(exit::DISK, error.to_string()))),
            End::Asked { save } => save,
            End::Founds(..) | End::LeadsNoMore => true,
        };
        if save && let Err(error) = engine.checkpoint() {
            return Err(close_after(&engine, error.into()));
        }
        engine.close()?;
        if let Some(backups) = backups {
            backups.end();
        }
        tracing::info!(took_ms = began.elapsed().as_millis() as u64, "stopped; everything is on disk");
        Ok(())
    }

    /// Stops after the loss of leadership: disconnects all clients and closes the engine. Clients
    /// find the new leader by reconnecting. State that was only in memory is discarded.
    pub fn cut(self) {
        let Service { shared, threads, engine, backups } = self;
        let mut settings = shared.hub.settings().as_ref().clone();
        settings.shutdown_timeout = Duration::ZERO;
        shared.hub.set_settings(settings);
        shared.stop();
        threads.ring_all();
        if !shared.wait_until_drained(DRAIN_GRACE) {
            tracing::warn!("some client connections are still open after the loss of leadership");
        }
        // The error would only report the loss of leadership.
        let _ = engine.close();
        if let Some(backups) = backups {
            backups.end();
        }
    }
}

fn start_shards(shared: &Arc<Shared>, threads: &Arc<Threads>, sockets: Sockets) -> Result<(), Failure> {
    let (started, results) = mpsc::channel();
    for (shard, bound) in shared.shards().zip(sockets.shards) {
        let (shared, threads, started) = (Arc::clone(shared), Arc::clone(threads), started.clone());
        shared.clone().engine.spawn_on(shard, move |local| {
            Box::pin(async move {
                let server = ShardServer::new(shared, threads, local);
                let listening = server.listen(bound);
                let serves = listening.is_ok();
                // The main thread waits until every shard has sent its result and dropped its
                // sender.
                let _ = started.send(listening);
                drop(started);
                if serves {
                    server.keep().await;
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
fn look_at_writes(shared: &Shared, now: Instant) {
    let refused = shared.stats.no_space();
    // Most servers never get past this check.
    if refused == 0 {
        return;
    }
    let done = shared.engine.stats().sum(|shard| shard.counters.writes);
    let settings = shared.hub.settings();
    let dir = settings.dir.display();
    match shared.stats.refused_writes.look(refused, done, now) {
        None => {}
        Some(RefusedNews::Began) => {
            let free = Process::disk(&settings.dir).map_or_else(String::new, |disk| {
                format!(" ({} MB of {} MB are free)", disk.free >> 20, disk.size >> 20)
            });
            tracing::error!("writes are refused: the disk of {dir} is full{free}; reads and deletes still work");
        }
        Some(RefusedNews::Ended { after, refused }) => {
            tracing::info!(refused, "writes succeed again after {} s; {refused} were refused", after.as_secs());
        }
    }
}
