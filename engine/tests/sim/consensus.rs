//! Simulation of Raft and Paxos with three replicas. Nodes crash at any write, pause, suspend and drift. The
//! network partitions, drops, delays, duplicates and reorders frames. Each leader proposes numbered
//! entries.
//!
//! Checks that committed entries are never lost or reordered, and that no read under a lease misses
//! one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::{
    Algorithm, Bootstrap, LogId, LogIndex, Member, Members, RaftError, RaftEvent, RaftGroup, RaftNode, RaftOptions,
    ReplicaId, Term,
};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host};
use corering_simulator::{
    CrashKind, Disk, Fault, FaultRule, Latency, Link, Phase, Rng, Sim, SimConfig, Stop, Trigger, World, WorldStop,
};

use crate::consensus_faults::NodeSetup;
use crate::support::for_each_seed;

pub const MS: Duration = Duration::from_millis(1);
pub const REPLICAS: usize = 3;
pub const CLUSTER: u64 = 0xc1;

/// The algorithm of a seed, in tests that do not run each seed with both. `SIM_CONSENSUS` selects one
/// for all seeds.
pub fn algorithm_of(seed: u64) -> Algorithm {
    match std::env::var("SIM_CONSENSUS") {
        Ok(name) => Algorithm::from_name(&name).expect("SIM_CONSENSUS is raft or paxos"),
        // Unlike a remainder, this is independent of the other choices that tests derive from a seed.
        Err(_) => Algorithm::ALL[seed.count_ones() as usize % 2],
    }
}

pub fn id(at: usize) -> ReplicaId {
    ReplicaId(at as u64 + 1)
}

pub fn members() -> Members {
    let member = |at| Member { id: id(at), node: NodeId(at as u16), is_voter: true, metadata: [].into() };
    (0..REPLICAS).map(member).collect()
}

/// The oracle: what happened in the group, independent of any replica's view.
#[derive(Default)]
pub struct Oracle {
    /// The winner of each term's election, and the replica that served in each term.
    pub elected: BTreeMap<Term, usize>,
    leaders: BTreeMap<Term, usize>,
    proposed: BTreeMap<LogId, u64>,
    /// By index, as first reported by any replica.
    committed: BTreeMap<LogIndex, LogId>,
    /// The entries that were acknowledged to clients.
    pub acknowledged: BTreeMap<LogIndex, LogId>,
    overwritten: Vec<(Term, LogIndex)>,
    next: u64,
    reads: u64,
    /// When an entry was last acknowledged.
    acknowledged_at: u64,
}

/// A replica's state machine: its memory, and tables that survive a crash.
#[derive(Default)]
struct ReplicaModel {
    applied: Vec<LogId>,
    tables: usize,
    /// The commit index that it knows as leader.
    commit_index: LogIndex,
    leader_term: Option<Term>,
}

impl ReplicaModel {
    fn last(&self) -> LogIndex {
        self.applied.last().map_or(LogIndex::ZERO, |log_id| log_id.index)
    }
}

pub struct TestCluster {
    algorithm: Algorithm,
    pub world: World,
    pub oracle: RefCell<Oracle>,
    pub setups: [Rc<NodeSetup>; REPLICAS],
    replicas: [RefCell<ReplicaModel>; REPLICAS],
    rng: RefCell<Rng>,
    violation: RefCell<Option<String>>,
    /// An error that a replica reported. It is expected, and ignored, after its node has crashed.
    errors: [RefCell<Option<String>>; REPLICAS],
    /// Whether leaders occasionally transfer leadership.
    pub transfers_leadership: Cell<bool>,
    /// No entries are proposed.
    pub is_idle: Cell<bool>,
    /// Whether the next node that crashes stays down, and which one did.
    dead: Cell<Option<Option<usize>>>,
}

impl TestCluster {
    fn fail(&self, what: String) {
        self.violation.borrow_mut().get_or_insert(what);
    }

    fn check(&self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.fail(what());
        }
    }

    pub fn others(&self, node: NodeId) -> [NodeId; 2] {
        [1, 2].map(|by| NodeId((node.0 + by) % REPLICAS as u16))
    }

    /// Drops all frames to that node.
    fn drop_frames_to(&self, node: NodeId) {
        self.others(node).into_iter().for_each(|other| self.world.partition(other, node));
    }

    /// The newest leader. An older one may not know yet that it was deposed.
    pub fn leader(&self) -> Option<NodeId> {
        let newest = (0..REPLICAS).max_by_key(|at| self.replicas[*at].borrow().leader_term)?;
        self.replicas[newest].borrow().leader_term.map(|_| NodeId(newest as u16))
    }

    fn revive(self: &Rc<Self>) {
        (0..REPLICAS as u16).for_each(|at| self.world.machine(NodeId(at)).clear_crash_point());
        if let Some(Some(at)) = self.dead.take() {
            start_replica(self, at);
        }
    }

    fn random_between(&self, low: u64, high: u64) -> u64 {
        self.rng.borrow_mut().between(low, high)
    }

    /// Checks an entry that a replica reports as committed against all earlier reports.
    fn check_committed(&self, at: usize, log_id: LogId) {
        let mut oracle = self.oracle.borrow_mut();
        let first = *oracle.committed.entry(log_id.index).or_insert(log_id);
        let is_overwritten =
            oracle.overwritten.iter().any(|(term, from)| *term == log_id.term && *from <= log_id.index);
        drop(oracle);
        self.check(first == log_id, || format!("replica {at} has {log_id} where {first} was committed"));
        self.check(!is_overwritten, || format!("replica {at}: {log_id} was reported as overwritten"));
    }

    fn on_entry(&self, at: usize, log_id: LogId, bytes: &[u8]) {
        self.check_committed(at, log_id);
        let number = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
        let proposed = self.oracle.borrow().proposed.get(&log_id).copied();
        self.check(proposed == Some(number), || format!("replica {at}: {log_id} holds {number}, not {proposed:?}"));
        let mut replica = self.replicas[at].borrow_mut();
        let last = replica.last();
        self.check(log_id.index > last, || format!("replica {at} received {log_id} after {last}"));
        replica.applied.push(log_id);
    }

    fn on_became_leader(&self, at: usize, term: Term) {
        let mut oracle = self.oracle.borrow_mut();
        // `watch_elections` only polls, so it may not have seen this election yet.
        oracle.elected.entry(term).or_insert(at);
        let leader = *oracle.leaders.entry(term).or_insert(at);
        let mut replica = self.replicas[at].borrow_mut();
        let has = |log_id: &LogId| replica.applied.binary_search_by_key(&log_id.index, |log_id| log_id.index).is_ok();
        let missing = oracle.acknowledged.values().find(|log_id| log_id.term < term && !has(log_id)).copied();
        drop(oracle);
        self.check(leader == at, || format!("replicas {leader} and {at} are both leader in term {term}"));
        self.check(missing.is_none(), || {
            format!("replica {at} is leader in term {term} without {missing:?}, which was acknowledged")
        });
        replica.commit_index = replica.last();
        replica.leader_term = Some(term);
    }

    /// A leader acknowledges its clients.
    fn on_committed(&self, at: usize, through: LogIndex) {
        let mut replica = self.replicas[at].borrow_mut();
        let (term, from) = (replica.leader_term.expect("it is the leader"), replica.commit_index);
        replica.commit_index = through;
        let mut oracle = self.oracle.borrow_mut();
        let range = LogId { term, index: from.next() }..=LogId { term, index: through };
        let log_ids: Vec<LogId> = oracle.proposed.range(range).map(|(log_id, _)| *log_id).collect();
        oracle.acknowledged.extend(log_ids.iter().map(|log_id| (log_id.index, *log_id)));
        if !log_ids.is_empty() {
            oracle.acknowledged_at = self.world.now_ns();
        }
        drop(oracle);
        log_ids.into_iter().for_each(|log_id| self.check_committed(at, log_id));
    }
}

pub fn options() -> RaftOptions {
    RaftOptions { segment_bytes: 64 << 10, ..RaftOptions::default() }
}

/// Runs a replica from one start to its crash.
async fn run_replica(group: Rc<TestCluster>, at: usize, sim: Sim, host: Arc<dyn Host>) {
    let peers = group.world.peers(NodeId(at as u16));
    let setup = Rc::clone(&group.setups[at]);
    let executor = setup.with_slow_disk(sim.executor("consensus"));
    let bootstrap = Bootstrap { cluster: CLUSTER, id: id(at), members: members(), last_included: LogId::default() };
    // After a restart this is rejected, as it must be.
    let _ = bootstrap.create_with(&host.fs(), group.algorithm);
    let node = match RaftNode::open(&host, Arc::clone(&peers), &executor, setup.options()) {
        Ok(node) => Rc::new(node),
        Err(error) => {
            *group.errors[at].borrow_mut() = Some(format!("replica {at} cannot be opened: {error}"));
            return;
        }
    };
    *setup.node.borrow_mut() = Rc::downgrade(&node);
    let (receiver, all) = (Rc::clone(&node), Rc::clone(&group));
    drop(sim.spawn("receiver", async move {
        loop {
            let arrived = peers.receive().await;
            let arrived = all.setups[usize::from(arrived.from.0)].as_sent(arrived);
            receiver.on_frame(&arrived).expect("the frame is addressed to this replica");
        }
    }));
    drop(sim.spawn("watcher", watch_elections(Rc::clone(&group), at, Rc::clone(&node), sim.executor("watcher"))));
    loop {
        let applied = group.replicas[at].borrow().last();
        match node.next_event(applied).await {
            RaftEvent::Entry { log_id, bytes } => {
                group.on_entry(at, log_id, &bytes);
                if group.rng.borrow_mut().one_in(20) {
                    let mut replica = group.replicas[at].borrow_mut();
                    replica.tables = replica.applied.len();
                    node.compact_log(log_id.index);
                }
            }
            RaftEvent::Committed { through } => group.on_committed(at, through),
            RaftEvent::BecameLeader { term } => {
                group.on_became_leader(at, term);
                drop(
                    sim.spawn("writer", run_writer(Rc::clone(&group), Rc::clone(&node), sim.executor("writer"), term)),
                );
                // One reader uses read index checks, and blocks while no quorum replies. The other
                // relies on the lease.
                for uses_read_index in [true, false] {
                    let reader = run_reader(
                        Rc::clone(&group),
                        at,
                        Rc::clone(&node),
                        sim.executor("reader"),
                        term,
                        uses_read_index,
                    );
                    drop(sim.spawn("reader", reader));
                }
            }
            RaftEvent::LostLeadership { term } => {
                let mut replica = group.replicas[at].borrow_mut();
                group
                    .check(replica.leader_term == Some(term), || format!("replica {at} was not leader in term {term}"));
                // State that was only in memory may not be committed.
                replica.leader_term = None;
                let tables = replica.tables;
                replica.applied.truncate(tables);
            }
            RaftEvent::Overwritten { term, from } => {
                let mut oracle = group.oracle.borrow_mut();
                let acknowledged = oracle
                    .acknowledged
                    .range(from..)
                    .find(|(_, log_id)| log_id.term == term)
                    .map(|(_, log_id)| *log_id);
                oracle.overwritten.push((term, from));
                drop(oracle);
                group.check(acknowledged.is_none(), || {
                    format!("replica {at}: {acknowledged:?} was acknowledged and then overwritten")
                });
            }
            RaftEvent::LeaderChanged { .. } | RaftEvent::MembersChanged { .. } => {}
            RaftEvent::NeedsSnapshot { replica } if replica == id(at) && setup.is_damaged.get() => {
                setup.asks_for_snapshot.set(true)
            }
            RaftEvent::NeedsSnapshot { replica } => {
                group.fail(format!("replica {at} reports that replica {replica} needs a snapshot"))
            }
            RaftEvent::Failed { error } => {
                *group.errors[at].borrow_mut() = Some(format!("replica {at} failed: {error}"));
                return;
            }
        }
    }
}

/// Records who wins elections, whether or not they go on to serve.
async fn watch_elections(group: Rc<TestCluster>, at: usize, node: Rc<RaftNode>, executor: Rc<dyn Executor>) {
    loop {
        let status = node.status();
        if status.leader == Some(status.id) {
            let first = *group.oracle.borrow_mut().elected.entry(status.term).or_insert(at);
            group.check(first == at, || format!("replicas {first} and {at} were both elected in term {}", status.term));
        }
        executor.sleep(2 * MS).await;
    }
}

/// Proposes numbered entries while this replica is the leader.
async fn run_writer(group: Rc<TestCluster>, node: Rc<RaftNode>, executor: Rc<dyn Executor>, term: Term) {
    while node.ready_to_propose(term).await.is_ok() {
        if group.is_idle.get() {
            executor.sleep(MS).await;
            continue;
        }
        let (number, len) = (group.oracle.borrow().next, group.random_between(8, 600));
        let mut bytes = number.to_le_bytes().to_vec();
        bytes.resize(len as usize, 7);
        match node.propose(term, bytes.into()) {
            Ok(log_id) => {
                let mut oracle = group.oracle.borrow_mut();
                oracle.next += 1;
                let other = oracle.proposed.insert(log_id, number);
                drop(oracle);
                group.check(other.is_none(), || format!("{log_id} was assigned twice"));
            }
            Err(RaftError::NotLeader { .. }) => return,
            Err(
                RaftError::TooManyUncommitted | RaftError::TransferInProgress | RaftError::InvalidMembership { .. },
            ) => {}
        }
        if group.transfers_leadership.get() && group.rng.borrow_mut().one_in(100) {
            transfer_leadership(&group, &node, &executor, term).await;
        }
        let pause = group.random_between(0, 4_000);
        executor.sleep(Duration::from_micros(pause)).await;
    }
}

/// Transfers leadership, and usually then drops all frames to the old leader.
async fn transfer_leadership(group: &TestCluster, node: &RaftNode, executor: &Rc<dyn Executor>, term: Term) {
    let here = node.status().id.0 as u16 - 1;
    for _ in 0..20 {
        let status = node.status();
        if status.match_indexes.iter().any(|(_, matched)| *matched == status.log_range.1) {
            break;
        }
        executor.sleep(MS).await;
    }
    // The faults may have ended meanwhile, and nothing would heal this partition.
    if group.transfers_leadership.get()
        && node.transfer_leadership(term, None).is_ok()
        && !group.rng.borrow_mut().one_in(3)
    {
        group.drop_frames_to(NodeId(here));
    }
}

/// Reads at a leader, which may have been deposed without knowing it.
async fn run_reader(
    group: Rc<TestCluster>,
    at: usize,
    node: Rc<RaftNode>,
    executor: Rc<dyn Executor>,
    term: Term,
    uses_read_index: bool,
) {
    while group.replicas[at].borrow().leader_term == Some(term) {
        let pause = group.random_between(100, 3_000);
        executor.sleep(Duration::from_micros(pause)).await;
        let acknowledged = group.oracle.borrow().acknowledged.keys().next_back().copied().unwrap_or_default();
        if uses_read_index && node.read_index(term).await.is_err() {
            return;
        }
        let seen = group.replicas[at].borrow().commit_index;
        if uses_read_index || node.has_lease(term) {
            group.oracle.borrow_mut().reads += 1;
            let how = if uses_read_index { "it used a read index" } else { "it had a lease" };
            group.check(seen >= acknowledged, || {
                format!("replica {at} reads up to {seen} in term {term}, as {how}: {acknowledged} was acknowledged")
            });
        }
    }
}

pub fn start_replica(group: &Rc<TestCluster>, at: usize) {
    let sim = group.world.machine(NodeId(at as u16));
    let mut replica = group.replicas[at].borrow_mut();
    let tables = replica.tables;
    replica.applied.truncate(tables);
    (replica.leader_term, replica.commit_index) = (None, LogIndex::ZERO);
    *group.errors[at].borrow_mut() = None;
    drop(sim.spawn("copy", run_replica(Rc::clone(group), at, sim.clone(), sim.host())));
}

pub fn crash(group: &Rc<TestCluster>, at: usize, kind: CrashKind) {
    group.world.crash(NodeId(at as u16), kind);
    start_replica(group, at);
}

/// Runs the simulation. A node that reaches its crash point is restarted.
pub fn run_for(group: &Rc<TestCluster>, time: Duration) -> Result<(), String> {
    let until = group.world.now_ns() + time.as_nanos() as u64;
    while group.world.now_ns() < until {
        let left = Duration::from_nanos(until - group.world.now_ns());
        match group.world.run_for(left) {
            Ok(()) => {
                if let Some(error) = group.errors.iter().find_map(|error| error.borrow_mut().take()) {
                    return Err(error);
                }
            }
            Err(WorldStop { machine: Some(machine), stop: Stop::Crashed { .. } }) => {
                let (at, kind) = (
                    usize::from(machine.0),
                    if group.rng.borrow_mut().coin() { CrashKind::Process } else { CrashKind::Machine },
                );
                if group.dead.get() == Some(None) {
                    group.world.crash(machine, CrashKind::Machine);
                    group.replicas[at].borrow_mut().leader_term = None;
                    group.dead.set(Some(Some(at)));
                } else {
                    crash(group, at, kind);
                }
            }
            Err(stop) => return Err(stop.to_string()),
        }
        if let Some(violation) = group.violation.borrow_mut().take() {
            return Err(violation);
        }
    }
    Ok(())
}

/// Injects a fault, mostly at the leader, or heals the network. Returns the time until which a node
/// is paused.
fn inject_fault(group: &Rc<TestCluster>, rng: &mut Rng) -> u64 {
    let leader = group.leader().filter(|_| rng.coin());
    let at = leader.map_or_else(|| rng.index(REPLICAS), |leader| usize::from(leader.0));
    let other = (at + 1 + rng.index(REPLICAS - 1)) % REPLICAS;
    let (node, peer, time) = (NodeId(at as u16), NodeId(other as u16), MS * rng.between(1, 600) as u32);
    let world = &group.world;
    match rng.below(12) {
        0 => world.partition(node, peer),
        1 => world.partition(peer, node),
        2 => group.world.isolate(node),
        3 => {
            world.pause(node, time);
            return world.now_ns() + time.as_nanos() as u64;
        }
        4 => {
            world.suspend(node, time);
            return world.now_ns() + time.as_nanos() as u64;
        }
        5 => world.drift(node, *rng.pick(&[50_000, -50_000, 0])),
        6 | 7 => crash(group, at, if rng.coin() { CrashKind::Process } else { CrashKind::Machine }),
        8 | 9 => {
            let machine = world.machine(node);
            machine.crash_at(
                machine.crash_points() + rng.below(30),
                if rng.coin() { Phase::Before } else { Phase::After },
            );
        }
        _ => world.heal(),
    }
    0
}

/// Runs a scenario of combined faults. Each scenario targets one safety rule.
fn run_scenario(group: &Rc<TestCluster>, rng: &mut Rng) -> Result<(), String> {
    run_for(group, 500 * MS)?;
    let Some(leader) = group.leader() else { return Ok(()) };
    let [one, other] = group.others(leader);
    let world = &group.world;
    // A leader that has started a transfer has no lease for the rest of its term.
    let transfers_leadership = group.transfers_leadership.replace(false);
    match rng.below(4) {
        // The leader is isolated. A voter crashes while it votes, and the replica that it elected
        // is then isolated.
        0 => {
            group.world.isolate(leader);
            run_for(group, 5 * MS)?;
            let before = group.oracle.borrow().elected.len();
            crash_soon(group, one, rng.below(4));
            for _ in 0..800 {
                run_for(group, MS)?;
                if group.oracle.borrow().elected.len() > before {
                    break;
                }
            }
            let elected = group.oracle.borrow().elected.values().next_back().map(|at| NodeId(*at as u16));
            world.heal();
            group.world.isolate(elected.expect("a leader was elected"));
            group.revive();
            run_for(group, 900 * MS)?;
        }
        // The leader loses one follower for a long time. The other, which has just replied,
        // restarts.
        1 => {
            group.is_idle.set(true);
            run_for(group, 50 * MS)?;
            world.partition(leader, other);
            world.partition(other, leader);
            run_for(group, MS * rng.between(350, 900) as u32)?;
            group.world.isolate(leader);
            crash(group, usize::from(one.0), CrashKind::Process);
            group.is_idle.set(false);
            run_for(group, 400 * MS)?;
        }
        // Replies are slow, and then the leader's frames are dropped.
        2 => {
            // With a longer delay the leader would step down.
            let delay = rng.between(200, 290) * 1_000_000;
            let delays = [one, other].map(|node| {
                let mut before = (0, 0);
                world.set_link(node, leader, |link| before = std::mem::replace(&mut link.delay_ns, (delay, delay)));
                (node, before)
            });
            run_for(group, 500 * MS)?;
            group.others(leader).into_iter().for_each(|node| world.partition(leader, node));
            run_for(group, 700 * MS)?;
            for (node, before) in delays {
                world.set_link(node, leader, |link| link.delay_ns = before);
            }
        }
        // The leader crashes during a write whose entries one follower has. That follower is
        // isolated when the leader returns.
        _ => {
            world.partition(leader, other);
            crash_soon(group, leader, rng.below(20));
            run_for(group, 50 * MS)?;
            world.heal();
            group.world.isolate(one);
            group.revive();
            run_for(group, 1_200 * MS)?;
        }
    }
    world.heal();
    group.transfers_leadership.set(transfers_leadership);
    Ok(())
}

/// The node crashes at one of its next writes, and stays down until it is
/// [revived](TestCluster::revive).
fn crash_soon(group: &Rc<TestCluster>, node: NodeId, writes: u64) {
    let machine = group.world.machine(node);
    machine.crash_at(machine.crash_points() + writes, Phase::Before);
    group.dead.set(Some(None));
}

/// A disk that is occasionally slow, as shared disks are.
fn node_config(seed: u64) -> SimConfig {
    let config = SimConfig::of_seed(seed);
    SimConfig { latency: Latency { tail_one_in: config.latency.tail_one_in.max(200), ..config.latency }, ..config }
}

pub fn start_cluster(algorithm: Algorithm, seed: u64, link: Link) -> Rc<TestCluster> {
    let world = World::with(seed, link);
    for at in 0..REPLICAS as u64 {
        world.add_machine_with(node_config(seed ^ at << 32), Disk::new());
    }
    let group = Rc::new(TestCluster {
        algorithm,
        world,
        oracle: RefCell::default(),
        setups: Default::default(),
        replicas: Default::default(),
        rng: RefCell::new(Rng::stream(seed, "clients")),
        violation: RefCell::default(),
        errors: Default::default(),
        transfers_leadership: Cell::new(true),
        is_idle: Cell::new(false),
        dead: Cell::new(None),
    });
    (0..REPLICAS).for_each(|at| start_replica(&group, at));
    group
}

/// The statistics of one seed.
#[derive(Clone, Copy, Default, Debug)]
pub struct RunStats {
    pub acknowledged: usize,
    pub leaders: usize,
    pub overwritten: usize,
    pub reads: u64,
    /// Nanoseconds from the end of all faults to the next committed entry.
    pub healed_ns: u64,
    pub trace_hash: u64,
}

pub fn run(algorithm: Algorithm, seed: u64) -> Result<RunStats, String> {
    let mut rng = Rng::stream(seed, "disturbances");
    // Half of the seeds inject faults of every kind. The others run only scenarios, which an
    // unreliable network would spoil.
    let scenarios_one_in = if seed.is_multiple_of(2) { 8 } else { 1 };
    let group =
        start_cluster(algorithm, seed, if scenarios_one_in == 1 { Link::RELIABLE } else { Link::of_seed(seed) });
    let ran = run_with_faults(&group, &mut rng, scenarios_one_in);
    group.world.power_off();
    ran
}

fn run_with_faults(group: &Rc<TestCluster>, rng: &mut Rng, scenarios_one_in: u64) -> Result<RunStats, String> {
    let mut paused_until = 0;
    group.transfers_leadership.set(scenarios_one_in > 1);
    run_for(group, 900 * MS)?;
    for _ in 0..if scenarios_one_in == 1 { 10 } else { 40 } {
        run_for(group, MS * rng.between(1, 300) as u32)?;
        if rng.one_in(scenarios_one_in) {
            run_scenario(group, rng)?;
        } else {
            paused_until = paused_until.max(inject_fault(group, rng));
        }
    }
    for node in (0..REPLICAS as u16).map(NodeId) {
        group.world.machine(node).clear_crash_point();
    }
    group.transfers_leadership.set(false);
    run_for(group, Duration::from_nanos(paused_until.saturating_sub(group.world.now_ns())))?;
    group.world.heal();
    let healed = group.world.now_ns();
    let proposed = group.oracle.borrow().next;
    let is_new = |oracle: &Oracle| {
        let last = oracle.acknowledged.values().next_back().and_then(|log_id| oracle.proposed.get(log_id));
        last.is_some_and(|number| *number >= proposed)
    };
    while !is_new(&group.oracle.borrow()) {
        if group.world.now_ns() - healed > 2_000_000_000 {
            return Err("nothing new is committed within 2 s after healing".to_owned());
        }
        run_for(group, 5 * MS)?;
    }
    let healed_ns = group.world.now_ns() - healed;
    // Eventually every replica has every acknowledged entry.
    let acknowledged = group.oracle.borrow().acknowledged.clone();
    let last = *acknowledged.keys().next_back().expect("a new entry was acknowledged");
    for _ in 0..1_000 {
        if group.replicas.iter().all(|replica| replica.borrow().last() >= last) {
            break;
        }
        run_for(group, 5 * MS)?;
    }
    for (at, replica) in group.replicas.iter().enumerate() {
        let applied = BTreeSet::from_iter(replica.borrow().applied.iter().copied());
        if let Some(missing) = acknowledged.values().find(|log_id| !applied.contains(log_id)) {
            return Err(format!("at the end, replica {at} lacks {missing}, which was acknowledged"));
        }
    }
    let oracle = group.oracle.borrow();
    Ok(RunStats {
        acknowledged: oracle.acknowledged.len(),
        leaders: oracle.leaders.len(),
        overwritten: oracle.overwritten.len(),
        reads: oracle.reads,
        healed_ns,
        trace_hash: group.world.trace_hash(),
    })
}

#[test]
fn committed_entries_survive_all_faults_with_raft() {
    check_seeds(Algorithm::Raft);
}

#[test]
fn committed_entries_survive_all_faults_with_paxos() {
    check_seeds(Algorithm::Paxos);
}

#[test]
fn a_seed_replays_exactly() {
    for algorithm in Algorithm::ALL {
        let traces = || for_each_seed(0..2, |seed| run(algorithm, seed).map(|stats| stats.trace_hash));
        assert_eq!(traces(), traces(), "{algorithm}");
    }
}

fn check_seeds(algorithm: Algorithm) {
    let stats = for_each_seed(0..24, |seed| run(algorithm, seed));
    let sum = |of: fn(&RunStats) -> u64| stats.values().map(of).sum::<u64>();
    let (acknowledged, leaders, overwritten) =
        (sum(|s| s.acknowledged as u64), sum(|s| s.leaders as u64), sum(|s| s.overwritten as u64));
    println!(
        "{} seeds: {acknowledged} entries acknowledged, {leaders} leaders, {overwritten} terms with overwritten entries, {} reads, healed after {} ms at most",
        stats.len(),
        sum(|s| s.reads),
        stats.values().map(|s| s.healed_ns / 1_000_000).max().unwrap_or(0),
    );
    assert!(acknowledged > 0 && leaders > stats.len() as u64 && overwritten > 0);
}

/// How the leader's node fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    Crash,
    FailedDisk,
}

/// Returns the time until the next leader commits an entry.
fn measure_failover(seed: u64, failure: Failure) -> Result<u64, String> {
    let group = start_cluster(
        algorithm_of(seed),
        seed,
        Link { late_one_in: 0, lost: 0, duplicated: 0, delay_ns: (50_000, 200_000), ..Link::RELIABLE },
    );
    group.transfers_leadership.set(false);
    let ran = (|| {
        run_for(&group, 1_500 * MS + MS * group.random_between(0, 60) as u32)?;
        let leader =
            (0..REPLICAS).find(|at| group.replicas[*at].borrow().leader_term.is_some()).ok_or("there is no leader")?;
        let (died, term) = (group.world.now_ns(), group.replicas[leader].borrow().leader_term);
        let node = NodeId(leader as u16);
        match failure {
            Failure::Crash => group.world.crash(node, CrashKind::Machine),
            Failure::FailedDisk => {
                group.world.machine(node).add_fault(FaultRule::new("*", Fault::SyncError, Trigger::From(0)))
            }
        }
        let is_expected =
            |error: &str| failure == Failure::FailedDisk && error.starts_with(&format!("replica {leader} failed"));
        while group.oracle.borrow().acknowledged.values().next_back().map(|log_id| log_id.term) <= term {
            if group.world.now_ns() - died > 5_000_000_000 {
                return Err("no failover within 5 s".to_owned());
            }
            run_for(&group, MS).or_else(|error| if is_expected(&error) { Ok(()) } else { Err(error) })?;
        }
        let acknowledged_at = group.oracle.borrow().acknowledged_at;
        Ok(acknowledged_at - died)
    })();
    group.world.power_off();
    ran
}

#[test]
fn a_dead_leader_is_replaced_within_a_second() {
    let dies = |seed| measure_failover(seed, Failure::Crash);
    let mut times: Vec<u64> = for_each_seed(0..50, dies).into_values().map(|ns| ns / 1_000_000).collect();
    times.sort_unstable();
    let (p50, p99) = (times[times.len() / 2], times[times.len() * 99 / 100]);
    println!("{} failovers: {p50} ms (p50), {p99} ms (p99)", times.len());
    assert!(p50 <= 600 && p99 <= 1_000, "{times:?}");
}

#[test]
fn a_leader_whose_disk_fails_transfers_leadership_before_any_election_timeout() {
    let times = for_each_seed(0..8, |seed| measure_failover(seed, Failure::FailedDisk));
    let soon = times.values().filter(|ns| **ns < options().failover.as_nanos() as u64 / 4).count();
    // The other nodes' disks are occasionally slow.
    assert!(soon >= times.len() * 3 / 4, "{times:?}");
}
