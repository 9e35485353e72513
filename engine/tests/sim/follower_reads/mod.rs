//! Reads at followers. Clients at every node increment a counter and read it at all levels, while
//! nodes crash, pause, stall and lose their links. Each read must see whole commits, and the history
//! must satisfy each level.

pub mod cluster;
mod counter;
mod scenarios;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use corering_engine::canary::Canary;
use corering_engine::raft::RaftGroup;
use corering_engine::replication::ReadLevel;
use corering_engine::runtime::Executor;
use corering_engine::runtime::peers::NodeId;
use corering_engine::{CommitTs, Error};
use corering_proof::read_levels::{Action, CounterCall, Level, check_levels};
use corering_simulator::{CrashKind, Link, Rng, World};

use self::cluster::{Cluster, LEARNER, MS, NODES, Node};
use crate::planted::assert_detected;
use crate::support::for_each_seed;

const SEEDS: u64 = 8;
const LEVELS: usize = 6;

/// A call that a client has sent to whichever node leads.
struct Forwarded {
    action: Action,
    reply: Cell<Option<u64>>,
}

struct Workload {
    world: World,
    rng: RefCell<Rng>,
    history: RefCell<Vec<CounterCall>>,
    forwarded: RefCell<Vec<Rc<Forwarded>>>,
    /// The last acknowledged value, and its version.
    acknowledged: Cell<(u64, CommitTs)>,
    /// The reads that followers have served, by level.
    served: RefCell<[u64; LEVELS]>,
}

impl Workload {
    fn below(&self, end: u64) -> u64 {
        self.rng.borrow_mut().below(end)
    }

    fn start_on(self: &Rc<Self>, node: &Rc<Node>) {
        drop(node.sim.spawn("server", Rc::clone(self).serve_forwarded(Rc::clone(node))));
        // The second client never waits for a write.
        for writes in [true, false] {
            drop(node.sim.spawn("client", Rc::clone(self).run_client(Rc::clone(node), writes)));
        }
    }

    async fn serve_forwarded(self: Rc<Self>, node: Rc<Node>) {
        let executor = node.sim.executor("server");
        loop {
            executor.sleep(MS / 2).await;
            let Some(client) = node.client.borrow().clone() else { continue };
            for call in self.forwarded.take() {
                let (client, workload) = (client.clone(), Rc::clone(&self));
                drop(node.sim.spawn("call", async move {
                    client.let_in().await?;
                    call.reply.set(Some(if call.action == Action::Increment {
                        workload.acknowledged.set(counter::increment(&client).await?);
                        workload.acknowledged.get().0
                    } else {
                        counter::read_keys(&client)?
                    }));
                    Ok::<_, Error>(())
                }));
            }
        }
    }

    async fn forward(&self, action: Action, executor: &dyn Executor) -> Option<u64> {
        let call = Rc::new(Forwarded { action, reply: Cell::new(None) });
        self.forwarded.borrow_mut().push(Rc::clone(&call));
        for _ in 0..60 {
            if Rc::strong_count(&call) > 1 {
                executor.sleep(MS / 2).await;
            }
        }
        call.reply.get()
    }

    async fn run_client(self: Rc<Self>, node: Rc<Node>, writes: bool) {
        let (executor, client, mut leader_reply_ns) = (node.sim.executor("client"), self.below(u64::MAX), 0);
        loop {
            executor.sleep(MS * self.below(5) as u32).await;
            let ((value, version), choice) = (self.acknowledged.get(), self.below(LEVELS as u64 + u64::from(writes)));
            let (action, level) = match choice {
                0 => (Action::Read(Level::Strong), ReadLevel::Strong),
                1 => (Action::Read(Level::Stale(0)), ReadLevel::Stale(Duration::ZERO)),
                2 => (Action::Read(Level::Stale(5_000_000)), ReadLevel::Stale(5 * MS)),
                3 => (Action::Read(Level::Own), ReadLevel::Own),
                4 => (Action::Read(Level::Since(value)), ReadLevel::Since(version)),
                5 => (Action::Read(Level::Any), ReadLevel::Any),
                _ => (Action::Increment, ReadLevel::Strong),
            };
            let at = self.history.borrow().len();
            self.history.borrow_mut().push(CounterCall {
                client,
                action,
                invoked: self.world.now_ns(),
                returned: None,
            });
            let mut value = self.read_locally(&node, level, leader_reply_ns, &*executor).await;
            if value.is_some() {
                self.served.borrow_mut()[choice as usize] += 1;
            } else {
                value = self.forward(action, &*executor).await;
                leader_reply_ns = node.reads.now_ns();
            }
            self.history.borrow_mut()[at].returned = value.map(|value| (self.world.now_ns(), value));
        }
    }

    async fn read_locally(&self, node: &Node, level: ReadLevel, reply_ns: u64, executor: &dyn Executor) -> Option<u64> {
        let reader = node.reads.reader()?;
        let admitted = reader.admit(level.freshness(node.reads.now_ns(), reply_ns)?);
        // Clients that waited for long would not read during faults.
        let timeout = async {
            executor.sleep(20 * MS).await;
            Err(Error::Closed)
        };
        futures_lite::future::or(admitted, timeout).await.ok()?;
        let client = reader.client();
        let read = match self.below(16) {
            0 => {
                let snapshot = client.snapshot_async().await.unwrap();
                executor.sleep(MS * self.below(30) as u32).await;
                counter::read_snapshot(client, &snapshot).await
            }
            1..6 => counter::read_atomically(client).await,
            _ => counter::read_keys(client),
        };
        match read {
            // The replica has become leader.
            Err(Error::Closed) => None,
            read => Some(read.unwrap_or_else(|error| panic!("a follower cannot read: {error}"))),
        }
    }
}

fn inject_fault(cluster: &Cluster, workload: &Rc<Workload>, link: Link) {
    let (world, leader) = (&cluster.world, cluster.await_leader());
    let (id, time) = (NodeId(workload.below(NODES.into()) as u16), MS * (20 + workload.below(150) as u32));
    match workload.below(9) {
        0 => world.isolate(id),
        1 => world.pause(id, time),
        2 => world.suspend(id, time),
        3 => world.set_link(leader.id, id, |link| link.delay_ns = (10_000_000, 15_000_000)),
        4 | 5 => leader.group.stall(),
        6 | 7 => {
            let kind = if workload.below(2) == 0 { CrashKind::Process } else { CrashKind::Machine };
            let node = cluster.restart(id, kind);
            workload.start_on(&node);
            if workload.below(2) == 0 {
                node.group.stall();
            }
        }
        _ => {
            // Neither the old leader's engine nor the learner notices the new leader.
            (0..LEARNER.0).map(NodeId).filter(|id| *id != leader.id).for_each(|id| world.partition(id, LEARNER));
            leader.group.stall();
            cluster.run_for(20 * MS);
            let _ = leader.group.transfer_leadership(leader.group.status().term, None);
        }
    }
    cluster.run_for(time);
    world.heal();
    world.set_link(leader.id, id, |slowed| *slowed = link);
    (0..NODES).for_each(|id| cluster.node(NodeId(id)).group.resume());
}

fn run(seed: u64) -> Result<[u64; LEVELS], String> {
    let link = Link::of_seed(seed);
    let cluster = Cluster::start(seed, link);
    let workload = Rc::new(Workload {
        world: cluster.world.clone(),
        rng: RefCell::new(Rng::stream(seed, "clients")),
        history: RefCell::default(),
        forwarded: RefCell::default(),
        acknowledged: Cell::default(),
        served: RefCell::default(),
    });
    cluster.await_leader();
    (0..NODES).for_each(|id| workload.start_on(&cluster.node(NodeId(id))));
    for _ in 0..12 {
        cluster.run_for(60 * MS);
        inject_fault(&cluster, &workload, link);
        check_levels(&workload.history.borrow())?;
    }
    let (_, version) = workload.acknowledged.get();
    for node in (0..NODES).map(|id| cluster.node(NodeId(id))) {
        let has_caught_up = || node.reads.reader().is_some_and(|reader| reader.version() >= version);
        cluster
            .await_some("a follower's readers", || (has_caught_up() || node.client.borrow().is_some()).then_some(()));
    }
    check_levels(&workload.history.borrow()).map(|()| workload.served.take())
}

#[test]
fn reads_at_every_level_hold_under_faults() {
    let runs = for_each_seed(0..SEEDS, run);
    let served: [u64; LEVELS] = std::array::from_fn(|level| runs.values().map(|served| served[level]).sum());
    println!("followers served {served:?} reads");
    assert!(served[0] == 0 && served[1..].iter().all(|reads| *reads >= 20 * runs.len() as u64), "{served:?}");
}

#[test]
fn a_follower_that_is_ahead_of_its_leader_is_detected() {
    assert_detected(Canary::ShowBeforeLeader, SEEDS, run, &["a strong read is stale"]);
}

#[test]
fn a_watermark_that_moves_shard_by_shard_is_detected() {
    assert_detected(Canary::ShowShardByShard, SEEDS, run, &["a partial commit"]);
}

#[test]
fn a_collection_without_its_edits_is_detected() {
    assert_detected(Canary::ShowWithoutEdits, SEEDS, run, &["its pages have"]);
}

#[test]
fn a_flush_that_ignores_the_watermark_is_detected() {
    assert_detected(Canary::FlushWithoutWatermark, SEEDS, run, &["a partial commit"]);
}

#[test]
fn tables_of_different_ages_are_detected() {
    assert_detected(Canary::ShowUnevenTables, SEEDS, run, &["a partial commit"]);
}

#[test]
fn freshness_counted_from_the_reply_is_detected() {
    assert_detected(Canary::FreshFromReply, SEEDS, run, &["its staleness bound"]);
}

#[test]
fn a_read_index_without_a_lease_is_detected() {
    assert_detected(Canary::ReadIndexWithoutLease, SEEDS, run, &["its staleness bound", "its own client"]);
}

#[test]
fn a_read_that_misses_its_own_write_is_detected() {
    assert_detected(Canary::ForgetOwnWrites, SEEDS, run, &["its own client"]);
}

#[test]
fn a_read_that_ignores_its_version_is_detected() {
    assert_detected(Canary::IgnoreSinceVersion, SEEDS, run, &["older than its version"]);
}
