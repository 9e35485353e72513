//! A process that is a node of a cluster: it serves clients while its copy leads, and passes them on while another one does.
//!
//! Guards: at any time somebody listens at the port for clients. Clients are answered by the engine of a copy that leads, and by no other.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corering_engine::Engine;
use corering_engine::consensus::Group as _;

use super::program::Program;
use super::relay::Relay;
use super::service::{End, SAMPLE, Service, close_after};
use super::sockets::{Sockets, Whose, listeners};
use super::start::announce;
use super::{notify, users};
use crate::client::control::Event;
use crate::client::nodes::Cluster;
use crate::client::shared::Shared;
use crate::cluster::hand_over::{self, Release};
use crate::cluster::join::{self, Addresses};
use crate::cluster::node::{Given, Node};
use crate::cluster::shared_secret::SharedSecret;
use crate::cluster::{door, drain};
use crate::config::Settings;
use crate::exit::{self, Failure};

/// An engine that another leader ended fails a moment before that is told.
const TOLD: Duration = Duration::from_secs(2);

/// Where other nodes find this one, as the settings say.
pub fn addresses(settings: &Settings) -> Result<Addresses, Failure> {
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

/// The text by which others join a cluster of which this directory is to be the first node.
pub fn first_invitation(settings: &Settings) -> Result<String, Failure> {
    if settings.keep_log.is_some() {
        return Err(Failure::usage("a node of a cluster keeps no log beside it (keep-log): the other nodes have one"));
    }
    if settings.is_reader {
        return Err(Failure::usage("the first node of a cluster votes: it cannot have the role `reader`"));
    }
    let addresses = addresses(settings)?;
    drop(listeners(settings, addresses.cluster_port)?);
    join::first_invitation(&settings.dir, &addresses)
}

/// Live as a node until something says stop.
pub fn live(program: &mut Program) -> Result<(), Failure> {
    // Whoever took our address must be found out before anything else.
    program.settings.port = Sockets::bind(&program.settings, 1, Whose::Alone)?.port;
    let addresses = addresses(&program.settings)?;
    let door = listeners(&program.settings, addresses.cluster_port)?;
    let metrics = program.metrics()?;
    let dir = program.settings.dir.clone();
    let shared_secret = shared_secret(&program.settings)?;
    if join::must_join(&dir)? {
        let stops = || program.events.try_iter().any(|event| matches!(event, Event::Stop { .. }));
        let join = program.settings.join.as_deref().unwrap_or_default();
        if !join::join(&dir, &addresses, join, shared_secret.as_ref(), stops)? {
            return Ok(());
        }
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
        control: program.control.clone(),
    })?;
    metrics.set_node(Arc::downgrade(&node), settings.dir.clone());
    door::open(door, &node)?;
    join::tell_place(&node, &addresses);
    let relay = Arc::new(Relay::start(&node, settings, users::at_start(settings).map_err(Failure::usage)?)?);
    let mut living = Living { program, node, relay };
    let shown = living.pass_on()?;
    let settings = &living.program.settings;
    announce(settings, settings.port, &shown, "a node of a cluster")?;
    let ended = living.follow();
    notify::stopping();
    living.relay.finish(living.node.failover);
    living.node.close_log();
    ended
}

/// Run this program once more in place of this process. Returns if it cannot.
fn begin_anew() -> Failure {
    let error = Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).exec();
    Failure::new(exit::UNSUPPORTED, format!("this node has to be started again: {error}"))
}

struct Living<'a> {
    program: &'a mut Program,
    node: Arc<Node>,
    relay: Arc<Relay>,
}

/// Have clients passed on from now on. Says where.
fn pass_on(relay: &Relay, settings: &Settings) -> Result<String, Failure> {
    let sockets = Sockets::bind(settings, 1, Whose::Relay)?;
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
    fn pass_on(&self) -> Result<String, Failure> {
        pass_on(&self.relay, &self.program.settings)
    }

    /// The release before a hand-over after which this node goes on: new clients wait here for the next leader.
    fn release_of(&self, service: &Service) -> Release {
        let (relay, shared) = (Arc::clone(&self.relay), Arc::clone(&service.shared));
        let (settings, failover) = (self.program.settings.clone(), self.node.failover);
        Box::new(move || {
            if let Err(failure) = pass_on(&relay, &settings) {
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
                }
                Ok(Event::Stop { why, .. }) => {
                    tracing::info!("stopping: {why}");
                    self.node.leave();
                    return Ok(());
                }
                Ok(Event::NodeFailed(error)) => return Err(error.into()),
                Ok(Event::LeftBehind) => {
                    tracing::warn!("this copy was away for too long, or its directory was put back: it is filled anew");
                    self.node.note_left_behind(&self.program.settings.dir)?;
                    return Err(begin_anew());
                }
                Ok(Event::Found(reply)) => {
                    drop(reply.send(Err("this server is a node of a cluster already".to_owned())))
                }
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
        let sockets = Sockets::bind(&self.program.settings, engine.shard_count(), Whose::Node)
            .map_err(|failure| close_after(&engine, failure))?;
        let begun = Service::begin(self.program, &engine, sockets, Some(cluster));
        let client = engine.client();
        drop(engine);
        let service = match begun {
            Ok(service) => service,
            // The lead may be over already.
            Err(failure) => return if self.is_over() { self.closed() } else { Err(failure) },
        };
        self.relay.pause();
        self.node.begin_service(client, self.release_of(&service));
        tracing::info!("this node leads: clients are served here");
        drain::pass_lead_on(&self.node);
        let end = loop {
            match service.run(&self.program.events) {
                End::Founds(reply) => drop(reply.send(Err("this server is a node of a cluster already".to_owned()))),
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
            End::Founds(_) => false,
        };
        if !is_over {
            return service.end(Ok(end)).map(|()| false);
        }
        tracing::warn!("another node leads: clients are passed on");
        self.pass_on()?;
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
