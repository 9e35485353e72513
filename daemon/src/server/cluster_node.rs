//! The main loop of a cluster node: it serves clients while it is the leader, and relays them while
//! it is a follower.
//!
//! Guards: the client port always has a listener. Only the leader's engine executes client
//! requests.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_cluster::control::ControlEvent;
use corering_cluster::join::AdvertisedAddresses;
use corering_cluster::leadership_transfer::ReleaseClients;
use corering_cluster::node::{Node, NodeConfig};
use corering_cluster::shared_secret::SharedSecret;
use corering_cluster::status::Cluster;
use corering_cluster::{chaos, drain, join, leadership_transfer, listener, monitor};
use corering_engine::Engine;
use corering_engine::raft::RaftGroup as _;
use corering_exec::config::Settings;
use corering_exec::exit;
use corering_exec::exit::Failure;
use futures_channel::oneshot;

use super::admin::{self, ALREADY_A_NODE, AdminService};
use super::follower_backups::FollowerBackups;
use super::process_state::ProcessState;
use super::relay::Relay;
use super::service::{SAMPLE_INTERVAL, Service, StopReason, close_after};
use super::sockets::{PortSharing, Sockets, bind_cluster_port, check_free};
use super::start::announce;
use super::{joining, notify};
use crate::connection::shared::Shared;

/// A deposed leader's engine fails shortly before the loss of leadership is reported.
const STEP_DOWN_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses that this node advertises, from the settings.
fn advertised_addresses(settings: &Settings) -> Result<AdvertisedAddresses, Failure> {
    const OFFSET: u16 = 10_000;
    let cluster_port = settings.cluster_port.or_else(|| settings.port.checked_add(OFFSET));
    let cluster_port = cluster_port.ok_or_else(|| {
        Failure::usage(format!("port {} plus 10000 is not a valid port: set cluster-port", settings.port))
    })?;
    let names = settings.bind.iter().map(|name| name.trim_start_matches('-').trim_matches(['[', ']']));
    let mut names: Vec<&str> = names.filter(|name| !matches!(*name, "*" | "::*" | "0.0.0.0" | "::")).collect();
    // Prefer an address that other hosts can reach to a loopback address.
    names.sort_by_key(|name| super::sockets::is_loopback_name(name));
    let host = settings.announce.clone().or_else(|| names.first().map(|name| (*name).to_owned()));
    Ok(AdvertisedAddresses { host, port: settings.port, cluster_port, is_reader: settings.is_learner })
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
    if settings.keep_log.is_some() {
        return Err(Failure::usage("a cluster node does not support the log archive: remove the setting keep-log"));
    }
    if settings.is_learner {
        return Err(Failure::usage("the first node of a cluster must be a voter: it cannot have the role `reader`"));
    }
    let mut addresses = advertised_addresses(settings)?;
    // A server that listens on all addresses advertises the one at which the operator reached it.
    let local_address = local_address.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical());
    addresses.host = addresses.host.or(local_address.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string()));
    drop(bind_cluster_port(&program.listen_settings(), addresses.cluster_port)?);
    Ok((join::first_invitation(&settings.dir, &addresses)?, addresses))
}

/// Runs as a cluster node until the process must stop.
pub fn run(program: &mut ProcessState) -> Result<(), Failure> {
    // Detect an address conflict before anything else.
    program.settings.port = check_free(&program.listen_settings())?;
    let addresses = advertised_addresses(&program.settings)?;
    let cluster_listeners = bind_cluster_port(&program.listen_settings(), addresses.cluster_port)?;
    let metrics = program.metrics()?;
    let dir = program.settings.dir.clone();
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
    join::announce_node_info(&node, &addresses);
    monitor::start(&node, settings.join.as_ref().and_then(|join| join.trim().split('/').next()).map(str::to_owned))?;
    let (access, control) = (Arc::clone(&program.access), program.control.clone());
    let relay = Arc::new(Relay::start(AdminService { node: Some(Arc::clone(&node)), access, control })?);
    let listening_on = start_relaying(&relay, &program.listen_settings(), PortSharing::Exclusive)?;
    let mut node_loop = NodeLoop { program, node, relay, backups: None };
    node_loop.serve_follower_backups();
    announce(node_loop.program, &listening_on, "cluster node")?;
    let ended = node_loop.run_as_follower();
    notify::stopping();
    node_loop.relay.finish(node_loop.node.failover);
    node_loop.node.close_log();
    if node_loop.node.is_removed() { Err(Failure::usage(join::REMOVED)) } else { ended }
}

/// Replaces this process with a new instance of the program. Returns only on failure.
fn restart_process() -> Failure {
    let error = chaos::process::this_program().args(std::env::args_os().skip(1)).exec();
    Failure::new(exit::UNSUPPORTED, format!("this node must be restarted, and cannot restart itself: {error}"))
}

struct NodeLoop<'a> {
    program: &'a mut ProcessState,
    node: Arc<Node>,
    relay: Arc<Relay>,
    /// Set while this node is a follower.
    backups: Option<FollowerBackups>,
}

/// Starts relaying clients. Returns the listening addresses.
fn start_relaying(relay: &Relay, settings: &Settings, sharing: PortSharing) -> Result<String, Failure> {
    let sockets = Sockets::bind(settings, 1, sharing)?;
    relay.listen(sockets.shards.into_iter().flatten().collect())?;
    Ok(sockets.addresses.join(", "))
}

/// Replies to the accepted requests and disconnects the clients. The cluster serves no client
/// meanwhile, so this waits for at most one failover timeout.
fn release_clients(shared: &Shared, failover: Duration) {
    shared.stop();
    if !shared.wait_until_drained(failover) {
        tracing::warn!("some clients are still waiting for replies; transferring leadership anyway");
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

    /// The callback for a leadership transfer after which this node keeps running. New clients wait
    /// in the relay for the next leader.
    fn release_callback(&self, service: &Service) -> ReleaseClients {
        let (relay, shared) = (Arc::clone(&self.relay), Arc::clone(&service.shared));
        let (settings, failover) = (self.program.listen_settings(), self.node.failover);
        Box::new(move || {
            if let Err(failure) = start_relaying(&relay, &settings, PortSharing::WithinProcess) {
                tracing::warn!("new clients are rejected during the leadership transfer: {failure}");
            }
            release_clients(&shared, failover);
        })
    }

    /// Transfers leadership before the process exits. Returns false if this node is still the
    /// leader.
    fn transfer_before_exit(&self, service: &Service) -> bool {
        let (group, failover) = (&self.node.group, self.node.failover);
        let status = group.status();
        if status.leader == Some(status.id) {
            let Some(successor) = leadership_transfer::best_successor(&status, failover) else { return false };
            release_clients(&service.shared, failover);
            let _guard = self.node.operator_lock.lock();
            leadership_transfer::run(&self.node, successor.id);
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
                    return Err(restart_process());
                }
                Ok(ControlEvent::CreateCluster(reply, ..)) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                // Stale events from an earlier term as leader.
                Ok(ControlEvent::EngineFailed(_) | ControlEvent::LostLeadership) => {}
                Err(_) => self.program.levels.report_ended_repeats(),
            }
            if watchdog.is_some() {
                notify::alive();
            }
        }
    }

    /// Serves clients while this replica is the leader. Returns false if the process must stop.
    fn run_as_leader(&mut self, engine: Engine) -> Result<bool, Failure> {
        let cluster = Arc::clone(&self.node) as Arc<dyn Cluster>;
        self.backups = None;
        let sockets = Sockets::bind(&self.program.listen_settings(), engine.shard_count(), PortSharing::WithinProcess)
            .map_err(|failure| close_after(&engine, failure))?;
        let started = Service::start(self.program, &engine, sockets, Some(cluster));
        let client = engine.client();
        drop(engine);
        let service = match started {
            Ok(service) => service,
            // Leadership may already be lost.
            Err(_) if self.has_lost_leadership() => {
                // The service had taken over the Unix socket's path.
                start_relaying(&self.relay, &self.program.listen_settings(), PortSharing::WithinProcess)?;
                return self.finish_step_down();
            }
            Err(failure) => return Err(failure),
        };
        self.relay.pause();
        self.node.start_serving(client, self.release_callback(&service));
        tracing::info!("this node is now the leader: serving clients");
        drain::step_down_if_drained(&self.node);
        let stop_reason = loop {
            match service.run(&self.program.events) {
                StopReason::CreateCluster(reply, ..) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                stop_reason => break stop_reason,
            }
        };
        self.node.stop_serving();
        self.program.save_runtime_config(&service.shared);
        let is_deposed = match &stop_reason {
            StopReason::LostLeadership => true,
            StopReason::Failed(_) => self.has_lost_leadership(),
            StopReason::Requested { .. } => {
                notify::stopping();
                if self.transfer_before_exit(&service) {
                    tracing::info!("another node has taken over leadership");
                    service.abort();
                    return Ok(false);
                }
                false
            }
            StopReason::CreateCluster(..) => false,
        };
        if !is_deposed {
            return service.shutdown(Ok(stop_reason)).map(|()| false);
        }
        tracing::warn!("this node is no longer the leader: relaying clients to the next leader");
        // After a planned leadership transfer the relay is already listening. New sockets would
        // reset the clients in its backlog.
        if !self.relay.is_listening() {
            start_relaying(&self.relay, &self.program.listen_settings(), PortSharing::WithinProcess)?;
        }
        service.abort();
        self.finish_step_down()
    }

    /// Lets the replica follow again, after the former leader's engine was closed.
    fn finish_step_down(&self) -> Result<bool, Failure> {
        // Discard the remaining events of that engine, but keep stop requests.
        let is_stop = |event: &ControlEvent| matches!(event, ControlEvent::Stop { .. });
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
