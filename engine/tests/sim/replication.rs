//! Simulation of a replicated database with three replicas. The leader serves clients. The network
//! drops, duplicates and reorders frames, and nodes pause, suspend, drift and crash at any write or
//! sync. Leaders are either appointed by the test or elected.
//!
//! Checked at every failover: all acknowledged writes are present and complete, and no version or
//! fencing token is issued twice. At the end all replicas are equal, key by key.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::now::SET_BACKS_MAX;
use corering_engine::raft::{
    Bootstrap, LogId, LogIndex, Member, RaftGroup, RaftNode, RaftOptions, RaftStatus, ReplicaId, Term,
};
use corering_engine::replication::{Promotion, Replica, convert_to_replica};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Clock, Executor, Host};
use corering_engine::{Client, Error, Keyspace, Options, ScanRange};
use corering_simulator::{CrashKind, Link, Phase, Rng, Sim, Stop, World};
use parking_lot::Mutex;

use crate::consensus::algorithm_of;
use crate::support::clocks::ClockChecker;
use crate::support::for_each_seed;
use crate::support::group::{AppointedGroup, Coordinator, IsolatedGroup, NODES};
use crate::support::users::{Clients, Oracle, check, read_lists, serve};

const MS: Duration = Duration::from_millis(1);
/// The approximate number of crash points that a node passes in a run.
const CRASH_POINTS: u64 = 600;

fn text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// How leaders are chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaderChoice {
    Appointed,
    Elected,
}

/// The statistics of a run.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    failovers: u64,
    acknowledged: u64,
    lost: u64,
    answered_alone: u64,
    caught_up: u64,
}

struct TestCluster {
    world: World,
    seed: u64,
    leaders: LeaderChoice,
    board: Arc<Mutex<Coordinator>>,
    /// The Raft group handle of each node's current process.
    groups: RefCell<[Option<Arc<dyn RaftGroup>>; NODES]>,
    oracle: Rc<Oracle>,
    /// The first violation that was found.
    violation: Rc<RefCell<Option<String>>>,
    failovers: Rc<Cell<u64>>,
    /// Present in runs that set the nodes' wall clocks back.
    clocks: Option<Rc<ClockChecker>>,
    /// Node, term and clock of the engine that serves in the latest term.
    serving: Serving,
}

/// One process of a node.
struct Process {
    sim: Sim,
    at: usize,
    options: Options,
    group: Arc<dyn RaftGroup>,
    executor: Rc<dyn Executor>,
    oracle: Rc<Oracle>,
    failovers: Rc<Cell<u64>>,
    clocks: Option<Rc<ClockChecker>>,
    serving: Serving,
}

type Serving = Rc<RefCell<Option<(usize, Term, Arc<dyn Clock>)>>>;

/// Replicas have different numbers of shards, and small memtables, so that tables are involved.
fn options(seed: u64, at: usize) -> Options {
    let shards = 1 + ((seed + at as u64) % 3) as u16;
    let memtable_bytes = if seed.is_multiple_of(3) { 256 << 10 } else { 12 << 10 };
    Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes, ..Options::default() }
}

async fn open(host: &Arc<dyn Host>, options: Options, group: Arc<dyn RaftGroup>) -> Result<Replica, String> {
    match Replica::open(Arc::clone(host), options.clone(), Arc::clone(&group)).await {
        Err(Error::InvalidArgument { .. }) => {
            convert_to_replica(host, options.clone()).await.map_err(text)?;
            Replica::open(Arc::clone(host), options, group).await.map_err(text)
        }
        opened => opened.map_err(text),
    }
}

impl Process {
    async fn run(self) -> Result<(), String> {
        let host = self.sim.host();
        let mut replica = open(&host, self.options.clone(), Arc::clone(&self.group)).await?;
        loop {
            let term = replica.follow().await.map_err(text)?;
            replica = match replica.promote(term, Rc::clone(&self.executor)).await.map_err(text)? {
                Promotion::Follower(replica) => *replica,
                Promotion::Leader(engine, leadership) => {
                    let client = engine.client();
                    if client.let_in().await.is_ok() {
                        let leads = || self.group.has_lease(term);
                        check(&client, &self.oracle, leads).map_err(|e| format!("node {} as leader: {e}", self.at))?;
                    }
                    self.failovers.set(self.failovers.get() + 1);
                    if self.serving.borrow().as_ref().is_none_or(|(_, latest, _)| *latest < term) {
                        self.serving.replace(Some((self.at, term, Arc::clone(client.clock()))));
                    }
                    serve(&self.sim, &engine, &self.oracle);
                    let ended = async { leadership.ended().await.map_err(text) };
                    futures_lite::future::or(ended, self.watch_clocks(engine.client(), term)).await?;
                    // The error only reports that its shards were stopped.
                    let _ = engine.close_async().await;
                    open(&host, self.options.clone(), Arc::clone(&self.group)).await?
                }
            };
        }
    }

    /// Returns only with a violation.
    async fn watch_clocks(&self, client: Client, term: Term) -> Result<(), String> {
        let Some(clocks) = &self.clocks else { return std::future::pending().await };
        Err(clocks.watch(client, term, &*self.executor).await)
    }
}

impl TestCluster {
    fn sim(&self, at: usize) -> Sim {
        self.world.machine(NodeId(at as u16))
    }

    /// Opens a node's Raft group for its new process.
    fn open_group(&self, at: usize) -> Arc<dyn RaftGroup> {
        let sim = self.sim(at);
        let (host, executor, peers) = (sim.host(), sim.executor("group"), self.world.peers(NodeId(at as u16)));
        let group: Arc<dyn RaftGroup> = match self.leaders {
            LeaderChoice::Appointed => AppointedGroup::open(&host, at, peers, Arc::clone(&self.board), executor),
            LeaderChoice::Elected => {
                let member = |at: u64| Member {
                    id: ReplicaId(1 + at),
                    node: NodeId(at as u16),
                    is_voter: true,
                    metadata: Arc::new([]),
                };
                let members = (0..NODES as u64).map(member).collect();
                let bootstrap =
                    Bootstrap { cluster: 7, id: ReplicaId(1 + at as u64), members, last_included: LogId::default() };
                // After a restart this is rejected, as it must be.
                let _ = bootstrap.create_with(&host.fs(), algorithm_of(self.seed));
                let options = RaftOptions {
                    failover: 100 * MS,
                    leases: self.seed % 4 != 3,
                    segment_bytes: 256 << 10,
                    history_bytes: if self.seed.is_multiple_of(3) { 1 << 20 } else { 0 },
                    ..RaftOptions::default()
                };
                let node = Arc::new(RaftNode::open(&host, Arc::clone(&peers), &executor, options).unwrap());
                let receiver = Arc::clone(&node);
                drop(sim.spawn("receiver", async move {
                    loop {
                        receiver.on_frame(&peers.receive().await).unwrap();
                    }
                }));
                node
            }
        };
        self.groups.borrow_mut()[at] = Some(Arc::clone(&group));
        group
    }

    /// Whether all replicas have all entries, and know that they are committed.
    fn have_converged(&self) -> bool {
        let ends = |group: &Option<Arc<dyn RaftGroup>>| {
            let status = group.as_ref()?.status();
            let end = status.log_range.1;
            (end == status.durable_index && end == status.commit_index).then_some(end)
        };
        let all: Vec<Option<LogIndex>> = self.groups.borrow().iter().map(ends).collect();
        self.oracle.is_quiescent() && all[0].is_some() && all.iter().all(|end| *end == all[0])
    }

    fn start_node(&self, at: usize) {
        let sim = self.sim(at);
        let (group, executor) = (self.open_group(at), sim.executor("copy"));
        // Receipts are found only with equal shard counts, which snapshots give a real cluster.
        let layout_of = if self.oracle.other_clients.get().is_some() { 0 } else { at };
        let process = Process {
            sim: sim.clone(),
            at,
            options: options(self.seed, layout_of),
            group,
            executor,
            oracle: Rc::clone(&self.oracle),
            failovers: Rc::clone(&self.failovers),
            clocks: self.clocks.clone(),
            serving: Rc::clone(&self.serving),
        };
        let violation = Rc::clone(&self.violation);
        drop(sim.spawn("process", async move {
            if let Err(error) = process.run().await {
                violation.borrow_mut().get_or_insert(error);
            }
        }));
    }

    fn crash(&self, at: usize, kind: CrashKind) {
        self.board.lock().on_crash(at);
        self.groups.borrow_mut()[at] = None;
        self.serving.borrow_mut().take_if(|(node, ..)| *node == at);
        self.world.crash(NodeId(at as u16), kind);
    }

    /// Runs the simulation. Nodes that crash are restarted.
    fn run_for(&self, time: Duration, kind: CrashKind) -> Result<(), String> {
        let until = self.world.now_ns() + time.as_nanos() as u64;
        while self.world.now_ns() < until {
            self.board.lock().elect(false);
            let left = Duration::from_nanos(until - self.world.now_ns());
            match self.world.run_for(left.min(20 * MS)) {
                Ok(()) => {}
                Err(stop) => match (&stop.stop, stop.machine) {
                    (Stop::Crashed { .. }, Some(node)) => {
                        let at = usize::from(node.0);
                        self.crash(at, kind);
                        self.sim(at).clear_crash_point();
                        self.start_node(at);
                    }
                    _ => return Err(text(stop)),
                },
            }
            if let Some(violation) = self.violation.borrow().clone() {
                return Err(violation);
            }
        }
        Ok(())
    }

    /// The first node that considers itself the leader.
    fn leader(&self) -> Option<(NodeId, Arc<dyn RaftGroup>)> {
        let groups = self.groups.borrow();
        let mut running = (0..).map(NodeId).zip(groups.iter()).filter_map(|(node, group)| Some((node, group.clone()?)));
        running.find(|(_, group)| group.status().leader == Some(group.status().id))
    }

    /// Injects a fault, or heals the network.
    fn inject_fault(&self, rng: &mut Rng) {
        let (at, other) = (rng.index(NODES), rng.index(NODES));
        // Long enough for the others to elect a new leader.
        let longest = if self.leaders == LeaderChoice::Elected { 300 } else { 60 };
        let (node, time) = (NodeId(at as u16), MS * rng.between(1, longest) as u32);
        match rng.below(12) {
            0 | 1 => self.world.partition(node, NodeId(other as u16)),
            2 => self.world.pause(node, time),
            3 => self.world.suspend(node, time),
            4 => self.world.drift(node, if rng.coin() { 50_000 } else { -50_000 }),
            5 | 6 => {
                self.crash(at, if rng.coin() { CrashKind::Process } else { CrashKind::Machine });
                self.start_node(at);
            }
            7 if self.leaders == LeaderChoice::Appointed => drop(self.board.lock().elect(true)),
            7 => {
                if let Some((_, leader)) = self.leader() {
                    let _ = leader.transfer_leadership(leader.status().term, None);
                }
            }
            _ => self.world.heal(),
        }
    }

    /// Runs until a leader serves.
    fn run_until_serving(&self, kind: CrashKind) -> Result<(), String> {
        for _ in 0..5_000 {
            let serves = self.serving.borrow().as_ref().map(|(at, ..)| NodeId(*at as u16));
            if self.leader().is_some_and(|(leader, _)| Some(leader) == serves) {
                return Ok(());
            }
            self.run_for(2 * MS, kind)?;
        }
        Err(format!("no leader serves within 10 s: {:?}", self.statuses()))
    }

    /// Isolates the leader for a while, so that some of its entries are overwritten. Meanwhile
    /// `each` is called for the other nodes, and then for the leader.
    fn isolate_leader(&self, kind: CrashKind, each: impl Fn(usize)) -> Result<(), String> {
        let Some((leader, _)) = self.leader() else { return Ok(()) };
        self.world.isolate(leader);
        (0..NODES).filter(|at| *at != usize::from(leader.0)).for_each(&each);
        self.run_for(200 * MS, kind)?;
        each(leader.0.into());
        self.world.heal();
        Ok(())
    }

    /// Runs until all replicas have converged, and a little longer.
    fn converge(&self, kind: CrashKind) -> Result<(), String> {
        let mut had_converged = false;
        for _ in 0..600 {
            self.run_for(15 * MS, kind)?;
            if std::mem::replace(&mut had_converged, self.have_converged()) && had_converged {
                return Ok(());
            }
        }
        Err(format!("the replicas do not converge: {:?}", self.statuses()))
    }

    fn statuses(&self) -> Vec<RaftStatus> {
        self.groups.borrow().iter().flatten().map(|group| group.status()).collect()
    }

    /// The contents of a replica after a crash.
    fn contents(&self, at: usize) -> Result<Contents, String> {
        self.crash(at, CrashKind::Machine);
        let sim = self.sim(at);
        let (host, executor) = (sim.host(), sim.executor("copy"));
        let alone = IsolatedGroup::new(self.open_group(at));
        let (group, options, oracle) = (Arc::clone(&alone), options(self.seed, at), Rc::clone(&self.oracle));
        let found = sim.spawn("reader", async move {
            let mut replica = open(&host, options, group).await?;
            let term = replica.follow().await.map_err(text)?;
            let Promotion::Leader(engine, _) = replica.promote(term, executor).await.map_err(text)? else {
                return Err("the standalone replica did not become leader".to_owned());
            };
            check(&engine.client(), &oracle, || true)?;
            let contents = read_all(&engine.client())?;
            engine.close_async().await.map_err(text)?;
            Ok(contents)
        });
        // A new leader may have to be elected, which then announces the commit index.
        self.converge(CrashKind::Machine)?;
        alone.lead();
        self.world.block_on(found).map_err(text)?.map_err(|e| format!("node {at} at the end: {e}"))
    }
}

/// Values with their versions, and lists.
pub type Contents = (BTreeMap<Vec<u8>, (u64, Vec<u8>)>, Vec<Vec<u64>>);

pub fn check_equal(all: &[Contents]) -> Result<(), String> {
    let Some(at) = all.iter().position(|one| one != &all[0]) else { return Ok(()) };
    let ((values, lists), (others, other_lists)) = (&all[0], &all[at]);
    Err(match values.keys().chain(others.keys()).find(|key| values.get(*key) != others.get(*key)) {
        Some(key) => {
            format!("{}: replica 0 has {:?}, replica {at} {:?}", key.escape_ascii(), values.get(key), others.get(key))
        }
        None => format!("replica 0 has the lists {lists:?}, replica {at} {other_lists:?}"),
    })
}

pub fn read_all(client: &Client) -> Result<Contents, String> {
    let view = client.view().map_err(text)?;
    let mut all = BTreeMap::new();
    for entry in client.scan(&view, ScanRange::all(Keyspace::DEFAULT)).map_err(text)? {
        let entry = entry.map_err(text)?;
        all.insert(entry.key, (entry.value.version.0, entry.value.bytes.to_vec()));
    }
    Ok((all, read_lists(client)?))
}

pub fn run(seed: u64) -> Result<Totals, String> {
    run_with(seed, LeaderChoice::Appointed, None, many_faults)
}

pub fn run_elected(seed: u64) -> Result<Totals, String> {
    run_with(seed, LeaderChoice::Elected, None, many_faults)
}

pub fn run_with_many_failovers(seed: u64) -> Result<Totals, String> {
    run_with(seed, LeaderChoice::Elected, None, many_failovers)
}

fn run_briefly(seed: u64) -> Result<Totals, String> {
    run_with(seed, LeaderChoice::Elected, None, one_failover)
}

/// Leaders are often isolated, and all wall clocks are then set back.
pub fn run_with_wrong_clocks(seed: u64) -> Result<Totals, String> {
    let clocks = Rc::<ClockChecker>::default();
    let totals = run_with(seed, LeaderChoice::Elected, Some(Rc::clone(&clocks)), many_faults)?;
    clocks.check_numbers().map(|()| totals)
}

/// Each set-back is longer than the TTL of the keys that must outlast the run.
pub fn run_with_long_set_backs(seed: u64) -> Result<Totals, String> {
    run_with(seed, LeaderChoice::Elected, Some(Rc::default()), |cluster, _, kind| {
        for _ in 0..4 {
            cluster.run_until_serving(kind)?;
            cluster.run_for(60 * MS, kind)?;
            cluster.isolate_leader(kind, |at| cluster.sim(at).jump_wall_ms(-60_000))?;
        }
        cluster.run_until_serving(kind)
    })
}

fn new_cluster(seed: u64, leaders: LeaderChoice, clocks: Option<Rc<ClockChecker>>) -> TestCluster {
    let world = World::with(seed, Link { lost: 50_000, duplicated: 50_000, ..Link::of_seed(seed) });
    for _ in 0..NODES {
        world.add_machine();
    }
    TestCluster {
        world,
        seed,
        leaders,
        board: Arc::default(),
        groups: RefCell::default(),
        oracle: Rc::default(),
        violation: Rc::default(),
        failovers: Rc::default(),
        clocks,
        serving: Rc::default(),
    }
}

/// One node after another has a clock that is off by an hour, also while it leads or during a
/// failover. Returns how often such a node served.
pub fn run_with_one_wrong_clock(seed: u64) -> Result<u64, String> {
    const HOUR_MS: i64 = 3_600_000;
    let (cluster, mut rng) = (new_cluster(seed, LeaderChoice::Elected, None), Rng::stream(seed, "disturbances"));
    let (kind, mut served) = (CrashKind::Process, 0);
    let mut jump = (rng.index(NODES), HOUR_MS);
    cluster.sim(jump.0).jump_wall_ms(jump.1);
    (0..NODES).for_each(|at| cluster.start_node(at));
    for _ in 0..6 {
        for _ in 0..12 {
            cluster.run_for(25 * MS, kind)?;
            let Some((at, _, clock)) = cluster.serving.borrow().clone() else { continue };
            let (shown, correct) = (clock.wall_ms(), cluster.sim((jump.0 + 1) % NODES).host().clock().wall_ms());
            if shown.abs_diff(correct) > 1_000 {
                return Err(format!("node {at} serves with the time {shown}, but the correct time is {correct}"));
            }
            served += u64::from(at == jump.0);
        }
        cluster.sim(jump.0).jump_wall_ms(-jump.1);
        cluster.run_for(50 * MS, kind)?;
        jump = (rng.index(NODES), if rng.coin() { HOUR_MS } else { -HOUR_MS });
        cluster.sim(jump.0).jump_wall_ms(jump.1);
        match cluster.leader() {
            Some((leader, _)) if rng.coin() => {
                cluster.crash(leader.0.into(), kind);
                cluster.start_node(leader.0.into());
            }
            _ if rng.coin() => cluster.isolate_leader(kind, drop)?,
            _ => {}
        }
    }
    cluster.world.power_off();
    Ok(served)
}

/// Runs other clients under faults and crashes of the leader, and then without faults, until
/// `is_done`. Returns the number of failovers.
pub fn run_with_clients(seed: u64, clients: Clients, is_done: impl Fn() -> bool) -> Result<u64, String> {
    let (cluster, mut rng) = (new_cluster(seed, LeaderChoice::Elected, None), Rng::stream(seed, "disturbances"));
    cluster.oracle.other_clients.get_or_init(|| clients);
    (0..NODES).for_each(|at| cluster.start_node(at));
    for round in (0..2000).take_while(|_| !is_done()) {
        cluster.run_for(MS * rng.between(5, 60) as u32, CrashKind::Machine)?;
        match cluster.leader() {
            _ if round >= 50 => cluster.world.heal(),
            Some((leader, _)) if rng.one_in(4) => {
                cluster.crash(leader.0.into(), CrashKind::Machine);
                cluster.start_node(leader.0.into());
            }
            _ => cluster.inject_fault(&mut rng),
        }
    }
    cluster.world.power_off();
    Ok(cluster.failovers.get().saturating_sub(1))
}

/// The faults that three replicas undergo from their start. The network is healed at the end.
type FaultSchedule = fn(&TestCluster, &mut Rng, CrashKind) -> Result<(), String>;

fn many_faults(cluster: &TestCluster, rng: &mut Rng, kind: CrashKind) -> Result<(), String> {
    // A failover between slightly different clocks also sets the time back.
    let mut set_backs_left = SET_BACKS_MAX - 2;
    for _ in 0..16 {
        cluster.run_for(MS * rng.between(5, 60) as u32, kind)?;
        if cluster.clocks.is_some() && set_backs_left > 0 && rng.one_in(4) {
            set_backs_left -= 1;
            let back_ms = -(rng.between(2_000, 60_000) as i64);
            cluster.isolate_leader(kind, |at| cluster.sim(at).jump_wall_ms(back_ms))?;
        } else {
            cluster.inject_fault(rng);
        }
    }
    cluster.world.heal();
    cluster.run_for(500 * MS, kind)
}

/// One leader after another is isolated while its clients write. It is paused during the election,
/// and continues to serve when it resumes.
fn many_failovers(cluster: &TestCluster, rng: &mut Rng, kind: CrashKind) -> Result<(), String> {
    for _ in 0..12 {
        cluster.run_until_serving(kind)?;
        cluster.run_for(MS * rng.between(2, 10) as u32, kind)?;
        let Some((leader, _)) = cluster.leader() else { continue };
        cluster.world.isolate(leader);
        cluster.run_for(MS * rng.between(0, 5) as u32, kind)?;
        cluster.world.pause(leader, 150 * MS);
        cluster.run_for(155 * MS, kind)?;
        cluster.world.heal();
    }
    cluster.run_until_serving(kind)
}

/// The leader is killed, paused or isolated while its clients write. Other faults occur before that
/// and during the election.
fn one_failover(cluster: &TestCluster, rng: &mut Rng, kind: CrashKind) -> Result<(), String> {
    cluster.run_until_serving(kind)?;
    cluster.run_for(MS * rng.between(1, 20) as u32, kind)?;
    if rng.coin() {
        cluster.inject_fault(rng);
        cluster.run_for(MS * rng.between(1, 5) as u32, kind)?;
    }
    let before = cluster.failovers.get();
    if let Some((leader, _)) = cluster.leader() {
        match rng.below(3) {
            0 => {
                cluster.crash(leader.0.into(), kind);
                cluster.start_node(leader.0.into());
            }
            1 => cluster.world.pause(leader, MS * rng.between(100, 130) as u32),
            _ => cluster.world.isolate(leader),
        }
    }
    cluster.run_for(MS * rng.between(50, 100) as u32, kind)?;
    if rng.coin() {
        cluster.inject_fault(rng);
    }
    cluster.run_for(MS * rng.between(1, 20) as u32, kind)?;
    cluster.world.heal();
    cluster.run_until_serving(kind)?;
    cluster.run_for(MS * if cluster.failovers.get() > before { 5 } else { 1 }, kind)
}

fn run_with(
    seed: u64,
    leaders: LeaderChoice,
    clocks: Option<Rc<ClockChecker>>,
    schedule: FaultSchedule,
) -> Result<Totals, String> {
    let (cluster, mut rng) = (new_cluster(seed, leaders, clocks), Rng::stream(seed, "disturbances"));
    let world = cluster.world.clone();
    (0..NODES).for_each(|at| cluster.start_node(at));
    // One node crashes at one of its writes or syncs, whatever it is doing then.
    let phase = if rng.coin() { Phase::Before } else { Phase::After };
    cluster.sim(rng.index(NODES)).crash_at(rng.below(CRASH_POINTS), phase);
    let kind = if rng.coin() { CrashKind::Process } else { CrashKind::Machine };
    schedule(&cluster, &mut rng, kind)?;
    cluster.oracle.stop.set(true);
    cluster.converge(kind)?;
    (0..NODES).for_each(|at| cluster.sim(at).clear_crash_point());
    // A leader that is elected while the replicas are read writes one more.
    let lasting = cluster.clocks.as_ref().map(|clocks| clocks.long_lived_keys());
    let mut all: Vec<Contents> = (0..NODES).map(|at| cluster.contents(at)).collect::<Result<_, _>>()?;
    if let Some(lasting) = lasting {
        // Each replica was read by its own clock.
        let expires = |key: &[u8]| key.starts_with(b"passing:") || key.starts_with(b"lasting:");
        let is_compared = |key: &[u8]| !expires(key) || lasting.iter().any(|it| it.as_bytes() == key);
        all.iter_mut().for_each(|(values, _)| values.retain(|key, _| is_compared(key)));
    }
    let (lost, acknowledged) = (world.network_stats().lost, cluster.oracle.acknowledged.get());
    // The first election is not a failover.
    let failovers = cluster.failovers.get().saturating_sub(1);
    world.power_off();
    check_equal(&all)?;
    let (answered_alone, caught_up) = (cluster.oracle.acknowledged_locally.get(), cluster.oracle.caught_up.get());
    Ok(Totals { failovers, acknowledged, lost, answered_alone, caught_up })
}

#[test]
fn acknowledged_writes_survive_appointed_leaders_and_replicas_converge() {
    check_seeds(run);
}

#[test]
fn acknowledged_writes_survive_elected_leaders() {
    assert!(
        check_seeds(run_elected).values().any(|totals| totals.caught_up > 0),
        "no watch continues across a failover"
    );
}

#[test]
fn acknowledged_writes_survive_one_failover() {
    check_seeds(run_briefly);
}

#[test]
fn versions_and_expiry_survive_clock_set_backs() {
    let totals = for_each_seed(0..8, run_with_wrong_clocks);
    assert!(totals.values().map(|totals| totals.failovers).sum::<u64>() > totals.len() as u64);
}

#[test]
fn every_replica_keeps_the_keys_written_after_a_long_set_back() {
    // Only about one seed in six starts a flush within the batch of a set-back.
    for_each_seed(0..32, run_with_long_set_backs);
}

#[test]
fn acknowledged_writes_survive_a_series_of_partitioned_leaders() {
    let totals = for_each_seed(0..8, run_with_many_failovers);
    assert!(totals.values().map(|totals| totals.failovers).sum::<u64>() > 4 * totals.len() as u64);
}

#[test]
fn one_wrong_clock_has_no_effect() {
    assert!(for_each_seed(0..4, run_with_one_wrong_clock).values().sum::<u64>() > 0);
}

fn check_seeds(run: fn(u64) -> Result<Totals, String>) -> BTreeMap<u64, Totals> {
    let totals = for_each_seed(0..16, run);
    let sum = |of: fn(&Totals) -> u64| totals.values().map(of).sum::<u64>();
    let (failovers, acknowledged, lost) = (sum(|t| t.failovers), sum(|t| t.acknowledged), sum(|t| t.lost));
    println!("{} seeds: {failovers} failovers, {acknowledged} acknowledgements, {lost} frames lost", totals.len());
    assert!(failovers > totals.len() as u64 / 2 && acknowledged > 0 && lost > 0 && sum(|t| t.answered_alone) > 0);
    totals
}

#[test]
fn range_deletes_survive_failovers_on_all_replicas() {
    check_seeds(|seed| {
        run_with(seed, LeaderChoice::Elected, None, |cluster, rng, kind| {
            cluster.oracle.deletes_ranges.set(true);
            many_failovers(cluster, rng, kind)
        })
    });
}
