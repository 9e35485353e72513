//! Three voters and a learner that serve reads, with a way to stall each replica's thread.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::pending::{Completer, pending};
use corering_engine::raft::{
    Bootstrap, FeatureLevel, LogId, LogIndex, LogPin, Member, Members, RaftError, RaftEvent, RaftGroup, RaftNode,
    RaftOptions, RaftStatus, ReplicaId, Term,
};
use corering_engine::replication::{Promotion, Replica, ReplicaReads, convert_to_replica};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Clock, LocalFuture};
use corering_engine::{Client, Error, Options};
use corering_simulator::{CrashKind, Link, Sim, World};
use parking_lot::Mutex;

use crate::consensus::algorithm_of;

pub const MS: Duration = Duration::from_millis(1);
pub const NODES: u16 = 4;
pub const LEARNER: NodeId = NodeId(NODES - 1);

/// One process of a node.
pub struct Node {
    pub id: NodeId,
    pub sim: Sim,
    pub group: Arc<StallingGroup>,
    pub reads: Arc<ReplicaReads>,
    /// Set while it serves as leader.
    pub client: RefCell<Option<Client>>,
}

pub struct Cluster {
    pub world: World,
    seed: u64,
    /// The replicas see no higher feature level than this.
    pub level_max: Arc<Mutex<FeatureLevel>>,
    nodes: RefCell<Vec<Rc<Node>>>,
}

impl Cluster {
    pub fn start(seed: u64, link: Link) -> Cluster {
        let (world, level_max) = (World::with(seed, link), Arc::new(Mutex::new(FeatureLevel::CURRENT)));
        let ids: Vec<NodeId> = (0..NODES).map(|_| world.add_machine()).collect();
        let cluster = Cluster { world, seed, level_max, nodes: RefCell::default() };
        cluster.nodes.replace(ids.into_iter().map(|id| cluster.start_node(id)).collect());
        cluster
    }

    fn start_node(&self, id: NodeId) -> Rc<Node> {
        let (sim, peers) = (self.world.machine(id), self.world.peers(id));
        let (host, executor) = (sim.host(), sim.executor("group"));
        let replica = |node: NodeId| ReplicaId(1 + u64::from(node.0));
        let member = |node| Member { id: replica(node), node, is_voter: node != LEARNER, metadata: Arc::new([]) };
        let members = (0..NODES).map(NodeId).map(member).collect();
        // After a restart this is rejected, as it must be.
        let _ = Bootstrap { cluster: 7, id: replica(id), members, last_included: LogId::default() }
            .create_with(&host.fs(), algorithm_of(self.seed));
        let leases = self.seed % 4 != 3;
        let options = RaftOptions { failover: 200 * MS, leases, segment_bytes: 256 << 10, ..RaftOptions::default() };
        let raft = Arc::new(RaftNode::open(&host, Arc::clone(&peers), &executor, options).unwrap());
        let group = Arc::new(StallingGroup { raft, level_max: Arc::clone(&self.level_max), stalled: Mutex::default() });
        let reads = ReplicaReads::new(&host, Arc::clone(&group) as _, Arc::clone(&peers));
        reads.start(&executor);
        let node = Rc::new(Node { id, sim: sim.clone(), group, reads, client: RefCell::default() });
        let (receiver, process) = (Rc::clone(&node), Rc::clone(&node));
        drop(sim.spawn("receiver", async move {
            loop {
                let frame = peers.receive().await;
                if !receiver.reads.on_frame(&frame) {
                    receiver.group.raft.on_frame(&frame).unwrap();
                }
            }
        }));
        // Small memtables, so that flushes and compactions run all the time.
        let shards = Some(1 + (self.seed as u16 % 3 + id.0) % 3);
        let options = Options { shards, segment_bytes: 64 << 10, memtable_bytes: 24 << 10, ..Options::default() };
        drop(sim.spawn("process", async move { process.follow_and_lead(options).await.unwrap() }));
        node
    }

    pub fn node(&self, id: NodeId) -> Rc<Node> {
        Rc::clone(&self.nodes.borrow()[usize::from(id.0)])
    }

    pub fn restart(&self, id: NodeId, kind: CrashKind) -> Rc<Node> {
        self.world.crash(id, kind);
        self.nodes.borrow_mut()[usize::from(id.0)] = self.start_node(id);
        self.node(id)
    }

    pub fn run_for(&self, time: Duration) {
        self.world.run_for(time).unwrap_or_else(|stop| panic!("{stop}"));
    }

    /// Runs until `find` returns something.
    pub fn await_some<T>(&self, what: &str, mut find: impl FnMut() -> Option<T>) -> T {
        let found = (0..10_000).find_map(|_| {
            let found = find();
            if found.is_none() {
                self.run_for(MS);
            }
            found
        });
        found.unwrap_or_else(|| panic!("waited 10 s for {what}"))
    }

    pub fn await_leader(&self) -> Rc<Node> {
        let serves = |node: &Rc<Node>| {
            let status = node.group.status();
            status.leader == Some(status.id) && node.client.borrow().is_some()
        };
        self.await_some("a leader", || (0..NODES).map(|id| self.node(NodeId(id))).find(serves))
    }

    /// Runs a task on a node, and returns its result.
    pub fn run_on<T: 'static>(&self, node: &Node, task: impl Future<Output = T> + 'static) -> T {
        let result = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&result);
        drop(node.sim.spawn("test", async move { slot.replace(Some(task.await)) }));
        self.await_some("a task", || result.take())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.world.power_off();
        }
    }
}

impl Node {
    async fn follow_and_lead(&self, options: Options) -> Result<(), Error> {
        let (host, executor) = (self.sim.host(), self.sim.executor("replica"));
        loop {
            let mut replica = match Replica::open(Arc::clone(&host), options.clone(), self.group.clone()).await {
                Err(Error::InvalidArgument { .. }) => {
                    convert_to_replica(&host, options.clone()).await?;
                    continue;
                }
                opened => opened?.with_reads(Arc::clone(&self.reads)),
            };
            let (engine, leadership) = loop {
                let term = replica.follow().await?;
                match replica.promote(term, Rc::clone(&executor)).await? {
                    Promotion::Follower(follower) => replica = *follower,
                    Promotion::Leader(engine, leadership) => break (engine, leadership),
                }
            };
            self.client.replace(Some(engine.client()));
            leadership.ended().await?;
            self.client.take();
            // The error only reports that its shards were stopped.
            let _ = engine.close_async().await;
        }
    }
}

/// Withholds events while it is stalled, as if the replica's thread were not scheduled.
pub struct StallingGroup {
    raft: Arc<RaftNode>,
    level_max: Arc<Mutex<FeatureLevel>>,
    stalled: Mutex<Option<Vec<Completer<()>>>>,
}

impl StallingGroup {
    pub fn stall(&self) {
        self.stalled.lock().get_or_insert_default();
    }

    pub fn resume(&self) {
        self.stalled.lock().take();
    }
}

macro_rules! delegate {
    ($($name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $type),*) $(-> $result)? { self.raft.$name($($argument),*) })*
    };
}

impl RaftGroup for StallingGroup {
    fn next_event(&self, applied: LogIndex) -> LocalFuture<'static, RaftEvent> {
        let ((resume, resumed), event) = (pending(None), self.raft.next_event(applied));
        if let Some(stalled) = &mut *self.stalled.lock() {
            stalled.push(resume);
        }
        Box::pin(async move {
            let _ = resumed.await;
            event.await
        })
    }

    fn feature_level(&self) -> FeatureLevel {
        self.raft.feature_level().min(*self.level_max.lock())
    }

    delegate! {
        propose(term: Term, entry: Arc<[u8]>) -> Result<LogId, RaftError>;
        ready_to_propose(term: Term) -> LocalFuture<'static, Result<(), RaftError>>;
        has_lease(term: Term) -> bool;
        read_index(term: Term) -> LocalFuture<'static, Result<(), RaftError>>;
        learn_commit(committed: LogId);
        compact_log(through: LogIndex);
        clock() -> Option<Arc<dyn Clock>>;
        pin_log() -> LogPin;
        transfer_leadership(term: Term, to: Option<ReplicaId>) -> Result<(), RaftError>;
        change_members(seen: &RaftStatus, members: Members) -> Result<LogId, RaftError>;
        status() -> RaftStatus;
    }
}
