//! A running cluster node: its Raft member, on a dedicated thread, and its replica, which
//! alternates between follower and leader.
//!
//! Guards: only one process uses the directory. Heartbeats never wait for client work. A replica
//! that loses leadership is closed and reopened before it follows.
//! Leaves to `server/`: the leader's engine, from [`ControlEvent::BecameLeader`] until it reports
//! the engine [closed](Node::notify_engine_closed).

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use corering_engine::layout::NODE_FILE;
use corering_engine::pending::pending;
use corering_engine::raft::format::peer::may_overtake;
use corering_engine::raft::{Group, Node as GroupNode, NodeOptions, OFF_MS_MAX, Term};
use corering_engine::replication::{Copy, Monitor, Taken, Voting, fit_to_disk, found, send_snapshot};
use corering_engine::runtime::host::Machine;
use corering_engine::runtime::links::{Dial, Links};
use corering_engine::runtime::peers::{NodeId, Peers};
use corering_engine::runtime::{Executor, Host, TaskClass};
use corering_engine::{Client, Error, Options};
use corering_exec::exit;
use corering_exec::exit::Failure;
use futures_lite::future;
use parking_lot::Mutex;
use serde_json::Value;

use super::about::{About, may_vote};
use super::access::{LiveAccess, Protection};
use super::book::Book;
use super::chaos::{Chaos, Cuttable, Slowable};
use super::chunks::Over;
use super::hand_over::{self, Release};
use super::identity::Identity;
use super::invitation::invite;
use super::secure::Incoming;
use super::shared_secret::SharedSecret;
use super::transfer::{Progress, Transfer};
use super::{members, monitor, shutdown};
use crate::bell::Bell;
use crate::control::{Control, Event};
use crate::status::{Cluster, ClusterReport, Does, TransferReport};

/// How long a follower replica may take to shut down.
const LEAVE: Duration = Duration::from_secs(5);
const CLOCK_LOOK: Duration = Duration::from_secs(1);

/// The leader to which clients are relayed.
pub struct Upstream {
    pub number: u16,
    pub about: About,
    /// The leader runs a release that accepts no administrative commands on its cluster port.
    pub is_legacy: bool,
    /// What this node requires of clients and the leader does not. If set, no client may be
    /// relayed.
    pub shortfall: Option<&'static str>,
}

/// The arguments of [`Node::start`].
pub struct Given {
    pub dir: PathBuf,
    pub options: Options,
    pub failover: Duration,
    pub leases: bool,
    pub copies: u8,
    pub shared_secret: Option<SharedSecret>,
    pub allows_chaos: bool,
    pub access: Arc<LiveAccess>,
    pub control: Control,
}

pub struct Node {
    pub group: Arc<GroupNode>,
    pub book: Arc<Book>,
    pub links: Arc<Links>,
    pub shared_secret: Option<SharedSecret>,
    pub failover: Duration,
    pub chaos: Arc<Chaos>,
    /// Held while an operator command is validated and executed, so that no two rely on the same
    /// spare node.
    pub orders: Mutex<()>,
    /// The local addresses of the relay's connections to the leader.
    pub relayed: Mutex<HashSet<String>>,
    pub(super) control: Control,
    is_removed: AtomicBool,
    /// Snapshots that this node is sending, with the number and the client address of each receiver.
    transfers: Mutex<Vec<(NodeId, String, Weak<Transfer>)>>,
    this: Weak<Node>,
    machine: Arc<Machine>,
    bells: Arc<Bells>,
    /// A client of the engine, while this process serves clients.
    client: Mutex<Option<Client>>,
    /// The term in which this process serves clients, and the callback that releases them.
    release: Mutex<Option<(Term, Release)>>,
    /// The last node id that was assigned.
    number: Mutex<NodeId>,
    ended: Mutex<mpsc::Receiver<()>>,
    /// Keeps a second process out even while the engine is closed.
    _lock: File,
}

#[derive(Default)]
struct Bells {
    /// The engine was closed after the loss of leadership.
    closed: Bell,
    /// The process is stopping.
    leaves: Bell,
    /// The Raft log must be closed.
    exits: Bell,
}

/// The state of the Raft thread.
struct Life {
    host: Arc<dyn Host>,
    machine: Arc<Machine>,
    node_options: NodeOptions,
    options: Options,
    voting: Voting,
    control: Control,
    bells: Arc<Bells>,
}

/// Locks a node's directory against other processes.
pub fn lock(dir: &Path) -> Result<File, Failure> {
    let failed = |error: io::Error| Failure::new(exit::DISK, format!("{}: {error}", dir.display()));
    let opened = File::open(dir.join(NODE_FILE)).map_err(failed)?;
    match opened.try_lock() {
        Ok(()) => Ok(opened),
        Err(std::fs::TryLockError::WouldBlock) => {
            Err(Failure::new(exit::IN_USE, format!("{} is in use by a running node", dir.display())))
        }
        Err(std::fs::TryLockError::Error(error)) => Err(failed(error)),
    }
}

impl Node {
    /// Starts the node in the configured directory. It reports its state changes as events to
    /// `control`.
    pub fn start(given: Given) -> Result<Arc<Node>, Failure> {
        let Given { dir, options, failover, leases, copies, shared_secret, allows_chaos, access, control } = given;
        let own_control = control.clone();
        let identity = Identity::of(&dir)?;
        let lock = lock(&dir)?;
        let book = Arc::new(Book::new(&dir, identity, access)?);
        let links = Arc::new(Links::new(Arc::clone(&book) as Arc<dyn Dial>, may_overtake));
        let machine = Arc::new(Machine::new(&dir, false)?);
        let host: Arc<dyn Host> = Arc::clone(&machine) as Arc<dyn Host>;
        let (bells, (tell, told), (end, ended)) = (Arc::<Bells>::default(), mpsc::sync_channel(1), mpsc::channel());
        let voting = Voting { votes: copies.into(), may_vote };
        let node_options =
            NodeOptions { failover, leases, history_bytes: options.history_bytes, ..NodeOptions::default() };
        let node_options = fit_to_disk(node_options, &*host.fs());
        let life = Life {
            host,
            machine: Arc::clone(&machine),
            node_options,
            options,
            voting,
            control,
            bells: Arc::clone(&bells),
        };
        let chaos = Arc::new(Chaos::new(allows_chaos));
        let (to_read, of_group) = (Arc::clone(&links), Arc::clone(&chaos));
        let thread = machine.start_thread("corering-group", move |executor| {
            Box::pin(async move {
                to_read.read_on(&executor);
                let (mut peers, mut of_log) = (to_read as Arc<dyn Peers>, Rc::clone(&executor));
                if of_group.is_allowed {
                    peers = Arc::new(Cuttable { peers, chaos: Arc::clone(&of_group) });
                    of_log = Rc::new(Slowable { executor: of_log, chaos: of_group });
                }
                let group = GroupNode::open(&life.host, Arc::clone(&peers), &of_log, node_options).map(Arc::new);
                let opened = group.as_ref().ok().cloned();
                if tell.send(group).is_ok()
                    && let Some(group) = opened
                {
                    life.live(executor, group, peers).await;
                }
                drop(end);
            })
        })?;
        thread.started()?;
        let opened = told.recv().map_err(|_| Failure::new(exit::DISK, "the Raft thread exited during startup"))?;
        let group = opened?;
        let _ = book.group.set(Arc::clone(&group));
        Ok(Arc::new_cyclic(|this| Node {
            group,
            book,
            links,
            shared_secret,
            failover,
            chaos,
            orders: Mutex::default(),
            relayed: Mutex::default(),
            control: own_control,
            is_removed: AtomicBool::new(false),
            transfers: Mutex::default(),
            this: Weak::clone(this),
            machine,
            bells,
            client: Mutex::default(),
            release: Mutex::default(),
            number: Mutex::new(NodeId(0)),
            ended: Mutex::new(ended),
            _lock: lock,
        }))
    }

    /// Records that this engine serves the clients.
    pub fn begin_service(&self, client: Client, release: Release) {
        let mut kept = self.release.lock();
        *self.client.lock() = Some(client);
        *kept = Some((self.group.status().term, release));
    }

    /// Records that this node no longer serves clients. Waits for a release in progress.
    pub fn end_service(&self) {
        *self.release.lock() = None;
        *self.client.lock() = None;
    }

    /// Runs this term's [`ReleaseClients`] callback, at most once.
    pub fn release_clients(&self, term: Term) {
        let mut kept = self.release.lock();
        if let Some((_, release)) = kept.take_if(|(of, _)| *of == term) {
            *self.client.lock() = None;
            release();
        }
    }

    pub fn client(&self) -> Option<Client> {
        self.client.lock().clone()
    }

    /// Allocates a node id that no other node has.
    pub fn next_number(&self) -> NodeId {
        let mut last = self.number.lock();
        let known = self.group.status().members.iter().map(|member| member.node).max();
        last.0 = known.map_or(last.0, |known| known.0.max(last.0)).saturating_add(1);
        *last
    }

    /// Whether a request carries a valid invitation.
    pub fn accepts_ticket(&self, request: &Value) -> bool {
        self.book.removals().accepts_ticket(request["ticket"].as_str().unwrap_or_default(), &self.book.first_secret)
    }

    /// Lists a snapshot transfer to that node in the status until the returned value is dropped.
    pub fn begin_transfer(&self, to: NodeId, address: String) -> Arc<Transfer> {
        let transfer = Arc::<Transfer>::default();
        let mut transfers = self.transfers.lock();
        transfers.retain(|(node, _, transfer)| *node != to && transfer.strong_count() > 0);
        transfers.push((to, address, Arc::downgrade(&transfer)));
        transfer
    }

    /// Sends a snapshot to the joining node at the other end of the stream.
    pub fn give(&self, client: Client, stream: Incoming, transfer: Arc<Transfer>) -> Result<(), Error> {
        let group = Arc::clone(&self.group) as Arc<dyn Group>;
        let (tell, told) = mpsc::sync_channel(1);
        let thread = self.machine.start_thread("corering-give", move |executor| {
            Box::pin(async move {
                let given = send_snapshot(&client, &group, &executor, &mut Over(stream), &transfer).await;
                let _ = tell.send(given);
            })
        })?;
        thread.started()?;
        let given = told.recv().unwrap_or(Err(Error::Closed));
        match &given {
            Ok(copy) => tracing::info!(%copy, "a node has joined"),
            Err(error) => tracing::warn!(%error, "snapshot transfer failed; the joining node will retry"),
        }
        given.map(drop)
    }

    /// Records that the replica must be rebuilt, and which nodes to ask for the snapshot.
    pub fn note_left_behind(&self) -> Result<(), Failure> {
        let peers = self.book.others().into_iter().map(|(_, about)| about).collect();
        self.book.update_identity(|identity| (identity.peers, identity.is_left_behind) = (peers, true))
    }

    /// Stops this node because another one reported its removal.
    pub(super) fn stop_as_removed(&self) {
        if self.is_removed.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Err(failure) = self.book.update_identity(|identity| identity.is_removed = true) {
            tracing::warn!("cannot record that this node was removed: {failure}");
        }
        self.control.send(Event::Stop { save: true, why: "this node was removed from the cluster" });
    }

    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Reports that the engine was closed after the loss of leadership.
    pub fn has_closed(&self) {
        self.bells.closed.ring();
    }

    /// Closes the Raft log, so that the next start can distinguish corruption of its last entries
    /// from a torn write.
    pub fn close_log(&self) {
        self.bells.exits.ring();
        let _ = self.ended.lock().recv_timeout(LEAVE);
    }

    /// Stops the follower replica before the process exits, and waits for it.
    pub fn leave(&self) {
        self.bells.leaves.ring();
        // The sender is dropped when the thread exits. Whatever the replica has not applied by then
        // is in the log.
        let _ = self.ended.lock().recv_timeout(LEAVE);
    }

    /// The leader that serves clients now. Also `None` while it is unknown whether the leader meets
    /// this node's [`Protection`].
    pub fn leader(&self) -> Option<Upstream> {
        let status = self.group.status();
        let leader = members::leader(&status)?;
        let (number, about) = (leader.node.0, About::of(leader)?);
        if leader.id == status.id {
            return self.client().map(|_| Upstream { number, about, is_legacy: false, shortfall: None });
        }
        let (peer, required) = (self.book.peer(&about.key), self.book.access.get().protection());
        let shortfall = match peer.protection.filter(|_| !peer.is_legacy || peer.probed_in == Some(status.term)) {
            Some(protection) => protection.shortfall(required),
            None if Protection::default().shortfall(required).is_some() => return None,
            None => None,
        };
        Some(Upstream { number, about: self.book.locate(about), is_legacy: peer.is_legacy, shortfall })
    }
}

impl Cluster for Node {
    fn report(&self) -> ClusterReport {
        let mut status = self.group.status();
        let running = |(node, address, transfer): &(NodeId, String, Weak<Transfer>)| {
            let Progress { bytes_done, bytes_total } = transfer.upgrade()?.progress();
            Some(TransferReport { number: node.0, address: address.clone(), bytes_done, bytes_total })
        };
        let transfers = self.transfers.lock().iter().filter_map(running).collect();
        let problems = monitor::problems(self, &status);
        let quarantine = self.group.quarantine_cause().map(|cause| {
            format!("this node does not vote and will be rebuilt from a snapshot once the others have a leader: {cause}")
        });
        let unreachable = problems.keys().filter(|(_, kind)| *kind == monitor::Kind::Unreachable);
        unreachable.clone().for_each(|(node, _)| members::mark_silent(&mut status, *node));
        let mut report = members::report(&status, transfers);
        if quarantine.is_some() {
            // The member list still counts it as a voter.
            report.nodes.iter_mut().filter(|node| node.id == report.own_id).for_each(|own| own.does = Does::Follows);
        }
        ClusterReport {
            unreachable: unreachable.map(|(node, _)| node.0).collect(),
            warnings: problems.into_values().chain(quarantine).collect(),
            ..report
        }
    }

    fn invite(&self) -> String {
        let own = members::own(&self.group.status()).and_then(About::of);
        let secret = *self.book.removals().latest_secret(&self.book.first_secret);
        invite(&own.map_or_else(String::new, |about| about.nodes), &self.book.secure.fingerprint, &secret)
    }

    fn lead(&self, node: &str) -> Result<(), String> {
        hand_over::to_named(&self.this.upgrade().ok_or("the server is shutting down")?, node)
    }

    fn remove(&self, node: &str) -> Result<(), String> {
        let _alone = self.orders.lock();
        super::remove::remove(self, node)
    }

    fn stop_relaying_node(&self, client: SocketAddr, save: bool) -> Result<bool, String> {
        shutdown::stop_relaying_node(self, client, save)
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        // Trusting a node that relays any client would bypass this node's protected mode.
        let is_trusted = |about: &About| !self.book.peer(&about.key).protection.is_some_and(Protection::is_public);
        members::has_address(&self.group.status(), ip, is_trusted)
    }
}

/// Logs when this machine's clock is skewed, and when it recovers.
async fn watch_clock(group: Arc<GroupNode>, executor: Rc<dyn Executor>) {
    let (mut was_off, mut is_told) = (false, false);
    loop {
        executor.sleep(CLOCK_LOOK).await;
        let off_ms = group.clock_off_ms();
        let is_off = off_ms.abs() > OFF_MS_MAX;
        // Require two samples in a row, because a delayed heartbeat looks like skew.
        if std::mem::replace(&mut was_off, is_off) != is_off || std::mem::replace(&mut is_told, is_off) == is_off {
            continue;
        }
        if is_off {
            tracing::warn!(off_ms, "this machine's clock differs from the other nodes' clocks; keys expire by theirs");
        } else {
            tracing::info!("this machine's clock agrees with the other nodes again");
        }
    }
}

impl Life {
    async fn live(self, executor: Rc<dyn Executor>, group: Arc<GroupNode>, peers: Arc<dyn Peers>) {
        let monitor = Monitor::new(&self.host, Arc::clone(&group) as _, Arc::clone(&peers), self.node_options);
        let (of_frames, of_reports) = (Arc::clone(&group), Arc::clone(&monitor));
        let receive = async move {
            loop {
                let arrived = peers.receive().await;
                if !of_reports.arrived(&arrived)
                    && let Err(why) = of_frames.arrived(&arrived)
                {
                    tracing::debug!("ignored a frame that is not for this node: {why}");
                }
            }
        };
        executor.spawn(TaskClass::Foreground, Box::pin(receive));
        executor.spawn(TaskClass::Foreground, Box::pin(watch_clock(Arc::clone(&group), Rc::clone(&executor))));
        if group.quarantine_cause().is_some() {
            // Do not open the tables: they will be replaced, and may be as unusable as the log.
            let hears_leader = async {
                group.await_refill().await;
                // These tables may be the last intact ones. Every replica reports within a second.
                let reports = || executor.sleep(Duration::from_millis(1200));
                reports().await;
                while monitor.are_others_damaged() {
                    reports().await;
                }
                self.control.send(Event::LeftBehind);
            };
            return future::or(hears_leader, self.bells.leaves.heard()).await;
        }
        let (log, bells) = (Arc::clone(&group), Arc::clone(&self.bells));
        // The replica waits for shard locks and for its disk, and copies large values. Heartbeats
        // must not wait for that, so the replica has its own thread.
        let (machine, control, (end, ended)) = (Arc::clone(&self.machine), self.control.clone(), pending(None));
        let thread = machine.start_thread("corering-replica", move |executor| {
            Box::pin(async move { end.complete(self.replicate(&executor, group, &monitor).await) })
        });
        let replicated = async { thread?.started().map(|()| ended)?.await };
        let exits = async {
            bells.exits.heard().await;
            Ok(())
        };
        if let Err(error) = future::or(replicated, exits).await {
            control.send(Event::NodeFailed(error));
        }
        log.end().await;
    }

    async fn replicate(
        &self,
        executor: &Rc<dyn Executor>,
        group: Arc<dyn Group>,
        monitor: &Arc<Monitor>,
    ) -> Result<(), Error> {
        monitor.start(executor);
        let Err(error) = self.follow_and_lead(executor, group, monitor).await else { return Ok(()) };
        if !monitor.await_refill(&error, &**executor).await {
            return Err(error);
        }
        self.control.send(Event::LeftBehind);
        Ok(())
    }

    async fn follow_and_lead(
        &self,
        executor: &Rc<dyn Executor>,
        group: Arc<dyn Group>,
        monitor: &Arc<Monitor>,
    ) -> Result<(), Error> {
        let mut copy = self.open(&group).await?.monitored(Arc::clone(monitor));
        loop {
            let leads = async { Some(copy.follow().await) };
            let leaves = async {
                self.bells.leaves.heard().await;
                None
            };
            let Some(term) = future::or(leads, leaves).await else {
                copy.leave().await;
                return Ok(());
            };
            if copy.is_left_behind() {
                copy.leave().await;
                self.control.send(Event::LeftBehind);
                return Ok(());
            }
            copy = match copy.lead(term?, Rc::clone(executor)).await? {
                Taken::Follows(copy) => *copy,
                Taken::Leads(engine, lead) => {
                    self.control.send(Event::Leads(engine));
                    lead.ended().await?;
                    self.control.send(Event::LeadsNoMore);
                    self.bells.closed.heard().await;
                    self.open(&group).await?.monitored(Arc::clone(monitor))
                }
            };
        }
    }

    /// Opens the replica. A directory that has just joined or bootstrapped a cluster may still hold
    /// a standalone database, or none.
    async fn open(&self, group: &Arc<dyn Group>) -> Result<Copy, Error> {
        let open = || Copy::open(Arc::clone(&self.host), self.options.clone(), Arc::clone(group));
        let opened = match open().await {
            Err(error @ Error::InvalidArgument { .. }) => {
                found(&self.host, self.options.clone()).await.map_err(|_| error)?;
                open().await
            }
            opened => opened,
        };
        Ok(opened?.voting(self.voting))
    }
}
