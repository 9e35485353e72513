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
use std::sync::Arc;
use std::time::Duration;

use corering_engine::layout::is_old_segment;
use corering_engine::raft::{CopyId, Founding, Group, Member, Members, Node, NodeOptions, Place, Status};
use corering_engine::replication::{
    Copy, Monitor, Taken, Transfer, fit_to_disk, found, give, has_copy, receive_snapshot,
};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host};
use corering_engine::{Client, Engine, Error, Keyspace, Options, WriteOptions};
use corering_simulator::{CrashKind, Link, Phase, Rng, Sim, Stop, World};

use crate::copies::{Contents, check_equal, read_all};
use crate::support::for_each_seed;
use crate::support::group::Alone;
use crate::support::line::{Line, connect};
use crate::support::users::{Known, check, serve};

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
    pub filled: u64,
    broken_off: u64,
    pub left_behind: u64,
    /// Membership changes, as observed at leaders.
    changes: u64,
    pub take_overs: u64,
    answered: u64,
}

pub struct Shared {
    pub world: World,
    seed: u64,
    /// The Raft node of each node's current process.
    pub nodes: RefCell<[Option<Arc<Node>>; NODES]>,
    /// Pending snapshot connections to each node.
    calls: [RefCell<VecDeque<Line>>; NODES],
    /// The node has lost its data.
    pub is_wiped: [Cell<bool>; NODES],
    is_founded: Cell<bool>,
    ids: Cell<u64>,
    pub known: Rc<Known>,
    /// A client of the engine that started to serve last.
    pub client: RefCell<Option<Client>>,
    pub totals: Cell<Totals>,
    /// The membership last observed at a leader.
    members: RefCell<Members>,
    /// The last error of a snapshot transfer, at the receiver and at the leader.
    pub broke_off: [RefCell<String>; 2],
    /// The transfer of the node that last started to receive a snapshot.
    pub transfer: RefCell<Rc<Transfer>>,
    wrong: RefCell<Option<String>>,
}

impl Shared {
    fn count(&self, add: impl FnOnce(&mut Totals)) {
        let mut totals = self.totals.get();
        add(&mut totals);
        self.totals.set(totals);
    }

    /// The node and status of the newest leader.
    pub fn leader(&self) -> Option<(usize, Status)> {
        let nodes = self.nodes.borrow();
        let all = nodes.iter().enumerate().filter_map(|(at, node)| Some((at, node.as_ref()?.status())));
        all.filter(|(_, status)| status.leader == Some(status.id)).max_by_key(|(_, status)| status.term)
    }

    fn new_member(&self, at: usize) -> Member {
        self.ids.set(self.ids.get() + 1);
        Member { id: CopyId(self.ids.get()), node: node(at), votes: false, about: [].into() }
    }

    pub fn do_all_vote(&self) -> bool {
        self.leader().is_some_and(|(_, status)| status.members.iter().filter(|member| member.votes).count() == NODES)
    }

    /// Whether all three are voters and have all entries.
    pub fn is_whole(&self) -> bool {
        let Some((_, status)) = self.leader() else { return false };
        let votes = |id| status.members.iter().any(|member| member.id == id && member.votes);
        let has_all = |node: &Option<Arc<Node>>| {
            let own = node.as_ref().map(|node| node.status());
            own.is_some_and(|own| votes(own.id) && own.durable == status.log.1 && own.agreed == status.log.1)
        };
        status.members.len() == NODES && self.nodes.borrow().iter().all(has_all)
    }
}

/// One process of a node.
struct Process {
    shared: Rc<Shared>,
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
    async fn live(self) -> Result<(), String> {
        let shared = &self.shared;
        if !has_copy(&self.host).map_err(text)? || shared.is_wiped[self.at].take() {
            if self.at == 0 && !shared.is_founded.get() { self.found().await? } else { self.get_filled().await? }
        }
        shared.is_founded.set(true);
        loop {
            let (node, monitor) = self.open_node()?;
            monitor.start(&self.executor);
            if let Err(error) = self.take_part(&node, &monitor).await
                && !monitor.await_refill(&error, &*self.executor).await
            {
                return Err(text(error));
            }
            shared.count(|totals| totals.left_behind += 1);
            shared.nodes.borrow_mut()[self.at] = None;
            node.end().await;
            drop((node, monitor));
            self.get_filled().await?;
        }
    }

    async fn found(&self) -> Result<(), String> {
        // This fails if the directory was already a replica when the node crashed.
        let _ = found(&self.host, options(self.shared.seed)).await;
        let me = Member { votes: true, ..self.shared.new_member(self.at) };
        let founding = Founding { cluster: CLUSTER, id: me.id, members: vec![me], filled: Place::default() };
        founding.create(&self.host.fs()).map_err(text)
    }

    /// Requests a snapshot from the current leader until a transfer succeeds.
    async fn get_filled(&self) -> Result<(), String> {
        let (shared, transfer) = (&self.shared, Rc::<Transfer>::default());
        shared.transfer.replace(Rc::clone(&transfer));
        loop {
            if let Some((leader, _)) = shared.leader().filter(|(leader, _)| *leader != self.at) {
                let [mut mine, other] = connect(&shared.world, [node(self.at), node(leader)]);
                shared.calls[leader].borrow_mut().push_back(other);
                match receive_snapshot(&self.host, &self.executor, shared.new_member(self.at), &mut mine, &transfer)
                    .await
                {
                    Ok(filled) => {
                        shared.count(|totals| totals.filled += 1);
                        return filled.join(CLUSTER).map_err(text);
                    }
                    Err(error) => {
                        shared.count(|totals| totals.broken_off += 1);
                        shared.broke_off[0].replace(text(error));
                    }
                }
            }
            self.executor.sleep(5 * MS).await;
        }
    }

    fn open_node(&self) -> Result<(Arc<Node>, Arc<Monitor>), String> {
        let (peers, executor) = (self.shared.world.peers(node(self.at)), self.sim.executor("group"));
        let kept_bytes = if self.shared.seed.is_multiple_of(2) { 256 << 10 } else { 64 << 20 };
        let filed_bytes = [0, 1 << 20, 4 << 30][(self.shared.seed / 2 % 3) as usize];
        let options = NodeOptions {
            failover: 100 * MS,
            segment_bytes: 64 << 10,
            kept_bytes,
            filed_bytes,
            ..NodeOptions::default()
        };
        let options = fit_to_disk(options, &*self.host.fs());
        let opened = Arc::new(Node::open(&self.host, Arc::clone(&peers), &executor, options).map_err(text)?);
        let monitor = Monitor::new(&self.host, Arc::clone(&opened) as _, Arc::clone(&peers), options);
        let (receiver, reports) = (Arc::downgrade(&opened), Arc::downgrade(&monitor));
        drop(self.sim.spawn("receiver", async move {
            loop {
                let arrived = peers.receive().await;
                let Some(node) = receiver.upgrade() else { return };
                if !reports.upgrade().is_some_and(|monitor| monitor.arrived(&arrived)) {
                    // Some frames are addressed to this node's previous replica.
                    let _ = node.arrived(&arrived);
                }
            }
        }));
        self.shared.nodes.borrow_mut()[self.at] = Some(Arc::clone(&opened));
        Ok((opened, monitor))
    }

    /// Follows and leads until this replica needs a snapshot.
    async fn take_part(&self, node: &Arc<Node>, monitor: &Arc<Monitor>) -> Result<(), Error> {
        let group: Arc<dyn Group> = Arc::clone(node) as Arc<dyn Group>;
        let open = async || {
            let copy = Copy::open(Arc::clone(&self.host), options(self.shared.seed), Arc::clone(&group)).await?;
            Ok::<_, Error>(copy.monitored(Arc::clone(monitor)))
        };
        let mut copy = open().await?;
        loop {
            let term = match copy.follow().await {
                Ok(term) => term,
                Err(error) => {
                    let is_left_behind = copy.is_left_behind();
                    copy.leave().await;
                    return if is_left_behind { Ok(()) } else { Err(error) };
                }
            };
            copy = match copy.lead(term, Rc::clone(&self.executor)).await? {
                Taken::Follows(copy) => *copy,
                Taken::Leads(engine, lead) => {
                    let known = &self.shared.known;
                    let client = engine.client();
                    if client.let_in().await.is_ok() {
                        let checked = check(&client, known, || group.may_answer(term));
                        checked.map_err(|e| Error::invalid(format!("node {} as leader: {e}", self.at)))?;
                    }
                    self.shared.count(|totals| totals.take_overs += 1);
                    self.shared.client.replace(Some(client));
                    serve(&self.sim, &engine, known);
                    let desk = self.give_to_all(&engine, &group);
                    futures_lite::future::or(lead.ended(), desk).await?;
                    // The error only reports that its shards were stopped.
                    let _ = engine.close_async().await;
                    open().await?
                }
            };
        }
    }

    /// Sends a snapshot to each node that requests one.
    async fn give_to_all(&self, engine: &Engine, group: &Arc<dyn Group>) -> Result<(), Error> {
        loop {
            let call = self.shared.calls[self.at].borrow_mut().pop_front();
            if let Some(mut line) = call {
                let (client, group, executor) = (engine.client(), Arc::clone(group), Rc::clone(&self.executor));
                let shared = Rc::clone(&self.shared);
                drop(self.sim.spawn("giver", async move {
                    if let Err(error) = give(&client, &group, &executor, &mut line).await {
                        shared.broke_off[1].replace(text(error));
                    }
                }));
            }
            self.executor.sleep(MS).await;
        }
    }
}

pub struct Group3 {
    pub shared: Rc<Shared>,
}

impl Group3 {
    pub fn begin(&self, at: usize) {
        let sim = self.shared.world.machine(node(at));
        let (host, executor) = (sim.host(), sim.executor("copy"));
        let process = Process { shared: Rc::clone(&self.shared), at, sim: sim.clone(), host, executor };
        let shared = Rc::clone(&self.shared);
        drop(sim.spawn("process", async move {
            if let Err(error) = process.live().await {
                shared.wrong.borrow_mut().get_or_insert(format!("node {at}: {error}"));
            }
        }));
    }

    pub fn crash(&self, at: usize, kind: CrashKind) {
        self.shared.nodes.borrow_mut()[at] = None;
        self.shared.calls[at].borrow_mut().clear();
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
                        world.machine(node).crash_nowhere();
                        self.begin(at);
                    }
                    _ => return Err(text(stop)),
                },
            }
            if let Some((leader, status)) = self.shared.leader() {
                // A node that is not the leader drops snapshot requests.
                (0..NODES).filter(|at| *at != leader).for_each(|at| self.shared.calls[at].borrow_mut().clear());
                let has_changed = self.shared.members.replace(status.members.clone()) != status.members;
                self.shared.count(|totals| totals.changes += u64::from(has_changed));
            }
            if let Some(wrong) = self.shared.wrong.borrow().clone() {
                return Err(wrong);
            }
        }
        Ok(())
    }

    /// Injects a fault, or heals the network.
    fn disturb(&self, rng: &mut Rng) {
        let (at, other) = (rng.index(NODES), rng.index(NODES));
        let world = &self.shared.world;
        match rng.below(12) {
            0 => world.cut(node(at), node(other)),
            1 => (0..NODES).filter(|other| *other != at).for_each(|other| world.cut(node(other), node(at))),
            2 => world.pause(node(at), MS * rng.between(1, 200) as u32),
            3 | 4 => {
                self.crash(at, if rng.coin() { CrashKind::Process } else { CrashKind::Machine });
                self.begin(at);
            }
            5 | 6 => {
                let machine = world.machine(node(at));
                let phase = if rng.coin() { Phase::Before } else { Phase::After };
                machine.crash_at(machine.crash_points() + rng.below(60), phase);
            }
            // The other nodes have all its data.
            7 | 8 if self.shared.is_whole() => {
                self.crash(at, CrashKind::Machine);
                self.shared.is_wiped[at].set(true);
                self.begin(at);
            }
            _ => world.heal(),
        }
    }

    /// Runs until the condition holds.
    pub fn wait_until(&self, what: &str, is_so: impl Fn(&Shared) -> bool) -> Result<(), String> {
        for _ in 0..400 {
            if is_so(&self.shared) {
                return Ok(());
            }
            self.run_for(25 * MS)?;
        }
        let nodes = self.shared.nodes.borrow();
        let status: Vec<Option<Status>> = nodes.iter().map(|node| Some(node.as_ref()?.status())).collect();
        let broke_off = self.shared.broke_off.each_ref().map(RefCell::take);
        Err(format!("{what}, after 10 s: {broke_off:?}, {status:?}"))
    }

    /// The contents of a replica after a crash.
    fn contents(&self, at: usize) -> Result<Contents, String> {
        self.crash(at, CrashKind::Machine);
        let shared = Rc::clone(&self.shared);
        let sim = shared.world.machine(node(at));
        let (host, executor) = (sim.host(), sim.executor("copy"));
        let process = Process { shared: Rc::clone(&shared), at, sim: sim.clone(), host, executor };
        let alone = Alone::new(process.open_node()?.0 as Arc<dyn Group>);
        let group = Arc::clone(&alone);
        let found = sim.spawn("reader", async move {
            let mut copy = Copy::open(process.host, options(shared.seed), group).await.map_err(text)?;
            let term = copy.follow().await.map_err(text)?;
            let Taken::Leads(engine, _) = copy.lead(term, process.executor).await.map_err(text)? else {
                return Err("the standalone replica did not become leader".to_owned());
            };
            check(&engine.client(), &shared.known, || true)?;
            let contents = read_all(&engine.client())?;
            engine.close_async().await.map_err(text)?;
            Ok(contents)
        });
        self.wait_until("the replica does not rejoin", Shared::is_whole)?;
        alone.lead();
        self.shared.world.block_on(found).map_err(text)?.map_err(|e| format!("node {at} at the end: {e}"))
    }
}

pub fn run(seed: u64) -> Result<Totals, String> {
    run_with(seed, joined)
}

pub fn run_put_back(seed: u64) -> Result<Totals, String> {
    run_with(seed, put_back)
}

pub fn run_with(seed: u64, scenario: fn(&Group3, &mut Rng) -> Result<(), String>) -> Result<Totals, String> {
    let world = World::with(seed, Link { lost: 10_000, twice: 10_000, ..Link::of_seed(seed) });
    for _ in 0..NODES {
        world.add_machine();
    }
    let shared = Shared {
        world: world.clone(),
        seed,
        nodes: RefCell::default(),
        calls: Default::default(),
        is_wiped: Default::default(),
        is_founded: Cell::new(false),
        ids: Cell::new(0),
        known: Rc::default(),
        client: RefCell::default(),
        totals: Cell::default(),
        members: RefCell::default(),
        broke_off: Default::default(),
        transfer: RefCell::default(),
        wrong: RefCell::default(),
    };
    let group = Group3 { shared: Rc::new(shared) };
    let ran = scenario(&group, &mut Rng::stream(seed, "disturbances"));
    let totals = Totals { answered: group.shared.known.answered.get(), ..group.shared.totals.get() };
    world.power_off();
    ran.map(|()| totals)
}

fn joined(group: &Group3, rng: &mut Rng) -> Result<(), String> {
    group.begin(0);
    group.run_for(MS * rng.between(100, 600) as u32)?;
    [1, 2].into_iter().for_each(|at| group.begin(at));
    for _ in 0..14 {
        group.run_for(MS * rng.between(5, 200) as u32)?;
        group.disturb(rng);
    }
    let world = &group.shared.world;
    (0..NODES).for_each(|at| world.machine(node(at)).crash_nowhere());
    world.heal();
    group.wait_until("not all nodes are voters", Shared::do_all_vote)?;
    group.run_for(200 * MS)?;
    come_together(group)
}

/// A follower's disk is rolled back, as by restoring a file system snapshot.
fn put_back(group: &Group3, rng: &mut Rng) -> Result<(), String> {
    (0..NODES).for_each(|at| group.begin(at));
    group.wait_until("not all nodes are voters", Shared::do_all_vote)?;
    let (leader, before) = group.shared.leader().expect("a leader was just observed");
    let at = (leader + 1 + rng.index(NODES - 1)) % NODES;
    let machine = group.shared.world.machine(node(at));
    group.crash(at, CrashKind::Machine);
    let snapshot = machine.disk(|disk| disk.clone());
    group.begin(at);
    group.run_for(MS * rng.between(50, 200) as u32)?;
    group.shared.known.over.set(true);
    group.wait_until("the follower does not catch up", |shared| {
        shared.is_whole() && shared.leader().is_some_and(|(_, now)| now.agreed > before.log.1)
    })?;
    group.run_for(50 * MS)?;
    group.crash(at, CrashKind::Machine);
    machine.disk(|disk| *disk = snapshot);
    group.begin(at);
    come_together(group)
}

/// A follower is down while the others write far more than the in-memory log retains for it.
fn away(group: &Group3, rng: &mut Rng) -> Result<(), String> {
    (0..NODES).for_each(|at| group.begin(at));
    group.wait_until("not all nodes are voters", Shared::do_all_vote)?;
    let (leader, _) = group.shared.leader().expect("a leader was just observed");
    let at = (leader + 1 + rng.index(NODES - 1)) % NODES;
    let had = group.shared.nodes.borrow()[at].as_ref().expect("the node is a voter").status().log.1;
    group.crash(at, CrashKind::Machine);
    let is_gone = |shared: &Shared| shared.leader().is_some_and(|(_, now)| now.log.0.0 > had.0 + 600);
    group.wait_until("the in-memory log is not compacted", is_gone)?;
    group.begin(at);
    group.shared.known.over.set(true);
    group.wait_until("the follower does not catch up", Shared::is_whole)?;
    let has_old = |at| {
        let names = group.shared.world.machine(node(at)).host().fs().list(Path::new("entries")).unwrap();
        names.iter().any(|name| is_old_segment(name))
    };
    group.wait_until("segments are still retained although no replica needs them", |_| !(0..NODES).any(has_old))?;
    come_together(group)
}

#[test]
fn a_shard_that_gets_no_more_writes_does_not_hold_the_log() {
    let short = |group: &Group3, _: &mut Rng| {
        group.shared.known.over.set(true);
        (0..NODES).for_each(|at| group.begin(at));
        group.wait_until("not all nodes are voters", Shared::do_all_vote)?;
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
        let logs: Vec<_> = group.shared.nodes.borrow().iter().flatten().map(|node| node.status().log).collect();
        if logs.iter().all(|(first, last)| last.0 < first.0 + 200) { Ok(()) } else { Err(format!("logs: {logs:?}")) }
    };
    // Three shards.
    run_with(2, short).unwrap();
}

pub fn come_together(group: &Group3) -> Result<(), String> {
    group.shared.known.over.set(true);
    group.wait_until("the clients do not finish", |shared| shared.known.is_still())?;
    // Until their asynchronous writes are proposed, and their expiring values have expired.
    group.run_for(100 * MS)?;
    group.wait_until("the replicas do not converge", Shared::is_whole)?;
    let all: Vec<Contents> = (0..NODES).map(|at| group.contents(at)).collect::<Result<_, _>>()?;
    check_equal(&all)
}

#[test]
fn empty_machines_join_a_database_that_serves_and_lack_nothing() {
    let totals = for_each_seed(0..11, run);
    let sum = |of: fn(&Totals) -> u64| totals.values().map(of).sum::<u64>();
    println!(
        "{} seeds: {} snapshots, {} failed transfers, {} rebuilds, {} membership changes, {} failovers, {} acknowledgements",
        totals.len(),
        sum(|t| t.filled),
        sum(|t| t.broken_off),
        sum(|t| t.left_behind),
        sum(|t| t.changes),
        sum(|t| t.take_overs),
        sum(|t| t.answered),
    );
    assert!(sum(|t| t.filled) >= 2 * totals.len() as u64 && sum(|t| t.broken_off) > 0 && sum(|t| t.answered) > 0);
}

#[test]
fn a_copy_that_was_away_catches_up_from_files_or_else_is_filled_anew() {
    // These seeds retain no segments, few, and many.
    assert_eq!([0, 2, 4].map(|seed| run_with(seed, away).unwrap().left_behind), [1, 1, 0]);
}

#[test]
fn a_copy_whose_disk_was_put_back_is_filled_anew() {
    let totals = for_each_seed(0..3, run_put_back);
    assert!(totals.values().any(|totals| totals.left_behind > 0));
}
