//! Clients that read and append to lists in any groups, and the check of their history.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use corering_engine::backup::ClusterBackupOptions;
use corering_engine::prepared::Decision;
use corering_engine::runtime::peers::NodeId;
use corering_engine::{Expiry, Kind, WriteOptions};
use corering_proof::txn::cross_check::{Verdict, strictly_serializable};
use corering_proof::txn::{Action, Outcome, Txn, check};
use corering_simulator::JoinHandle;

use super::backup::{gather_from, restore_from};
use super::cluster::{Cluster, KEYS};
use super::drafts::{list_key, transact_at};
use super::operations::per_node;
use super::outside::prepare_and_resolve;
use super::sessions::{GRANTS, Locks, await_free_locks};
use super::snapshots::read_snapshot;

/// The lists in use. One is replaced after every few requests, so that they stay short.
const WINDOW: u64 = 300;
const REQUESTS_PER_LIST: u64 = 3;
/// Some bursts compete for this many lists.
const HOT_WINDOW: u64 = 8;
const BURST_MAX: u64 = 40;
const RUNNING_MAX: u64 = 120;
/// One in this many transactions of a burst has an outside coordinator.
const OUTSIDE_ONE_IN: u64 = 64;

pub const COMMITTED: &str = "transactions committed";
pub const SPANNING: &str = "transactions committed over several groups";
pub const ABORTED: &str = "transactions aborted";
pub const UNKNOWN: &str = "transactions of unknown outcome";
pub const OUTSIDE: &str = "transactions committed over several groups by an outside coordinator";
pub const SNAPSHOTS: &str = "snapshots of all groups";
pub const BACKUPS: &str = "backups restored";

#[derive(Default)]
pub struct Workload {
    history: RefCell<Vec<Txn>>,
    clock: Cell<u64>,
    started: Cell<u64>,
    running: Cell<u64>,
    /// The directory of each complete backup, and when it began and ended.
    backups: RefCell<Vec<(String, u64, u64)>>,
    locks: Locks,
}

fn read_action(key: u64, bytes: &[u8]) -> Action {
    Action::ReadList { key, values: bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes).collect() }
}

impl Workload {
    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1) + 1
    }

    fn record(&self, invoked: u64, outcome: Outcome, actions: Vec<Action>) {
        self.history.borrow_mut().push(Txn { client: invoked as u32, actions, invoked, outcome });
    }

    /// Starts requests at the same moment. They conflict more than a steady flow, and share log entries.
    pub fn start_burst(self: &Rc<Self>, cluster: &Rc<Cluster>) {
        let (window, count) = if cluster.below(4) == 0 { (HOT_WINDOW, HOT_WINDOW) } else { (WINDOW, BURST_MAX) };
        cluster.runs_ahead.set(cluster.below(2) == 0);
        let first = self.started.get() / REQUESTS_PER_LIST;
        for _ in 0..(1 + cluster.below(count)).min(RUNNING_MAX - self.running.get()) {
            let this = Rc::clone(self);
            self.started.update(|count| count + 1);
            self.running.update(|count| count + 1);
            cluster.spawn(async move |cluster| {
                let key = || first + cluster.below(window);
                match cluster.below(480) {
                    0..40 => this.read(&cluster, key()).await,
                    40..80 => this.append(&cluster, key()).await,
                    80..83 => this.snapshot(&cluster, (first..first + WINDOW).collect()).await,
                    83 => this.locks.hold_some(&cluster).await,
                    _ => {
                        let keys = (0..2 + cluster.below(3)).map(|_| key()).collect();
                        this.transaction(&cluster, keys, OUTSIDE_ONE_IN).await;
                    }
                }
                this.running.update(|count| count - 1);
            });
        }
    }

    /// Repeats each rare kind of request that has not succeeded yet, until it does.
    pub fn complete_rare_requests(self: &Rc<Self>, cluster: &Rc<Cluster>) {
        cluster.wait_until("the clients", || self.running.get() == 0);
        let first = self.started.get() / REQUESTS_PER_LIST;
        let repeat = |name: &'static str, has_succeeded: &dyn Fn() -> bool| {
            cluster.wait_until(name, || {
                if !has_succeeded() {
                    let this = Rc::clone(self);
                    cluster.block_on(async move |cluster| this.rare_request(&cluster, name, first).await);
                }
                has_succeeded()
            });
        };
        for name in [OUTSIDE, GRANTS, SNAPSHOTS] {
            repeat(name, &|| cluster.counted(name) > 0);
        }
        repeat(BACKUPS, &|| !self.backups.borrow().is_empty());
    }

    /// Makes one request of the kind that counts under `name`, for the lists from `first` on.
    async fn rare_request(self: &Rc<Self>, cluster: &Rc<Cluster>, name: &str, first: u64) {
        cluster.count("rare requests made after the faults", 1);
        match name {
            OUTSIDE => self.transaction(cluster, (0..4).map(|_| first + cluster.below(WINDOW)).collect(), 1).await,
            GRANTS => self.locks.hold_some(cluster).await,
            SNAPSHOTS => self.snapshot(cluster, (first..first + WINDOW).collect()).await,
            BACKUPS => self.start_backup(cluster, NodeId(0)).expect("all nodes run").await,
            _ => unreachable!("{name}"),
        }
    }

    async fn read(&self, cluster: &Cluster, key: u64) {
        let (invoked, name) = (self.tick(), list_key(key));
        let read = cluster.try_request(Some(&name), async move |leader| leader.client.get(KEYS, &list_key(key)));
        if let Ok(list) = read.await {
            let action = read_action(key, &list.map(|list| list.bytes).unwrap_or_default());
            self.record(invoked, Outcome::Committed { at: self.tick() }, vec![action]);
            cluster.count("single reads", 1);
        }
    }

    async fn snapshot(&self, cluster: &Rc<Cluster>, keys: Vec<u64>) {
        let (invoked, coordinator) = (self.tick(), (cluster.below(2) == 0).then(|| list_key(keys[0])));
        let Ok(lists) = read_snapshot(cluster, coordinator.as_deref(), keys).await else {
            return cluster.count("snapshots that failed", 1);
        };
        let actions = lists.iter().map(|(key, list)| read_action(*key, list));
        self.record(invoked, Outcome::Committed { at: self.tick() }, actions.collect());
        cluster.count(SNAPSHOTS, 1);
    }

    /// Has a node coordinate a backup. If that completes, [`Workload::check`] restores and reads it.
    pub fn start_backup(self: &Rc<Self>, cluster: &Cluster, node: NodeId) -> Option<JoinHandle<()>> {
        let groups = cluster.nodes.borrow().get(&node).cloned()?;
        let (this, invoked, sim) = (Rc::clone(self), self.tick(), cluster.world.machine(node));
        let (dir, executor) = (format!("backup-{invoked}"), sim.executor("backup"));
        cluster.count("backups begun", 1);
        Some(sim.spawn("backup", async move {
            if groups.back_up(ClusterBackupOptions { dir: dir.clone(), ..per_node() }, &*executor).await.is_ok() {
                this.backups.borrow_mut().push((dir, invoked, this.tick()));
            }
        }))
    }

    async fn append(&self, cluster: &Cluster, key: u64) {
        let (invoked, name) = (self.tick(), list_key(key));
        let appended = cluster.try_request(Some(&name), async move |leader| {
            let append = leader.client.run(&list_key(key), WriteOptions::default(), move |tx| {
                let list = tx.get(KEYS, &list_key(key))?.map_or(&[][..], |list| list.bytes);
                let list = [list, &invoked.to_le_bytes()].concat();
                tx.put(KEYS, &list_key(key), &list, Kind::BYTES, Expiry::NEVER)
            });
            append.await
        });
        let outcome = match appended.await {
            Ok(()) => Outcome::Committed { at: self.tick() },
            Err(error) if error.is_lost_race() => Outcome::Aborted,
            Err(_) => Outcome::Unknown,
        };
        cluster.count("single writes", matches!(outcome, Outcome::Committed { .. }).into());
        self.record(invoked, outcome, vec![Action::Append { key, value: invoked as i64 }]);
    }

    async fn transaction(&self, cluster: &Rc<Cluster>, keys: Vec<u64>, outside_one_in: u64) {
        let (invoked, may_write) = (self.tick(), cluster.below(4) > 0);
        let value = || (may_write && cluster.below(3) > 0).then(|| self.tick() as i64);
        let plan = Vec::from_iter(keys.iter().map(|key| (*key, value())));
        let steps =
            plan.iter().map(|(key, value)| (list_key(*key), value.iter().flat_map(|it| it.to_le_bytes()).collect()));
        // Groups never merge, so an outdated map errs towards too few.
        let spans = cluster.nodes.borrow().values().next().is_some_and(|node| {
            BTreeSet::from_iter(keys.iter().filter_map(|key| node.slot_map().group_of(&list_key(*key)))).len() > 1
        });
        let coordinator = (cluster.below(16) > 0).then(|| list_key(keys[0]));
        let is_outside = cluster.below(outside_one_in) == 0;
        let result = if is_outside {
            Ok(prepare_and_resolve(cluster, format!("outside-{invoked}").into_bytes(), steps.collect()).await)
        } else {
            transact_at(cluster, coordinator.as_deref(), steps.collect(), cluster.below(500) == 0).await
        };
        let (name, outcome, lists) = match result {
            Ok(Some(lists)) => (COMMITTED, Outcome::Committed { at: self.tick() }, lists),
            Ok(None) => (ABORTED, Outcome::Aborted, Vec::new()),
            Err(_) => (UNKNOWN, Outcome::Unknown, Vec::new()),
        };
        cluster.count(name, 1);
        if name == COMMITTED && spans {
            cluster.count(SPANNING, 1);
            cluster.count(OUTSIDE, is_outside.into());
            let writes = plan.iter().any(|(_, value)| value.is_some());
            cluster.count("transactions committed over several groups, with writes", writes.into());
        }
        let actions = plan.into_iter().enumerate().filter_map(|(at, (key, value))| match value {
            Some(value) => Some(Action::Append { key, value }),
            None => Some(read_action(key, lists.get(at)?)),
        });
        self.record(invoked, outcome, actions.collect());
    }

    /// Reads every list once more, so that no lost write escapes, and runs both checkers.
    pub fn check(self: &Rc<Self>, cluster: &Rc<Cluster>) {
        cluster.wait_until("the clients", || self.running.get() == 0);
        await_free_locks(cluster);
        let (this, lists) = (Rc::clone(self), self.started.get() / REQUESTS_PER_LIST + WINDOW);
        for (dir, invoked, at) in self.backups.take() {
            gather_from(cluster, &dir);
            let actions = restore_from(cluster, dir, Decision::Rollback, move |client| {
                let list = |key| client.get(KEYS, &list_key(key)).unwrap().map(|list| list.bytes).unwrap_or_default();
                (0..lists).map(|key| read_action(key, &list(key))).collect()
            });
            self.record(invoked, Outcome::Committed { at }, actions.unwrap());
            cluster.count(BACKUPS, 1);
        }
        cluster.block_on(async move |cluster| {
            for key in 0..lists {
                let (invoked, list) = (this.tick(), cluster.get(&list_key(key)).await.unwrap().unwrap_or_default());
                this.record(invoked, Outcome::Committed { at: this.tick() }, vec![read_action(key, &list)]);
            }
        });
        let history = self.history.take();
        let involved = |txns: &[usize]| Vec::from_iter(txns.iter().take(8).map(|at| &history[*at]));
        match (check(&history).first().map(|first| (first, involved(&first.txns))), strictly_serializable(&history)) {
            (None, Verdict::Valid) => cluster.count("histories that both checkers accept", 1),
            (Some(first), Verdict::Invalid(names)) => panic!("both checkers find an anomaly: {names:?}, {first:?}"),
            verdicts => panic!("one checker does not accept the history: {verdicts:?}"),
        }
    }
}
