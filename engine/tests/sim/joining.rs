//! Simulation of a database that grows from one node to three while it serves. Empty nodes get a
//! snapshot from the leader, follow as learners, and become voters. Nodes crash, pause, lose all
//! their data, and lag so far that they need a new snapshot.
//!
//! Checked at every failover: all acknowledged writes are present. At the end there are three
//! voters, equal key by key.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corering_engine::EncryptionKey;
use corering_engine::layout::is_old_segment;
use corering_engine::raft::{
    Bootstrap, LogId, Member, Members, RaftGroup, RaftNode, RaftOptions, RaftStatus, ReplicaId,
};
use corering_engine::replication::{
    HealthMonitor, Promotion, Replica, SnapshotTransfer, convert_to_replica, fit_to_disk, has_replica,
    receive_snapshot, serve_snapshot,
};
use corering_engine::runtime::cipher::Cipher;
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host};
use corering_engine::{Client, Engine, Error, Keyspace, Options, WriteOptions};
use corering_simulator::{CrashKind, Link, Phase, Rng, Sim, Stop, World};

use crate::consensus::algorithm_of;
use crate::replication::{Contents, check_equal, read_all};
use crate::support::connection::{Connection, connect};
use crate::support::for_each_seed;
use crate::support::group::IsolatedGroup;
use crate::support::users::{Oracle, check, serve};

pub const MS: Duration = Duration::from_millis(1);
pub const NODES: usize = 3;
const CLUSTER: u64 = 7;

pub fn text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

pub fn node(at: usize) -> NodeId {
    NodeId(at as u16)
}

/// The statistics of a run.
#[derive(Clone, Copy, Default, Debug)]
pub struct Totals {
    /// Snapshot transfers that completed, and attempts that failed.
    pub snapshots: u64,
    failed_transfers: u64,
    pub rebuilds: u64,
    /// Membership changes, as observed at leaders.
    changes: u64,
    pub failovers: u64,
    acknowledged: u64,
}

pub struct ClusterState {
    pub world: World,
    seed: u64,
    /// The Raft node of each node's current process.
    pub nodes: RefCell<[Option<Arc<RaftNode>>; NODES]>,
    monitors: RefCell<[Weak<HealthMonitor>; NODES]>,
    /// Pending snapshot connections to each node.
    snapshot_requests: [RefCell<VecDeque<Connection>>; NODES],
    /// The node has lost its data.
    pub is_wiped: [Cell<bool>; NODES],
    is_bootstrapped: Cell<bool>,
    is_encrypted: Cell<bool>,
    ids: Cell<u64>,
    pub oracle: Rc<Oracle>,
    /// A client of the engine that started to serve last.
    pub client: RefCell<Option<Client>>,
    pub totals: Cell<Totals>,
    /// The membership last observed at a leader.
    members: RefCell<Members>,
    /// The last error of a snapshot transfer, at the receiver and at the leader.
    pub transfer_errors: [RefCell<String>; 2],
    /// The transfer of the node that last started to receive a snapshot.
    pub transfer: RefCell<Rc<SnapshotTransfer>>,
    violation: RefCell<Option<String>>,
}

impl ClusterState {
    fn count(&self, add: impl FnOnce(&mut Totals)) {
        let mut totals = self.totals.get();
        add(&mut totals);
        self.totals.set(totals);
    }

    /// The node and status of the newest leader.
    pub fn leader(&self) -> Option<(usize, RaftStatus)> {
        let nodes = self.nodes.borrow();
        let all = nodes.iter().enumerate().filter_map(|(at, node)| Some((at, node.as_ref()?.status())));
        all.filter(|(_, status)| status.leader == Some(status.id)).max_by_key(|(_, status)| status.term)
    }

    fn host_of(&self, sim: &Sim) -> Arc<dyn Host> {
        let host = sim.host();
        if self.is_encrypted.get() {
            Cipher::new(&EncryptionKey::new([1; 32]), &host).attach_to_host(&host)
        } else {
            host
        }
    }

    fn new_member(&self, at: usize) -> Member {
        self.ids.set(self.ids.get() + 1);
        Member { id: ReplicaId(self.ids.get()), node: node(at), is_voter: false, metadata: [].into() }
    }

    pub fn are_all_voters(&self) -> bool {
        self.leader().is_some_and(|(_, status)| status.members.iter().filter(|member| member.is_voter).count() == NODES)
    }

    /// Whether the leader knows that all have applied what it had applied a second ago.
    pub fn has_no_apply_lag(&self) -> bool {
        let Some((at, status)) = self.leader() else { return false };
        self.monitors.borrow()[at].upgrade().is_some_and(|monitor| monitor.lagging(&status).is_empty())
    }

    /// Whether all three are voters and have all entries.
    pub fn has_converged(&self) -> bool {
        let Some((_, status)) = self.leader() else { return false };
        let votes = |id| status.members.iter().any(|member| member.id == id && member.is_voter);
        let has_all = |node: &Option<Arc<RaftNode>>| {
            let own = node.as_ref().map(|node| node.status());
            own.is_some_and(|own| {
                votes(own.id) && own.durable_index == status.log_range.1 && own.commit_index == status.log_range.1
            })
        };
        status.members.len() == NODES && self.nodes.borrow().iter().all(has_all)
    }
}

/// One process of a node.
struct Process {
    shared: Rc<ClusterState>,
    at: usize,
    sim: Sim,
    host: Arc<dyn Host>,
    executor: Rc<dyn Executor>,
}

/// Small memtables and segments, so that tables are involved and replicas come to need snapshots.
fn options(seed: u64) -> Options {
    Options {
        shards: Some(1 + (seed % 3) as u16),
        segment_bytes: 64 << 10,
        memtable_bytes: 12 << 10,
        ..Options::default()
    }
}

impl Process {
    async fn run(self) -> Result<(), String> {
        let shared = &self.shared;
        if !has_replica(&self.host).map_err(text)? || shared.is_wiped[self.at].take() {
            if self.at == 0 && !shared.is_bootstrapped.get() {
                self.bootstrap_group().await?
            } else {
                self.receive_until_done().await?
            }
        }
        shared.is_bootstrapped.set(true);
        loop {
            let (node, monitor) = self.open_node()?;
            monitor.start(&self.executor);
            if let Err(error) = self.run_replica(&node, &monitor).await
                && !monitor.await_rebuild_permission(&error, &*self.executor).await
            {
                return Err(text(error));
            }
            shared.count(|totals| totals.rebuilds += 1);
            shared.nodes.borrow_mut()[self.at] = None;
            node.shutdown().await;
            drop((node, monitor));
            self.receive_until_done().await?;
        }
    }

    async fn bootstrap_group(&self) -> Result<(), String> {
        // This fails if the directory was already a replica when the node crashed.
        let _ = convert_to_replica(&self.host, options(self.shared.seed)).await;
        let me = Member { is_voter: true, ..self.shared.new_member(self.at) };
        let bootstrap = Bootstrap { cluster: CLUSTER, id: me.id, members: vec![me], last_included: LogId::default() };
        bootstrap.create_with(&self.host.fs(), algorithm_of(self.shared.seed)).map_err(text)
    }

    /// Requests a snapshot from the current leader until a transfer succeeds.
    async fn receive_until_done(&self) -> Result<(), String> {
        let (shared, transfer) = (&self.shared, Rc::<SnapshotTransfer>::default());
        shared.transfer.replace(Rc::clone(&transfer));
        loop {
            if let Some((leader, _)) = shared.leader().filter(|(leader, _)| *leader != self.at) {
                let [mut mine, other] = connect(&shared.world, [node(self.at), node(leader)]);
                shared.snapshot_requests[leader].borrow_mut().push_back(other);
                match receive_snapshot(&self.host, &self.executor, shared.new_member(self.at), &mut mine, &transfer)
                    .await
                {
                    Ok(snapshot) => {
                        shared.count(|totals| totals.snapshots += 1);
                        return snapshot.join_with(CLUSTER, algorithm_of(self.shared.seed)).map_err(text);
                    }
                    Err(error) => {
                        shared.count(|totals| totals.failed_transfers += 1);
                        shared.transfer_errors[0].replace(text(error));
                    }
                }
            }
            self.executor.sleep(5 * MS).await;
        }
    }

    fn open_node(&self) -> Result<(Arc<RaftNode>, Arc<HealthMonitor>), String> {
        let (peers, executor) = (self.shared.world.peers(node(self.at)), self.sim.executor("group"));
        let retained_memory_bytes = if self.shared.seed.is_multiple_of(2) { 256 << 10 } else { 64 << 20 };
        let retained_disk_bytes = [0, 1 << 20, 4 << 30][(self.shared.seed / 2 % 3) as usize];
        let options = RaftOptions {
            failover: 100 * MS,
            segment_bytes: 64 << 10,
            retained_memory_bytes,
            retained_disk_bytes,
            ..RaftOptions::default()
        };
        let options = fit_to_disk(options, &*self.host.fs());
        let opened = Arc::new(RaftNode::open(&self.host, Arc::clone(&peers), &executor, options).map_err(text)?);
        let monitor = HealthMonitor::new(&self.host, Arc::clone(&opened) as _, Arc::clone(&peers), options);
        self.shared.monitors.borrow_mut()[self.at] = Arc::downgrade(&monitor);
        let (receiver, reports) = (Arc::downgrade(&opened), Arc::downgrade(&monitor));
        drop(self.sim.spawn("receiver", async move {
            loop {
                let arrived = peers.receive().await;
                let Some(node) = receiver.upgrade() else { return };
                if !reports.upgrade().is_some_and(|monitor| monitor.on_frame(&arrived)) {
                    // Some frames are addressed to this node's previous replica.
                    let _ = node.on_frame(&arrived);
                }
            }
        }));
        self.shared.nodes.borrow_mut()[self.at] = Some(Arc::clone(&opened));
        Ok((opened, monitor))
    }

    /// Follows and leads until this replica needs a snapshot.
    async fn run_replica(&self, node: &Arc<RaftNode>, monitor: &Arc<HealthMonitor>) -> Result<(), Error> {
        let group: Arc<dyn RaftGroup> = Arc::clone(node) as Arc<dyn RaftGroup>;
        let open = async || {
            let replica = Replica::open(Arc::clone(&self.host), options(self.shared.seed), Arc::clone(&group)).await?;
            Ok::<_, Error>(replica.with_monitor(Arc::clone(monitor)))
        };
        let mut replica = open().await?;
        loop {
            let term = match replica.follow().await {
                Ok(term) => term,
                Err(error) => {
                    let needs_snapshot = replica.needs_snapshot();
                    replica.close().await;
                    return if needs_snapshot { Ok(()) } else { Err(error) };
                }
            };
            replica = match replica.promote(term, Rc::clone(&self.executor)).await? {
                Promotion::Follower(replica) => *replica,
                Promotion::Leader(engine, leadership) => {
                    let oracle = &self.shared.oracle;
                    let client = engine.client();
                    if client.let_in().await.is_ok() {
                        let checked = check(&client, oracle, || group.has_lease(term));
                        checked.map_err(|e| Error::invalid(format!("node {} as leader: {e}", self.at)))?;
                    }
                    self.shared.count(|totals| totals.failovers += 1);
                    self.shared.client.replace(Some(client));
                    serve(&self.sim, &engine, oracle);
                    let snapshot_server = self.serve_snapshots(&engine, &group);
                    futures_lite::future::or(leadership.ended(), snapshot_server).await?;
                    // The error only reports that its shards were stopped.
                    let _ = engine.close_async().await;
                    open().await?
                }
            };
        }
    }

    /// Sends a snapshot to each node that requests one.
    async fn serve_snapshots(&self, engine: &Engine, group: &Arc<dyn RaftGroup>) -> Result<(), Error> {
        loop {
            let request = self.shared.snapshot_requests[self.at].borrow_mut().pop_front();
            if let Some(mut line) = request {
                let (client, group, executor) = (engine.client(), Arc::clone(group), Rc::clone(&self.executor));
                let shared = Rc::clone(&self.shared);
                drop(self.sim.spawn("giver", async move {
                    if let Err(error) = serve_snapshot(&client, &group, &executor, &mut line).await {
                        shared.transfer_errors[1].replace(text(error));
                    }
                }));
            }
            self.executor.sleep(MS).await;
        }
    }
}

pub struct TestCluster {
    pub shared: Rc<ClusterState>,
}

impl TestCluster {
    pub fn start_node(&self, at: usize) {
        let sim = self.shared.world.machine(node(at));
        let (host, executor) = (self.shared.host_of(&sim), sim.executor("copy"));
        let process = Process { shared: Rc::clone(&self.shared), at, sim: sim.clone(), host, executor };
        let shared = Rc::clone(&self.shared);
        drop(sim.spawn("process", async move {
            if let Err(error) = process.run().await {
                shared.violation.borrow_mut().get_or_insert(format!("node {at}: {error}"));
            }
        }));
    }

    pub fn crash(&self, at: usize, kind: CrashKind) {
        self.shared.nodes.borrow_mut()[at] = None;
        self.shared.snapshot_requests[at].borrow_mut().clear();
        self.shared.world.crash(node(at), kind);
    }

    /// Runs the simulation. Nodes that crash are restarted.
    pub fn run_for(&self, time: Duration) -> Result<(), String> {
        let world = &self.shared.world;
        let until = world.now_ns() + time.as_nanos() as u64;
        while world.now_ns() < until {
            match world.run_for(Duration::from_nanos(until - world.now_ns()).min(20 * MS)) {
                Ok(()) => {}
                Err(stop) => match (&stop.stop, stop.machine) {
                    (Stop::Crashed { .. }, Some(node)) => {
                        let at = usize::from(node.0);
                        self.crash(at, CrashKind::Machine);
                        world.machine(node).clear_crash_point();
                        self.start_node(at);
                    }
                    _ => return Err(text(stop)),
                },
            }
            if let Some((leader, status)) = self.shared.leader() {
                // A node that is not the leader drops snapshot requests.
                (0..NODES)
                    .filter(|at| *at != leader)
                    .for_each(|at| self.shared.snapshot_requests[at].borrow_mut().clear());
                let has_changed = self.shared.members.replace(status.members.clone()) != status.members;
                self.shared.count(|totals| totals.changes += u64::from(has_changed));
            }
            if let Some(violation) = self.shared.violation.borrow().clone() {
                return Err(violation);
            }
        }
        Ok(())
    }

    /// Injects a fault, or heals the network.
    fn inject_fault(&self, rng: &mut Rng) {
        let (at, other) = (rng.index(NODES), rng.index(NODES));
        let world = &self.shared.world;
        match rng.below(12) {
            0 => world.partition(node(at), node(other)),
            1 => (0..NODES).filter(|other| *other != at).for_each(|other| world.partition(node(other), node(at))),
            2 => world.pause(node(at), MS * rng.between(1, 200) as u32),
            3 | 4 => {
                self.crash(at, if rng.coin() { CrashKind::Process } else { CrashKind::Machine });
                self.start_node(at);
            }
            5 | 6 => {
                let machine = world.machine(node(at));
                let phase = if rng.coin() { Phase::Before } else { Phase::After };
                machine.crash_at(machine.crash_points() + rng.below(60), phase);
            }
            // The other nodes have all its data.
            7 | 8 if self.shared.has_converged() => {
                self.crash(at, CrashKind::Machine);
                self.shared.is_wiped[at].set(true);
                self.start_node(at);
            }
            _ => world.heal(),
        }
    }

    /// Runs until the condition holds.
    pub fn wait_until(&self, what: &str, condition: impl Fn(&ClusterState) -> bool) -> Result<(), String> {
        for _ in 0..400 {
            if condition(&self.shared) {
                return Ok(());
            }
            self.run_for(25 * MS)?;
        }
        let nodes = self.shared.nodes.borrow();
        let status: Vec<Option<RaftStatus>> = nodes.iter().map(|node| Some(node.as_ref()?.status())).collect();
        let transfer_errors = self.shared.transfer_errors.each_ref().map(RefCell::take);
        Err(format!("{what}, after 10 s: {transfer_errors:?}, {status:?}"))
    }

    /// The contents of a replica after a crash.
    fn contents(&self, at: usize) -> Result<Contents, String> {
        self.inspect(at, async |client| read_all(&client))
    }

    /// Crashes a replica, and calls `read` once it has caught up and leads in isolation.
    pub fn inspect<T: 'static>(
        &self,
        at: usize,
        read: impl AsyncFnOnce(Client) -> Result<T, String> + 'static,
    ) -> Result<T, String> {
        self.crash(at, CrashKind::Machine);
        let shared = Rc::clone(&self.shared);
        let sim = shared.world.machine(node(at));
        let (host, executor) = (self.shared.host_of(&sim), sim.executor("copy"));
        let process = Process { shared: Rc::clone(&shared), at, sim: sim.clone(), host, executor };
        let alone = IsolatedGroup::new(process.open_node()?.0 as Arc<dyn RaftGroup>);
        let group = Arc::clone(&alone);
        let found = sim.spawn("reader", async move {
            let mut replica = Replica::open(process.host, options(shared.seed), group).await.map_err(text)?;
            let term = replica.follow().await.map_err(text)?;
            let Promotion::Leader(engine, _) = replica.promote(term, process.executor).await.map_err(text)? else {
                return Err("the standalone replica did not become leader".to_owned());
            };
            check(&engine.client(), &shared.oracle, || true)?;
            let contents = read(engine.client()).await?;
            engine.close_async().await.map_err(text)?;
            Ok(contents)
        });
        self.wait_until("the replica does not rejoin", ClusterState::has_converged)?;
        alone.lead();
        self.shared.world.block_on(found).map_err(text)?.map_err(|e| format!("node {at} at the end: {e}"))
    }
}

pub fn run(seed: u64) -> Result<Totals, String> {
    run_with(seed, grow_with_faults)
}

pub fn run_with_rollback(seed: u64) -> Result<Totals, String> {
    run_with(seed, roll_back_follower)
}

pub fn run_with(seed: u64, scenario: fn(&TestCluster, &mut Rng) -> Result<(), String>) -> Result<Totals, String> {
    let world = World::with(seed, Link { lost: 10_000, duplicated: 10_000, ..Link::of_seed(seed) });
    for _ in 0..NODES {
        world.add_machine();
    }
    let shared = ClusterState {
        world: world.clone(),
        seed,
        nodes: RefCell::default(),
        monitors: RefCell::default(),
        snapshot_requests: Default::default(),
        is_wiped: Default::default(),
        is_bootstrapped: Cell::new(false),
        is_encrypted: Cell::new(false),
        ids: Cell::new(0),
        oracle: Rc::default(),
        client: RefCell::default(),
        totals: Cell::default(),
        members: RefCell::default(),
        transfer_errors: Default::default(),
        transfer: RefCell::default(),
        violation: RefCell::default(),
    };
    let group = TestCluster { shared: Rc::new(shared) };
    let ran = scenario(&group, &mut Rng::stream(seed, "disturbances"));
    let totals = Totals { acknowledged: group.shared.oracle.acknowledged.get(), ..group.shared.totals.get() };
    world.power_off();
    ran.map(|()| totals)
}

fn grow_with_faults(group: &TestCluster, rng: &mut Rng) -> Result<(), String> {
    group.start_node(0);
    group.run_for(MS * rng.between(100, 600) as u32)?;
    [1, 2].into_iter().for_each(|at| group.start_node(at));
    for _ in 0..14 {
        group.run_for(MS * rng.between(5, 200) as u32)?;
        group.inject_fault(rng);
    }
    let world = &group.shared.world;
    (0..NODES).for_each(|at| world.machine(node(at)).clear_crash_point());
    world.heal();
    group.wait_until("not all nodes are voters", ClusterState::are_all_voters)?;
    group.run_for(200 * MS)?;
    converge(group)
}

/// Random faults seldom hit a transfer, so this one is aimed at it.
fn cut_first_transfer(group: &TestCluster, _: &mut Rng) -> Result<(), String> {
    group.start_node(0);
    group.run_for(300 * MS)?;
    group.start_node(1);
    for _ in (0..100_000).take_while(|_| group.shared.transfer.borrow().progress().bytes_total == 0) {
        group.run_for(MS / 50)?;
    }
    group.shared.world.isolate(node(1));
    group.wait_until("the transfer does not fail", |shared| shared.totals.get().failed_transfers > 0)?;
    group.shared.world.heal();
    group.start_node(2);
    group.wait_until("not all nodes are voters", ClusterState::are_all_voters)?;
    converge(group)
}

#[test]
fn a_node_joins_although_its_first_transfer_is_cut() {
    for_each_seed(0..1, |seed| run_with(seed, cut_first_transfer));
}

/// A follower's disk is rolled back, as by restoring a file system snapshot.
fn roll_back_follower(group: &TestCluster, rng: &mut Rng) -> Result<(), String> {
    (0..NODES).for_each(|at| group.start_node(at));
    group.wait_until("not all nodes are voters", ClusterState::are_all_voters)?;
    let (leader, before) = group.shared.leader().expect("a leader was just observed");
    let at = (leader + 1 + rng.index(NODES - 1)) % NODES;
    let machine = group.shared.world.machine(node(at));
    group.crash(at, CrashKind::Machine);
    let snapshot = machine.disk(|disk| disk.clone());
    group.start_node(at);
    group.run_for(MS * rng.between(50, 200) as u32)?;
    group.shared.oracle.stop.set(true);
    group.wait_until("the follower does not catch up", |shared| {
        shared.has_converged() && shared.leader().is_some_and(|(_, now)| now.commit_index > before.log_range.1)
    })?;
    group.run_for(50 * MS)?;
    group.crash(at, CrashKind::Machine);
    machine.disk(|disk| *disk = snapshot);
    group.start_node(at);
    converge(group)
}

/// A follower is down while the others write far more than the in-memory log retains for it.
fn follower_outage(group: &TestCluster, rng: &mut Rng) -> Result<(), String> {
    (0..NODES).for_each(|at| group.start_node(at));
    group.wait_until("not all nodes are voters", ClusterState::are_all_voters)?;
    let (leader, _) = group.shared.leader().expect("a leader was just observed");
    let at = (leader + 1 + rng.index(NODES - 1)) % NODES;
    let had = group.shared.nodes.borrow()[at].as_ref().expect("the node is a voter").status().log_range.1;
    group.crash(at, CrashKind::Machine);
    let is_gone = |shared: &ClusterState| shared.leader().is_some_and(|(_, now)| now.log_range.0.0 > had.0 + 600);
    group.wait_until("the in-memory log is not compacted", is_gone)?;
    group.start_node(at);
    group.shared.oracle.stop.set(true);
    group.wait_until("the follower does not catch up", ClusterState::has_converged)?;
    let has_old = |at| {
        let names = group.shared.world.machine(node(at)).host().fs().list(Path::new("entries")).unwrap();
        names.iter().any(|name| is_old_segment(name))
    };
    group.wait_until("segments are still retained although no replica needs them", |_| !(0..NODES).any(has_old))?;
    converge(group)
}

#[test]
fn an_idle_shard_does_not_block_log_compaction() {
    let short = |group: &TestCluster, _: &mut Rng| {
        group.shared.oracle.stop.set(true);
        (0..NODES).for_each(|at| group.start_node(at));
        group.wait_until("not all nodes are voters", ClusterState::are_all_voters)?;
        let client = group.shared.client.borrow().clone().expect("a leader serves");
        let write = async move {
            // A few keys for each shard, then a single key repeatedly.
            for key in (0..20).chain([0; 600]) {
                client.put(Keyspace::DEFAULT, &[key], b"", WriteOptions::default()).await?;
            }
            Ok::<_, Error>(())
        };
        let (world, (leader, _)) = (&group.shared.world, group.shared.leader().expect("a leader was just observed"));
        world.block_on(world.machine(node(leader)).spawn("writer", write)).map_err(text)?.map_err(text)?;
        group.run_for(100 * MS)?;
        let logs: Vec<_> = group.shared.nodes.borrow().iter().flatten().map(|node| node.status().log_range).collect();
        if logs.iter().all(|(first, last)| last.0 < first.0 + 200) { Ok(()) } else { Err(format!("logs: {logs:?}")) }
    };
    // Three shards.
    run_with(2, short).unwrap();
}

pub fn converge(group: &TestCluster) -> Result<(), String> {
    group.shared.oracle.stop.set(true);
    group.wait_until("the clients do not finish", |shared| shared.oracle.is_quiescent())?;
    // Until their asynchronous writes are proposed, and their expiring values have expired.
    group.run_for(100 * MS)?;
    group.wait_until("the replicas do not converge", ClusterState::has_converged)?;
    let all: Vec<Contents> = (0..NODES).map(|at| group.contents(at)).collect::<Result<_, _>>()?;
    check_equal(&all)
}

#[test]
fn empty_nodes_join_a_serving_database_and_converge() {
    let totals = for_each_seed(0..11, run);
    let sum = |of: fn(&Totals) -> u64| totals.values().map(of).sum::<u64>();
    println!(
        "{} seeds: {} snapshots, {} failed transfers, {} rebuilds, {} membership changes, {} failovers, {} acknowledgements",
        totals.len(),
        sum(|t| t.snapshots),
        sum(|t| t.failed_transfers),
        sum(|t| t.rebuilds),
        sum(|t| t.changes),
        sum(|t| t.failovers),
        sum(|t| t.acknowledged),
    );
    assert!(sum(|t| t.snapshots) >= 2 * totals.len() as u64 && sum(|t| t.acknowledged) > 0);
}

#[test]
fn a_returning_replica_catches_up_from_the_log_on_disk_or_from_a_snapshot() {
    // These seeds retain no segments, few, and many.
    assert_eq!([0, 2, 4].map(|seed| run_with(seed, follower_outage).unwrap().rebuilds), [1, 1, 0]);
}

#[test]
fn a_replica_whose_disk_was_rolled_back_gets_a_new_snapshot() {
    let totals = for_each_seed(0..3, run_with_rollback);
    assert!(totals.values().any(|totals| totals.rebuilds > 0));
}

#[test]
fn encrypted_replicas_join_and_recover_under_faults() {
    for seed in corering_simulator::harness::seeds_from_env(0..3) {
        let totals = run_with(seed, |group, rng| {
            group.shared.is_encrypted.set(true);
            grow_with_faults(group, rng)
        });
        assert!(totals.unwrap_or_else(|error| panic!("seed {seed}: {error}")).snapshots >= 2);
    }
}
