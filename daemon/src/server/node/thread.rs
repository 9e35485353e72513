//! The threads that serve a node's clients. They run as long as the process, while engines open and
//! close with the node's role.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use corering_cluster::forwarding::{LinkOrigin, LinkSocket};
use corering_cluster::node::Node;
use corering_groups::GroupId;

use corering_engine::Local;
use corering_engine::receipts::BatchId;
use corering_engine::runtime::{Host as _, TaskClass};
use corering_exec::exit::{self, Failure};
use futures_channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures_lite::StreamExt as _;

use super::downlink::{self, Downlink};
use super::uplink::{self, LeaderLink};
use crate::connection::forwarding::link::Link;
use crate::connection::shared::Shared;
use crate::connection::thread::ServerThread;
use crate::server::admin::AdminService;
use crate::server::relay::RelayWorker;
use crate::server::shard::ShardServer;
use crate::server::sockets::Sockets;
use crate::server::threads::ServingThreads;

/// How long a new leader waits for the other nodes to restore their subscriptions.
const SUBSCRIBER_WAIT: Duration = Duration::from_millis(500);
/// Each node has a range of this many client ids, so they are unique in the cluster.
const CLIENT_IDS_PER_NODE: u64 = 1_000_000_000_000;
/// A process starts at a random multiple of this in the lower half of that range, because clients
/// of other nodes may still redirect their invalidations to an id of the last one.
const CLIENT_IDS_STEP: u64 = 1_000_000;
const CUT_OFF_INVALIDATION_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of checks that are needed only around a change of leader.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);

enum ThreadCommand {
    /// The state of the node's engine while it leads.
    SetRole(Option<Arc<Shared>>),
    SetGroupRole(GroupId, Option<Arc<Shared>>),
    AcceptLink(LinkOrigin, Box<LinkSocket>),
}

/// The main thread's handle of all threads.
#[derive(Clone)]
pub struct NodeThreads {
    /// The state that needs no engine. It stops only with the process.
    pub shared: Arc<Shared>,
    pub balance: Arc<ServingThreads>,
    pub(super) node: Arc<Node>,
    commands: Vec<UnboundedSender<ThreadCommand>>,
}

impl NodeThreads {
    /// Returns once the threads accept clients.
    pub fn start(node: &Arc<Node>, shared: Arc<Shared>, sockets: Sockets) -> Result<NodeThreads, Failure> {
        let balance = Arc::new(ServingThreads::new(shared.thread_count));
        let first_id = node.machine.random_u64() % (CLIENT_IDS_PER_NODE / 2 / CLIENT_IDS_STEP) * CLIENT_IDS_STEP;
        let mut commands = Vec::new();
        for (shard, bound) in shared.shards().zip(sockets.shards) {
            let ((sender, receiver), (started, listening)) = (unbounded(), mpsc::channel());
            let (own_node, shared, balance) = (Arc::clone(node), Arc::clone(&shared), Arc::clone(&balance));
            let thread = node.machine.start_thread(&format!("corering-node{shard}"), move |executor| {
                Box::pin(async move {
                    let local = Local { client: shared.engine.client(), executor, shard };
                    let follower = Rc::new(ServerThread::new(shared, local));
                    let Some(thread) = NodeThread::new(own_node, Rc::clone(&follower), first_id).map(Rc::new) else {
                        return;
                    };
                    let server = ShardServer::new(follower, balance, Some(Rc::clone(&thread)));
                    let _ = started.send(server.listen(bound));
                    thread.run(server, receiver).await;
                })
            })?;
            thread.started()?;
            let listening = listening.recv().map_err(std::io::Error::other).flatten();
            listening.map_err(|error| Failure::new(exit::UNSUPPORTED, format!("cannot listen: {error}")))?;
            commands.push(sender);
        }
        let senders = commands.clone();
        // The links of one origin always reach the same thread, so that each can replace the last.
        let _ = node.link_handler.set(Box::new(move |origin, socket| {
            let sender = &senders[usize::from(origin.thread) % senders.len()];
            let _ = sender.unbounded_send(ThreadCommand::AcceptLink(origin, Box::new(socket)));
        }));
        crate::server::blocked_clients::watch_node(node, &shared);
        Ok(NodeThreads { shared, balance, node: Arc::clone(node), commands })
    }

    pub fn set_role(&self, leader: Option<&Arc<Shared>>) {
        for sender in &self.commands {
            // The threads end only with the process.
            let _ = sender.unbounded_send(ThreadCommand::SetRole(leader.cloned()));
        }
    }

    pub fn set_group_role(&self, group: GroupId, leader: Option<&Arc<Shared>>) {
        for sender in &self.commands {
            let _ = sender.unbounded_send(ThreadCommand::SetGroupRole(group, leader.cloned()));
        }
    }

    /// Starts no more commands on this leader's engine. Returns whether those that are running have
    /// finished within `timeout`.
    pub fn stop_leading(&self, leader: &Shared, timeout: Duration) -> bool {
        leader.services.begin_stop();
        match &leader.group {
            Some(leader) => self.set_group_role(leader.group, None),
            None => self.set_role(None),
        }
        wait_until(timeout, || leader.library_clients.poll_stopped() && !leader.has_running_batches())
    }

    /// Accepts no more clients, and waits until this node's own have their replies and are closed.
    pub fn close_clients(&self, timeout: Duration) {
        self.shared.registry.begin_close();
        self.shared.stop();
        self.balance.notify_all();
        wait_until(timeout, || self.shared.registry.count() == 0 && self.node.relayed.lock().is_empty());
    }
}

fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// One thread's view of the cluster.
pub struct NodeThread {
    pub node: Arc<Node>,
    /// What sessions use while this node does not lead.
    pub follower: Rc<ServerThread>,
    leader: RefCell<Option<Rc<ServerThread>>>,
    pub(super) root_link: Rc<LeaderLink>,
    /// The data groups that this node leads, and those that this thread's clients have used.
    group_leaders: RefCell<HashMap<GroupId, Rc<ServerThread>>>,
    group_links: RefCell<HashMap<GroupId, Rc<LeaderLink>>>,
    pub(super) downlinks: RefCell<HashMap<LinkOrigin, Rc<Downlink>>>,
    /// The last batch of each lane that is not in use.
    idle_lanes: RefCell<Vec<BatchId>>,
    forwards: Cell<bool>,
    /// Where client ids start, within the node's range.
    first_id: u64,
    pub relay: Rc<RelayWorker>,
}

impl NodeThread {
    fn new(node: Arc<Node>, follower: Rc<ServerThread>, first_id: u64) -> Option<NodeThread> {
        let (access, control) = (Arc::clone(&node.peers.access), follower.shared.control.clone());
        let admin = AdminService { node: Some(Arc::clone(&node)), access, control };
        Some(NodeThread {
            relay: RelayWorker::new(admin, Rc::clone(&follower.executor))?,
            node,
            follower,
            leader: RefCell::default(),
            root_link: LeaderLink::new(GroupId::ROOT),
            group_leaders: RefCell::default(),
            group_links: RefCell::default(),
            downlinks: RefCell::default(),
            idle_lanes: RefCell::default(),
            forwards: Cell::new(false),
            first_id,
        })
    }

    async fn run(self: Rc<Self>, server: Rc<ShardServer>, mut commands: UnboundedReceiver<ThreadCommand>) {
        self.spawn(Rc::clone(&server).run_housekeeping());
        self.spawn(uplink::maintain(Rc::clone(&self), Rc::clone(&server), Rc::clone(&self.root_link)));
        self.spawn(Rc::clone(&self).invalidate_while_cut_off(Rc::clone(&server)));
        if self.follower.shard.index() == 0 {
            self.spawn(super::switch_master::announce(Rc::clone(&self)));
        }
        while let Some(command) = commands.next().await {
            match command {
                ThreadCommand::AcceptLink(origin, socket) => {
                    // After an error the other node connects again.
                    if let Ok(link) = Link::new(&*self.follower.executor, *socket) {
                        self.spawn(downlink::serve(Rc::clone(&self), Rc::clone(&server), origin, link));
                    }
                }
                ThreadCommand::SetGroupRole(group, shared) => {
                    self.group_leaders.borrow_mut().remove(&group);
                    self.group_leaders.borrow_mut().extend(shared.map(|shared| (group, self.serve_engine(shared))));
                    let downlinks = self.downlinks.borrow();
                    downlinks
                        .iter()
                        .filter(|(origin, _)| origin.group == group)
                        .for_each(|(_, link)| link.changed.notify());
                    server.count_connections();
                    server.wake_connections();
                }
                ThreadCommand::SetRole(shared) => {
                    self.leader.replace(shared.map(|shared| self.lead(shared)));
                    self.downlinks.borrow().values().for_each(|downlink| downlink.changed.notify());
                    self.root_link.leader_may_change.notify();
                    server.count_connections();
                    server.wake_connections();
                }
            }
        }
    }

    /// No invalidations arrive without a leader, while clients may go on reading at other nodes.
    async fn invalidate_while_cut_off(self: Rc<Self>, server: Rc<ShardServer>) {
        loop {
            self.sleep(CUT_OFF_INVALIDATION_INTERVAL).await;
            if self.leader().is_none() && self.root_link.uplink().is_none() {
                server.invalidate_shared_caches();
            }
        }
    }

    fn lead(self: &Rc<Self>, shared: Arc<Shared>) -> Rc<ServerThread> {
        self.root_link.uplink.take().iter().for_each(|uplink| uplink.link.close());
        self.root_link.term.set(self.node.term());
        if self.follower.shard.index() == 0 {
            self.spawn(Rc::clone(self).await_subscribers(Arc::clone(&shared)));
        }
        self.serve_engine(shared)
    }

    fn serve_engine(&self, shared: Arc<Shared>) -> Rc<ServerThread> {
        let ServerThread { executor, shard, .. } = &*self.follower;
        let local = Local { client: shared.engine.client(), executor: Rc::clone(executor), shard: *shard };
        Rc::new(ServerThread::new(shared, local))
    }

    async fn await_subscribers(self: Rc<Self>, leader: Arc<Shared>) {
        let has_all = |resumed: &HashSet<LinkOrigin>| {
            self.node.responsive_followers().iter().all(|key| {
                let mut links = resumed.iter().filter(|origin| origin.key == *key);
                links.next().is_some_and(|first| links.count() + 1 >= first.threads.into())
            })
        };
        let deadline = Instant::now() + SUBSCRIBER_WAIT;
        while Instant::now() < deadline && !has_all(&leader.resumed_links.lock()) {
            self.sleep(POLL_INTERVAL).await;
        }
        leader.awaits_subscribers.store(false, Ordering::Release);
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.follower.executor.spawn(TaskClass::Foreground, Box::pin(task));
    }

    pub async fn sleep(&self, time: Duration) {
        self.follower.executor.sleep(time).await;
    }

    /// What sessions use while this node leads.
    pub fn leader(&self) -> Option<Rc<ServerThread>> {
        self.leader.borrow().clone().filter(|leader| !leader.shared.services.is_stopping())
    }

    pub fn leader_of(&self, group: GroupId) -> Option<Rc<ServerThread>> {
        let of_data =
            || self.group_leaders.borrow().get(&group).filter(|leader| !leader.shared.services.is_stopping()).cloned();
        if group.is_root() { self.leader() } else { of_data() }
    }

    pub fn leaders(&self) -> Vec<Rc<ServerThread>> {
        self.group_leaders.borrow().keys().filter_map(|group| self.leader_of(*group)).chain(self.leader()).collect()
    }

    /// From the first call on, the thread stays linked to the data group's leader.
    pub(super) fn link_to(self: &Rc<Self>, group: GroupId, server: &Rc<ShardServer>) -> Rc<LeaderLink> {
        let start = || {
            let link = LeaderLink::new(group);
            self.spawn(uplink::maintain(Rc::clone(self), Rc::clone(server), Rc::clone(&link)));
            link
        };
        Rc::clone(self.group_links.borrow_mut().entry(group).or_insert_with(start))
    }

    /// False while the cluster may have a node of a release that cannot forward commands.
    pub fn forwards(&self) -> bool {
        if !self.forwards.get()
            && let Some(number) = self.node.number()
        {
            self.follower.shared.registry.skip_ids_to(u64::from(number) * CLIENT_IDS_PER_NODE + self.first_id);
            self.forwards.set(self.node.may_forward());
        }
        self.forwards.get()
    }

    /// Whether a new client must be relayed. A node that has just joined first has to learn what the
    /// others support.
    pub async fn must_relay(&self) -> bool {
        let deadline = Instant::now() + self.node.failover;
        while !self.forwards() && self.leader().is_none() {
            if Instant::now() >= deadline || self.node.is_upgrading() {
                return true;
            }
            self.sleep(POLL_INTERVAL).await;
        }
        false
    }

    pub fn leader_wait(&self) -> Duration {
        crate::connection::forwarding::leader_wait(self.node.failover)
    }

    /// Takes a lane, and returns the id of its next batch.
    pub(super) fn take_lane(&self) -> BatchId {
        let last = self
            .idle_lanes
            .borrow_mut()
            .pop()
            .unwrap_or_else(|| BatchId { lane: self.node.machine.random_u64(), number: 0 });
        BatchId { number: last.number + 1, ..last }
    }

    /// Returns the lane of a batch that was answered in full.
    pub(super) fn return_lane(&self, last: BatchId) {
        self.idle_lanes.borrow_mut().push(last);
    }
}
