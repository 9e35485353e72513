//! The nodes. All are members of the root group from the start; a test decides which hold data.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::{Algorithm, Bootstrap, LogId, Member, RaftGroup as _, RaftOptions, ReplicaId};
use corering_engine::replication::{Replica, convert_to_replica, has_replica};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host, LocalFuture, TaskClass};
use corering_engine::slots::{SLOTS, SlotRange, slot_of};
use corering_engine::{Error, Keyspace, Options, Result, ScanRange};
use corering_simulator::{CrashKind, Disk, Fault, Link, Rng, SimConfig, Stop, World};
use parking_lot::Mutex;

use crate::frames::Frame;
use crate::tasks::timeout;
use crate::{Config, DecisionRecord, Environment, GroupId, Groups, Leader, LocalReplica, View};

pub const MS: Duration = Duration::from_millis(1);
pub const FAILOVER: Duration = Duration::from_millis(350);
pub const KEYS: Keyspace = Keyspace::DEFAULT;

/// What has happened in a run, by name.
pub type Counts = BTreeMap<&'static str, u64>;

struct SimEnvironment {
    node: NodeId,
    closing: Arc<Mutex<Vec<(NodeId, SlotRange)>>>,
    failures: Arc<Mutex<BTreeMap<NodeId, String>>>,
    hosts: BTreeMap<PathBuf, Arc<dyn Host>>,
    holders: Arc<Mutex<BTreeSet<u16>>>,
    disputing: Arc<Mutex<BTreeSet<NodeId>>>,
    blocked_for: Arc<Mutex<BTreeMap<NodeId, Duration>>>,
}

impl SimEnvironment {
    fn block<'a>(&self, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        self.blocked_for.lock().get(&self.node).map_or(Box::pin(async {}), |time| executor.sleep(*time))
    }
}

impl Environment for SimEnvironment {
    fn host(&self, dir: &Path) -> Result<Arc<dyn Host>> {
        Ok(Arc::clone(&self.hosts[dir]))
    }

    fn may_hold_data(&self, member: &Member) -> bool {
        self.holders.lock().contains(&member.node.0)
    }

    fn start_serving<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        leader.participant.get_or_init(|| Box::new(super::drafts::ListDraft::new(leader)));
        self.block(executor)
    }

    /// Requests go on until the engine stops, which is the worst case.
    fn drain<'a>(&'a self, leader: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        self.closing.lock().push((self.node, leader.client.slots().unwrap_or(SlotRange::EMPTY)));
        executor.sleep(2 * MS)
    }

    fn stop_serving<'a>(&'a self, _: &'a Arc<Leader>, executor: &'a dyn Executor) -> LocalFuture<'a, ()> {
        self.block(executor)
    }

    fn is_disputed(&self, _: GroupId) -> bool {
        self.disputing.lock().contains(&self.node)
    }

    fn on_failure(&self, group: GroupId, error: Error) {
        // After a crash point, all I/O of the dying process fails.
        if self.hosts[&GroupId(0).dir()].fs().exists("".as_ref()).is_ok() {
            self.failures.lock().insert(self.node, format!("the replica of group {group} has failed: {error}"));
        }
    }
}

pub type FrameFilter = Box<dyn Fn(Option<&Frame<'_>>) -> bool>;

pub struct Cluster {
    pub world: World,
    pub executor: Rc<dyn Executor>,
    pub rng: RefCell<Rng>,
    seed: u64,
    size: u16,
    config: Config,
    /// Replaces that setting for the nodes that start from now on.
    pub replicas: Cell<usize>,
    pub holders: Arc<Mutex<BTreeSet<u16>>>,
    /// How long a node's leaders take to open and to close. The simulator's blocking file calls take no time.
    pub blocked_for: Arc<Mutex<BTreeMap<NodeId, Duration>>>,
    pub nodes: RefCell<BTreeMap<NodeId, Arc<Groups>>>,
    /// Frames for which it returns true are lost. `None` stands for one of the root group.
    pub drops: RefCell<FrameFilter>,
    /// What happens at an armed crash point, and how many were reached.
    pub crash_kind: Cell<CrashKind>,
    pub crashes: Cell<u64>,
    /// Whether transactions send all commands in advance, as `EXEC` does.
    pub runs_ahead: Cell<bool>,
    pub link: Link,
    pub counts: RefCell<Counts>,
    /// The leaders that have begun to close their engines, for a split or a leadership transfer. The
    /// root group's range is empty.
    pub closing: Arc<Mutex<Vec<(NodeId, SlotRange)>>>,
    failures: Arc<Mutex<BTreeMap<NodeId, String>>>,
    /// The nodes that object to a recovery of every group.
    pub disputing: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The running processes, each with the number of disk errors before its start.
    processes: RefCell<BTreeMap<NodeId, u64>>,
}

/// Runs `test` on `size` nodes, of which the first three hold data.
pub fn with_cluster<T>(
    seed: u64,
    size: u16,
    link: Link,
    adjust: impl FnOnce(&mut Config),
    test: impl FnOnce(&Rc<Cluster>) -> T,
) -> T {
    with_machines(seed, size, None, link, adjust, test)
}

/// Without `machine`, each draws its own speeds and scheduler.
pub fn with_machines<T>(
    seed: u64,
    size: u16,
    machine: Option<SimConfig>,
    link: Link,
    adjust: impl FnOnce(&mut Config),
    test: impl FnOnce(&Rc<Cluster>) -> T,
) -> T {
    let world = World::with(seed, link);
    let mut config = Config {
        cluster: 7,
        raft: RaftOptions { failover: FAILOVER, segment_bytes: 128 << 10, ..RaftOptions::default() },
        options: Options {
            shards: Some(1 + (seed / 2 % 2) as u16),
            segment_bytes: 64 << 10,
            memtable_bytes: 64 << 10,
            ..Options::default()
        },
        replicas: size.min(3).into(),
        zone: String::new(),
        groups_per_node: 0,
        rebuild_after: 15 * FAILOVER,
        move_rate: 64 << 20,
    };
    adjust(&mut config);
    let cluster = Rc::new(Cluster {
        executor: world.executor("test"),
        rng: RefCell::new(Rng::stream(seed, "test")),
        world,
        seed,
        size,
        replicas: Cell::new(config.replicas),
        config,
        holders: Arc::new(Mutex::new((0..3).collect())),
        blocked_for: Arc::default(),
        nodes: RefCell::default(),
        drops: RefCell::new(Box::new(|_| false)),
        crash_kind: Cell::new(CrashKind::Machine),
        crashes: Cell::new(0),
        runs_ahead: Cell::new(false),
        link,
        counts: RefCell::default(),
        closing: Arc::default(),
        failures: Arc::default(),
        disputing: Arc::default(),
        processes: RefCell::default(),
    });
    for _ in 0..size {
        cluster.start(match machine.clone() {
            Some(machine) => cluster.world.add_machine_with(machine, Disk::new()),
            None => cluster.world.add_machine(),
        });
    }
    cluster.wait_until("a leader", || {
        cluster.root_leader().is_some() && cluster.nodes.borrow().len() == usize::from(size)
    });
    let result = test(&cluster);
    cluster.world.power_off();
    result
}

/// The `nth` key with this prefix whose slot is in the range.
pub fn key_in(slots: SlotRange, prefix: &str, nth: usize) -> Vec<u8> {
    let keys = (0..).map(|number| format!("{prefix}{number}").into_bytes());
    keys.filter(|key| slots.contains(slot_of(key))).nth(nth).unwrap()
}

impl Cluster {
    pub fn node_ids(&self) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.size).map(NodeId)
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.rng.borrow_mut().below(bound)
    }

    pub fn count(&self, name: &'static str, count: u64) {
        *self.counts.borrow_mut().entry(name).or_default() += count;
    }

    pub fn counted(&self, name: &str) -> u64 {
        self.counts.borrow().get(name).copied().unwrap_or(0)
    }

    fn disk_errors(&self, node: NodeId) -> u64 {
        let counters = self.world.machine(node).counters();
        counters.faults.values().sum::<u64>() - counters.fault(Fault::Slow)
    }

    /// Does nothing if the node is running.
    pub fn start(self: &Rc<Self>, node: NodeId) {
        if self.processes.borrow().contains_key(&node) {
            return;
        }
        self.processes.borrow_mut().insert(node, self.disk_errors(node));
        let (this, sim) = (Rc::clone(self), self.world.machine(node));
        let dirs = (0..SLOTS).step_by(256).flat_map(|slot| [GroupId(slot).dir(), GroupId(slot).staging_dir()]);
        let env = Arc::new(SimEnvironment {
            hosts: dirs.map(|dir| (dir.clone(), sim.host_at(dir.to_str().unwrap()))).collect(),
            holders: Arc::clone(&self.holders),
            blocked_for: Arc::clone(&self.blocked_for),
            node,
            closing: Arc::clone(&self.closing),
            failures: Arc::clone(&self.failures),
            disputing: Arc::clone(&self.disputing),
        });
        drop(sim.spawn("process", async move {
            if let Err(error) = this.run_node(node, Arc::clone(&env)).await {
                env.on_failure(GroupId::ROOT, error);
            }
        }));
    }

    async fn run_node(&self, node: NodeId, env: Arc<SimEnvironment>) -> Result<()> {
        let (sim, peers) = (self.world.machine(node), self.world.peers(node));
        let (host, options) = (sim.host(), self.config.options.clone());
        if !has_replica(&host)? {
            convert_to_replica(&host, options.clone()).await?;
            let member = |at: u16| Member {
                id: ReplicaId(1 + u64::from(at)),
                node: NodeId(at),
                is_voter: usize::from(at) < self.config.replicas.max(3),
                metadata: [].into(),
            };
            let members = (0..self.size).map(member).collect();
            Bootstrap { cluster: 7, id: member(node.0).id, members, last_included: LogId::default() }
                .create_with(&host.fs(), if self.seed % 3 == 2 { Algorithm::Paxos } else { Algorithm::Raft })?;
        }
        // Snapshots of the root group are the daemon's job, so its log is kept.
        let raft = RaftOptions { retained_memory_bytes: 1 << 30, retained_disk_bytes: 1 << 30, ..self.config.raft };
        let root =
            LocalReplica::open(GroupId::ROOT, Arc::clone(&host), Arc::clone(&peers), &sim.executor("raft"), raft)?;
        let groups = Groups::new(
            Config { replicas: self.replicas.get(), ..self.config.clone() },
            env,
            root,
            Arc::clone(&peers),
        )?;
        self.nodes.borrow_mut().insert(node, Arc::clone(&groups));
        drop(sim.spawn("groups", Arc::clone(&groups).run(sim.executor("groups"))));
        let (of_root, executor) = (Arc::clone(&groups), sim.executor("root"));
        drop(sim.spawn("root", async move {
            let open = async || Replica::open(Arc::clone(&host), options.clone(), of_root.root.raft.clone()).await;
            let ended = of_root.follow_and_lead(&of_root.root, &executor, &|| Box::pin(open())).await;
            of_root.env.on_failure(GroupId::ROOT, Error::invalid(format!("{ended:?}")));
        }));
        loop {
            let received = peers.receive().await;
            if !self.drops.borrow()(Frame::decode(&received.frame).as_ref()) {
                groups.on_frame(&received);
            }
        }
    }

    pub fn crash(&self, node: NodeId, kind: CrashKind) {
        self.world.crash(node, kind);
        self.nodes.borrow_mut().remove(&node);
        self.processes.borrow_mut().remove(&node);
        self.failures.lock().remove(&node);
        self.count(if kind == CrashKind::Machine { "faults: power losses" } else { "faults: killed processes" }, 1);
    }

    /// A node that reaches an armed crash point is restarted, as is one that a disk error stops.
    pub fn run_for(self: &Rc<Self>, time: Duration) {
        if let Err(stop) = self.world.run_for(time) {
            let (Stop::Crashed { .. }, Some(node)) = (&stop.stop, stop.machine) else { panic!("{stop}") };
            self.crashes.update(|crashes| crashes + 1);
            self.crash(node, self.crash_kind.get());
            self.start(node);
        }
        let failures = std::mem::take(&mut *self.failures.lock());
        for (node, failure) in failures {
            assert!(self.disk_errors(node) > self.processes.borrow()[&node], "node {node}: {failure}");
            self.crash(node, CrashKind::Machine);
            self.start(node);
        }
    }

    pub fn wait_until(self: &Rc<Self>, what: &str, mut condition: impl FnMut() -> bool) {
        self.wait_for(what, 90_000 * MS, || {
            let is_met = condition();
            if !is_met {
                self.run_for(20 * MS);
            }
            is_met
        });
    }

    /// Repeats `advance`, which runs the world, until it returns true.
    pub fn wait_for(&self, what: &str, time: Duration, mut advance: impl FnMut() -> bool) {
        let deadline_ns = self.world.now_ns() + time.as_nanos() as u64;
        while !advance() {
            assert!(self.world.now_ns() < deadline_ns, "waited in vain for {what}:\n{}", self.describe());
        }
    }

    pub fn describe(&self) -> String {
        let balancer = self.root_leader().map(|node| (node.orders(), node.plan(&node.view(), &[])));
        let mut text = format!("orders and plan: {balancer:?}\n");
        for (id, node) in self.nodes.borrow().iter() {
            for (group, hosted) in node.hosted.lock().iter() {
                let state = hosted.replica.as_ref().map(|replica| (replica.report(), replica.raft.status()));
                text += &format!("node {id}, group {group}: {:?} {state:?}\n", hosted.slots);
            }
        }
        text
    }

    /// Waits until no group has a prepared record or a decision.
    pub fn await_no_records(self: &Rc<Self>) {
        self.block_on(async |cluster| {
            let has_records = async |leader: Arc<Leader>| {
                let snapshot = leader.client.snapshot_async().await?;
                let mut decisions =
                    leader.client.scan_async(&snapshot, ScanRange::all(DecisionRecord::KEYSPACE)).await?;
                Ok((decisions.next_ref()?.is_some() || leader.client.has_intents(), leader.client.slots().unwrap()))
            };
            // The root group first, whose range is empty.
            let (mut key, mut next_slot) = (None, 0);
            while next_slot < SLOTS {
                match cluster.request(key.as_deref(), has_records).await.unwrap() {
                    (true, _) => cluster.executor.sleep(10 * MS).await,
                    (false, slots) => {
                        next_slot = slots.end();
                        key = SlotRange::new(next_slot, next_slot + 256).map(|slots| key_in(slots, "", 0));
                    }
                }
            }
        });
    }

    /// Starts a task that belongs to no machine.
    pub fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(Rc<Cluster>) + 'static) {
        let this = Rc::clone(self);
        self.executor.spawn(TaskClass::Foreground, Box::pin(async move { task(this).await }));
    }

    pub fn block_on<T: 'static>(self: &Rc<Self>, task: impl AsyncFnOnce(Rc<Cluster>) -> T + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&result);
        self.spawn(async move |this| drop(slot.replace(Some(task(this).await))));
        self.wait_until("a task", || result.borrow().is_some());
        result.take().unwrap()
    }

    pub fn root_leader(&self) -> Option<Arc<Groups>> {
        let nodes = self.nodes.borrow();
        nodes
            .values()
            .filter_map(|node| Some((node.root.leader()?.term, node)))
            .max_by_key(|(term, _)| *term)
            .map(|(_, node)| Arc::clone(node))
    }

    pub fn view(&self) -> View {
        self.root_leader().map(|node| node.view()).unwrap_or_default()
    }

    /// Every engine that serves, including those of deposed leaders.
    pub fn leaders(&self) -> Vec<(NodeId, Arc<Leader>)> {
        let mut leaders = Vec::new();
        for (id, node) in self.nodes.borrow().iter() {
            let hosted = node.hosted.lock();
            let replicas = hosted.values().flat_map(|hosted| &hosted.replica).chain([&node.root]);
            leaders.extend(replicas.filter_map(|replica| Some((*id, replica.leader()?))));
        }
        leaders
    }

    /// Runs a request at any leader that believes it owns `key`, or at the root group's.
    pub async fn try_request<T: 'static>(
        &self,
        key: Option<&[u8]>,
        request: impl AsyncFnOnce(Arc<Leader>) -> Result<T> + 'static,
    ) -> Result<T> {
        self.try_request_at(key, async move |_, leader| request(leader).await).await
    }

    pub async fn try_request_at<T: 'static>(
        &self,
        key: Option<&[u8]>,
        request: impl AsyncFnOnce(NodeId, Arc<Leader>) -> Result<T> + 'static,
    ) -> Result<T> {
        let mut pause = 10 * MS;
        let (node, leader) = loop {
            let mut leaders = self.leaders();
            leaders.retain(|(_, leader)| key.map_or(leader.group.is_root(), |key| leader.client.owns(key)));
            if !leaders.is_empty() {
                break self.rng.borrow_mut().pick(&leaders).clone();
            }
            self.executor.sleep(pause).await;
            pause = (2 * pause).min(FAILOVER / 2);
        };
        let sim = self.world.machine(node);
        let executor = sim.executor("client");
        let running = sim.spawn("client", async move {
            leader.admit(&*executor).await?;
            request(node, leader).await
        });
        timeout(&*self.executor, 3 * FAILOVER, running).await.unwrap_or(Err(Error::Closed))
    }

    /// Repeats an idempotent request until a leader answers it.
    pub async fn request<T: 'static>(
        &self,
        key: Option<&[u8]>,
        request: impl AsyncFnOnce(Arc<Leader>) -> Result<T> + Clone + 'static,
    ) -> Result<T> {
        let deadline_ns = self.world.now_ns() + 80_000_000_000;
        loop {
            match self.try_request(key, request.clone()).await {
                Err(error) if matches!(error, Error::Closed | Error::Poisoned(_)) || error.is_lost_race() => {
                    let name = std::any::type_name_of_val(&request);
                    assert!(self.world.now_ns() < deadline_ns, "{name} keeps failing for {key:?}: {error}");
                    self.executor.sleep(10 * MS).await;
                }
                result => return result,
            }
        }
    }

    pub async fn put(&self, key: &[u8], value: &[u8]) {
        let (owned, value) = (key.to_vec(), value.to_vec());
        self.request(Some(key), async move |leader| leader.client.put(KEYS, &owned, &value, Default::default()).await)
            .await
            .unwrap();
    }

    pub async fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let owned = key.to_vec();
        self.request(Some(key), async move |leader| Ok(leader.client.get(KEYS, &owned)?.map(|value| value.bytes))).await
    }

    /// Has the cluster grow and split, until each of `count` equal groups has a leader.
    pub fn split_into(self: &Rc<Self>, count: u16) {
        self.wait_until("the splits", || self.urge_splits(count));
    }

    /// Returns whether no split is left to do.
    pub fn urge_splits(&self, count: u16) -> bool {
        let Some(node) = self.root_leader() else { return false };
        node.grow().unwrap();
        let groups = node.view().groups;
        groups
            .values()
            .filter(|group| group.slots.len() > SLOTS / count)
            .for_each(|group| node.request_split(group.slots).unwrap());
        groups.values().filter(|group| group.leader.is_some()).count() >= count.into()
    }

    /// Waits until the balancer has nothing to do, and each node runs exactly its voters.
    pub fn settle(self: &Rc<Self>) {
        self.wait_until("the balance", || {
            let Some(root) = self.root_leader() else { return false };
            let (view, nodes) = (root.view(), self.nodes.borrow());
            let is_whole = view.groups.values().all(|group| {
                let is_running = group
                    .members
                    .voters
                    .iter()
                    .all(|node| nodes.contains_key(node) && view.is_pure(*node, group.slots));
                group.leader.is_some()
                    && group.members.learners.is_empty()
                    && group.members.unready.is_empty()
                    && is_running
            });
            let has_no_others = nodes
                .iter()
                .all(|(id, node)| node.hosted.lock().len() == view.replica_count(*id) && root.is_reporting(&view, *id));
            is_whole
                && has_no_others
                && view.slot_map().is_complete()
                && root.orders().is_empty()
                && root.plan(&view, &[]).is_empty()
        });
    }
}
