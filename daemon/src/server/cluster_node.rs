//! The main loop of a cluster node: it hands the engine to the node's threads while it is the leader.
//!
//! Guards: client connections outlive every change of role. Only the leader's engine executes writes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use corering_cluster::control::ControlEvent;
use corering_cluster::groups::recovery::recover_replacements;
use corering_cluster::join::AdvertisedAddresses;
use corering_cluster::leadership_transfer::ReleaseClients;
use corering_cluster::node::{Node, NodeConfig};
use corering_cluster::node_dir::NodeDir;
use corering_cluster::shared_secret::SharedSecret;
use corering_cluster::status::Cluster;
use corering_cluster::{announcer, chaos, join, leadership_transfer, listener, monitor};
use corering_engine::Engine;
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;
use futures_channel::oneshot;

use super::admin::{self, ALREADY_A_NODE};
use super::follower_backups::FollowerBackups;
use super::node::data_groups::DataGroups;
use super::node::thread::NodeThreads;
use super::process_state::ProcessState;
use super::service::{HANG_TIMEOUT, SAMPLE_INTERVAL, Service, StopReason};
use super::sockets::{Sockets, bind_cluster_port, check_free};
use super::start::announce;
use super::{joining, notify};
use crate::connection::shared::Shared;

/// A deposed leader's engine fails shortly before the loss of leadership is reported.
const STEP_DOWN_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses that this node advertises, from the settings.
fn advertised_addresses(settings: &Settings) -> Result<AdvertisedAddresses, Failure> {
    let cluster_port = settings.cluster_port.or_else(|| settings.port.checked_add(super::sockets::CLUSTER_PORT_OFFSET));
    let cluster_port = cluster_port.ok_or_else(|| {
        Failure::usage(format!("port {} plus 10000 is not a valid port: set cluster-port", settings.port))
    })?;
    let has_port = |host: &&str| host.contains("]:") || host.matches(':').count() == 1;
    if let Some(host) = settings.announce.as_deref().filter(has_port) {
        return Err(Failure::usage(format!("announce: {host} has a port; give only the host")));
    }
    let names = settings.bind.iter().map(|name| name.trim_start_matches('-').trim_matches(['[', ']']));
    let mut names: Vec<&str> = names.filter(|name| !matches!(*name, "*" | "::*" | "0.0.0.0" | "::")).collect();
    // Prefer an address that other hosts can reach to a loopback address.
    names.sort_by_key(|name| super::sockets::is_loopback_name(name));
    let host = settings.announce.clone().or_else(|| names.first().map(|name| (*name).to_owned()));
    Ok(AdvertisedAddresses {
        host,
        port: settings.port,
        cluster_port,
        slot_port: settings.slot_port,
        is_reader: settings.is_learner,
    })
}

pub fn refuse_log_archive(settings: &Settings) -> Result<(), Failure> {
    let refusal = "a cluster node does not support the log archive: remove the setting keep-log";
    settings.keep_log.as_ref().map_or(Ok(()), |_| Err(Failure::usage(refusal)))
}

pub fn shared_secret(settings: &Settings) -> Result<Option<SharedSecret>, Failure> {
    settings.cluster_secret_file.as_deref().map(SharedSecret::read).transpose()
}

/// Replies to a `CLUSTER START` that arrived at `local_address`. Returns `Some` if this directory
/// must become the first node.
pub fn handle_cluster_start(
    program: &ProcessState,
    reply: oneshot::Sender<Result<String, String>>,
    local_address: &str,
) -> Option<AdvertisedAddresses> {
    let (invitation, addresses) = match first_invitation(program, local_address) {
        Ok((invitation, addresses)) => (Ok(invitation), Some(addresses)),
        Err(failure) => (Err(failure.message), None),
    };
    // The client may have disconnected. The decision stands anyway.
    let _ = reply.send(invitation);
    addresses
}

/// The invitation for the cluster that this directory is about to bootstrap.
fn first_invitation(program: &ProcessState, local_address: &str) -> Result<(String, AdvertisedAddresses), Failure> {
    let settings = &program.settings;
    refuse_log_archive(settings)?;
    if settings.is_learner {
        return Err(Failure::usage("the first node of a cluster must be a voter: it cannot have the role `reader`"));
    }
    let mut addresses = advertised_addresses(settings)?;
    // A server that listens on all addresses advertises the one at which the operator reached it.
    let local_address = local_address.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical());
    addresses.host = addresses.host.or(local_address.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string()));
    drop(bind_cluster_port(&program.listen_settings(), addresses.cluster_port)?);
    Ok((join::first_invitation(&NodeDir::of(settings), &addresses)?, addresses))
}

/// Runs as a cluster node until the process must stop.
pub fn run(program: &mut ProcessState) -> Result<(), Failure> {
    // Detect an address conflict before anything else.
    program.settings.port = check_free(&program.listen_settings())?;
    let addresses = advertised_addresses(&program.settings)?;
    let cluster_listeners = bind_cluster_port(&program.listen_settings(), addresses.cluster_port)?;
    let metrics = program.metrics()?;
    let dir = NodeDir::of(&program.settings);
    recover_replacements(&dir)?;
    join::check_directory(&dir)?;
    let shared_secret = shared_secret(&program.settings)?;
    if join::must_join(&dir)? && !joining::receive_snapshot(program, &addresses, shared_secret.as_ref())? {
        return Ok(());
    }
    let settings = &program.settings;
    let node = Node::start(NodeConfig {
        dir,
        options: settings.engine_options(),
        failover: settings.failover,
        leases: settings.leases,
        voter_count: settings.replicas,
        shared_secret,
        allows_chaos: settings.chaos,
        access: Arc::clone(&program.access),
        control: program.control.clone(),
    })?;
    metrics.set_node(Arc::downgrade(&node), settings.dir.clone());
    listener::start(cluster_listeners, &node, admin::run_forwarded)?;
    announcer::describe_node(&node, &addresses);
    join::warn_of_foreign_invitation(&node, settings.join.as_deref().unwrap_or_default());
    monitor::start(&node, settings.join.as_deref().and_then(join::seed_address).map(str::to_owned))?;
    let (threads, listening_on) = start_threads(program, &node)?;
    metrics.set_clients(&threads.shared);
    node.start_groups(Arc::new(DataGroups::new(threads.clone())))?;
    program.console.iter().for_each(|console| console.attach(&threads.shared, &threads.balance));
    let mut node_loop = NodeLoop { program, node, threads, backups: None };
    node_loop.serve_follower_backups();
    announce(node_loop.program, &listening_on, "cluster node")?;
    let ended = node_loop.run_as_follower();
    notify::stopping();
    node_loop.node.close_log();
    if node_loop.node.is_removed() { Err(Failure::usage(join::REMOVED)) } else { ended }
}

/// Replaces this process with a new instance of the program. Returns only on failure.
fn restart_process(settings: &Settings) -> Failure {
    let error = chaos::process::continue_as(&mut chaos::process::this_program(), settings.encryption_key.as_ref());
    Failure::new(exit::UNSUPPORTED, format!("this node must be restarted, and cannot restart itself: {error}"))
}

struct NodeLoop<'a> {
    program: &'a mut ProcessState,
    node: Arc<Node>,
    threads: NodeThreads,
    /// Set while this node is a follower.
    backups: Option<FollowerBackups>,
}

/// Starts serving clients. Also returns the listening addresses.
fn start_threads(program: &mut ProcessState, node: &Arc<Node>) -> Result<(NodeThreads, String), Failure> {
    let options = program.settings.engine_options();
    let count = options.shards.or(options.new_shards).unwrap_or(1);
    let sockets = Sockets::bind_for_node(&program.listen_settings(), count)?;
    program.identity.port = sockets.port;
    let engine = Engine::placeholder(Arc::clone(&node.machine) as _, node.clock());
    let shared = program.new_server(engine, count, Some(Arc::clone(node) as Arc<dyn Cluster>));
    let addresses = sockets.addresses.join(", ");
    Ok((NodeThreads::start(node, shared, sockets)?, addresses))
}

/// Finishes the running commands, and holds later ones for the next leader. The cluster serves no
/// client meanwhile, so this waits for at most one failover timeout.
fn release_clients(threads: &NodeThreads, shared: &Shared, failover: Duration) {
    if !threads.stop_leading(shared, failover) {
        tracing::warn!("some commands are still running; transferring leadership anyway");
    }
    // Writes at weaker durability levels were acknowledged by this node alone.
    if let Err(error) = shared.engine.client().sync().wait() {
        tracing::warn!(%error, "sync before the leadership transfer failed; the other nodes may lack the last writes");
    }
}

impl NodeLoop<'_> {
    fn serve_follower_backups(&mut self) {
        self.backups = None;
        let started = FollowerBackups::start(&self.program.settings.dir, &self.node);
        self.backups =
            started.inspect_err(|error| tracing::warn!(%error, "`corering backup` cannot connect to this node")).ok();
    }

    /// The callback for a leadership transfer after which this node keeps running.
    fn release_callback(&self, service: &Service) -> ReleaseClients {
        let (threads, shared, failover) = (self.threads.clone(), Arc::clone(&service.shared), self.node.failover);
        Box::new(move || release_clients(&threads, &shared, failover))
    }

    /// Transfers leadership before the process exits. Returns false if this node is still the
    /// leader.
    fn transfer_before_exit(&self, service: &Service) -> bool {
        let failover = self.node.failover;
        if self.node.led_term().is_some() {
            let Some(successor) = leadership_transfer::successor(&self.node) else { return false };
            self.threads.close_clients(failover);
            release_clients(&self.threads, &service.shared, failover);
            let _guard = self.node.operator_lock.lock();
            leadership_transfer::run(&self.node, successor);
        }
        self.await_step_down(STEP_DOWN_NOTICE_TIMEOUT.max(failover))
    }

    fn run_as_follower(&mut self) -> Result<(), Failure> {
        let watchdog = notify::watchdog_interval();
        loop {
            match self
                .program
                .events
                .recv_timeout(watchdog.map_or(SAMPLE_INTERVAL, |interval| interval.min(SAMPLE_INTERVAL)))
            {
                Ok(ControlEvent::BecameLeader(engine)) => {
                    if !self.run_as_leader(engine)? {
                        return Ok(());
                    }
                    self.serve_follower_backups();
                }
                Ok(ControlEvent::Stop { reason, .. }) => {
                    tracing::info!("stopping: {reason}");
                    self.node.is_shutting_down.store(true, Ordering::Relaxed);
                    self.threads.close_clients(self.program.settings.shutdown_timeout);
                    self.node.stop_follower();
                    return Ok(());
                }
                Ok(ControlEvent::NodeFailed(error)) => return Err(error.into()),
                Ok(ControlEvent::NeedsRebuild) => {
                    tracing::warn!(
                        "this replica is too far behind, was restored from an old copy, or is corrupt: rebuilding it from a snapshot"
                    );
                    self.node.mark_for_rebuild()?;
                    self.backups = None;
                    self.program.levels.flush();
                    return Err(restart_process(&self.program.settings));
                }
                Ok(ControlEvent::CreateCluster(reply, ..)) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                // Stale events from an earlier term as leader.
                Ok(ControlEvent::EngineFailed(_) | ControlEvent::LostLeadership) => {}
                Err(_) => {
                    self.threads.shared.stats.sample(Instant::now());
                    // A full disk may have had no room for the socket.
                    if self.backups.is_none() {
                        self.backups = FollowerBackups::start(&self.program.settings.dir, &self.node).ok();
                    }
                    if self.node.groups.is_grown() {
                        super::service::log_write_rejections(&self.threads.shared, Instant::now());
                    }
                    self.program.levels.report_ended_repeats();
                }
            }
            if watchdog.is_some() && self.threads.shared.is_alive(HANG_TIMEOUT) {
                notify::alive();
            }
        }
    }

    /// Serves clients while this replica is the leader. Returns false if the process must stop.
    fn run_as_leader(&mut self, engine: Engine) -> Result<bool, Failure> {
        self.backups = None;
        let (client, mut shared) = (engine.client(), self.threads.shared.for_leader(engine));
        shared.may_have_relayed_clients = !self.node.may_forward();
        let service = match Service::new(self.program, Arc::new(shared), Arc::clone(&self.threads.balance)) {
            Ok(service) => service,
            // Leadership may already be lost.
            Err(_) if self.has_lost_leadership() => return self.finish_step_down(),
            Err(failure) => return Err(failure),
        };
        self.threads.set_role(Some(&service.shared));
        self.node.start_serving(client, self.release_callback(&service));
        tracing::info!("this node is now the leader: serving clients");
        let stop_reason = loop {
            match service.run(&self.program.events) {
                StopReason::CreateCluster(reply, ..) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                stop_reason => break stop_reason,
            }
        };
        self.node.stop_serving();
        let is_deposed = match &stop_reason {
            StopReason::LostLeadership => true,
            StopReason::Failed(_) => self.has_lost_leadership(),
            StopReason::Requested { .. } => {
                notify::stopping();
                self.node.is_shutting_down.store(true, Ordering::Relaxed);
                if self.transfer_before_exit(&service) {
                    tracing::info!("another node has taken over leadership");
                    self.threads.stop_leading(&service.shared, Duration::ZERO);
                    service.abort();
                    return Ok(false);
                }
                false
            }
            StopReason::CreateCluster(..) => false,
        };
        if !is_deposed {
            let timeout = service.shared.services.settings().shutdown_timeout;
            self.threads.close_clients(timeout);
            self.threads.stop_leading(&service.shared, self.node.failover);
            return service.shutdown(Ok(stop_reason)).map(|()| false);
        }
        tracing::warn!("this node is no longer the leader: forwarding commands to the next leader");
        self.threads.stop_leading(&service.shared, self.node.failover);
        service.abort();
        self.finish_step_down()
    }

    /// Lets the replica follow again, after the former leader's engine was closed.
    fn finish_step_down(&self) -> Result<bool, Failure> {
        // Discard the remaining events of that engine, but keep stop requests and failures of replicas.
        let is_stop = |event: &ControlEvent| matches!(event, ControlEvent::Stop { .. } | ControlEvent::NodeFailed(_));
        let stop_events: Vec<ControlEvent> = self.program.events.try_iter().filter(is_stop).collect();
        stop_events.into_iter().for_each(|event| self.program.control.send(event));
        self.node.notify_engine_closed();
        Ok(true)
    }

    /// Whether the engine failed because this node lost leadership.
    fn has_lost_leadership(&self) -> bool {
        self.await_step_down(STEP_DOWN_NOTICE_TIMEOUT)
    }

    fn await_step_down(&self, timeout: Duration) -> bool {
        let (deadline, mut stop) = (Instant::now() + timeout, None);
        let ended = loop {
            let Some(remaining) = deadline.checked_duration_since(Instant::now()) else { break false };
            match self.program.events.recv_timeout(remaining) {
                Ok(ControlEvent::LostLeadership) => break true,
                Ok(ControlEvent::NodeFailed(_)) => break false,
                Ok(event @ ControlEvent::Stop { .. }) => stop = Some(event),
                Ok(_) | Err(_) => {}
            }
        };
        // Requeue the stop request for the next reader of events.
        stop.into_iter().for_each(|stop| self.program.control.send(stop));
        ended
    }
}
