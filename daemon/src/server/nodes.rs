//! A process that is a node of a cluster: it serves clients while its copy leads, and passes them on while another one does.
//!
//! Guards: at any time somebody listens at the port for clients. Clients are answered by the engine of a copy that leads, and by no other.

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

/// An engine that another leader ended fails a moment before that is told.
const TOLD: Duration = Duration::from_secs(2);

/// Where other nodes find this one, as the settings say.
fn addresses(settings: &Settings) -> Result<Addresses, Failure> {
    const OFFSET: u16 = 10_000;
    let cluster_port = settings.cluster_port.or_else(|| settings.port.checked_add(OFFSET));
    let cluster_port = cluster_port
        .ok_or_else(|| Failure::usage(format!("{} and ten thousand is no port: give cluster-port", settings.port)))?;
    let names = settings.bind.iter().map(|name| name.trim_start_matches('-').trim_matches(['[', ']']));
    let mut names: Vec<&str> = names.filter(|name| !matches!(*name, "*" | "::*" | "0.0.0.0" | "::")).collect();
    // An address that others reach, before one of this host alone.
    names.sort_by_key(|name| super::sockets::is_of_this_host(name));
    let host = settings.announce.clone().or_else(|| names.first().map(|name| (*name).to_owned()));
    Ok(Addresses { host, port: settings.port, cluster_port, is_reader: settings.is_reader })
}

pub fn shared_secret(settings: &Settings) -> Result<Option<SharedSecret>, Failure> {
    settings.cluster_secret_file.as_deref().map(SharedSecret::read).transpose()
}

/// Answers `CLUSTER START`, which came in at the local address `called_at`. `Some`: this directory is to be the first node.
pub fn answer_start(
    program: &Program,
    reply: oneshot::Sender<Result<String, String>>,
    called_at: &str,
) -> Option<Addresses> {
    let (invitation, addresses) = match first_invitation(program, called_at) {
        Ok((invitation, addresses)) => (Ok(invitation), Some(addresses)),
        Err(failure) => (Err(failure.message), None),
    };
    // Who asked may have gone; it has been decided all the same.
    let _ = reply.send(invitation);
    addresses
}

/// The text by which others join a cluster of which this directory is to be the first node.
fn first_invitation(program: &Program, called_at: &str) -> Result<(String, Addresses), Failure> {
    let settings = &program.settings;
    if settings.keep_log.is_some() {
        return Err(Failure::usage("a node of a cluster keeps no log beside it (keep-log): the other nodes have one"));
    }
    if settings.is_reader {
        return Err(Failure::usage("the first node of a cluster votes: it cannot have the role `reader`"));
    }
    let mut addresses = addresses(settings)?;
    // A server that listens on all addresses takes the one at which the operator reached it.
    let called_at = called_at.parse::<SocketAddr>().ok().map(|address| address.ip().to_canonical());
    addresses.host = addresses.host.or(called_at.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string()));
    drop(listeners(&program.listen_settings(), addresses.cluster_port)?);
    Ok((join::first_invitation(&settings.dir, &addresses)?, addresses))
}

/// Live as a node until something says stop.
pub fn live(program: &mut Program) -> Result<(), Failure> {
    // Whoever took our address must be found out before anything else.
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
    announce(living.program, &shown, "a node of a cluster")?;
    let ended = living.follow();
    notify::stopping();
    living.relay.finish(living.node.failover);
    living.node.close_log();
    if living.node.is_removed() { Err(Failure::usage(join::REMOVED)) } else { ended }
}

/// Run this program once more in place of this process. Returns if it cannot.
fn begin_anew() -> Failure {
    let error = chaos::process::this_program().args(std::env::args_os().skip(1)).exec();
    Failure::new(exit::UNSUPPORTED, format!("this node has to be started again: {error}"))
}

struct Living<'a> {
    program: &'a mut Program,
    node: Arc<Node>,
    relay: Arc<Relay>,
    /// While this node follows.
    backups: Option<FollowerBackups>,
}

/// Have clients passed on from now on. Says where.
fn pass_on(relay: &Relay, settings: &Settings, whose: Whose) -> Result<String, Failure> {
    let sockets = Sockets::bind(settings, 1, whose)?;
    relay.listen(sockets.shards.into_iter().flatten().collect())?;
    Ok(sockets.addresses.join(", "))
}

/// Answer the requests that were taken, and disconnect the clients. The cluster serves nobody meanwhile, so this takes no longer than a
/// fail-over.
fn release(shared: &Shared, failover: Duration) {
    shared.stop();
    if !shared.wait_until_drained(failover) {
        tracing::warn!("some clients still wait for answers; the lead is handed over without them");
    }
    // Writes at weaker levels were answered by this node alone.
    if let Err(error) = shared.engine.client().sync().wait() {
        tracing::warn!(%error, "the other nodes may lack the last writes");
    }
}

impl Living<'_> {
    fn answer_backups(&mut self) {
        self.backups = None;
        let started = FollowerBackups::start(&self.program.settings.dir, &self.node);
        self.backups =
            started.inspect_err(|error| tracing::warn!(%error, "`corering backup` cannot ask this node")).ok();
    }

    /// The release before a hand-over after which this node goes on: new clients wait here for the next leader.
    fn release_of(&self, service: &Service) -> Release {
        let (relay, shared) = (Arc::clone(&self.relay), Arc::clone(&service.shared));
        let (settings, failover) = (self.program.listen_settings(), self.node.failover);
        Box::new(move || {
            if let Err(failure) = pass_on(&relay, &settings, Whose::Node) {
                tracing::warn!("new clients are refused during the hand-over: {failure}");
            }
            release(&shared, failover);
        })
    }

    /// Give the lead away before the process ends. False: this node still leads.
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
                        "this replica was away for too long, was put back, or is damaged: it is filled anew"
                    );
                    self.node.note_left_behind()?;
                    self.backups = None;
                    return Err(begin_anew());
                }
                Ok(Event::Found(reply, _)) => drop(reply.send(Err(ALREADY_A_NODE.to_owned()))),
                // Of a lead that is over.
                Ok(Event::EngineFailed(_) | Event::LeadsNoMore) => {}
                Err(_) => self.program.levels.tell_ended(),
            }
            if watchdog.is_some() {
                notify::alive();
            }
        }
    }

    /// Serve clients while this copy leads. False: the process is to end.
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
            // The lead may be over already.
            Err(_) if self.is_over() => {
                // The service had taken the Unix socket's name.
                pass_on(&self.relay, &self.program.listen_settings(), Whose::Node)?;
                return self.closed();
            }
            Err(failure) => return Err(failure),
        };
        self.relay.pause();
        self.node.begin_service(client, self.release_of(&service));
        tracing::info!("this node leads: clients are served here");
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
                    tracing::info!("another node leads by now");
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
        tracing::warn!("this node is no longer the leader: clients are passed on to the next one");
        // After a planned hand-over the relay listens already. New sockets would reset the clients in its backlog.
        if !self.relay.is_listening() {
            pass_on(&self.relay, &self.program.listen_settings(), Whose::Node)?;
        }
        service.cut();
        self.closed()
    }

    /// The engine of a lead that is over was closed: the copy may follow.
    fn closed(&self) -> Result<bool, Failure> {
        // What is still told of that engine is of no interest; a wish to stop is.
        let stops = |event: &Event| matches!(event, Event::Stop { .. });
        let kept: Vec<Event> = self.program.events.try_iter().filter(stops).collect();
        kept.into_iter().for_each(|event| self.program.control.send(event));
        self.node.has_closed();
        Ok(true)
    }

    /// Whether the engine failed because another node leads.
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
        // It is heard by whoever looks next.
        stop.into_iter().for_each(|stop| self.program.control.send(stop));
        ended
    }
}
