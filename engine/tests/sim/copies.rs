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
use corering_engine::raft::{CopyId, Founding, Group, Index, Member, Node, NodeOptions, Place, Status, Term};
use corering_engine::replication::{Copy, Taken, found};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Clock, Executor, Host};
use corering_engine::{Client, Error, Keyspace, Options, ScanRange};
use corering_simulator::{CrashKind, Link, Phase, Rng, Sim, Stop, World};
use parking_lot::Mutex;

use crate::support::clocks::Clocks;
use crate::support::for_each_seed;
use crate::support::group::{Alone, Board, NODES, SetGroup};
use crate::support::users::{Known, check, read_lists, serve};

const MS: Duration = Duration::from_millis(1);
/// The approximate number of crash points that a node passes in a run.
const POINTS: u64 = 600;

fn text(e: impl std::fmt::Display) -> String {
    e.to_string()
}

/// How leaders are chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaders {
    Set,
    Elected,
}

/// The statistics of a run.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    take_overs: u64,
    answered: u64,
    lost: u64,
    answered_alone: u64,
    caught_up: u64,
}

struct Copies {
    world: World,
    seed: u64,
    leaders: Leaders,
    board: Arc<Mutex<Board>>,
    /// The Raft group handle of each node's current process.
    groups: RefCell<[Option<Arc<dyn Group>>; NODES]>,
    known: Rc<Known>,
    /// The first violation that was found.
    wrong: Rc<RefCell<Option<String>>>,
    take_overs: Rc<Cell<u64>>,
    /// Present in runs that set the nodes' wall clocks back.
    clocks: Option<Rc<Clocks>>,
    /// Node, term and clock of the engine that serves in the latest term.
    serving: Serving,
}

/// One process of a node.
struct Process {
    sim: Sim,
    at: usize,
    options: Options,
    group: Arc<dyn Group>,
    executor: Rc<dyn Executor>,
    known: Rc<Known>,
    take_overs: Rc<Cell<u64>>,
    clocks: Option<Rc<Clocks>>,
    serving: Serving,
}

type Serving = Rc<RefCell<Option<(usize, Term, Arc<dyn Clock>)>>>;

/// Replicas have different numbers of shards, and small memtables, so that tables are involved.
fn options(seed: u64, at: usize) -> Options {
    let shards = 1 + ((seed + at as u64) % 3) as u16;
    let memtable_bytes = if seed.is_multiple_of(3) { 256 << 10 } else { 12 << 10 };
    Options { shards: Some(shards), segment_bytes: 64 << 10, memtable_bytes, ..Options::default() }
}

async fn open(host: &Arc<dyn Host>, options: Options, group: Arc<dyn Group>) -> Result<Copy, String> {
    match Copy::open(Arc::clone(host), options.clone(), Arc::clone(&group)).await {
        Err(Error::InvalidArgument { .. }) => {
            found(host, options.clone()).await.map_err(text)?;
            Copy::open(Arc::clone(host), options, group).await.map_err(text)
        }
        opened => opened.map_err(text),
    }
}

impl Process {
    async fn live(self) -> Result<(), String> {
        let host = self.sim.host();
        let mut copy = open(&host, self.options.clone(), Arc::clone(&self.group)).await?;
        loop {
            let term = copy.follow().await.map_err(text)?;
            copy = match copy.lead(term, Rc::clone(&self.executor)).await.map_err(text)? {
                Taken::Follows(copy) => *copy,
                Taken::Leads(engine, lead) => {
                    let client = engine.client();
                    if client.let_in().await.is_ok() {
                        let leads = || self.group.may_answer(term);
                        check(&client, &self.known, leads).map_err(|e| format!("node {} as leader: {e}", self.at))?;
                    }
                    self.take_overs.set(self.take_overs.get() + 1);
                    if self.serving.borrow().as_ref().is_none_or(|(_, latest, _)| *latest < term) {
                        self.serving.replace(Some((self.at, term, Arc::clone(client.clock()))));
                    }
                    serve(&self.sim, &engine, &self.known);
                    let ended = async { lead.ended().await.map_err(text) };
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

impl Copies {
    fn sim(&self, at: usize) -> Sim {
        self.world.machine(NodeId(at as u16))
    }

    /// Opens a node's Raft group for its new process.
    fn join(&self, at: usize) -> Arc<dyn Group> {
        let sim = self.sim(at);
        let (host, executor, peers) = (sim.host(), sim.executor("group"), self.world.peers(NodeId(at as u16)));
        let group: Arc<dyn Group> = match self.leaders {
            Leaders::Set => SetGroup::open(&host, at, peers, Arc::clone(&self.board), executor),
            Leaders::Elected => {
                let member =
                    |at: u64| Member { id: CopyId(1 + at), node: NodeId(at as u16), votes: true, about: Arc::new([]) };
                let members = (0..NODES as u64).map(member).collect();
                let founding = Founding { cluster: 7, id: CopyId(1 + at as u64), members, filled: Place::default() };
                // After a restart this is rejected, as it must be.
                let _ = founding.create(&host.fs());
                let options = NodeOptions {
                    failover: 100 * MS,
                    leases: self.seed % 4 != 3,
                    segment_bytes: 256 << 10,
                    history_bytes: if self.seed.is_multiple_of(3) { 1 << 20 } else { 0 },
                    ..NodeOptions::default()
                };
                let node = Arc::new(Node::open(&host, Arc::clone(&peers), &executor, options).unwrap());
                let receiver = Arc::clone(&node);
                drop(sim.spawn("receiver", async move {
                    loop {
                        receiver.arrived(&peers.receive().await).unwrap();
                    }
                }));
                node
            }
        };
        self.groups.borrow_mut()[at] = Some(Arc::clone(&group));
        group
    }

    /// Whether all replicas have all entries, and know that they are committed.
    fn are_together(&self) -> bool {
        let ends = |group: &Option<Arc<dyn Group>>| {
            let status = group.as_ref()?.status();
            let end = status.log.1;
            (end == status.durable && end == status.agreed).then_some(end)
        };
        let all: Vec<Option<Index>> = self.groups.borrow().iter().map(ends).collect();
        self.known.is_still() && all[0].is_some() && all.iter().all(|end| *end == all[0])
    }

    fn begin(&self, at: usize) {
        let sim = self.sim(at);
        let (group, executor) = (self.join(at), sim.executor("copy"));
        let process = Process {
            sim: sim.clone(),
            at,
            options: options(self.seed, at),
            group,
            executor,
            known: Rc::clone(&self.known),
            take_overs: Rc::clone(&self.take_overs),
            clocks: self.clocks.clone(),
            serving: Rc::clone(&self.serving),
        };
        let wrong = Rc::clone(&self.wrong);
        drop(sim.spawn("process", async move {
            if let Err(error) = process.live().await {
                wrong.borrow_mut().get_or_insert(error);
            }
        }));
    }

    fn crash(&self, at: usize, kind: CrashKind) {
        self.board.lock().dies(at);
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
                        self.sim(at).crash_nowhere();
                        self.begin(at);
                    }
                    _ => return Err(text(stop)),
                },
            }
            if let Some(wrong) = self.wrong.borrow().clone() {
                return Err(wrong);
            }
        }
        Ok(())
    }

    /// The first node that considers itself the leader.
    fn leader(&self) -> Option<(NodeId, Arc<dyn Group>)> {
        let groups = self.groups.borrow();
        let mut living = (0..).map(NodeId).zip(groups.iter()).filter_map(|(node, group)| Some((node, group.clone()?)));
        living.find(|(_, group)| group.status().leader == Some(group.status().id))
    }

    /// Injects a fault, or heals the network.
    fn disturb(&self, rng: &mut Rng) {
        let (at, other) = (rng.index(NODES), rng.index(NODES));
        // Long enough for the others to elect a new leader.
        let longest = if self.leaders == Leaders::Elected { 300 } else { 60 };
        let (node, time) = (NodeId(at as u16), MS * rng.between(1, longest) as u32);
        match rng.below(12) {
            0 | 1 => self.world.cut(node, NodeId(other as u16)),
            2 => self.world.pause(node, time),
            3 => self.world.sleep(node, time),
            4 => self.world.drift(node, if rng.coin() { 50_000 } else { -50_000 }),
            5 | 6 => {
                self.crash(at, if rng.coin() { CrashKind::Process } else { CrashKind::Machine });
                self.begin(at);
            }
            7 if self.leaders == Leaders::Set => drop(self.board.lock().elect(true)),
            7 => {
                if let Some((_, leader)) = self.leader() {
                    let _ = leader.hand_over(leader.status().term, None);
                }
            }
            _ => self.world.heal(),
        }
    }

    /// Runs until a leader serves.
    fn until_served(&self, kind: CrashKind) -> Result<(), String> {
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
    fn cut_leader_off(&self, kind: CrashKind, each: impl Fn(usize)) -> Result<(), String> {
        let Some((leader, _)) = self.leader() else { return Ok(()) };
        self.world.isolate(leader);
        (0..NODES).filter(|at| *at != usize::from(leader.0)).for_each(&each);
        self.run_for(200 * MS, kind)?;
        each(leader.0.into());
        self.world.heal();
        Ok(())
    }

    /// Runs until all replicas have converged, and a little longer.
    fn come_together(&self, kind: CrashKind) -> Result<(), String> {
        let mut were_together = false;
        for _ in 0..600 {
            self.run_for(15 * MS, kind)?;
            if std::mem::replace(&mut were_together, self.are_together()) && were_together {
                return Ok(());
            }
        }
        Err(format!("the replicas do not converge: {:?}", self.statuses()))
    }

    fn statuses(&self) -> Vec<Status> {
        self.groups.borrow().iter().flatten().map(|group| group.status()).collect()
    }

    /// The contents of a replica after a crash.
    fn contents(&self, at: usize) -> Result<Contents, String> {
        self.crash(at, CrashKind::Machine);
        let sim = self.sim(at);
        let (host, executor) = (sim.host(), sim.executor("copy"));
        let alone = Alone::new(self.join(at));
        let (group, options, known) = (Arc::clone(&alone), options(self.seed, at), Rc::clone(&self.known));
        let found = sim.spawn("reader", async move {
            let mut copy = open(&host, options, group).await?;
            let term = copy.follow().await.map_err(text)?;
            let Taken::Leads(engine, _) = copy.lead(term, executor).await.map_err(text)? else {
                return Err("the standalone replica did not become leader".to_owned());
            };
            check(&engine.client(), &known, || true)?;
            let contents = read_all(&engine.client())?;
            engine.close_async().await.map_err(text)?;
            Ok(contents)
        });
        // A new leader may have to be elected, which then announces the commit index.
        self.come_together(CrashKind::Machine)?;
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
    run_with(seed, Leaders::Set, None, many_troubles)
}

pub fn run_elected(seed: u64) -> Result<Totals, String> {
    run_with(seed, Leaders::Elected, None, many_troubles)
}

pub fn run_with_many_failovers(seed: u64) -> Result<Totals, String> {
    run_with(seed, Leaders::Elected, None, many_failovers)
}

fn run_briefly(seed: u64) -> Result<Totals, String> {
    run_with(seed, Leaders::Elected, None, one_loss)
}

/// Leaders are often isolated, and all wall clocks are then set back.
pub fn run_with_wrong_clocks(seed: u64) -> Result<Totals, String> {
    let clocks = Rc::<Clocks>::default();
    let totals = run_with(seed, Leaders::Elected, Some(Rc::clone(&clocks)), many_troubles)?;
    clocks.check_numbers().map(|()| totals)
}

fn three(seed: u64, leaders: Leaders, clocks: Option<Rc<Clocks>>) -> Copies {
    let world = World::with(seed, Link { lost: 50_000, twice: 50_000, ..Link::of_seed(seed) });
    for _ in 0..NODES {
        world.add_machine();
    }
    Copies {
        world,
        seed,
        leaders,
        board: Arc::default(),
        groups: RefCell::default(),
        known: Rc::default(),
        wrong: Rc::default(),
        take_overs: Rc::default(),
        clocks,
        serving: Rc::default(),
    }
}

/// One node after another has a clock that is off by an hour, also while it leads or during a
/// failover. Returns how often such a node served.
pub fn run_with_one_wrong_clock(seed: u64) -> Result<u64, String> {
    const HOUR_MS: i64 = 3_600_000;
    let (copies, mut rng) = (three(seed, Leaders::Elected, None), Rng::stream(seed, "disturbances"));
    let (kind, mut served) = (CrashKind::Process, 0);
    let mut jump = (rng.index(NODES), HOUR_MS);
    copies.sim(jump.0).jump_wall_ms(jump.1);
    (0..NODES).for_each(|at| copies.begin(at));
    for _ in 0..6 {
        for _ in 0..12 {
            copies.run_for(25 * MS, kind)?;
            let Some((at, _, clock)) = copies.serving.borrow().clone() else { continue };
            let (shown, right) = (clock.wall_ms(), copies.sim((jump.0 + 1) % NODES).host().clock().wall_ms());
            if shown.abs_diff(right) > 1_000 {
                return Err(format!("node {at} serves with the time {shown}, but the correct time is {right}"));
            }
            served += u64::from(at == jump.0);
        }
        copies.sim(jump.0).jump_wall_ms(-jump.1);
        copies.run_for(50 * MS, kind)?;
        jump = (rng.index(NODES), if rng.coin() { HOUR_MS } else { -HOUR_MS });
        copies.sim(jump.0).jump_wall_ms(jump.1);
        match copies.leader() {
            Some((leader, _)) if rng.coin() => {
                copies.crash(leader.0.into(), kind);
                copies.begin(leader.0.into());
            }
            _ if rng.coin() => copies.cut_leader_off(kind, drop)?,
            _ => {}
        }
    }
    copies.world.power_off();
    Ok(served)
}

/// The faults that three replicas undergo from their start. The network is healed at the end.
type Course = fn(&Copies, &mut Rng, CrashKind) -> Result<(), String>;

fn many_troubles(copies: &Copies, rng: &mut Rng, kind: CrashKind) -> Result<(), String> {
    // A failover between slightly different clocks also sets the time back.
    let mut set_backs_left = SET_BACKS_MAX - 2;
    for _ in 0..16 {
        copies.run_for(MS * rng.between(5, 60) as u32, kind)?;
        if copies.clocks.is_some() && set_backs_left > 0 && rng.one_in(4) {
            set_backs_left -= 1;
            let back_ms = -(rng.between(2_000, 60_000) as i64);
            copies.cut_leader_off(kind, |at| copies.sim(at).jump_wall_ms(back_ms))?;
        } else {
            copies.disturb(rng);
        }
    }
    copies.world.heal();
    copies.run_for(500 * MS, kind)
}

/// One leader after another is isolated while its clients write. It is paused during the election,
/// and continues to serve when it resumes.
fn many_failovers(copies: &Copies, rng: &mut Rng, kind: CrashKind) -> Result<(), String> {
    for _ in 0..12 {
        copies.until_served(kind)?;
        copies.run_for(MS * rng.between(2, 10) as u32, kind)?;
        let Some((leader, _)) = copies.leader() else { continue };
        copies.world.isolate(leader);
        copies.run_for(MS * rng.between(0, 5) as u32, kind)?;
        copies.world.pause(leader, 150 * MS);
        copies.run_for(155 * MS, kind)?;
        copies.world.heal();
    }
    copies.until_served(kind)
}

/// The leader is killed, paused or isolated while its clients write. Other faults occur before that
/// and during the election.
fn one_loss(copies: &Copies, rng: &mut Rng, kind: CrashKind) -> Result<(), String> {
    copies.until_served(kind)?;
    copies.run_for(MS * rng.between(1, 20) as u32, kind)?;
    if rng.coin() {
        copies.disturb(rng);
        copies.run_for(MS * rng.between(1, 5) as u32, kind)?;
    }
    let before = copies.take_overs.get();
    if let Some((leader, _)) = copies.leader() {
        match rng.below(3) {
            0 => {
                copies.crash(leader.0.into(), kind);
                copies.begin(leader.0.into());
            }
            1 => copies.world.pause(leader, MS * rng.between(100, 130) as u32),
            _ => copies.world.isolate(leader),
        }
    }
    copies.run_for(MS * rng.between(50, 100) as u32, kind)?;
    if rng.coin() {
        copies.disturb(rng);
    }
    copies.run_for(MS * rng.between(1, 20) as u32, kind)?;
    copies.world.heal();
    copies.until_served(kind)?;
    copies.run_for(MS * if copies.take_overs.get() > before { 5 } else { 1 }, kind)
}

fn run_with(seed: u64, leaders: Leaders, clocks: Option<Rc<Clocks>>, course: Course) -> Result<Totals, String> {
    let (copies, mut rng) = (three(seed, leaders, clocks), Rng::stream(seed, "disturbances"));
    let world = copies.world.clone();
    (0..NODES).for_each(|at| copies.begin(at));
    // One node crashes at one of its writes or syncs, whatever it is doing then.
    let phase = if rng.coin() { Phase::Before } else { Phase::After };
    copies.sim(rng.index(NODES)).crash_at(rng.below(POINTS), phase);
    let kind = if rng.coin() { CrashKind::Process } else { CrashKind::Machine };
    course(&copies, &mut rng, kind)?;
    copies.known.over.set(true);
    copies.come_together(kind)?;
    (0..NODES).for_each(|at| copies.sim(at).crash_nowhere());
    let mut all: Vec<Contents> = (0..NODES).map(|at| copies.contents(at)).collect::<Result<_, _>>()?;
    if copies.clocks.is_some() {
        // Each replica was read by its own clock.
        let expires = |key: &[u8]| key.starts_with(b"passing:") || key.starts_with(b"lasting:");
        all.iter_mut().for_each(|(values, _)| values.retain(|key, _| !expires(key)));
    }
    let (lost, answered) = (world.carried().lost, copies.known.answered.get());
    // The first election is not a failover.
    let take_overs = copies.take_overs.get().saturating_sub(1);
    world.power_off();
    check_equal(&all)?;
    let (answered_alone, caught_up) = (copies.known.answered_alone.get(), copies.known.caught_up.get());
    Ok(Totals { take_overs, answered, lost, answered_alone, caught_up })
}

#[test]
fn what_was_answered_outlives_every_leader_and_all_copies_are_equal() {
    outlives(run);
}

#[test]
fn what_was_answered_outlives_every_leader_that_the_copies_elect() {
    assert!(outlives(run_elected).values().any(|totals| totals.caught_up > 0), "no watch continues across a failover");
}

#[test]
fn what_was_answered_outlives_the_loss_of_one_leader() {
    outlives(run_briefly);
}

#[test]
fn numbers_and_expiries_hold_whatever_the_clocks_say() {
    let totals = for_each_seed(0..8, run_with_wrong_clocks);
    assert!(totals.values().map(|totals| totals.take_overs).sum::<u64>() > totals.len() as u64);
}

#[test]
fn what_was_answered_outlives_a_series_of_partitioned_leaders() {
    let totals = for_each_seed(0..8, run_with_many_failovers);
    assert!(totals.values().map(|totals| totals.take_overs).sum::<u64>() > 4 * totals.len() as u64);
}

#[test]
fn one_wrong_clock_has_no_effect() {
    assert!(for_each_seed(0..4, run_with_one_wrong_clock).values().sum::<u64>() > 0);
}

fn outlives(run: fn(u64) -> Result<Totals, String>) -> BTreeMap<u64, Totals> {
    let totals = for_each_seed(0..16, run);
    let sum = |of: fn(&Totals) -> u64| totals.values().map(of).sum::<u64>();
    let (take_overs, answered, lost) = (sum(|t| t.take_overs), sum(|t| t.answered), sum(|t| t.lost));
    println!("{} seeds: {take_overs} failovers, {answered} acknowledgements, {lost} frames lost", totals.len());
    assert!(take_overs > totals.len() as u64 / 2 && answered > 0 && lost > 0 && sum(|t| t.answered_alone) > 0);
    totals
}
