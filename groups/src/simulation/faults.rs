//! Laws 18 and 23 to 25: histories stay strictly serializable while the cluster grows, splits and moves under faults.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use corering_engine::runtime::peers::NodeId;
use corering_engine::{Expiry, Kind, WriteOptions};
use corering_proof::txn::workload::{CheckSummary, check_history};
use corering_proof::txn::{Action, Outcome, Txn};
use corering_simulator::{CrashKind, Link, Phase};

use super::cluster::{Cluster, KEYS, MS, with_cluster};
use super::drafts::transact;
use super::{Bug, Canary, EngineCanary, finds, for_each_seed};
use crate::Config;

const NODES: u16 = 5;
const GROUPS: u16 = 4;
const LISTS: u64 = 16;
const CLIENTS: u32 = 4;

#[derive(Default)]
pub struct History {
    pub txns: RefCell<Vec<Txn>>,
    clock: Cell<u64>,
    pub is_over: Cell<bool>,
    pub finished_clients: Cell<u32>,
}

impl History {
    pub fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1) + 1
    }
}

pub fn list_key(key: u64) -> Vec<u8> {
    format!("list {key}").into_bytes()
}

pub fn read_action(key: u64, bytes: &[u8]) -> Action {
    Action::ReadList { key, values: bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes).collect() }
}

async fn read(cluster: &Cluster, history: &History, client: u32, key: u64) {
    let invoked = history.tick();
    let actions = vec![read_action(key, &cluster.get(&list_key(key)).await.unwrap().unwrap_or_default())];
    history.txns.borrow_mut().push(Txn {
        client,
        actions,
        invoked,
        outcome: Outcome::Committed { at: history.tick() },
    });
}

async fn append(cluster: &Cluster, history: &History, client: u32, key: u64) {
    let (invoked, name) = (history.tick(), list_key(key));
    let appended = cluster.try_request(Some(&name), async move |leader| {
        let append = leader.client.run(&list_key(key), WriteOptions::default(), move |tx| {
            let list =
                [tx.get(KEYS, &list_key(key))?.map_or(&[][..], |list| list.bytes), &invoked.to_le_bytes()].concat();
            tx.put(KEYS, &list_key(key), &list, Kind::BYTES, Expiry::NEVER)
        });
        append.await
    });
    let outcome = appended.await.map_or(Outcome::Unknown, |()| Outcome::Committed { at: history.tick() });
    history.txns.borrow_mut().push(Txn {
        client,
        actions: vec![Action::Append { key, value: invoked as i64 }],
        invoked,
        outcome,
    });
}

/// Reads or appends to several lists.
async fn transaction(cluster: &Rc<Cluster>, history: &History, client: u32) {
    let (invoked, below) = (history.tick(), |bound| cluster.rng.borrow_mut().below(bound));
    let writes = below(3) > 0;
    let plan = Vec::from_iter(
        (0..2 + below(4)).map(|_| (below(LISTS), (writes && below(3) > 0).then(|| history.tick() as i64))),
    );
    let steps =
        plan.iter().map(|(key, value)| (list_key(*key), value.iter().flat_map(|it| it.to_le_bytes()).collect()));
    let (outcome, lists) = match transact(cluster, steps.collect(), below(50) == 0).await {
        Ok(Some(lists)) => (Outcome::Committed { at: history.tick() }, lists),
        Ok(None) => (Outcome::Aborted, Vec::new()),
        Err(_) => (Outcome::Unknown, Vec::new()),
    };
    let actions = plan.into_iter().enumerate().filter_map(|(at, (key, value))| match value {
        Some(value) => Some(Action::Append { key, value }),
        None => Some(read_action(key, lists.get(at)?)),
    });
    history.txns.borrow_mut().push(Txn { client, actions: actions.collect(), invoked, outcome });
}

async fn run_client(cluster: &Rc<Cluster>, history: &History, client: u32) {
    while !history.is_over.get() {
        let [key, choice, pause] = [LISTS, 6, 40].map(|bound| cluster.rng.borrow_mut().below(bound));
        match choice {
            0 => read(cluster, history, client, key).await,
            1 => append(cluster, history, client, key).await,
            _ => transaction(cluster, history, client).await,
        }
        cluster.executor.sleep(pause as u32 * MS).await;
    }
    for key in 0..LISTS {
        read(cluster, history, client, key).await;
    }
    history.finished_clients.update(|count| count + 1);
}

fn inject_fault(cluster: &Rc<Cluster>) {
    let below = |bound| cluster.rng.borrow_mut().below(bound);
    let (world, [node, other]) = (&cluster.world, [(); 2].map(|()| NodeId(below(NODES.into()) as u16)));
    cluster.crash_kind.set(if below(2) == 0 { CrashKind::Machine } else { CrashKind::Process });
    world.heal();
    match below(9) {
        0 => world.partition(node, other),
        1 => world.isolate(node),
        2 => world.pause(node, below(800) as u32 * MS),
        3 => {
            cluster.crash(node, cluster.crash_kind.get());
            cluster.start(node);
        }
        4 | 5 => world.machine(node).crash_at(world.machine(node).crash_points() + below(200), Phase::Before),
        6 => *cluster.holders.lock() = (0..NODES).filter(|at| ![node.0, other.0].contains(at)).collect(),
        _ => {}
    }
}

fn run(seed: u64) -> CheckSummary {
    // With half of the seeds, a replica that lags needs a snapshot soon.
    let retain_little = |config: &mut Config| {
        if seed % 2 == 1 {
            (config.raft.retained_memory_bytes, config.raft.retained_disk_bytes) = (0, 0);
        }
    };
    with_cluster(
        seed,
        NODES,
        Link { lost: 5000, duplicated: 10_000, ..Link::of_seed(seed) },
        retain_little,
        |cluster| {
            let history = Rc::<History>::default();
            for (client, history) in (0..CLIENTS).map(|client| (client, Rc::clone(&history))) {
                cluster.spawn(async move |cluster| run_client(&cluster, &history, client).await);
            }
            cluster.split_into(1);
            cluster.wait_until("all nodes", || cluster.nodes.borrow().values().all(|node| node.root.slots().is_some()));
            let mut rounds = 0..;
            cluster.wait_until("the splits", || {
                let is_done = cluster.urge_splits(GROUPS) && rounds.next() > Some(4);
                inject_fault(cluster);
                let time = cluster.rng.borrow_mut().between(50, 900) as u32 * MS;
                cluster.run_for(time);
                is_done
            });
            (0..NODES).for_each(|node| cluster.world.machine(NodeId(node)).clear_crash_point());
            cluster.world.heal();
            *cluster.holders.lock() = (0..NODES).collect();
            cluster.settle();
            history.is_over.set(true);
            cluster.wait_until("the clients", || history.finished_clients.get() == CLIENTS);
            check_history(&history.txns.take()).unwrap_or_else(|error| panic!("anomaly: {error:.1500}"))
        },
    )
}

#[test]
fn histories_are_strictly_serializable_through_splits_moves_and_faults() {
    let mut total = CheckSummary::default();
    for_each_seed(0..4, run).iter().for_each(|summary| total.add(summary));
    println!("{} splits under faults; {total}", total.histories * u64::from(GROUPS - 1));
    assert!(total.committed > 4 * total.unknown && total.committed > total.aborted / 2);
}

#[test]
fn the_histories_reveal_planted_bugs() {
    for bug in [Bug::Own(Canary::ServeDuringSplit), Bug::Engine(EngineCanary::SplitWithoutFlush)] {
        finds(bug, "anomaly", 0..4, run);
    }
}
