//! Laws 18 to 27: histories stay strictly serializable while the cluster grows, splits and
//! moves under faults.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use corering_engine::runtime::peers::NodeId;
use corering_engine::slots::SlotRange;
use corering_simulator::Link;

use super::cluster::{Cluster, Counts, FAILOVER, MS, with_cluster};
use super::nemesis::Nemesis;
use super::sessions::GRANTS;
use super::workload::{ABORTED, BACKUPS, COMMITTED, OUTSIDE, SNAPSHOTS, SPANNING, UNKNOWN, Workload};
use super::{Bug, Canary, EngineCanary, finds, for_each_seed, is_soak};
use crate::report::Order;
use crate::{Config, GroupId};

const NODES: u16 = 5;
/// Each seed has at least this many for each split. 250 seeds make 1,000 splits.
const COMMITS_PER_SPLIT: u64 = 1000;
const MOVES: &str = "replicas moved";
const GROWTH_FAULTS: &str = "faults aimed at the growth";
const STEP: Duration = Duration::from_millis(2);

struct Run {
    cluster: Rc<Cluster>,
    workload: Rc<Workload>,
    nemesis: Nemesis,
    voters: BTreeMap<GroupId, Vec<NodeId>>,
    /// The ranges whose split has met a fault of its own.
    interrupted: BTreeSet<(u16, u16)>,
}

impl Run {
    /// Starts requests, and runs for up to 65 ms, with each order of magnitude as likely.
    fn run_into_burst(&self) {
        self.workload.start_burst(&self.cluster);
        self.cluster.run_for(Duration::from_micros(self.cluster.below(64 << self.cluster.below(11))));
    }

    /// A split starts only while its voters are healthy, so random faults would seldom hit one.
    fn interrupt_split(&mut self, leader: NodeId, slots: SlotRange) {
        let cluster = &self.cluster;
        let is_split = cluster.nodes.borrow().values().any(|node| node.orders().contains(&Order::Split(slots)));
        self.run_into_burst();
        if is_split && self.interrupted.insert((slots.start(), slots.end())) {
            let mut nodes = self.voters.get(&GroupId::of(slots)).cloned().unwrap_or_default();
            nodes.push(leader);
            self.nemesis.interrupt(nodes[cluster.below(nodes.len() as u64) as usize]);
        }
    }

    /// The first attempts each meet a fault, at the root group's leader or another voter.
    fn interrupt_growth(&mut self, leader: NodeId) {
        let cluster = &self.cluster;
        self.run_into_burst();
        if cluster.counted(GROWTH_FAULTS) < 3 {
            cluster.count(GROWTH_FAULTS, 1);
            self.nemesis.interrupt(if cluster.below(4) == 0 { leader } else { NodeId(cluster.below(3) as u16) });
        }
    }

    fn count_moves(&mut self) {
        for (id, group) in self.cluster.view().groups.into_iter().filter(|(_, group)| group.leader.is_some()) {
            if let Some(before) = self.voters.insert(id, group.members.voters.clone()) {
                let added = group.members.voters.iter().filter(|node| !before.contains(node));
                self.cluster.count(MOVES, added.count() as u64);
            }
        }
    }

    /// The rate of requests is such that the splits take about as long as the commits.
    fn step(&mut self, is_ahead: bool) {
        let cluster = Rc::clone(&self.cluster);
        let any_node = || NodeId(cluster.below(NODES.into()) as u16);
        let closing = cluster.closing.lock().pop();
        match closing {
            Some((node, slots)) if slots.is_empty() => self.interrupt_growth(node),
            Some((node, slots)) => self.interrupt_split(node, slots),
            None => {}
        }
        match cluster.below(3000) {
            0 => {
                let drained = any_node();
                *cluster.holders.lock() = (0..NODES).filter(|node| *node != drained.0).collect();
            }
            1..7 => {
                self.run_into_burst();
                self.nemesis.strike(any_node());
            }
            choice if choice < if is_ahead { 30 } else { 300 } => self.workload.start_burst(&cluster),
            _ => {}
        }
        cluster.run_for(STEP);
        self.nemesis.repair_until(cluster.world.now_ns());
    }
}

fn run(seed: u64, splits: u64, commits_per_split: u64) -> Counts {
    let adjust = |config: &mut Config| {
        config.rebuild_after = 5 * FAILOVER;
        // The other seeds flush after every few entries, which takes long.
        if seed % 8 != 1 {
            (config.options.memtable_bytes, config.raft.segment_bytes) = (1 << 20, 512 << 10);
        }
        // With half of the seeds, a replica that lags needs a snapshot soon.
        if seed % 2 == 1 {
            (config.raft.retained_memory_bytes, config.raft.retained_disk_bytes) = (0, 0);
        }
    };
    with_cluster(seed, NODES, Link { lost: 1000, duplicated: 3000, ..Link::of_seed(seed) }, adjust, |cluster| {
        let (workload, voters, interrupted) = Default::default();
        let mut run =
            Run { cluster: Rc::clone(cluster), workload, nemesis: Nemesis::new(cluster), voters, interrupted };
        cluster.wait_for("the growth", 90_000 * MS, || {
            (0..10).for_each(|_| run.step(true));
            // It is refused while a transaction is prepared.
            cluster.root_leader().inspect(|root| _ = root.grow());
            !cluster.view().groups.is_empty()
        });
        let mut backup_after = Some(cluster.below(splits * commits_per_split));
        cluster.holders.lock().insert(3);
        let (mut ranges, mut next) = (vec![SlotRange::ALL], SlotRange::ALL);
        cluster.wait_for("the splits, moves and commits", 300_000 * MS, || {
            let done = ranges.len() as u64 - 1;
            let is_ahead = cluster.counted(COMMITTED) >= done * commits_per_split;
            (0..25).for_each(|_| run.step(is_ahead));
            run.count_moves();
            if backup_after.take_if(|commits| done > 0 && cluster.counted(COMMITTED) >= *commits).is_some() {
                run.workload.start_backup(cluster, NodeId(cluster.below(NODES.into()) as u16));
            }
            if let Some(root) = cluster.root_leader().filter(|_| done < splits) {
                let halves = next.halves().unwrap();
                if root.slot_map().ranges().contains(&halves[1]) {
                    ranges.retain(|slots| *slots != next);
                    ranges.extend(halves);
                    next = ranges[cluster.below(2) as usize];
                } else {
                    root.request_split(next).unwrap();
                }
            }
            done == splits && is_ahead && cluster.counted(MOVES) > 0
        });
        run.nemesis.finish();
        cluster.settle();
        // A soak has enough requests for each kind to succeed amid the faults.
        if !is_soak() {
            run.workload.complete_rare_requests(cluster);
        }
        run.workload.check(cluster);
        cluster.await_no_records();
        cluster.count("splits", cluster.view().groups.len() as u64 - 1);
        cluster.count("splits with a fault aimed at them", run.interrupted.len() as u64);
        cluster.count("simulated seconds", cluster.world.now_ns() / 1_000_000_000);
        cluster.counts.take()
    })
}

fn short_run(seed: u64) -> Counts {
    run(seed, 2, 150)
}

fn long_run(seed: u64) -> Counts {
    run(seed, 4, COMMITS_PER_SPLIT)
}

#[test]
fn histories_are_strictly_serializable_through_splits_moves_and_faults() {
    let mut total = Counts::new();
    for (name, count) in for_each_seed(0..3, if is_soak() { long_run } else { short_run }).into_iter().flatten() {
        *total.entry(name).or_default() += count;
    }
    total.iter().for_each(|(name, count)| println!("{count:>9} {name}"));
    let [committed, spanning, aborted, unknown] =
        [COMMITTED, SPANNING, ABORTED, UNKNOWN].map(|name| total.get(name).copied().unwrap_or(0));
    assert!(committed > 4 * unknown && committed > aborted / 2 && spanning > committed / 5);
    // Faults may defeat all attempts of the few seeds with which `SIM_SEEDS` repeats a failure.
    let is_excused = is_soak() && committed < 40 * COMMITS_PER_SPLIT;
    let rare = [SNAPSHOTS, OUTSIDE, GRANTS, BACKUPS].into_iter().filter(|_| !is_excused);
    for name in rare.chain([GROWTH_FAULTS]) {
        assert!(total.get(name).is_some_and(|count| *count > 0), "no {name}");
    }
}

#[test]
fn both_checkers_find_planted_bugs() {
    for bug in [Bug::Own(Canary::ServeDuringSplit), Bug::Engine(EngineCanary::SplitWithoutFlush)] {
        finds(bug, "both checkers find", 0..3, short_run);
    }
    // Each of these also has a scenario of its own. Here they show what random faults reach.
    let rare =
        [Canary::SkipValidation, Canary::AbortWhileRunning, Canary::ForgetDecisionEarly, Canary::SnapshotWithoutPause];
    for canary in rare.into_iter().filter(|_| is_soak()) {
        finds(Bug::Own(canary), "both checkers find", 0..50, long_run);
    }
}
