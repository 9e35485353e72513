//! Laws 19 to 21: a split keeps all data, through a crash at each of its writes.

use std::rc::Rc;

use corering_engine::raft::RaftGroup as _;
use corering_engine::runtime::peers::NodeId;
use corering_engine::{CommitTs, ScanRange, WriteOptions};
use corering_simulator::{CrashKind, Link, Phase};

use super::cluster::{Cluster, FAILOVER, KEYS, with_cluster};
use super::{Bug, Canary, EngineCanary, finds, for_each_seed, is_soak};
use crate::GroupId;
use crate::frames::Frame;

const COUNT: u8 = 12;
const ONLY: NodeId = NodeId(0);

pub fn write_keys(cluster: &Rc<Cluster>, value: u8) {
    cluster.block_on(async move |cluster| {
        for key in 0..COUNT {
            cluster.put(&[key], &[value]).await;
        }
    });
}

/// Checks that the groups' scans return each key once and with this value. Returns their versions.
pub fn check_keys(cluster: &Rc<Cluster>, value: u8) -> Vec<CommitTs> {
    cluster.block_on(async move |cluster| {
        let mut found = std::collections::BTreeMap::new();
        for key in 0..COUNT {
            let key = [key];
            let scanned = cluster.request(Some(&key), async |leader| {
                let (snapshot, mut rows) = (leader.client.snapshot_async().await?, Vec::new());
                let mut scan = leader.client.scan_async(&snapshot, ScanRange::all(KEYS)).await?;
                while let Some((key, value)) = scan.next_ref()? {
                    rows.push((key[0], value.bytes[0], value.version));
                }
                Ok((leader.group, rows))
            });
            found.extend([scanned.await.unwrap()]);
        }
        let mut rows = Vec::from_iter(found.into_values().flatten());
        rows.sort_unstable();
        assert!(rows.iter().map(|row| (row.0, row.1)).eq((0..COUNT).map(|key| (key, value))), "wrong keys: {rows:?}");
        rows.into_iter().map(|row| row.2).collect()
    })
}

/// One node has the only replica, so nothing repairs a mistake. Returns whether it crashed.
fn split_with_crash(seed: u64, groups: u16, point: u64, kind: CrashKind) -> bool {
    let quick = |config: &mut crate::Config| config.raft.failover /= 4;
    with_cluster(seed, 1, Link::RELIABLE, quick, |cluster| {
        if groups > 1 {
            write_keys(cluster, 0);
            cluster.split_into(1);
        }
        write_keys(cluster, 1);
        let (machine, before) = (cluster.world.machine(ONLY), check_keys(cluster, 1));
        cluster.crash_kind.set(kind);
        machine.crash_at(machine.crash_points() + point, Phase::Before);
        cluster.split_into(groups);
        cluster.settle();
        machine.clear_crash_point();
        if kind == CrashKind::Process {
            // What the next process has found must be durable by now.
            cluster.crash(ONLY, CrashKind::Machine);
            cluster.start(ONLY);
        }
        assert_eq!(check_keys(cluster, 1), before);
        write_keys(cluster, 2);
        assert!(check_keys(cluster, 2).iter().min() > before.iter().max(), "a version was used again");
        cluster.crashes.get() > 0
    })
}

/// The seed selects the first or a later split, the kind of crash, and the number of shards.
fn crash_everywhere(seed: u64) -> usize {
    let (groups, kind) = (2 - (seed % 2) as u16, if seed % 8 < 4 { CrashKind::Machine } else { CrashKind::Process });
    (0..).take_while(|point| split_with_crash(seed, groups, *point, kind)).count()
}

#[test]
fn a_split_survives_a_crash_at_each_write() {
    let points = for_each_seed(0..2, crash_everywhere);
    println!("crash points: {points:?}");
    assert!(points.iter().all(|points| *points > 50));
    finds(Bug::Engine(EngineCanary::CommitSplitBeforeChild), "in vain for the splits", 0..1, crash_everywhere);
}

/// Has `node` lead each of its groups in turn, so that its own replicas answer the check.
pub fn check_replicas_on(cluster: &Rc<Cluster>, node: NodeId, versions: &[CommitTs]) {
    for id in cluster.view().groups.into_keys() {
        let Some(replica) = cluster.nodes.borrow()[&node].replica(id) else { continue };
        cluster.wait_until("a leadership transfer", || {
            for (_, leader) in cluster.leaders().iter().filter(|(at, leader)| *at != node && leader.group == id) {
                let _ = leader.raft.transfer_leadership(leader.term, Some(replica.raft.status().id));
            }
            replica.leader().is_some()
        });
        let client = replica.leader().unwrap().client.clone();
        for (key, version) in (0..COUNT).zip(versions).filter(|(key, _)| client.owns(&[*key])) {
            assert_eq!(client.get(KEYS, &[key]).unwrap().map(|value| value.version), Some(*version), "node {node}");
        }
    }
}

/// The seed selects the leader or a follower, and the kind of crash. Returns whether it crashed.
fn replicated_split_with_crash(seed: u64, point: u64) -> bool {
    let split = |cluster: &Rc<Cluster>| {
        cluster.split_into(1);
        write_keys(cluster, 1);
        let node = NodeId((cluster.view().groups[&GroupId(0)].leader.unwrap().0 + (seed % 2) as u16) % 3);
        let (machine, before) = (cluster.world.machine(node), check_keys(cluster, 1));
        cluster.crash_kind.set(if seed % 8 < 4 { CrashKind::Machine } else { CrashKind::Process });
        machine.crash_at(machine.crash_points() + point, Phase::Before);
        cluster.split_into(2);
        machine.clear_crash_point();
        cluster.run_for(FAILOVER);
        cluster.settle();
        assert_eq!(check_keys(cluster, 1), before);
        check_replicas_on(cluster, node, &before);
        write_keys(cluster, 2);
        assert!(check_keys(cluster, 2).iter().min() > before.iter().max(), "a version was used again");
        cluster.crashes.get() > 0
    };
    with_cluster(seed, 3, Link::RELIABLE, |_| (), split)
}

/// Returns the number of crash points. Only the long variant tries them all.
pub fn crash_at_points(seed: u64, run: fn(u64, u64) -> bool) -> u64 {
    (0..).step_by(if is_soak() { 1 } else { 30 }).find(|point| !run(seed, *point)).unwrap()
}

#[test]
fn a_split_survives_crashes_of_its_leader_and_of_a_follower() {
    let points = for_each_seed(0..2, |seed| crash_at_points(seed, replicated_split_with_crash));
    println!("crash points: {points:?}");
    assert!(points.iter().all(|points| *points > 50));
}

fn split_long_values(seed: u64) {
    with_cluster(
        seed,
        1,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            cluster.block_on(async |cluster| {
                for key in 0..4 {
                    let patch = async move |leader: std::sync::Arc<crate::Leader>| {
                        leader
                            .client
                            .run(&[key], WriteOptions::default(), move |tx| {
                                tx.patch(KEYS, &[key], &[(0, &[7; 200_000])])
                            })
                            .await
                    };
                    cluster.request(Some(&[key]), patch).await.unwrap();
                }
            });
            cluster.split_into(4);
            cluster.settle();
            cluster.block_on(async |cluster| {
                for key in 0..4 {
                    assert!(
                        cluster.get(&[key]).await.ok().flatten() == Some(vec![7; 200_000]),
                        "a value has lost pages"
                    );
                }
            });
        },
    );
}

#[test]
fn pages_go_with_their_key() {
    for_each_seed(0..3, split_long_values);
    finds(Bug::Engine(EngineCanary::SplitByStoredKey), "lost pages", 0..3, split_long_values);
}

fn drain_while_child_is_cut_off(seed: u64) {
    with_cluster(
        seed,
        4,
        Link::RELIABLE,
        |_| (),
        |cluster| {
            write_keys(cluster, 1);
            *cluster.drops.borrow_mut() = Box::new(|frame| matches!(frame, Some(Frame::OfGroup(GroupId(8192), _))));
            cluster.wait_until("the child", || cluster.urge_splits(2) || cluster.view().groups.len() == 2);
            *cluster.holders.lock() = [1, 2, 3].into();
            cluster.run_for(10 * FAILOVER);
            assert_eq!(cluster.view().replica_count(NodeId(3)), 0, "the parent has moved");
            *cluster.drops.borrow_mut() = Box::new(|_| false);
            cluster.settle();
            assert_eq!(cluster.view().replica_count(NodeId(3)), 2);
            check_keys(cluster, 1);
        },
    );
}

#[test]
fn a_parent_keeps_its_replicas_until_its_child_has_committed() {
    for_each_seed(0..1, drain_while_child_is_cut_off);
    finds(Bug::Own(Canary::MoveBeforeChildCommits), "the parent has moved", 0..1, drain_while_child_is_cut_off);
}

/// Each half has one sorted run, so the compaction that starts at its open drops all foreign keys.
#[test]
fn both_halves_serve_before_their_compactions_end() {
    let mut machine = corering_simulator::SimConfig::of_seed(0);
    machine.latency = corering_simulator::Latency {
        transfer_ns: (5_000_000, 5_000_000),
        sync_ns: (1_000, 1_000),
        name_ns: (1_000, 1_000),
        tail_one_in: u64::MAX,
    };
    let one_run = |config: &mut crate::Config| config.options.memtable_bytes = 64 << 20;
    super::cluster::with_machines(0, 1, Some(machine), Link::RELIABLE, one_run, |cluster| {
        cluster.split_into(1);
        cluster.block_on(async |cluster| {
            for key in 0..=u8::MAX {
                let value = Vec::from_iter((0..8192).flat_map(|_| cluster.below(u64::MAX).to_le_bytes()));
                cluster.put(&[key], &value).await;
            }
        });
        let mut foreign_bytes = std::collections::BTreeMap::new();
        cluster.wait_until("both halves serve", || {
            cluster.urge_splits(2);
            for (_, leader) in cluster.leaders() {
                if leader.client.slots().is_some_and(|slots| slots.len() == 8192) {
                    foreign_bytes.entry(leader.group).or_insert(leader.client.table_bytes().1);
                }
            }
            foreign_bytes.len() == 2
        });
        assert!(foreign_bytes.values().all(|bytes| *bytes > 0), "{foreign_bytes:?}");
        cluster.settle();
    });
}
