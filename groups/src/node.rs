//! One node's part in a cluster with groups: it routes frames, sends reports and keeps the view.
//!
//! Guards: until the cluster has grown, it sends nothing and runs no timer while all nodes reach each other.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use corering_engine::backup::BackupStats;
use corering_engine::event::Event;
use corering_engine::raft::{Member, RaftGroup as _, RaftOptions, ReplicaId, Term};
use corering_engine::replication::until_next_period;
use corering_engine::runtime::peers::{NodeId, PeerTransport, ReceivedFrame};
use corering_engine::runtime::{Clock, Executor, Host, LocalFuture, ShardMain};
use corering_engine::{Error, Options, Pending, Result};
use futures_lite::future::or;
use parking_lot::Mutex;

use crate::balancer::Balancer;
use crate::calls::PendingCalls;
use crate::frames::{Frame, Message};
use crate::hosting::{self, Hosted};
use crate::links::Links;
use crate::report::{NodeReport, Obstacles, Order, ReplicaReport};
use crate::stream::Streams;
use crate::{GroupId, Leader, LocalReplica, SlotMap, View, recoveries};

/// A node counts as silent after this many failover timeouts without a report. It sends two in each.
pub(crate) const SILENT_AFTER: u64 = 4;

#[derive(Clone, Debug)]
pub struct Config {
    /// The number that identifies the root group in its frames and files.
    pub cluster: u64,
    /// For the data groups. All intervals of this crate are derived from its `failover`.
    pub raft: RaftOptions,
    pub options: Options,
    pub replicas: usize,
    pub zone: String,
    /// Zero: groups split only on request.
    pub groups_per_node: usize,
    /// The replicas of a node that is silent for this long are rebuilt on others.
    pub rebuild_after: Duration,
    /// The limit for one snapshot transfer, in bytes per second.
    pub move_rate: u64,
}

/// Whether a group may be halved.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitCheck {
    Allowed,
    Undecided,
    Refused(String),
}

/// What the daemon, or the simulation, does for the groups. Futures run on the replica's thread,
/// which also builds its proposals and so must not block.
pub trait Environment: Send + Sync {
    /// A host for a [`GroupId::dir`] or [`GroupId::staging_dir`], which exists.
    fn host(&self, dir: &Path) -> Result<Arc<dyn Host>>;
    /// Runs the Raft node of a data group. It never blocks, so groups can share a thread.
    fn start_raft(&self, host: &dyn Host, main: ShardMain) -> Result<()> {
        host.start_worker("corering-group", main)?.started()
    }
    /// The executor for the writes of a Raft log.
    fn log_executor(&self, executor: Rc<dyn Executor>) -> Rc<dyn Executor> {
        executor
    }
    /// Whether this member of the root group should have replicas of data groups.
    fn may_hold_data(&self, member: &Member) -> bool;
    fn start_serving<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()>;
    /// Starts no more requests on this leader, and gives the running ones a moment to finish.
    fn drain<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()>;
    /// The engine has stopped. It is closed when this returns, if it is still open.
    fn stop_serving<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()>;
    /// Answers a request of [`Groups::describe_all`] for one data group. Must not block.
    fn describe(&self, _leader: &Leader, _request: String) -> Pending<String> {
        Pending::ready(Ok(String::new()))
    }
    /// Called at each tick while a split is ordered or refused. Must not take long.
    fn check_split(&self, _leader: &Leader) -> SplitCheck {
        SplitCheck::Allowed
    }
    /// Whether running nodes follow a recovery of the group that this node does not accept. Its replica is then
    /// kept, whatever a leader says.
    fn is_disputed(&self, _group: GroupId) -> bool {
        false
    }
    /// The nodes that may not accept a recovery on this node: they fail its health checks, or it does not list them.
    fn objecting_nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }
    /// A replica of a data group cannot continue, for example because its disk has failed.
    fn on_failure(&self, group: GroupId, error: Error);
    /// Receives what a node has passed to [`Groups::notify_root`]. Must not block.
    fn on_notice(&self, _bytes: &[u8]) {}
}

pub struct Groups {
    pub(crate) root: Arc<LocalReplica>,
    pub(crate) config: Config,
    pub(crate) env: Arc<dyn Environment>,
    pub(crate) peers: Arc<dyn PeerTransport>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) view: Mutex<View>,
    slot_map: ArcSwap<SlotMap>,
    pub(crate) hosted: Mutex<BTreeMap<GroupId, Hosted>>,
    pub(crate) balancer: Mutex<Balancer>,
    pub(crate) links: Mutex<Links>,
    pub(crate) backups: Mutex<BackupStats>,
    pub(crate) calls: PendingCalls,
    pub(crate) streams: Streams,
    /// Wakes [`Groups::run`].
    pub(crate) changed: Event,
    is_grown: AtomicBool,
    own_node: OnceLock<NodeId>,
    /// Another node has just started, and needs a report.
    owes_report: AtomicBool,
    pub(crate) is_stopping: AtomicBool,
}

impl Groups {
    /// Reads which replicas the node has. Must be called before the root replica runs.
    pub fn new(
        config: Config,
        env: Arc<dyn Environment>,
        root: Arc<LocalReplica>,
        peers: Arc<dyn PeerTransport>,
    ) -> Result<Arc<Groups>> {
        Ok(Arc::new(Groups {
            hosted: Mutex::new(hosting::scan(&root.host.fs(), &*env)?),
            is_grown: AtomicBool::new(root.slots().is_some()),
            clock: root.host.clock(),
            calls: PendingCalls::new(root.host.random_u64()),
            root,
            config,
            env,
            peers,
            own_node: OnceLock::new(),
            view: Mutex::default(),
            slot_map: ArcSwap::default(),
            balancer: Mutex::default(),
            links: Mutex::default(),
            backups: Mutex::default(),
            streams: Streams::default(),
            changed: Event::default(),
            owes_report: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
        }))
    }

    /// Whether the root group is known to have given its slots away. It stays true.
    #[inline]
    pub fn is_grown(&self) -> bool {
        self.is_grown.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_grown(&self) {
        self.is_grown.store(true, Ordering::Relaxed);
        self.changed.set();
    }

    pub fn slot_map(&self) -> Guard<Arc<SlotMap>> {
        self.slot_map.load()
    }

    pub fn view(&self) -> View {
        self.view.lock().clone()
    }

    /// The node that is believed to lead a group, and its term.
    pub fn leader_of(&self, group: GroupId) -> Option<(NodeId, Term)> {
        if group.is_root() {
            let status = self.root.raft.status();
            return Some((node_of(&status.members, status.leader?)?, status.term));
        }
        self.view.lock().groups.get(&group).and_then(|group| Some((group.leader?, group.term)))
    }

    /// `None` until this node finds itself among the members of the root group.
    pub fn own_node(&self) -> Option<NodeId> {
        self.own_node.get().copied().or_else(|| {
            let status = self.root.raft.status();
            node_of(&status.members, status.id).map(|node| *self.own_node.get_or_init(|| node))
        })
    }

    pub(crate) fn replica(&self, group: GroupId) -> Option<Arc<LocalReplica>> {
        if group.is_root() { Some(Arc::clone(&self.root)) } else { self.data_replica(group) }
    }

    /// The running replicas on this node, including the root group's.
    pub fn replicas(&self) -> Vec<Arc<LocalReplica>> {
        self.hosted.lock().values().flat_map(|hosted| &hosted.replica).chain([&self.root]).cloned().collect()
    }

    pub fn local_leader(&self, group: GroupId) -> Option<Arc<Leader>> {
        self.replica(group)?.leader()
    }

    /// The orders in the last report of the root group's leader.
    pub fn orders(&self) -> Vec<Order> {
        let Some((leader, _)) = self.leader_of(GroupId::ROOT) else { return Vec::new() };
        self.view.lock().nodes.get(&leader).map(|(report, _)| report.orders.clone()).unwrap_or_default()
    }

    pub fn is_reporting(&self, view: &View, node: NodeId) -> bool {
        view.nodes.get(&node).is_some_and(|(_, at_ns)| self.now_ns() < at_ns + SILENT_AFTER * self.failover_ns())
    }

    pub(crate) fn now_ns(&self) -> u64 {
        self.clock.monotonic_ns()
    }

    pub(crate) fn failover_ns(&self) -> u64 {
        self.config.raft.failover.as_nanos() as u64
    }

    /// For checks that also run while idle, so that they share a wake-up.
    pub(crate) fn until_tick(&self) -> Duration {
        until_next_period(&*self.clock, self.tick())
    }

    /// The interval of checks and retries.
    pub(crate) fn tick(&self) -> Duration {
        self.config.raft.failover / 7
    }

    /// The number that identifies a data group in its frames and files.
    pub(crate) fn cluster_of(&self, group: GroupId) -> u64 {
        group.raft_cluster(self.config.cluster)
    }

    pub(crate) fn new_replica_id(&self) -> ReplicaId {
        ReplicaId(self.root.host.random_u64().max(1))
    }

    /// Handles any frame from another node. It waits for no shard and no disk.
    pub fn on_frame(&self, received: &ReceivedFrame) {
        let from = received.from;
        match Frame::decode(&received.frame) {
            None => self.root.on_frame(received),
            Some(Frame::Message(message)) => self.on_message(from, message),
            Some(Frame::OfGroup(group, frame)) => {
                self.replica(group).inspect(|replica| replica.on_frame(&ReceivedFrame { from, frame: frame.into() }));
            }
        }
    }

    fn on_message(&self, from: NodeId, message: Message) {
        match message {
            Message::Report(report) => self.on_report(from, report),
            Message::Obstacles(all) => drop(self.view.lock().obstacles.insert(from, (all, self.now_ns()))),
            Message::Call { id, group, call } => self.on_call(from, id, group, call),
            Message::Reply { id, result } => self.calls.complete(id, result),
            Message::Stream { id, event } => self.on_stream_event(from, id, event),
            Message::Notice(bytes) => self.env.on_notice(&bytes),
            Message::LinkState(state) => self.on_link_state(from, state),
        }
    }

    /// Sends a message, which may be lost.
    pub(crate) fn send(&self, to: NodeId, message: Message) {
        if self.own_node() == Some(to) {
            return self.on_message(to, message);
        }
        let _ = self.peers.send(to, Frame::Message(message).encode().into());
    }

    /// Passes bytes to [`Environment::on_notice`] at the root group's leader, or loses them.
    pub fn notify_root(&self, bytes: Vec<u8>) {
        if let Some((leader, _)) = self.leader_of(GroupId::ROOT) {
            self.send(leader, Message::Notice(bytes));
        }
    }

    fn on_report(&self, from: NodeId, mut report: NodeReport) {
        report.replicas.retain(|replica| !self.follows_disputed_recovery(replica));
        let mut view = self.view.lock();
        let has_new_run = view.nodes.get(&from).map(|(last, _)| last.run != report.run);
        view.record(from, report, self.now_ns());
        let slot_map = view.slot_map();
        if slot_map != **self.slot_map.load() {
            self.slot_map.store(Arc::new(slot_map));
        }
        drop(view);
        if has_new_run == Some(true) {
            self.note_restart(from);
        }
        if has_new_run != Some(false) {
            self.owes_report.store(true, Ordering::Relaxed);
            self.mark_grown();
        }
    }

    /// This node's clients must stay on the side of its own replica.
    fn follows_disputed_recovery(&self, theirs: &ReplicaReport) -> bool {
        let (group, count) = (GroupId::of(theirs.slots), recoveries(theirs.term));
        count > 0
            && self.data_replica(group).is_some_and(|own| recoveries(own.raft.status().term) < count)
            && self.env.is_disputed(group)
    }

    /// Starts replicas, balances and reports, until it is dropped.
    pub async fn run(self: Arc<Self>, executor: Rc<dyn Executor>) {
        while !self.is_grown() {
            if self.exchange_link_states(&self.root.raft.status().members) {
                or(self.changed.wait(), executor.sleep(self.link_state_interval())).await;
            } else {
                self.changed.wait().await;
            }
        }
        let mut sent =
            NodeReport { run: self.root.host.random_u64(), zone: self.config.zone.clone(), ..NodeReport::default() };
        let (mut due_ns, mut sent_obstacles) = (0, Obstacles::default());
        loop {
            self.start_replicas();
            let members = self.root.raft.status().members;
            self.forget_absent_nodes(&members);
            self.hold_recoveries();
            self.exchange_link_states(&members);
            if self.root.leader().is_some() {
                self.balance();
            } else {
                self.balancer.lock().resign();
            }
            let (replicas, transfers) = self.describe_replicas();
            let orders = self.balancer.lock().orders();
            let report = NodeReport {
                sequence: sent.sequence + 1,
                zone: sent.zone.clone(),
                replicas,
                transfers,
                orders,
                spare_bytes: self.share_disk(),
                policy: self.own_policy(),
                ..sent
            };
            let obstacles = self.own_obstacles();
            if obstacles != sent_obstacles || obstacles != Obstacles::default() && self.now_ns() >= due_ns {
                members.iter().for_each(|member| self.send(member.node, Message::Obstacles(obstacles.clone())));
                sent_obstacles = obstacles;
            }
            if self.owes_report.swap(false, Ordering::Relaxed) || report.is_news(&sent) || self.now_ns() >= due_ns {
                members.iter().for_each(|member| self.send(member.node, Message::Report(report.clone())));
                (sent, due_ns) = (report, self.now_ns() + self.failover_ns() / 2);
            }
            or(self.changed.wait(), executor.sleep(self.tick().min(self.link_state_interval()))).await;
        }
    }

    fn own_obstacles(&self) -> Obstacles {
        let leaders = self.replicas().into_iter().filter_map(|replica| replica.leader());
        let refusals = leaders.filter_map(|leader| leader.client.slots().zip(leader.split_refusal.lock().clone()));
        Obstacles { split_refusals: refusals.collect() }
    }

    fn forget_absent_nodes(&self, members: &[Member]) {
        let mut view = self.view.lock();
        view.obstacles.retain(|_, (_, at_ns)| self.now_ns() < *at_ns + SILENT_AFTER * self.failover_ns());
        let silent = Vec::from_iter(view.nodes.keys().copied().filter(|node| !self.is_reporting(&view, *node)));
        view.forget_silent(&silent);
        view.nodes.retain(|node, _| !silent.contains(node) || members.iter().any(|member| member.node == *node));
    }
}

fn node_of(members: &[Member], id: ReplicaId) -> Option<NodeId> {
    members.iter().find(|member| member.id == id).map(|member| member.node)
}
