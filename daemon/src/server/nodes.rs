//! The main loop of a cluster node: it serves clients while it is the leader, and relays them while
//! it is a follower.
//!
//! Guards: the client port always has a listener. Only the leader's engine executes client
//! requests.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_cluster::control::Event;
use corering_cluster::hand_over::Release;
use corering_cluster::join::Addresses;
use corering_cluster::node::{Given, Node};
use corering_cluster::shared_secret::SharedSecret;
use corering_cluster::status::Cluster;
use corering_cluster::{chaos, door, drain, hand_over, join, monitor};
use corering_engine::Engine;
use corering_engine::raft::Group as _;
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;
use futures_channel::oneshot;

use super::admin::{self, ALREADY_A_NODE, Admin};
use super::follower_backups::FollowerBackups;
use super::program::Program;
use super::relay::Relay;
use super::service::{End, SAMPLE, Service, close_after};
use super::sockets::{Sockets, Whose, check_free, listeners};
use super::start::announce;
use super::{joining, notify};
use crate::connection::shared::Shared;

/// A deposed leader's engine fails shortly before the loss of leadership is reported.
const TOLD: Duration = Duration::from_secs(2);

/// The addresses that this node advertises, from the settings.
fn addresses(settings: &Settings) -> Result<Addresses, Failure> {
    const OFFSET: u16 = 10_000;
    let cluster_port = settings.cluster_port.or_else(|| settings.port.checked_add(OFFSET));
    let cluster_port = cluster_port
        .ok_or_else(|| Failure::usage(format!("port {} plus 10000 is not a valid port: set cluster-port", settings.port)))?;
    let names = settings.bind.iter().map(|name| name.trim_start_matches('-').trim_matches(['[', ']']));
    let mut names: Vec<&str> = names.filter(|name| !matches!(*name, "*" | "::*" | "0.0.0.0" | "::")).collect();
    // Prefer an address that other hosts can reach to a loopback address.
    names.sort_by_key(|name| super::sockets::is_of_this_host(name));
    let host = settings.announce.clone().or_else(|| names.first().map(|name| (*name).to_owned()));
    Ok(Addresses { host, port: settings.port, cluster_port, is_reader: settings.is_reader })
}

pub fn shared_secret(settings: &Settings) -> Result<Option<SharedSecret>, Failure> {
    settings.cluster_secret_file.as_deref().map(SharedSecret::read).transpose()
}

/// Replies to a `CLUSTER START` that arrived at `local_address`. Returns `Some` if this directory
/// must become the first node.
pub fn answer_start(
    program: &Program,
    reply: oneshot::Sender<Result<String, String>>,
    called_at: &str,
) -> Option<Addresses> {
    let (invitation, addresses) = match first_invitation(program, called_at) {
        Ok((invitation, addresses)) => (Ok(invitation), Some(addresses)),
        Err(failure) => (Err(failure.message), None),
    };
    // The client may have disconnected. The decision stands anyway.
    let _ = reply.send(invitation);
    addresses
}

/// The invitation for the cluster that this directory is about to bootstrap.
fn first_invitation(program: &Program, called_at: &str) -> Result<(String, Addresses), Failure> {
    let settings = &program.settings;
    if settings.keep_log.is_some() {
        return Err(Failure::usage("a cluster node does not support the log archive: remove the setting keep-log"));
    }
    if settings.is_reader {
        return Err(Failure::usage("the first node of a cluster must be a voter: it cannot have the role `reader`"));
    }
    let mut addresses = addresses(settings)?;
    // A server that listens on all addresses advertises the one at which the operator reached it.
    let called_at = called_at.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical());
    addresses.host = addresses.host.or(called_at.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string()));
    drop(listeners(&program.listen_settings(), addresses.cluster_port)?);
    Ok((join::first_invitation(&settings.dir, &addresses)?, addresses))
}

/// Runs as a cluster node until the process must stop.
pub fn live(program: &mut Program) -> Result<(), Failure> {
    // Detect an address conflict before anything else.
    program.settings.port = check_free(&program.listen_settings())?;
    let addresses = addresses(&program.settings)?;
    let door = listeners(&program.listen_settings(), addresses.cluster_port)?;
    let metrics = program.metrics()?;
    let dir = program.settings.dir.clone();
    join::check_directory(&dir)?;
    let shared_secret = shared_secret(&program.settings)?;
    if join::must_join(&dir)? && !joining::receive_snapshot(program, &addresses, shared_secret.as_ref())? {
        return Ok(());
    }
    let settings = &program.settings;
    let node = Node::start(Given {
        dir,
        options: settings.engine_options(),
        failover: settings.failover,
        leases: settings.leases,
        copies: settings.copies,
        shared_secret,
        allows_chaos: settings.chaos,
        access: Arc::clone(&program.access),
        control: program.control.clone(),
    })?;
    metrics.set_node(Arc::downgrade(&node), settings.dir.clone());
    door::open(door, &node, admin::run_forwarded)?;
    join::tell_place(&node, &addresses);
    monitor::start(&node, settings.join.as_ref().and_then(|join| join.trim().split('/').next()).map(str::to_owned))?;
    let (access, control) = (Arc::clone(&program.access), program.control.clone());
    let relay = Arc::new(Relay::start(Admin { node: Some(Arc::clone(&node)), access, control })?);
    let shown = pass_on(&relay, &program.listen_settings(), Whose::Alone)?;
    let mut living = Living { program, node, relay, backups: None };
    living.answer_backups();
    announce(living.program, &shown, "cluster node")?;
    let ended = living.follow();
    notify::stopping();
    living.relay.finish(living.node.failover);
    living.node.close_log();
    if living.node.is_removed() { Err(Failure::usage(join::REMOVED)) } else { ended }
}

/// Replaces this process with a new instance of the program. Returns only on failure.
fn begin_anew() -> Failure {
    let error = chaos::process::this_program().args(std::env::args_os().skip(1)).exec();
    Failure::new(exit::UNSUPPORTED, format!("this node must be restarted, and cannot restart itself: {error}"))
}

struct Living<'a> {
    program: &'a mut Program,
    node: Arc<Node>,
    relay: Arc<Relay>,
    /// Set while this node is a follower.
    backups: Option<FollowerBackups>,
}

/// Starts relaying clients. Returns the listening addresses.
fn pass_on(relay: &Relay, settings: &Settings, whose: Whose) -> Result<String, Failure> {
    let sockets = Sockets::bind(settings, 1, whose)?;
    relay.listen(sockets.shards.into_iter().flatten().collect())?;
    Ok(sockets.addresses.join(", "))
}

/// Replies to the accepted requests and disconnects the clients. The cluster serves no client
/// meanwhile, so this waits for at most one failover timeout.
fn release(shared: &Shared, failover: Duration) {
    shared.stop();
    if !shared.wait_until_drained(failover) {
        tracing::warn!("some clients are still waiting for replies; transferring leadership anyway");
    }
    // Writes at weaker durability levels were acknowledged by this node alone.
    if let Err(error) = shared.engine.client().sync().wait() {
        tracing::warn!(%error, "sync before the leadership transfer failed; the other nodes may lack the last writes");
    }
}

impl Living<'_> {
    fn answer_backups(&mut self) {
        self.backups = None;
        let started = FollowerBackups::start(&self.program.settings.dir, &self.node);
        self.backups =
            started.inspect_err(|error| tracing::warn!(%error, "`corering backup` cannot connect to this node")).ok();
    }

    /// The callback for a leadership transfer after which this node keeps running. New clients wait
    /// in the relay for the next leader.
    fn release_of(&self, service: &Service) -> Release {
        let (relay, shared) = (Arc::clone(&self.relay), Arc::clone(&service.shared));
        let (settings, failover) = (self.program.listen_settings(), self.node.failover);
        Box::new(move || {
            if let Err(failure) = pass_on(&relay, &settings, Whose::Node) {
                tracing::warn!("new clients are rejected during the leadership transfer: {failure}");
            }
            release(&shared, failover);
        })
    }

    /// Transfers leadership before the process exits. Returns false if this node is still the
    /// leader.
    fn hands_over(&self, service: &Service) -> bool {
        let (group, failover) = (&self.node.group, self.node.failover);
        let status = group.status();
        if status.leader == Some(status.id) {
            let Some(heir) = hand_over::best_heir(&status, failover) else { return false };
            release(&service.shared, failover);
            let _alone = self.node.orders.lock();
            hand_over::run(&self.node, heir.id);
        }
        self.hears_end(TOLD.max(failover))
    }

    fn follow(&mut self) -> Result<(), Failure> {
        let watchdog = notify::watchdog_interval();
        loop {
            match self.program.events.recv_timeout(watchdog.map_or(SAMPLE, |interval| interval.min(SAMPLE))) {
                Ok(Event::Leads(engine)) => {
                    if !self.lead(engine)? {
                        return Ok(());
                    }
                    self.answer_backups();
                }
                Ok(Event::Stop { why, .. }) => {
                    tracing::info!("stopping: {why}");
                    self.node.leave();
                    return Ok(());
                }
                Ok(Event::NodeFailed(error)) => return Err(error.into()),
                Ok(Event::LeftBehind) => {
                    tracing::warn!(
                        "this replica is too far behind, was restored from an old copy, or is corrupt: rebuilding it from a snapshot"
                    );
                    self.node.note_left_behind()?;
                    self.backups = None;
                    return Err(begin_anew());
                }
                Ok(Event::Found(reply, _)) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                // Stale events from an earlier term as leader.
                Ok(Event::EngineFailed(_) | Event::LeadsNoMore) => {}
                Err(_) => self.program.levels.tell_ended(),
            }
            if watchdog.is_some() {
                notify::alive();
            }
        }
    }

    /// Serves clients while this replica is the leader. Returns false if the process must stop.
    fn lead(&mut self, engine: Engine) -> Result<bool, Failure> {
        let cluster = Arc::clone(&self.node) as Arc<dyn Cluster>;
        self.backups = None;
        let sockets = Sockets::bind(&self.program.listen_settings(), engine.shard_count(), Whose::Node)
            .map_err(|failure| close_after(&engine, failure))?;
        let begun = Service::begin(self.program, &engine, sockets, Some(cluster));
        let client = engine.client();
        drop(engine);
        let service = match begun {
            Ok(service) => service,
            // Leadership may already be lost.
            Err(_) if self.is_over() => {
                // The service had taken over the Unix socket's path.
                pass_on(&self.relay, &self.program.listen_settings(), Whose::Node)?;
                return self.closed();
            }
            Err(failure) => return Err(failure),
        };
        self.relay.pause();
        self.node.begin_service(client, self.release_of(&service));
        tracing::info!("this node is now the leader: serving clients");
        drain::pass_lead_on(&self.node);
        let end = loop {
            match service.run(&self.program.events) {
                End::Founds(reply, _) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                end => break end,
            }
        };
        self.node.end_service();
        self.program.learn(&service.shared);
        let is_over = match &end {
            End::LeadsNoMore => true,
            End::Failed(_) => self.is_over(),
            End::Asked { .. } => {
                notify::stopping();
                if self.hands_over(&service) {
                    tracing::info!("another node has taken over leadership");
                    service.cut();
                    return Ok(false);
                }
                false
            }
            End::Founds(..) => false,
        };
        if !is_over {
            return service.end(Ok(end)).map(|()| false);
        }
        tracing::warn!("this node is no longer the leader: relaying clients to the next leader");
        // After a planned leadership transfer the relay is already listening. New sockets would
        // reset the clients in its backlog.
        if !self.relay.is_listening() {
            pass_on(&self.relay, &self.program.listen_settings(), Whose::Node)?;
        }
        service.cut();
        self.closed()
    }

    /// Lets the replica follow again, after the former leader's engine was closed.
    fn closed(&self) -> Result<bool, Failure> {
        // Discard the remaining events of that engine, but keep stop requests.
        let stops = |event: &Event| matches!(event, Event::Stop { .. });
        let kept: Vec<Event> = self.program.events.try_iter().filter(stops).collect();
        kept.into_iter().for_each(|event| self.program.control.send(event));
        self.node.has_closed();
        Ok(true)
    }

    /// Whether the engine failed because this node lost leadership.
    fn is_over(&self) -> bool {
        self.hears_end(TOLD)
    }

    fn hears_end(&self, patience: Duration) -> bool {
        let (until, mut stop) = (Instant::now() + patience, None);
        let ended = loop {
            let Some(left) = until.checked_duration_since(Instant::now()) else { break false };
            match self.program.events.recv_timeout(left) {
                Ok(Event::LeadsNoMore) => break true,
                Ok(Event::NodeFailed(_)) => break false,
                Ok(event @ Event::Stop { .. }) => stop = Some(event),
                Ok(_) | Err(_) => {}
            }
        };
        // Requeue the stop request for the next reader of events.
        stop.into_iter().for_each(|stop| self.program.control.send(stop));
        ended
    }
}
