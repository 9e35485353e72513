//! Simulation of Raft with three replicas. Nodes crash at any write, pause, suspend and drift. The
//! network partitions, drops, delays, duplicates and reorders frames. Each leader proposes numbered
//! entries.
//!
//! Checks that committed entries are never lost or reordered, and that no read under a lease misses
//! one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use corering_engine::raft::{
    CopyId, Event, Founding, Group, Index, Member, Members, Node, NodeOptions, Place, Refused, Term,
};
use corering_engine::runtime::peers::NodeId;
use corering_engine::runtime::{Executor, Host};
use corering_simulator::{
    CrashKind, Disk, Fault, FaultRule, Latency, Link, Phase, Rng, Sim, SimConfig, Stop, When, World, WorldStop,
};

use crate::consensus_faults::Setup;
use crate::support::for_each_seed;

pub const MS: Duration = Duration::from_millis(1);
pub const COPIES: usize = 3;
pub const CLUSTER: u64 = 0xc1;

pub fn id(at: usize) -> CopyId {
    CopyId(at as u64 + 1)
}

pub fn members() -> Members {
    let member = |at| Member { id: id(at), node: NodeId(at as u16), votes: true, about: [].into() };
    (0..COPIES).map(member).collect()
}

/// The oracle: what happened in the group, independent of any replica's view.
#[derive(Default)]
pub struct Truth {
    /// The winner of each term's election, and the replica that served in each term.
    pub led: BTreeMap<Term, usize>,
    leaders: BTreeMap<Term, usize>,
    proposed: BTreeMap<Place, u64>,
    /// By index, as first reported by any replica.
    agreed: BTreeMap<Index, Place>,
    /// The entries that were acknowledged to clients.
    pub answered: BTreeMap<Index, Place>,
    fell: Vec<(Term, Index)>,
    next: u64,
    reads: u64,
    /// When an entry was last acknowledged.
    answered_at: u64,
}

/// A replica's state machine: its memory, and tables that survive a crash.
#[derive(Default)]
struct Copy {
    applied: Vec<Place>,
    tables: usize,
    /// The commit index that it knows as leader.
    view: Index,
    leads: Option<Term>,
}

impl Copy {
    fn last(&self) -> Index {
        self.applied.last().map_or(Index::ZERO, |place| place.index)
    }
}

pub struct Group3 {
    pub world: World,
    pub truth: RefCell<Truth>,
    pub setups: [Rc<Setup>; COPIES],
    copies: [RefCell<Copy>; COPIES],
    rng: RefCell<Rng>,
    wrong: RefCell<Option<String>>,
    /// An error that a replica reported. It is expected, and ignored, after its node has crashed.
    complaints: [RefCell<Option<String>>; COPIES],
    /// Whether leaders occasionally transfer leadership.
    pub hands_over: Cell<bool>,
    /// No entries are proposed.
    pub is_quiet: Cell<bool>,
    /// Whether the next node that crashes stays down, and which one did.
    dead: Cell<Option<Option<usize>>>,
}

impl Group3 {
    fn wrong(&self, what: String) {
        self.wrong.borrow_mut().get_or_insert(what);
    }

    fn check(&self, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.wrong(what());
        }
    }

    pub fn others(&self, node: NodeId) -> [NodeId; 2] {
        [1, 2].map(|by| NodeId((node.0 + by) % COPIES as u16))
    }

    /// Drops all frames to that node.
    fn silence(&self, node: NodeId) {
        self.others(node).into_iter().for_each(|other| self.world.cut(other, node));
    }

    /// The newest leader. An older one may not know yet that it was deposed.
    pub fn leader(&self) -> Option<NodeId> {
        let newest = (0..COPIES).max_by_key(|at| self.copies[*at].borrow().leads)?;
        self.copies[newest].borrow().leads.map(|_| NodeId(newest as u16))
    }

    fn revive(self: &Rc<Self>) {
        (0..COPIES as u16).for_each(|at| self.world.machine(NodeId(at)).crash_nowhere());
        if let Some(Some(at)) = self.dead.take() {
            begin(self, at);
        }
    }

    fn draw(&self, low: u64, high: u64) -> u64 {
        self.rng.borrow_mut().between(low, high)
    }

    /// Checks an entry that a replica reports as committed against all earlier reports.
    fn note_agreed(&self, at: usize, place: Place) {
        let mut truth = self.truth.borrow_mut();
        let first = *truth.agreed.entry(place.index).or_insert(place);
        let has_fallen = truth.fell.iter().any(|(term, from)| *term == place.term && *from <= place.index);
        drop(truth);
        self.check(first == place, || format!("replica {at} has {place} where {first} was committed"));
        self.check(!has_fallen, || format!("replica {at}: {place} was reported as overwritten"));
    }

    fn on_entry(&self, at: usize, place: Place, bytes: &[u8]) {
        self.note_agreed(at, place);
        let number = u64::from_le_bytes(bytes[..8].try_into().expect("eight bytes"));
        let proposed = self.truth.borrow().proposed.get(&place).copied();
        self.check(proposed == Some(number), || format!("replica {at}: {place} holds {number}, not {proposed:?}"));
        let mut copy = self.copies[at].borrow_mut();
        let last = copy.last();
        self.check(place.index > last, || format!("replica {at} received {place} after {last}"));
        copy.applied.push(place);
    }

    fn on_leads(&self, at: usize, term: Term) {
        let mut truth = self.truth.borrow_mut();
        let leader = *truth.leaders.entry(term).or_insert(at);
        let mut copy = self.copies[at].borrow_mut();
        let has = |place: &Place| copy.applied.binary_search_by_key(&place.index, |place| place.index).is_ok();
        let missing = truth.answered.values().find(|place| place.term < term && !has(place)).copied();
        drop(truth);
        self.check(leader == at, || format!("replicas {leader} and {at} are both leader in term {term}"));
        self.check(missing.is_none(), || {
            format!("replica {at} is leader in term {term} without {missing:?}, which was acknowledged")
        });
        copy.view = copy.last();
        copy.leads = Some(term);
    }

    /// A leader acknowledges its clients.
    fn on_agreed(&self, at: usize, through: Index) {
        let mut copy = self.copies[at].borrow_mut();
        let (term, from) = (copy.leads.expect("it is the leader"), copy.view);
        copy.view = through;
        let mut truth = self.truth.borrow_mut();
        let range = Place { term, index: from.next() }..=Place { term, index: through };
        let places: Vec<Place> = truth.proposed.range(range).map(|(place, _)| *place).collect();
        truth.answered.extend(places.iter().map(|place| (place.index, *place)));
        if !places.is_empty() {
            truth.answered_at = self.world.now_ns();
        }
        drop(truth);
        places.into_iter().for_each(|place| self.note_agreed(at, place));
    }
}

pub fn options() -> NodeOptions {
    NodeOptions { segment_bytes: 64 << 10, ..NodeOptions::default() }
}

/// Runs a replica from one start to its crash.
async fn live(group: Rc<Group3>, at: usize, sim: Sim, host: Arc<dyn Host>) {
    let peers = group.world.peers(NodeId(at as u16));
    let setup = Rc::clone(&group.setups[at]);
    let executor = setup.slowed(sim.executor("consensus"));
    let founding = Founding { cluster: CLUSTER, id: id(at), members: members(), filled: Place::default() };
    // After a restart this is rejected, as it must be.
    let _ = founding.create(&host.fs());
    let node = match Node::open(&host, Arc::clone(&peers), &executor, setup.options()) {
        Ok(node) => Rc::new(node),
        Err(error) => {
            *group.complaints[at].borrow_mut() = Some(format!("replica {at} cannot be opened: {error}"));
            return;
        }
    };
    *setup.node.borrow_mut() = Rc::downgrade(&node);
    let (receiver, all) = (Rc::clone(&node), Rc::clone(&group));
    drop(sim.spawn("receiver", async move {
        loop {
            let arrived = peers.receive().await;
            let arrived = all.setups[usize::from(arrived.from.0)].as_sent(arrived);
            receiver.arrived(&arrived).expect("the frame is addressed to this replica");
        }
    }));
    drop(sim.spawn("watcher", watch(Rc::clone(&group), at, Rc::clone(&node), sim.executor("watcher"))));
    loop {
        let applied = group.copies[at].borrow().last();
        match node.next(applied).await {
            Event::Entry { place, bytes } => {
                group.on_entry(at, place, &bytes);
                if group.rng.borrow_mut().one_in(20) {
                    let mut copy = group.copies[at].borrow_mut();
                    copy.tables = copy.applied.len();
                    node.let_go(place.index);
                }
            }
            Event::Agreed { through } => group.on_agreed(at, through),
            Event::Leads { term } => {
                group.on_leads(at, term);
                drop(sim.spawn("writer", write(Rc::clone(&group), Rc::clone(&node), sim.executor("writer"), term)));
                // One reader uses read index checks, and blocks while no quorum replies. The other
                // relies on the lease.
                for asks in [true, false] {
                    let reader = read(Rc::clone(&group), at, Rc::clone(&node), sim.executor("reader"), term, asks);
                    drop(sim.spawn("reader", reader));
                }
            }
            Event::LeadsNoMore { term } => {
                let mut copy = group.copies[at].borrow_mut();
                group.check(copy.leads == Some(term), || format!("replica {at} was not leader in term {term}"));
                // State that was only in memory may not be committed.
                copy.leads = None;
                let tables = copy.tables;
                copy.applied.truncate(tables);
            }
            Event::Fell { term, from } => {
                let mut truth = group.truth.borrow_mut();
                let answered =
                    truth.answered.range(from..).find(|(_, place)| place.term == term).map(|(_, place)| *place);
                truth.fell.push((term, from));
                drop(truth);
                group.check(answered.is_none(), || format!("replica {at}: {answered:?} was acknowledged and then overwritten"));
            }
            Event::Follows { .. } | Event::Members { .. } => {}
            Event::NeedsFilling { copy } if copy == id(at) && setup.is_damaged.get() => {
                setup.asks_for_snapshot.set(true)
            }
            Event::NeedsFilling { copy } => group.wrong(format!("replica {at} reports that replica {copy} needs a snapshot")),
            Event::Failed { error } => {
                *group.complaints[at].borrow_mut() = Some(format!("replica {at} failed: {error}"));
                return;
            }
        }
    }
}

/// Records who wins elections, whether or not they go on to serve.
async fn watch(group: Rc<Group3>, at: usize, node: Rc<Node>, executor: Rc<dyn Executor>) {
    loop {
        let status = node.status();
        if status.leader == Some(status.id) {
            let first = *group.truth.borrow_mut().led.entry(status.term).or_insert(at);
            group.check(first == at, || format!("replicas {first} and {at} were both elected in term {}", status.term));
        }
        executor.sleep(2 * MS).await;
    }
}

/// Proposes numbered entries while this replica is the leader.
async fn write(group: Rc<Group3>, node: Rc<Node>, executor: Rc<dyn Executor>, term: Term) {
    while node.turn(term).await.is_ok() {
        if group.is_quiet.get() {
            executor.sleep(MS).await;
            continue;
        }
        let (number, len) = (group.truth.borrow().next, group.draw(8, 600));
        let mut bytes = number.to_le_bytes().to_vec();
        bytes.resize(len as usize, 7);
        match node.propose(term, bytes.into()) {
            Ok(place) => {
                let mut truth = group.truth.borrow_mut();
                truth.next += 1;
                let other = truth.proposed.insert(place, number);
                drop(truth);
                group.check(other.is_none(), || format!("{place} was assigned twice"));
            }
            Err(Refused::NotLeading { .. }) => return,
            Err(Refused::Full | Refused::HandingOver | Refused::Members { .. }) => {}
        }
        if group.hands_over.get() && group.rng.borrow_mut().one_in(100) {
            hand_over(&group, &node, &executor, term).await;
        }
        let pause = group.draw(0, 4_000);
        executor.sleep(Duration::from_micros(pause)).await;
    }
}

/// Transfers leadership, and usually then drops all frames to the old leader.
async fn hand_over(group: &Group3, node: &Node, executor: &Rc<dyn Executor>, term: Term) {
    let here = node.status().id.0 as u16 - 1;
    for _ in 0..20 {
        let status = node.status();
        if status.behind.iter().any(|(_, matched)| *matched == status.log.1) {
            break;
        }
        executor.sleep(MS).await;
    }
    if node.hand_over(term, None).is_ok() && !group.rng.borrow_mut().one_in(3) {
        group.silence(NodeId(here));
    }
}

/// Reads at a leader, which may have been deposed without knowing it.
async fn read(group: Rc<Group3>, at: usize, node: Rc<Node>, executor: Rc<dyn Executor>, term: Term, asks: bool) {
    while group.copies[at].borrow().leads == Some(term) {
        let pause = group.draw(100, 3_000);
        executor.sleep(Duration::from_micros(pause)).await;
        let answered = group.truth.borrow().answered.keys().next_back().copied().unwrap_or_default();
        if asks && node.ask(term).await.is_err() {
            return;
        }
        let seen = group.copies[at].borrow().view;
        if asks || node.may_answer(term) {
            group.truth.borrow_mut().reads += 1;
            let how = if asks { "it used a read index" } else { "it had a lease" };
            group.check(seen >= answered, || {
                format!("replica {at} reads up to {seen} in term {term}, as {how}: {answered} was acknowledged")
            });
        }
    }
}

pub fn begin(group: &Rc<Group3>, at: usize) {
    let sim = group.world.machine(NodeId(at as u16));
    let mut copy = group.copies[at].borrow_mut();
    let tables = copy.tables;
    copy.applied.truncate(tables);
    (copy.leads, copy.view) = (None, Index::ZERO);
    *group.complaints[at].borrow_mut() = None;
    drop(sim.spawn("copy", live(Rc::clone(group), at, sim.clone(), sim.host())));
}

pub fn crash(group: &Rc<Group3>, at: usize, kind: CrashKind) {
    group.world.crash(NodeId(at as u16), kind);
    begin(group, at);
}

/// Runs the simulation. A node that reaches its crash point is restarted.
pub fn run_for(group: &Rc<Group3>, time: Duration) -> Result<(), String> {
    let until = group.world.now_ns() + time.as_nanos() as u64;
    while group.world.now_ns() < until {
        let left = Duration::from_nanos(until - group.world.now_ns());
        match group.world.run_for(left) {
            Ok(()) => {
                if let Some(complaint) = group.complaints.iter().find_map(|complaint| complaint.borrow_mut().take()) {
                    return Err(complaint);
                }
            }
            Err(WorldStop { machine: Some(machine), stop: Stop::Crashed { .. } }) => {
                let (at, kind) = (
                    usize::from(machine.0),
                    if group.rng.borrow_mut().coin() { CrashKind::Process } else { CrashKind::Machine },
                );
                if group.dead.get() == Some(None) {
                    group.world.crash(machine, CrashKind::Machine);
                    group.copies[at].borrow_mut().leads = None;
                    group.dead.set(Some(Some(at)));
                } else {
                    crash(group, at, kind);
                }
            }
            Err(stop) => return Err(stop.to_string()),
        }
        if let Some(wrong) = group.wrong.borrow_mut().take() {
            return Err(wrong);
        }
    }
    Ok(())
}

/// Injects a fault, mostly at the leader, or heals the network. Returns the time until which a node
/// is paused.
fn disturb(group: &Rc<Group3>, rng: &mut Rng) -> u64 {
    let leader = group.leader().filter(|_| rng.coin());
    let at = leader.map_or_else(|| rng.index(COPIES), |leader| usize::from(leader.0));
    let other = (at + 1 + rng.index(COPIES - 1)) % COPIES;
    let (node, peer, time) = (NodeId(at as u16), NodeId(other as u16), MS * rng.between(1, 600) as u32);
    let world = &group.world;
    match rng.below(12) {
        0 => world.cut(node, peer),
        1 => world.cut(peer, node),
        2 => group.world.isolate(node),
        3 => {
            world.pause(node, time);
            return world.now_ns() + time.as_nanos() as u64;
        }
        4 => {
            world.sleep(node, time);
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
fn scheme(group: &Rc<Group3>, rng: &mut Rng) -> Result<(), String> {
    run_for(group, 500 * MS)?;
    let Some(leader) = group.leader() else { return Ok(()) };
    let [one, other] = group.others(leader);
    let world = &group.world;
    // A leader that has started a transfer has no lease for the rest of its term.
    let hands_over = group.hands_over.replace(false);
    match rng.below(4) {
        // The leader is isolated. A voter crashes while it votes, and the replica that it elected
        // is then isolated.
        0 => {
            group.world.isolate(leader);
            run_for(group, 5 * MS)?;
            let before = group.truth.borrow().led.len();
            dies_soon(group, one, rng.below(4));
            for _ in 0..800 {
                run_for(group, MS)?;
                if group.truth.borrow().led.len() > before {
                    break;
                }
            }
            let elected = group.truth.borrow().led.values().next_back().map(|at| NodeId(*at as u16));
            world.heal();
            group.world.isolate(elected.expect("a leader was elected"));
            group.revive();
            run_for(group, 900 * MS)?;
        }
        // The leader loses one follower for a long time. The other, which has just replied,
        // restarts.
        1 => {
            group.is_quiet.set(true);
            run_for(group, 50 * MS)?;
            world.cut(leader, other);
            world.cut(other, leader);
            run_for(group, MS * rng.between(350, 900) as u32)?;
            group.world.isolate(leader);
            crash(group, usize::from(one.0), CrashKind::Process);
            group.is_quiet.set(false);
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
            group.others(leader).into_iter().for_each(|node| world.cut(leader, node));
            run_for(group, 700 * MS)?;
            for (node, before) in delays {
                world.set_link(node, leader, |link| link.delay_ns = before);
            }
        }
        // The leader crashes during a write whose entries one follower has. That follower is
        // isolated when the leader returns.
        _ => {
            world.cut(leader, other);
            dies_soon(group, leader, rng.below(20));
            run_for(group, 50 * MS)?;
            world.heal();
            group.world.isolate(one);
            group.revive();
            run_for(group, 1_200 * MS)?;
        }
    }
    world.heal();
    group.hands_over.set(hands_over);
    Ok(())
}

/// The node crashes at one of its next writes, and stays down until it is
/// [revived](TestCluster::revive).
fn dies_soon(group: &Rc<Group3>, node: NodeId, writes: u64) {
    let machine = group.world.machine(node);
    machine.crash_at(machine.crash_points() + writes, Phase::Before);
    group.dead.set(Some(None));
}

/// A disk that is occasionally slow, as shared disks are.
fn machine(seed: u64) -> SimConfig {
    let config = SimConfig::of_seed(seed);
    SimConfig { latency: Latency { tail_one_in: config.latency.tail_one_in.max(200), ..config.latency }, ..config }
}

pub fn begin_group(seed: u64, link: Link) -> Rc<Group3> {
    let world = World::with(seed, link);
    for at in 0..COPIES as u64 {
        world.add_machine_with(machine(seed ^ at << 32), Disk::new());
    }
    let group = Rc::new(Group3 {
        world,
        truth: RefCell::default(),
        setups: Default::default(),
        copies: Default::default(),
        rng: RefCell::new(Rng::stream(seed, "clients")),
        wrong: RefCell::default(),
        complaints: Default::default(),
        hands_over: Cell::new(true),
        is_quiet: Cell::new(false),
        dead: Cell::new(None),
    });
    (0..COPIES).for_each(|at| begin(&group, at));
    group
}

/// The statistics of one seed.
#[derive(Clone, Copy, Default, Debug)]
pub struct Shown {
    pub answered: usize,
    pub leaders: usize,
    pub fell: usize,
    pub reads: u64,
    /// Nanoseconds from the end of all faults to the next committed entry.
    pub healed_ns: u64,
}

pub fn run(seed: u64) -> Result<Shown, String> {
    let mut rng = Rng::stream(seed, "disturbances");
    // Half of the seeds inject faults of every kind. The others run only scenarios, which an
    // unreliable network would spoil.
    let schemes_one_in = if seed.is_multiple_of(2) { 8 } else { 1 };
    let group = begin_group(seed, if schemes_one_in == 1 { Link::CALM } else { Link::of_seed(seed) });
    let ran = disturbed(&group, &mut rng, schemes_one_in);
    group.world.power_off();
    ran
}

fn disturbed(group: &Rc<Group3>, rng: &mut Rng, schemes_one_in: u64) -> Result<Shown, String> {
    let mut still_until = 0;
    group.hands_over.set(schemes_one_in > 1);
    run_for(group, 900 * MS)?;
    for _ in 0..if schemes_one_in == 1 { 10 } else { 40 } {
        run_for(group, MS * rng.between(1, 300) as u32)?;
        if rng.one_in(schemes_one_in) {
            scheme(group, rng)?;
        } else {
            still_until = still_until.max(disturb(group, rng));
        }
    }
    for node in (0..COPIES as u16).map(NodeId) {
        group.world.machine(node).crash_nowhere();
    }
    group.hands_over.set(false);
    run_for(group, Duration::from_nanos(still_until.saturating_sub(group.world.now_ns())))?;
    group.world.heal();
    let healed = group.world.now_ns();
    let proposed = group.truth.borrow().next;
    let is_new = |truth: &Truth| {
        let last = truth.answered.values().next_back().and_then(|place| truth.proposed.get(place));
        last.is_some_and(|number| *number >= proposed)
    };
    while !is_new(&group.truth.borrow()) {
        if group.world.now_ns() - healed > 2_000_000_000 {
            return Err("nothing new is committed within 2 s after healing".to_owned());
        }
        run_for(group, 5 * MS)?;
    }
    let healed_ns = group.world.now_ns() - healed;
    // Eventually every replica has every acknowledged entry.
    let answered = group.truth.borrow().answered.clone();
    let last = *answered.keys().next_back().expect("a new entry was acknowledged");
    for _ in 0..1_000 {
        if group.copies.iter().all(|copy| copy.borrow().last() >= last) {
            break;
        }
        run_for(group, 5 * MS)?;
    }
    for (at, copy) in group.copies.iter().enumerate() {
        let copy = copy.borrow();
        let has = |place: &&Place| copy.applied.contains(place);
        if let Some(missing) = answered.values().find(|place| !has(place)) {
            return Err(format!("at the end, replica {at} lacks {missing}, which was acknowledged"));
        }
    }
    let truth = group.truth.borrow();
    Ok(Shown {
        answered: truth.answered.len(),
        leaders: truth.leaders.len(),
        fell: truth.fell.len(),
        reads: truth.reads,
        healed_ns,
    })
}

#[test]
fn what_three_copies_agreed_on_stays() {
    let shown = for_each_seed(0..24, run);
    let sum = |of: fn(&Shown) -> u64| shown.values().map(of).sum::<u64>();
    let (answered, leaders, fell) = (sum(|s| s.answered as u64), sum(|s| s.leaders as u64), sum(|s| s.fell as u64));
    println!(
        "{} seeds: {answered} entries acknowledged, {leaders} leaders, {fell} terms with overwritten entries, {} reads, healed after {} ms at most",
        shown.len(),
        sum(|s| s.reads),
        shown.values().map(|s| s.healed_ns / 1_000_000).max().unwrap_or(0),
    );
    assert!(answered > 0 && leaders > shown.len() as u64 && fell > 0);
}

/// How the leader's node fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    Death,
    FailedDisk,
}

/// Returns the time until the next leader commits an entry.
fn take_over(seed: u64, loss: Loss) -> Result<u64, String> {
    let group =
        begin_group(seed, Link { late_one_in: 0, lost: 0, twice: 0, delay_ns: (50_000, 200_000), ..Link::CALM });
    group.hands_over.set(false);
    let ran = (|| {
        run_for(&group, 1_500 * MS + MS * group.draw(0, 60) as u32)?;
        let leader = (0..COPIES).find(|at| group.copies[*at].borrow().leads.is_some()).ok_or("there is no leader")?;
        let (died, term) = (group.world.now_ns(), group.copies[leader].borrow().leads);
        let node = NodeId(leader as u16);
        match loss {
            Loss::Death => group.world.crash(node, CrashKind::Machine),
            Loss::FailedDisk => {
                group.world.machine(node).add_fault(FaultRule::new("*", Fault::SyncError, When::From(0)))
            }
        }
        let is_expected = |wrong: &str| loss == Loss::FailedDisk && wrong.starts_with(&format!("replica {leader} failed"));
        while group.truth.borrow().answered.values().next_back().map(|place| place.term) <= term {
            if group.world.now_ns() - died > 5_000_000_000 {
                return Err("no failover within 5 s".to_owned());
            }
            run_for(&group, MS).or_else(|wrong| if is_expected(&wrong) { Ok(()) } else { Err(wrong) })?;
        }
        let answered_at = group.truth.borrow().answered_at;
        Ok(answered_at - died)
    })();
    group.world.power_off();
    ran
}

#[test]
fn a_dead_leader_is_replaced_within_a_second() {
    let dies = |seed| take_over(seed, Loss::Death);
    let mut times: Vec<u64> = for_each_seed(0..50, dies).into_values().map(|ns| ns / 1_000_000).collect();
    times.sort_unstable();
    let (half, most) = (times[times.len() / 2], times[times.len() * 99 / 100]);
    println!("{} failovers: {half} ms (p50), {most} ms (p99)", times.len());
    assert!(half <= 600 && most <= 1_000, "{times:?}");
}

#[test]
fn a_leader_whose_disk_fails_hands_over_before_any_silence_could_end() {
    let times = for_each_seed(0..8, |seed| take_over(seed, Loss::FailedDisk));
    let soon = times.values().filter(|ns| **ns < options().failover.as_nanos() as u64 / 4).count();
    // The other nodes' disks are occasionally slow.
    assert!(soon >= times.len() * 3 / 4, "{times:?}");
}
