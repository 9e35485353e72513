//! A running cluster node: its Raft member, on a dedicated thread, and its replica, which
//! alternates between follower and leader.
//!
//! Guards: only one process uses the directory. Heartbeats never wait for client work. A replica
//! that loses leadership is closed and reopened before it follows.
//! Leaves to `server/`: the leader's engine, from [`ControlEvent::BecameLeader`] until it reports
//! the engine [closed](Node::notify_engine_closed).

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use corering_engine::backup::{BackupReport, ClusterBackupOptions};
use corering_engine::format::keyring::Keyring;
use corering_engine::pending::pending;
use corering_engine::raft::format::peer::{is_heartbeat, may_overtake};
use corering_engine::raft::{CLOCK_SKEW_MS_MAX, Member, RaftGroup, RaftNode as GroupNode, RaftOptions, Term};
use corering_engine::replication::{
    Replica, ReplicaReads, VoterPolicy, convert_to_replica, fit_to_disk, send_snapshot,
};
use corering_engine::runtime::host::{BlockingJobs, Machine};
use corering_engine::runtime::links::{Dial, PeerLinks};
use corering_engine::runtime::peers::{NodeId, PeerTransport, ReceivedFrame};
use corering_engine::runtime::{Clock, Executor, Host, TaskClass};
use corering_engine::{Client, Error, Options};
use corering_exec::exit;
use corering_exec::exit::Failure;
use corering_groups::{Ended, GroupId, Groups, LocalReplica, Task};
use futures_lite::future;
use parking_lot::Mutex;
use serde_json::Value;

use super::access::{LiveAccess, Protection};
use super::catalog::Catalog;
use super::chaos::{Chaos, ChaosExecutor, ChaosTransport};
use super::chunks::FramedChunks;
use super::groups::{self, NodeEnvironment};
use super::identity::NodeIdentity;
use super::invitation::invite;
use super::leadership_transfer::{self, ReleaseClients};
use super::node_dir::NodeDir;
use super::node_info::{NodeInfo, may_vote};
use super::peers::PeerDirectory;
use super::shared_secret::SharedSecret;
use super::tls::IncomingStream;
use super::transfer::{SnapshotTransfer, TransferProgress};
use super::{members, shutdown};
use crate::control::{ControlEvent, ControlSender};
use crate::notifier::Notifier;
use crate::status::{Cluster, ClusterReport, TransferReport};

/// How long a follower replica may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The leader to which clients are relayed.
pub struct Upstream {
    pub number: u16,
    pub info: NodeInfo,
    /// The leader runs a release that accepts no administrative commands on its cluster port.
    pub is_legacy: bool,
    /// What this node requires of clients and the leader does not. If set, no client may be
    /// relayed.
    pub shortfall: Option<&'static str>,
}

/// The arguments of [`Node::start`].
pub struct NodeConfig {
    pub dir: NodeDir,
    pub options: Options,
    pub failover: Duration,
    pub leases: bool,
    pub voter_count: u8,
    pub shared_secret: Option<SharedSecret>,
    pub allows_chaos: bool,
    pub access: Arc<LiveAccess>,
    pub control: ControlSender,
}

pub struct Node {
    /// Every node is a member. Once the cluster has grown, its state says nothing about any key, so
    /// the crate that runs commands cannot reach it.
    pub(crate) root: Arc<LocalReplica>,
    pub(crate) root_group: Arc<GroupNode>,
    pub groups: Arc<Groups>,
    pub(super) environment: Arc<NodeEnvironment>,
    pub peers: Arc<PeerDirectory>,
    pub catalog: Arc<Catalog>,
    pub links: Arc<PeerLinks>,
    pub root_reads: Arc<ReplicaReads>,
    pub shared_secret: Option<SharedSecret>,
    pub failover: Duration,
    pub chaos: Arc<Chaos>,
    /// Held while an operator command is validated and executed, so that no two rely on the same
    /// spare node.
    pub operator_lock: Mutex<()>,
    /// Held while the replicas are told of drained nodes, so that no older list replaces a newer one.
    pub(crate) drains_lock: Mutex<()>,
    /// The local addresses of the relay's connections to the leader.
    pub relayed: Mutex<HashSet<String>>,
    pub link_handler: std::sync::OnceLock<super::forwarding::LinkHandler>,
    /// Runs on the monitor's thread, which reads no tables.
    pub on_monitor_tick: std::sync::OnceLock<super::monitor::TickHandler>,
    pub(super) control: ControlSender,
    /// For joining nodes, if the cluster is encrypted.
    pub(super) keyring: Option<Keyring>,
    pub(super) offers: Mutex<groups::roster::Offers>,
    is_removed: AtomicBool,
    /// The process has begun to shut down. It votes until its clients have their replies.
    pub is_shutting_down: AtomicBool,
    pub(super) has_served_backup: AtomicBool,
    /// Snapshots that this node is sending, with the number and the client address of each
    /// receiver.
    transfers: Mutex<Vec<(NodeId, String, Weak<SnapshotTransfer>)>>,
    this: Weak<Node>,
    pub machine: Arc<Machine>,
    /// The master key, for the process that continues this one.
    pub(crate) key: Option<corering_engine::EncryptionKey>,
    signals: Arc<NodeSignals>,
    /// A client of the engine, while this process serves clients.
    client: Mutex<Option<Client>>,
    /// The term in which this process serves clients, and the callback that releases them.
    release: Mutex<Option<(Term, ReleaseClients)>>,
    /// The last node id that was assigned.
    last_node_id: Mutex<NodeId>,
    ended: Mutex<mpsc::Receiver<()>>,
}

#[derive(Default)]
struct NodeSignals {
    /// The Raft log must be closed.
    close_log: Notifier,
}

/// The state of the Raft thread.
struct NodeRunner {
    host: Arc<dyn Host>,
    machine: Arc<Machine>,

    options: Options,
    voter_policy: VoterPolicy,
    control: ControlSender,
    signals: Arc<NodeSignals>,
}

impl Node {
    /// Starts the node in the configured directory. It reports its state changes as events to
    /// `control`.
    pub fn start(config: NodeConfig) -> Result<Arc<Node>, Failure> {
        let NodeConfig { dir, options, failover, leases, voter_count, shared_secret, allows_chaos, access, control } =
            config;
        let (own_control, key) = (control.clone(), dir.key().cloned());
        let (lock, identity) = NodeIdentity::lock_and_load(&dir)?;
        identity.refusals.check(&dir)?;
        let saved_catalog = Arc::clone(&identity.catalog);
        let takeovers = groups::takeover::Takeovers::read(&dir, &identity, failover, control.clone());
        let peer_directory = Arc::new(PeerDirectory::new(lock, identity, access, takeovers, failover)?);
        // From now on restored replicas are ordinary ones, which a later join must leave alone. Refused ones are gone.
        peer_directory.update_identity(|identity| (identity.share, identity.refusals) = Default::default())?;
        let (catalog, catalog_workers) = Catalog::new(Arc::clone(&peer_directory), saved_catalog);
        let dial = Arc::clone(&peer_directory) as Arc<dyn Dial>;
        let links = Arc::new(PeerLinks::new(dial, may_overtake).with_heartbeats(is_heartbeat));
        let machine = Arc::new(Machine::new(&dir, false)?);
        let host = dir.unlock(Arc::clone(&machine) as Arc<dyn Host>)?;
        let fs = host.fs();
        let keyring = fs.cipher().and_then(|cipher| Keyring::decode(cipher.keyring()?).ok());
        let (signals, (sender, receiver), (end, ended)) =
            (Arc::<NodeSignals>::default(), mpsc::sync_channel(1), mpsc::channel());
        let voter_policy = VoterPolicy { voters: voter_count.into(), may_vote };
        let raft_options =
            RaftOptions { failover, leases, history_bytes: options.history_bytes, ..RaftOptions::default() };
        let raft_options = fit_to_disk(raft_options, &*host.fs());
        let group_config = groups::config(&peer_directory, raft_options, &options, host.memory());
        let runner = NodeRunner {
            host,
            machine: Arc::clone(&machine),
            options,
            voter_policy,
            control,
            signals: Arc::clone(&signals),
        };
        let chaos = Arc::new(Chaos::new(allows_chaos));
        let environment = Arc::new(NodeEnvironment::new(fs, own_control.clone(), Arc::clone(&chaos)));
        let (thread_environment, directory) = (Arc::clone(&environment), Arc::clone(&peer_directory));
        let (thread_links, thread_chaos) = (Arc::clone(&links), Arc::clone(&chaos));
        let thread = machine.start_thread("corering-group", move |executor| {
            Box::pin(async move {
                thread_links.spawn_reader(&executor);
                let raft_nodes =
                    Arc::clone(&thread_environment.raft_thread).serve(Rc::clone(&executor), BlockingJobs::Separate);
                executor.spawn(TaskClass::Foreground, Box::pin(raft_nodes));
                let (mut peers, mut log_executor) = (thread_links as Arc<dyn PeerTransport>, Rc::clone(&executor));
                if thread_chaos.is_allowed {
                    peers = Arc::new(ChaosTransport { peers, chaos: Arc::clone(&thread_chaos) });
                    log_executor = Rc::new(ChaosExecutor { executor: log_executor, chaos: thread_chaos });
                }
                let root = LocalReplica::open(
                    GroupId::ROOT,
                    Arc::clone(&runner.host),
                    Arc::clone(&peers),
                    &log_executor,
                    raft_options,
                );
                let opened = root.and_then(|root| {
                    Ok((Groups::new(group_config, thread_environment, Arc::clone(&root), Arc::clone(&peers))?, root))
                });
                if sender.send(opened.clone()).is_ok()
                    && let Ok((groups, root)) = opened
                {
                    let receive = receive_frames(peers, directory, Arc::clone(&groups), Arc::clone(&root));
                    executor.spawn(TaskClass::Foreground, Box::pin(receive));
                    runner.run(executor, groups, root).await;
                }
                drop(end);
            })
        })?;
        thread.started()?;
        let opened = receiver.recv().map_err(|_| Failure::new(exit::DISK, "the Raft thread exited during startup"))?;
        let (groups, root) = opened?;
        let (group, reads) = (Arc::clone(&root.raft), Arc::clone(&root.reads));
        let _ = peer_directory.group.set(Arc::clone(&group));
        let node = Arc::new_cyclic(|this| Node {
            root,
            root_group: group,
            groups,
            environment,
            peers: peer_directory,
            catalog,
            links,
            root_reads: reads,
            shared_secret,
            key,
            failover,
            chaos,
            operator_lock: Mutex::default(),
            drains_lock: Mutex::default(),
            relayed: Mutex::default(),
            link_handler: Default::default(),
            on_monitor_tick: Default::default(),
            control: own_control,
            keyring,
            offers: Mutex::default(),
            is_removed: AtomicBool::new(false),
            is_shutting_down: AtomicBool::new(false),
            has_served_backup: AtomicBool::new(false),
            transfers: Mutex::default(),
            this: Weak::clone(this),
            machine,
            signals,
            client: Mutex::default(),
            release: Mutex::default(),
            last_node_id: Mutex::new(NodeId(0)),
            ended: Mutex::new(ended),
        });
        node.peers.takeovers.node.get_or_init(|| Arc::downgrade(&node));
        catalog_workers.start(&node)?;
        Ok(node)
    }

    /// Records that this engine serves the clients.
    pub fn start_serving(&self, client: Client, release: ReleaseClients) {
        let mut slot = self.release.lock();
        *self.client.lock() = Some(client);
        *slot = Some((self.root_group.status().term, release));
    }

    /// Records that this node no longer serves clients. Waits for a release in progress.
    pub fn stop_serving(&self) {
        *self.release.lock() = None;
        *self.client.lock() = None;
    }

    /// Runs this term's [`ReleaseClients`] callback, at most once.
    pub fn release_clients(&self, term: Term) {
        let mut slot = self.release.lock();
        if let Some((_, release)) = slot.take_if(|(serving_term, _)| *serving_term == term) {
            *self.client.lock() = None;
            release();
        }
    }

    pub fn client(&self) -> Option<Client> {
        self.client.lock().clone()
    }

    /// Allocates a node id that no other node has, or had when it was removed.
    pub fn next_node_id(&self) -> NodeId {
        let mut last = self.last_node_id.lock();
        let known = self.root_group.status().members.iter().map(|member| member.node).max();
        let known = known.max(self.peers.removals().highest_number());
        last.0 = known.map_or(last.0, |known| known.0.max(last.0)).saturating_add(1);
        *last
    }

    /// Whether a request carries a valid invitation.
    pub fn accepts_ticket(&self, request: &Value) -> bool {
        self.peers.removals().accepts_ticket(request["ticket"].as_str().unwrap_or_default(), &self.peers.first_secret)
    }

    /// Lists a snapshot transfer to that node in the status until the returned value is dropped.
    pub fn register_transfer(&self, to: NodeId, address: String) -> Arc<SnapshotTransfer> {
        let transfer = Arc::<SnapshotTransfer>::default();
        let mut transfers = self.transfers.lock();
        transfers.retain(|(node, _, transfer)| *node != to && transfer.strong_count() > 0);
        transfers.push((to, address, Arc::downgrade(&transfer)));
        transfer
    }

    /// Sends a snapshot to the joining node at the other end of the stream.
    pub fn transfer_snapshot(
        &self,
        client: Client,
        stream: IncomingStream,
        transfer: Arc<SnapshotTransfer>,
    ) -> Result<(), Error> {
        let group = Arc::clone(&self.root_group) as Arc<dyn RaftGroup>;
        let (sender, receiver) = mpsc::sync_channel(1);
        let mut socket = stream.sock.try_clone().ok();
        let thread = self.machine.start_thread("corering-give", move |executor| {
            Box::pin(async move {
                let result = send_snapshot(&client, &group, &executor, &mut FramedChunks(stream), &transfer).await;
                let _ = sender.send(result);
            })
        })?;
        thread.started()?;
        let result = loop {
            match receiver.recv_timeout(self.failover) {
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                result => break result.unwrap_or(Err(Error::Closed)),
            }
            // The transfer's read may hang, and the other node must then ask the new leader.
            let status = self.root_group.status();
            let is_stuck = self.groups.disk_fault().is_some() && status.leader != Some(status.id);
            socket.take_if(|_| is_stuck).inspect(|socket| drop(socket.shutdown(Shutdown::Both)));
        };
        drop(socket);
        match &result {
            Ok(copy) => tracing::info!(%copy, "a node has joined"),
            Err(error) => tracing::warn!(%error, "snapshot transfer failed; the joining node will retry"),
        }
        result.map(drop)
    }

    /// Records that the replica must be rebuilt, and which nodes to ask for the snapshot.
    pub fn mark_for_rebuild(&self) -> Result<(), Failure> {
        let peers = self.peers.others().into_iter().map(|(_, info)| info).collect();
        self.peers.update_identity(|identity| (identity.peers, identity.needs_rebuild) = (peers, true))
    }

    /// Stops this node because another one reported its removal.
    pub(super) fn stop_as_removed(&self) {
        if self.is_removed.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Err(failure) = self.peers.update_identity(|identity| identity.is_removed = true) {
            tracing::warn!("cannot record that this node was removed: {failure}");
        }
        self.control.send(ControlEvent::Stop { save: true, reason: "this node was removed from the cluster" });
    }

    pub fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::Relaxed)
    }

    /// Reports that the engine was closed after the loss of leadership.
    pub fn notify_engine_closed(&self) {
        self.environment.root_engine_closed.notify();
    }

    /// Closes the Raft log, so that the next start can distinguish corruption of its last entries
    /// from a torn write.
    pub fn close_log(&self) {
        self.stop_groups();
        self.signals.close_log.notify();
        let _ = self.ended.lock().recv_timeout(SHUTDOWN_TIMEOUT);
    }

    /// Stops the follower replica before the process exits, and waits for it.
    pub fn stop_follower(&self) {
        self.stop_groups();
        // The replica may have been elected since the node began to stop. Nobody uses that engine.
        self.notify_engine_closed();
        self.root.stop.set();
        // The sender is dropped when the thread exits. Whatever the replica has not applied by then
        // is in the log.
        if self.ended.lock().recv_timeout(SHUTDOWN_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("the replica has not closed in time; the next start recovers it from its log");
        }
    }

    /// The root group's term.
    pub fn term(&self) -> Term {
        self.root_group.status().term
    }

    /// The root group's leader, even if it serves no clients yet.
    pub fn elected_leader(&self) -> Option<Member> {
        members::leader(&self.root_group.status()).cloned()
    }

    /// Says so if the root group's leader does not serve yet.
    pub fn describe_applying_leader(&self) -> Option<String> {
        let status = self.root_group.status();
        let leader = members::leader(&status)?;
        let is_applying = match leader.id == status.id {
            true => self.root.monitor.keeps_clients_waiting(&status),
            false => self.peers.peer(&NodeInfo::from_member(leader)?.key).is_applying_log,
        };
        is_applying.then(|| format!("the leader, node {}, is still applying its log", leader.node))
    }

    /// The clock by which keys expire.
    pub fn clock(&self) -> Arc<dyn Clock> {
        self.root_group.clock().unwrap_or_else(|| self.machine.clock())
    }

    /// By how much this machine's clock is ahead of that.
    pub fn clock_skew_ms(&self) -> i64 {
        self.root_group.clock_skew_ms()
    }

    /// The leader that serves clients now. Also `None` while it is unknown whether the leader meets
    /// this node's [`Protection`].
    pub fn leader(&self) -> Option<Upstream> {
        let status = self.root_group.status();
        let leader = members::leader(&status)?;
        let (number, info) = (leader.node.0, NodeInfo::from_member(leader)?);
        if leader.id == status.id {
            return self.client().map(|_| Upstream { number, info, is_legacy: false, shortfall: None });
        }
        let (peer, required) = (self.peers.peer(&info.key), self.peers.access.get().protection());
        let shortfall = match peer.protection.filter(|_| !peer.is_legacy || peer.probed_term == Some(status.term)) {
            Some(protection) if self.catalog.version() > 0 => protection.transport_shortfall(required),
            Some(protection) => protection.shortfall(required),
            None if Protection::default().shortfall(required).is_some() => return None,
            None => None,
        };
        Some(Upstream { number, info: self.peers.with_current_address(info), is_legacy: peer.is_legacy, shortfall })
    }
}

impl Cluster for Node {
    fn is_upgraded(&self) -> bool {
        self.root_group.feature_level() >= corering_engine::raft::FeatureLevel::VALUE_TABLES
    }

    fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }

    fn await_catalog_in_groups(&self) -> Result<(), corering_exec::errors::CommandError> {
        super::catalog::relay::await_groups(self)
    }

    fn client_addresses(&self) -> Vec<String> {
        let mut members = self.root_group.status().members;
        members.sort_by_key(|member| member.node);
        members.iter().filter_map(NodeInfo::from_member).map(|info| info.client_address).collect()
    }

    fn report(&self) -> ClusterReport {
        let running = |(node, address, transfer): &(NodeId, String, Weak<SnapshotTransfer>)| {
            let TransferProgress { bytes_done, bytes_total } = transfer.upgrade()?.progress();
            Some(TransferReport { number: node.0, address: address.clone(), bytes_done, bytes_total })
        };
        let transfers = self.transfers.lock().iter().filter_map(running).collect();
        super::report::build(self, transfers)
    }

    fn back_up_groups(&self, options: ClusterBackupOptions) -> Result<BackupReport, String> {
        let dir = options.dir.clone();
        let result = self.with_groups(async move |groups, executor| groups.back_up(options, executor).await);
        match &result {
            Ok(report) => tracing::info!(report.bytes, report.bytes_copied, "created a backup of all groups in {dir}"),
            Err(error) => tracing::error!(%error, "the backup of all groups in {dir} failed"),
        }
        result
    }

    fn maintain_groups(&self, task: Task) -> Result<(), String> {
        self.with_groups(async move |groups, executor| groups.maintain_all(task, executor).await)
    }

    fn note_backup(&self) {
        self.has_served_backup.store(true, Ordering::Relaxed);
    }

    fn invite(&self) -> String {
        let own = members::own_member(&self.root_group.status()).and_then(NodeInfo::from_member);
        let secret = *self.peers.removals().latest_secret(&self.peers.first_secret);
        invite(&own.map_or_else(String::new, |info| info.cluster_address), &self.peers.tls.fingerprint, &secret)
    }

    fn led_term(&self) -> Option<Term> {
        let status = self.root_group.status();
        (status.leader == Some(status.id)).then_some(status.term)
    }

    fn groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    fn root_reads(&self) -> &ReplicaReads {
        &self.root_reads
    }

    fn transfer_leadership(&self, node: &str) -> Result<(), String> {
        leadership_transfer::start_by_name(&self.this.upgrade().ok_or("the server is shutting down")?, node)
    }

    fn lagging_nodes(&self) -> Vec<u16> {
        let status = self.root_group.status();
        let lagging = self.root.monitor.lagging(&status);
        status.members.iter().filter(|member| lagging.contains(&member.id)).map(|member| member.node.0).collect()
    }

    fn remove(&self, node: &str) -> Result<(), String> {
        let _guard = self.operator_lock.lock();
        super::remove::remove(self, node)
    }

    fn stop_relaying_node(&self, client: SocketAddr, save: bool) -> Result<bool, String> {
        shutdown::stop_relaying_node(self, client, save)
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        // Trusting a node that relays any client would bypass this node's protected mode.
        let is_trusted = |info: &NodeInfo| !self.peers.peer(&info.key).protection.is_some_and(Protection::is_public);
        members::has_address(&self.root_group.status(), ip, is_trusted)
    }
}

/// Logs when this machine's clock is skewed, and when it recovers.
async fn watch_clock(group: Arc<GroupNode>, executor: Rc<dyn Executor>) {
    let (mut was_skewed, mut is_logged) = (false, false);
    loop {
        executor.sleep(CLOCK_CHECK_INTERVAL).await;
        let off_ms = group.clock_skew_ms();
        let is_skewed = off_ms.abs() > CLOCK_SKEW_MS_MAX;
        // Require two samples in a row, because a delayed heartbeat looks like skew.
        if std::mem::replace(&mut was_skewed, is_skewed) != is_skewed
            || std::mem::replace(&mut is_logged, is_skewed) == is_skewed
        {
            continue;
        }
        if is_skewed {
            tracing::warn!(name: "fault starts", off_ms, "this machine's clock differs from the other nodes' clocks; keys expire by theirs");
        } else {
            tracing::info!("this machine's clock agrees with the other nodes again");
        }
    }
}

/// Passes on the frames from other nodes.
async fn receive_frames(
    peers: Arc<dyn PeerTransport>,
    directory: Arc<PeerDirectory>,
    groups: Arc<Groups>,
    root: Arc<LocalReplica>,
) {
    let mut resolved = HashMap::new();
    loop {
        let frame = peers.receive().await;
        // A sender that the member list lacked when it connected has an alias, which only Raft can use.
        if !resolved.contains_key(&frame.from)
            && let Some(node) = directory.resolve_alias(frame.from)
        {
            resolved.insert(frame.from, node);
        }
        match resolved.get(&frame.from) {
            Some(from) => groups.on_frame(&ReceivedFrame { from: *from, ..frame }),
            None => root.on_frame(&frame),
        }
    }
}

impl NodeRunner {
    async fn run(self, executor: Rc<dyn Executor>, groups: Arc<Groups>, root: Arc<LocalReplica>) {
        let (signals, control) = (Arc::clone(&self.signals), self.control.clone());
        executor.spawn(TaskClass::Foreground, Box::pin(watch_clock(Arc::clone(&root.raft), Rc::clone(&executor))));
        let replicated = async {
            if root.raft.quarantine_cause().is_some() {
                return Ok(root.await_rebuild(&*executor).await);
            }
            // The replica waits for shard locks and for its disk, and copies large values. Heartbeats
            // must not wait for that, so the replica has its own thread.
            let ((end, ended), root) = (pending(None), Arc::clone(&root));
            let thread = Arc::clone(&self.machine).start_thread("corering-replica", move |executor| {
                Box::pin(async move {
                    let raft: Arc<dyn RaftGroup> = Arc::clone(&root.raft) as _;
                    end.complete(
                        groups.follow_and_lead(&root, &executor, &|| Box::pin(self.open_replica(&raft))).await,
                    );
                })
            });
            thread?.started().map(|()| ended)?.await
        };
        let close_requested = async {
            signals.close_log.notified().await;
            Ok(Ended::Stopped)
        };
        match future::or(replicated, close_requested).await {
            Ok(Ended::Stopped) => {}
            Ok(Ended::NeedsSnapshot) => control.send(ControlEvent::NeedsRebuild),
            Err(error) => control.send(ControlEvent::NodeFailed(error)),
        }
        root.raft.shutdown().await;
    }

    /// Opens the replica. A directory that has just joined or bootstrapped a cluster may still hold
    /// a standalone database, or none.
    async fn open_replica(&self, group: &Arc<dyn RaftGroup>) -> Result<Replica, Error> {
        let open = || Replica::open(Arc::clone(&self.host), self.options.clone(), Arc::clone(group));
        let opened = match open().await {
            Err(error @ Error::InvalidArgument { .. }) => {
                match convert_to_replica(&self.host, self.options.clone()).await {
                    // It is a replica already.
                    Err(Error::InvalidArgument { .. }) => return Err(error),
                    converted => converted?,
                }
                open().await
            }
            opened => opened,
        };
        Ok(opened?.voting(self.voter_policy))
    }
}
